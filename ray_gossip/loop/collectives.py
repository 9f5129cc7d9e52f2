"""Counts the collectives that a script runs over all ranks of its job, such as barriers and reduced metrics."""

from __future__ import annotations

import contextlib
from typing import Any

from torch import distributed


def count_job_collectives(*, num_peer_ranks: int) -> int | None:
    """Returns how many this process has begun, or None if the job is a single peer. Safe in any thread.

    gloo and NCCL both keep that count. `swarm/pacing/collectives.py` compares those of two peers.
    """
    groups = list(distributed.distributed_c10d._world.pg_group_ranks.items())
    world_size = max((len(ranks) for _, ranks in groups), default=0)
    if world_size <= num_peer_ranks:
        return None
    return sum(_count_in_group(group) for group, ranks in groups if len(ranks) == world_size)


def _count_in_group(group: Any) -> int:
    """Sums over the group's backends. The group's own count is that of one backend, or of none."""
    count = 0
    for backend in {group._get_backend(device) for device in group._device_types}:
        with contextlib.suppress(RuntimeError):  # another backend, such as MPI
            count += backend._get_sequence_number_for_group()
    return count
