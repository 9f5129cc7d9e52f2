"""Estimates the host memory of a peer's rounds, for `join` and `plan`. It imports no torch."""

from __future__ import annotations

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.schedule import num_lasting_groups


def host_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns about the most that a sharded peer, or one on CPUs, needs for a state of this size in float32."""
    num_kept = (gossip.compression == "int8") + 2 * (gossip.outer != "none")
    num_copies = 4 * (1 + num_kept)  # two of each are shared with the network process, which needs as much again
    if gossip.is_quantized:  # the vector that is rounded, and a reference for each group
        num_copies += 1 + max(1, num_lasting_groups(gossip.schedule, max(2, num_peers), gossip.group_size))
    return int(num_copies * state_bytes)
