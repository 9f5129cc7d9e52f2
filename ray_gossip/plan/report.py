"""What is shown of a plan: a table by group size, what to turn, a plot; and a plan beside what came of it."""

from __future__ import annotations

import dataclasses
import io
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from ray_gossip.config import Config
from ray_gossip.errors import ConfigError
from ray_gossip.mixing import MOST_SIMULATED
from ray_gossip.plan.expected import QUICKEST_S, SENT_BYTE_S, Conditions, Expected, expected, final_round_s
from ray_gossip.plan.measured import measured
from ray_gossip.preflight import check_gossip_settings
from ray_gossip.storage import write_atomically
from ray_gossip.telemetry import config_of

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_GROUP_SIZES = (2, 4, 8, 16)  # that are shown beside the config's own
_MOST_PEERS = 10_000  # that the config allows
_MOST_FRAGMENTS = 1000  # that the config allows
_NOTHING_S = 0.1  # nobody asks why that is not quicker
_NOT_COUNTED = ("exact_every", "consensus_target", "warmup_rounds", "robust", "weight_by_samples")


def plan(config: Config, there: Conditions, *, plot: Path | None, stream: TextIO) -> dict[str, Any]:
    """Show what will come of this config, and of other group sizes, under these conditions.

    Args:
        there: as `check` allows.
        plot: file for a picture, whose name ends as matplotlib knows it: .png, .svg, ...

    Returns:
        `conditions`, `yours`, `others` and `advice`; what is infinite is no JSON.

    Raises:
        ConfigError: the plot cannot be written.
    """
    gossip = config.gossip
    if plot is not None:
        _picture(_figure(), plot)  # whether there is such a kind, before all the work
        if not plot.parent.is_dir():
            raise ConfigError(f"--plot {plot}: there is no folder {plot.parent}")
    yours = expected(gossip, _group_size(config, there), there)
    possible = range(gossip.min_group_size, there.num_peers)
    sizes = [size for size in _GROUP_SIZES if size in possible and size != yours.group_size]
    grouped = gossip.model_copy(update={"schedule": "grid"}) if gossip.schedule == "all" else gossip
    others = [expected(grouped, size, there) for size in sizes]
    advice = list(_advice(config, yours, there))
    if plot is not None:
        _draw(plot, [yours, *others], yours, there)
    _show(yours, others, there, stream)
    for line in advice:
        stream.write(f"{line}\n")
    if plot is not None:
        stream.write(f"{plot}: what a larger group brings, and what it costs\n")
    return {
        "conditions": dataclasses.asdict(there),
        "yours": dataclasses.asdict(yours),
        "others": [dataclasses.asdict(each) for each in others],
        "advice": advice,
    }


def compare(run_dir: Path, *, bytes_per_s: float, peers_per_node: int, stream: TextIO) -> dict[str, Any]:
    """Show a run beside what a plan says of it. Returns both.

    Raises:
        ConfigError: there is no such run, or it is too short, or cannot be foreseen.
    """
    config = config_of(run_dir)
    found = measured(run_dir, bytes_per_s=bytes_per_s, peers_per_node=peers_per_node)
    check(config, found.there.num_peers)
    planned = expected(config.gossip, _group_size(config, found.there), found.there)
    # what a lost peer costs follows from how long its run's rounds took, which differs from machine to machine
    hit = min(1.0, found.round_s / found.interval_s)  # that it is lost in the middle of one, with all its groupmates
    lost = planned.mixing.num_groupmates * found.num_lost * hit
    deviation = planned.mixing.num_groupmates * math.sqrt(found.num_lost * hit * (1 - hit))
    left = f"{found.contraction:.3f} ± {found.contraction_error:.3f}"
    cost = f"{lost:.1f} ± {deviation:.1f}"
    rows = {
        "left of their spread by a round": (_left(planned), left),
        "sent in a round, MB": (_amount(planned.sent_bytes / 1e6), _amount(found.sent_bytes / 1e6)),
        "a group averages in, s": (f"{planned.round_s:.2f}", f"{found.round_s:.2f}"),
        "a round begins every, s": (f"{planned.interval_s:.2f}", f"{found.interval_s:.2f}"),
        f"rounds that {found.num_lost} lost peers cut short": (cost, str(found.rounds_lost)),
        "rounds without a group because of them": ("not planned", str(found.rounds_alone)),
    }
    _write_table({"": ("planned", "measured"), **rows}, stream)
    return {"planned": dataclasses.asdict(planned), "measured": dataclasses.asdict(found)}


