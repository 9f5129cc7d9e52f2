"""Warnings about a run. Each is one line that names the problem, its likely cause and the fix.

One `Detector` finds one problem. To add a warning, write a detector and list it in `DETECTORS`: the terminal,
`events.jsonl`, `summary.json`, TensorBoard and `ray-gossip status` then show it. The advice for a round that did not
average is in the table of `ray_gossip/events/causes.py`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence
from itertools import pairwise

from ray_gossip.config import GossipConfig
from ray_gossip.events.causes import (
    CHECK_NETWORK,
    Causes,
    Code,
    cause_codes,
    has_expected_cause,
    main_cause_code,
    peer_indices_in_causes,
)
from ray_gossip.events.records import (
    LOW_MEMORY_FRACTION,
    DataWait,
    Notice,
    PeerDone,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
    Reported,
    RoundReport,
    RoundSummary,
    RunResumed,
    Usage,
)
from ray_gossip.telemetry.state.swarm_state import PeerState, RunWarning, SwarmRound, SwarmState, without_sketches
from ray_gossip.telemetry.state.symptom_tally import IN_A_ROW, SHORT_WINDOW, SymptomTally, format_peers

_MIN_ROUNDS = 3
_MAX_QUOTE = 100  # characters of a cause in a warning


class Diagnostics:
    """Runs all detectors, and keeps their warnings in `state.warnings`."""

    def __init__(self, state: SwarmState, gossip: GossipConfig) -> None:
        self._notices: list[Notice] = []
        self._detectors = [detector(state, gossip, self._notices) for detector in DETECTORS]

    def observe(self, record: Record) -> list[Notice]:
        """Returns the new warnings that a record leads to. The state must have folded the record before."""
        record = without_sketches(record) if isinstance(record, RoundReport) else record
        for detector in self._detectors:
            if isinstance(record, (PeerStarted, PeerLost, PeerLeft)):
                detector.forget_peer(record.peer_index)
            elif isinstance(record, RunResumed):
                detector.forget_all_peers()
            detector.observe(record)
        return self._pop_pending_notices()

    def check_run_end(self, *, is_saved: bool = False) -> list[Notice]:
        """Returns the new warnings about the end of the run.

        Args:
            is_saved: whether the run saved a model.
        """
        for detector in self._detectors:
            detector.check_run_end(is_saved=is_saved)
        return self._pop_pending_notices()

    def _pop_pending_notices(self) -> list[Notice]:
        notices, self._notices[:] = [*self._notices], []
        return notices


class Detector:
    """Finds one problem. A subclass overrides `observe` or `check_run_end`, and calls `warn` or `warn_or_resolve`."""

    kind: str  # names the warning in summary.json

    def __init__(self, state: SwarmState, gossip: GossipConfig, notices: list[Notice]) -> None:
        self.state = state
        self.gossip = gossip
        self._notices = notices
        self.setup()

    def setup(self) -> None:
        """Initializes the detector's own state."""

    def observe(self, record: Record) -> None:
        """Inspects the next record."""

    def forget_peer(self, peer_index: int) -> None:
        """Drops the state of a peer that is gone or has restarted."""

    def forget_all_peers(self) -> None:
        """Drops the state of all peers, because the run is resumed."""
        self.setup()

    def check_run_end(self, *, is_saved: bool) -> None:
        """Inspects the end of the run. May be called more than once."""

    @property
    def warning(self) -> RunWarning | None:
        """The warning, if it was ever given."""
        return self.state.warnings.get(self.kind)

    def warn(self, text: str, *, first_round: int | None = None, count: int = 1, is_over: bool = False) -> None:
        """Gives the warning. The user is notified only the first time; the table shows the latest text."""
        if (known := self.warning) is not None:
            known.count += count if known.is_over else 0
            known.text = text
            known.is_over = is_over
            return
        self.state.warnings[self.kind] = RunWarning(
            kind=self.kind, text=text, first_round=first_round, count=count, is_over=is_over
        )
        self._notices.append(Notice.create(f"warning: {text}", code="warning"))

    def warn_or_resolve(self, text: str) -> None:
        """Gives the warning if `text` is not empty, and resolves it otherwise."""
        if text:
            self.warn(text)
        elif self.warning is not None:
            self.warning.is_over = True


