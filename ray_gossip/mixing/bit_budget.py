"""Chooses how many bits a late round sends, so that its all-reduce takes at most about one local step.

Fewer bits cost little accuracy, whereas a mean that arrives several steps late costs much.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections import deque

BIT_WIDTHS = (32, 16, 8, 4, 2)
ENOUGH_BITS = 4  # for each value of an update: with a plain mean, more learn no faster
MAX_STRIPES = 32  # the smallest fragment that a budget chooses is one stripe
MOMENT_PARTS = 20  # a round carries at most a twentieth of Adam's second moments
LOW_RANK_BITS = 4  # for each coefficient
STEP_SHARE = 0.9  # of a local step, for the all-reduce; the rest is for forming the group

_RECENT_ROUNDS = 9
_MAX_CROWDING = 3.0  # how many times longer an all-reduce may take on busy cores
_NUM_PROBES = 3
_PROBE_EVERY = 32  # rounds


def min_bits(*, is_lasting: bool) -> int:
    """Returns the fewest bits whose rounding errors stay below an update.

    A lasting group sends the latest updates. Any other sends the weights themselves, and a large one would drown the
    others of its block.
    """
    return 2 if is_lasting else 32


@functools.lru_cache(16)
def choose_bits(budget: float, *, fewest: int) -> tuple[int, float]:
    """Returns the bits for each parameter that is sent, and the share of the parameters that is sent.

    Args:
        budget: the bits that fit, for each parameter of the model.
    """
    bits = max((width for width in BIT_WIDTHS if fewest <= width <= budget), default=fewest)
    return bits, min(1.0, budget / bits)


def mixed_share(share: float, *, is_low_rank: bool) -> float:
    """Returns the fragment that mixes as well as a message with this share of the model's values.

    A small GPT learns from low rank what it learns from fragments of twice the bytes, and so four times the values.
    """
    return min(1.0, 4 * share) if is_low_rank else share


class BitBudget:
    """Estimates from recent all-reduces how many bits for each parameter fit into a given time.

    Latency and busy cores give an all-reduce a fixed cost, which smaller fragments cannot save. So while the group
    sends fragments, it sometimes sends the smallest one as a *probe* that measures this cost. The budget always allows
    an all-reduce to take twice as long as a probe.
    """

    def __init__(self) -> None:
        self._recent = deque[tuple[float, float]](maxlen=_RECENT_ROUNDS)  # bits for each parameter, seconds
        self._probes_s = deque[float](maxlen=_NUM_PROBES)

    def predict_s(self, bits: float | None) -> float:
        """Returns how long an all-reduce of these bits would take, or infinity before the first. None: the usual.

        The fastest recent one counts. The others have competed with steps for the cores, which ends when steps wait.
        If the last two have both taken far longer, the link or the members have changed.
        """
        durations_s = [seconds * (bits or sent) / sent for sent, seconds in self._recent] or [math.inf]
        return max(min(durations_s), min(durations_s[-2:]) / _MAX_CROWDING)

    def record(self, *, bits: float, seconds: float, is_smallest: bool) -> None:
        """Records an all-reduce that sent `bits` for each parameter of the model."""
        self._recent.append((bits, max(seconds, 1e-6)))
        if is_smallest:
            self._probes_s.append(seconds)

    def bits(self, within_s: float, *, turn: int | None, fewest: int) -> float:
        """Returns the bits for each parameter that fit into `within_s`, or 0 to ask for a probe.

        Args:
            turn: counts the rounds of the group, so that all its members probe in the same ones. None: no probe.
            fewest: bits for each parameter, below which the group sends fragments.
        """
        if not self._recent:
            return fewest
        budget = statistics.median(bits * STEP_SHARE * within_s / seconds for bits, seconds in self._recent)
        if budget >= fewest:
            return min(budget, BIT_WIDTHS[0])
        if turn is not None and (len(self._probes_s) < _NUM_PROBES or turn % _PROBE_EVERY == 0):
            return 0.0
        if not self._probes_s:
            return budget
        fixed_s = statistics.median(self._probes_s)
        nearly_free = (bits * fixed_s / max(seconds - fixed_s, fixed_s / 4) for bits, seconds in self._recent)
        return min(fewest, max(budget, statistics.median(nearly_free)))
