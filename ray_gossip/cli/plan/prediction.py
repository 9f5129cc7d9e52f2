"""Predicts how well a swarm mixes and what its rounds cost."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from ray_gossip.cli.plan.costs import Costs, measure_costs
from ray_gossip.codec.round_memory import count_references, device_memory_bytes, host_memory_bytes
from ray_gossip.config import Config, GossipConfig
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.mixing import Forecast, OuterMomentum, forecast
from ray_gossip.mixing.bit_budget import BIT_WIDTHS, ENOUGH_BITS, MAX_STRIPES, STEP_SHARE, choose_bits, min_bits
from ray_gossip.mixing.pace import WAITING_BITS, auto_interval, choose_waiting_bits, samples_if_late, samples_if_waiting
from ray_gossip.mixing.rescaling import NORMALIZING_OPTIMIZERS

# Input shape and number of classes, so that a plan does not need the data set's files.
PUBLISHED = {"cifar10": ((3, 32, 32), 10), "tiny_imagenet": ((3, 64, 64), 200)}

MIN_ROUND_S = 0.01  # a round with a tiny model: `benchmarks/wire.py`
_GRID_SAMPLES = 1.3  # that rescaled rounds on a grid need, relative to DDP: sixteen peers in groups of four
_BACKWARD_SHARE = 2 / 3  # of a step, during which DDP's all-reduce runs
_SCALE_BITS = 16 / 64  # for each parameter of a quantized block
_MOMENT_SHARE = 0.2  # that Adam's second moments add to a round of four bits or fewer
_REPLACEMENT_S = 6.0  # until the replacement of a lost peer trains: `benchmarks/chaos.py`

_TransferTime = Callable[[float, float], float]  # from the bytes that a peer sends, and their share of the parameters


def averaged_state_bytes(config: Config) -> int:
    """Builds the config's model, and returns the size of the state that peers average.

    Raises:
        ConfigError: the model is built by a user's loop, or the data set is missing.
    """
    if config.train.loop is not None:
        raise ConfigError(f"train.loop={config.train.loop} builds its own model: give its size with --parameters N")
    from ray_gossip import data, models  # load torch
    from ray_gossip.training.optimizer import build_optimizer
    from ray_gossip.training.trainer import build_model_state

    if config.data.factory is None and config.data.name in PUBLISHED:
        in_shape, num_classes = PUBLISHED[config.data.name]
        model = models.build(config.model, in_shape=in_shape, num_classes=num_classes, seed=config.seed)
    else:
        try:
            dataset = data.load(config.data)
        except DataError as error:
            raise ConfigError(f"{error}; or give the model's size with --parameters N") from None
        model = models.build(config.model, **dataset.shapes, seed=config.seed)
    return 4 * build_model_state(config, model, build_optimizer(config.optimizer, model)[0]).size


def assumes_adam(config: Config) -> bool:
    """Returns whether rounds can rescale the optimizer's updates. One that the user's code builds counts as Adam."""
    return config.train.loop is not None or config.optimizer.name in (None, *NORMALIZING_OPTIMIZERS)


@dataclass(frozen=True, kw_only=True)
class Conditions:
    """The properties of the cluster and the model that a config does not contain."""

    num_peers: int  # 2 or more
    step_s: float  # duration of a local step
    bytes_per_s: float  # of a peer's link, each way
    lifetime_s: float  # mean time until a peer is lost
    state_bytes: float  # size of the averaged state in float32
    peers_per_node: int = 8  # for the schedule `local`
    has_adam: bool = False  # or another optimizer whose updates rounds rescale
    has_gpu: bool = False
    num_cores: float = 1  # of a peer
    num_shards: int = 1  # the ranks that share the work of quantizing
    costs: Costs = Costs()  # noqa: RUF009 - it is frozen


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The prediction for one group size."""

    schedule: str
    group_size: int
    mixing: Forecast
    bits: int  # for each parameter that is sent
    fragment_share: float  # of the parameters that a round sends, 0..1
    is_waiting: bool  # every step waits for its round
    num_references: int  # that a peer can keep, one for each group in which it meets again and again
    num_stages: int  # the all-reduces of a round
    sent_bytes: float  # by a peer in a round
    work_s: float  # for which quantizing and applying a round interrupt the local steps
    round_s: float  # once a group has met
    is_link_bound: bool  # otherwise the peer's cores or its GPU limit that
    interval_s: float  # between the starts of two rounds
    steps_between: float  # local steps
    distance: tuple[float, float]  # between peers before a round, in step lengths, for similar and dissimilar data
    steps_kept: float  # throughput relative to a swarm that neither averages nor loses peers
    ddp_steps_kept: float  # the same for DDP on these links, if no peer is lost
    samples_to_loss: float  # relative to DDP
    time_to_loss: float  # the same
    rounds_lost: float  # rounds that a lost peer costs its groupmates
    host_bytes: int  # that a peer needs for averaging, at most
    gpu_bytes: int  # the same on its first GPU


