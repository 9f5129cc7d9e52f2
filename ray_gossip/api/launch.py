"""Drives one run or one sweep, from a config to its summary. Holds no tensor and touches no GPU."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from ray_gossip.checkpoints.best import check_best_by_metric_is_measured, objective_with_usual_direction
from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.masking import check_no_masked_secrets
from ray_gossip.config.schema import Config
from ray_gossip.driver import preflight
from ray_gossip.driver.preflight import raise_first_fatal_finding
from ray_gossip.driver.resume import (
    COMMAND_LINE,
    OptionNames,
    ResumePoint,
    checkpoint_root,
    describe_config_changes,
    end_unfinished_log_line,
    prepare_starting_point,
    summary_if_finished,
)
from ray_gossip.errors import ConfigError, SwarmError, mask_secrets_for_printing
from ray_gossip.events.records import Notice, Record
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.folders import lock_run_dir
from ray_gossip.system.interrupts import reraise_swallowed_keyboard_interrupt
from ray_gossip.system.mirror import location
from ray_gossip.system.ray_job import announce_run_dir
from ray_gossip.system.storage import escape_uri, is_uri
from ray_gossip.telemetry.lease_file import LEASE_FILE, LeaseFile, moved_from, read_lease_file
from ray_gossip.telemetry.outputs.console import ProgressView, open_progress_view
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.outputs.trackers.tracker import check_trackers
from ray_gossip.telemetry.outputs.trackers.uploads import upload_ended_run
from ray_gossip.telemetry.replay import read_run_config, replay_run
from ray_gossip.telemetry.state.summary import Summary
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.text import format_count
from ray_gossip.tuning.sampling import configs_to_validate
from ray_gossip.tuning.sweep import REPORT_FILES, SWEEP_FILE, Sweep

if TYPE_CHECKING:
    from ray_gossip.driver.run import Run
    from ray_gossip.tuning.trial import WithinTrial


_RECOVERY_TIMEOUT_S = 60.0  # how long a timed run waits for the swarm to recover from the last injected fault

_OnRecord = Callable[[Record, SwarmState], None]


def new_run_id() -> str:
    """Returns a unique id that sorts by time, such as 20261122-081530-3fa9c1."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def train(
    config: Config,
    *,
    address: str | None,
    run_dir: Path | None,
    stream: TextIO,
    factories: Factories = NAMED,
    monitor: Callable[[Path], AbstractContextManager[None]] | None = None,
    trial: WithinTrial | None = None,
    resume: bool = False,
    duration_s: float | None = None,
    terms: OptionNames = COMMAND_LINE,
    on_record: _OnRecord | None = None,
) -> Summary:
    """Trains one swarm, writes its results to `run_dir`, and shows its progress on `stream`.

    Args:
        address: the Ray cluster. If None, starts a local one.
        run_dir: a new folder for this run. Default: `runs/<run_id>`.
        factories: the user's functions, if they are passed from Python instead of named in the config.
        monitor: returns a context for the run's folder, such as a TensorBoard server. It is entered before Ray starts,
            and exited after the summary is printed.
        trial: the Ray Tune trial that this run is part of, if any.
        resume: take over or resume the run in `run_dir`, or start it. A finished run takes another config only if
            that has more steps.
        duration_s: stop gracefully after this much training, once the swarm has recovered from injected faults. If
            None, stop after `train.epochs` or `train.local_steps`.
        terms: how messages name `resume` and `run_dir`.
        on_record: called with each record that the run yields, and the state after it.

    Returns:
        The content of `summary.json`.

    Raises:
        UserError: usually before any peer starts, and always before training.
        SwarmError: the run could not continue.
        KeyboardInterrupt: after a graceful stop. Everything written so far is readable.
    """
    started_at, run_id = time.time(), new_run_id()
    run_dir = run_dir or Path("runs") / run_id
    shown = mask_secrets_for_printing(location(run_dir))
    if terms != COMMAND_LINE and trial is None:
        announce_run_dir(location(run_dir.absolute()))
    if resume and (summary := summary_if_finished(config, run_dir, terms)) is not None:
        stream.write(f"the run in {shown} has finished: there is nothing to resume\n")
        is_delivered = _update_trackers(config, run_dir, summary, stream=stream)
        if not is_delivered and terms == COMMAND_LINE:  # a script still needs its result
            raise SwarmError("a tracker still lacks points: repeat this command when it is back")
        print_summary(summary, run_dir, stream=stream, silence=config.silence)
        return summary
    check_no_masked_secrets(config)
    check_trackers(config.tracking)
    check_best_by_metric_is_measured(config)
    raise_first_fatal_finding(preflight.check_run_dir(run_dir, resume=resume, terms=terms))
    check_not_moved(run_dir)
    lease_file = read_lease_file(run_dir) if (run_dir / "events.jsonl").exists() else None
    if lease_file is not None and address is None and replay_run(run_dir).grace_left_s:
        raise ConfigError(
            f"the peers of {run_dir} may still train on a Ray cluster: set RAY_ADDRESS={lease_file.address} to take "
            f"them over; if that cluster is gone, remove {run_dir / LEASE_FILE}"
        )
    raise_first_fatal_finding(preflight.check_configs([config], address=address, factories=factories))
    if resume and (run_dir / "events.jsonl").exists():
        first = "checking its latest checkpoint" if lease_file is None else "looking for its peers"
        stream.write(f"resuming the run in {shown}: {first}\n")
        stream.write("".join(f"{line}\n" for line in describe_config_changes(config, run_dir)))
        stream.flush()
    from ray_gossip.driver.cluster import cluster_outlives_driver, connect_or_start_ray
    from ray_gossip.driver.lease import Lease
    from ray_gossip.driver.run import Run  # imports Ray, so it comes after the checks that do not need it

    run: Run | None = None
    with nullcontext() if monitor is None else monitor(run_dir):
        try:
            view = open_progress_view(stream, elapsed_s=time.time() - started_at)
            with view, connect_or_start_ray(address), ExitStack() as stack:
                may_detach = trial is None and cluster_outlives_driver()
                if may_detach:
                    run = _take_over_or_stop(config, run_dir, stack, view, factories=factories, terms=terms)
                if run is None:
                    raise_first_fatal_finding(preflight.check_cluster_capacity([config.swarm]))
                    group = trial.placement_group(config.swarm) if trial is not None else None
                    stack.enter_context(lock_run_dir(run_dir, terms.run_dir))
                    checkpoints, start = _prepare_checkpoints(
                        config, run_dir, run_id=run_id, resume=resume, terms=terms, trial=trial
                    )
                    options: dict[str, Any] = {"run_id": run_id, "started_at": started_at, "checkpoints": checkpoints}
                    if may_detach and config.swarm.driver_grace_s:
                        step = -1 if start.manifest is None else start.manifest.mark
                        secret = Secret.generate().value
                        lease = Lease.create(run_dir, config, secret=secret, resumed_step=step, **options)
                        options["lease"] = stack.enter_context(lease)
                    options |= {"group": group, "factories": factories, "resume_point": start, "terms": terms}
                    run = Run(config, run_dir=run_dir, **options)
                stack.callback(view.update, run.state)  # a tracker's last notice comes when the run closes
                with run:
                    summary = _run_to_end(run, view, trial, duration_s, on_record)
                    if trial is not None:
                        trial.report_final_result(run.state, summary, run_dir)
                    return summary
        finally:
            if run is not None and run.summary is not None:
                print_summary(run.summary, run_dir, stream=stream, silence=config.silence)


