"""Runs a sweep with Ray Tune and writes its report."""

from __future__ import annotations

import contextlib
import logging
import signal
import sys
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TextIO

from ray import tune
from ray.tune.logger import JsonLoggerCallback

from ray_gossip.config.loading import parse_config_text, with_absolute_paths
from ray_gossip.config.section import UNLIMITED
from ray_gossip.driver.cluster import connect_or_start_ray, live_node_resources
from ray_gossip.driver.node_checks import check_storage
from ray_gossip.driver.preflight import check_cluster_capacity, raise_first_fatal_finding
from ray_gossip.driver.resources import num_swarms_that_fit
from ray_gossip.errors import to_masked_printable_line
from ray_gossip.events.notifier import lines_to_print
from ray_gossip.events.records import Notice
from ray_gossip.migrations import is_earlier_format
from ray_gossip.system import storage
from ray_gossip.system.environment import set_default_env_vars
from ray_gossip.system.folders import lock_run_dir
from ray_gossip.system.interrupts import is_duplicate_signal
from ray_gossip.system.mirror import LAST_UPLOAD_S
from ray_gossip.system.outages import PROCESS_PATIENCE
from ray_gossip.system.provenance import COMMIT_VARIABLE, describe_commit
from ray_gossip.system.ray_job import is_remote, run_command
from ray_gossip.system.tune_storage import filesystem_for_tune
from ray_gossip.telemetry.outputs.trackers.tracker import tracker_environment
from ray_gossip.text import format_count, shell_command
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.checkpoint_cleaner import CheckpointCleaner
from ray_gossip.tuning.controller import adjusted_controller
from ray_gossip.tuning.delivery import TuneFiles, local_output_folder, update_trackers
from ray_gossip.tuning.fairness import describe_automatic_pace, describe_use_of_test_split, find_handicaps
from ray_gossip.tuning.hparams import HParamsLogger
from ray_gossip.tuning.outcome import Outcome, has_run_out_of_time
from ray_gossip.tuning.planning import describe_repeats
from ray_gossip.tuning.progress import LOG, LiveReport, Progress, format_remaining
from ray_gossip.tuning.progress_csv import ProgressCsv
from ray_gossip.tuning.report import Report, set_report_aside, write_live_report, write_report
from ray_gossip.tuning.report_text import print_report
from ray_gossip.tuning.results import EarlierAttempts, read_earlier_attempts, read_outcomes
from ray_gossip.tuning.search import Points, build_scheduler
from ray_gossip.tuning.stored import RestoreLogs
from ray_gossip.tuning.sweep import LIVE_REPORT_FILE, SWEEP_FILE, Sweep, load_saved_sweep
from ray_gossip.tuning.trial import SwarmTrial, resources
from ray_gossip.tuning.trial_generator import TrialGenerator

_NUM_CHECKPOINTS = 4  # per trial
_WORK_KEYS = (  # besides `train.local_steps`, these change the samples of a trial
    *("train.epochs", "train.steps", "train.accumulate", "data.batch_size"),
    *("swarm.num_peers", "swarm.processes_per_peer", "swarm.gpus_per_peer"),
)


