"""The path from which existing scripts import these names."""

from ray_gossip.api.gossip_trainer import GossipTrainer
from ray_gossip.api.result import Result

__all__ = ["GossipTrainer", "Result"]