def _update_trackers(config: Config, run_dir: Path, summary: Summary, *, stream: TextIO) -> bool:
    """Sends a finished run to trackers that may have been down, or turned off. Returns whether they have all."""
    if not config.tracking.to:
        return True
    check_no_masked_secrets({"tracking": config.tracking.model_dump()})
    check_trackers(config.tracking)

    print(f"updating {' and '.join(config.tracking.to)}", file=stream, flush=True)
    as_trained = read_run_config(run_dir).model_copy(update={"tracking": config.tracking})
    return upload_ended_run(as_trained, run_dir, summary, show=lambda line: print(line, file=stream, flush=True))


def check_not_moved(run_dir: Path) -> None:
    """Raises ConfigError if peers may still train under this folder's earlier path, where nobody would find them."""
    if (earlier := moved_from(run_dir)) and (run_dir / "events.jsonl").exists():
        run = replay_run(run_dir)
        if run.summary is None and run.silent_s < run.config.swarm.driver_grace_s:
            raise ConfigError(
                f"{run_dir} was moved from {earlier}, and its peers may still train: move it back to reach them; if "
                f"they have ended, remove {run_dir / LEASE_FILE}"
            )


def stop_live_peers(run_dir: Path, lease: LeaseFile, *, stream: TextIO) -> None:
    """Stops the peers that train without a driver, with a checkpoint. Raises UserError if the driver is alive."""
    from ray_gossip.driver.cluster import connect_or_start_ray
    from ray_gossip.driver.lease import find_actors

    with open_progress_view(stream, elapsed_s=0.0) as view, connect_or_start_ray(lease.address), ExitStack() as stack:
        if not find_actors(f"{lease.run_id}/peer-"):
            stream.write("the run has no live peers, so no new checkpoint is saved\n")
        _take_over_or_stop(read_run_config(run_dir), run_dir, stack, view, why_stop="ray-gossip stop was run")
    (run_dir / LEASE_FILE).unlink(missing_ok=True)