def run_sweep(
    sweep: Sweep,
    notices: list[Notice],
    *,
    address: str | None,
    place: str,
    resume: bool,
    stream: TextIO,
) -> Report:
    """Runs the trials of a sweep, or the remaining ones if `resume` is set, and writes the results to `place`.

    Args:
        notices: to print at the start.
        address: the Ray cluster. If None, starts a local one.
        place: an absolute path or a URI.
        stream: receives the progress messages.

    Raises:
        UserError: before any trial starts.
        KeyboardInterrupt: after all trials have stopped gracefully and the report is written. The sweep can be resumed.
    """
    with (
        _redirect_sweep_log(stream),
        local_output_folder(place) as folder,
        connect_or_start_ray(address),
        contextlib.ExitStack() as stack,
    ):
        earlier = read_earlier_attempts(sweep, place) if resume else EarlierAttempts()
        stored = earlier.outcomes
        # Only the trials get the secrets: Tune saves all else that it is given.
        masked = sweep.with_masked_secrets()
        points, skipped = masked.sample_points([each.point for each in stored.values()])

        raise_first_fatal_finding(check_cluster_capacity(sweep.distinct_swarm_configs(points)))
        if not storage.is_uri(place):
            stack.enter_context(lock_run_dir(folder))
        check_storage(place)
        saved = load_saved_sweep(place) if resume else None
        searcher = Points(masked, points, stored, num_skipped=earlier.state.num_skipped)
        has_new_config = saved is None or saved.dump() != sweep.dump() or _has_earlier_format(place)
        if saved is not None and (has_new_config or searcher.count_remaining()):
            with storage.reraise_as_config_error(f"--resume: cannot keep the earlier report in {place}"):
                write_live_report(masked, [*stored.values()], place=place)  # first, so that `status` always has one
                set_report_aside(saved, place)
        if has_new_config:
            storage.write(place, SWEEP_FILE, sweep.dump().encode())

        # An autoscaler sees only the trials that are pending, and Tune's default for a searcher is one.
        set_default_env_vars({"TUNE_MAX_PENDING_TRIALS_PG": str(sweep.settings.max_concurrent or 1)})
        time_left_s = _time_left_s(sweep, saved, earlier)
        generator = TrialGenerator(searcher, place=place, earlier=earlier, time_left_s=time_left_s)
        tune_config = _build_tune_config(masked, generator, points, place, time_left_s=time_left_s)
        tuner = _build_tuner(sweep, tune_config, _build_callbacks(masked, searcher, stored, place), place)

        remarks = [*find_handicaps(masked, points), *describe_use_of_test_split(masked)]
        remarks += describe_automatic_pace(masked, points)
        skipped += [Notice.create(text, code="sweep_settings") for text in remarks]
        for line in lines_to_print([*skipped, *notices], sweep.base.silence):
            LOG.info(line)
        plan = format_remaining(searcher.count_remaining())
        if sweep.seeds:
            plan += f", including {describe_repeats(sweep)}"
        ended = [each for each in stored.values() if each.end != "unfinished"]
        if num_kept := sum(not has_run_out_of_time(sweep, each) for each in ended):
            plan = f"keeping {format_count(num_kept, 'trial')}; {plan}"
        LOG.info(plan)
        watch = run_command("status", place) if is_remote(place) else shell_command(["tensorboard", "--logdir", place])
        LOG.info("%s; %s", _describe_capacity(sweep, points), watch)
        if time_left_s is not None and time_left_s <= 0:
            LOG.info("tune.time_budget_s is used up, so no further trial starts: resume with another value")
            generator.set_finished()

        interrupt = _GracefulInterrupt()
        controller = adjusted_controller(generator, swarm_of=lambda point: sweep.config(point).swarm)
        with interrupt, controller, warnings.catch_warnings():
            # advice for scheduler=pbt: it does not apply, because starting the swarm dominates
            warnings.filterwarnings("ignore", message="Consider boosting PBT performance")
            tuner.fit()
            outcomes = read_outcomes(sweep, place)
            report = write_report(sweep, outcomes, place=place, folder=folder)
    storage.remove(place, LIVE_REPORT_FILE)
    print_report(report, stream=stream)
    interrupt.reraise_signal()
    with _redirect_sweep_log(stream):
        update_trackers(sweep.base, [each.name for each in outcomes if each.end == "stopped_early"], place)
    return report


def _time_left_s(sweep: Sweep, saved: Sweep | None, earlier: EarlierAttempts) -> float | None:
    """Returns how long this attempt may take. A budget limits all attempts together, and a new one counts from now."""
    budget_s = sweep.settings.tune.time_budget_s
    has_same_budget = saved is not None and saved.settings.tune.time_budget_s == budget_s
    if has_same_budget and earlier.state.time_left_s is not None:
        return earlier.state.time_left_s
    return budget_s


def _build_tune_config(
    sweep: Sweep, generator: TrialGenerator, points: list[Point], place: str, *, time_left_s: float | None
) -> tune.TuneConfig:
    num_at_once = min(_concurrent_trial_counts(sweep, points))
    return tune.TuneConfig(
        search_alg=generator,
        scheduler=build_scheduler(sweep, max_steps=_max_local_steps(sweep), num_at_once=num_at_once, place=place),
        time_budget_s=None if time_left_s is None else max(time_left_s, 0.001),  # for Tune, 0 is no limit
        # A process that waits for its next trial is not told to stop, so a stopped trial's swarm would train on.
        reuse_actors=sweep.settings.tune.scheduler == "none",
    )


def _build_tuner(sweep: Sweep, tune_config: tune.TuneConfig, callbacks: list[tune.Callback], place: str) -> tune.Tuner:
    filesystem, path = filesystem_for_tune(place)
    return tune.Tuner(
        _build_trainable(sweep, place),
        tune_config=tune_config,
        run_config=tune.RunConfig(
            name=storage.basename(place),
            storage_path=storage.dirname(path),
            storage_filesystem=filesystem,
            # Only scheduler=pbt saves trials. Several are kept, because another trial may be about to load one.
            checkpoint_config=tune.CheckpointConfig(num_to_keep=_NUM_CHECKPOINTS, checkpoint_at_end=False),
            failure_config=tune.FailureConfig(max_failures=sweep.settings.tune.max_failures),
            callbacks=callbacks,
            verbose=0,
        ),
    )


