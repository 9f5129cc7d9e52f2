"""Compares ray_gossip with DDP, with torchft's DiLoCo and with an earlier version of itself, on fast and slow links.

All methods train the same network on the same samples, each through its public interface (`support/methods/`): a small
GPT with `--text`, otherwise an image model. Each process has its own network namespace, in which the kernel limits the
link and counts the traffic; that needs root. The speed of a link follows from the size of the model and from the time
of a local step without communication, which is measured first. The conditions are:

    fast                            four peers, no limit
    medium, narrow, slow, slower    an uncompressed round takes 2, 6, 16 or 64 local steps
    pairs                           as slow, with eight peers in groups of two
    eight, sixteen                  more peers share the same batch, without a limit
    fours, random-pairs, alpha      as eight; in groups of four, in random pairs, or with gossip.alpha=0.9
    fours-straggler                 as fours; the steps of one peer take five times as long
    fours-jitter                    as fours; one step in twenty takes four times as long
    grid                            sixteen peers in groups of four
    straggler                       as fast; the steps of one peer take six times as long
    replaced                        as fast; one peer is killed after a quarter of the steps, and a new one joins

The method `plain mean` is ray_gossip without `gossip.rescale` and `gossip.average_second_moments`. `DDP-bf16` and
`PowerSGD-RANK` are DDP with torch's hooks. PowerSGD starts after a tenth of the steps, so its time also needs `DDP`.

A method tries its settings with the first seed in the first condition that it runs, and keeps the one with the lowest
loss. It tries further learning rates until the best lies inside their range, unless `--lr` gives only one. DDP and
DiLoCo wait for every round, so their loss does not depend on the link. It is measured once, without a limit and without
sleeping, and their time and traffic are extrapolated from a short run on each link. With `--shorter`, DDP also trains
for fewer steps, from which follow the samples and the seconds that each method needs for the same loss.

Runs that `--out` already holds are skipped, so several commands can fill one file. For torchft's `--extras`, see
`support/methods/requirements.txt`.

    python benchmarks/compare.py --text input.txt --seeds 3 --conditions fast slow --shorter
    python benchmarks/compare.py --text input.txt --width 128 --layers 5 --conditions fast medium --out larger.json
    python benchmarks/compare.py --text input.txt --skewed --lr 0.003 --conditions fast --out skewed.json
    python benchmarks/compare.py --text input.txt --only ray_gossip earlier --earlier FOLDER --conditions slow pairs
    python benchmarks/compare.py --data module:function --steps 390 --batch_size 32 --step_s 0 --out images.json
"""

from __future__ import annotations

import argparse
import datetime
import importlib.metadata
import json
import math
import os
import platform
import re
import signal
import statistics
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from support.links import Link, why_not
from support.methods.catalogue import (
    BF16,
    CONDITIONS,
    DDP,
    DILOCO,
    LOSS_ONLY,
    OURS,
    PLAIN,
    PLAIN_SETTINGS,
    POWER_SGD,
    POWER_SGD_START,
    SHORTER,
    SYNCHRONOUS,
    Condition,
    Method,
    find_method,
)
from support.methods.run import Failed, perform
from support.methods.tables import (
    METHODS,
    Results,
    best_setting,
    results_table,
    rivals_table,
    search_rows,
    settings_table,
)
from support.methods.task import Task
from support.methods.workloads import build_workload
from support.report import conclude, make_parser, print_table

from ray_gossip.errors import UserError

VERSIONS = ("ray_gossip", "torch", "torchft")
CURVE_MARKS = 16
TIMING_MARKS = 4
TIMING_STEPS = 30  # two marks of a timing run are at least as far apart as this many local steps take

LR_RATIO, MAX_RATES = 1.5, 8  # between the learning rates that a search adds
RECIPE = ("optimizer", "weight_decay", "beta2", "width", "layers", "lora", "skewed", "words")  # fields of `Task`