# ---- rounds ----------------------------------------------------------------------------------------------------------


class RoundDetector(Detector):
    """Finds a symptom that single rounds may have by bad luck. `SymptomTally` decides when it is more than that."""

    def setup(self) -> None:
        self.tally = SymptomTally()
        self.previous_reports: dict[int, RoundReport] = {}  # by peer index

    def has_symptom(self, report: RoundReport) -> bool | None:
        """Returns None if the round does not count."""
        raise NotImplementedError

    def warning_text(self) -> str:
        raise NotImplementedError

    def consecutive_rounds_threshold(self, report: RoundReport) -> int:
        """Returns how many consecutive rounds of one peer with the symptom are a problem."""
        return IN_A_ROW

    def observe(self, record: Record) -> None:
        if isinstance(record, RoundReport) and self.gossip.group_size > 1:
            if (is_bad := self.has_symptom(record)) is not None:
                self.count_round(record, is_bad=is_bad)
            self.previous_reports[record.peer_index] = record

    def count_round(self, report: RoundReport, *, is_bad: bool) -> None:
        tally, had_problem = self.tally, self.tally.has_too_many_bad_rounds
        tally.add(report, is_bad=is_bad, in_a_row=self.consecutive_rounds_threshold(report))
        if tally.has_too_many_bad_rounds and not had_problem:
            self.warn(self.warning_text(), first_round=tally.bad_rounds[0].round, count=len(tally.bad_rounds))
        elif self.warning is not None:
            self.warning.count += is_bad and tally.has_too_many_bad_rounds
            self.warning.is_over = not tally.has_too_many_bad_rounds

    def forget_peer(self, peer_index: int) -> None:
        self.previous_reports.pop(peer_index, None)
        self.tally.forget_peer(peer_index)

    def forget_all_peers(self) -> None:
        for peer_index in [*self.previous_reports]:
            self.forget_peer(peer_index)

    def num_rounds_since(self, previous: RoundReport, report: RoundReport) -> int:
        """Returns how many rounds the time between two reports of a peer is divided among."""
        return max(1, report.round - previous.round) if self.state.has_summaries else 1


class IsolatedPeerDetector(RoundDetector):
    """A peer sees no other peer, although others are training."""

    kind = "isolated"
    JOINING_S = 5.0  # a replacement may become a member only in a later round

    def has_symptom(self, report: RoundReport) -> bool | None:
        codes = cause_codes(report.causes)
        if Code.NO_OTHERS in codes:
            return self._has_other_training_peers(report) or None
        return Code.CUT_OFF in codes or Code.EXPIRED in codes

    def consecutive_rounds_threshold(self, report: RoundReport) -> int:
        return _MIN_ROUNDS

    def warning_text(self) -> str:
        last = self.tally.bad_rounds[-1]
        cut_off = "its DHT node is disconnected, suspended or overloaded"
        if Code.CUT_OFF in cause_codes(last.causes) and not self._has_other_training_peers(last):
            cause = f"although there were several: either they are gone, or {cut_off}; in that case"
        else:
            cause = f"although others are training: {cut_off};"
        return (
            f"{self.tally.warning_prefix} found no other peer, {cause} start fewer peers on its machine, or restart it"
        )

    def _has_other_training_peers(self, report: RoundReport) -> bool:
        def is_other_member(peer: PeerState) -> bool:
            if peer.started is None or peer.peer_index == report.peer_index:
                return False
            has_joined = not peer.started.incarnation or report.wall_time - peer.started.wall_time >= self.JOINING_S
            return has_joined and peer.is_training and peer.status == "training"

        return self.state.any_peer_matches("other member", is_other_member)


