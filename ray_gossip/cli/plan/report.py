"""Prints a plan as an answer, a table by group size, advice and a plot, or compares a run with its plan."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TextIO

from ray_gossip.cli.plan.conditions import Conditions, describe_peer, parameter_shapes
from ray_gossip.cli.plan.costs import Costs
from ray_gossip.cli.plan.measurement import measure_run
from ray_gossip.cli.plan.prediction import Prediction, predict
from ray_gossip.cli.plan.rounds import MIN_ROUND_S
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import unused_setting_notices
from ray_gossip.driver.preflight import check_gossip_settings
from ray_gossip.errors import ConfigError, to_masked_printable_line
from ray_gossip.mixing import schedule
from ray_gossip.mixing.bit_budget import mixed_share
from ray_gossip.mixing.forecast import MOST_SIMULATED
from ray_gossip.system.storage import open_atomic, reraise_as_config_error
from ray_gossip.telemetry.outputs.status_text import format_compression
from ray_gossip.telemetry.replay import read_run_config
from ray_gossip.telemetry.warnings.advice import fewer_bytes_advice
from ray_gossip.telemetry.warnings.shared_links import can_merge_peers, peer_per_node_advice
from ray_gossip.text import format_count

_GROUP_SIZES = (2, 4, 8, 16)  # shown next to the configured one
_MAX_PEERS = 10_000  # the config's limit
_MAX_FRAGMENTS = 1000  # the config's limit
_NEGLIGIBLE_S = 0.1  # a shorter round needs no advice
_MAX_UNSHARDED_BYTES = 16e9  # with gradients and Adam's state, that nearly fills 80 GB
_MAX_MEASURED_DELAY = 20  # steps
_CONNECTION_BYTES_PER_S = 5e9 / 8  # what EC2 allows one TCP connection outside a placement group
_NEGLIGIBLE_SLOWDOWN = 1.05
_IGNORED_KEYS = ("exact_every", "consensus_target", "warmup_rounds", "robust", "weight_by_samples")


def print_plan(config: Config, conditions: Conditions, *, plot: Path | None, stream: TextIO) -> dict[str, Any]:
    """Prints whether this config beats DDP, and then its prediction beside those for other group sizes.

    Args:
        conditions: must have passed `check_can_predict`.
        plot: an image file in a format that matplotlib supports, such as .png or .svg.

    Returns:
        A dict with `answer`, `conditions`, `yours`, `others`, `gradients`, `peer_per_node` and `advice`. It may hold
        infinite values, which JSON lacks.

    Raises:
        ConfigError: the plot cannot be written.
    """
    gossip = config.gossip
    if plot is not None:
        _check_plot_path(plot)  # before the slow simulation
    costs = _prepare_costs(config, conditions)
    yours = predict(config, gossip, _largest_group_size(config, conditions), conditions, costs=costs)

    possible = range(gossip.resolved_min_group_size, conditions.num_peers)
    sizes = [size for size in _GROUP_SIZES if size in possible and (size != yours.group_size or gossip.groups)]
    grouped = gossip.model_copy(update={"schedule": "grid"} if gossip.schedule == "all" else {"groups": None})
    gradients = yours
    if gossip.averages_gradients:
        grouped = GossipConfig()
        sizes = sorted({*sizes, min(grouped.group_size, conditions.num_peers)})
    elif conditions.num_shards == 1:
        of_model = dataclasses.replace(conditions, state_bytes=conditions.state_bytes / (1 + gossip.average_momentum))
        gradients = predict(config, GossipConfig(average="gradients"), conditions.num_peers, of_model, costs=costs)
    others = [predict(config, grouped, size, conditions, costs=costs) for size in sizes]
    columns = sorted([yours, *others], key=lambda each: each.group_size)
    per_node = _predict_peer_per_node(config, conditions, costs)

    warnings = list(_warning_lines(config, yours, conditions))
    notes = list(_note_lines(gossip, yours, conditions))
    if per_node is not None and yours.time_to_loss > _NEGLIGIBLE_SLOWDOWN * per_node.time_to_loss:
        advice = peer_per_node_advice(config, num_nodes=conditions.num_nodes, peers_per_node=conditions.peers_per_node)
        ratio = per_node.time_to_loss / yours.time_to_loss
        notes.append(f"one peer for each node would reach a loss in {ratio:.0%} of this swarm's time: {advice}")

    if plot is not None:
        _save_plot(plot, columns, yours, conditions)
    answer = _answer(gossip, yours, others, conditions)
    if gradients is not yours:
        columns.append(gradients)
    stream.write(f"{answer}\n{_describe_speedup(yours)}\n")
    if per_node is not None:
        columns.append(per_node)
    _print_assumptions(conditions, costs, stream)
    _print_predictions(columns, yours, conditions, stream)
    if plot is not None:
        stream.write(f"saved the plot to {to_masked_printable_line(str(plot))}\n")
    for label, lines in (("note", notes), ("warning", warnings)):  # the last lines are the ones that users see
        stream.write("".join(f"\n{label}: {line}\n" for line in lines))
    return {
        "answer": answer,
        "conditions": dataclasses.asdict(conditions) | {"costs": {"source": costs.source}},
        "yours": dataclasses.asdict(yours),
        "others": [dataclasses.asdict(each) for each in others],
        "gradients": dataclasses.asdict(gradients) if gradients.average == "gradients" else None,
        "peer_per_node": None if per_node is None else dataclasses.asdict(per_node),
        "advice": [*warnings, *notes],
    }


def _prepare_costs(config: Config, conditions: Conditions) -> Costs:
    shapes = parameter_shapes(conditions, math.ceil(conditions.state_bytes / 4))
    return Costs(config.gossip, shapes, has_gpu=conditions.has_gpu, is_sharded=conditions.num_shards > 1)


def _answer(gossip: GossipConfig, yours: Prediction, others: Sequence[Prediction], conditions: Conditions) -> str:
    """Returns whether gossip or DDP reaches a loss sooner, and a better group size if there is one."""
    bandwidth = _format_rounded_number(8 * conditions.bytes_per_s / 1e6)
    where = "On one node" if conditions.num_nodes == 1 else f"At {bandwidth} Mbit/s"
    where += f" with steps of {_format_rounded_number(1000 * conditions.step_s)} ms"
    if not _converges(yours):
        return f"{where}, these settings do not train one model: see the warnings."

    method = "averaging gradients" if gossip.averages_gradients else "gossip"
    if yours.time_to_loss > _NEGLIGIBLE_SLOWDOWN:
        verdict = f"DDP reaches a given loss about {yours.time_to_loss:,.1f} times sooner than {method}"
    elif yours.time_to_loss < 1 / _NEGLIGIBLE_SLOWDOWN:
        verdict = f"{method} reaches a given loss about {1 / yours.time_to_loss:,.1f} times sooner than DDP"
    else:
        verdict = f"{method} and DDP reach a given loss in about the same time"

    best = min((each for each in (yours, *others) if _converges(each)), key=lambda each: each.time_to_loss)
    if yours.time_to_loss <= _NEGLIGIBLE_SLOWDOWN * best.time_to_loss:
        return f"{where}, {verdict}."
    keys = f"gossip.group_size={best.group_size}"
    if gossip.averages_gradients:
        keys = f"gossip.average=weights {keys}"
    elif best.schedule != yours.schedule:
        keys += f" gossip.schedule={best.schedule}"
    factor = yours.time_to_loss / best.time_to_loss
    gain = f"takes {1 - 1 / factor:.0%} less time" if factor < 10 else f"is {factor:,.0f} times as fast"
    return f"{where}, {verdict}. With {keys}, gossip {gain}."


def _describe_speedup(yours: Prediction) -> str:
    if not _converges(yours):
        return ""
    worth = (
        f"are about {yours.speedup:,.1f} times as fast as"
        if yours.speedup > _NEGLIGIBLE_SLOWDOWN
        else "are no faster than"
    )
    return (
        f"These {yours.num_peers:,} peers {worth} one of them alone. That is a rule of thumb from a small GPT; large "
        "batches gain less.\n"
    )


def _converges(prediction: Prediction) -> bool:
    return math.isfinite(prediction.mixing.fresh.distance)


def _predict_peer_per_node(config: Config, conditions: Conditions, costs: Costs) -> Prediction | None:
    """Returns the prediction if the peers of each node became the ranks of one peer, or None if they cannot."""
    per_node = conditions.peers_per_node
    if not can_merge_peers(config, num_peers=conditions.num_peers, peers_per_node=per_node):
        return None

    merged = dataclasses.replace(
        conditions,
        num_peers=conditions.num_nodes,
        peers_per_node=1,
        num_cores=max(1, config.swarm.cpus_per_peer * per_node),
        num_shards=conditions.num_shards * per_node if conditions.num_shards > 1 else 1,
        lifetime_s=conditions.lifetime_s / per_node,  # a peer is lost with any of its ranks
    )
    gossip = config.gossip
    if gossip.schedule == "local":
        gossip = gossip.model_copy(update={"schedule": "grid"})
    return predict(config, gossip, _largest_group_size(config, merged), merged, costs=costs)


def compare_run_with_plan(
    run_dir: Path, *, bytes_per_s: float, peers_per_node: int | None, stream: TextIO, is_sharded: bool = False
) -> dict[str, Any]:
    """Prints a run's measurements next to their predictions, and returns both.

    Raises:
        ConfigError: there is no such run, it is too short, or its settings cannot be predicted.
    """
    config = read_run_config(run_dir)
    if config.gossip.averages_gradients:
        raise ConfigError(
            f"--run compares how well weights mix, but {run_dir} has averaged gradients: plan its config.yaml"
        )
    actual = measure_run(run_dir, bytes_per_s=bytes_per_s, peers_per_node=peers_per_node)
    check_can_predict(config, actual.there.num_peers)
    group_size = _largest_group_size(config, actual.there)

    conditions = describe_peer(config, actual.there, is_sharded=is_sharded)
    costs = _prepare_costs(config, conditions)
    planned = predict(config, config.gossip, group_size, conditions, costs=costs, compression=actual.compression)

    # The cost of a lost peer depends on the duration of rounds, which varies by machine, so it uses the measured one.
    hit = min(1.0, actual.round_s / actual.interval_s)  # probability that a peer is lost during a round
    lost = planned.mixing.num_groupmates * actual.num_lost * hit
    deviation = planned.mixing.num_groupmates * math.sqrt(actual.num_lost * hit * (1 - hit))
    left = f"{actual.contraction:.3f} ± {actual.contraction_error:.3f}"
    if math.isnan(actual.contraction):
        left = "unknown at low rank"
    cost = f"{lost:.1f} ± {deviation:.1f}"
    rows = {
        "spread left after a round": (_format_contraction(planned), left),
        "MB sent per round": (
            _format_rounded_number(planned.sent_bytes / 1e6),
            _format_rounded_number(actual.sent_bytes / 1e6),
        ),
        "seconds per round": (f"{planned.round_s:.3f}", f"{actual.round_s:.3f}"),
        "seconds between rounds": (f"{planned.interval_s:.3f}", f"{actual.interval_s:.3f}"),
        f"rounds aborted by {format_count(actual.num_lost, 'lost peer')}": (cost, str(actual.rounds_lost)),
        "rounds they left without a group": ("not planned", str(actual.rounds_alone)),
    }
    _write_table({"": ("planned", "measured"), **rows}, stream)
    if actual.compression is not None:
        stream.write(f"Both are for the run's usual round, with {format_compression(*actual.compression)}.\n")
        stream.write("Rounding adds to the spread, which the plan leaves out: little with four bits, much with two.\n")
    return {"planned": dataclasses.asdict(planned), "measured": dataclasses.asdict(actual)}


def _largest_group_size(config: Config, conditions: Conditions) -> int:
    """Returns the size of the largest group."""
    if config.gossip.schedule == "all" or config.gossip.averages_gradients:
        return conditions.num_peers
    return min(config.gossip.resolved_group_size, conditions.num_peers)


def check_can_predict(config: Config, num_peers: int) -> None:
    """Raises ConfigError if these settings cannot be predicted."""
    gossip = config.gossip
    if config.engine == "hivemind" or gossip.schedule == "hivemind":
        raise ConfigError("cannot predict hivemind's matchmaking: use engine=gossip with gossip.schedule=grid")
    if num_peers < 2 or gossip.group_size == 1:
        raise ConfigError("no peers would average: set --peers and gossip.group_size to 2 or more")
    gossip.check_groups_fit(num_peers, called="--peers")
    if schedule.is_slow_mixing(gossip.schedule) and num_peers > MOST_SIMULATED:
        raise ConfigError(
            f"{num_peers:,} peers mix too slowly with this schedule to simulate: set gossip.schedule=grid"
        )


def _warning_lines(config: Config, yours: Prediction, conditions: Conditions) -> Iterator[str]:
    gossip = config.gossip
    if conditions.num_peers <= _MAX_PEERS:
        swarm = config.swarm.model_copy(update={"num_peers": conditions.num_peers})
        config = config.model_copy(update={"swarm": swarm})
        yield from (f"{finding.problem}: {finding.fix}" for finding in check_gossip_settings(config))
    yield from unused_setting_notices(config)
    if config.emulate.is_enabled:
        yield f"this prediction ignores {config.emulate.describe()}: give --bandwidth and --step-ms"
    if yours.round_s >= yours.interval_s and gossip.delay is None and not gossip.has_auto_interval:
        between_s = gossip.seconds or gossip.interval_steps_or_default * conditions.step_s
        twice_s = 2 * yours.round_s  # otherwise any delay makes the next round late
        longer = (
            f"gossip.seconds={math.ceil(twice_s)}"
            if gossip.seconds
            else f"gossip.steps={_seconds_to_steps(twice_s, conditions)}"
        )
        left_s = between_s / 2 - MIN_ROUND_S  # time for the transfer, which fragments shorten
        pieces = gossip.fragments * (yours.round_s - MIN_ROUND_S) / left_s if left_s > 0 else math.inf
        fragments = f", or gossip.fragments={math.ceil(pieces)}" if pieces <= _MAX_FRAGMENTS else ""
        fixes = filter(None, [fewer_bytes_advice(gossip), f"set {longer}{fragments}"])
        yield f"a round takes longer than the interval between rounds: {', or '.join(fixes)}"
    yield from _compression_warning_lines(gossip, yours, conditions)
    if not math.isfinite(yours.mixing.fresh.distance):
        other = ", or set gossip.outer=nesterov" if gossip.outer == "heavy_ball" else ""
        yield f"the peers drift apart without bound: lower gossip.outer_lr or gossip.outer_momentum{other}"
    if schedule.is_slow_mixing(gossip.schedule) and conditions.num_peers > gossip.group_size:
        yield "this schedule mixes more slowly as the swarm grows: gossip.schedule=grid does not"


def _note_lines(gossip: GossipConfig, yours: Prediction, conditions: Conditions) -> Iterator[str]:
    if conditions.has_gpu and conditions.num_shards == 1 and conditions.state_bytes > _MAX_UNSHARDED_BYTES:
        yield "a model of this size hardly trains on one GPU: add --sharded if the GPUs of a peer share it"
    cycle = yours.steps_between / mixed_share(yours.fragment_share, is_low_rank=bool(yours.low_rank))
    if yours.low_rank and not conditions.tensor_shapes:
        yield "the rank assumes that the model consists of about 64 square matrices"
    if cycle > _MAX_MEASURED_DELAY:
        yield (
            f"all parameters are averaged only every {cycle:,.0f} steps, which is "
            "beyond what was measured: the swarm may need far more samples than shown"
        )
    if not yours.is_link_bound and yours.round_s > _NEGLIGIBLE_S:
        has_spare_threads = conditions.num_cores < 2 * yours.mixing.num_groupmates
        is_serial = yours.serial_s >= yours.cpu_s / conditions.num_cores
        fix = ": raise swarm.cpus_per_peer" if has_spare_threads and not is_serial else ""
        yield f"the peers' processors limit the rounds, and not the link{fix}"
    limited_s = yours.sent_bytes / max(1.0, yours.mixing.num_groupmates) / _CONNECTION_BYTES_PER_S
    if yours.link_bytes and limited_s > _NEGLIGIBLE_SLOWDOWN * yours.round_s:
        yield (
            "a peer sends to each groupmate over one TCP connection, which EC2 limits to 5 or 10 Gbit/s: at 5, a round "
            f"takes {limited_s / yours.round_s:.1f} times as long as shown; larger groups use more connections"
        )
    if yours.time_to_loss > _NEGLIGIBLE_SLOWDOWN:
        advice = "DDP would serve you better" if gossip.has_auto_interval else "try gossip.steps=auto, or DDP"
        yield (
            f"{advice}: this swarm needs about {yours.time_to_loss:.2g} times DDP's time for the same loss, unless "
            "peers fail or differ in speed"
        )
    skipped = [f"gossip.{key}" for key in _IGNORED_KEYS if getattr(gossip, key) not in (0, None, False, "none")]
    if skipped:
        yield f"this prediction ignores: {', '.join(skipped)}"


def _compression_warning_lines(gossip: GossipConfig, yours: Prediction, conditions: Conditions) -> Iterator[str]:
    num_steps = round(yours.steps_between)
    is_late = gossip.has_auto_interval and not yours.is_waiting and num_steps > 1 and yours.round_s > 2 * MIN_ROUND_S
    if is_late and (fix := fewer_bytes_advice(gossip)):
        yield f"the mean arrives {num_steps:,} local steps late, which costs accuracy: {fix}"
    if not gossip.is_quantized:
        return
    if not yours.num_references and yours.fragment_share < 1 / gossip.fragments:
        fix = (
            "choose a gossip.group_size that gives fewer bits"
            if gossip.schedule == "grid"
            else "set gossip.schedule=grid"
        )
        yield f"groups that change in every round send float32, and so only fragments: {fix}"
    elif not gossip.has_fixed_bits and yours.fragment_share < 1:
        sent = format_compression(yours.bits, yours.fragment_share, yours.low_rank)
        yield (
            f"a round has time for {sent}, so the swarm mixes "
            "more slowly: longer steps help, with a larger data.batch_size or train.accumulate"
        )


def _seconds_to_steps(seconds: float, conditions: Conditions) -> int:
    return math.ceil(seconds / conditions.step_s)


def _print_assumptions(conditions: Conditions, costs: Costs, stream: TextIO) -> None:
    lifetime = (
        "no peer is ever lost"
        if math.isinf(conditions.lifetime_s)
        else f"a peer lasts {conditions.lifetime_s / 3600:g} h"
    )
    bandwidth = _format_rounded_number(8 * conditions.bytes_per_s / 1e6)
    stream.write(
        f"{conditions.num_peers:,} peers that average {_format_rounded_number(conditions.state_bytes / 1e6)} "
        "MB; assuming that a local step takes "
        f"{_format_rounded_number(1000 * conditions.step_s)} ms, a link carries {bandwidth} Mbit/s, {lifetime}"
        f", and the optimizer is {'' if conditions.has_adam else 'not '}of Adam's kind (optimizer.name).\n"
        f"{_describe_nodes(conditions)} (--peers-per-node).\n"
        f"A peer has {_describe_processors(conditions)}. The costs of a round were {costs.source}.\n\n"
    )


def _print_predictions(columns: list[Prediction], yours: Prediction, conditions: Conditions, stream: TextIO) -> None:
    has_peer_per_node = columns[-1].num_peers != yours.num_peers
    has_other_schedule = len({each.schedule for each in columns if each.average == "weights"}) > 1
    rows = {
        **({"swarm.num_peers": [f"{each.num_peers:,}" for each in columns]} if has_peer_per_node else {}),
        "gossip.group_size": [f"{each.group_size}{' (yours)' if each is yours else ''}" for each in columns],
        "gossip.average": [each.average for each in columns],
        **({"gossip.schedule": [each.schedule for each in columns]} if has_other_schedule else {}),
        "rounds to consensus": [_format_rounds_to_consensus(each) for each in columns],
        "spread left after a round": [_format_contraction(each) for each in columns],
        "distance, in local steps": [_format_distance(each) for each in columns],
        "bits for each parameter": [str(each.bits) for each in columns],
        "parameters sent per round": [f"{100 * each.fragment_share:.3g}%" for each in columns],
        **({"rank": [str(each.low_rank or "-") for each in columns]} if any(each.low_rank for each in columns) else {}),
        "MB sent per round": [_format_rounded_number(each.sent_bytes / 1e6) for each in columns],
        "MB on a link per round": [_format_rounded_number(each.link_bytes / 1e6) for each in columns],
        "DDP's MB on a link per step": [_format_rounded_number(each.ddp_link_bytes / 1e6) for each in columns],
        "seconds to encode and apply": [f"{each.work_s:,.4f}" for each in columns],
        "seconds per round": [f"{each.round_s:,.3f}" for each in columns],
        "seconds between rounds": [f"{each.interval_s:,.3f}" for each in columns],
        "local steps between rounds": [f"{each.steps_between:,.0f}" for each in columns],
        "each step waits for a round": ["yes" if each.is_waiting else "no" for each in columns],
        "relative throughput": [f"{each.steps_kept:.3f}" for each in columns],
        "DDP's relative throughput": [f"{each.ddp_steps_kept:.3f}" for each in columns],
        "samples to a loss, DDP = 1": [f"{each.samples_to_loss:.2f}" for each in columns],
        "time to a loss, DDP = 1": [
            f"{each.time_to_loss:{'.2f' if each.time_to_loss >= 0.1 else '.2g'}}" for each in columns
        ],
        "speed-up over one peer": [f"{each.speedup:,.1f}" for each in columns],
        "rounds lost per lost peer": [f"{each.rounds_lost:.2f}" for each in columns],
        "seconds to replace a peer": [_format_rounded_number(each.replacement_s) for each in columns],
        "GB of host memory per peer": [_format_rounded_number(each.host_bytes / 1e9) for each in columns],
    }
    if conditions.has_gpu:
        rows["GB of its first GPU's memory"] = [_format_rounded_number(each.gpu_bytes / 1e9) for each in columns]
    _write_table(rows, stream)
    stream.write(
        "\nConsensus: without local steps, the distance between the peers has fallen to 1 %.\n"
        "Spread: the squared distance. The range holds for 90 % of swarms: on a grid the same peers meet repeatedly,\n"
        "so it matters which of them have different data.\n"
        "Distance: before a round, in lengths of a local step. Similar data give the lower number.\n"
        "MB sent: by each peer, which receives as much. In a group of M, it sends 2 (M - 1) / M times the size of the\n"
        "parameters in each all-reduce, at the bits shown. Scales add a quarter bit, and Adam's moments 20%.\n"
        "MB on a link: what leaves the busiest node, on average. DDP reduces within each node first.\n"
        "Throughput: relative to a swarm that neither averages nor loses peers. DDP sends float32 at the link's full\n"
        "rate during the backward pass, or after it up to 1 MiB, and loses no peer.\n"
        "Samples: late or coarse rounds need more, as fitted to a small GPT. Time and speed-up assume no failures.\n"
        "Memory: the most that averaging needs beside training, with a download, and with Adam's copy for the gain.\n"
    )
    if conditions.num_shards > 1:
        stream.write("On the host, it includes a copy of the model, but neither frozen parameters nor checkpoints.\n")
    if has_peer_per_node:
        stream.write("The last column has one peer for each node, whose ranks average their gradients as DDP does.\n")


def _describe_nodes(conditions: Conditions) -> str:
    if conditions.peers_per_node == 1:
        return "Each peer has a node and a link of its own"
    if conditions.num_nodes == 1:
        return "All peers are on one node, so they use no link"
    return f"On each of {conditions.num_nodes:,} nodes, {conditions.peers_per_node:,} peers share one link"


def _describe_processors(conditions: Conditions) -> str:
    gpus = (
        f"{conditions.num_shards} GPUs that share the model"
        if conditions.num_shards > 1
        else "the whole model on each GPU"
    )
    cores = f"{format_count(conditions.num_cores, 'core')} (swarm.cpus_per_peer)"
    return f"{cores} and {gpus if conditions.has_gpu else 'no GPU'} (swarm.gpus_per_peer)"


def _write_table(rows: Mapping[str, Sequence[str]], stream: TextIO) -> None:
    width = max(map(len, rows))
    cell_width = 2 + max(max(map(len, cells)) for cells in rows.values())
    for name, cells in rows.items():
        stream.write(f"{name:{width}}{''.join(f'{cell:>{cell_width}}' for cell in cells)}\n")


def _format_range(one: float, other: float, *, digits: int = 2) -> str:
    """Formats a range, or a single number if both ends round to the same."""
    texts = dict.fromkeys(f"{each:.{digits}f}" for each in sorted((one, other)))
    return " to ".join(texts)


def _format_distance(each: Prediction) -> str:
    """Formats the distance. If mixing is slow, it is a lower bound, because it outgrows the simulation."""
    slow = "over " if each.mixing.rounds_to_agree is None and math.isfinite(each.distance[0]) else ""
    return slow + _format_range(*each.distance, digits=1)


def _format_contraction(each: Prediction) -> str:
    return _format_range(*each.mixing.contraction, digits=3)


def _format_rounded_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _format_rounds_to_consensus(each: Prediction) -> str:
    return "over 100" if each.mixing.rounds_to_agree is None else str(each.mixing.rounds_to_agree)


def _check_plot_path(path: Path) -> None:
    from matplotlib.backend_bases import FigureCanvasBase

    formats = FigureCanvasBase.get_supported_filetypes()
    if path.suffix[1:].lower() not in formats:
        raise ConfigError(f"--plot {path}: the file name must end with one of .{', .'.join(formats)}")
    if not path.parent.is_dir():
        raise ConfigError(f"--plot {path}: there is no folder {path.parent}")


def _save_plot(path: Path, columns: Sequence[Prediction], yours: Prediction, conditions: Conditions) -> None:
    """Plots the benefit and the cost of larger groups."""
    from matplotlib.figure import Figure

    sizes = [each.group_size for each in columns]
    measures: dict[str, Callable[[Prediction], float]] = {
        "distance, in local steps": lambda each: each.distance[1],
        "seconds per round": lambda each: each.round_s,
        "rounds lost per lost peer": lambda each: each.rounds_lost,
    }
    figure = Figure(figsize=(9, 3), layout="constrained")
    figure.suptitle(
        f"{conditions.num_peers:,} peers that average {_format_rounded_number(conditions.state_bytes / 1e6)} MB"
    )
    for axes, (name, measure) in zip(figure.subplots(1, len(measures)), measures.items(), strict=True):
        if name.startswith("distance"):
            axes.fill_between(sizes, *zip(*(each.distance for each in columns), strict=True), alpha=0.2)
        axes.plot(sizes, [measure(each) for each in columns], marker="o")
        axes.plot(yours.group_size, measure(yours), "o", markersize=10, label="yours")
        axes.set(title=name, xlabel="gossip.group_size", xscale="log", ylim=(0, None))
        axes.set_xticks(sizes, map(str, sizes), minor=False)
        axes.minorticks_off()
    axes.legend()
    with reraise_as_config_error(f"--plot {path}"), open_atomic(str(path.parent), path.name) as file:
        figure.savefig(file, format=path.suffix[1:].lower())
