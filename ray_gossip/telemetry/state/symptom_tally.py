"""Decides whether a symptom of rounds is a problem or bad luck.

The swarm has a problem when more than 80 % of its peers' last 5 rounds show the symptom, or more than half of their
last 20. It is resolved when at most 20 % of the last 5 do, and counting then starts again. A single peer has a problem
when all of its last 8 rounds show the symptom, or 5 if the cause is permanent.

If one round in five is unlucky, a pair of peers gets a false warning once in some thousand rounds, a single peer once
in 400,000, and larger swarms almost never. In a long run, these are the rounds that peers report in full.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from ray_gossip.events.records import RoundReport
from ray_gossip.text import format_count

SHORT_WINDOW, LONG_WINDOW = 5, 20  # rounds
IN_A_ROW = 8  # rounds of one peer
_MIN_WINDOW_S = 3.0  # however fast the rounds are, because the driver needs up to 2 s to notice a dead peer
_MIN_LONG_WINDOW_S = LONG_WINDOW / SHORT_WINDOW * _MIN_WINDOW_S
_SHORT_LIMIT, _LONG_LIMIT, _RESOLVED_LIMIT = 0.8, 0.5, 0.2  # fractions of bad rounds
_NUM_LATEST = 20  # bad rounds whose most common cause is reported at the end


class _Round(NamedTuple):
    report: RoundReport
    is_bad: bool


@dataclass
class _Window:
    """The rounds and the bad rounds among the last `length` of each peer that has so many, and their sums."""

    length: int
    counts: dict[int, tuple[int, int]] = field(default_factory=dict)  # by peer index
    outdated_peers: set[int] = field(default_factory=set)
    num_rounds: int = 0
    num_bad: int = 0

    def refresh(self, histories: dict[int, deque[_Round]]) -> None:
        while self.outdated_peers:
            peer = self.outdated_peers.pop()
            old_rounds, old_bad = self.counts.pop(peer, (0, 0))
            history = histories.get(peer, deque())
            recent = _recent_rounds(history, self.length) if len(history) >= self.length else []
            num_bad = sum(each.is_bad for each in recent)
            self.num_rounds += len(recent) - old_rounds
            self.num_bad += num_bad - old_bad
            if recent:
                self.counts[peer] = (len(recent), num_bad)


class SymptomTally:
    """The latest rounds of each peer, and whether each had a given symptom."""

    def __init__(self) -> None:
        self._by_peer: dict[int, deque[_Round]] = {}
        self._windows = {length: _Window(length) for length in (SHORT_WINDOW, LONG_WINDOW)}
        self._first_at: float | None = None  # when the first round was reported
        self._failing_peers: set[int] = set()
        self._swarm_window = 0  # the window in which the whole swarm showed the problem; 0 if it has none

    def add(self, report: RoundReport, *, is_bad: bool, in_a_row: int = IN_A_ROW) -> None:
        """Adds a round.

        Args:
            is_bad: whether the round has the symptom.
            in_a_row: how many consecutive bad rounds of one peer are a problem.
        """
        now, peer = report.wall_time, report.peer_index
        self._first_at = now if self._first_at is None else self._first_at
        history = self._by_peer.setdefault(peer, deque())
        history.append(_Round(report, is_bad))
        self._mark_outdated(peer)
        while len(history) > LONG_WINDOW and now - history[0].report.wall_time > _MIN_LONG_WINDOW_S:
            history.popleft()
        if not is_bad:
            self._failing_peers.discard(peer)
        if now - self._first_at < _MIN_WINDOW_S:
            return
        if is_bad:
            self._swarm_window = self._swarm_window or self._window_length_over_bad_round_limit()
            if len(history) >= in_a_row and all(each.is_bad for each in _recent_rounds(history, in_a_row)):
                self._failing_peers.add(peer)
        elif self._swarm_window and self._bad_round_fraction(SHORT_WINDOW) <= _RESOLVED_LIMIT:
            self._swarm_window = 0
            # The old rounds would trigger the warning again. A peer that still fails is found by its next rounds.
            for index in [*self._by_peer]:
                self.forget_peer(index)

    def forget_peer(self, peer_index: int) -> None:
        """Drops the rounds of a peer that is gone or has restarted."""
        self._by_peer.pop(peer_index, None)
        self._failing_peers.discard(peer_index)
        self._mark_outdated(peer_index)

    def _mark_outdated(self, peer_index: int) -> None:
        for window in self._windows.values():
            window.outdated_peers.add(peer_index)

    @property
    def has_too_many_bad_rounds(self) -> bool:
        return self._swarm_window > 0 or bool(self._failing_peers)

    @property
    def bad_rounds(self) -> list[RoundReport]:
        """The latest rounds with the symptom, oldest first."""
        reports = [each.report for each in self._rounds_of_failing_peers() if each.is_bad]
        return sorted(reports, key=lambda report: (report.wall_time, report.round))

    @property
    def warning_prefix(self) -> str:
        """The start of a warning, such as "8 of the last 8 rounds of peer 3"."""
        history = self._rounds_of_failing_peers()
        num_bad = sum(each.is_bad for each in history)
        peers = format_peers({each.report.peer_index for each in history})
        return f"{num_bad} of the last {format_count(len(history), 'round')} of {peers}"

    def _rounds_of_failing_peers(self) -> list[_Round]:
        """Returns the latest rounds of the peers that have the problem."""
        peers = self._by_peer.keys() if self._swarm_window else self._failing_peers
        rounds = self._swarm_window or IN_A_ROW
        return [each for peer in peers for each in _recent_rounds(self._by_peer[peer], rounds)]

    def _window_length_over_bad_round_limit(self) -> int:
        """Returns the length of the window in which the swarm has too many bad rounds, or 0."""
        if self._bad_round_fraction(SHORT_WINDOW) > _SHORT_LIMIT:
            return SHORT_WINDOW
        return LONG_WINDOW if self._bad_round_fraction(LONG_WINDOW) > _LONG_LIMIT else 0

    def _bad_round_fraction(self, rounds: int) -> float:
        """Returns the fraction of bad rounds in a window, or a neutral value until most peers have filled it."""
        window = self._windows[rounds]
        window.refresh(self._by_peer)
        if 2 * len(window.counts) <= len(self._by_peer):
            return 0.0 if rounds > SHORT_WINDOW else 0.5
        return window.num_bad / window.num_rounds


@dataclass
class RoundTotals:
    """All rounds of a run that should have averaged, counted for each peer."""

    by_peer: Counter[int] = field(default_factory=Counter)
    bad_by_peer: Counter[int] = field(default_factory=Counter)
    is_last_round_bad: dict[int, bool] = field(default_factory=dict)  # by live peer
    first_bad_round: int = -1  # number of the first round that did not average
    latest_bad_reports: list[RoundReport] = field(default_factory=list)

    def add(self, report: RoundReport, *, is_bad: bool) -> None:
        self.by_peer[report.peer_index] += 1
        if is_bad:
            self.first_bad_round = self.first_bad_round if self.bad_by_peer else report.round
            self.bad_by_peer[report.peer_index] += 1
            self.latest_bad_reports.append(report)
            del self.latest_bad_reports[:-_NUM_LATEST]

    @property
    def num_bad_rounds(self) -> int:
        return self.bad_by_peer.total()

    @property
    def are_most_rounds_bad(self) -> bool:
        return 2 * self.num_bad_rounds > self.by_peer.total()

    @property
    def has_mostly_bad_last_rounds(self) -> bool:
        """Whether the last round of most peers did not average."""
        return 2 * sum(self.is_last_round_bad.values()) > len(self.is_last_round_bad)

    @property
    def warning_prefix(self) -> str:
        """The start of a warning: how many rounds did not average, and the peers that account for most of them."""
        failing = [peer for peer, num_bad in self.bad_by_peer.items() if 2 * num_bad > self.by_peer[peer]]
        num_theirs = sum(self.bad_by_peer[peer] for peer in failing)
        is_theirs = len(failing) < len(self.by_peer) and 2 * num_theirs > self.num_bad_rounds
        whose = f", most of them of {format_peers(failing)}" if is_theirs else ""
        return f"{self.num_bad_rounds} of the {self.by_peer.total()} rounds that should have averaged did not{whose}"


def _recent_rounds(history: deque[_Round], rounds: int) -> list[_Round]:
    """Returns the last `rounds` rounds, or all rounds of the last few seconds if those are more."""
    shortest_s = rounds / SHORT_WINDOW * _MIN_WINDOW_S if rounds > IN_A_ROW else _MIN_WINDOW_S
    since = history[-1].report.wall_time - shortest_s
    return [each for i, each in enumerate(history) if i >= len(history) - rounds or each.report.wall_time > since]


def format_peers(indices: Iterable[int]) -> str:
    """Returns "peers 1, 3" for a few peers, and "12 peers" for many."""
    named = sorted(indices)
    if len(named) > 4:
        return f"{len(named)} peers"
    return f"peer{'s' if len(named) > 1 else ''} {', '.join(map(str, named))}"
