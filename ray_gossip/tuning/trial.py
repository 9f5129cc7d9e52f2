"""The two kinds of trial: `SwarmTrial` for `ray-gossip tune`, and `WithinTrial` for the user's own Tuner."""

from __future__ import annotations

import json
import math
import os
import secrets
import sys
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from ray import tune
from ray.util import get_current_placement_group
from ray.util.placement_group import PlacementGroup

from ray_gossip.checkpoints.parting import holds_checkpoint_files
from ray_gossip.config.loading import replace_values
from ray_gossip.config.schema import Config
from ray_gossip.config.section import UNLIMITED
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.driver.resources import peer_bundle, peer_resources
from ray_gossip.driver.resume import ResumePoint, checkpoint_place, find_resume_point
from ray_gossip.driver.run import Run
from ray_gossip.errors import ConfigError, DivergedError, OverflowsError, RayGossipError, to_masked_printable_line
from ray_gossip.events.records import Notice
from ray_gossip.migrations.sweeps import upgrade_metrics
from ray_gossip.system import storage
from ray_gossip.system.environment import TRIAL_CLEANUP_S
from ray_gossip.system.mirror import Mirror
from ray_gossip.system.outages import Patience
from ray_gossip.system.tune_storage import check_upload
from ray_gossip.telemetry.earlier_runs import archive_earlier_attempt
from ray_gossip.telemetry.run_log import MODEL_FILES
from ray_gossip.telemetry.state.summary import Summary
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.tuning.baselines import find_baseline
from ray_gossip.tuning.hardware import encode_node_uses
from ray_gossip.tuning.measurements import Measurement, Measurements, latest_step_measured_by_all, measure_now
from ray_gossip.tuning.metrics import DIGESTS, DIVERGED, DOWNLOAD, ERROR_TEXT, HOPELESS, NODES, Metrics, Scores
from ray_gossip.tuning.settings import STOPPING
from ray_gossip.tuning.stored import read_trial_results
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import Target
from ray_gossip.tuning.work import encode_digests

_MIN_INTERVAL_S, _MAX_INTERVAL_S = 2.0, 10.0  # the time between two results, for a new trial and for an old one
_SNAPSHOT_FILE, METRICS_FILE = "swarm.pt", "metrics.json"  # the files of a Tune checkpoint
_FROM_SCRATCH = ResumePoint()
_RESTORED_METRICS = ("local_step", "peer_accuracy", "peer_loss", "train_s", "elapsed_s")


