"""The one measure of spread that the tables, the verdict and the pictures of a sweep show. Imports nothing heavy."""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import fmean, stdev
from typing import NamedTuple


class Spread(NamedTuple):
    """A result's mean and sample standard deviation over seeds. A range would grow with their number."""

    mean: float  # nan without seeds
    std: float  # nan with fewer than two
    num_seeds: int

    def __str__(self) -> str:
        return f"{self.mean:.4g} ± {self.std:.2g}" if self.num_seeds > 1 else f"{self.mean:.4g}"


def spread_of(values: Iterable[float]) -> Spread:
    """Summarizes the values of the seeds that have a finite one."""
    finite = [float(value) for value in values if math.isfinite(value)]
    mean = fmean(finite) if finite else math.nan
    std = stdev(finite) if len(finite) > 1 else math.nan
    return Spread(mean, std, len(finite))
