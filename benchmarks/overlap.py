"""Measures how much averaging slows down the local steps.

Peers on this machine average a million parameters in pairs, every 20 local steps. A local step sleeps for 50 ms, as if
it waited for a GPU. The variants are no communication, `engine=gossip` with and without overlap, and `engine=hivemind`.
Relative speed is local steps per second divided by those without communication. Step times include all that averaging
adds to a step.

Targets: four peers keep 0.97 of their speed, and 99 % of their steps take at most 0.10 s. Eight peers have no target,
because two cores are too few for them.

`--millions` measures larger models instead, with a round every 10 s and without the optimizer's update, which a GPU
would do. Each size must keep 0.97 of its speed.

    python benchmarks/overlap.py                             about 4 minutes on two cores
    python benchmarks/overlap.py --seconds 10 --only-four    about a minute
    python benchmarks/overlap.py --millions 1 25 100
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
from support.peers import FlatPeer, Summary, measure, start_peers
from support.report import conclude, make_parser, print_table

from ray_gossip.config import Config, parse

STEP_S, SIZE = 0.05, 1_000_000
INTERVAL_STEPS, LARGE_INTERVAL_STEPS = 20, 200
BASELINE = "no communication"
VARIANTS: dict[str, dict[str, Any]] = {
    BASELINE: {"gossip": {"group_size": 1}},
    "gossip": {},
    "gossip, overlap=false": {"gossip": {"overlap": False}},
    "engine=hivemind": {"engine": "hivemind"},
}
COLUMNS = {
    "steps_per_s": "steps/s",
    "relative_speed": "relative speed",
    "p50_s": "step p50 s",
    "p99_s": "p99 s",
    "longest_s": "max s",
    "round_s": "round s",
    "blocked_s": "blocked s",
    "rounds": "rounds",
}
MIN_SPEED, MAX_P99_S = 0.97, 0.10


class IdlePeer(FlatPeer):
    """A peer whose local step does not update the model."""

    def compute(self) -> None:
        self.model.samples += 1


def config_of(variant: str, num_peers: int) -> Config:
    options = VARIANTS[variant]
    gossip = {"group_size": 2, "steps": INTERVAL_STEPS, **options.get("gossip", {})}
    return parse({**options, "swarm": {"num_peers": num_peers}, "gossip": gossip})


def figures_of(summary: Summary, baseline: Summary) -> dict[str, Any]:
    """Returns the figures of `COLUMNS`. The times of rounds are medians."""
    return {
        "steps_per_s": summary.steps_per_s,
        "relative_speed": summary.steps_per_s / baseline.steps_per_s,
        "p50_s": float(np.quantile(summary.step_s, 0.5)),
        "p99_s": float(np.quantile(summary.step_s, 0.99)),
        "longest_s": max(summary.step_s),
        "round_s": summary.round_s,
        "blocked_s": statistics.median([report.blocked_s for report in summary.reports] or [0.0]),
        "rounds": summary.outcomes,
    }


def print_figures(title: str, first_column: str, figures: dict[Any, dict[str, Any]]) -> None:
    rows = [[name, *(each[key] for key in COLUMNS)] for name, each in figures.items()]
    print_table(title, [first_column, *COLUMNS.values()], rows)


def compare_variants(num_peers: int, seconds: float) -> dict[str, dict[str, Any]]:
    """Runs the variants one after the other on the same peers. Returns the figures by variant."""
    with start_peers(FlatPeer, num_peers) as peers:
        summaries = {
            variant: measure(peers, config_of(variant, num_peers), step_s=STEP_S, size=SIZE, seconds=seconds)
            for variant in VARIANTS
        }
    figures = {variant: figures_of(summary, summaries[BASELINE]) for variant, summary in summaries.items()}
    intervals = [each.interval_steps for each in summaries["gossip"].reports if each.interval_steps is not None]
    figures["gossip"]["mean_interval"] = statistics.fmean(intervals)
    print_figures(f"{num_peers} peers, {seconds:g} s each", "", figures)
    return figures


def compare_sizes(millions: Sequence[int], seconds: float) -> int:
    """Measures four peers with models of each size. Returns the exit code."""
    figures: dict[int, dict[str, Any]] = {}
    configs = [
        parse({"swarm": {"num_peers": 4}, "gossip": gossip})
        for gossip in ({"group_size": 1}, {"group_size": 2, "steps": LARGE_INTERVAL_STEPS})
    ]
    for size in millions:
        with start_peers(IdlePeer, 4) as peers:
            baseline, summary = (
                measure(peers, config, step_s=STEP_S, size=size * 1_000_000, seconds=seconds) for config in configs
            )
        figures[size] = figures_of(summary, baseline)
    title = f"4 peers in pairs, a round every {LARGE_INTERVAL_STEPS * STEP_S:g} s, {seconds:g} s each"
    print_figures(title, "million parameters", figures)
    failures = [
        f"with {size} million parameters, peers kept {each['relative_speed']:.3f} of their speed"
        for size, each in figures.items()
        if each["relative_speed"] < MIN_SPEED
    ]
    return conclude({"millions": figures}, failures)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="training time of each variant")
    parser.add_argument("--only-four", action="store_true", help="skip the swarm of eight peers")
    parser.add_argument("--millions", type=int, nargs="+", help="measure models of so many million parameters instead")
    options = parser.parse_args()
    if options.millions:
        return compare_sizes(options.millions, max(options.seconds, 3 * LARGE_INTERVAL_STEPS * STEP_S))
    sizes = (4,) if options.only_four else (4, 8)
    figures = {f"{num_peers} peers": compare_variants(num_peers, options.seconds) for num_peers in sizes}
    gossip = figures["4 peers"]["gossip"]
    failures = []
    if gossip["relative_speed"] < MIN_SPEED:
        failures.append(f"peers kept {gossip['relative_speed']:.3f} of their speed, less than {MIN_SPEED}")
    if gossip["p99_s"] > MAX_P99_S:
        failures.append(f"the p99 of a step is {gossip['p99_s']:.3f} s, more than {MAX_P99_S} s")
    if set(gossip["rounds"]) != {"averaged"}:
        failures.append(f"not all rounds averaged: {gossip['rounds']}")
    # A peer that lags is called to a round a step early, so single intervals may be shorter.
    if abs(gossip["mean_interval"] - INTERVAL_STEPS) > 0.5:
        failures.append(f"rounds came every {gossip['mean_interval']:.1f} local steps instead of {INTERVAL_STEPS}")
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
