"""Advises one peer for each node where several peers share a node's link, in a run and in `ray-gossip plan`.

The ranks of one peer reduce their gradients within the node, so its link carries one message and not one for each GPU.
"""

from __future__ import annotations

from collections import Counter

from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice, Record, RoundReport
from ray_gossip.telemetry.state.swarm_state import SwarmState

_MAX_RANKS = 64  # the config's limit
_REPORTS_PER_PEER = 20  # for one decision, so that the first rounds or a short stall do not decide
_COSTLY_SHARE = 0.2  # of the time between two rounds
_MIN_COSTLY_ROUNDS = 1 / 3  # of all; on a grid, every second round may stay within the nodes


def can_merge_peers(config: Config, *, num_peers: int, peers_per_node: int) -> bool:
    """Returns whether the peers of each node can become the ranks of one peer, in a swarm that still has several."""
    if config.gossip.groups:  # they name each of the present peers
        return False
    num_nodes, num_left = divmod(num_peers, peers_per_node)
    if peers_per_node == 1 or num_left or num_nodes < config.gossip.resolved_min_group_size:
        return False
    has_gpu_for_each_rank = config.swarm.gpus_per_peer in (0, config.processes_per_peer)  # NCCL needs that
    return has_gpu_for_each_rank and config.processes_per_peer * peers_per_node <= _MAX_RANKS


def peer_per_node_advice(config: Config, *, num_nodes: int, peers_per_node: int) -> str:
    """Returns the overrides that train on the same processors with one peer for each node."""
    swarm = config.swarm
    overrides = [f"swarm.num_peers={num_nodes}"]
    if swarm.min_peers is not None:
        overrides.append(f"swarm.min_peers={min(num_nodes, max(1, swarm.min_peers // peers_per_node))}")
    if swarm.gpus_per_peer:
        overrides.append(f"swarm.gpus_per_peer={swarm.gpus_per_peer * peers_per_node:g}")
    if swarm.processes_per_peer or not swarm.gpus_per_peer:
        overrides.append(f"swarm.processes_per_peer={config.processes_per_peer * peers_per_node}")
    overrides.append(f"swarm.cpus_per_peer={swarm.cpus_per_peer * peers_per_node:g}")
    if config.gossip.schedule == "local":
        overrides.append("gossip.schedule=grid")

    advice = f"set {' '.join(overrides)}"
    if config.train.loop is not None and config.processes_per_peer == 1:
        advice += ", and pass a DistributedDataParallel model to join"
    return advice


class SharedLinkTracker:
    """Says once that one peer for each node would pay: peers with GPUs share their nodes, and all-reduces take long."""

    def __init__(self, state: SwarmState, config: Config) -> None:
        self._state = state
        self._config = config
        self._is_watching = config.engine == "gossip" and config.swarm.gpus_per_peer >= 1
        self._previous: dict[int, tuple[int, float]] = {}  # by peer index: the round and the time of its last report
        self._are_costly: list[bool] = []  # for each report since the last decision

    def observe(self, record: Record) -> list[Notice]:
        """Returns the advice, if this record decides for it. The state must have folded the record."""
        if not (self._is_watching and isinstance(record, RoundReport)):
            return []
        self._count(record)
        if len(self._are_costly) < _REPORTS_PER_PEER * self._config.swarm.num_peers:
            return []

        is_costly = sum(self._are_costly) >= _MIN_COSTLY_ROUNDS * len(self._are_costly)
        self._are_costly.clear()
        return self._advise() if is_costly else []

    def _count(self, report: RoundReport) -> None:
        previous_round, previous_time = self._previous.get(report.peer_index, (report.round, 0.0))
        self._previous[report.peer_index] = (report.round, report.wall_time)
        if report.outcome != "averaged" or report.round <= previous_round:
            return

        # With gossip.steps=auto, a long all-reduce costs either time or, through a late mean, accuracy.
        cost_s = report.allreduce_s
        if not self._config.gossip.has_auto_interval:
            cost_s = min(cost_s, report.blocked_s)
        interval_s = (report.wall_time - previous_time) / (report.round - previous_round)
        self._are_costly.append(cost_s > _COSTLY_SHARE * interval_s)

    def _advise(self) -> list[Notice]:
        peers = [self._state.peers[index] for index in self._state.initial_peers]
        nodes = Counter(peer.started.node for peer in peers if peer.started)
        per_node = max(nodes.values(), default=1)
        are_nodes_equal = len(peers) == per_node * len(nodes)
        if not (are_nodes_equal and can_merge_peers(self._config, num_peers=len(peers), peers_per_node=per_node)):
            return []

        self._is_watching = False
        advice = peer_per_node_advice(self._config, num_nodes=len(nodes), peers_per_node=per_node)
        problem = f"all-reduces take long, and {per_node} peers share each node's link"
        return [Notice.create(f"{problem}; one peer for each node would send less: {advice}", code="shared_link")]
