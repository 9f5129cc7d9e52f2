"""Finds and replaces the Ray objects in a value, such as the blocks of a Ray Dataset. They end with their owner."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

import ray
from ray import cloudpickle
from ray.experimental import get_object_locations

from ray_gossip.driver.cluster import live_nodes
from ray_gossip.errors import ResourceError


class _ObjectPickler(cloudpickle.CloudPickler):
    def __init__(self, file: io.BytesIO, copies: Mapping[Any, Any]) -> None:
        super().__init__(file)
        self.references: set[Any] = set()
        self._copies = copies

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, ray.ObjectRef):
            self.references.add(value)
            if value in self._copies:
                return _identity, (self._copies[value],)
        return super().reducer_override(value)


def _identity(value: Any) -> Any:
    return value


def pickle_with_objects(value: Any, *, copies: Mapping[Any, Any]) -> tuple[bytes, list[Any]]:
    """Returns the pickle of a value, in which these references stand for their originals, and all its references."""
    file = io.BytesIO()
    pickler = _ObjectPickler(file, copies)
    pickler.dump(value)
    return file.getvalue(), [*pickler.references]


def check_node_can_hold_copies(references: list[Any]) -> None:
    """Raises ResourceError unless these objects exist, and fit into the object store of this node."""
    _, pending = ray.wait(references, num_returns=len(references), timeout=1.0, fetch_local=False)
    if pending:
        raise ResourceError("Ray still computes some of them")

    num_bytes = count_object_bytes(references)
    node_id = ray.get_runtime_context().get_node_id()
    limit = next(node["Resources"]["object_store_memory"] for node in live_nodes() if node["NodeID"] == node_id)
    if num_bytes > limit:
        raise ResourceError(
            f"their {num_bytes / 1e6:,.0f} MB exceed the {limit / 1e6:,.0f} MB of its node's object store"
        )


def count_object_bytes(references: list[Any]) -> int:
    return sum(max(0, each["object_size"] or 0) for each in get_object_locations(references).values())
