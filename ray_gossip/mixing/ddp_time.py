"""Calculates how long a step of DDP takes. `plan` and sweeps compare with it, so it errs in DDP's favour."""

from __future__ import annotations

import math

_FIRST_BUCKET_BYTES = 2**20  # torch's default
_BACKWARD_SHARE = 2 / 3  # of a step, during which DDP's all-reduce runs


def ddp_step_s(
    compute_s: float, *, gradient_bytes: float, num_nodes: int, bytes_per_s: float, latency_s: float = 0.0
) -> float:
    """Returns the seconds of a step whose ring all-reduce has the link's full rate, and overlaps the backward pass.

    DDP sends a bucket once all its gradients are ready. So nothing hides the latency of the last bucket, or the
    transfer of a model that fits into one. The latency is that of a tree, which NCCL takes where a ring is slower.
    `benchmarks/emulation.py` compares the result with real DDP.

    Args:
        compute_s: of a step of the slowest rank.
        bytes_per_s: of the slowest link; infinite if DDP sends for free.
        latency_s: one way, the mean of the links.
    """
    transfer_s = 2 * (1 - 1 / num_nodes) * gradient_bytes / bytes_per_s
    hidden_s = _BACKWARD_SHARE * compute_s if gradient_bytes > _FIRST_BUCKET_BYTES else 0.0
    num_hops = 2 * math.ceil(math.log2(num_nodes))
    return compute_s + max(0.0, transfer_s - hidden_s) + num_hops * latency_s
