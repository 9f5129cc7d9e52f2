"""Predicts how well a swarm mixes and what its rounds cost."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.cli.plan.links import ddp_link_bytes, link_loads
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.mixing.bit_budget import mixed_share
from ray_gossip.mixing.ddp_time import ddp_step_s
from ray_gossip.mixing.forecast import Forecast, forecast
from ray_gossip.mixing.gradient_bits import do_four_bits_pay
from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.pace import (
    PaceChoices,
    ddp_speedup,
    is_worth_waiting,
    round_time_s,
)
from ray_gossip.swarm.codec.round_memory import (
    count_references,
    device_memory_bytes,
    download_memory_bytes,
    host_memory_bytes,
    low_rank_memory_bytes,
)

if TYPE_CHECKING:
    from ray_gossip.state.tensors.model_state import ModelState


MIN_ROUND_S = 0.001  # a round with a tiny model: `benchmarks/wire.py`
_SETTLING_TURNS, _SETTLED_TURNS = 40, 9  # simulated rounds of each group: in all, and those that count
_SAMPLES_WITH_GRADIENT_BITS = {4: 1.1, 2: 1.5}  # with Adam, relative to DDP: estimates from the loss of a small GPT
_ASSUMED_MATRICES = 64  # square ones, in a model of which only the size is known
_RESTART_S = 6.0  # until the replacement of a lost peer trains, without its download: `benchmarks/chaos.py`


def build_averaged_state(config: Config) -> ModelState:
    """Builds the config's model, and returns the state that peers average.

    Raises:
        ConfigError: the model is built by a user's loop, or the data set is missing.
    """
    if config.train.loop is not None:
        raise ConfigError(f"train.loop={config.train.loop} builds its own model: give its size with --parameters N")
    from ray_gossip import data, models  # load torch
    from ray_gossip.builtin.optimizer import build_optimizer
    from ray_gossip.builtin.trainer import build_model_state

    size = config.data.source.size
    if size is not None and config.data.is_downloadable:  # so a plan does not need the data set's files
        model = models.build(config.model, in_shape=size.in_shape, num_classes=size.num_classes, seed=config.seed)
    else:
        try:
            dataset = data.load(config.data)
        except DataError as error:
            raise ConfigError(f"{error}; or give the model's size with --parameters N") from None
        model = models.build(config.model, **dataset.shapes, seed=config.seed)
    return build_model_state(config, model, build_optimizer(config.optimizer, model)[0])


class CpuTime(NamedTuple):
    """What an all-reduce costs a peer's network process."""

    total_s: float
    serial_s: float  # the part in the data thread, which further cores cannot share
    num_threads: float  # that can work at once


@dataclass(frozen=True, kw_only=True)
class Costs:
    """Seconds of one core, or of one GPU."""

    fixed_s: float = 0.0  # of the training thread in each round, for its calls
    low_rank_s: float = 0.0  # further, for the calls of a low-rank round
    scan_s: float = 0.0  # to read and to change a parameter, whether the round sends it or not
    send_s: float = 0.0  # further, to quantize one and to apply its mean
    direction_s: float = 0.0  # further, for the three products of one direction in a low-rank round
    mean_s: float = 0.0  # of a core in any case: to average a peer's slice, for each parameter that the round sends
    byte_s: float = 0.0  # the same: to encrypt and send a byte, and to receive and decrypt one
    chunk_s: float = 0.0  # of the data thread: to send and to receive a chunk, whatever its size
    source: str = ""  # says how they were found

    def allreduce_time(self, sent_bytes: float, *, num_values: float, num_groupmates: float) -> CpuTime:
        """Returns the time to average this many parameters. `benchmarks/data_thread.py` checks it."""
        from ray_gossip.swarm.codec.slices import count_pieces, is_small_slice  # loads torch

        num_streams = 2 * max(1.0, num_groupmates)  # each groupmate gets parts and means
        slice_bytes = int(sent_bytes / num_streams)
        chunks_s = num_streams * count_pieces(slice_bytes) * self.chunk_s
        bytes_s = sent_bytes * self.byte_s
        total_s = chunks_s + bytes_s + num_values * self.mean_s
        if is_small_slice(slice_bytes):
            return CpuTime(total_s, serial_s=total_s, num_threads=1)

        # Each direction of a connection has a thread, and the data thread is one of those that read.
        num_threads = num_streams
        return CpuTime(total_s, serial_s=chunks_s + bytes_s / num_threads, num_threads=num_threads)


