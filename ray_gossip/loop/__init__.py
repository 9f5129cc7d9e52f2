"""A peer and its training loop, which is the user's or the built-in one."""

from ray_gossip.loop.join_swarm import join
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.shard import shard_of
from ray_gossip.loop.torchrun import join_torchrun

__all__ = ["LoopPeer", "join", "join_torchrun", "shard_of"]