Setting = dict[str, Any]


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=METHODS, default=[OURS, DDP])
    parser.add_argument("--conditions", nargs="+", choices=list(CONDITIONS), default=["slow", "fast"])
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--text", type=Path, help="a text file, on which the GPT trains")
    parser.add_argument("--data", default="", help="images instead of the digits: module:function, as in data.factory")
    parser.add_argument("--model", default="cnn", help="for images, as in model.name")
    parser.add_argument("--steps", type=int, default=800, help="local steps of a peer")
    parser.add_argument("--batch_size", type=int, default=16, help="of each of four peers")
    parser.add_argument("--step_s", type=float, default=0.03, help="seconds that a step sleeps, as if on a GPU")
    parser.add_argument("--lr", type=float, nargs="+", help="to try; default: from 0.003 for text, 0.05 for images")
    parser.add_argument("--shorter", action="store_true", help="also run DDP with 75 and 50 %% of the steps")
    parser.add_argument("--optimizer", choices=["sgd", "adamw", "muon"], default="", help="default: adamw for text")
    parser.add_argument("--weight_decay", type=float, default=Task.weight_decay, help="of AdamW and Muon")
    parser.add_argument("--beta2", type=float, default=Task.beta2, help="of AdamW")
    parser.add_argument("--width", type=int, default=Task.width, help="of the GPT")
    parser.add_argument("--layers", type=int, default=Task.layers, help="of the GPT")
    parser.add_argument("--lora", default="", help="a GPT-2 of the Hugging Face hub, whose adapters learn the text")
    parser.add_argument("--words", type=int, default=0, help="a vocabulary of so many words instead of the characters")
    parser.add_argument("--skewed", action="store_true", help="each peer gets other classes, or swapped letters")
    parser.add_argument(
        "--diloco",
        type=_parse_diloco_setting,
        nargs="+",
        default=[_parse_diloco_setting(text) for text in ("16,0.7,0.9", "16,1,0.5", "32,1,0.5")],
        metavar="INTERVAL,LR,MOMENTUM",
        help="settings of DiLoCo's outer step to try",
    )
    parser.add_argument("--earlier", type=Path, help="folder with a checkout of an earlier version")
    parser.add_argument("--extras", type=Path, help="folder in which torchft is installed")
    parser.add_argument("--out", type=Path, default=Path("compare.json"))
    parser.add_argument("--forget", nargs="+", choices=METHODS, default=[], help="drop these methods' runs from OUT")
    options = parser.parse_args()
    if min(options.seeds, options.steps, *options.lr or ()) <= 0 or options.step_s < 0:
        parser.error("--seeds, --steps and --lr must be positive, and --step_s must not be negative")
    if options.batch_size * Condition().peers < max(CONDITIONS[each].peers for each in options.conditions):
        parser.error("a peer would get no sample: raise --batch_size")
    if options.text and options.data:
        parser.error("pass either --text or --data")
    if options.text and not options.text.exists():
        parser.error(f"there is no {options.text}: pass a text file as --text")
    if not options.text and (options.width, options.layers) != (Task.width, Task.layers):
        parser.error("--width and --layers describe the GPT: pass --text")
    if options.words and (options.words < 2 or options.lora or not options.text):
        parser.error("--words needs at least 2, and --text without --lora")
    torch.set_num_threads(1)  # the idle threads of an evaluation would spin during the next run
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # to remove the namespaces
    try:
        comparison = Comparison(options)
        comparison.run()
    except (UserError, Failed) as error:
        raise SystemExit(f"error: {error}") from None
    print_table("settings", *settings_table(comparison.results))
    print_table("results", *results_table(comparison.results))
    print_table("seconds to DDP's loss, and traffic", *rivals_table(comparison.results))
    return conclude({"runs": len(comparison.results["rows"]), "out": str(options.out)}, comparison.failures)


def _parse_diloco_setting(text: str) -> Setting:
    interval, outer_lr, momentum = text.split(",")
    return {"interval": int(interval), "outer_lr": float(outer_lr), "momentum": float(momentum)}