class SwarmTrial(tune.Trainable):
    """Runs one swarm. Returns a result after each evaluation of its peers, and every few seconds.

    Tune reuses this process for the next trial. It runs no code of the user's: each trial has new peers.
    """

    _error: Exception | None  # raised in the next step

    def setup(
        self,
        config: dict[str, Any],
        *,
        sweep: Sweep,
        place: str,
        modules: list[str],
        environment: dict[str, str] | None = None,
    ) -> None:
        """Prepares the trial. The swarm starts in the first `step`.

        Args:
            config: the point of the sweep's space.
            place: the sweep's folder, or a URI.
            modules: the module search path of the sweep's driver, e.g. for `model.factory`.
            environment: that driver's variables for the trackers, and its commit.
        """
        sys.path += [folder for folder in modules if folder not in sys.path]
        os.environ.update(environment or {})
        self._sweep = sweep
        self._settings = sweep.settings
        self._tune = sweep.settings.tune
        self._place = place
        self._prepare(config)

    def reset_config(self, new_config: dict[str, Any]) -> bool:
        try:
            self.cleanup()
            self._prepare(new_config)
        except Exception as error:  # Tune gives a trial a new process only if a step raises
            self._error = error
        return True

    def _prepare(self, point: dict[str, Any]) -> None:
        self._run: Run | None = None
        self._error = None
        self._open = ExitStack()
        self._start: bytes | None = None  # the snapshot to continue from
        self._saved_sizes: dict[str, int] = {}  # of the files of the latest snapshot
        self._metrics: Metrics = {}
        self._download_progress: str | None = None  # until a result has reported it
        self._scores: Scores
        self._measurement: Measurement | None = None  # the latest that was reported
        self._joined: Measurements
        self._measurements: Iterator[Measurement | None]
        self._local_step: int  # of the latest evaluation that was reported
        self._began_at: float  # by the monotonic clock

        sweep, place = self._sweep, self._place
        self._folder_name = Path(self.logdir).name
        self._run_dir = Path(place, self._folder_name)  # for a URI, `_start_run` replaces it with a local copy
        # A trial keeps its checkpoints in its own folder, where `CheckpointCleaner` removes them.
        own_config = replace_values(sweep.config(point), {"checkpoint.place": None})
        if own_config.tracking.to and own_config.tracking.group is None:
            own_config = replace_values(own_config, {"tracking.group": storage.basename(place)})

        baseline = find_baseline(point)
        self._ddp = baseline.costs(sweep.swarm_config(point), point)
        self._config = own_config
        if not baseline.counts_own_steps(point):
            self._config = scale_eval_interval(own_config, sweep.base, is_compared=self._tune.scheduler in STOPPING)
        self._step_size = own_config.train.eval_every / self._config.train.eval_every  # in steps of the sweep

    def load_checkpoint(self, checkpoint: Any) -> None:
        """Makes the swarm start from the files that `save_checkpoint` wrote."""
        self._start = Path(checkpoint, _SNAPSHOT_FILE).read_bytes()
        self._metrics = upgrade_metrics(json.loads(Path(checkpoint, METRICS_FILE).read_bytes()), self.config)

    def save_checkpoint(self, checkpoint_dir: str) -> None:
        """Saves a snapshot from which any trial can continue. The swarm keeps training."""
        assert self._run is not None
        Path(checkpoint_dir, _SNAPSHOT_FILE).write_bytes(self._run.snapshot())
        Path(checkpoint_dir, METRICS_FILE).write_text(json.dumps(self._metrics))
        self._saved_sizes = {path.name: path.stat().st_size for path in Path(checkpoint_dir).iterdir()}

    def save(self, checkpoint_dir: str | None = None) -> Any:
        """Fails if the checkpoint has not arrived. Otherwise Tune would delete a good one in its favor."""
        result = super().save(checkpoint_dir)
        check_upload(result.checkpoint.filesystem, result.checkpoint.path, self._saved_sizes)
        return result

    def step(self) -> dict[str, Any]:
        if self._error is not None:
            raise self._error
        try:
            return self._train_until_next_result()
        except RayGossipError as error:
            is_permanent = isinstance(error, DivergedError) or "OutOfMemoryError" in str(error)
            if self._run is None or not (self._run.has_permanent_error or is_permanent):
                raise
            # Tune does not tell the searcher why a trial failed, so a last result does.
            result = {**(self._metrics or self._scores.compute_trial_metrics(local_step=0)), HOPELESS: 1}
            if any(kind.__name__ in repr(error) for kind in (DivergedError, OverflowsError)):
                # Tune would restart a trial that raises, now and at each resume.
                return {**result, DIVERGED: to_masked_printable_line(str(error)), "done": True}
            self._error = error
            return {**result, ERROR_TEXT: to_masked_printable_line(str(error)).replace(self._folder_name, "")}

    def _train_until_next_result(self) -> dict[str, Any]:
        run = self._run or self._start_run()
        report_by = time.monotonic() + _result_interval_s(time.monotonic() - self._began_at)
        for measurement in self._measurements:
            if measurement is not None and self._is_reported_now(measurement, run.state):
                self._measurement = measurement
                self._local_step = round(measurement.step * self._step_size)
                result = self._build_result(measurement) | self._describe_run(run)
                if self._tune.stop_at_target and math.isfinite(result["steps_to_target"]):
                    with self._open:
                        run.stop("it has reached the target (tune.stop_at_target)")
                    result |= {"finished": 1, "done": True}
                return result
            if time.monotonic() >= report_by:
                result = self._build_result(self._measurement or self._measure_without_score(run.state))
                if self._download_progress is not None:
                    result[DOWNLOAD] = self._download_progress
                    self._download_progress = None
                return result

        description = self._describe_run(run)
        summary = run.finish()
        self._open.close()  # now, because Tune gives `cleanup` little time for uploads
        last_step = max(peer.measured_step for peer in run.state.peers.values())
        step = max(self._local_step, round(last_step * self._step_size))
        return {**self._scores.compute_trial_metrics(local_step=step, summary=summary), **description, "done": True}

    def _describe_run(self, run: Run) -> dict[str, Any]:
        return {NODES: encode_node_uses(run.state, self._config), DIGESTS: encode_digests(run.state, self._config)}

    def _is_reported_now(self, measurement: Measurement, state: SwarmState) -> bool:
        """The last measurement waits for the last result, so that no scheduler stops a finished trial."""
        peers = state.live_peers()
        is_work_done = any(peer.is_done for peer in peers) or state.share_done == 1
        is_latest = measurement.step >= max(peer.measured_step for peer in peers)
        is_last = measurement.step >= (state.total_steps or math.inf) or (is_work_done and is_latest)
        return not is_last and round(measurement.step * self._step_size) >= self._local_step

    def _measure_without_score(self, state: SwarmState) -> Measurement:
        """Returns the figures before the first complete measurement. The score of only some peers would mislead."""
        now = measure_now(state, self._joined.clock)
        if not state.is_user_loop:
            return replace(now, scores={})

        name = self._settings.score.of_peers
        if name not in now.scores:
            self._local_step = max(self._local_step, latest_step_measured_by_all(state))
        return replace(now, scores={key: value for key, value in now.scores.items() if key != name})

    def _build_result(self, measurement: Measurement) -> dict[str, Any]:
        self._metrics = self._scores.compute_trial_metrics(local_step=self._local_step, measurement=measurement)
        return dict(self._metrics)  # a copy, because Tune adds keys

    def cleanup(self) -> None:
        with Patience(TRIAL_CLEANUP_S / 2), self._open:
            if self._run is not None and self._run.summary is None:
                self._run.stop("stopped by the sweep")

    def _start_run(self) -> Run:
        """Starts the swarm from Tune's checkpoint, else from an earlier attempt's checkpoint, else from scratch."""
        if storage.is_uri(self._place):
            mirror = self._open.enter_context(Mirror(storage.join_path(self._place, self._folder_name)))
            self._open.enter_context(mirror.writing(is_successor=True))
            self._run_dir = mirror.folder
        place, before = (None, _FROM_SCRATCH) if self._start is not None else self._find_checkpoint()
        self._run = run = self._open.enter_context(
            Run(
                self._config,
                run_id=f"{self.trial_id}-{secrets.token_hex(3)}",
                run_dir=self._run_dir,
                started_at=time.time(),
                group=get_current_placement_group(),
                start=self._start,
                checkpoints=place,
                resume_point=before,
                is_in_sweep=True,
            )
        )
        self._start = None
        self._began_at = time.monotonic()
        if before.manifest is not None:
            results = read_trial_results(self._place, self._folder_name)
            self._metrics = metrics_of_earlier_attempts(results, self._settings.target, before.manifest.wall_time)
        self._local_step = int(self._metrics.get("local_step", 0))
        metric = self._settings.score.of_peers if self._settings.user_objectives else None
        self._joined = Measurements(run.state, metric)
        self._scores = Scores(run.state, self._settings, before=self._metrics, ddp=self._ddp, clock=self._joined.clock)
        self._measurements = self._train_and_measure(run)
        return run

    def _train_and_measure(self, run: Run) -> Iterator[Measurement | None]:
        """Trains to the end. Yields each measurement of the swarm, and None several times a second between them."""
        for record in run.train_and_yield_records():
            self._scores.has_link_missed_rate |= isinstance(record, Notice) and record.code == "emulated_rate"
            if isinstance(record, Notice) and record.code == "data_download":
                self._download_progress = record.text
            yield from self._joined.observe(record)
            yield None

    def _find_checkpoint(self) -> tuple[str | None, ResumePoint]:
        """Returns where the peers save checkpoints, or None if Tune saves the trial, and what they resume from."""
        place = checkpoint_place(self._config, self._run_dir) if self._tune.scheduler != "pbt" else None
        try:
            if place is not None and ((self._run_dir / "events.jsonl").exists() or holds_checkpoint_files(place)):
                return place, find_resume_point(self._config, self._run_dir)
        except ConfigError as error:  # the trial must run even if it cannot be resumed
            archive_earlier_attempt(self._run_dir)
            return place, ResumePoint(notices=[f"restarting from scratch: {error}"])
        archive_earlier_attempt(self._run_dir)
        return place, _FROM_SCRATCH


