"""A peer that stood still while the swarm trained on: a laptop that slept, a process that was stopped. It comes back as
a joining peer does; for its old parameters would pull everybody's back."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from ray_gossip.causes import Code, codes_of
from ray_gossip.errors import SwarmError
from ray_gossip.records import Notice, RoundReport

if TYPE_CHECKING:
    from ray_gossip.gossip.identity import SwarmSettings
    from ray_gossip.gossip.members import Member
    from ray_gossip.gossip.protocols import Engine

LONG_S = 120.0  # shorter than that, its parameters are not so old, and it may have evaluated them
_MISSED = 10  # rounds
_LITTLE = 0.1  # of the time; who trains on without the others has something to give when they are back
_TRIES_S = 60.0  # in which it gets no other model: then it goes on with its own


class Absence:
    """What one peer has missed. In its network process.

    Args:
        swarm_settings: its driver's peers are replaced when they stand still, and never away.
        clock: seconds, from any moment; they go on while the machine sleeps, which those of `monotonic` do not.
    """

    def __init__(self, swarm_settings: SwarmSettings, *, clock: Callable[[], float] = time.time) -> None:
        self._num_driven, self._clock = swarm_settings.num_peers if swarm_settings.has_driver else 0, clock
        self._from_round = -1

    def ends(self, round: int, own: Member) -> None:
        """This peer has averaged, or comes in."""
        self._round, self._from_round, self._step = round, own.from_round, own.local_step
        self._at, self._back_at, self._num_missed = self._clock(), math.inf, 0

    def is_over(self, round: int, own: Member, *, step_s: float) -> bool:
        """Whether it comes back, to this round, with parameters that are old: the others have gone on, for it has been
        in none of many rounds, not even alone.

        Args:
            step_s: how long its local steps usually take.
        """
        if own.peer_index < self._num_driven:
            return False
        now = self._clock()
        if own.from_round > self._from_round or now - self._back_at > _TRIES_S:
            self.ends(round, own)
        self._num_missed += max(0, round - self._round - 1)  # a peer that wakes may catch up in several jumps
        self._round = max(round, self._round)
        away_s, trained_s = now - self._at, (own.local_step - self._step) * step_s
        if self._num_missed >= _MISSED and away_s >= LONG_S and trained_s < _LITTLE * away_s:
            self._back_at = min(self._back_at, now)
        return self._back_at <= now


def caught_up(engine: Engine, local_step: int, reports: list[RoundReport]) -> int:
    """After a local step: the one at which this peer goes on, which is the swarm's if it was away.

    Args:
        reports: of the rounds that have ended; one that ends meanwhile is added.
    """
    if not any(Code.WAS_AWAY in codes_of(report.causes) for report in reports):
        return local_step
    reports += engine.finish_round(local_step, within_s=math.inf)
    try:
        reached = engine.join_running()
    except SwarmError as error:
        engine.notices.append(Notice.now(f"this peer was away, and goes on with its own model: {error}"))
        return local_step
    text = f"this peer was away, and goes on with the swarm's model, which is at local step {reached}"
    engine.notices.append(Notice.now(text))
    return max(local_step, reached)
