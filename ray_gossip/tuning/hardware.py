"""Where and when a trial ran, and whether the times of several trials can be compared."""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from ray_gossip.config.schema import Config
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.text import format_count


class NodeUse(NamedTuple):
    """What a trial has used of one node."""

    node: str
    kind: str  # its GPU, or else its processor
    num_cores: int
    num_processes: int  # that train
    shares_gpus: bool
    began_at: float  # Unix time
    ended_at: float


def encode_node_uses(state: SwarmState, config: Config) -> str:
    """Returns a running trial's use of each node as one text, because a result for Tune holds only scalars."""
    peers = [peer.started for peer in state.live_peers() if peer.started]
    num_peers = Counter(each.node for each in peers)
    now = round(time.time(), 1)

    uses = []
    for node, peer in {each.node: each for each in peers}.items():
        use = NodeUse(
            node=node,
            kind=peer.device_model,
            num_cores=peer.num_cores,
            num_processes=num_peers[node] * config.processes_per_peer,
            shares_gpus=0 < config.swarm.gpus_per_peer < 1,
            began_at=round(state.first_step_time or now, 1),
            ended_at=now,
        )
        uses.append(use)
    return json.dumps(uses)


def decode_node_uses(text: str) -> tuple[NodeUse, ...]:
    return tuple(map(NodeUse._make, json.loads(text)))


def timing_doubts(trials: Sequence[Sequence[NodeUse]], *, compared: Sequence[Sequence[NodeUse]]) -> list[str]:
    """Returns a sentence for each reason to doubt the times of a sweep.

    Args:
        trials: all, because any of them takes cores from the others.
        compared: those whose times are measured and not calculated.
    """
    doubts = []
    uses = [use for trial in trials for use in trial]
    if shared := _shared_between_trials(uses):
        doubts.append(f"the times are not comparable, because trials shared the {shared}; set tune.max_concurrent=1")

    kinds = {" with ".join(sorted({use.kind for use in trial})) for trial in compared if trial}
    if len(kinds) > 1:
        doubts.append(
            f"the times are not comparable, because trials ran on unlike nodes ({'; '.join(sorted(kinds))}); choose "
            "one kind with swarm.accelerator_type or swarm.resources_per_peer"
        )
    return doubts


def _shared_between_trials(uses: Sequence[NodeUse]) -> str:
    """Returns what trials have used at the same time, such as `2 cores of node a`, or ""."""
    running = defaultdict[str, list[NodeUse]](list)
    for use in sorted(uses, key=lambda each: each.began_at):
        others = [each for each in running[use.node] if each.ended_at > use.began_at]
        running[use.node] = [*others, use]
        if others and sum(each.num_processes for each in running[use.node]) > use.num_cores:
            return f"{format_count(use.num_cores, 'core')} of node {use.node}"
        if others and use.shares_gpus:
            return f"GPUs of node {use.node}"
    return ""