@dataclass(frozen=True, kw_only=True)
class Conditions:
    """The properties of the cluster and the model that a config does not contain."""

    num_peers: int  # 2 or more
    step_s: float  # duration of a local step
    bytes_per_s: float  # of a node's link, each way
    lifetime_s: float  # mean time until a peer is lost
    state_bytes: float  # size of the averaged state in float32
    peers_per_node: int = 1  # they share its link
    has_adam: bool = False  # or another optimizer whose steps get a gain
    optimizer_bytes: int = 8  # of the optimizer's state, for each parameter
    compact_optimizer_bytes: int = 2  # what a joiner downloads of them under gossip
    has_skewed_shards: bool = False
    has_gpu: bool = False
    num_cores: float = 1  # of a peer
    num_shards: int = 1  # the ranks that share the work of quantizing
    tensor_shapes: tuple[tuple[int, ...], ...] = ()  # of the parameters, if they are known
    costs: Costs = Costs()

    @property
    def num_nodes(self) -> int:
        return math.ceil(self.num_peers / self.peers_per_node)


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


def _work_s(share: float, conditions: Conditions, *, rank: int = 0) -> float:
    """Returns a peer's time to quantize and to apply a round that sends this share of the parameters."""
    costs = conditions.costs
    parameter_s = costs.scan_s + share * costs.send_s + rank * costs.direction_s
    calls_s = costs.fixed_s + (costs.low_rank_s if rank else 0.0)
    return calls_s + conditions.state_bytes / 4 / conditions.num_shards * parameter_s


def _link_loads(gossip: GossipConfig, conditions: Conditions) -> tuple[float, ...]:
    return link_loads(
        gossip.resolved_schedule,
        num_peers=conditions.num_peers,
        group_size=gossip.group_size,
        peers_per_node=conditions.peers_per_node,
        cross_every=gossip.cross_every,
    )


def _transfer_s(sent_bytes: float, cpu: CpuTime, loads: tuple[float, ...], conditions: Conditions) -> float:
    """Returns the mean duration of an all-reduce. The link and the cores work at the same time."""
    cores_s = max(cpu.serial_s, cpu.total_s / min(conditions.num_cores, cpu.num_threads))
    return fmean(max(cores_s, load * sent_bytes / conditions.bytes_per_s) for load in loads)


def _interval_steps(gossip: GossipConfig, round_s: float, conditions: Conditions) -> int:
    """Returns the local steps between two rounds, as configured or as gossip.steps=auto would choose."""
    if not gossip.has_auto_interval:
        return gossip.interval_steps_or_default
    if gossip.delay:
        return gossip.delay
    if is_worth_waiting(allreduce_s=round_s, step_s=conditions.step_s):
        return 1
    return math.ceil(round_s / conditions.step_s)


class _Round(NamedTuple):
    """A usual round of a peer."""

    bits: int
    share: float  # of the parameters
    sent_bytes: float
    transfer_s: float
    cpu: CpuTime
    rank: int  # 0 unless it is a low-rank round

    @property
    def seconds(self) -> float:
        return MIN_ROUND_S + self.transfer_s


def _assume_shapes(num_parameters: int) -> list[tuple[int, int]]:
    width = 64 * max(2, round(math.sqrt(num_parameters / _ASSUMED_MATRICES) / 64))
    return [(width, width)] * round(num_parameters / width**2)


