"""Measures from a run's records how it recovered from injected faults."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from ray_gossip.events.causes import Code, cause_codes, peer_indices_in_causes
from ray_gossip.events.records import (
    Fault,
    Notice,
    Outcome,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
    RoundReport,
    RoundSummary,
    RunResumed,
)

_FATAL_KINDS = ("kill", "stop")  # the faults after which a peer must be replaced
_UNNOTICED_S = 5.0  # a killed network process is noticed within 2 s


@dataclass(kw_only=True)
class _Incident:
    """The consequences of one fault."""

    fault: Fault
    detected_at: float | None = None  # Unix time, like all times in this file
    recovered_at: float | None = None  # when the peer averaged again, or its network process had restarted
    samples_lost: float = 0.0  # samples that the peer would have seen meanwhile
    lost_rounds_by_peer: Counter[int] = field(default_factory=Counter)  # that did not average due to the fault

    @property
    def is_fatal(self) -> bool:
        return self.fault.kind in _FATAL_KINDS

    @property
    def time_to_detect_s(self) -> float | None:
        return None if self.detected_at is None else self.detected_at - self.fault.wall_time

    @property
    def time_to_recover_s(self) -> float | None:
        return None if self.recovered_at is None else self.recovered_at - self.fault.wall_time


class _SampleCount(NamedTuple):
    """The number of samples that a peer had seen at some time."""

    at: float
    samples: int


class RecoveryTracker:
    """Tracks the recovery from each fault. Pass every record to `observe`, in the order of arrival."""

    def __init__(self) -> None:
        self.incidents: list[_Incident] = []
        self._sample_counts: defaultdict[int, list[_SampleCount]] = defaultdict(list)  # by peer
        self._rounds: Counter[Outcome] = Counter()  # counted once per peer
        self._finished_peers: set[int] = set()
        self._latest_wall_time = -math.inf

    def observe(self, record: Record) -> None:
        self._latest_wall_time = max(self._latest_wall_time, record.wall_time)
        match record:
            case Fault():
                self.incidents.append(_Incident(fault=record))
            case Progress():
                self._sample_counts[record.peer_index].append(_SampleCount(record.wall_time, record.samples))
            case RoundReport() if Code.SCHEDULED_ALONE not in cause_codes(record.causes):
                self._rounds[record.outcome] += 1
                for each in self.incidents:
                    _update_incident_from_round(each, record)
            case RoundSummary():
                self._rounds["averaged"] += record.num_complete
                for report in record.incomplete_rounds():
                    self.observe(report)
            case PeerFinished() | PeerLeft(is_replaced=False):  # the latter is external, and not expected back
                self._finished_peers.add(record.peer_index)
            case PeerLost():
                for each in self._unresolved_incidents(record.peer_index, is_fatal=True):
                    each.detected_at = each.detected_at or record.wall_time
            case RunResumed():  # the earlier part of the run had its own report
                self.incidents.clear()
                self._sample_counts.clear()
                self._rounds.clear()
                self._finished_peers.clear()
            case PeerStarted():
                for each in self._unresolved_incidents(record.peer_index):
                    each.recovered_at = record.wall_time
            case Notice(code="restarted"):
                # The first round of the new process may be reported before this notice.
                for each in self._unresolved_incidents(record.peer_index, is_fatal=False, at=record.wall_time):
                    each.detected_at = max(each.fault.wall_time, record.wall_time - (record.took_s or 0.0))
                    each.recovered_at = record.wall_time

    @property
    def has_recovered(self) -> bool:
        """Whether the run has recovered from every fault."""
        return all(each.recovered_at is not None for each in self.incidents)

    def report(self) -> dict[str, Any]:
        """Returns the `recovery` section of `summary.json`. Values that were never measured are None."""
        self._speeds = {index: self._fault_free_samples_per_s(index) for index in [*self._sample_counts]}
        self._count_lost_samples()
        kinds = sorted({each.fault.kind for each in self.incidents})
        return {
            **_incident_statistics(self.incidents),
            "most_disturbed": max((len(each.lost_rounds_by_peer) for each in self.incidents), default=0),
            "most_rounds_lost": max((each.lost_rounds_by_peer.total() for each in self.incidents), default=0),
            "throughput": self._relative_throughput(),
            "participation": self._rounds["averaged"] / self._rounds.total() if self._rounds else None,
            "by_kind": {
                kind: _incident_statistics([each for each in self.incidents if each.fault.kind == kind])
                for kind in kinds
            },
        }

    def _unresolved_incidents(
        self, peer_index: int, *, is_fatal: bool | None = None, at: float = math.inf
    ) -> list[_Incident]:
        return [
            each
            for each in self.incidents
            if each.fault.peer_index == peer_index
            and (each.recovered_at is None or each.recovered_at > at)
            and (is_fatal is None or each.is_fatal == is_fatal)
        ]

    def _count_lost_samples(self) -> None:
        """Sets the samples that each fault cost its peer. If faults overlap, the loss counts for the first."""
        counted: dict[int, float] = {}  # by peer: the time up to which losses are counted
        for each in self.incidents:
            index = each.fault.peer_index
            begin = each.fault.wall_time
            end = each.recovered_at or math.inf
            counts = self._sample_counts[index]
            if counts and counts[-1].at < end:  # the run may end before a replacement's first report
                counts = self._sample_counts_extended_to_now(index)

            inside = [
                (first, second)
                for first, second in pairwise(counts)
                if second.at > begin and first.at < end and first.at >= counted.get(index, -math.inf)
            ]
            speed = self._speeds.get(index, 0.0)
            lost = sum(speed * (second.at - first.at) - (second.samples - first.samples) for first, second in inside)
            each.samples_lost = max(0.0, lost)
            if inside:
                counted[index] = inside[-1][1].at

    def _sample_counts_extended_to_now(self, index: int) -> list[_SampleCount]:
        """Returns a peer's progress, extended to the present if it has stopped reporting without finishing."""
        counts = self._sample_counts[index]
        is_done = index in self._finished_peers or not counts
        return counts if is_done else [*counts, _SampleCount(self._latest_wall_time, counts[-1].samples)]

    def _fault_free_intervals(self, index: int) -> Iterator[tuple[float, int]]:
        """Yields the seconds and the samples between consecutive reports of a peer that no fault affected."""
        own = [each for each in self.incidents if each.fault.peer_index == index]
        for first, second in pairwise(self._sample_counts[index]):
            if not any(second.at > each.fault.wall_time and first.at < (each.recovered_at or math.inf) for each in own):
                yield second.at - first.at, second.samples - first.samples

    def _fault_free_samples_per_s(self, index: int) -> float:
        """Returns a peer's samples per second without faults, or the other peers' if it was always affected."""
        own = list(self._fault_free_intervals(index)) or [
            each for other in self._sample_counts for each in self._fault_free_intervals(other)
        ]
        seconds, samples = (sum(values) for values in zip(*own, strict=True)) if own else (0.0, 0)
        return samples / seconds if seconds > 0 else 0.0

    def _relative_throughput(self) -> float | None:
        """Returns the samples seen, as a fraction of what the peers would have seen without faults."""
        counts = {
            index: self._sample_counts_extended_to_now(index) for index, each in self._sample_counts.items() if each
        }
        seen = sum(each[-1].samples - each[0].samples for each in counts.values())
        expected = sum(self._speeds[index] * (each[-1].at - each[0].at) for index, each in counts.items())
        return seen / expected if expected else None