class Comparison:
    """Performs the runs that the options ask for and the output file lacks."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._methods = {
            name: find_method(name, extras=options.extras, earlier=options.earlier) for name in options.only
        }
        self._lrs = options.lr or [0.003 if options.text else 0.05]
        self._task = Task(
            world=Condition().peers,
            steps=options.steps,
            step_s=options.step_s,
            lr=self._lrs[0],
            batch_size=options.batch_size,
            text=str(options.text.resolve()) if options.text else "",
            data=options.data,
            model=options.model,
            **{key: getattr(options, key) for key in RECIPE},
        )
        num_parameters = sum(
            each.numel() for each in build_workload(self._task).network.parameters() if each.requires_grad
        )
        self._no_namespaces = why_not(Link(mbit_per_s=1.0))
        if self._no_namespaces and any(CONDITIONS[each].round_steps for each in options.conditions):
            raise UserError(f"{self._no_namespaces}: only conditions without a limit can run")
        if DILOCO in options.only and any(options.steps % each["interval"] for each in options.diloco):
            raise UserError("DiLoCo must end with a round: give --steps that every interval of --diloco divides")
        self.results = _load(options, num_parameters)
        self.failures: list[str] = []

    def run(self) -> None:
        for name in self._methods:
            conditions = [each for each in self._options.conditions if CONDITIONS[each].applies_to(name)]
            if not conditions:
                continue
            trained = [LOSS_ONLY] if name in SYNCHRONOUS else conditions
            if (setting := self._choose_setting(name, trained[0])) is None:
                continue
            for condition in trained:
                for seed in range(self._options.seeds):
                    self._run_once(name, condition, seed, setting)
            for condition in conditions if name in SYNCHRONOUS else ():
                self._run_once(name, condition, 0, setting)
            for condition in SHORTER if name == DDP and self._options.shorter else ():
                self._run_once(name, condition, 0, setting)

    def _choose_setting(self, name: str, condition: str) -> Setting | None:
        """Tries DiLoCo's outer steps with the middle learning rate, and then all learning rates."""
        rows = self.results["rows"]
        condition = next((row["condition"] for row in rows if row["method"] == name), condition)
        if name == DILOCO:
            for outer in self._options.diloco:
                self._run_once(name, condition, 0, {"lr": statistics.median_low(self._lrs), **outer})
        chosen = best_setting(rows, name)
        if chosen is None and name == DILOCO:
            return None
        for lr in self._lrs if self._options.lr or chosen is None else ():
            self._run_once(name, condition, 0, {**(chosen or {}), "lr": lr})
        for _ in range(MAX_RATES if len(self._options.lr or ()) != 1 else 0):
            best, tried = best_setting(rows, name), [row["setting"]["lr"] for row in search_rows(rows, name)]
            if best is None or min(tried) < best["lr"] < max(tried):
                break
            lr = best["lr"] * (LR_RATIO if best["lr"] == max(tried) else 1 / LR_RATIO)
            self._run_once(name, condition, 0, best | {"lr": float(f"{lr:.2g}")})
        return best_setting(rows, name)

    def _run_once(self, name: str, condition: str, seed: int, setting: Setting) -> None:
        key = {"method": name, "condition": condition, "seed": seed, "setting": setting}
        if any(all(row[field] == value for field, value in key.items()) for row in self.results["rows"]):
            return
        task = replace(self._task_in(condition), seed=seed, lr=setting["lr"], sends_bf16=name == BF16)
        if name == PLAIN:
            task = replace(task, gossip=task.gossip | PLAIN_SETTINGS)
        if name == DILOCO:
            task = replace(task, interval=setting["interval"], outer=(setting["outer_lr"], setting["momentum"]))
        is_timing = name in SYNCHRONOUS and condition in CONDITIONS
        is_small_gpt = task.text and not task.lora and task.width == Task.width
        if is_timing:
            round_steps = CONDITIONS[condition].round_steps / (8 if name in POWER_SGD else 1)  # roughly
            num_rounds = math.ceil(TIMING_STEPS / (task.interval + round_steps))
            task = replace(task, steps=TIMING_MARKS * num_rounds * task.interval, marks=TIMING_MARKS)
        elif is_small_gpt and seed == 0 and condition in ("slow", LOSS_ONLY):  # the runs of the plot
            task = replace(task, marks=CURVE_MARKS)
        if name in POWER_SGD:  # a timing run compresses from its first mark on; DDP's timing covers the steps before
            task = replace(
                task, power_sgd=(POWER_SGD[name], 2 if is_timing else max(2, round(POWER_SGD_START * task.steps)))
            )
        link = self._link(condition)
        title = f"{name}, {condition}, seed {seed}, {setting}"
        began = time.monotonic()
        try:
            figures = perform(self._methods[name], task, link, is_timing=is_timing)
        except Failed as error:
            self.failures.append(f"{title}: {error}")
            print(self.failures[-1], flush=True)
            return
        self.results["rows"].append(key | figures)
        self._options.out.write_text(json.dumps(self.results, indent=1) + "\n")
        shown = ", ".join(
            f"{field} {figures[field]:.4g}" for field in ("loss", "norm", "seconds", "step_s") if field in figures
        )
        print(f"{title}: {shown} {figures.get('rounds', '')} ({time.monotonic() - began:.0f} s)", flush=True)

    def _task_in(self, name: str) -> Task:
        if name not in CONDITIONS:
            return replace(self._task, step_s=0.0, steps=round(self._task.steps * SHORTER.get(name, 1)))
        condition = CONDITIONS[name]
        return replace(
            self._task,
            world=condition.peers,
            batch_size=self._task.batch_size * self._task.world // condition.peers,
            gossip=condition.gossip,
            replaces_a_peer=condition.replaces_a_peer,
            stall=condition.stall,
            jitter=condition.jitter,
        )

    def _link(self, name: str) -> Link | None:
        """Returns a condition's link. The output file keeps it, so that all methods get the same."""
        if name not in CONDITIONS or self._no_namespaces:
            return None
        condition = CONDITIONS[name]
        if not condition.round_steps:
            return Link()
        if name not in self.results["links"]:
            group_size = condition.gossip.get("group_size", condition.peers)
            # In an all-reduce, each member sends all slices but its own, and then its mean to all others.
            megabits = 2 * (group_size - 1) / group_size * 32 * self.results["parameters"] / 1e6
            self.results["links"][name] = megabits / (condition.round_steps * self._measure_step_s(name))
        return Link(mbit_per_s=self.results["links"][name])

    def _measure_step_s(self, name: str) -> float:
        """Returns the seconds of a local step while all peers of a condition train without communication."""
        task = replace(self._task_in(name), steps=60, marks=TIMING_MARKS, replaces_a_peer=False)
        known: dict[str, float] = self.results["step_s_by_peers"]
        if str(task.world) not in known:
            known[str(task.world)] = perform(Method("alone"), task, None, is_timing=True)["step_s"]
            print(f"a local step of {task.world} peers takes {1000 * known[str(task.world)]:.1f} ms", flush=True)
        return known[str(task.world)]


