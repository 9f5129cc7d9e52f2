"""Everything that uses Ray Core: the cluster, the actor that hosts a peer, placement, supervision, fault injection."""

from ray_gossip.swarm.cluster import cluster, connected_address, may_grow, nodes
from ray_gossip.swarm.node_checks import Examined, check_storage, examine_nodes

__all__ = [
    "Examined",
    "check_storage",
    "cluster",
    "connected_address",
    "examine_nodes",
    "may_grow",
    "nodes",
]