def _work_s(share: float, conditions: Conditions) -> float:
    """Returns a peer's time to quantize and to apply a round that sends this share of the parameters."""
    costs = conditions.costs
    return conditions.state_bytes / 4 / conditions.num_shards * (costs.scan_s + share * costs.send_s)


def _network_cpu_s(sent_bytes: float, share: float, conditions: Conditions) -> float:
    """Returns the CPU time of an all-reduce. With a GPU, that averages the slice."""
    mean_s = 0.0 if conditions.has_gpu else share * conditions.state_bytes / 4 * conditions.costs.mean_s
    return sent_bytes * conditions.costs.byte_s + mean_s


def _transfer_s(sent_bytes: float, share: float, conditions: Conditions, *, num_groupmates: float) -> float:
    """The link, the cores and the GPU work at the same time. A groupmate has a thread for each direction."""
    num_threads = min(conditions.num_cores, 2 * max(1.0, num_groupmates))
    gpu_s = conditions.has_gpu * share * conditions.state_bytes / 4 * conditions.costs.mean_s
    return max(sent_bytes / conditions.bytes_per_s, _network_cpu_s(sent_bytes, share, conditions) / num_threads, gpu_s)


def _interval_steps(gossip: GossipConfig, round_s: float, share: float, conditions: Conditions) -> int:
    """Returns the local steps between two rounds, as configured or as gossip.steps=auto would choose."""
    if not gossip.has_auto_interval:
        return gossip.interval_steps_or_default
    wanted = auto_interval(step_s=conditions.step_s, work_s=_work_s(share, conditions))
    return max(wanted, math.ceil(round_s / conditions.step_s))


def _choose_compression(
    gossip: GossipConfig, conditions: Conditions, *, whole_bytes: float, transfer_s: _TransferTime, is_lasting: bool
) -> tuple[int, float]:
    """Returns the bits and the fragment share on which rounds settle, if one of 32 bits sends `whole_bytes`."""
    if not gossip.is_quantized or (gossip.compression != "auto" and is_lasting):
        return gossip.bits, 1 / gossip.fragments
    fewest = min_bits(is_lasting=is_lasting, has_reference=True)
    if gossip.compression != "auto":
        return choose_bits(gossip.bits / gossip.fragments, fewest=fewest)
    share = 1.0
    for _ in range(8):  # a smaller fragment is less work, so rounds come sooner, and have less time
        target_s = conditions.step_s * max(1, _interval_steps(gossip, 0.0, share, conditions) / 2)
        left_s = STEP_SHARE * target_s - MIN_ROUND_S
        widths = (bits for bits in BIT_WIDTHS if fewest <= bits <= ENOUGH_BITS)
        whole_s = {bits: transfer_s(whole_bytes * _bits_with_scale(bits) / 32, 1.0) for bits in (*widths, fewest)}
        bits = max((bits for bits, seconds in whole_s.items() if seconds <= left_s), default=fewest)
        # A fragment below the fixed cost would hardly be faster.
        share = min(1.0, max(1 / MAX_STRIPES, max(left_s, MIN_ROUND_S) / whole_s[bits]))
    return bits, share


def _bits_with_scale(bits: int) -> float:
    return min(32, bits + _SCALE_BITS)