def _simulate_rounds(
    gossip: GossipConfig,
    conditions: Conditions,
    mixing: Forecast,
    waiting_bits: int,
    *,
    compression: tuple[int, float] | None = None,
) -> _Round:
    """Returns the round on which the planner of a real peer settles, if each takes its predicted time."""
    from ray_gossip.swarm.codec.planning import RoundConditions, RoundPlanner
    from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, block_bytes  # loads torch
    from ray_gossip.swarm.codec.reference import Reference
    from ray_gossip.swarm.codec.round_result import RoundResult

    size = math.ceil(conditions.state_bytes / 4)
    num_parameters = size // 2 if gossip.average_momentum else size  # momentum is not compressed
    shapes = conditions.tensor_shapes or _assume_shapes(num_parameters)
    layout = BlockLayout(size, num_parameters, gossip.fragments, tensor_shapes=shapes)
    without_exact = gossip.model_copy(update={"exact_every": 0})
    planner = RoundPlanner(without_exact, layout)
    planner.num_axes = count_references(gossip, conditions.num_peers)
    planner.references = {axis: Reference(0) for axis in range(planner.num_axes)}
    loads = _link_loads(gossip, conditions)
    rounds, num_groups = [], max(1, planner.num_axes)
    allows_low_rank = conditions.num_shards == 1 and compression is None
    within_s = max(round_time_s(conditions.step_s), conditions.step_s * _interval_steps(gossip, 0.0, conditions) / 2)
    for number in range(_SETTLING_TURNS * num_groups):
        known = RoundConditions(
            within_s=within_s,
            waiting_bits=waiting_bits,
            has_second_moments=conditions.has_adam,
            needs_stripes=not allows_low_rank,
        )
        plan = planner.choose(number, known)
        format, rank = plan.format, plan.format.rank or 0
        bits, share = compression or (format.bits, format.share)
        message_bytes = share * num_parameters * block_bytes(bits) / BLOCK + 4 * (size - num_parameters)
        message_bytes += 2 * len(range(*format.second_moments))
        sent_bytes = mixing.part_sent * gossip.fragments * message_bytes
        cpu = conditions.costs.allreduce_time(sent_bytes, num_values=share * size, num_groupmates=mixing.num_groupmates)
        rounds.append(_Round(bits, share, sent_bytes, _transfer_s(sent_bytes, cpu, loads, conditions), cpu, rank))
        planner.end_round(RoundResult(round=number, outcome="averaged", plan=plan, allreduce_s=rounds[-1].seconds))
    settled = sorted(rounds[-_SETTLED_TURNS * num_groups :])
    return settled[len(settled) // 2]


def _choose_waiting_bits(gossip: GossipConfig, conditions: Conditions, mixing: Forecast) -> int:
    """Returns the bits of the rounds for which the peers' steps would wait, or 0."""
    num_axes = count_references(gossip, conditions.num_peers)
    if not gossip.may_wait_at_every_step:
        return 0
    if not gossip.has_auto_interval:
        return 4
    has_gain = conditions.has_adam and gossip.has_gain
    choices = PaceChoices(
        conditions.num_peers,
        gossip.group_size,
        has_gain,
        gossip.compression != "auto" or gossip.fixed_rank > 0 or not num_axes,
        conditions.has_skewed_shards,
    )
    share = 1 / gossip.fragments
    return choices.choose(
        {bits: _simulate_rounds(gossip, conditions, mixing, bits).seconds for bits in choices.waiting_bits()},
        step_s=conditions.step_s,
        work_s=_work_s(share, conditions),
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
    state_bytes, is_cpu = conditions.state_bytes, not conditions.has_gpu
    num_bytes = host_memory_bytes(
        gossip, state_bytes, num_peers=conditions.num_peers, is_cpu=is_cpu, has_adam=conditions.has_adam
    )
    num_bytes += download_memory_bytes(state_bytes, optimizer_bytes=_downloaded_optimizer_bytes(gossip, conditions))
    return num_bytes + int(state_bytes) * (conditions.num_shards > 1)  # a copy of the model


def _predict_gradients(gossip: GossipConfig, conditions: Conditions, *, bits: int | None) -> Prediction:
    """Such a round costs as much as one of weights in a single group, for which every step waits."""

    def predict_with(bits: int) -> Prediction:
        waiting = GossipConfig(steps=1, delay=0, schedule="all", compression="8bit" if bits < 32 else "none")
        without_losses = replace(conditions, has_adam=False, lifetime_s=math.inf)
        return predict(waiting, conditions.num_peers, without_losses, compression=(bits, 1.0))

    is_auto = gossip.compression == "auto"
    found = predict_with(bits or (8 if is_auto else gossip.bits))
    if is_auto and bits is None and not conditions.has_adam:
        fewer = predict_with(4)
        if do_four_bits_pay(compute_s=conditions.step_s, eight_bits_s=found.round_s, four_bits_s=fewer.round_s):
            found = fewer

    download_s = _download_s(gossip, conditions)
    idle_s = _RESTART_S + conditions.num_peers * download_s  # of all peers together: they wait for each download

    samples = _SAMPLES_WITH_GRADIENT_BITS.get(found.bits, 1.0) if conditions.has_adam else 1.0
    return replace(
        found,
        average="gradients",
        distance=(0.0, 0.0),
        rounds_lost=0.0,  # they are repeated
        host_bytes=_host_bytes(gossip, conditions),
        replacement_s=_RESTART_S + download_s,
        steps_kept=found.steps_kept / (1 + idle_s / conditions.lifetime_s),
        samples_to_loss=samples,
        time_to_loss=found.time_to_loss * samples / found.samples_to_loss,
        speedup=found.speedup * found.samples_to_loss / samples,
    )


def predict(
    gossip: GossipConfig, group_size: int, conditions: Conditions, *, compression: tuple[int, float] | None = None
) -> Prediction:
    """Returns the prediction for these settings, with `group_size` in place of `gossip.group_size`.

    Args:
        compression: the bits and the fragment share, if a run has shown them.
    """
    if gossip.averages_gradients:
        return _predict_gradients(gossip, conditions, bits=compression[0] if compression else None)

    outer = None
    if gossip.outer != "none":
        nesterov = gossip.outer == "nesterov"
        outer = partial(OuterMomentum, lr=gossip.outer_lr, momentum=gossip.outer_momentum, nesterov=nesterov)
    forecast_mixing = partial(
        forecast,
        schedule=gossip.resolved_schedule,
        num_peers=conditions.num_peers,
        group_size=group_size,
        peers_per_node=conditions.peers_per_node,
        cross_every=gossip.cross_every,
        alpha=gossip.alpha,
        outer=outer,
    )
    mixing = forecast_mixing(fragments=gossip.fragments)
    resized = gossip.model_copy(update={"group_size": group_size})
    num_references = count_references(resized, conditions.num_peers)
    waiting_bits = _choose_waiting_bits(resized, conditions, mixing)
    usual = _simulate_rounds(resized, conditions, mixing, waiting_bits, compression=compression)
    bits, share, sent_bytes, moving_s, cpu, rank = usual
    mixed = mixed_share(share, is_low_rank=rank > 0)
    if (num_fragments := round(1 / mixed)) != gossip.fragments:
        mixing = forecast_mixing(fragments=num_fragments)
    step_s, work_s = conditions.step_s, _work_s(share, conditions, rank=rank)
    round_s = usual.seconds
    between_s = gossip.seconds or _interval_steps(gossip, round_s, conditions) * step_s
    # Local steps wait for a late round. On CPUs they also lose the time that the all-reduce takes on their cores.
    stolen_s = 0.0 if conditions.has_gpu else cpu.total_s / conditions.num_cores
    hidden_s = between_s if gossip.delay is None else gossip.delay * step_s
    blocked_s = work_s + (max(stolen_s, round_s - hidden_s) if hidden_s else round_s)
    if waiting_bits:
        between_s, blocked_s = step_s, work_s + round_s
    interval_s = between_s + blocked_s
    if gossip.seconds:  # the interval includes the round
        interval_s = max(gossip.seconds, work_s + round_s + (0.0 if hidden_s else step_s))
        between_s = max(step_s, interval_s - blocked_s)
    steps = between_s / step_s
    choices = PaceChoices(
        conditions.num_peers, round(mixing.num_groupmates) + 1, conditions.has_adam, has_fixed_bits=False
    )
    samples = choices.samples_if_late(steps / share)
    if rank or bits == 2:  # these keep the gain
        samples = choices.samples_if_late(steps, mixed_share=mixed)
    if waiting_bits and not rank:
        # The rule gives eight bits an advantage over four, but no width learns faster than DDP.
        samples = max(1.0, choices.samples_if_waiting(2 if bits == 2 else waiting_bits))
    num_peers, state_bytes = conditions.num_peers, conditions.state_bytes
    loads = _link_loads(resized, conditions)
    ddp_bytes = ddp_link_bytes(state_bytes, num_nodes=conditions.num_nodes)
    ddp_s = ddp_step_s(
        step_s, gradient_bytes=state_bytes, num_nodes=conditions.num_nodes, bytes_per_s=conditions.bytes_per_s
    )
    ddp_steps_kept = step_s / ddp_s

    # A joiner also replays the answers since its download began, which doubles the time if rounds fill the link.
    link_bytes = fmean(loads) * sent_bytes
    busy_share = min(1.0, link_bytes / conditions.bytes_per_s / interval_s)
    replacement_s = _RESTART_S + (1 + busy_share) * _download_s(resized, conditions)

    return Prediction(
        num_peers=num_peers,
        schedule="own groups" if gossip.groups else gossip.schedule,
        group_size=group_size,
        mixing=mixing,
        bits=bits,
        fragment_share=share,
        low_rank=rank or None,
        is_waiting=waiting_bits > 0,
        num_references=num_references,
        sent_bytes=sent_bytes,
        link_bytes=link_bytes,
        ddp_link_bytes=ddp_bytes,
        work_s=work_s,
        round_s=round_s,
        is_link_bound=moving_s <= max(loads) * sent_bytes / conditions.bytes_per_s,
        cpu_s=cpu.total_s,
        serial_s=cpu.serial_s,
        interval_s=interval_s,
        steps_between=steps,
        distance=(mixing.fresh.distance * math.sqrt(steps), mixing.lasting.distance * steps),
        steps_kept=between_s / interval_s / (1 + replacement_s / conditions.lifetime_s),
        ddp_steps_kept=ddp_steps_kept,
        samples_to_loss=samples,
        time_to_loss=samples * ddp_steps_kept * interval_s / between_s,
        speedup=ddp_speedup(num_peers) / samples * between_s / interval_s,
        rounds_lost=mixing.num_groupmates * round_s / interval_s,
        replacement_s=replacement_s,
        host_bytes=_host_bytes(resized, conditions),
        gpu_bytes=_gpu_bytes(resized, conditions, is_low_rank=rank > 0),
    )