class FailedRoundsDetector(RoundDetector):
    """Rounds do not average, and no lost peer explains it."""

    kind = "rounds"
    MEMBERSHIP_S = 30.0  # a dead peer stays a member this long, and may fail rounds without being named

    def setup(self) -> None:
        super().setup()
        self._lost_at = -math.inf

    def observe(self, record: Record) -> None:
        if isinstance(record, PeerLost):
            self._lost_at = record.wall_time
        elif isinstance(record, RoundSummary) and self.gossip.group_size > 1:
            self.state.round_totals.by_peer[record.peer_index] += record.num_complete
            for report in record.incomplete_rounds():
                if (is_bad := self.has_symptom(report)) is not None:
                    self.state.round_totals.add(report, is_bad=is_bad)
        super().observe(record)

    def has_symptom(self, report: RoundReport) -> bool | None:
        if report.outcome == "averaged":
            return False
        state, own = self.state, report.peer_index
        if named := peer_indices_in_causes(report.causes):
            is_explained = any(peer and (peer.lost or peer.left) for peer in map(state.peers.get, named))
        else:
            is_explained = report.wall_time - self._lost_at < self.MEMBERSHIP_S
        if is_explained or has_expected_cause(report.causes):
            return None
        has_others = state.any_peer_matches("other training", lambda peer: peer.is_training and peer.peer_index != own)
        return True if has_others or len(state.initial_peers) <= 1 else None

    def consecutive_rounds_threshold(self, report: RoundReport) -> int:
        return SHORT_WINDOW if report.causes and main_cause_code(report.causes).info.is_lasting else IN_A_ROW

    def warning_text(self) -> str:
        return (
            f"{self.tally.warning_prefix} did not average: "
            f"{advice_for_failed_rounds(self.tally.bad_rounds, self.gossip, self.state)}"
        )

    def count_round(self, report: RoundReport, *, is_bad: bool) -> None:
        super().count_round(report, is_bad=is_bad)
        self.state.round_totals.add(report, is_bad=is_bad)
        self.state.round_totals.is_last_round_bad[report.peer_index] = is_bad

    def forget_peer(self, peer_index: int) -> None:
        super().forget_peer(peer_index)
        self.state.round_totals.is_last_round_bad.pop(peer_index, None)

    def check_run_end(self, *, is_saved: bool) -> None:
        """Counts all rounds: a short run may end before the tally has seen enough."""
        total = self.state.round_totals
        bad = total.latest_bad_reports
        if self.warning is None and not (total.num_bad_rounds >= _MIN_ROUNDS and total.are_most_rounds_bad):
            return
        text = f"{total.warning_prefix}: {advice_for_failed_rounds(bad, self.gossip, self.state)}"
        if self.warning is None:
            self.warn(text, first_round=total.first_bad_round, is_over=not total.has_mostly_bad_last_rounds)
        warning = self.state.warnings[self.kind]
        code = _most_common_cause_code([report.causes for report in bad])
        warning.text = text
        warning.count = total.num_bad_rounds
        failed_ends = [end for _, end in self.state.finished_initial_peers() if end.final_outcome != "averaged"]
        if code is not Code.OTHER and any(main_cause_code(end.final_causes) is code for end in failed_ends):
            warning.is_over = False


class LateRoundsDetector(RoundDetector):
    """Rounds begin later than `gossip.steps` or `gossip.seconds` asks for."""

    kind = "pace"
    LATE = 1.5  # intervals

    def has_symptom(self, report: RoundReport) -> bool | None:
        gossip = self.gossip
        previous = self.previous_reports.get(report.peer_index)
        if (
            gossip.has_auto_interval
            or gossip.consensus_target is not None
            or previous is None
            or previous.outcome != "averaged"
        ):
            return None  # the interval is not fixed, or a failed round has taken its time
        num_rounds = self.num_rounds_since(previous, report)
        if gossip.seconds is None:
            steps = (report.local_step - previous.local_step) / num_rounds
            return steps > self.LATE * gossip.interval_steps_or_default + 1
        return (report.wall_time - previous.wall_time) / num_rounds > self.LATE * gossip.seconds

    def warning_text(self) -> str:
        gossip = self.gossip
        every = f"{_interval_config_key(gossip)}={gossip.seconds or gossip.interval_steps_or_default:g}"
        duration = _describe_round_duration(self.tally.bad_rounds[-1])
        return (
            f"{self.tally.warning_prefix} began later than every {every}: {duration}; {_cheaper_rounds_advice(gossip)}"
        )