def _group_size(config: Config, there: Conditions) -> int:
    """The largest that there is."""
    return there.num_peers if config.gossip.schedule == "all" else min(config.gossip.group_size, there.num_peers)


def check(config: Config, num_peers: int) -> None:
    """Raise ConfigError where nothing can be foreseen."""
    gossip = config.gossip
    if config.engine == "hivemind" or gossip.schedule == "hivemind":
        raise ConfigError("hivemind's own matchmaking cannot be planned: engine=gossip with gossip.schedule=grid can")
    if num_peers < 2 or gossip.group_size == 1:
        raise ConfigError("nobody averages: give --peers 2 or more, and gossip.group_size above 1")
    if gossip.schedule == "ring" and num_peers > MOST_SIMULATED:
        raise ConfigError(
            f"a ring of {num_peers:,} peers mixes more slowly than can be planned: set gossip.schedule=grid"
        )


def _advice(config: Config, yours: Expected, there: Conditions) -> Iterator[str]:
    gossip = config.gossip
    if there.num_peers <= _MOST_PEERS:
        swarm = config.swarm.model_copy(update={"num_peers": there.num_peers})
        for finding in check_gossip_settings(config.model_copy(update={"swarm": swarm})):
            yield f"{finding.problem}: {finding.fix}"
    if yours.round_s > (longest_s := gossip.longest_s(yours.sent_bytes)):
        yield (
            f"no round would average: a group takes {yours.round_s:,.0f} s, and may take {longest_s:,.0f}; "
            f"raise gossip.allreduce_s to {math.ceil(2 * yours.round_s)}"
        )
    if (final_s := final_round_s(there)) > config.swarm.final_s:
        yield (
            f"the final round takes {final_s:,.0f} s, and may not be held again if it fails: raise swarm.final_s to "
            f"{math.ceil(2 * final_s)}"
        )
    if yours.round_s >= yours.interval_s and gossip.overlap and not gossip.is_auto:
        between_s = gossip.seconds or gossip.fixed_steps * there.step_s
        twice_s = 2 * yours.round_s  # else any delay makes the next round late
        longer = f"gossip.seconds={math.ceil(twice_s)}" if gossip.seconds else f"gossip.steps={_steps(twice_s, there)}"
        left_s = between_s / 2 - QUICKEST_S  # for the bytes of a round, which fragments make fewer
        pieces = gossip.fragments * (yours.round_s - QUICKEST_S) / left_s if left_s > 0 else math.inf
        fragments = f", or gossip.fragments={math.ceil(pieces)}" if pieces <= _MOST_FRAGMENTS else ""
        yield f"a round takes longer than the interval between two: set {longer}{fragments}"
    if yours.sent_bytes * SENT_BYTE_S > max(yours.sent_bytes / there.bytes_per_s, _NOTHING_S):
        yield "the processor bounds how fast a group averages, not the link: 2.5 ns a byte, as measured on two cores"
    if not math.isfinite(yours.mixing.fresh.distance):
        other = ", or set gossip.outer=nesterov" if gossip.outer == "heavy_ball" else ""
        yield f"the peers drift apart without end: lower gossip.outer_lr or gossip.outer_momentum{other}"
    if gossip.schedule == "ring" and there.num_peers > gossip.group_size:
        yield "a ring mixes ever more slowly as a swarm grows: gossip.schedule=grid does not"
    skipped = [f"gossip.{key}" for key in _NOT_COUNTED if getattr(gossip, key) not in (0, None, False, "none")]
    if skipped:
        yield f"not counted in: {', '.join(skipped)}"


def _steps(seconds: float, there: Conditions) -> int:
    return math.ceil(seconds / there.step_s)


