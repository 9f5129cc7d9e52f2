"""Measures how far peers are apart, exactly or from small sketches."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

SKETCH_SIZE = 256
_PERIOD = 1 << 16  # coordinates after which buckets repeat; 64 Ki float32 stay in a core's cache


def squared_spread(values: NDArray[Any]) -> float:
    """Returns Xi^2 = (1/N) sum ||x_i - mean||^2 of values [num_peers, size], in float64."""
    return float(values.var(axis=0, dtype=np.float64).sum())


def consensus_distance(values: NDArray[Any]) -> float:
    """Returns the square root of the squared spread of values [num_peers, size]."""
    return math.sqrt(squared_spread(values))


def spread_of_sketches(sketches: Sequence[Sequence[float]] | NDArray[np.float64]) -> float:
    """Returns an unbiased estimate of the peers' squared spread from their sketches [num_peers, dim].

    A sketch is linear, so the mean of sketches is the sketch of the mean. The relative error is about sqrt(2 / dim) if
    all differences point the same way (9 % at 256), and smaller otherwise.
    """
    return squared_spread(np.asarray(sketches, dtype=np.float64))


def folded(sketch: NDArray[np.float64], dim: int) -> NDArray[np.float64]:
    """Returns the sketch that `Sketch(size, dim)` with the same seed would give. `dim` must divide the length."""
    smaller: NDArray[np.float64] = sketch.reshape(-1, dim).sum(axis=0)
    return smaller


class Sketch:
    """A fixed random projection of `size` numbers to `dim`, the same for the same seed on every machine.

    Each coordinate has a random sign and a random bucket; a bucket holds the signed sum of its coordinates.
    The squared distance of two sketches is an unbiased estimate of the squared distance of what was sketched.
    Buckets repeat every 65,536 coordinates, signs never do, and they alone make the estimate unbiased. Sums
    are float64, so that peers that differ little still differ in their sketches.

    For 25 million float32 values it keeps 25 MB, takes 0.1 s to create, and 0.03 s per sketch on one core.

    References:
        Charikar et al., Finding Frequent Items in Data Streams, 2002 (the count sketch).
    """

    def __init__(self, size: int, dim: int = SKETCH_SIZE, seed: int = 0) -> None:
        source = np.random.PCG64(seed)  # numpy guarantees its raw words for a seed
        self._dim = dim
        self._buckets = (source.random_raw(_PERIOD) % dim).astype(np.intp)
        words = source.random_raw(math.ceil(size / 64)).astype("<u8")  # the same bits on any byte order
        self._signs = np.unpackbits(words.view(np.uint8), count=size).view(np.int8)  # [size]
        self._signs *= 2
        self._signs -= 1

    def __call__(self, flat: NDArray[Any]) -> NDArray[np.float64]:
        """Returns the sketch [dim] of flat [size], float32 or float64."""
        if flat.shape != self._signs.shape:
            raise ValueError(f"this sketch is for shape {self._signs.shape}, not {flat.shape}")
        folded = np.zeros(min(len(flat), _PERIOD))
        for start in range(0, len(flat), _PERIOD):
            signed = flat[start : start + _PERIOD] * self._signs[start : start + _PERIOD]
            folded[: len(signed)] += signed
        return np.bincount(self._buckets[: len(folded)], weights=folded, minlength=self._dim).astype(np.float64)