class StalledStepsDetector(RoundDetector):
    """Local steps wait for rounds for more than a quarter of the time."""

    kind = "stall"

    def has_symptom(self, report: RoundReport) -> bool | None:
        previous = self.previous_reports.get(report.peer_index)
        is_self_limiting = self.gossip.has_auto_interval and self.gossip.overlap  # it may choose to be at the limit
        if is_self_limiting or previous is None or report.outcome != "averaged":
            return None
        return report.blocked_s > 0.25 * (report.wall_time - previous.wall_time) / self.num_rounds_since(
            previous, report
        )

    def warning_text(self) -> str:
        fix = ("" if self.gossip.overlap else "set gossip.overlap=true, or ") + _cheaper_rounds_advice(self.gossip)
        problem = "held up local steps for more than a quarter of the time"
        return f"{self.tally.warning_prefix} {problem}: {_describe_round_duration(self.tally.bad_rounds[-1])}; {fix}"


class OutlierDetector(Detector):
    """`gossip.robust` limits a peer's contribution in half of its rounds."""

    kind = "far"
    WINDOW = 10  # rounds

    def setup(self) -> None:
        self._is_far: dict[int, dict[int, bool]] = {}  # by peer index and round: several peers report the same round
        self._far_peers: set[int] = set()

    def observe(self, record: Record) -> None:
        if not isinstance(record, RoundReport) or self.gossip.robust == "none":
            return
        named = {cause.peer_index for cause in record.causes if cause.code is Code.FAR_OUT}
        for index in record.group if record.outcome == "averaged" else ():
            rounds = self._is_far.setdefault(index, {})
            rounds[record.round] = rounds.get(record.round, False) or index in named
            if len(rounds) > self.WINDOW:
                del rounds[min(rounds)]
            self._far_peers.discard(index)
            if 2 * sum(rounds.values()) >= self.WINDOW:
                self._far_peers.add(index)
        far = self._far_peers
        text = (
            f"{format_peers(far)} sent parameters far from the others' and got less weight: check the GPU, the "
            "packages and the data there; if the data are meant to differ that much, set gossip.robust=none"
        )
        self.warn_or_resolve(text if far else "")

    def forget_peer(self, peer_index: int) -> None:
        self._is_far.pop(peer_index, None)
        self._far_peers.discard(peer_index)


class DriftDetector(Detector):
    """The consensus distance grows for twenty rounds, to a new maximum, although the learning rate does not rise."""

    kind = "distance"
    START_UP, BLOCK, NUM_BLOCKS = 10, 5, 4  # rounds that are skipped; rounds per block; blocks that must rise
    AUTO_STRIDE = 10  # with a round at every step, the distance follows the gradients, which rise and fall for a while

    def setup(self) -> None:
        self._distances: deque[float] = deque()  # before each of the latest rounds
        self._num_earlier = 0  # of the rounds before those
        self._highest = 0.0  # of the rounds before those
        self._last_round = -math.inf
        self._lrs: dict[int, float] = {}  # by peer
        self._num_since_lr_rose = math.inf  # distances

    def forget_peer(self, peer_index: int) -> None:
        self._lrs.pop(peer_index, None)

    def forget_all_peers(self) -> None:
        """Keeps the distances, which belong to the swarm."""

    def observe(self, record: Record) -> None:
        if isinstance(record, Progress) and record.lr is not None:
            if record.lr > self._lrs.get(record.peer_index, math.inf):  # the distance grows with it, as in a warm-up
                self._num_since_lr_rose = 0
            self._lrs[record.peer_index] = record.lr
        if not isinstance(record, SwarmRound) or record.num_peers < 2:
            return
        # The distance rises until each fragment has been averaged, so all of them together count as one round.
        fragment_share = self.state.compression()[1] or 1 / self.gossip.fragments
        stride = max(round(1 / fragment_share), self.AUTO_STRIDE if self.gossip.has_auto_interval else 1)
        if 0 < record.round - self._last_round < stride:
            return
        self._last_round = record.round
        if len(self._distances) == self.BLOCK * self.NUM_BLOCKS:
            self._num_earlier += 1
            self._highest = max(self._highest, self._distances.popleft())
        self._distances.append(record.consensus_distance_before)
        self._num_since_lr_rose += 1
        if self._num_earlier < self.START_UP:
            return
        values, known = [*self._distances], self.warning
        blocks = [math.fsum(values[i : i + self.BLOCK]) / self.BLOCK for i in range(0, len(values), self.BLOCK)]
        is_growing = all(a < b for a, b in pairwise(blocks)) and blocks[-1] > max(2 * blocks[0], self._highest)
        is_growing &= self._num_since_lr_rose >= len(values)
        if is_growing and (known is None or known.is_over):
            rise = f"from {blocks[0]:.3g} to {blocks[-1]:.3g} in {len(values) * stride} rounds"
            text = f"the peers drift apart: the consensus distance rose {rise}; {self._suggest_fix()}"
            self.warn(text, first_round=record.round - (len(values) - 1) * stride, count=len(values))
        elif known is not None:
            known.count += is_growing
            known.is_over |= blocks[-1] <= blocks[-2]

    def _suggest_fix(self) -> str:
        gossip = self.gossip
        keys = ["gossip.outer_lr or gossip.outer_momentum"] if gossip.outer != "none" else []
        keys += ["optimizer.lr", _interval_config_key(gossip)] if _can_shorten_interval(gossip) else ["optimizer.lr"]
        fix = f"lower {', '.join(keys)}" + (f", or raise gossip.alpha={gossip.alpha:g}" if gossip.alpha < 1 else "")
        if gossip.is_quantized and not gossip.average_second_moments and not self.state.is_sgd:
            fix += "; with Adam and different data for each peer, set gossip.average_second_moments=true"
        return fix