def _show(yours: Expected, others: Sequence[Expected], there: Conditions, stream: TextIO) -> None:
    lifetime = "no peer is ever lost" if math.isinf(there.lifetime_s) else f"a peer lasts {there.lifetime_s / 3600:g} h"
    stream.write(
        f"{there.num_peers:,} peers that average {_amount(there.state_bytes / 1e6)} MB; a local step takes "
        f"{1000 * there.step_s:,.3g} ms, a link carries {_amount(8 * there.bytes_per_s / 1e6)} Mbit/s, {lifetime}\n\n"
    )
    columns = sorted([yours, *others], key=lambda each: each.group_size)
    rows = {
        "gossip.group_size": [f"{each.group_size}{' (yours)' if each is yours else ''}" for each in columns],
        **({"gossip.schedule": [each.schedule for each in columns]} if yours.schedule == "all" else {}),
        "rounds until they agree": [_rounds(each) for each in columns],
        "left of their spread by a round": [_left(each) for each in columns],
        "distance, in local steps": [_distance(each) for each in columns],
        "sent in a round, MB": [_amount(each.sent_bytes / 1e6) for each in columns],
        "a group averages in, s": [f"{each.round_s:,.2f}" for each in columns],
        "a round begins every, s": [f"{each.interval_s:,.2f}" for each in columns],
        "local steps from round to round": [f"{each.steps_between:,.0f}" for each in columns],
        "local steps kept": [f"{each.steps_kept:.3f}" for each in columns],
        "a lost peer costs others, rounds": [f"{each.rounds_lost:.2f}" for each in columns],
    }
    _write_table(rows, stream)
    stream.write(
        "\nPeers agree when their distance is a hundredth of what it was, without local steps; spread is its square.\n"
        "Distance: in training, before a round; 1 is the length of a local step. The more the peers' data are alike,\n"
        "the nearer to the smaller number. What a round leaves of their spread is within its range in nine swarms of\n"
        "ten: on a grid the same peers meet again, and it matters whose data differ.\n"
    )


def _write_table(rows: Mapping[str, Sequence[str]], stream: TextIO) -> None:
    width = max(map(len, rows))
    of_cells = 2 + max(max(map(len, cells)) for cells in rows.values())
    for name, cells in rows.items():
        stream.write(f"{name:{width}}{''.join(f'{cell:>{of_cells}}' for cell in cells)}\n")


def _span(one: float, other: float, *, digits: int = 2) -> str:
    """From the smaller to the larger, where a difference can be seen."""
    texts = dict.fromkeys(f"{each:.{digits}f}" for each in sorted((one, other)))
    return " to ".join(texts)


def _distance(each: Expected) -> str:
    """Where they do not agree soon, it grows for longer than is simulated."""
    slow = "over " if each.mixing.rounds_to_agree is None and math.isfinite(each.distance[0]) else ""
    return slow + _span(*each.distance, digits=1)


def _left(each: Expected) -> str:
    return _span(*each.mixing.contraction, digits=3)


def _amount(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _rounds(each: Expected) -> str:
    return "over 100" if each.mixing.rounds_to_agree is None else str(each.mixing.rounds_to_agree)


def _draw(path: Path, columns: Sequence[Expected], yours: Expected, there: Conditions) -> None:
    """What a larger group brings, and what it costs."""
    columns = sorted(columns, key=lambda each: each.group_size)
    sizes = [each.group_size for each in columns]
    measures: dict[str, Callable[[Expected], float]] = {
        "distance, in local steps": lambda each: each.distance[1],
        "seconds to average": lambda each: each.round_s,
        "rounds lost with a peer": lambda each: each.rounds_lost,
    }
    figure = _figure()
    figure.suptitle(f"{there.num_peers:,} peers that average {_amount(there.state_bytes / 1e6)} MB")
    for axes, (name, measure) in zip(figure.subplots(1, len(measures)), measures.items(), strict=True):
        if name.startswith("distance"):
            axes.fill_between(sizes, *zip(*(each.distance for each in columns), strict=True), alpha=0.2)
        axes.plot(sizes, [measure(each) for each in columns], marker="o")
        axes.plot(yours.group_size, measure(yours), "o", markersize=10, label="yours")
        axes.set(title=name, xlabel="gossip.group_size", xscale="log", ylim=(0, None))
        axes.set_xticks(sizes, map(str, sizes), minor=False)
        axes.minorticks_off()
    axes.legend()
    try:
        write_atomically(path, _picture(figure, path))
    except OSError as error:
        raise ConfigError(f"--plot {path}: {error.strerror or error}") from None


def _figure() -> Figure:
    from matplotlib.figure import Figure

    return Figure(figsize=(9, 3), layout="constrained")


def _picture(figure: Figure, path: Path) -> bytes:
    ending, kinds = path.suffix.removeprefix(".").lower(), figure.canvas.get_supported_filetypes()
    if ending not in kinds:
        raise ConfigError(f"--plot {path}: its name must end with one of .{', .'.join(kinds)}")
    picture = io.BytesIO()
    figure.savefig(picture, format=ending)
    return picture.getvalue()