def _result_interval_s(age_s: float) -> float:
    """Returns the longest time between two results for a trial of this age.

    Tune can stop a trial only between results, but it stores every result, which adds up over a week.
    """
    return min(_MAX_INTERVAL_S, max(_MIN_INTERVAL_S, age_s / 100))


def metrics_of_earlier_attempts(results: Iterable[dict[str, Any]], target: Target | None, saved_at: float) -> Metrics:
    """Returns the metrics of a trial's earlier results that the run's own records do not contain.

    Args:
        saved_at: the Unix time of the checkpoint from which it continues.
    """
    restored: Metrics = {}
    reported_at = math.inf
    for result in results:
        reported_at = result.get("timestamp", math.inf) + 0.5  # Tune rounds it down
        finite = {
            key: value for key, value in result.items() if isinstance(value, int | float) and math.isfinite(value)
        }
        if finite.get("local_step", 0) < restored.get("local_step", 0):  # that attempt began from scratch
            restored = {}
        restored |= {key: finite[key] for key in _RESTORED_METRICS if key in finite}
        if "evaluation_s" in result:  # also nan, which marks the seconds as not comparable
            restored["evaluation_s"] = result["evaluation_s"]
        if target is not None:  # which may have changed since then
            restored |= target.metrics_after(restored, finite)

    # An interrupted trial saves after its last result. A later checkpoint is that of an attempt without any result.
    if restored.get("elapsed_s") and 0 < saved_at - reported_at < _MAX_INTERVAL_S + TRIAL_CLEANUP_S:
        restored["elapsed_s"] += saved_at - reported_at
    return restored