def _take_over_or_stop(
    config: Config, run_dir: Path, stack: ExitStack, view: ProgressView, *, why_stop: str = "", **options: Any
) -> Run | None:
    """Returns a run with the peers that an earlier driver has left, and adds their lease to the stack.

    Returns None if there are none, or if they cannot continue. It has then ended them, if possible with a checkpoint.

    Args:
        options: further arguments of `Run`.
    """
    from ray_gossip.driver.lease import Lease, find_actors, source_digest
    from ray_gossip.driver.run import Run
    from ray_gossip.driver.takeover import find_live_peers

    if (lease := Lease.acquire(run_dir, config)) is None:
        return None
    with ExitStack() as held:
        held.enter_context(lease)
        held.enter_context(lock_run_dir(run_dir, has_lease=True))
        run_id, lease_file = lease.handover["run_id"], read_lease_file(run_dir)
        if lease_file is None or lease_file.run_id != run_id or not (run_dir / "events.jsonl").exists():
            return None  # their run was being stopped, or its files were deleted
        end_unfinished_log_line(run_dir / "events.jsonl")
        actors = find_actors(f"{run_id}/peer-").values()
        if not (live_peers := find_live_peers(actors, run_dir, timeout_s=config.swarm.silent_s)):
            return None
        if lease.handover["source_digest"] != source_digest():
            why_stop = why_stop or "the live peers run another version of ray_gossip"
        if describe_config_changes(config, run_dir):
            why_stop, config = why_stop or "the live peers have another config", read_run_config(run_dir)
        options |= {name: lease.handover[name] for name in ("run_id", "started_at", "checkpoints")}
        run = Run(config, run_dir=run_dir, lease=lease, live_peers=live_peers, **options)
        if not why_stop:
            stack.enter_context(held.pop_all())
            return run
        with run:
            for _ in run.take_over():
                view.update(run.state)
            run.stop(f"{why_stop}: stopping the peers", show=lambda: view.update(run.state))
    return None


