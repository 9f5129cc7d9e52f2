"""Robust means, for groups in which one peer may be wrong because of a broken GPU, a bad build or malice.

A single peer can move the plain mean arbitrarily far. Two rules bound its influence (`gossip.robust`):

clip     Centred clipping: each peer's difference from the median is clipped to R = `CLIP_RADIUS` median distances, so
         one of M peers moves the mean by at most R / M of that distance. Without outliers it is the plain mean.
         S. P. Karimireddy, L. He, M. Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021. The
         median replaces their momentum as the centre, because peers in changing groups share no momentum.
trimmed  Trimmed mean: drops the largest and the smallest quarter of each element, at least one value on each side. It
         is never the plain mean. D. Yin et al., "Byzantine-Robust Distributed Learning", ICML 2018.

Both need an honest majority in the group.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from ray_gossip.config.gossip import MIN_ROBUST_GROUP

CLIP_RADIUS = 2.0  # clipping radius, in median distances from the median
OUTLIER_RADIUS = 5.0  # in the same unit; a peer beyond it is reported as an outlier


class RobustMean(NamedTuple):
    values: Tensor  # float32 [size]
    outliers: tuple[int, ...]  # the rows that are far from the others, or not finite


def robust_mean(rule: str, parts: Tensor) -> RobustMean:
    """Returns the robust mean of the finite rows. The result is NaN if too few rows are finite.

    Args:
        rule: clip or trimmed.
        parts: float32 [peers, size].
    """
    is_finite = parts.sum(dim=1).isfinite()
    (rows,) = is_finite.nonzero(as_tuple=True)
    (broken,) = (~is_finite).nonzero(as_tuple=True)
    if len(rows) < MIN_ROBUST_GROUP:
        return RobustMean(torch.full_like(parts[0], torch.nan), tuple(broken.tolist()))
    whole = parts[rows] if len(broken) else parts
    ranked = whole.sort(dim=0).values
    centre = (ranked[(len(rows) - 1) // 2] + ranked[len(rows) // 2]) / 2
    distances = torch.linalg.vector_norm(whole - centre, dim=1)
    usual = distances.sort().values[(len(rows) - 1) // 2]
    outliers = sorted([*rows[distances > OUTLIER_RADIUS * usual].tolist(), *broken.tolist()])
    values = _trimmed_mean(ranked) if rule == "trimmed" else _clipped_mean(whole, centre, distances, usual)
    return RobustMean(values, tuple(outliers))


def _clipped_mean(whole: Tensor, centre: Tensor, distances: Tensor, usual: Tensor) -> Tensor:
    if bool((distances <= CLIP_RADIUS * usual).all()):
        return whole.mean(dim=0)
    kept = (CLIP_RADIUS * usual / distances).clamp(max=1.0).nan_to_num(nan=1.0)  # 0 / 0: it is at the centre
    return centre + (kept[:, None] * (whole - centre)).mean(dim=0)


def _trimmed_mean(ranked: Tensor) -> Tensor:
    cut = max(1, len(ranked) // 4)
    return ranked[cut : len(ranked) - cut].mean(dim=0)
