"""One run, from the start of its peers to its summary. `train` and the trials of a sweep both use it."""

from __future__ import annotations

import json
import logging
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import chain
from pathlib import Path

import ray
from ray.util.placement_group import PlacementGroup, get_current_placement_group

from ray_gossip import __version__
from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.masking import keys_with_masked_secrets, masked_config
from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import setting_notices
from ray_gossip.driver.checkpoint_relay import CheckpointRelay
from ray_gossip.driver.coordinator_runner import CoordinatorRunner
from ray_gossip.driver.fault_injection import FaultInjector
from ray_gossip.driver.lease import Lease
from ray_gossip.driver.output import OutputCollector
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.preflight import check_gossip_settings
from ray_gossip.driver.ray_metrics import RayMetrics
from ray_gossip.driver.resume import COMMAND_LINE, OptionNames, ResumePoint, latest_usable_manifest
from ray_gossip.driver.supervisor import Supervisor
from ray_gossip.driver.takeover import LivePeer
from ray_gossip.errors import ConfigError, SwarmError, UserError, to_masked_printable_line
from ray_gossip.events.records import (
    Notice,
    PeerFinished,
    PeerLost,
    Progress,
    Record,
    RoundReport,
    RoundSummary,
    Saved,
    Usage,
)
from ray_gossip.swarm.access.auth_tokens import OPEN, Secret
from ray_gossip.swarm.access.secret_file import OPTION, delete_secret_file, store_secret
from ray_gossip.system.interrupts import delay_interrupt
from ray_gossip.system.log import configure_logger
from ray_gossip.system.mirror import location
from ray_gossip.system.provenance import describe_commit
from ray_gossip.system.storage import is_uri, reraise_as_config_error
from ray_gossip.system.user_modules import changed_modules, is_user_file
from ray_gossip.telemetry.earlier_runs import restore_results, set_results_aside
from ray_gossip.telemetry.lease_file import LEASE_FILE, LeaseFile, lease_name
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.log_files import DriverLogHandler
from ray_gossip.telemetry.outputs.status_text import format_events
from ray_gossip.telemetry.replay import restore_observer
from ray_gossip.telemetry.run_log import RunLog, Shown
from ray_gossip.telemetry.state.summary import Summary, mean_metrics
from ray_gossip.telemetry.state.swarm_state import News, SwarmState
from ray_gossip.text import format_count, shell_command

logger = logging.getLogger(__name__)

_NEW_RUN = ResumePoint()
_ROUTINE_RECORDS = (Progress, RoundReport, RoundSummary, Usage)
_LAST_OUTPUT_S = 30.0  # the node of a dead peer must start a worker to read it
_LAST_OUTPUT_AT_STOP_S = 2.0  # a stop that the user asks for has a deadline
_TICK_S = 0.1  # between two turns of the work that looks at every peer


