"""Calculates how long a step of DDP takes. `plan` and sweeps compare with it, so it errs in DDP's favour."""

from __future__ import annotations

_BACKWARD_SHARE = 2 / 3  # of a step, during which DDP's all-reduce runs


def ddp_step_s(
    compute_s: float, *, gradient_bytes: float, num_nodes: int, bytes_per_s: float, latency_s: float = 0.0
) -> float:
    """Returns the seconds of a step whose ring all-reduce has the link's full rate, and overlaps the backward pass.

    Args:
        compute_s: of a step of the slowest rank.
        bytes_per_s: of the slowest link; infinite if DDP sends for free.
        latency_s: one way, the mean of the links.
    """
    num_hops = 2 * (num_nodes - 1)
    allreduce_s = num_hops * (gradient_bytes / num_nodes / bytes_per_s + latency_s)
    return compute_s + max(0.0, allreduce_s - _BACKWARD_SHARE * compute_s)
