"""Limits how much a peer reports: a sample of its rounds in full, and a summary of the others.

Round r is in the sample if the fractional part of r times the golden ratio is below a threshold. These rounds are
evenly spread, and favor no stage of a periodic schedule. Peers choose the same ones without a message, because their
thresholds are nearly equal, so the driver can compare their sketches.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from ray_gossip.config.schema import Config
from ray_gossip.events.causes import Causes
from ray_gossip.events.records import (
    NUM_DETAILED_PEERS,
    Evaluation,
    Outcome,
    Record,
    Reported,
    RoundReport,
    RoundSummary,
    SimilarRounds,
)
from ray_gossip.loop.session import report_interval_s

_GOLDEN_RATIO = (5**0.5 - 1) / 2
_YOUNG_RUN_S = 600.0  # for this long, the sample is as dense as the next two limits allow
_MAX_PEER_ROUNDS_PER_S = 25.0
_MAX_SWARM_ROUNDS_PER_S = 200.0  # of all peers together; each takes 450 bytes of the log
_FIRST_ROUNDS_S = 10.0  # a peer reports all its first rounds, as many as these limits allow in this time
_SKETCH_MARGIN = 1.25  # the sample may grow between a round's beginning and its report
_SMOOTHING = 0.02  # the weight of the latest interval between two rounds


class RoundSampler:
    """Reduces the rounds of one peer to a sample, and one `RoundSummary` for each of its reports.

    In a long run, the sample has about one round for each report.

    Args:
        num_peers: of the swarm. The config of an external peer does not know them.
    """

    def __init__(self, config: Config, *, peer_index: int, num_peers: int) -> None:
        self._config = config
        self._peer_index = peer_index
        self._num_peers = num_peers
        self._last_round_at: float | None = None
        self._num_intervals = 0
        self._round_interval_s = 0.0  # a moving average
        self._sampled_share = 1.0  # of the latest rounds

    def may_sample(self, round: int) -> bool:
        """Returns whether a round that begins now needs sketches. Safe in any thread."""
        return round * _GOLDEN_RATIO % 1 < _SKETCH_MARGIN * self._sampled_share

    def summarize_omitted_rounds(self, records: Sequence[Record], *, age_s: float) -> list[Record]:
        """Returns the records with a summary in place of this peer's rounds that are not in the sample."""
        # The report on injected faults needs the time at which a peer averages again.
        if age_s < _YOUNG_RUN_S or self._config.faults.is_enabled:
            interval_s = max(1 / _MAX_PEER_ROUNDS_PER_S, self._num_peers / _MAX_SWARM_ROUNDS_PER_S)
        else:
            interval_s = report_interval_s(self._config, num_peers=self._num_peers, age_s=age_s)
        kept: list[Record] = []
        summed: list[RoundReport] = []
        # A sweep pairs a score with the bytes before it. A summary before each report could double the log.
        last_reports = {tuple(each.metrics): id(each) for each in records if isinstance(each, Reported)}.values()
        for record in records:
            if summed and (isinstance(record, Evaluation) or id(record) in last_reports):
                kept.append(summarize_rounds(summed))
                summed = []
            is_own = record.peer_index == self._peer_index  # an external peer has condensed its own
            if isinstance(record, RoundReport) and is_own and not self._should_sample(record, interval_s):
                summed.append(record)
            else:
                kept.append(record)
        return [*kept, summarize_rounds(summed)] if summed else kept

    def _should_sample(self, report: RoundReport, sample_interval_s: float) -> bool:
        """Updates the usual time between rounds, and returns whether this round is in the sample."""
        previous_at = self._last_round_at
        self._last_round_at = report.wall_time
        if previous_at is None:
            return True
        self._num_intervals += 1
        weight = max(_SMOOTHING, 1 / self._num_intervals)
        self._round_interval_s += weight * (max(0.0, report.wall_time - previous_at) - self._round_interval_s)
        is_among_first = self._num_intervals * sample_interval_s < _FIRST_ROUNDS_S
        self._sampled_share = 1.0 if is_among_first else self._round_interval_s / sample_interval_s
        return report.round * _GOLDEN_RATIO % 1 < self._sampled_share


def summarize_rounds(reports: Sequence[RoundReport]) -> RoundSummary:
    own = reports[0].peer_index
    similar: dict[tuple[Outcome, Causes], list[tuple[int, tuple[int, ...]]]] = defaultdict(list)
    groupmates = Counter[int]()
    for report in reports:
        if report.outcome == "averaged" and own < NUM_DETAILED_PEERS:
            groupmates.update(mate for mate in report.group if own != mate < NUM_DETAILED_PEERS)
        if report.outcome != "averaged" or report.causes:
            named = tuple(cause.peer_index for cause in report.causes if cause.peer_index is not None)
            causes = tuple(each if each.peer_index is None else each._replace(peer_index=0) for each in report.causes)
            similar[report.outcome, causes].append((report.round, named))
    return RoundSummary(
        peer_index=own,
        wall_time=reports[-1].wall_time,
        first_round=reports[0].round,
        round=reports[-1].round,
        num_complete=len(reports) - sum(map(len, similar.values())),
        bytes_sent=sum(report.bytes_sent for report in reports),
        incomplete=tuple(SimilarRounds(*key, tuple(rounds)) for key, rounds in similar.items()),
        groupmates=tuple(groupmates.items()),
    )
