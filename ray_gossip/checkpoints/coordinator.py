"""The driver's side of checkpointing: requests checkpoints, commits the complete ones and removes old ones."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial

from ray_gossip.checkpoints.best import best_checkpoint_candidates, explain_why_best_checkpoint_is_unknown
from ray_gossip.checkpoints.manifest import (
    BUSY,
    PARTING_STEP,
    Manifest,
    PeerFile,
    assign_files_to_peers,
    checkpoint_folder,
    list_manifests,
    prune_checkpoints,
    remove_late_files,
    save_manifest,
)
from ray_gossip.checkpoints.parting import SAME_STOP_S, list_checkpoints, prune_parting_saves
from ray_gossip.checkpoints.position import merge_positions_by_loader
from ray_gossip.config.schema import Config
from ray_gossip.errors import first_line, mask_secrets_for_printing
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.pauses import Pauses
from ray_gossip.events.records import Notice, Paused, PeerLeft, PeerLost, PeerStarted, Progress, Record, Saved
from ray_gossip.system import storage
from ray_gossip.text import format_count

_MAX_PENDING = 8  # checkpoints that wait for a slower peer; beyond this, every second one is abandoned
_MAX_WAIT_INTERVALS = 12  # how long a partly saved checkpoint delays the next, in units of checkpoint.every_s
_REPEAT_NOTICE_S = 3600.0  # a lasting problem is reported again after this long
_PENDING_BEFORE_NOTICE = 3  # pending checkpoints after which a peer that saves at other steps is reported


class CheckpointCoordinator:
    """Coordinates the checkpoints of a run. The driver passes it every record, and polls it regularly.

    Args:
        place: the folder or URI of the checkpoints.
        request_save: tells all peers to save for the given checkpoint step.
        get_metrics: returns the peers' mean of their latest evaluated or reported metrics.
    """

    def __init__(
        self,
        config: Config,
        *,
        place: str,
        run_id: str,
        request_save: Callable[[int], None],
        get_metrics: Callable[[], Mapping[str, float]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.place = place
        self._settings = config.checkpoint
        self._config = config
        self._run_id = run_id
        self._request_save = request_save
        self._metrics = get_metrics
        self._clock = clock
        self._num_peers = config.swarm.num_peers
        self._patience_s = max(config.swarm.final_s, config.checkpoint.every_s or 0.0)  # with a peer that pauses
        self._requested_at = clock()
        self._samples: dict[int, int] = {}  # by peer, including its earlier incarnations
        self._shares_work = False  # then slow peers take fewer steps, and never reach those of the fast ones
        self.reset_to_manifest(None)

    def reset_to_manifest(self, manifest: Manifest | None) -> None:
        """Resets the state when all peers start from `manifest`, or from scratch if it is None.

        Later checkpoints, which may be damaged, are not pruned.
        """
        self._start_steps: dict[int, int] = {}  # by live peer: the local step at which its process started
        self._pending: dict[int, dict[int, Saved]] = {}  # by checkpoint step and peer
        self._parting_saves: dict[int, Saved] = {}  # by peer, while they are recent enough to be part of a stop
        self._abandoned_steps = set[int]()  # checkpoint steps
        self._peers_that_saved = set[int]()  # in their current incarnation
        self._local_steps: dict[int, int] = {}  # by peer
        self._local_steps_at_request: dict[int, int] = {}  # at the last timed request
        self._last_periodic_steps: dict[int, int] = {}  # by peer: the step of its last save without a request
        self._pauses = Pauses()
        self._reported_left_out = set[int]()  # peers that were named, and have not been in a checkpoint since
        self._partial_step: int | None = None  # of the latest checkpoint that lacks a live peer
        self._notifier = Notifier()
        self._reported_at: dict[str, float] = {}  # by cause, so that it is not reported at every checkpoint
        self._num_unreported = 0  # incomplete checkpoints whose notice was suppressed
        self._last_timed_step = -1  # checkpoint step of the last timed request
        self._requested_step = self.latest_step = -1  # steps of the last requested and the last complete checkpoint
        self._kept_steps: list[int] = []  # checkpoints that this run may prune
        self._failed_step = -1  # the latest for which a peer could not save
        self._stop_step = -1  # checkpoint step of a stop
        self._resumed_step = -1  # checkpoint step from which the run resumed
        # By step up to the resumed one: the peers that saved for it again.
        self._peers_by_repeated_step: dict[int, set[int]] = {}
        if manifest is not None:
            assignments = assign_files_to_peers(self.place, manifest, num_peers=self._num_peers)
            # This includes peers that start later.
            self._samples = {index: assignment.samples for index, assignment in enumerate(assignments)}
            self._requested_step = self.latest_step = self._resumed_step = manifest.mark
            self._kept_steps = sorted(each.mark for each in list_manifests(self.place) if each.mark <= manifest.mark)
            self._commit_if_merged_from_receipts(manifest)

    def take_over(self, resumed_step: int) -> None:
        """Continues the checkpoints of an earlier driver. Then pass the peers' latest records to `observe`.

        Args:
            resumed_step: the checkpoint from which the peers started, or -1. Later ones of other starts are damaged.
        """
        manifests = list_manifests(self.place)
        self._kept_steps = sorted(
            each.mark for each in manifests if each.mark <= resumed_step or each.run_id == self._run_id
        )
        self._resumed_step = resumed_step
        self._requested_step = self.latest_step = max(self._kept_steps, default=-1)
        self._requested_at = -math.inf  # none was requested meanwhile, and this driver may not last either

    def observe(self, record: Record) -> Iterator[Notice]:
        """Processes a record. Yields a notice if a checkpoint turns out to be incomplete."""
        self._pauses.observe(record)
        match record:
            case Paused():
                pass  # a checkpoint may no longer wait for this peer
            case PeerStarted():
                # A new peer missed the request for a checkpoint in progress, even if it is behind that step.
                self._start_steps[record.peer_index] = max(record.local_step, self._last_timed_step)
                self._parting_saves.pop(record.peer_index, None)
                self._samples[record.peer_index] = record.samples
            case Progress():
                self._samples[record.peer_index] = record.samples
                self._local_steps[record.peer_index] = record.local_step
                self._shares_work |= record.share_done is not None
                self._forget_parting_saves(before=record.wall_time - SAME_STOP_S)
                return
            case PeerLost() | PeerLeft():
                self._start_steps.pop(record.peer_index, None)
                self._peers_that_saved.discard(record.peer_index)
            case Saved() if record.mark == PARTING_STEP and record.cause:
                text = f"after SIGTERM, its state {record.cause}"
                yield Notice.create(text, peer_index=record.peer_index, code="incomplete_checkpoint")
            case Saved() if record.mark == PARTING_STEP:
                self._parting_saves[record.peer_index] = record
                self._add_parting_saves_to_stop()
            case Saved(mark=step) if step <= self._resumed_step and record.peer_index < self._num_peers:
                # This peer lagged when the run stopped, and now reaches steps whose names may be taken. Request a
                # checkpoint under a new step, once nobody is writing the old one.
                peers = self._peers_by_repeated_step.setdefault(step, set())
                peers.add(record.peer_index)
                self._remove_late_file(record)
                if peers.issuperset(self._peers_expected_to_save(step)):
                    self._requested_step += 1
                    self._request_save(self._requested_step)
                return
            case Saved() if record.peer_index >= self._num_peers:
                return  # from an external peer
            case Saved() if record.mark <= self.latest_step:  # this or a later checkpoint did not wait for the peer
                self._remove_late_file(record)
                return
            case Saved(mark=step) if step in self._abandoned_steps:
                self._remove_checkpoint(step)
                return
            case Saved():
                self._peers_that_saved.add(record.peer_index)
                if record.cause:
                    self._failed_step = max(self._failed_step, record.mark)
                self._pending.setdefault(record.mark, {})[record.peer_index] = record
                # A requested checkpoint does not show at which steps the peer saves periodically.
                if record.mark != self._requested_step:
                    self._last_periodic_steps[record.peer_index] = record.mark
                if self._shares_work and record.mark > self._requested_step:  # the fastest peer sets the time
                    self._requested_step = self._last_timed_step = record.mark
                    self._request_save(record.mark)
            case _:
                return
        yield from self._commit_complete_checkpoints()
        self._limit_pending_checkpoints()

    def poll(self) -> None:
        """Requests a checkpoint if `every_s` has passed and a peer has made progress since the last request.

        A peer that has several requests saves only for the last. So this waits for peers that have yet to answer the
        previous one, such as those in a long evaluation or those that can save only once per epoch.
        """
        every_s = self._settings.every_s
        since_s = self._clock() - self._requested_at
        if every_s is None or since_s < every_s or self._local_steps == self._local_steps_at_request:
            return
        answered = self._pending.get(self._requested_step, {})
        able_to_save = self._peers_that_saved.intersection(self._peers_expected_to_save(self._requested_step))
        if answered and able_to_save - answered.keys() and since_s < _MAX_WAIT_INTERVALS * every_s:
            return
        self._requested_at = self._clock()
        self._local_steps_at_request = dict(self._local_steps)
        # The step must grow even when the fastest peers have finished and only slower ones advance.
        self._requested_step = self._last_timed_step = max(self._requested_step + 1, *self._local_steps.values())
        self._request_save(self._requested_step)

    def checkpoint_step_for_stop(self, reached: int) -> int:
        """Returns a new checkpoint step for the final checkpoint of a run that is being stopped.

        Args:
            reached: an upper bound on the steps of periodic checkpoints.
        """
        parted = [saved.local_step for saved in self._parting_saves.values()]
        self._requested_step = self._stop_step = max(reached, self.latest_step, self._requested_step, *parted) + 1
        self._add_parting_saves_to_stop()
        return self._requested_step

    def checkpoint_step_for_finish(self) -> int | None:
        """Returns the checkpoint step for a run that has finished, so that it can be extended later.

        Returns None if the last local step is a periodic checkpoint anyway.
        """
        every_steps = self._settings.every_steps
        reached = max(self._local_steps.values(), default=0)
        is_saved_anyway = every_steps is not None and reached % every_steps == 0 and not self._shares_work
        return None if is_saved_anyway and reached != self._failed_step else self.checkpoint_step_for_stop(reached)

    @property
    def is_requested_checkpoint_complete(self) -> bool:
        """Whether the last requested checkpoint is complete."""
        return self.latest_step >= self._requested_step

    def close(self) -> Iterator[Notice]:
        """Commits what can be after a stop, and reports what cannot.

        The last requested checkpoint counts with the peers that have saved. Earlier ones may lack peers that pause.
        """
        if self._parting_saves and self._stop_step < 0:  # all peers had left before the stop
            self.checkpoint_step_for_stop(0)
        yield from self._commit_complete_checkpoints(without=self._pauses.current)
        if self._stop_step in self._pending:
            for step in self._pending.keys() - {self._stop_step}:  # they would displace complete ones
                del self._pending[step]
                self._remove_checkpoint(step)
            yield from self._commit_complete_checkpoints(without=self._start_steps)
        if self._num_unreported:
            verb = "was" if self._num_unreported == 1 else "were"
            yield Notice.create(
                f"{format_count(self._num_unreported, 'more checkpoint')} {verb} incomplete: {BUSY}",
                code="incomplete_checkpoint",
            )
        incomplete = sorted(step for step in self._pending if step > self.latest_step)
        if incomplete:
            *earlier, last = incomplete
            verb = "is" if len(earlier) == 1 else "are"
            before = f" (and {len(earlier)} before it {verb} incomplete too)" if earlier else ""
            peers = format_count(len(self._peers_expected_to_save(last)), "peer")
            reason = f"{len(self._pending[last])} of {peers} have saved{before}"
            yield self._incomplete_checkpoint_notice(last, reason, continues=False)
        self._pending.clear()

    def remove_files_saved_after_close(self) -> None:
        """Removes what peers have added to a checkpoint that did not wait for them. Call it when they have ended."""
        if (step := self._partial_step) is not None:
            with contextlib.suppress(OSError, ValueError):  # such files do no harm, and go with their checkpoint
                remove_late_files(self.place, step, storage.list_entries(checkpoint_folder(self.place, step)))

    def _commit_if_merged_from_receipts(self, manifest: Manifest) -> None:
        """Commits the parting saves from which the peers start, so that later ones do not replace them."""
        if manifest.mark in self._kept_steps:
            return
        with contextlib.suppress(OSError):  # the receipts then stay valid, and a full disk must not prevent the start
            if manifest in list_checkpoints(self.place):  # it may be from another folder
                save_manifest(self.place, manifest)
                self._remove_replaced_checkpoints(manifest.mark)

    def _add_parting_saves_to_stop(self) -> None:
        if self._parting_saves and self._stop_step > self.latest_step:
            self._pending.setdefault(self._stop_step, {}).update(self._parting_saves)

    def _forget_parting_saves(self, *, before: float) -> None:
        if self._stop_step < 0:  # a stop waits for its slowest peer
            self._parting_saves = {peer: each for peer, each in self._parting_saves.items() if each.wall_time >= before}

    def _remove_late_file(self, saved: Saved) -> None:
        with contextlib.suppress(OSError, ValueError):  # it does no harm, and goes with its checkpoint
            remove_late_files(self.place, saved.mark, [saved.name] if saved.name else [])

    def _peers_started_before(self, step: int) -> list[int]:
        """Returns the live peers that started before this step. External peers keep their own checkpoints."""
        return [index for index, start in self._start_steps.items() if start < step and index < self._num_peers]

    def _peers_expected_to_save(self, step: int) -> list[int]:
        hung = self._pauses.overdue(at_least_s=self._patience_s)
        return [index for index in self._peers_started_before(step) if index not in hung]

    def _report_left_out_peers(self, step: int, saved: Collection[int]) -> Iterator[Notice]:
        """Names each live peer that a committed checkpoint lacks, unless the previous one lacked it too."""
        left_out = set(self._peers_started_before(step)).difference(saved)
        if left_out:
            self._partial_step = step
        for index in sorted(left_out - self._reported_left_out):
            pause = self._pauses.current.get(index)
            why = "did not save in time" if pause is None else f"has shown no sign of life for {pause.pause_s:.0f} s"
            yield Notice.create(
                f"checkpoints leave out peer {index} from checkpoint {step} on, because it {why}",
                code="checkpoint_lacks_peer",
            )
        self._reported_left_out = left_out

    def _commit_complete_checkpoints(self, *, without: Collection[int] = ()) -> Iterator[Notice]:
        """Commits the checkpoints that wait for no peer, or only for those in `without`."""
        for step in sorted(self._pending):
            saved = self._pending[step]
            expected = self._peers_expected_to_save(step)
            if missing := [index for index in expected if index not in saved and index not in without]:
                yield from self._report_save_step_mismatch(step, missing)
                continue
            failed = [each for index, each in sorted(saved.items()) if each.cause and index in expected]
            succeeded = [each for _, each in sorted(saved.items()) if not each.cause]
            if succeeded and all(each.has_diverged for each in failed):
                failed = []  # a diverged peer would be restored from another anyway, so it counts as lost
            notices: list[Notice] = []
            if failed:  # without this live peer, the checkpoint would miss its samples
                notices = self._notices_for_failed_checkpoint(step, failed[0].cause)
                self._remove_checkpoint(step)  # repeated failures would otherwise fill the disk
            elif succeeded and step > self.latest_step:
                notices = self._commit_checkpoint(step, succeeded)
                if self.latest_step == step:
                    notices += self._report_left_out_peers(step, saved)
            del self._pending[step]  # only after the commit, which Ctrl-C may interrupt
            yield from notices

    def _limit_pending_checkpoints(self) -> None:
        """Abandons every second pending checkpoint if a slow peer lags so far that they would fill the disk."""
        for step in sorted(self._pending)[1:-1:2] if len(self._pending) > _MAX_PENDING else ():
            del self._pending[step]
            self._abandoned_steps.add(step)
            self._remove_checkpoint(step)

    def _remove_checkpoint(self, step: int) -> None:
        with contextlib.suppress(OSError):  # a file that is being written is removed when its peer reports it
            storage.remove_folder(checkpoint_folder(self.place, step))

    def _notices_for_failed_checkpoint(self, step: int, reason: str) -> list[Notice]:
        if reason == BUSY and self._should_suppress_notice(reason):
            self._num_unreported += 1
            return []
        return [self._incomplete_checkpoint_notice(step, reason)]

    def _should_suppress_notice(self, reason: str) -> bool:
        """Returns whether this reason was reported within the last hour. If not, records it as reported now."""
        is_repeat = self._clock() - self._reported_at.get(reason, -math.inf) < _REPEAT_NOTICE_S
        if not is_repeat:
            self._reported_at[reason] = self._clock()
        return is_repeat

    def _report_save_step_mismatch(self, step: int, missing: list[int]) -> Iterator[Notice]:
        """Reports, once, that a peer saves at other local steps than the rest, or never."""
        if any(self._local_steps.get(index, step) < step or index in self._pauses.current for index in missing):
            return  # the peer is only slower
        never = [index for index in missing if index not in self._last_periodic_steps]
        if step < self.latest_step or len(self._pending) <= _PENDING_BEFORE_NOTICE:
            return
        if never:
            reason = f"peer {never[0]} has never saved: does its loop call peer.checkpoint?"
        elif all(self._last_periodic_steps[index] > step for index in missing):
            fix = "call peer.checkpoint after each step, or set checkpoint.every_s"
            reason = f"peer {missing[0]} saves at other local steps: {fix}"
        else:
            return
        self._notifier.say_once("incomplete_checkpoint", self._incomplete_checkpoint_notice(step, reason).text)
        yield from self._notifier.take()

    def _incomplete_checkpoint_notice(self, step: int, reason: str, *, continues: bool = True) -> Notice:
        before = (
            f"the latest complete one is {self.latest_step}" if self.latest_step >= 0 else "there is no earlier one"
        )
        then = "; training goes on" if continues else ""
        return Notice.create(
            f"checkpoint {step} is incomplete and does not count: {reason}; {before}{then}",
            code="incomplete_checkpoint",
        )

    def _commit_checkpoint(self, step: int, saved: list[Saved]) -> list[Notice]:
        files = [each for each in saved if each.name]
        if not files:
            return [self._incomplete_checkpoint_notice(step, "none of the checkpoint.num_models peers has saved")]
        indices = {each.peer_index for each in files}
        samples = self._samples | {each.peer_index: each.samples for each in saved}
        manifest = replace(
            Manifest.header(self._config, run_id=self._run_id),
            mark=step,
            peers=tuple(PeerFile.from_saved_record(each) for each in files),
            other_samples=sum(seen for index, seen in samples.items() if index not in indices),
            positions=merge_positions_by_loader(each.positions for each in saved),
            metrics={name: value for name, value in self._metrics().items() if math.isfinite(value)},
        )
        try:
            folders = {checkpoint_folder(self.place, each.mark) for each in files}
            present = {name for folder in folders for name in storage.list_entries(folder)}
            if lost := [each.peer_index for each in files if each.name not in present]:
                self._remove_checkpoint(step)
                if self._should_suppress_notice("unshared folder"):
                    return []
                place = mask_secrets_for_printing(self.place)
                reason = f"the file of peer {lost[0]} is not in {place}, because its node does not share it"
                return [self._incomplete_checkpoint_notice(step, f"{reason}: set checkpoint.place")]
            save_manifest(self.place, manifest)
            self.latest_step = step
            return self._report_unclear_best(self._remove_replaced_checkpoints(step))
        except OSError as error:
            return [
                Notice.create(f"checkpoint {step}: {first_line(error)}; training goes on", code="incomplete_checkpoint")
            ]

    def _remove_replaced_checkpoints(self, new_step: int) -> list[Manifest]:
        """Removes the checkpoints that a new one replaces, and returns those that remain."""
        best_by = self._settings.best_by
        best = None if best_by is None else partial(best_checkpoint_candidates, best_by)
        steps = [*(step for step in self._kept_steps if step != new_step), new_step]
        self._kept_steps = steps  # in case the removal fails
        kept = prune_checkpoints(self.place, steps, keep=self._settings.keep, best=best)
        self._kept_steps = [manifest.mark for manifest in kept]

        awaiting_stop = [saved.name for saved in self._parting_saves.values()]
        prune_parting_saves(self.place, latest_step=new_step, spared=awaiting_stop)
        return kept

    def _report_unclear_best(self, kept: list[Manifest]) -> list[Notice]:
        best_by = self._settings.best_by
        doubt = "" if best_by is None else explain_why_best_checkpoint_is_unknown(best_by, self._metrics(), kept)
        if doubt:
            self._notifier.say_once("best_checkpoint", f"checkpoint.best_by={best_by}: {doubt}", about=doubt)
        return self._notifier.take()
