"""Counts the collectives that a script runs over all ranks of its job, such as barriers and reduced metrics."""

from __future__ import annotations

import contextlib

from torch import distributed


def count_job_collectives(*, num_peer_ranks: int) -> int:
    """Returns how many this process has begun, or 0 if the job is a single peer. Safe in any thread.

    All ranks begin the same collectives in the same order. So a rank with a higher count waits for those with a lower
    one. gloo and NCCL both keep that count; `monitored_barrier` is not in it.
    """
    if not distributed.is_available():
        return 0
    groups = list(distributed.distributed_c10d._world.pg_group_ranks.items())
    world_size = max((len(ranks) for _, ranks in groups), default=0)
    count = 0
    for group, ranks in groups:
        if len(ranks) == world_size > num_peer_ranks:
            with contextlib.suppress(RuntimeError):  # another backend, such as MPI
                count += group._get_sequence_number_for_group()  # type: ignore[union-attr]
    return count
