"""Predicts how well a swarm mixes, and how fast it reaches a given loss."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial

from ray_gossip.cli.plan.conditions import Conditions
from ray_gossip.cli.plan.costs import Costs
from ray_gossip.cli.plan.links import ddp_link_bytes
from ray_gossip.cli.plan.rounds import Pace, RoundSimulator
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.mixing.ddp_time import ddp_step_s
from ray_gossip.mixing.forecast import Forecast, forecast
from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.pace import PaceChoices, ddp_speedup
from ray_gossip.swarm.codec.round_memory import (
    count_references,
    device_memory_bytes,
    download_memory_bytes,
    host_memory_bytes,
    low_rank_memory_bytes,
)

_SAMPLES_WITH_GRADIENT_BITS = {4: 1.1, 2: 1.5}  # with Adam, relative to DDP: estimates from the loss of a small GPT
_RESTART_S = 6.0  # until the replacement of a lost peer trains, without its download: `benchmarks/chaos.py`


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The prediction for one group size."""

    num_peers: int
    average: str = "weights"
    schedule: str
    group_size: int
    mixing: Forecast
    bits: int  # for each parameter that is sent
    fragment_share: float  # of the parameters that a round sends, 0..1
    low_rank: int | None = None  # the rank of a low-rank round
    is_waiting: bool  # every step waits for its round
    num_references: int  # that a peer can keep, one for each group in which it meets again and again
    num_stages: int = 1  # the all-reduces of a round; `--json` prints it
    sent_bytes: float  # by a peer in a round
    link_bytes: float  # that leave the busiest node in a round, on average
    ddp_link_bytes: float  # that leave a node in a step of DDP
    work_s: float  # for which quantizing and applying a round interrupt the local steps
    round_s: float  # once a group has met
    is_link_bound: bool  # otherwise the peer's cores limit that
    cpu_s: float  # of an all-reduce, in all threads of a peer
    serial_s: float  # the part of it that further cores cannot share
    interval_s: float  # between the starts of two rounds
    steps_between: float  # local steps
    distance: tuple[float, float]  # between peers before a round, in step lengths, for similar and dissimilar data
    steps_kept: float  # throughput relative to a swarm that neither averages nor loses peers
    ddp_steps_kept: float  # the same for DDP on these links, if no peer is lost
    samples_to_loss: float  # relative to DDP
    time_to_loss: float  # the same
    speedup: float  # the time of one peer alone over that of the swarm
    rounds_lost: float  # rounds that a lost peer costs its groupmates
    replacement_s: float  # until the replacement of a lost peer has caught up
    host_bytes: int  # that a peer needs for averaging, at most
    gpu_bytes: int  # the same on its first GPU


def predict(
    config: Config,
    gossip: GossipConfig,
    group_size: int,
    conditions: Conditions,
    *,
    costs: Costs,
    compression: tuple[int, float] | None = None,
) -> Prediction:
    """Returns the prediction for a config, with `gossip` and `group_size` in place of its own.

    Args:
        compression: the bits and the fragment share, if a run has shown them.
    """
    if gossip.averages_gradients:
        return _predict_gradients(gossip, conditions, costs)

    gossip = gossip.model_copy(update={"group_size": group_size})
    mixing = _forecast_mixing(gossip, conditions, fragments=gossip.fragments)
    simulator = RoundSimulator(gossip, conditions, costs, mixing)
    pace = simulator.settle_weights(config, compression=compression)

    num_fragments = round(1 / pace.round.format.mixed_share)
    if num_fragments != gossip.fragments:
        mixing = _forecast_mixing(gossip, conditions, fragments=num_fragments)

    # A joiner also replays the answers since its download began, which doubles the time if rounds fill the link.
    busy_share = min(1.0, pace.round.link_bytes / conditions.bytes_per_s / pace.interval_s)
    replacement_s = _RESTART_S + (1 + busy_share) * _download_s(gossip, conditions)

    samples = _samples_to_loss(pace, mixing, conditions)
    return _build_prediction(
        gossip, conditions, mixing, pace, samples=samples, replacement_s=replacement_s, idle_s=replacement_s
    )


def _predict_gradients(gossip: GossipConfig, conditions: Conditions, costs: Costs) -> Prediction:
    """Such rounds use the links as one group does, and every step waits for them."""
    one_group = GossipConfig(schedule="all").model_copy(update={"group_size": conditions.num_peers})
    mixing = _forecast_mixing(one_group, conditions, fragments=1)
    pace = RoundSimulator(one_group, conditions, costs, mixing).settle_gradients(gossip)

    samples = 1.0
    if conditions.has_adam:
        samples = _SAMPLES_WITH_GRADIENT_BITS.get(pace.round.format.bits, 1.0)

    download_s = _download_s(gossip, conditions)
    idle_s = _RESTART_S + conditions.num_peers * download_s  # all peers wait for each download
    found = _build_prediction(
        gossip, conditions, mixing, pace, samples=samples, replacement_s=_RESTART_S + download_s, idle_s=idle_s
    )
    return replace(
        found,
        average="gradients",
        schedule="all",
        group_size=conditions.num_peers,
        distance=(0.0, 0.0),
        rounds_lost=0.0,  # they are repeated
    )