def _incident_statistics(faults: Sequence[_Incident]) -> dict[str, Any]:
    backs = sorted(each.time_to_recover_s for each in faults if each.time_to_recover_s is not None)
    repairs = sorted(
        each.time_to_recover_s - (each.time_to_detect_s or 0.0) for each in faults if each.time_to_recover_s is not None
    )
    return {
        "faults": len(faults),
        "back": len(backs),
        "noticed_median_s": _median([each.time_to_detect_s for each in faults]),
        "back_median_s": _median(backs),
        "back_p90_s": _percentile_90(backs),
        "mended_median_s": _median(repairs),  # counted from when the fault was noticed, if it was
        "mended_p90_s": _percentile_90(repairs),
        "samples_lost": round(sum(each.samples_lost for each in faults)),
        "rounds_lost": sum(each.lost_rounds_by_peer.total() for each in faults),
    }


def _update_incident_from_round(each: _Incident, report: RoundReport) -> None:
    """Updates a fault from a round, which may show that the fault is over or that it disturbed another peer."""
    fault = each.fault
    if report.wall_time <= fault.wall_time or each.recovered_at is not None:
        return
    if fault.peer_index == report.peer_index:
        # this also ends a fault that hit nothing, because its target was already restarting
        is_over = report.wall_time > fault.wall_time + (fault.for_s or _UNNOTICED_S)
        if is_over and report.outcome == "averaged" and not each.is_fatal:
            each.recovered_at = report.wall_time
    elif report.outcome != "averaged" and fault.peer_index in peer_indices_in_causes(report.causes):
        each.lost_rounds_by_peer[report.peer_index] += 1


def _percentile_90(ordered: Sequence[float]) -> float | None:
    """Returns the 90th percentile of sorted values, by nearest rank."""
    return ordered[math.ceil(0.9 * len(ordered)) - 1] if ordered else None


def _median(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None