def scale_eval_interval(config: Config, base: Config, *, is_compared: bool = False) -> Config:
    """Returns the config of a trial that evaluates after as many samples as `base` would.

    With `train.local_steps`, it changes only a trial that a scheduler compares with others in order to stop it.
    """
    if (config.train.local_steps is not None and not is_compared) or config.train.loop is not None:
        return config
    eval_every = round(config.train.eval_every * base.samples_per_swarm_step / config.samples_per_swarm_step)
    return replace_values(config, {"train.eval_every": min(max(1, eval_every), UNLIMITED)})


def resources(config: Config) -> tune.PlacementGroupFactory:
    """Returns one bundle per peer. The trial's own process needs no resources."""
    swarm = config.swarm
    return tune.PlacementGroupFactory([{}, *[peer_bundle(swarm)] * swarm.num_peers], strategy=swarm.placement)


_runs: Counter[str] = Counter()  # runs started in this process, by trial, because Tune reuses processes


def current_trial(*, resume: bool) -> WithinTrial | None:
    """Returns the Tune trial that this process runs in, or None.

    Args:
        resume: resume from the files of an earlier attempt.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Tune warns if it is asked outside of a trial
        trial_id = tune.get_context().get_trial_id()
    return WithinTrial(trial_id, resume=resume) if trial_id is not None else None


class WithinTrial:
    """Connects a run to the surrounding Tune trial: its folder, its placement group and its results.

    Like Ray Train, it sends Tune a result each time all live peers have reported or been evaluated once more.
    Schedulers count these as `training_iteration`.
    """

    def __init__(self, trial_id: str, *, resume: bool = False) -> None:
        storage = tune.get_context().get_storage()
        is_local = storage.storage_filesystem.type_name == "local"
        # Tune uploads the working directory to a URI if the Tuner's SyncConfig has sync_artifacts=True
        folder = Path(storage.trial_fs_path if is_local else storage.trial_working_directory)
        _runs[trial_id] += 1
        self.run_dir = folder if _runs[trial_id] == 1 else folder / f"run-{_runs[trial_id]}"
        self.stored_path = str(Path(storage.trial_fs_path, self.run_dir.relative_to(folder)))
        if not resume:
            archive_earlier_attempt(self.run_dir, with_checkpoints=True)
        self._num_sent: dict[int, int] = {}  # by live peer: how many measurements Tune has received

    def placement_group(self, swarm: SwarmConfig) -> PlacementGroup | None:
        """Returns the trial's placement group, or None if the swarm must reserve its own.

        Raises:
            ConfigError: the bundles do not match the peers, or the trial itself occupies the first one. Trials would
                then hold the resources that their swarms wait for.
        """
        group = get_current_placement_group()
        wanted = peer_bundle(swarm)
        specs = [spec for spec in group.bundle_specs if any(spec.values())] if group is not None else []
        if not specs:
            return None
        is_free = tune.get_context().get_trial_resources().head_bundle_is_empty
        do_bundles_match = all(spec in (wanted, peer_resources(swarm)) for spec in specs)
        if not is_free or len(specs) != swarm.num_peers or not do_bundles_match:
            raise ConfigError(
                f"this trial reserves {specs}, not a bundle for each peer: tune.with_resources(trial, "
                f"tune.PlacementGroupFactory([{{}}, *[{wanted}] * {swarm.num_peers}]))"
            )
        return group

    def report_if_new_metrics(self, state: SwarmState) -> None:
        """Sends Tune a result if all live peers have a new measurement.

        Raises:
            SystemExit: Tune has stopped the trial.
        """
        measured = {peer.peer_index: peer.num_measured for peer in state.live_peers()}
        if self._num_sent.keys() - measured.keys():  # a peer that held back the others' results is lost
            self._num_sent = {index: num - 1 for index, num in measured.items() if num}
        # the count of a replaced peer starts again
        self._num_sent = {index: min(self._num_sent.get(index, 0), num) for index, num in measured.items()}
        if measured and all(num > self._num_sent[index] for index, num in measured.items()):
            self._num_sent = {index: num + 1 for index, num in self._num_sent.items()}
            tune.report(self._metrics(state))

    def report_final_result(self, state: SwarmState, summary: Summary, run_dir: Path) -> None:
        """Sends the last result, with the metrics of the averaged model, and that model as its checkpoint."""
        with tempfile.TemporaryDirectory(prefix="ray-gossip-") as folder:
            for name in MODEL_FILES:
                if (run_dir / name).exists():
                    Path(folder, name).symlink_to((run_dir / name).absolute())  # Tune copies the content
            tune.report(self._metrics(state, summary), checkpoint=tune.Checkpoint.from_directory(folder))

    def _metrics(self, state: SwarmState, summary: Summary | None = None) -> dict[str, Any]:
        has_evaluations = any(peer.evaluation for peer in state.peers.values())
        is_loop = state.total_steps is None and not has_evaluations
        step = min((peer.local_step for peer in state.live_peers()), default=0)
        if state.total_steps is None and has_evaluations:  # train.epochs: the slowest peer's step says nothing
            step = latest_step_measured_by_all(state)
        metrics = Scores(state).compute_trial_metrics(local_step=step, summary=summary)
        # Drop the built-in metrics that a loop lacks. Keep its own even if nan: Tune aborts if its metric is missing.
        own = {name for peer in state.live_peers() for name in peer.reported}
        return {
            name: value
            for name, value in metrics.items()
            if not (is_loop and math.isnan(value)) or name.removeprefix("reported/") in own
        }
