"""`shard_of()`: this peer's part of a data set, for a script that passes its data to a trainer before it joins."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sized
from functools import partial
from typing import Any

from torch.utils.data import IterableDataset, Subset

from ray_gossip.errors import UserError
from ray_gossip.loop.session import Session, current_session
from ray_gossip.loop.work.ray_datasets import split_ray_dataset
from ray_gossip.loop.work.streams import (
    PeerStream,
    SizedPeerStream,
    describe_shuffling,
    is_instance_of,
    split_by_files,
)
from ray_gossip.text import format_count


def shard_of(dataset: Any) -> Any:
    """Returns every n-th sample of a data set, for one of the n peers that a driver has started.

    The part never changes, so learning-rate schedules can rely on its length, but nobody sees the part of a peer that
    is lost. A plain loop can use `peer.loader(dataset)` instead. Without a driver, it returns the data set as it is.

    All processes of a peer get the same part, which the trainer splits among them. Lightning splits no stream.

    Returns:
        A `torch.utils.data.Subset`, an `IterableDataset`, or a data set of Hugging Face or Ray, like the input.

    Raises:
        UserError: it is no data set, has fewer samples than there are peers, or is a Ray Dataset that is not
            materialized.
    """
    session = current_session()
    if session is None or session.num_peers == 1:
        return dataset
    session.shards.append(shard := _split(dataset, session))
    return shard


def _split(dataset: Any, session: Session) -> Any:
    num_peers = session.num_peers
    own = session.peer_index % num_peers
    if is_instance_of(dataset, "ray.data", "Dataset"):
        has_equal_parts = session.config.gossip.averages_gradients
        return split_ray_dataset(dataset, index=own, num_parts=num_peers, has_equal_parts=has_equal_parts)
    if is_instance_of(dataset, "datasets", "IterableDataset"):
        session.stream_orders.add(dataset, seed=session.config.seed).record_digest(describe_shuffling(dataset))
        return _split_hugging_face_stream(dataset, index=own, num_parts=num_peers)
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        if not isinstance(dataset, Iterable):
            raise UserError(f"shard_of(dataset): a {type(dataset).__name__} has neither a length nor an iterator")
        kind = SizedPeerStream if isinstance(dataset, Sized) else PeerStream
        order = session.stream_orders.add(dataset, seed=session.config.seed)
        return kind(dataset, own=own, members=partial(range, num_peers), order=order)
    if len(dataset) < num_peers:
        raise UserError(
            f"shard_of(dataset): it has {format_count(len(dataset), 'sample')}, and there are {num_peers} peers"
        )
    if session.config.gossip.averages_gradients and own >= len(dataset) % num_peers > 0:
        # All peers need the same number of batches, so the first samples fill up the parts, as in DistributedSampler.
        indices = [*range(own, len(dataset), num_peers), own - len(dataset) % num_peers]
        select = dataset.select if is_instance_of(dataset, "datasets", "Dataset") else partial(Subset, dataset)  # type: ignore[attr-defined, arg-type]
        return select(indices)
    if is_instance_of(dataset, "datasets", "Dataset"):
        return dataset.shard(  # type: ignore[attr-defined]
            num_shards=num_peers, index=own, contiguous=False
        )
    return Subset(dataset, range(own, len(dataset), num_peers))  # type: ignore[arg-type]


def _split_hugging_face_stream(stream: Any, *, index: int, num_parts: int) -> Any:
    """Returns a part of the stream's files if possible, or else every n-th row."""
    from datasets.distributed import split_dataset_by_node

    if (files := split_by_files(stream, index=index, num_parts=num_parts)) is not None:
        return files
    has_strategy = "strategy" in inspect.signature(split_dataset_by_node).parameters  # older versions choose their own
    return split_dataset_by_node(stream, index, num_parts, **({"strategy": "examples"} if has_strategy else {}))
