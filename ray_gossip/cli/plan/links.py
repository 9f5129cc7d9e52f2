"""Counts the bytes on the link of a node, which its peers share. Traffic within a node does not use the link."""

from __future__ import annotations

import functools
from collections import Counter, defaultdict

from ray_gossip.mixing.schedule import Schedule, groups_for_round, num_lasting_groups

_MAX_PEERS = 4096  # in a larger swarm, a node has about the same load
_NUM_ROUNDS = 12  # of a schedule that does not repeat
_MAX_ROUNDS = 100


def ddp_link_bytes(state_bytes: float, *, num_nodes: int) -> float:
    """Returns the bytes that leave a node in a step of DDP, which reduces within each node first."""
    return 2 * (1 - 1 / num_nodes) * state_bytes


@functools.lru_cache(16)
def link_loads(
    schedule: Schedule, *, num_peers: int, group_size: int, peers_per_node: int, cross_every: int
) -> tuple[float, ...]:
    """Returns the bytes that leave the busiest node in each round of a cycle, relative to those that one peer sends.

    Peers fill the nodes in the order of their indices. With eight peers on each node, the load is 8 if all groupmates
    are on other nodes, and 0 if none is.
    """
    if peers_per_node >= num_peers:
        return (0.0,)
    if peers_per_node == 1:
        return (1.0,)

    num_peers = min(num_peers, max(_MAX_PEERS, 4 * peers_per_node))
    nodes = [peer // peers_per_node for peer in range(num_peers)]
    if schedule == "local":
        num_rounds = min(cross_every * num_lasting_groups("ring", num_peers, group_size), _MAX_ROUNDS)
    else:
        num_rounds = num_lasting_groups(schedule, num_peers, group_size) or _NUM_ROUNDS

    loads = []
    for number in range(num_rounds):
        groups = groups_for_round(
            schedule, round=number, num_members=num_peers, group_size=group_size, nodes=nodes, cross_every=cross_every
        )
        load_by_node = defaultdict[int, float](float)
        for group in groups:
            for node, num_here in Counter(nodes[peer] for peer in group).items():
                remote_share = (len(group) - num_here) / max(1, len(group) - 1)  # of a member's groupmates
                load_by_node[node] += num_here * remote_share
        loads.append(max(load_by_node.values()))
    return tuple(loads)