def _forecast_mixing(gossip: GossipConfig, conditions: Conditions, *, fragments: int) -> Forecast:
    outer = None
    if gossip.outer != "none":
        nesterov = gossip.outer == "nesterov"
        outer = partial(OuterMomentum, lr=gossip.outer_lr, momentum=gossip.outer_momentum, nesterov=nesterov)

    return forecast(
        schedule=gossip.resolved_schedule,
        num_peers=conditions.num_peers,
        group_size=gossip.group_size,
        peers_per_node=conditions.peers_per_node,
        cross_every=gossip.cross_every,
        alpha=gossip.alpha,
        outer=outer,
        fragments=fragments,
    )


def _samples_to_loss(pace: Pace, mixing: Forecast, conditions: Conditions) -> float:
    """Returns the samples that reach a given loss, relative to DDP."""
    format = pace.round.format
    group_size = round(mixing.num_groupmates) + 1
    choices = PaceChoices(conditions.num_peers, group_size, conditions.has_adam, has_fixed_bits=False)

    if pace.is_waiting and format.share == 1 and not format.is_low_rank:
        # The rule gives eight bits an advantage over four, but no width learns faster than DDP.
        return max(1.0, choices.samples_if_waiting(format.bits))
    if format.is_low_rank or format.bits == 2:  # these keep the gain
        return choices.samples_if_late(pace.num_steps, mixed_share=format.mixed_share)
    return choices.samples_if_late(pace.num_steps / format.share)


def _build_prediction(
    gossip: GossipConfig,
    conditions: Conditions,
    mixing: Forecast,
    pace: Pace,
    *,
    samples: float,
    replacement_s: float,
    idle_s: float,
) -> Prediction:
    """Adds the comparison with DDP, and the memory. `idle_s` is the training that all peers lose with one of them."""
    usual = pace.round
    num_steps = pace.num_steps
    steps_kept = num_steps * conditions.step_s / pace.interval_s

    ddp_s = ddp_step_s(
        conditions.step_s,
        gradient_bytes=conditions.state_bytes,
        num_nodes=conditions.num_nodes,
        bytes_per_s=conditions.bytes_per_s,
    )
    ddp_steps_kept = conditions.step_s / ddp_s

    return Prediction(
        num_peers=conditions.num_peers,
        schedule="own groups" if gossip.groups else gossip.schedule,
        group_size=gossip.group_size,
        mixing=mixing,
        bits=usual.format.bits,
        fragment_share=usual.format.share,
        low_rank=usual.format.rank,
        is_waiting=pace.is_waiting,
        num_references=count_references(gossip, conditions.num_peers),
        sent_bytes=usual.sent_bytes,
        link_bytes=usual.link_bytes,
        ddp_link_bytes=ddp_link_bytes(conditions.state_bytes, num_nodes=conditions.num_nodes),
        work_s=pace.work_s,
        round_s=usual.seconds,
        is_link_bound=usual.is_link_bound,
        cpu_s=usual.cpu_s,
        serial_s=usual.serial_s,
        interval_s=pace.interval_s,
        steps_between=num_steps,
        distance=(mixing.fresh.distance * math.sqrt(num_steps), mixing.lasting.distance * num_steps),
        steps_kept=steps_kept / (1 + idle_s / conditions.lifetime_s),
        ddp_steps_kept=ddp_steps_kept,
        samples_to_loss=samples,
        time_to_loss=samples * ddp_steps_kept / steps_kept,
        speedup=ddp_speedup(conditions.num_peers) / samples * steps_kept,
        rounds_lost=mixing.num_groupmates * usual.seconds / pace.interval_s,
        replacement_s=replacement_s,
        host_bytes=_host_bytes(gossip, conditions),
        gpu_bytes=_gpu_bytes(gossip, conditions, is_low_rank=usual.format.is_low_rank),
    )


def _download_s(gossip: GossipConfig, conditions: Conditions) -> float:
    """Returns how long a joiner's download takes on an idle link."""
    if conditions.num_nodes == 1:
        return 0.0

    num_models = max(1, count_references(gossip, conditions.num_peers))
    num_bytes = num_models * conditions.state_bytes + _downloaded_optimizer_bytes(gossip, conditions)
    return num_bytes / conditions.bytes_per_s


def _downloaded_optimizer_bytes(gossip: GossipConfig, conditions: Conditions) -> float:
    num_parameters = conditions.state_bytes / (8 if gossip.average_momentum else 4)
    is_whole = gossip.averages_gradients or not count_references(gossip, conditions.num_peers)
    return num_parameters * (conditions.optimizer_bytes if is_whole else conditions.compact_optimizer_bytes)


def _gpu_bytes(gossip: GossipConfig, conditions: Conditions, *, is_low_rank: bool) -> int:
    if not conditions.has_gpu:
        return 0
    shard_bytes = conditions.state_bytes / conditions.num_shards
    num_bytes = device_memory_bytes(
        gossip,
        shard_bytes,
        num_peers=conditions.num_peers,
        has_adam=conditions.has_adam,
        is_sharded=conditions.num_shards > 1,
    )
    return num_bytes + (low_rank_memory_bytes(shard_bytes) if is_low_rank else 0)


def _host_bytes(gossip: GossipConfig, conditions: Conditions) -> int:
    state_bytes = conditions.state_bytes
    is_cpu = not conditions.has_gpu
    num_bytes = host_memory_bytes(
        gossip, state_bytes, num_peers=conditions.num_peers, is_cpu=is_cpu, has_adam=conditions.has_adam
    )
    num_bytes += download_memory_bytes(state_bytes, optimizer_bytes=_downloaded_optimizer_bytes(gossip, conditions))
    if conditions.num_shards > 1:
        num_bytes += int(state_bytes)  # a copy of the model
    return num_bytes
