"""Checks on real sweeps that their clock is fair, and measures the time between two trials. It needs two idle cores.

clock    each method's seconds to the target, with evaluations that take ten times as long. Target: they change
         by less than 10 %, and the winner stays
ddp      averaged gradients in float32 beside the calculated DDP, on an unlimited link. Target: within 25 %
start    the median time from a trial's last step to the next one's first

python benchmarks/sweeps.py
python benchmarks/sweeps.py --only clock --length train.steps     the peers share their work
python benchmarks/sweeps.py --only start --package FOLDER         runs the ray_gossip in that folder
"""

from __future__ import annotations

import csv
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from support.report import conclude, make_parser, print_table

MAX_CHANGE, MAX_GAP_TO_DDP = 0.1, 0.25
EVALUATION_S = 0.25

# The model sleeps, so that the noise of the machine hides no error of the clock. Each evaluation has another length.
MODEL = """
import random, time, torch

class Net(torch.nn.Sequential):
    def forward(self, inputs):
        share = len(inputs) / 364 * random.SystemRandom().uniform(0.7, 1.3)
        time.sleep(0.08 if self.training else share * self.evaluation_s)
        return super().forward(inputs.flatten(1))

def build(in_shape, num_classes, evaluation_s):
    net = Net(torch.nn.Linear(64, 512), torch.nn.ReLU(), torch.nn.Linear(512, num_classes))
    net.evaluation_s = evaluation_s
    return net
"""
LOCAL_SGD = {"steps": 10, "delay": 0, "equal_steps": True, "compression": "4bit"}
METHODS = {
    "gossip": {},
    "gradients": {"gossip": {"average": "gradients", "compression": "8bit"}},
    "local_sgd": {"gossip": LOCAL_SGD},
    "late_local_sgd": {"gossip": LOCAL_SGD | {"delay": 1, "compression": "none"}},  # its rounds span the evaluations
}


def run_sweep(folder: Path, keys: dict[str, Any], package: Path) -> list[dict[str, str]]:
    """Returns the rows of its results, best first."""
    folder.mkdir()
    (folder / "net.py").write_text(MODEL)
    overrides = [f"{key}={json.dumps(value)}" for key, value in {"swarm.num_peers": 2, "tune.seeds": 1, **keys}.items()]
    command = [sys.executable, "-m", "ray_gossip", "tune", *overrides, "--run-dir", "sweep"]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(package.absolute())}, check=True)
    with (folder / "sweep/results.csv").open() as file:
        return [*csv.DictReader(file)]


def race(folder: Path, keys: dict[str, Any], package: Path) -> dict[str, float]:
    """Returns the seconds to the target by method."""
    goal = {"tune.objectives": "seconds_to_target", "tune.stop_at_target": True, "train.eval_every": 10}
    optimizer = {"name": "AdamW", "lr": 0.001, "schedule": "constant", "warmup_steps": 0}
    rows = run_sweep(folder, goal | {"optimizer": optimizer} | keys, package)
    return {row["variant"]: float(row["seconds_to_target"]) for row in rows}


def measure_clock(folder: Path, package: Path, *, length_key: str) -> tuple[dict[str, float], list[str]]:
    keys: dict[str, Any] = {"tune.variants": METHODS, "tune.baselines": ["one_peer", "ddp"], "tune.target_loss": 0.6}
    keys |= {length_key: 200, "emulate.mbit_per_s": 2, "model.factory": "net:build"}
    usual, slow = (
        race(folder / f"clock-{factor}", keys | {"model.args.evaluation_s": factor * EVALUATION_S}, package)
        for factor in (1, 10)
    )

    changes = {name: slow[name] / usual[name] - 1 for name in usual}
    rows = [[name, usual[name], slow[name], f"{changes[name]:+.1%}"] for name in usual]
    print_table("seconds to the target", ["method", "usual", "slow evaluations", "change"], rows)
    failures = [
        f"the seconds of {name} change by {each:.0%}" for name, each in changes.items() if abs(each) >= MAX_CHANGE
    ]
    return changes, failures + ["the winner changes"] * (next(iter(usual)) != next(iter(slow)))


def measure_ddp(folder: Path, package: Path, *, batch_size: int) -> tuple[dict[str, float], list[str]]:
    gradients = {"gossip": {"average": "gradients", "compression": "none"}}
    keys: dict[str, Any] = {"tune.variants.gradients": gradients, "tune.baselines": "ddp", "tune.target_loss": 2.6}
    keys |= {"data": {"factory": "python_manual:load", "args": {"length": 32}, "batch_size": batch_size}}
    keys |= {
        "model": {"name": "gpt", "args": {"width": 128, "num_layers": 2}},
        "module_path": str(package.absolute() / "configs"),
    }
    seconds = race(folder / "ddp", keys, package)

    gap = seconds["gradients"] / seconds["ddp"] - 1
    return seconds, [f"averaged gradients differ from DDP by {gap:.0%}"] * (abs(gap) > MAX_GAP_TO_DDP)


def measure_start(folder: Path, package: Path) -> tuple[dict[str, float], list[str]]:
    run_sweep(
        folder / "start", {"train.local_steps": 50, "space.seed.grid": [0, 1, 2, 3], "tune.max_concurrent": 1}, package
    )
    steps = []
    for path in sorted(folder.glob("start/sweep/trial-*/events.jsonl")):
        events = map(json.loads, path.read_text().splitlines())
        steps.append([each["wall_time"] for each in events if each["event"] == "Progress"])
    return {"gap_s": statistics.median(min(later) - max(earlier) for earlier, later in itertools.pairwise(steps))}, []


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=["clock", "ddp", "start"], default=["clock", "ddp", "start"])
    parser.add_argument("--length", choices=["train.local_steps", "train.steps"], default="train.local_steps")
    parser.add_argument("--batch_size", type=int, default=16, help="for ddp; short steps show the cost of a round")
    parser.add_argument("--package", type=Path, default=Path(__file__).resolve().parents[1])
    options = parser.parse_args()

    parts: dict[str, Callable[..., Any]] = {
        "clock": partial(measure_clock, length_key=options.length),
        "ddp": partial(measure_ddp, batch_size=options.batch_size),
        "start": measure_start,
    }
    figures, failures = {}, []
    with tempfile.TemporaryDirectory() as folder:
        for name in dict.fromkeys(options.only):
            figures[name], missed = parts[name](Path(folder), options.package)
            failures += missed
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
