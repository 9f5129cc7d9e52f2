"""A peer whose training has diverged goes on with a neighbour's model, a few times."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from ray_gossip.errors import DivergedError, SwarmError
from ray_gossip.records import Notice

DIVERGED = "the training has diverged"
_SOUND_S = 3600.0  # of training: restores before it count no more, or one a week would end a long run


class Guard:
    """One peer's.

    Args:
        restore: takes over a neighbour's model; returns whose.
        most: how often, before this peer ends with the cause; counted anew after an hour of sound rounds.
        notices: sentences for a person are added to these.
        clock: seconds, from any moment.
    """

    def __init__(
        self,
        restore: Callable[[], str],
        *,
        most: int,
        notices: list[Notice],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._restore, self._most, self._notices, self._clock = restore, most, notices, clock
        self.count = self._num_lately = 0
        self._latest = -math.inf  # when it was last restored

    def is_sound(self) -> None:
        """A round of this peer has averaged."""
        if self._clock() - self._latest >= _SOUND_S:
            self._num_lately = 0

    def restore(self, why: str) -> None:
        """
        Raises:
            DivergedError: it was restored too often, or nobody has a model to give.
        """
        if self._num_lately == self._most:
            raise DivergedError(f"{why}, after train.max_restores={self._most}: {DIVERGED}: lower optimizer.lr")
        self.count += 1
        self._num_lately += 1
        try:
            donor = self._restore()
        except SwarmError as error:
            raise DivergedError(f"{why}, and {error}: {DIVERGED}: lower optimizer.lr") from None
        self._latest = self._clock()
        count = f"{self._num_lately} of train.max_restores={self._most}"
        text = f"{DIVERGED}: {why}; it goes on with the model of {donor}, {count}"
        self._notices.append(Notice.now(text, code="restored"))
