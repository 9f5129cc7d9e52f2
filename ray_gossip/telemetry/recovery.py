"""Measures from a run's records how it recovered from injected faults."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from ray_gossip.causes import Code, codes_of, peers_of
from ray_gossip.records import (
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
    RunResumed,
)

_FATAL_KINDS = ("kill", "stop")  # the faults after which a peer must be replaced
_UNNOTICED_S = 5.0  # a killed network process is noticed within 2 s


@dataclass(kw_only=True)
class _Incident:
    """The consequences of one fault."""

    fault: Fault
    noticed_at: float | None = None  # Unix time, like all times in this file
    back_at: float | None = None  # when the peer averaged again, or its network process had restarted
    samples_lost: float = 0.0  # samples that the peer would have seen meanwhile
    disturbed: Counter[int] = field(default_factory=Counter)  # by peer: rounds that did not average due to the fault

    @property
    def is_fatal(self) -> bool:
        return self.fault.kind in _FATAL_KINDS

    @property
    def noticed_s(self) -> float | None:
        return None if self.noticed_at is None else self.noticed_at - self.fault.wall_time

    @property
    def back_s(self) -> float | None:
        return None if self.back_at is None else self.back_at - self.fault.wall_time


class _SampleCount(NamedTuple):
    """The number of samples that a peer had seen at some time."""

    at: float
    samples: int


class Recovery:
    """Tracks the recovery from each fault. Pass every record to `see`, in the order of arrival."""

    def __init__(self) -> None:
        self.faults: list[_Incident] = []
        self._counts: defaultdict[int, list[_SampleCount]] = defaultdict(list)  # by peer
        self._rounds: Counter[Outcome] = Counter()  # counted once per peer
        self._done: set[int] = set()
        self._latest = -math.inf  # wall time

    def see(self, record: Record) -> None:
        self._latest = max(self._latest, record.wall_time)
        match record:
            case Fault():
                self.faults.append(_Incident(fault=record))
            case Progress():
                self._counts[record.peer_index].append(_SampleCount(record.wall_time, record.samples))
            case RoundReport() if Code.SCHEDULED_ALONE not in codes_of(record.causes):
                self._rounds[record.outcome] += 1
                for each in self.faults:
                    _update_from_round(each, record)
            case PeerFinished():
                self._done.add(record.peer_index)
            case PeerLeft() if not record.is_replaced:  # an external peer, which is not expected back
                self._done.add(record.peer_index)
            case PeerLost():
                for each in self._unresolved(record.peer_index, is_fatal=True):
                    each.noticed_at = each.noticed_at or record.wall_time
            case RunResumed():  # the earlier part of the run had its own report
                self.faults.clear()
                self._counts.clear()
                self._rounds.clear()
                self._done.clear()
            case PeerStarted():
                for each in self._unresolved(record.peer_index):
                    each.back_at = record.wall_time
            case Notice(code="restarted"):
                for each in self._unresolved(record.peer_index, is_fatal=False):
                    each.noticed_at = max(each.fault.wall_time, record.wall_time - (record.took_s or 0.0))
                    each.back_at = record.wall_time

    @property
    def has_recovered(self) -> bool:
        """Whether the run has recovered from every fault."""
        return all(each.back_at is not None for each in self.faults)

    def report(self) -> dict[str, Any]:
        """Returns the `recovery` section of `summary.json`. Values that were never measured are None."""
        self._speeds = {index: self._speed(index) for index in [*self._counts]}
        self._count_samples()
        kinds = sorted({each.fault.kind for each in self.faults})
        return {
            **_statistics(self.faults),
            "most_disturbed": max((len(each.disturbed) for each in self.faults), default=0),
            "most_rounds_lost": max((each.disturbed.total() for each in self.faults), default=0),
            "throughput": self._throughput(),
            "participation": self._rounds["averaged"] / self._rounds.total() if self._rounds else None,
            "by_kind": {kind: _statistics([each for each in self.faults if each.fault.kind == kind]) for kind in kinds},
        }

    def _unresolved(self, peer_index: int, *, is_fatal: bool | None = None) -> list[_Incident]:
        return [
            each
            for each in self.faults
            if each.fault.peer_index == peer_index
            and each.back_at is None
            and (is_fatal is None or each.is_fatal == is_fatal)
        ]

    def _count_samples(self) -> None:
        """Sets the samples that each fault cost its peer. If faults overlap, the loss counts for the first."""
        counted: dict[int, float] = {}  # by peer: the time up to which losses are counted
        for each in self.faults:
            index = each.fault.peer_index
            counts = self._until_now(index) if each.back_at is None else self._counts[index]
            begin, end = each.fault.wall_time, each.back_at or math.inf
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

    def _until_now(self, index: int) -> list[_SampleCount]:
        """Returns a peer's progress, extended to the present if it has stopped reporting without finishing."""
        counts = self._counts[index]
        is_done = index in self._done or not counts
        return counts if is_done else [*counts, _SampleCount(self._latest, counts[-1].samples)]

    def _undisturbed(self, index: int) -> Iterator[tuple[float, int]]:
        """Yields the seconds and the samples between consecutive reports of a peer that no fault affected."""
        own = [each for each in self.faults if each.fault.peer_index == index]
        for first, second in pairwise(self._counts[index]):
            if not any(second.at > each.fault.wall_time and first.at < (each.back_at or math.inf) for each in own):
                yield second.at - first.at, second.samples - first.samples

    def _speed(self, index: int) -> float:
        """Returns a peer's samples per second without faults, or the other peers' if it was always affected."""
        own = list(self._undisturbed(index)) or [each for other in self._counts for each in self._undisturbed(other)]
        seconds, samples = (sum(values) for values in zip(*own, strict=True)) if own else (0.0, 0)
        return samples / seconds if seconds > 0 else 0.0

    def _throughput(self) -> float | None:
        """Returns the samples seen, as a fraction of what the peers would have seen without faults."""
        counts = {index: self._until_now(index) for index, each in self._counts.items() if each}
        seen = sum(each[-1].samples - each[0].samples for each in counts.values())
        expected = sum(self._speeds[index] * (each[-1].at - each[0].at) for index, each in counts.items())
        return seen / expected if expected else None


