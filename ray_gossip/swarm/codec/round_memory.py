"""Estimates the memory of a peer's rounds, for the peer and for `plan`. It imports no torch."""

from __future__ import annotations

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.schedule import num_lasting_groups, padded_grid_size

_MAX_CHOSEN_BITS = 8  # of the usual rounds with compression=auto
_EXTRA_BITS = 1.5  # for each parameter: the scales, the second moments and the running statistics


def count_references(gossip: GossipConfig, num_peers: int) -> int:
    """Returns how many references a peer keeps that move with each round: one for each lasting group."""
    if gossip.averages_gradients:  # the residual takes the place of a reference
        return int(gossip.is_quantized)
    if not gossip.is_quantized:
        return 0
    num_slots = padded_grid_size(num_peers, gossip.group_size) if gossip.schedule == "grid" else num_peers
    return num_lasting_groups(gossip.resolved_schedule, num_slots, gossip.group_size, cross_every=gossip.cross_every)


def codec_memory_bytes(gossip: GossipConfig, state_bytes: float, *, num_peers: int) -> int:
    """Returns the most that a `Codec` keeps for a state of this size in float32."""
    num_references = count_references(gossip, num_peers)
    return int((num_references + 3 * (gossip.outer != "none")) * state_bytes)


def workspace_bytes(state_bytes: float) -> int:
    """Returns the temporary memory of a device for a round. Low rank needs the most."""
    return min(640 * 2**20, int(7 * state_bytes))


def message_room_bytes(gossip: GossipConfig, state_bytes: float) -> int:
    """Returns the room that a GPU's kernels keep for a message, and again for its answer.

    A large model's is for its usual rounds. Torch takes the rare larger ones, such as those that build a reference.
    """
    is_chosen = gossip.compression == "auto" and (gossip.is_quantized or gossip.averages_gradients)
    bits = min(_MAX_CHOSEN_BITS, gossip.bits) if is_chosen else gossip.bits
    usual_bytes = state_bytes * (bits + _EXTRA_BITS) / 32
    return int(max(usual_bytes, min(2 * state_bytes + 2**16, 2**26)))


def low_rank_memory_bytes(state_bytes: float) -> int:
    """Returns what low rank keeps on a device at an automatic rank: the bases, and indices that pack small tensors."""
    return int(state_bytes / 2 + 2 * min(state_bytes, 2**27))


def gain_memory_bytes(gossip: GossipConfig, state_bytes: float, *, has_adam: bool) -> int:
    """Returns the size of the copy for a step of Adam, or of another optimizer that gets a gain."""
    return int(state_bytes) if has_adam and gossip.has_gain else 0


def device_memory_bytes(
    gossip: GossipConfig, shard_bytes: float, *, num_peers: int, has_adam: bool = False, is_sharded: bool = False
) -> int:
    """Returns the most that rounds add to the peak of training on an accelerator that holds this much of the state."""
    passing_bytes = max(workspace_bytes(shard_bytes), gain_memory_bytes(gossip, shard_bytes, has_adam=has_adam))
    lasting_bytes = codec_memory_bytes(gossip, shard_bytes, num_peers=num_peers)
    if not is_sharded and gossip.outer == "none":  # the kernels cover neither
        lasting_bytes += 2 * message_room_bytes(gossip, shard_bytes)
    return lasting_bytes + passing_bytes


def host_memory_bytes(
    gossip: GossipConfig, state_bytes: float, *, num_peers: int, is_cpu: bool = True, has_adam: bool = False
) -> int:
    """Returns what a peer needs in host memory for a state of this size in float32, unless somebody downloads."""
    codec_bytes = codec_memory_bytes(gossip, state_bytes, num_peers=num_peers)
    # A message and its answer are shared with the network process, which also has a second answer and the residuals.
    network_bytes = state_bytes * (3 + count_references(gossip, num_peers) / min(gossip.resolved_group_size, num_peers))
    if is_cpu:
        return int(network_bytes + codec_bytes + gain_memory_bytes(gossip, state_bytes, has_adam=has_adam))
    # The codec moves to an accelerator in the first round, before which only the message takes memory.
    return int(max(network_bytes, state_bytes + codec_bytes))


def download_memory_bytes(state_bytes: float, *, optimizer_bytes: float) -> int:
    """Returns the most host memory that a download adds for a while, in the donor or in the receiver.

    The copy passes from one process of a peer to the other, and the means that arrive meanwhile are kept.
    """
    return int(2 * (state_bytes + optimizer_bytes) + 3 * state_bytes)