class Run:
    """Supervises a swarm and logs what it does. Use it as a context manager: leaving it ends peers and closes files.

    Args:
        started_at: in seconds since 1970. The durations in the summary count from it.
        group: bundles that the caller has reserved for the peers. None: the run reserves its own.
        factories: the user's model and data, if they are passed as objects instead of named in the config.
        start: a snapshot that all peers start from, at its local step. None: they start with a new model.
        checkpoints: the folder or URI for checkpoints. None: the run saves none.
        resume_point: the point from which an interrupted run continues.
        terms: how messages name the options that resume it.
        lease: lets the peers outlive this process. None: they end with it.
        live_peers: the peers of an earlier driver, which this run takes over instead of starting its own.
        is_in_sweep: hides the run from TensorBoard, where the sweep shows it as one run.
    """

    def __init__(
        self,
        config: Config,
        *,
        run_id: str,
        run_dir: Path,
        started_at: float,
        group: PlacementGroup | None = None,
        factories: Factories = NAMED,
        start: bytes | None = None,
        checkpoints: str | None = None,
        resume_point: ResumePoint = _NEW_RUN,
        terms: OptionNames = COMMAND_LINE,
        lease: Lease | None = None,
        live_peers: Mapping[int, LivePeer] | None = None,
        is_in_sweep: bool = False,
    ) -> None:
        self.config = config
        self.run_dir = run_dir
        self._terms = terms
        self._lease = lease
        self._live_peers = live_peers
        self.summary: Summary | None = None  # set by `finish` or `stop`
        self._run_id = run_id
        self._placement_group = group
        self._factories = factories
        self._checkpoint_dir = checkpoints
        self._relay: CheckpointRelay | None = None
        if checkpoints is not None and not is_uri(checkpoints):
            self._relay = CheckpointRelay(checkpoints, run_id=run_id, is_detached=lease is not None)
        self._observer = Observer(config)
        self._resume_point = resume_point
        if resume_point.log_dir is not None:
            restore_observer(self._observer, resume_point.log_dir)
        self._log = RunLog(
            run_dir,
            self._observer,
            run_id=run_id,
            started_at=started_at,
            last_valid_steps=resume_point.last_tensorboard_steps(),
            # Live peers and their replacements keep the code with which they began.
            commit=None if live_peers else describe_commit(_code_folder(config, terms)),
            shown=_shown_in_tensorboard(is_in_sweep=is_in_sweep),
        )
        if live_peers:
            self._log.continue_log()
        self._faults = FaultInjector(
            config.faults, num_peers=config.swarm.num_peers, seed=config.seed, happened=self.state.faults
        )
        secret = Secret.generate() if lease is None else Secret(lease.handover["secret"])
        self._secret = None if config.swarm.open else secret
        self.output = OutputCollector(run_dir, num_peers=config.swarm.num_peers)
        self._supervisor = self._new_supervisor(resume_point, snapshot=start)
        self._metrics = RayMetrics(run_id)
        self._ticked_at = -math.inf
        self._restart_step = -1  # the checkpoint of the last restart
        self._num_restarts = 0  # from that checkpoint
        self._coordinator: CoordinatorRunner | None = None
        if checkpoints is not None:
            self._coordinator = CoordinatorRunner(
                config,
                place=checkpoints,
                run_id=run_id,
                # A lambda, because a restart replaces the supervisor.
                request_save=lambda step: self._supervisor.request_checkpoint(step),
                get_metrics=lambda: mean_metrics(peer.latest_metrics for peer in self.state.live_peers()),
                on_wait=self._report_driver_alive,
            )
            self._coordinator.wait().reset_to_manifest(resume_point.manifest)
        self._exit_stack: ExitStack
        self._earlier_number: int | None = None  # in the names of the config and the results that were set aside

    def __enter__(self) -> Run:
        if self._resume_point.replaces_config or (self.run_dir / "model.pt").exists():
            with reraise_as_config_error(f"cannot keep the earlier results in {self.run_dir}"):
                self._earlier_number = set_results_aside(self.run_dir)

        with ExitStack() as stack:  # closes the log if the next step fails
            stack.enter_context(self._log)
            configure_logger(handler=DriverLogHandler(self.run_dir))
            stack.callback(configure_logger)
            stack.callback(self.output.close)
            logger.info("driving run %s with ray_gossip %s and Ray %s", self._run_id, __version__, ray.__version__)
            if self._lease is None:
                (self.run_dir / LEASE_FILE).unlink(missing_ok=True)
            else:
                folder = "" if is_uri(location(self.run_dir)) else str(self.run_dir.resolve())
                lease = LeaseFile(lease_name(self.run_dir), self._run_id, ray.get_runtime_context().gcs_address, folder)
                self._log.save_file(LEASE_FILE, json.dumps(lease._asdict()).encode())
            if self._coordinator is not None:
                stack.callback(self._coordinator.close)
            if self._relay is not None:
                stack.callback(self._relay.close)
            stack.callback(self._supervisor.close)
            self._exit_stack = stack.pop_all()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        with self._exit_stack:
            if isinstance(error, Exception):
                logger.error("the run has failed", exc_info=error)

    @property
    def state(self) -> SwarmState:
        return self._observer.state

    @property
    def has_permanent_error(self) -> bool:
        """Whether a peer was lost to an error that any new process would raise too."""
        return self._supervisor.has_permanent_error

    def train_and_yield_records(self) -> Iterator[Record | None]:
        """Starts the peers and lets them train until each has finished or is lost.

        Yields records after they are logged, and None when nothing has happened for a moment. Of the records that
        peers send all the time, it yields only a few each second.
        """
        if self._live_peers:
            yield from self.take_over()
        else:
            start = self._resume_point
            remarks = setting_notices(self.config)
            remarks += [Notice.create(str(each), code="gossip_settings") for each in check_gossip_settings(self.config)]
            remarks += self._lease.notices if self._lease is not None else []
            first = [*start.initial_records(self.config.swarm.num_peers), *start.notices_as_records()]
            yield from self._log_and_yield_records(chain(first, remarks, self._start_peers()))
        runner = self._coordinator
        final_checkpoint_step = None if runner is None else lambda: runner.wait().checkpoint_step_for_finish()
        while True:
            yield from self._log_and_yield_records(self._supervisor.run(final_checkpoint_step))
            if runner is not None:
                runner.wait()
                yield from self._log_and_yield_records([*runner.take_notices()])
            if (restart := self._restart_if_all_peers_were_lost()) is None:
                break
            yield from self._log_and_yield_records(chain(restart.notices_as_records(), self._start_peers()))
        yield from self._drain_output(_LAST_OUTPUT_S)
        if num_left := self._faults.num_pending_planned_faults:
            text = f"{num_left} of {format_count(len(self.config.faults.plan), 'fault')} of faults.plan did not happen"
            yield from self._log_and_yield_records([Notice.create(text, code="missed_faults")])

    def take_over(self) -> Iterator[Record | None]:
        """Takes over the live peers, and logs and yields what they have done without a driver."""
        assert self._live_peers
        assert self._lease is not None
        backlog = self._supervisor.take_over(self._live_peers, self.state)
        known = [record for peer in self._live_peers.values() for record in peer.logged_records()]
        for record in known:
            if isinstance(record, PeerFinished):  # the log lacks its sketch
                self.state.apply_record(record)
        peers = format_count(len(self._live_peers), "live peer")
        notices = [Notice.create(f"a new driver has taken over {peers}", code="takeover"), *self._notice_changed_code()]
        if (coordinator := self._coordinator) is not None:
            coordinator.wait().take_over(self._lease.handover["resumed_step"])
            states = [(peer.started, peer.progress, peer.lost, peer.left) for peer in self.state.peers.values()]
            for record in filter(None, chain(*states, [each for each in known if isinstance(each, Saved)])):
                coordinator.observe(record)
        self._store_secret()
        for record in chain(notices, backlog):
            self._log_record(record)  # the coordinator's next request must wait until it knows the current steps
            yield record

    def snapshot(self) -> bytes:
        """Returns one peer's model, optimizer and local step, from which another run can `start`. Training continues.

        Raises:
            SwarmError: no peer answered.
        """
        snapshot = self._supervisor.snapshot()
        if snapshot is None:
            raise SwarmError(f"no peer is left to take a snapshot of; {self.run_dir / 'events.jsonl'} says why")
        return snapshot

    def stop_faults(self) -> bool:
        """Stops fault injection, and returns whether the swarm has recovered from the faults so far."""
        self._faults.stop()
        return self._observer.has_recovered

    def finish(self) -> Summary:
        """Saves the averaged model and writes the summary.

        Raises:
            UserError: every peer was lost before its first local step, for a reason that the user can fix, or a resumed
                run had no work left for its changed keys.
            DivergedError: the model is not finite.
            SwarmError: work is missing, no peer is left to give its model, or the model cannot be written.
        """
        if self._supervisor.has_finished and (num_missing := self.state.num_samples_left_by_lost_peers()):
            raise SwarmError(
                f"{format_count(num_missing, 'sample')} of the work had no training, because the last peers that "
                f"trained were lost; to go on, {self._terms.resume_instructions(self.run_dir)}"
            )
        self._check_changes_had_effect()
        with self._log.open_atomic("model.pt") as file:
            source = self._supervisor.write_model(
                file, on_wait=self._report_driver_alive, on_written=self._log.describe_model
            )
            if source is None:
                self._undo_untried_config()
                if self._supervisor.user_error is not None and self.state.first_step_time is None:
                    raise self._supervisor.user_error
                causes = [peer.lost.cause.splitlines() for peer in self.state.peers.values() if peer.lost]
                why = f": {to_masked_printable_line(causes[0][0])}" if causes and causes[0] else ""
                raise SwarmError(f"every peer was lost{why}; more is in {self.run_dir / 'events.jsonl'}")
        for _ in self._drain_output(_LAST_OUTPUT_AT_STOP_S):  # of the last evaluation
            pass
        preferred = self.state.final_models()[0]
        if preferred[0].sketch and all(end.peer_index != source.peer_index for end in preferred):
            text = "the saved model is this peer's, because the peers with the best trained one did not deliver it"
            self._log.write(Notice.create(text, peer_index=source.peer_index, code="saved_model"))
        self._cancel_grace_period()
        self.summary = self._log.write_summary(model=self.run_dir / "model.pt")
        return self.summary

    def stop(self, why: str | None = None, *, show: Callable[[], None] = lambda: None) -> None:
        """Stops the peers gracefully, within half of `swarm.stop_s`, and writes the summary.

        If this is interrupted, leaving the context kills the remaining peers at once.

        Args:
            why: a notice to log first.
            show: called after every record, and regularly while there is none.
        """
        try:
            self._cancel_grace_period()
            if (runner := self._coordinator) is not None:
                runner.patience.shorten(self.config.swarm.stop_s / 2)
            last_records = self._supervisor.stop(
                None if runner is None else lambda reached: runner.wait().checkpoint_step_for_stop(reached)
            )
            instructions = self._resume_instructions(runner) if runner is not None else []
            for _ in self._log_and_yield_records(
                chain([Notice.create(why, code="stopping")] if why else [], last_records, instructions)
            ):
                show()
            for _ in self._drain_output(_LAST_OUTPUT_AT_STOP_S if why else _LAST_OUTPUT_S):
                show()
        except BaseException:
            self._supervisor.abort()
            raise
        finally:
            self.summary = self._log.write_summary()

    def _notice_changed_code(self) -> Iterator[Notice]:
        assert self._live_peers
        assert self._lease is not None
        changed = changed_modules(next(iter(self._live_peers.values())).description.sources)
        if self._terms != COMMAND_LINE and self._lease.may_script_differ():
            changed.append("this script")
        if changed:
            yield Notice.create(
                f"the peers and their replacements keep the code that they began with: to run your changes to "
                f"{', '.join(changed)}, stop the run, and resume it",
                code="changed_code",
            )

    def _start_peers(self) -> Iterator[Record | None]:
        try:
            yield from self._supervisor.start()
        except UserError:
            self._undo_untried_config()
            raise
        if self.config.engine == "gossip":
            if self.config.swarm.open:
                yield Notice.create(OPEN, code="open_swarm")
            yield Notice.create(self._join_instructions(), code="invitation")

    def _drain_output(self, timeout_s: float) -> Iterator[None]:
        for _ in self.output.drain(timeout_s=timeout_s):
            self._report_driver_alive()
            yield

    def _cancel_grace_period(self) -> None:
        if self._lease is not None:
            self._lease.cancel_grace_period()
            (self.run_dir / LEASE_FILE).unlink(missing_ok=True)

    def _check_changes_had_effect(self) -> None:
        """Undoes a resume and raises ConfigError if its changed keys needed a step, but no work was left."""
        changes = self._resume_point.changes_for_steps
        has_trained = self._num_restarts or any(peer.may_have_trained for peer in self.state.peers.values())
        if changes and self._supervisor.has_finished and not has_trained:
            assert self._earlier_number is not None
            self._exit_stack.callback(restore_results, self.run_dir, self._earlier_number)
            raise ConfigError(
                f"{self._terms.resume}: the run has no work left, so changing {', '.join(changes)} would have no "
                f"effect: undo that, lengthen the run, or name a new {self._terms.run_dir}"
            )

    def _undo_untried_config(self) -> None:
        """Undoes a resume that has taken no step, so that no later one inherits a mistake."""
        if self._earlier_number is not None and self.state.first_step_time is None and not self._num_restarts:
            # At the end, because `stop` writes the summary of the failed attempt.
            self._exit_stack.callback(restore_results, self.run_dir, self._earlier_number)

    def _new_supervisor(self, resume_point: ResumePoint, *, snapshot: bytes | None = None) -> Supervisor:
        return Supervisor(
            self.config,
            run_id=self._run_id,
            placement=Placement(
                self.config.swarm,
                self._placement_group,
                is_user_loop=self.config.train.loop is not None,
                detached_as=None if self._lease is None else self._run_id,
            ),
            factories=self._factories,
            pickle_factories=None if self._lease is None else self._lease.pickle_factories,
            snapshot=snapshot,
            checkpoint_dir=self._checkpoint_dir,
            relay=self._relay,
            resumed=resume_point.peer_resume_sources(self.config.swarm.num_peers),
            faults=self._faults,
            output=self.output,
            secret=self._secret,
            confirms_records=self._lease is None or not is_uri(location(self.run_dir)),  # uploads come later
        )

    def _restart_if_all_peers_were_lost(self) -> ResumePoint | None:
        """Prepares a new swarm from the latest checkpoint, at most `swarm.max_replacements` times for each checkpoint.

        Returns the point from which it continues, or None if the run is over.
        """
        coordinator = None if self._coordinator is None else self._coordinator.wait()
        supervisor = self._supervisor
        if (
            coordinator is None
            or supervisor.has_finished
            or supervisor.has_permanent_error
            or not self.config.max_replacements
        ):
            return None
        notices: list[str] = []
        place: str | None = coordinator.place
        manifest = latest_usable_manifest(self.config, coordinator.place, notices=notices)
        if manifest is None and self._resume_point.place != place:  # it has saved nothing since its folder was moved
            manifest = self._resume_point.manifest
            place = self._resume_point.place
        if manifest is None:
            return None
        if manifest.mark > self._restart_step:  # the swarm has made progress since the last restart
            self._restart_step = manifest.mark
            self._num_restarts = 0
        if self._num_restarts >= self.config.max_replacements:
            return None
        self._num_restarts += 1
        coordinator.reset_to_manifest(manifest)
        notices.append(f"every peer was lost: restarting from checkpoint {manifest.mark}")
        restart = ResumePoint(manifest=manifest, place=place, notices=notices)
        self._log.rewind_curves(restart.last_tensorboard_steps())
        supervisor.close()
        self._supervisor = self._new_supervisor(restart)
        self._exit_stack.callback(self._supervisor.close)
        return restart

    def _resume_instructions(self, runner: CoordinatorRunner) -> Iterator[Record]:
        """Closes the coordinator after a stop, and tells the user which checkpoint the run can resume from."""
        coordinator = runner.wait()
        with runner.patience:
            notices = [*runner.take_notices(), *coordinator.close()]
        yield from notices
        if coordinator.latest_step >= 0:
            # Peers that have begun the final average save no further checkpoint, but they have trained no more either.
            holds_all_steps = self.state.is_all_training_in_checkpoint(coordinator.latest_step)
            is_complete = coordinator.is_requested_checkpoint_complete or holds_all_steps
            status = "is saved" if is_complete else "is the latest, and what came after it is lost"
            is_trial = self._placement_group is not None  # a sweep is resumed as a whole
            how = "" if is_trial else f"; to go on, {self._terms.resume_instructions(self.run_dir)}"
            yield Notice.create(f"checkpoint {coordinator.latest_step} {status}{how}", code="last_checkpoint")
        elif not coordinator.is_requested_checkpoint_complete:
            yield Notice.create(
                "no checkpoint was saved before or during the stop: the run cannot be resumed", code="last_checkpoint"
            )

    def _store_secret(self) -> Path | None:
        """Keeps the secret in a file until the run ends, and returns that file."""
        if self._secret is None:
            return None
        secret_file = store_secret(self._secret, run_id=self._run_id, run_dir=self.run_dir)
        self._exit_stack.callback(delete_secret_file, secret_file)
        return secret_file

    def _join_instructions(self) -> str:
        """Returns how an external peer joins."""
        address = next(peer.started for peer in self.state.live_peers() if peer.started).multiaddrs[0]
        secret_file = self._store_secret()
        if self.config.train.loop is not None:
            argument = f", secret_file={str(secret_file)!r}" if secret_file is not None else ""
            return f"another loop can join with ray_gossip.join(model, initial_peers=[{address!r}]{argument})"
        command = ["ray-gossip", "peer", str((self.run_dir / "config.yaml").absolute())]
        # config.yaml has no secrets.
        command += [f"{key}=..." for key in keys_with_masked_secrets(masked_config(self.config))]
        command += ["--initial_peer", address]
        command += [OPTION, str(secret_file)] if secret_file is not None else []
        return f"to add a peer, run on the driver's machine: {shell_command(command)}"

    def _log_and_yield_records(self, records: Iterable[Record | None]) -> Iterator[Record | None]:
        """Logs and yields records, and does the driver's periodic work between them."""
        for record in records:
            if record is not None:
                self._log_record(record)
            if isinstance(record, _ROUTINE_RECORDS) and time.monotonic() - self._ticked_at < _TICK_S:
                continue
            self._ticked_at = time.monotonic()
            self._report_driver_alive()
            self.output.poll()
            if self._coordinator is not None:
                self._coordinator.poll()
            yield record

    def _report_driver_alive(self) -> None:
        """Shows that the driver is alive, in the run's folder and in Ray's metrics."""
        self._log.heartbeat()
        self._metrics.update_gauges(self.state)

    def _log_record(self, record: Record) -> None:
        with delay_interrupt():  # the supervisor does not read a record twice
            self._log.write(record)
        if isinstance(record, News):
            logger.log(
                logging.WARNING if isinstance(record, PeerLost) else logging.INFO, "%s", *format_events([record])
            )
        self._metrics.update_counters(record)
        if self._coordinator is not None:
            self._coordinator.observe(record)
            for notice in self._coordinator.take_notices():
                self._log.write(notice)


def _shown_in_tensorboard(*, is_in_sweep: bool) -> Shown:
    if is_in_sweep:
        return "nothing"
    # Tune runs each trial in a placement group, and writes its row of HParams.
    is_in_tuner = ray.is_initialized() and get_current_placement_group() is not None
    return "curves" if is_in_tuner else "curves and row"


def _code_folder(config: Config, terms: OptionNames) -> str | None:
    """Returns the folder of the user's modules, or else of the script that has called `fit`, if there is either."""
    script = getattr(sys.modules["__main__"], "__file__", None)
    if config.module_path is None and terms != COMMAND_LINE and script is not None and is_user_file(script):
        return str(Path(script).parent)
    return config.module_path