def _prepare_checkpoints(
    config: Config, run_dir: Path, *, run_id: str, resume: bool, terms: OptionNames, trial: WithinTrial | None
) -> tuple[str | None, ResumePoint]:
    """Returns where the run saves checkpoints, or None if it saves none, and what it starts from."""
    root = checkpoint_root(config, run_dir)
    if root is not None:
        raise_first_fatal_finding(preflight.check_checkpoint_place(root))
    trial_path = trial.stored_path if trial is not None and trial.run_dir == run_dir else None
    try:
        return prepare_starting_point(config, run_dir, run_id=run_id, resume=resume, terms=terms, trial_path=trial_path)
    except OSError as error:
        raise ConfigError(f"cannot use the checkpoints in {root}: {error}") from None


def _run_to_end(
    run: Run, view: ProgressView, trial: WithinTrial | None, duration_s: float | None, on_record: _OnRecord | None
) -> Summary:
    """Trains and updates the view until the run ends. Stops the peers gracefully on any exception."""

    def show() -> None:
        view.print_output(run.output.shown.take_lines())
        view.update(run.state)

    try:
        for record in run.train_and_yield_records():
            reraise_swallowed_keyboard_interrupt()
            show()
            if on_record is not None and record is not None:
                on_record(record, run.state)
            if trial is not None:
                trial.report_if_new_metrics(run.state)
            if duration_s is not None and _should_end_timed_run(run, duration_s):
                verb = "is" if duration_s == 60 else "are"
                run.stop(f"{format_count(duration_s / 60, 'minute')} {verb} over: stopping the peers", show=show)
                assert run.summary is not None
                return run.summary
        return run.finish()
    except BaseException as error:
        notice = f"{str(error) or 'interrupted'}: stopping the peers; interrupt again to stop immediately"
        run.stop(notice if isinstance(error, KeyboardInterrupt) else None, show=show)
        raise


def _should_end_timed_run(run: Run, duration_s: float) -> bool:
    first_step_time = run.state.first_step_time
    left_s = math.inf if first_step_time is None else first_step_time + duration_s - time.time()
    return left_s <= 0 and (run.stop_faults() or left_s < -_RECOVERY_TIMEOUT_S)


def tune(sweep: Sweep, *, address: str | None, place: str | None, resume: bool, stream: TextIO) -> dict[str, Any]:
    """Trains a swarm for each point of a sweep, writes the results to `place`, and shows the progress on `stream`.

    Args:
        address: the Ray cluster. If None, starts a local one.
        place: a folder, or a URI such as s3://bucket/name. Default: `runs/sweep-<id>`.
        resume: resume the sweep in `place`.

    Returns:
        The content of `report.json`.

    Raises:
        UserError: before any trial starts.
        KeyboardInterrupt: after a graceful stop. The sweep can be resumed.
    """
    place = place or f"runs/sweep-{new_run_id()}"
    preflight.require_usable_sweep_dir(place, resume=resume, sweep_file=SWEEP_FILE, report_files=REPORT_FILES)
    place = escape_uri(place) if is_uri(place) else str(Path(place).absolute())  # Tune opens it by itself
    sweep.check_no_masked_secrets()
    check_trackers(sweep.base.tracking)
    points = sweep.sample_points()[0]
    notices = []
    for objective in sweep.settings.tune.objectives:
        if (usual := objective_with_usual_direction(objective)) != objective:
            notices.append(Notice.create(f"tune.objectives={objective}: did you mean {usual}?", code="sweep_settings"))
    for objective in sweep.settings.user_objectives:
        if objective not in sweep.settings.tune.objectives:
            direction, _, name = objective.partition(":")
            text = (
                f"the target is for the loop's metric {name}; for another one, add {direction}:NAME to tune.objectives"
            )
            notices.append(Notice.create(text, code="sweep_settings"))
    configs = configs_to_validate(sweep, points)
    if not resume:  # the config of a sweep that has begun cannot be corrected
        for config in configs:
            check_best_by_metric_is_measured(config)
    raise_first_fatal_finding(
        preflight.check_configs(configs, address=address, swarms=sweep.distinct_swarm_configs(points))
    )
    from ray_gossip.tuning.session import run_sweep  # imports Ray, so it comes after the checks that do not need it

    return run_sweep(sweep, notices, address=address, place=place, resume=resume, stream=stream)
