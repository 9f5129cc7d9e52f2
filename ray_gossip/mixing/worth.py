"""Decides whose model counts: in rounds, in the final average, in exports and in resumes.

The *worth* of a model is the computation that the user has paid for: the time for which peers were awake and training
it, each at its speed relative to the fastest. Counting members instead would fail if most of them have slept or are
slow, and counting steps would favour a lone peer, which waits for no link.

Models have *parted* if their peers have lost contact since they last averaged. Then the one of lower worth is
*outdated*, unless the two are nearly equal. Within one history, a model is outdated if its *age* lags too far behind:
the longest chain of local steps that leads to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple

from pydantic import Field

NO_MAX_LAG = 2**52
PARTED_MAX_LAG = 8  # steps of the better model
_TIE = 0.1  # of the training since they have parted; two equal sides differ by less
_TIE_MS = 2000  # a smaller lead may come from one slow step on a busy machine
_SLOW_PEER_STEPS = 2  # by which a slow peer may always lag, because it has spent that time on its own step

_Count = Annotated[int, Field(ge=0, lt=2**53)]


class Worth(NamedTuple):
    """How much training has gone into a model. Times are whole milliseconds, so that all peers get the same sums."""

    trained_ms: _Count = 0
    age: _Count = 0
    parted_at_ms: _Count = 0  # `trained_ms` when its peers last lost a member. It is equal within one history
    step_ms: Annotated[int, Field(ge=0, lt=2**32)] = 0  # what a peer misses that sleeps through one step of this model
    max_lag: _Count = NO_MAX_LAG  # the steps by which it may lag, and still count

    def lag_behind(self, other: Worth) -> int:
        """Returns the steps by which this model lags behind another. It is 0 or less if the other is no better."""
        if self.parted_at_ms == other.parted_at_ms:
            return other.age - self.age

        lead_ms = other.trained_ms - self.trained_ms
        if 0 < lead_ms < _TIE * (other.trained_ms - max(self.parted_at_ms, other.parted_at_ms)):
            return 0
        step_ms = max(1, other.step_ms, self.step_ms * _SLOW_PEER_STEPS // PARTED_MAX_LAG)
        return -(-lead_ms // step_ms)  # rounded up

    def is_outdated_by(self, other: Worth) -> bool:
        if self.parted_at_ms == other.parted_at_ms:
            return self.lag_behind(other) > self.max_lag
        if self.max_lag and other.trained_ms - self.trained_ms < _TIE_MS:  # averaged gradients allow no lag
            return False
        return self.lag_behind(other) > min(self.max_lag, PARTED_MAX_LAG)


def find_best(models: Sequence[Worth]) -> Worth:
    """Returns the latest model of the history with the most training. No model is outdated by any other than this."""
    history = max(models).parted_at_ms
    return max([each for each in models if each.parted_at_ms == history], key=lambda each: (each.age, each))


def find_current(models: Sequence[tuple[int, Worth]]) -> list[bool]:
    """Returns, for each model's generation and worth, whether it has the latest generation and is not outdated."""
    latest = max(generation for generation, _ in models)
    best = find_best([worth for generation, worth in models if generation == latest])
    return [generation == latest and not worth.is_outdated_by(best) for generation, worth in models]


def worth_of_mean(models: Sequence[Worth]) -> Worth:
    """Returns the worth of the mean of models that all count. It unites their histories."""
    best = find_best(models)
    trained_ms, age, parted_at_ms, *_ = map(max, zip(*models, strict=True))
    return Worth(trained_ms, age, parted_at_ms, best.step_ms, best.max_lag)
