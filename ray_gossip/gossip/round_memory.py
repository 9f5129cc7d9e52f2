"""Estimates the memory of a peer's rounds, for the peer and for `plan`. It imports no torch."""

from __future__ import annotations

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.schedule import num_lasting_groups, padded_grid_size


def count_references(gossip: GossipConfig, num_peers: int) -> int:
    """Returns how many references a peer keeps that move with each round: one for each lasting group."""
    num_slots = padded_grid_size(num_peers, gossip.group_size) if gossip.schedule == "grid" else num_peers
    return num_lasting_groups(gossip.schedule, num_slots, gossip.group_size) if gossip.has_moving_references else 0


def quantizer_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the most that a `Quantizer` needs for a state of this size in float32."""
    num_references = count_references(gossip, num_peers)
    num_references += gossip.needs_common_reference(num_references)
    return int((1 + num_references + 3 * (gossip.outer != "none")) * state_bytes)


def device_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the most that rounds need on an accelerator for a state of this size in float32."""
    num_messages = 1 if count_references(gossip, num_peers) else 2  # four bits each way, or a new reference
    return quantizer_memory_bytes(gossip, state_bytes, num_peers=num_peers) + int(num_messages * state_bytes)


def host_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns about the most that a sharded peer, or one on CPUs, needs for a state of this size in float32."""
    # A message and its answer are shared with the network process, which needs as much again.
    return quantizer_memory_bytes(gossip, state_bytes, num_peers=num_peers) + int(4 * state_bytes)
