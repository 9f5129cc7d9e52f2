"""Detects rounds that fail, come late, cost too much time or do not mix the models."""

from __future__ import annotations

import math
from collections import deque
from itertools import pairwise

from ray_gossip.events.causes import (
    Code,
    cause_codes,
    has_expected_cause,
    main_cause_code,
    peer_indices_in_causes,
)
from ray_gossip.events.records import (
    PeerLost,
    Progress,
    Record,
    RoundReport,
    RoundSummary,
)
from ray_gossip.swarm.protocol.membership import DEAD_S
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmRound
from ray_gossip.telemetry.state.symptom_tally import IN_A_ROW, SHORT_WINDOW, SymptomTally, format_peers
from ray_gossip.telemetry.warnings.advice import (
    advice_for_failed_rounds,
    can_shorten_interval,
    cheaper_rounds_advice,
    interval_config_key,
    most_common_cause_code,
)
from ray_gossip.telemetry.warnings.detector import Detector

_MIN_ROUNDS = 3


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
    SILENT_S = 10.0  # after this long without a report, a peer may be on a node whose death Ray has yet to notice

    def has_symptom(self, report: RoundReport) -> bool | None:
        codes = cause_codes(report.causes)
        if Code.NO_OTHERS in codes:
            return self._has_other_training_peers(report) or None
        return Code.CUT_OFF in codes or Code.EXPIRED in codes

    def consecutive_rounds_threshold(self, report: RoundReport) -> int:
        return _MIN_ROUNDS

    def warning_text(self) -> str:
        last = self.tally.bad_rounds[-1]
        others = [peer for peer in self.state.live_peers() if peer.peer_index != last.peer_index]
        heard_at = max((peer.progress.wall_time for peer in others if peer.progress), default=last.wall_time)
        silent_s = last.wall_time - heard_at
        if silent_s >= self.SILENT_S:
            nodes = ", ".join(sorted({peer.started.node for peer in others if peer.started}))
            return (
                f"{self.tally.warning_prefix} found no other peer, and no other has reported a step for "
                f"{silent_s:.0f} s: check their nodes ({nodes})"
            )

        cut_off = "its link is down, or its machine sleeps or is overloaded"
        if Code.CUT_OFF in cause_codes(last.causes) and not self._has_other_training_peers(last):
            cause = f"although there were several: either they are gone, or {cut_off}; in that case"
        else:
            cause = f"although others are training: {cut_off};"
        return f"{self.tally.warning_prefix} found no other peer, {cause} check the link, or start fewer peers there"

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
    MEMBERSHIP_S = 3 * DEAD_S  # until all know of its death, a peer may fail rounds without being named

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

    def check_run_end(self) -> None:
        """Counts all rounds: a short run may end before the tally has seen enough."""
        total = self.state.round_totals
        bad = total.latest_bad_reports
        if self.warning is None and not (total.num_bad_rounds >= _MIN_ROUNDS and total.are_most_rounds_bad):
            return
        text = f"{total.warning_prefix}: {advice_for_failed_rounds(bad, self.gossip, self.state)}"
        if self.warning is None:
            self.warn(text, first_round=total.first_bad_round, is_over=not total.has_mostly_bad_last_rounds)
        warning = self.state.warnings[self.kind]
        code = most_common_cause_code([report.causes for report in bad])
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
        every = f"{interval_config_key(gossip)}={gossip.seconds or gossip.interval_steps_or_default:g}"
        duration = _describe_round_duration(self.tally.bad_rounds[-1])
        return (
            f"{self.tally.warning_prefix} began later than every {every}: {duration}; {cheaper_rounds_advice(gossip)}"
        )


class StalledStepsDetector(RoundDetector):
    """Local steps wait for rounds for more than a quarter of the time."""

    kind = "stall"

    def has_symptom(self, report: RoundReport) -> bool | None:
        previous = self.previous_reports.get(report.peer_index)
        is_self_limiting = self.gossip.has_auto_interval and self.gossip.delay is None  # it may choose the limit
        if is_self_limiting or self.gossip.averages_gradients or previous is None or report.outcome != "averaged":
            return None
        lost_s = report.blocked_s - (report.awaited_s or 0.0)  # cheaper rounds would not speed up a slow peer
        return lost_s > 0.25 * (report.wall_time - previous.wall_time) / self.num_rounds_since(previous, report)

    def warning_text(self) -> str:
        fix = cheaper_rounds_advice(self.gossip)
        if self.gossip.delay is not None:
            fix = f"raise or unset gossip.delay, or {fix}"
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
        keys.append(self.learning_rate_name)
        if can_shorten_interval(gossip):
            keys.append(interval_config_key(gossip))
        fix = f"lower {', '.join(keys)}" + (f", or raise gossip.alpha={gossip.alpha:g}" if gossip.alpha < 1 else "")
        if gossip.is_quantized and not gossip.average_second_moments and not self.state.is_sgd:
            fix += "; with Adam and different data for each peer, set gossip.average_second_moments=true"
        return fix


def _describe_round_duration(report: RoundReport) -> str:
    return f"a round takes {report.matchmaking_s:.2g} s to meet and {report.allreduce_s:.2g} s to average"