class MeanShiftDetector(Detector):
    """Rounds move the swarm's mean by a sizeable share of what training does, although they should keep it."""

    kind = "mean_shift"
    MAX_SHARE = 0.25

    def observe(self, record: Record) -> None:
        if self.gossip.weight_by_samples or self.gossip.robust != "none":  # these move the plain mean on purpose
            return
        if isinstance(record, SwarmRound) and record.mean_shift is not None and record.mean_shift > self.MAX_SHARE:
            fix = "set gossip.compression=none, and report this" if self.gossip.is_compressed else "report this"
            text = f"rounds have moved the swarm's mean by {record.mean_shift:.0%} of what training did"
            self.warn(f"{text}, so progress may be lost; {fix} as a bug", first_round=record.round)


# ---- training --------------------------------------------------------------------------------------------------------


class HungTrainingDetector(Detector):
    """A user's loop shows no sign of life, and `swarm.hang_s` is unset."""

    kind = "hung"

    def setup(self) -> None:
        self._hung: set[int] = set()

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "hung":
            self._hung.add(record.peer_index)
        elif isinstance(record, (Progress, Reported, PeerFinished)):
            self._hung.discard(record.peer_index)
        text = (
            "may hang: events.jsonl has the stacks; set swarm.hang_s to end such peers, and put long evaluations into "
            "ray_gossip.no_hang_timeout()"
        )
        self.warn_or_resolve(f"{format_peers(self._hung)} {text}" if self._hung else "")

    def forget_peer(self, peer_index: int) -> None:
        self._hung.discard(peer_index)


class SlowestPeerDetector(Detector):
    """A peer has done its `train.local_steps`, and waits long for another. That is a notice, not a warning."""

    kind = "waiting"
    MIN_WAIT_S, MIN_SHARE = 30.0, 0.2  # the share is of the time for which it has trained

    def setup(self) -> None:
        self._first_done: PeerDone | None = None
        self._has_told = False

    def observe(self, record: Record) -> None:
        state, done = self.state, self._first_done
        if self._has_told or state.final_step is None or record.peer_index not in state.initial_peers:
            return
        if isinstance(record, PeerDone):
            self._first_done = done or record
        elif isinstance(record, Progress) and done is not None and record.local_step < state.final_step:
            waited_s = record.wall_time - done.wall_time
            trained_s = done.wall_time - (state.first_step_time or done.wall_time)
            if record.samples_per_s and waited_s > max(self.MIN_WAIT_S, self.MIN_SHARE * trained_s):
                self._has_told = True
                text = (
                    f"peer {done.peer_index} has waited {waited_s:.0f} s for peer {record.peer_index}, because each "
                    "peer takes train.local_steps steps: set train.epochs instead, and fast peers do more of the work"
                )
                self._notices.append(Notice.create(text))


class DifferentInitialModelDetector(Detector):
    """The initial peers built different models."""

    kind = "apart"

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "began_apart":
            fix = record.text.partition(": ")[2]
            text = f"peers began with different models; they loaded the first peer's model: {fix}"
            self.warn(text, is_over=True)


