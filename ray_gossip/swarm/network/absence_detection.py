"""Detects that a peer was suspended while the swarm trained on, as when a laptop sleeps.

Such a peer rejoins and downloads the swarm's model, because its old parameters would pull the others back.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.protocol.membership import Membership

LONG_S = 120.0  # a shorter pause may be an evaluation, and leaves the parameters usable
_MIN_MISSED_ROUNDS = 10  # rounds
_MAX_TRAINED_SHARE = 0.1  # share of the time; a peer that trained more than this on its own keeps its model
_RETRY_S = 60.0  # a peer that gets no model within this time continues with its own


class AbsenceDetector:
    """Tracks the rounds that one peer has missed. Runs in the network process.

    Args:
        swarm_settings: identifies the driver's peers, which are replaced when they stall and so are never absent.
        clock: returns seconds. It must advance while the machine sleeps, which `time.monotonic` does not.
    """

    def __init__(self, swarm_settings: SwarmSettings, *, clock: Callable[[], float] = time.time) -> None:
        self._num_driver_peers = swarm_settings.num_peers if swarm_settings.has_driver else 0
        self._clock = clock
        self._from_round = -1
        self._round_began_at = clock()

    def reset(self, round: int, membership: Membership) -> None:
        """Resets the tracking, after this peer has averaged or joined.

        The time counts from when the peer came to the round: one that is suspended just before the end of an all-reduce
        completes it when it wakes, with a mean that is as old as its own parameters.
        """
        self._round = round
        self._from_round = membership.own.from_round
        self._step = membership.local_step
        self._last_averaged_at = self._round_began_at
        self._stale_since = math.inf
        self._num_missed_rounds = 0

    def is_stale(self, round: int, membership: Membership, *, step_s: float) -> bool:
        """Returns whether this peer comes to `round` with stale parameters, after missing many rounds entirely.

        Args:
            step_s: the usual duration of a local step.
        """
        own = membership.own
        if own.peer_index < self._num_driver_peers:
            return False
        self._round_began_at = now = self._clock()
        if own.from_round > self._from_round or now - self._stale_since > _RETRY_S:
            self.reset(round, membership)
        self._num_missed_rounds += max(0, round - self._round - 1)  # a peer that wakes may catch up in several jumps
        self._round = max(round, self._round)
        away_s = now - self._last_averaged_at
        trained_s = (membership.local_step - self._step) * step_s
        if (
            self._num_missed_rounds >= _MIN_MISSED_ROUNDS
            and away_s >= LONG_S
            and trained_s < _MAX_TRAINED_SHARE * away_s
        ):
            self._stale_since = min(self._stale_since, now)
        return self._stale_since <= now
