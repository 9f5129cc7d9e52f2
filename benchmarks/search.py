"""Searches for faults: it runs the real code of drawn swarms in the simulation, and checks what must always hold.

A seed draws the settings, the machines, the links and up to three events (`support/search/scenarios.py`). The checks
are in `support/search/invariants.py`. Each failure is printed with the command that repeats it, and its output is
kept in `build/search/`.

    python benchmarks/search.py 1-1000     the same as `make search SEEDS=1-1000`
    python benchmarks/search.py 17         one seed, with all that its peers print
"""

from __future__ import annotations

import itertools
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from support.report import conclude, make_parser
from support.search.scenarios import draw_scenario, possible_pairs
from support.simulation.runner import SimulationError, simulate

from ray_gossip.system.usage import count_cores

LOGS = Path("build/search")
MAX_CPU_S = 90.0  # of one seed; most need about five


def run_and_check(seed: int) -> list[str]:
    from support.search.invariants import digest_run, find_violations
    from support.search.run import Run

    run = Run(draw_scenario(seed))
    print(f"digest of the run: {digest_run(run)}")
    return find_violations(run)


def check_seed(seed: int, *, shows_output: bool) -> list[str]:
    output = [f"{draw_scenario(seed).describe()}\n"]
    try:
        violations = simulate(partial(run_and_check, seed), seed=seed, max_cpu_s=MAX_CPU_S, on_output=output.append)
    except SimulationError as error:
        output.append(f"{error}\n")
        violations = [f"error: {str(error).strip().splitlines()[-1]}"]

    if shows_output:
        print(*output, sep="", end="")
    elif violations:
        LOGS.mkdir(parents=True, exist_ok=True)
        (LOGS / f"{seed}.log").write_text("".join(output))
    return violations


def parse_seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("seeds", type=parse_seeds, help="FIRST-LAST, one seed, or several of these with commas")
    parser.add_argument("--workers", type=int, default=count_cores())
    options = parser.parse_args()
    seeds, began_at = options.seeds, time.monotonic()

    failed = []
    cores = itertools.cycle(random.sample(sorted(os.sched_getaffinity(0)), len(os.sched_getaffinity(0))))

    # A simulation runs one thread at a time, and hands over faster within one core. Its server inherits that.
    with ThreadPoolExecutor(options.workers, initializer=lambda: os.sched_setaffinity(0, [next(cores)])) as threads:
        results = threads.map(partial(check_seed, shows_output=len(seeds) == 1), seeds)
        for seed, violations in zip(seeds, results, strict=True):
            if violations:
                failed.append(seed)
                print(f"make search SEEDS={seed}", *violations[:4], sep="\n    ", flush=True)

    figures = {"seeds": len(seeds), "failed": failed, "seconds": time.monotonic() - began_at}
    if len(seeds) > 1:
        covered = set().union(*(draw_scenario(seed).value_pairs() for seed in seeds))
        missing = sorted(possible_pairs() - covered, key=str)
        print(f"covered {len(covered)} of {len(covered) + len(missing)} pairs of values")
        for (row, value), (other_row, other_value) in missing[:10]:
            print(f"    not covered: {row}={value} with {other_row}={other_value}")
    return conclude(figures, [f"{len(failed)} of {len(seeds)} seeds have failed"] if failed else [])


if __name__ == "__main__":
    sys.exit(main())
