"""Divides a Ray Dataset among the peers."""

from __future__ import annotations

import math
from itertools import accumulate, pairwise
from typing import Any

from ray_gossip.errors import UserError
from ray_gossip.loop.work.streams import is_instance_of
from ray_gossip.text import format_count


def split_ray_dataset(dataset: Any, *, index: int, num_parts: int, has_equal_parts: bool = False) -> Any:
    """Returns one of several parts whose sizes differ by at most one row.

    Args:
        has_equal_parts: a shorter part also gets the first row of the next one.

    Raises:
        UserError: it is not materialized, or has too few rows.
    """
    if not is_instance_of(dataset, "ray.data", "MaterializedDataset"):
        raise UserError(
            "shard_of(dataset): each peer would compute this whole Ray Dataset, in its own order: put "
            "dataset.materialize() into train_loop_config"
        )
    num_rows = dataset.count()
    if num_rows < num_parts:
        raise UserError(f"shard_of(dataset): it has {format_count(num_rows, 'row')}, and there are {num_parts} peers")

    start, stop = index * num_rows // num_parts, (index + 1) * num_rows // num_parts
    return _select_rows(dataset, start=start, stop=start + math.ceil(num_rows / num_parts) if has_equal_parts else stop)


def _select_rows(dataset: Any, *, start: int, stop: int) -> Any:
    """Cuts the blocks at both ends in this process, because Ray's task would wait for a CPU that no peer holds."""
    import ray.data
    from ray.data.block import BlockAccessor

    bundles = list(dataset.iter_internal_ref_bundles())
    blocks = [block for bundle in bundles for block in bundle.block_refs]
    borders = list(accumulate((each.num_rows for bundle in bundles for each in bundle.metadata), initial=0))

    parts = []
    inner = [border for border in borders if start <= border <= stop]
    if inner and inner[0] < inner[-1]:  # whole blocks are not copied
        parts.append(dataset.split_at_indices([inner[0], inner[-1]])[1])
    for block, (begin, end) in zip(blocks, pairwise(borders), strict=True):
        if begin < start < end or begin < stop < end:
            accessor = BlockAccessor.for_block(ray.get(block))
            rows = accessor.slice(max(start, begin) - begin, min(stop, end) - begin, copy=True)
            parts.insert(0 if begin < start else len(parts), ray.data.from_blocks([rows]))

    first, *others = parts
    if not others:
        return first
    joined = first.union(*others)
    joined.context.execution_options.preserve_order = True  # all ranks of a peer must get the same part
    return joined.materialize()