def _sent_bits(gossip: GossipConfig, bits: int, conditions: Conditions, *, is_waiting: bool) -> float:
    """Returns all that an all-reduce sends for each parameter of its fragment."""
    if gossip.average_momentum:  # momentum is half of the state, and is not compressed
        return (_bits_with_scale(bits) + 32) / 2
    wants_moments = is_waiting if gossip.average_second_moments is None else gossip.average_second_moments
    has_moments = wants_moments and conditions.has_adam and gossip.is_quantized
    return _bits_with_scale(bits) + has_moments * _MOMENT_SHARE * min(bits, ENOUGH_BITS)


def _choose_waiting(
    gossip: GossipConfig, conditions: Conditions, *, whole_bytes: float, transfer_s: _TransferTime
) -> tuple[int, int]:
    """Returns the bits of a round for which every step waits, or 0, and the number of its all-reduces."""
    num_axes = count_references(gossip, conditions.num_peers)
    is_rescaled = conditions.has_adam and not gossip.rescale_obstacle and num_axes > 0
    num_stages = num_axes if is_rescaled else 1
    widths: Sequence[int] = [gossip.bits]
    if gossip.is_quantized and gossip.compression == "auto":
        widths = WAITING_BITS if num_axes else [min_bits(is_lasting=False, has_reference=True)]
    if not gossip.has_auto_interval:
        return (gossip.bits, num_stages) if gossip.may_wait_at_every_step else (0, 1)
    num_bytes = {bits: whole_bytes * _sent_bits(gossip, bits, conditions, is_waiting=True) / 32 for bits in widths}
    share = 1 / gossip.fragments
    bits = choose_waiting_bits(
        {bits: num_stages * (MIN_ROUND_S + transfer_s(share * num_bytes[bits], share)) for bits in widths},
        step_s=conditions.step_s,
        work_s=_work_s(share, conditions),
        interval=_interval_steps(gossip, 0.0, share, conditions),
        num_peers=conditions.num_peers,
        is_rescaled=is_rescaled,
    )
    return bits, num_stages if bits else 1


def _samples_of_waiting_over_ddp(gossip: GossipConfig, conditions: Conditions) -> float:
    """Returns the samples that steps which wait for four bits need for a given loss, relative to DDP."""
    num_axes, late = (
        count_references(gossip, conditions.num_peers),
        partial(samples_if_late, num_peers=conditions.num_peers),
    )
    if conditions.has_adam and (gossip.rescale_obstacle or not num_axes):
        return late(1, is_rescaled=True) / late(1, is_rescaled=False)
    return _GRID_SAMPLES if conditions.has_adam and num_axes > 1 else 1.0


def describe_peer(config: Config, conditions: Conditions, *, is_sharded: bool = False) -> Conditions:
    """Returns the conditions with what the config says about a peer, and with the costs of its rounds.

    Raises:
        ConfigError: a sharded peer would have one rank.
    """
    if is_sharded and config.processes_per_peer == 1:
        raise ConfigError("--sharded needs several ranks: set swarm.gpus_per_peer, or swarm.processes_per_peer")
    has_gpu = config.swarm.gpus_per_peer > 0
    return replace(
        conditions,
        has_adam=assumes_adam(config),
        has_gpu=has_gpu,
        num_cores=max(1, config.swarm.cpus_per_peer),
        num_shards=config.processes_per_peer if is_sharded else 1,
        costs=measure_costs(config.gossip, has_gpu=has_gpu),
    )