def _processor_name() -> str:
    found = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return found[1] if found else platform.machine()


def _load(options: argparse.Namespace, num_parameters: int) -> Results:
    """Returns the contents of the output file, or those of a new one."""
    settings = {
        "text": options.text.name if options.text else "",
        "data": options.data,
        "model": "" if options.text else options.model,
        **{key: getattr(options, key) for key in ("steps", "batch_size", "step_s")},
        **{key: getattr(options, key) for key in RECIPE if getattr(options, key) != getattr(Task, key)},
    }
    results: Results = {
        "date": datetime.date.today().isoformat(),
        "machine": f"{os.cpu_count()} cores, {_processor_name()}, Python {platform.python_version()}",
        "versions": {},
        "settings": settings,
        "parameters": num_parameters,
        "step_s_by_peers": {},
        "links": {},  # Mbit/s by condition
        "rows": [],
    }
    options.out.parent.mkdir(parents=True, exist_ok=True)
    try:
        results = json.loads(options.out.read_text()) if options.out.exists() else results
        has_other_settings = results["settings"] != settings
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UserError(f"{options.out} holds no results of this program ({error!r}): pass another --out") from None
    if has_other_settings:
        raise UserError(f"{options.out} has other settings, {results['settings']}: pass another --out")
    results["rows"] = [row for row in results["rows"] if row["method"] not in options.forget]
    paths = [*sys.path, *([str(options.extras)] if options.extras else [])]
    for name in VERSIONS:
        for distribution in importlib.metadata.distributions(name=name, path=paths):
            results["versions"].setdefault(name, distribution.version)
    return results


if __name__ == "__main__":
    sys.exit(main())
