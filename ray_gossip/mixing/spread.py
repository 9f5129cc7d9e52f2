"""How far peers are apart: exactly, and from a few numbers per peer."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

SKETCH_SIZE = 256
_PERIOD = 1 << 16  # coordinates after which buckets repeat; 64 Ki float32 stay in a core's cache


def squared_spread(values: NDArray[Any]) -> float:
    """Xi^2 = (1/N) sum ||x_i - mean||^2 of values [num_peers, size], in float64."""
    return float(values.var(axis=0, dtype=np.float64).sum())


def consensus_distance(values: NDArray[Any]) -> float:
    """The root of the squared spread of values [num_peers, size]."""
    return math.sqrt(squared_spread(values))


def spread_of_sketches(sketches: Sequence[Sequence[float]] | NDArray[np.float64]) -> float:
    """Unbiased estimate of the peers' squared spread from their sketches [num_peers, dim].

    A sketch is linear, so the mean of sketches is the sketch of the mean. The estimate deviates by about
    sqrt(2 / dim) when all differences point the same way (9 % at 256), by less when they are many.
    """
    return squared_spread(np.asarray(sketches, dtype=np.float64))


def folded(sketch: NDArray[np.float64], dim: int) -> NDArray[np.float64]:
    """What `Sketch(size, dim)` with the same seed would make of the same; `dim` divides the length of this sketch."""
    smaller: NDArray[np.float64] = sketch.reshape(-1, dim).sum(axis=0)
    return smaller


class Sketch:
    """A fixed random projection of `size` numbers to `dim`, the same for the same seed on every machine.

    Each coordinate has a random sign and a random bucket; a bucket holds the signed sum of its coordinates.
    The squared distance of two sketches is an unbiased estimate of the squared distance of what was sketched.
    Buckets repeat every 65,536 coordinates, signs never do, and they alone make the estimate unbiased. Sums
    are float64, so that peers that differ little still differ in their sketches.

    25 million float32: 25 MB kept, 0.1 s to make, 0.03 s a sketch on one core.

    References:
        Charikar et al., Finding Frequent Items in Data Streams, 2002 (the count sketch).
    """

    def __init__(self, size: int, dim: int = SKETCH_SIZE, seed: int = 0) -> None:
        source = np.random.PCG64(seed)  # whose raw words numpy guarantees for a seed
        self._dim = dim
        self._buckets = (source.random_raw(_PERIOD) % dim).astype(np.intp)
        words = source.random_raw(math.ceil(size / 64)).astype("<u8")  # the same bits on any byte order
        self._signs = np.unpackbits(words.view(np.uint8), count=size).view(np.int8)  # [size]
        self._signs *= 2
        self._signs -= 1

    def __call__(self, flat: NDArray[Any]) -> NDArray[np.float64]:
        """Sketch flat [size], float32 or float64. Returns [dim]."""
        if flat.shape != self._signs.shape:
            raise ValueError(f"this sketch is for shape {self._signs.shape}, not {flat.shape}")
        folded = np.zeros(min(len(flat), _PERIOD))
        for start in range(0, len(flat), _PERIOD):
            signed = flat[start : start + _PERIOD] * self._signs[start : start + _PERIOD]
            folded[: len(signed)] += signed
        return np.bincount(self._buckets[: len(folded)], weights=folded, minlength=self._dim).astype(np.float64)
