"""What a user's training loop calls: `join`, and the peer that it returns.

It runs in a Ray actor or in the user's own process, and imports no Ray.
"""

from ray_gossip.loop.data_parallel import GossipDataParallel
from ray_gossip.loop.join_swarm import join
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.shard import shard_of
from ray_gossip.loop.torchrun import join_torchrun

__all__ = ["GossipDataParallel", "LoopPeer", "join", "join_torchrun", "shard_of"]
