"""Estimates the memory of a peer's rounds, for the peer and for `plan`. It imports no torch."""

from __future__ import annotations

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.schedule import num_lasting_groups, padded_grid_size


def count_references(gossip: GossipConfig, num_peers: int) -> int:
    """Returns how many references a peer keeps that move with each round: one for each lasting group."""
    num_slots = padded_grid_size(num_peers, gossip.group_size) if gossip.schedule == "grid" else num_peers
    return num_lasting_groups(gossip.schedule, num_slots, gossip.group_size) if gossip.has_moving_references else 0


def codec_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the most that a `Codec` keeps for a state of this size in float32."""
    num_references = count_references(gossip, num_peers)
    num_references += gossip.needs_common_reference(num_references)
    return int((num_references + 3 * (gossip.outer != "none")) * state_bytes)


def mean_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the memory of a device that averages a peer's slices: their residuals, and room to work."""
    return _residual_bytes(gossip, state_bytes, num_peers) + workspace_bytes(state_bytes)


def workspace_bytes(state_bytes: float) -> int:
    """Returns the temporary memory of a device for quantizing. The mean of a slice takes at most as much."""
    return min(640 * 2**20, int(5 * state_bytes))


def device_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int, num_shards: int = 1) -> int:
    """Returns what rounds add to the peak of training on the accelerator of rank 0."""
    kept_bytes = codec_memory_bytes(gossip, state_bytes / num_shards, num_peers=num_peers)
    return kept_bytes + mean_memory_bytes(gossip, state_bytes, num_peers=num_peers)


def host_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int, is_cpu: bool = True) -> int:
    """Returns about the most that a peer needs in host memory for a state of this size in float32."""
    kept_bytes = codec_memory_bytes(gossip, state_bytes, num_peers=num_peers)
    kept_bytes += _residual_bytes(gossip, state_bytes, num_peers)
    # A message and its answer are shared with the network process, which needs room for a second answer. With an
    # accelerator the rest moves there in the first round, before which the two answers take no memory.
    return int(3 * state_bytes) + kept_bytes if is_cpu else int(max(3 * state_bytes, state_bytes + kept_bytes))


def _residual_bytes(gossip: GossipConfig, state_bytes: float, num_peers: int) -> int:
    return int(count_references(gossip, num_peers) * state_bytes / min(gossip.group_size, num_peers))