def _statistics(faults: Sequence[_Incident]) -> dict[str, Any]:
    backs = sorted(each.back_s for each in faults if each.back_s is not None)
    repairs = sorted(each.back_s - (each.noticed_s or 0.0) for each in faults if each.back_s is not None)
    return {
        "faults": len(faults),
        "back": len(backs),
        "noticed_median_s": _median([each.noticed_s for each in faults]),
        "back_median_s": _median(backs),
        "back_p90_s": _p90(backs),
        "mended_median_s": _median(repairs),  # counted from when the fault was noticed, if it was
        "mended_p90_s": _p90(repairs),
        "samples_lost": round(sum(each.samples_lost for each in faults)),
        "rounds_lost": sum(each.disturbed.total() for each in faults),
    }


def _update_from_round(each: _Incident, report: RoundReport) -> None:
    """Updates a fault from a round, which may show that the fault is over or that it disturbed another peer."""
    fault = each.fault
    if report.wall_time <= fault.wall_time or each.back_at is not None:
        return
    if fault.peer_index == report.peer_index:
        # this also ends a fault that hit nothing, because its target was already restarting
        is_over = report.wall_time > fault.wall_time + (fault.for_s or _UNNOTICED_S)
        if is_over and report.outcome == "averaged" and not each.is_fatal:
            each.back_at = report.wall_time
    elif report.outcome != "averaged" and fault.peer_index in peers_of(report.causes):
        each.disturbed[report.peer_index] += 1


def _p90(ordered: Sequence[float]) -> float | None:
    """Returns the 90th percentile of sorted values, by nearest rank."""
    return ordered[math.ceil(0.9 * len(ordered)) - 1] if ordered else None


def _median(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None