class DivergedPeerDetector(Detector):
    """A peer diverged, and loaded a neighbour's model."""

    kind = "restored"

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "restored":
            self.warn("peers diverged and continued from a neighbour's model: lower optimizer.lr", is_over=True)


# ---- machines --------------------------------------------------------------------------------------------------------


class DataWaitDetector(Detector):
    """Steps wait for their batches. Each peer measures that itself: see `state/data_waits.py`."""

    kind = "data"

    def setup(self) -> None:
        self._latest: dict[int, DataWait] = {}  # by peer index

    def observe(self, record: Record) -> None:
        if isinstance(record, DataWait):
            self._latest[record.peer_index] = record
            self.warn_or_resolve(self._describe_worst_peer())

    def forget_peer(self, peer_index: int) -> None:
        if self._latest.pop(peer_index, None):
            self.warn_or_resolve(self._describe_worst_peer())

    def _describe_worst_peer(self) -> str:
        waiting = [each for each in self._latest.values() if each.advice]
        if not waiting:
            return ""
        worst = max(waiting, key=lambda each: each.share)
        return f"peer-{worst.peer_index:02d} waits for data {worst.share:.0%} of the time: {worst.advice}"


class ResourceDetector(Detector):
    """Finds a resource that runs short on the machine of any peer."""

    def setup(self) -> None:
        self._texts: dict[int, str] = {}  # by peer index

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        """Returns the warning, or an empty text."""
        raise NotImplementedError

    def observe(self, record: Record) -> None:
        if isinstance(record, Usage):
            self._texts[record.peer_index] = self.describe_shortage(record, f"peer-{record.peer_index:02d}")
            self.warn_or_resolve(next(filter(None, self._texts.values()), ""))

    def forget_peer(self, peer_index: int) -> None:
        self._texts.pop(peer_index, None)


class LowMemoryDetector(ResourceDetector):
    kind = "memory"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.memory_free_bytes >= LOW_MEMORY_FRACTION * usage.memory_bytes:
            return ""
        free = format_bytes(usage.memory_free_bytes)
        total = format_bytes(usage.memory_bytes)
        training = format_bytes(usage.trainer_bytes + usage.helper_bytes)
        network = format_bytes(usage.network_bytes)
        return (
            f"the machine of {peer} has {free} of {total} of memory left, and Ray kills processes when it runs out; "
            f"the peer uses {training} for training and {network} for averaging: "
            "lower swarm.num_peers, or the number of DataLoader workers"
        )


class LowDiskDetector(ResourceDetector):
    kind = "disk"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.disk_free_bytes is None or usage.disk_free_bytes >= 100e6:
            return ""
        return (
            f"the machine of {peer} has {format_bytes(usage.disk_free_bytes)} left on the disk for checkpoints: "
            "free up space; training continues, and the last complete checkpoint is kept"
        )


class LowSharedMemoryDetector(ResourceDetector):
    kind = "shared memory"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if not usage.helper_bytes or usage.shared_free_bytes is None or usage.shared_free_bytes >= 32e6:
            return ""
        return (
            f"the machine of {peer} has {format_bytes(usage.shared_free_bytes)} left in /dev/shm, where DataLoader "
            "workers pass batches: give its container more (docker run --shm-size), or set num_workers=0"
        )


class OpenFileLimitDetector(ResourceDetector):
    kind = "open files"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.open_files <= 0.8 * usage.most_open_files:
            return ""
        return (
            f"{peer} has {usage.open_files} files open, and its limit is {usage.most_open_files}: raise the limit "
            "on its node (ulimit -n)"
        )


# ---- the end ---------------------------------------------------------------------------------------------------------


class DivergedModelDetector(Detector):
    """The saved model is not finite."""

    kind = "diverged"

    def check_run_end(self, *, is_saved: bool) -> None:
        if not is_saved or not (models := self.state.final_models()):
            return
        end = models[0][0]
        peer = self.state.peers[end.peer_index]
        evaluation = peer.merged_evaluation or peer.evaluation
        if not all(map(math.isfinite, end.sketch)):
            what = "its parameters have become nan or infinite"
        elif evaluation and math.isnan(evaluation.loss) and not math.isnan(evaluation.accuracy or 0.0):
            what = "its loss on the test split is nan"  # if the accuracy is nan too, nothing was measured
        else:
            return
        self.warn(f"the saved model is not finite: {what}; {Code.NOT_FINITE.info.advice}")


