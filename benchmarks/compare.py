"""Compares ray_gossip with DDP, torchft, hivemind and Ray Train on one task, on this machine.

All methods train the same network on the same batches, each through its public interface (`support/methods/`). Each
gets the learning rate of `--lr` that works best for it with the first seed. A local step also sleeps for `--step_s`, as
if it waited for a GPU. Run as root, each process has its own network namespace, in which the kernel counts its traffic
and can limit its link. The conditions are:

    quiet              no disturbance, for --steps local steps
    one machine        the same, with all processes at one address
    slow 3, slow 10    the last process is 3 or 10 times slower, for --seconds
    killed             the second process is killed after a third of --seconds, and is not restarted
    100 Mbit, 10 Mbit  as quiet, with this bandwidth on every link
    10 Mbit far        as 10 Mbit, with 20 ms of latency and 1 % packet loss

The data are scikit-learn's digits, or `--data module:function` as in `data.factory`. torchft needs `--extras`: see
`benchmarks/support/methods/requirements.txt`.

    python benchmarks/compare.py                               one seed: quiet, slow 3 and killed
    python benchmarks/compare.py --seeds 3 --only ours DDP     two methods, with standard deviations
    python benchmarks/compare.py --out all.json --resume       continues an interrupted comparison
"""

from __future__ import annotations

import argparse
import datetime
import importlib.metadata
import json
import os
import platform
import signal
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from support.methods.catalogue import CONDITIONS, METHODS, Condition
from support.methods.run import Outcome, perform
from support.methods.tables import best_lr, lr_table, table_of
from support.methods.task import Task
from support.report import conclude, make_parser, print_table

VERSIONS = ("ray_gossip", "torch", "hivemind", "ray", "torchft")
SETTINGS = ("peers", "steps", "step_s", "seconds", "interval", "marks", "data", "model", "lr", "shards", "batch_size")


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=list(METHODS), default=list(METHODS), metavar="METHOD")
    parser.add_argument("--conditions", nargs="+", choices=list(CONDITIONS), default=["quiet", "slow 3", "killed"])
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=600, help="local steps of a process")
    parser.add_argument("--step_s", type=float, default=0.05, help="seconds that a local step sleeps")
    parser.add_argument("--seconds", type=float, default=30.0, help="training time with a slow or killed process")
    parser.add_argument("--interval", type=int, default=20, help="local steps between two rounds")
    parser.add_argument("--marks", type=int, default=12, help="evaluations during the training")
    parser.add_argument("--data", default="", help="module:function instead of the digits")
    parser.add_argument("--model", default="cnn")
    parser.add_argument("--lr", type=float, nargs="+", default=[0.05], help="each method gets the best of these")
    parser.add_argument("--batch_size", type=int, default=32)
    parser.add_argument("--shards", default="iid", choices=["iid", "dirichlet"])
    parser.add_argument("--extras", type=Path, help="folder in which torchft is installed")
    parser.add_argument("--out", type=Path, default=Path("compare.json"))
    parser.add_argument("--resume", action="store_true", help="skip the runs that OUT already holds; --lr may differ")
    options = parser.parse_args()
    options.out.parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # to remove the namespaces
    if options.out.exists() and not options.resume:
        parser.error(f"{options.out} exists: pass --resume to continue it, or another --out")
    return compare(options)


def compare(options: argparse.Namespace) -> int:
    found = _load(options)
    for condition in (CONDITIONS[name] for name in options.conditions):
        for seed in range(options.seeds):
            is_first = seed == 0 and condition.name == options.conditions[0]
            for name in options.only:
                chosen = best_lr(found["rows"], name)
                for lr in options.lr if chosen is None or is_first else [chosen]:
                    wanted = {"method": name, "condition": condition.name, "seed": seed, "lr": lr}
                    if not any(wanted.items() <= row.items() for row in found["rows"]):
                        outcome = _perform(name, condition, seed, {**found["settings"], "lr": lr}, options.extras)
                        found["rows"].append({**wanted, **asdict(outcome)})
                        options.out.write_text(json.dumps(found, indent=1))
                        print(f"{condition.name}, seed {seed}, {name}, {lr:g}: {outcome.why_not or 'done'}", flush=True)
    for condition in options.conditions:
        table = table_of(condition, found["rows"])
        print_table(condition, table.header, table.rows)
        for name, note in table.notes.items():
            print(f"  {name}: {note}")
    if grid := lr_table(found["rows"]):
        print_table("accuracy of the averaged model, first seed", grid.header, grid.rows)
    return conclude({"rows": len(found["rows"]), "out": str(options.out)}, [])


def _load(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the contents of the output file, or those of a new one."""
    settings = {key: getattr(options, key) for key in SETTINGS}
    if options.out.exists():
        found: dict[str, Any] = json.loads(options.out.read_text())
        if found["settings"] | {"lr": options.lr} != settings:  # each row records its own learning rate
            raise SystemExit(f"{options.out} has other settings, {found['settings']}: pass another --out")
        found["settings"]["lr"] = sorted({*found["settings"]["lr"], *options.lr})
        return found
    return {
        "date": datetime.date.today().isoformat(),
        "machine": f"{os.cpu_count()} cores, {platform.machine()}, Python {platform.python_version()}",
        "versions": {name: _version(name, options.extras) for name in VERSIONS},
        "settings": settings,
        "rows": [],
    }


def _version(name: str, extras: Path | None) -> str | None:
    paths = [*sys.path, *([str(extras)] if extras is not None else [])]
    return next((each.version for each in importlib.metadata.distributions(name=name, path=paths)), None)


def _perform(name: str, condition: Condition, seed: int, settings: dict[str, Any], extras: Path | None) -> Outcome:
    method = METHODS[name]
    if why_not := method.why_not(extras):
        return Outcome(why_not=why_not)
    task = Task(
        folder="",
        rank=0,
        world=settings["peers"],
        seed=seed,
        steps=settings["steps"],
        interval=settings["interval"],
        warm_up=settings["steps"] // 10,
        step_s=settings["step_s"],
        slowness=1.0,
        marks=settings.get("marks", 12),
        data_factory=settings["data"],
        model=settings["model"],
        shards=settings["shards"],
        lr=settings["lr"],
        batch_size=settings["batch_size"],
        method=method.variant,
    )
    return perform(method, task, condition, seconds=settings["seconds"], extras=extras)


if __name__ == "__main__":
    sys.exit(main())