def predict(
    gossip: GossipConfig, group_size: int, conditions: Conditions, *, compression: tuple[int, float] | None = None
) -> Prediction:
    """Returns the prediction for these settings, with `group_size` in place of `gossip.group_size`.

    Args:
        compression: the bits and the fragment share, if a run has shown them.
    """
    outer = None
    if gossip.outer != "none":
        nesterov = gossip.outer == "nesterov"
        outer = partial(OuterMomentum, lr=gossip.outer_lr, momentum=gossip.outer_momentum, nesterov=nesterov)
    forecast_mixing = partial(
        forecast,
        schedule=gossip.schedule,
        num_peers=conditions.num_peers,
        group_size=group_size,
        peers_per_node=conditions.peers_per_node,
        cross_every=gossip.cross_every,
        alpha=gossip.alpha,
        outer=outer,
    )
    mixing = forecast_mixing(fragments=gossip.fragments)
    whole_bytes = mixing.part_sent * gossip.fragments * conditions.state_bytes
    resized = gossip.model_copy(update={"group_size": group_size})
    num_references = count_references(resized, conditions.num_peers)
    transfer_s = partial(_transfer_s, conditions=conditions, num_groupmates=mixing.num_groupmates)
    bits, share = compression or _choose_compression(
        gossip, conditions, whole_bytes=whole_bytes, transfer_s=transfer_s, is_lasting=num_references > 0
    )
    waiting_bits, num_stages = _choose_waiting(resized, conditions, whole_bytes=whole_bytes, transfer_s=transfer_s)
    if waiting_bits and compression is None and gossip.compression == "auto":
        bits, share = waiting_bits, 1 / gossip.fragments
    if (num_fragments := round(1 / share)) != gossip.fragments:
        mixing = forecast_mixing(fragments=num_fragments)
    sent_bytes = (
        num_stages * whole_bytes * share * _sent_bits(gossip, bits, conditions, is_waiting=waiting_bits > 0) / 32
    )
    step_s, work_s = conditions.step_s, _work_s(share, conditions)
    moving_s = transfer_s(sent_bytes, num_stages * share)
    round_s = num_stages * MIN_ROUND_S + moving_s
    between_s = gossip.seconds or _interval_steps(gossip, round_s, share, conditions) * step_s
    # Local steps wait for a late round. On CPUs they also lose the time that the all-reduce takes on their cores.
    stolen_s = 0.0 if conditions.has_gpu else _network_cpu_s(sent_bytes, share, conditions) / conditions.num_cores
    blocked_s = work_s + (max(stolen_s, round_s - between_s) if gossip.overlap else round_s)
    if waiting_bits:
        between_s, blocked_s = step_s, work_s + round_s
    interval_s = between_s + blocked_s
    if gossip.seconds:  # the interval includes the round
        interval_s = max(gossip.seconds, work_s + round_s + (0.0 if gossip.overlap else step_s))
        between_s = max(step_s, interval_s - blocked_s)
    steps = between_s / step_s
    samples = samples_if_late(steps / share, num_peers=conditions.num_peers, is_rescaled=conditions.has_adam)
    if waiting_bits:
        samples = samples_if_waiting(bits) * _samples_of_waiting_over_ddp(resized, conditions)
    num_peers, state_bytes = conditions.num_peers, conditions.state_bytes
    ddp_s = 2 * (1 - 1 / num_peers) * state_bytes / conditions.bytes_per_s
    ddp_steps_kept = step_s / (step_s + max(0.0, ddp_s - _BACKWARD_SHARE * step_s))
    return Prediction(
        schedule=gossip.schedule,
        group_size=group_size,
        mixing=mixing,
        bits=bits,
        fragment_share=share,
        is_waiting=waiting_bits > 0,
        num_references=num_references,
        num_stages=num_stages,
        sent_bytes=sent_bytes,
        work_s=work_s,
        round_s=round_s,
        is_link_bound=moving_s <= sent_bytes / conditions.bytes_per_s,
        interval_s=interval_s,
        steps_between=steps,
        distance=(mixing.fresh.distance * math.sqrt(steps), mixing.lasting.distance * steps),
        steps_kept=between_s / interval_s / (1 + _REPLACEMENT_S / conditions.lifetime_s),
        ddp_steps_kept=ddp_steps_kept,
        samples_to_loss=samples,
        time_to_loss=samples * ddp_steps_kept * interval_s / between_s,
        rounds_lost=mixing.num_groupmates * round_s / interval_s,
        host_bytes=host_memory_bytes(resized, state_bytes, num_peers=num_peers, is_cpu=not conditions.has_gpu)
        + int(state_bytes) * (conditions.num_shards > 1),  # a copy of the model
        gpu_bytes=conditions.has_gpu
        * device_memory_bytes(resized, state_bytes / conditions.num_shards, num_peers=num_peers),
    )