class FinalDisagreementDetector(Detector):
    """The peers end with different models."""

    kind = "agreement"

    def check_run_end(self, *, is_saved: bool) -> None:
        finished = self.state.finished_initial_peers()
        models = [group for group in self.state.final_models() if group[0].sketch]
        if failed := [end for peer, end in finished if not self._has_completed_final_averaging(peer, end)]:
            first = failed[0]
            peers = format_peers(end.peer_index for end in failed)
            cause = f" ({first.final_cause})" if first.final_cause else ""
            what = f"the final round was {first.final_outcome} for {peers}{cause}"
            fix = advice_for_final_round([end.final_causes for end in failed])
        elif len(models) > 1:
            what = "the swarm split into parts that averaged separately"
            fix = CHECK_NETWORK
        else:
            return
        saved = "the saved model may be that of a single peer"
        if len(models) > 1:
            holders = format_peers(end.peer_index for end in models[0])
            saved = (
                f"the {len(finished)} peers hold {len(models)} different models, and the run saves that of {holders}"
            )
        self.warn(f"no agreement in the end: {what}; {saved}; {fix}", count=len(failed) or 1)

    def _has_completed_final_averaging(self, peer: PeerState, end: PeerFinished) -> bool:
        """A peer that ends alone has agreed with nobody, unless it was the only one."""
        state = self.state
        is_only_one = sum(each.peer_index in state.initial_peers for each in state.live_peers()) <= 1
        is_lone_loop = state.is_user_loop and Code.NO_OTHERS in cause_codes(end.final_causes)
        is_measured = peer.merged_evaluation is not None or is_lone_loop
        return end.final_outcome == "averaged" or (end.final_outcome == "alone" and is_only_one and is_measured)


class WorseAveragedModelDetector(Detector):
    """The averaged model is less accurate than the peers' own."""

    kind = "merged"
    MAX_DROP = 0.03  # of accuracy; healthy short runs dropped by up to 0.021 (ResNet-20 on the digits, 60 steps)

    def check_run_end(self, *, is_saved: bool) -> None:
        peers = [peer for peer, _ in self.state.finished_initial_peers()]
        merged = self.state.saved_model_evaluation()
        accuracies = [peer.accuracy for peer in peers if peer.accuracy is not None]
        if merged is None or merged.accuracy is None or len(accuracies) < 2:
            return
        mean = math.fsum(accuracies) / len(accuracies)
        num_samples = min(peer.evaluation.num_samples or math.inf for peer in peers if peer.evaluation)
        sampling_error = math.sqrt(mean * (1 - mean) / num_samples)  # the peers may see only a part of the test split
        if merged.accuracy < mean - self.MAX_DROP - 2 * sampling_error:
            key = _interval_config_key(self.gossip) if _can_shorten_interval(self.gossip) else "optimizer.lr"
            also = ", or raise train.recalibrate_samples" if merged.batch_norm != "none" else ""
            self.warn(
                f"the averaged model is worse than the peers: accuracy {merged.accuracy:.3f}, their mean {mean:.3f}; "
                f"they are too far apart: lower {key}{also}"
            )


DETECTORS: tuple[type[Detector], ...] = (
    HungTrainingDetector,
    SlowestPeerDetector,
    IsolatedPeerDetector,
    OutlierDetector,
    FailedRoundsDetector,
    LateRoundsDetector,
    StalledStepsDetector,
    DriftDetector,
    MeanShiftDetector,
    DifferentInitialModelDetector,
    DivergedPeerDetector,
    DataWaitDetector,
    LowMemoryDetector,
    LowDiskDetector,
    LowSharedMemoryDetector,
    OpenFileLimitDetector,
    DivergedModelDetector,
    FinalDisagreementDetector,
    WorseAveragedModelDetector,
)


# ---- advice ----------------------------------------------------------------------------------------------------------