def _build_callbacks(sweep: Sweep, searcher: Points, stored: dict[str, Outcome], place: str) -> list[tune.Callback]:
    live_report = LiveReport(sweep, place, stored)
    return [
        Progress(sweep, searcher.count_remaining),
        CheckpointCleaner(sweep, place, live_report.latest_outcomes),
        live_report,
        RestoreLogs(place),
        HParamsLogger(sweep, place),
        JsonLoggerCallback(),
        ProgressCsv(),
        *([TuneFiles(place)] if storage.is_uri(place) else []),
    ]


def _build_trainable(sweep: Sweep, place: str) -> Any:
    modules = [str(Path(folder).absolute()) for folder in sys.path]  # "" is the current folder
    sweep = Sweep(sweep.settings, with_absolute_paths(sweep.base), sweep.space)  # a trial has its node's current folder
    environment = tracker_environment(sweep.base.tracking) | {COMMIT_VARIABLE: describe_commit(sweep.base.module_path)}
    return tune.with_resources(
        tune.with_parameters(SwarmTrial, sweep=sweep, place=place, modules=modules, environment=environment),
        lambda point: resources(sweep.config(point)),
    )


def _has_earlier_format(place: str) -> bool:
    return is_earlier_format(parse_config_text(storage.read(place, SWEEP_FILE), called=SWEEP_FILE))


def _describe_capacity(sweep: Sweep, points: list[Point]) -> str:
    """Returns a message that says how many trials run at the same time."""
    fit = _concurrent_trial_counts(sweep, points)
    limit = sweep.settings.tune.max_concurrent
    most = format_count(max(fit), "trial")
    span = most if len(fit) == 1 else f"{min(fit)} to {most}"
    text = f"the cluster holds {span} at once" + (f", tune.max_concurrent={limit}" if limit else "")
    if not limit and sweep.settings.max_concurrent and max(fit) > 1:
        text += ", but they run one by one, so that their times are comparable (tune.max_concurrent)"
    if sweep.settings.tune.scheduler == "pbt" and min(fit) < len(points):
        text += f"; the {len(points)} trials take turns of {format_count(sweep.settings.perturb_steps, 'step')}"
    return text


def _concurrent_trial_counts(sweep: Sweep, points: list[Point]) -> set[int]:
    """Returns how many trials fit at once for each swarm size: at least one, because the cluster may still grow."""
    return {max(1, num_swarms_that_fit(swarm, live_node_resources())) for swarm in sweep.distinct_swarm_configs(points)}


def _max_local_steps(sweep: Sweep) -> int:
    varies_work = not sweep.space.keys().isdisjoint(_WORK_KEYS) or bool(sweep.settings.tune.variants)
    if sweep.base.train.loop is not None or sweep.base.train.local_steps is None or varies_work:
        return UNLIMITED  # the length of a user's loop is unknown, and that of an epoch may be
    varied = sweep.space.get("train.local_steps")
    longest = max(filter(None, varied.values_to_validate()), default=0) if varied else 0
    return max(int(longest), sweep.base.train.local_steps)


class _GracefulInterrupt:
    """Makes the first SIGINT, SIGTERM or SIGHUP save the sweep and stop its trials. The next goes to the old handler.

    It forwards the signal to Tune as SIGUSR1. Tune's own SIGINT handler is disabled (TUNE_DISABLE_SIGINT_HANDLER),
    because it would not cover the other two signals.
    """

    def __init__(self) -> None:
        self._number: int | None = None
        self._received_at = 0.0
        self._old_handlers: dict[int, Any] = {}

    def __enter__(self) -> None:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # until Tune installs its handler
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._old_handlers[number] = signal.signal(number, self._interrupt)

    def __exit__(self, *_: object) -> None:
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)

    def reraise_signal(self) -> None:
        """Raises the signal again, if there was one. Call it after the report is written."""
        if self._number is not None:
            signal.raise_signal(self._number)

    def _interrupt(self, number: int, frame: Any) -> None:
        if self._number is None and callable(signal.getsignal(signal.SIGUSR1)):
            self._received_at = time.monotonic()
            self._number = number
            LOG.info("interrupted: stopping the trials; interrupt again to stop immediately")
            PROCESS_PATIENCE.shorten(LAST_UPLOAD_S / 2)  # Tune stops the trials only after its upload
            signal.raise_signal(signal.SIGUSR1)
        elif not is_duplicate_signal(number, self._received_at):
            self.__exit__()
            signal.raise_signal(number)


@contextlib.contextmanager
def _redirect_sweep_log(stream: TextIO) -> Iterator[None]:
    """Sends the sweep's log to `stream`, and limits Ray's log to critical messages."""
    started = time.monotonic()
    handler = logging.StreamHandler(stream)

    def format_line(record: logging.LogRecord) -> str:
        return f"{time.monotonic() - started:6.1f} s  {to_masked_printable_line(record.getMessage())}"

    handler.format = format_line  # type: ignore[method-assign]
    LOG.addHandler(handler)
    LOG.setLevel(logging.INFO)
    LOG.propagate = False
    for name in ("ray.tune", "ray.train"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        LOG.removeHandler(handler)
