"""Estimates the memory of a peer's rounds, for the peer and for `plan`. It imports no torch."""

from __future__ import annotations

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.schedule import num_lasting_groups, padded_grid_size


def count_references(gossip: GossipConfig, num_peers: int) -> int:
    """Returns how many sets of reference parameters a peer keeps in quantized rounds: one for each lasting group."""
    num_slots = padded_grid_size(num_peers, gossip.group_size) if gossip.schedule == "grid" else num_peers
    return num_lasting_groups(gossip.schedule, num_slots, gossip.group_size) if gossip.is_quantized else 0


def device_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the most that rounds need on an accelerator for a state of this size in float32."""
    # A message, its answer, and if they are quantized the state. References halve the first two.
    num_copies = 2 + (max(1, count_references(gossip, num_peers)) if gossip.is_quantized else 0)
    return int(num_copies * state_bytes)


def host_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns about the most that a sharded peer, or one on CPUs, needs for a state of this size in float32."""
    num_arrays = (gossip.compression == "int8") + 2 * (gossip.outer != "none")  # of the averaging state
    num_copies = 4 * (1 + num_arrays)  # two of each are shared with the network process, which needs as much again
    if gossip.is_quantized:  # the vector that is rounded, and a reference for each group
        num_copies += 1 + max(1, count_references(gossip, num_peers))
    return int(num_copies * state_bytes)