def advice_for_failed_rounds(
    reports: Sequence[RoundReport], gossip: GossipConfig, state: SwarmState | None = None
) -> str:
    """Returns the most common cause of these rounds, quoted from the latest round that has it, and its fix."""
    code = _most_common_cause_code([report.causes for report in reports])
    latest = next(report for report in reversed(reports) if main_cause_code(report.causes) is code)
    quoted = latest.cause if len(latest.cause) <= _MAX_QUOTE else f"{latest.cause[:_MAX_QUOTE]}..."
    advice = code.info.advice or "peers are out of step, or the network is slow: {interval}"
    if Code.NO_GROUP in cause_codes(latest.causes) and gossip.min_group_size > 2 and not code.info.is_lasting:
        advice = f"lower gossip.min_group_size={gossip.min_group_size}"
    if code in (Code.UNREACHABLE, Code.LOST) and state is not None:
        advice = _explain_missing_groupmates(latest, state) or advice
    wait_s = gossip.matchmaking_s
    fewer_bytes = fewer_bytes_advice(gossip)
    fix = advice.format(
        interval=_longer_interval_advice(gossip),
        or_interval="" if gossip.has_auto_interval else f", or {_longer_interval_advice(gossip)}",
        compress=f"{fewer_bytes}, or " if fewer_bytes else "",
        late=f"unset gossip.matchmaking_s={wait_s:g}"
        if wait_s
        else f"peers are overloaded: {_longer_interval_advice(gossip)}",
    )
    return f"{quoted or 'no cause is known'}; {fix}"


def _explain_missing_groupmates(report: RoundReport, state: SwarmState) -> str:
    """Returns "" if closed ports may be why a round could not reach them."""
    named = {cause.peer_index for cause in report.causes if cause.code in (Code.UNREACHABLE, Code.LOST)}
    if named <= {loss.peer_index for loss in state.losses}:
        return "it was lost, and the others train on"
    if all(index is not None and state.pair_counts[report.peer_index, index] for index in named):
        return "it took part in earlier rounds, so it has died or lost its network: look at its machine"
    return ""


def advice_for_final_round(final_causes: Sequence[Causes]) -> str:
    """Returns the fix for final rounds that did not average. More time helps only against peers that still train."""
    code = _most_common_cause_code(final_causes)
    latest = next(causes for causes in reversed(final_causes) if main_cause_code(causes) is code)
    usual = code.info.advice if code.info.is_lasting else f"if no peer has died, {CHECK_NETWORK}"
    return next((cause.code.info.final_advice for cause in latest if cause.code.info.final_advice), usual)


def _most_common_cause_code(rounds: Sequence[Causes]) -> Code:
    return Counter(map(main_cause_code, rounds)).most_common(1)[0][0]


def _interval_config_key(gossip: GossipConfig) -> str:
    return "gossip.steps" if gossip.seconds is None else "gossip.seconds"


def _can_shorten_interval(gossip: GossipConfig) -> bool:
    return not gossip.has_auto_interval and gossip.steps != 1


def _longer_interval_advice(gossip: GossipConfig) -> str:
    """Returns how to make rounds rarer. A number in place of `auto` would turn compression off, and cost accuracy."""
    if gossip.has_auto_interval:
        return "make steps longer with a larger batch or gradient accumulation"
    return f"raise {_interval_config_key(gossip)}"


def fewer_bytes_advice(gossip: GossipConfig) -> str:
    """Returns how to fit rounds to a slow network: by the defaults where they compress. Empty if nothing is left."""
    defaults = {"steps": "auto", "compression": "auto", "fragments": 1}
    if not gossip.model_copy(update={**defaults, "seconds": None}).is_quantized:
        return "set gossip.compression=fp16" if gossip.bits == 32 else ""
    changes = [f"gossip.{key}={value}" for key, value in defaults.items() if getattr(gossip, key) != value]
    return f"set {' '.join(changes)}" if changes else ""


def _cheaper_rounds_advice(gossip: GossipConfig) -> str:
    """Returns how to spend less time in rounds."""
    return ", or ".join(filter(None, [fewer_bytes_advice(gossip), _longer_interval_advice(gossip)]))


def _describe_round_duration(report: RoundReport) -> str:
    return f"a round takes {report.matchmaking_s:.2g} s to meet and {report.allreduce_s:.2g} s to average"


def format_bytes(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:.1f} GB" if num_bytes >= 1e9 else f"{num_bytes / 1e6:.0f} MB"
