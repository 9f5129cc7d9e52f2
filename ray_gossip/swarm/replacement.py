"""When a peer gets a replacement: it is lost, its node is drained, or it makes room for others."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import ray

from ray_gossip.swarm.placement import Places

STEADY_S = 60.0  # a peer that has trained for so long was no failed start: its next loss begins a new row
_LONGEST_PAUSE_S = 60.0
_MOST_MISTAKES = 3
_FREE_S = 3600.0  # of a peer that has trained for so long, the loss costs none: machines come and go for weeks


@dataclass
class _Row:
    """Losses of one peer with less than STEADY_S of training in between."""

    length: int = 0
    training_since: float | None = None  # None: it does not


class Replacements:
    """The replacements that are still to be started, and the budget for them.

    Args:
        per_peer: that one peer may have in a row.
        total: that all may have, of peers that were lost within an hour.
        clock: seconds, from any moment.
    """

    def __init__(self, *, per_peer: int, total: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._per_peer, self._total, self._left, self._clock = per_peer, total, total, clock
        self._rows: dict[int, _Row] = {}
        self._due: dict[int, float] = {}  # by peer index
        self._is_over = False

    def trains(self, index: int) -> None:
        """This peer takes part."""
        self._rows.setdefault(index, _Row()).training_since = self._clock()

    def lost(self, index: int) -> bool:
        """Whether this peer, which is lost, gets a replacement."""
        row, now = self._rows.setdefault(index, _Row()), self._clock()
        trained_s = 0.0 if row.training_since is None else now - row.training_since
        if trained_s >= STEADY_S:
            row.length = 0
        row.training_since = None
        is_free = trained_s >= _FREE_S and not self._is_over
        if row.length >= self._per_peer or not (self._left or is_free):
            return False
        row.length += 1
        self._left -= not is_free
        self._due[index] = now + (0.0 if row.length == 1 else min(_LONGEST_PAUSE_S, 2.0 ** (row.length - 2)))
        return True

    def await_room(self, index: int) -> None:
        """A process of this peer is to be started as soon as there is room; it is no loss."""
        self._due[index] = self._clock()

    def take_due(self, may_start: Callable[[int], bool] = lambda _: True) -> list[int]:
        """Peers whose next processes are to be started now."""
        due = [index for index, at in self._due.items() if at <= self._clock() and may_start(index)]
        for index in due:
            del self._due[index]
        return due

    def may_recover(self, index: int) -> bool:
        """A mistake in what this peer was to do may pass with time, such as a download that broke; not for ever."""
        return self._rows.setdefault(index, _Row()).length < _MOST_MISTAKES

    def told(self, cause: str) -> str:
        """Why a peer is lost that gets no replacement; in its first line, that there are none left."""
        first, end, more = cause.partition("\n")
        is_used_up = not (self._left or self._is_over) and self._total
        return f"{first}; swarm.max_replacements_per_run={self._total} is used up{end}{more}" if is_used_up else cause

    @property
    def are_awaited(self) -> bool:
        return bool(self._due)

    def cancel(self) -> list[int]:
        """No more replacements; returns the peers that were to have one."""
        due, self._due = list(self._due), {}
        self._left, self._is_over = 0, True
        return due


_FRESH_S = 60.0  # for which a model that nobody trains is worth more than another's that goes on
_HANDS_OVER_S = 30.0  # longest that a model takes to leave a process: as long as a spot instance's notice lasts, mostly


@dataclass(frozen=True)
class _Parting:
    """A peer that has left its swarm, and gives its model."""

    model: Any  # a reference; None: there is none
    until: float  # for so long it is waited for, and, when it is there, it is fresh


class Moves:
    """Who leaves when, and with what its replacement begins.

    Args:
        draining: the ids of nodes that are about to go.
        clock: seconds, from any moment.
    """

    def __init__(
        self, places: Places, draining: Callable[[], frozenset[str]], *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._places, self._draining, self._clock = places, draining, clock
        self._told: set[int] = set()
        self._away: set[int] = set()  # those that were told and do not train elsewhere so far
        self._partings: dict[int, _Parting] = {}
        self._models: dict[int, _Parting] = {}  # of those whose replacements are not started yet

    def due(self, training: Collection[int]) -> list[int]:
        """The peers, of those that train, that are to be told to leave now; each is told once. While others are away,
        or about to be, one stays with whom they can go on; it follows when they are back."""
        self._told &= set(training)
        self._away -= set(training) - self._told
        if not (going := self._draining()):
            return []
        staying = sorted(set(training) - self._told)
        there = [index for index in staying if self._places.node_of(index) in going]
        if there == staying and (len(there) > 1 or self._away):
            there = there[1:]
        self._told.update(there)
        self._away.update(there)
        return there

    def has_left(self, index: int, actor: Any) -> None:
        """It has left the swarm; its process is there to give its model."""
        self._told.discard(index)
        self._partings[index] = _Parting(actor.parting.remote(), self._clock() + _HANDS_OVER_S)

    @property
    def are_awaited(self) -> bool:
        return bool(self._partings)

    @property
    def are_under_way(self) -> bool:
        """Somebody is about to come back with a model of its own."""
        fresh = [each for each in self._models.values() if each.model is not None and self._clock() < each.until]
        return bool(self._partings or fresh)

    def forget(self, index: int) -> None:
        self._partings.pop(index, None)

    def cancel(self) -> None:
        """Nobody goes on elsewhere."""
        self._partings.clear()

    def take_ready(self) -> list[int]:
        """Peers whose processes can end now: they have given their models, or did not in time."""
        ready = []
        for index, parting in list(self._partings.items()):
            is_there = bool(ray.wait([parting.model], timeout=0)[0])  # on this node: that of the peer may be gone soon
            if is_there or self._clock() > parting.until:
                del self._partings[index]
                ready.append(index)
                model = _here(parting.model) if is_there else None
                self._models[index] = _Parting(model, self._clock() + _FRESH_S)
        return ready

    @property
    def has_models(self) -> bool:
        """Of peers that are away, but have not lost anything."""
        return bool(self._partings) or self.founder() is not None

    def founder(self) -> int | None:
        """Of peers that have brought their models along, one; None: there is none."""
        return min((index for index, parting in self._models.items() if parting.model is not None), default=None)

    def take_model(self, index: int, *, fresh: bool) -> Any:
        """A reference to the model that this peer's last process has left; None: it has left none, so that the next one
        takes over that of another peer.

        Args:
            fresh: only if it is; others train, and an old one would draw them back.
        """
        parting = self._models.pop(index, None)
        return None if parting is None or (fresh and self._clock() > parting.until) else parting.model


def _here(model: Any) -> Any:
    """A reference to the same, which does not go with the node from which it comes; None: there is none."""
    with contextlib.suppress(ray.exceptions.RayError):  # its process has died meanwhile
        value = ray.get(model)
        return None if value is None else ray.put(value)
    return None
