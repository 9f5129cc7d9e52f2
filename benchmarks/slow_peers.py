"""Measures how long a fixed amount of work takes if one of four peers is slow, dies or hangs.

The work is `--epochs` of the digits in batches of 16, and each step sleeps for `--step_s`, as if it waited for a GPU.
The time runs from the first step to the saved model. The ideal is the work divided by the peers' summed speed, which a
plain loop measures first. ray_gossip runs on Ray: the built-in loop with `train.epochs`, the loop of `ray-gossip init`
with `peer.loader`, and the two trainers with `share_work=True`. DDP gives each process an equal share.

All methods train the model of `ray-gossip init` from the same weights, with its data and its constant learning rate.
Only `train.epochs` has the built-in model and recipe, so its accuracy is not comparable. The table gives the means over
the seeds, and the standard deviation of the accuracy. Over five seeds or more, the mean accuracy must be at most a
point below DDP's.

    quiet              no disturbance
    slow 3, slow 10    the last peer is 3 or 10 times slower
    killed             the second peer is killed when a quarter of the work is done, and is not replaced
    hung               its loop stops then, but its process lives on; ray_gossip only, which has `swarm.final_s` more

    python benchmarks/slow_peers.py        about 40 minutes on two idle cores
    python benchmarks/slow_peers.py --only peer.loader DDP --conditions "slow 3" --seeds 0 1 2 3 4
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from support.methods.run import LOCALHOST, Failed, Processes
from support.methods.task import Task
from support.methods.workloads import Template
from support.processes import RAY_GOSSIP, ProcessTag
from support.report import conclude, make_parser, print_table

from ray_gossip import models
from ray_gossip.config.schema import Config

NUM_PEERS, BATCH_SIZE, KILLED_PEER, KILLED_AT = 4, 16, 1, 0.25
NUM_SAMPLES = Config().data.num_train or 0
LOOPS = {"peer.loader": "loader_loop", "Lightning": "lightning_loop", "Hugging Face": "hugging_face_loop"}
OURS = ("train.epochs", *LOOPS)
DDP = "DDP"
MAX_TIMES_IDEAL = 1.15
MAX_ACCURACY_LOSS = 0.015  # five of the test images
MAX_GAP_TO_DDP, MIN_SEEDS = 0.01, 5  # single runs of DDP differ by more than that gap
LR = 0.02  # that of `ray-gossip init`
START_S, POLL_S = 300.0, 0.1


class Condition(NamedTuple):
    slowness: float = 1.0  # of the last peer
    kills: bool = False
    hangs: bool = False

    @property
    def notice_s(self) -> float:
        """How long a run waits for a peer that may only pause."""
        return Config().swarm.final_s if self.hangs else 0.0


CONDITIONS = {
    "slow 3": Condition(slowness=3.0),
    "quiet": Condition(),
    "slow 10": Condition(slowness=10.0),
    "killed": Condition(kills=True),
    "hung": Condition(hangs=True),
}


class Result(NamedTuple):
    seconds: float = math.nan
    accuracy: float = math.nan  # of the averaged model
    work: float = math.nan  # the samples trained on, as a share of the epochs
    note: str = ""


class Work(NamedTuple):
    epochs: int
    step_s: float  # of sleep
    compute_s: float  # the rest of a step

    @property
    def quiet_s(self) -> float:
        return self.epochs * NUM_SAMPLES / BATCH_SIZE * self.step_s / NUM_PEERS

    def ideal_s(self, condition: Condition) -> float:
        num_steps = self.epochs * NUM_SAMPLES / BATCH_SIZE
        steps_per_s = 1 / (self.step_s + self.compute_s)
        if condition.kills or condition.hangs:
            return (num_steps - KILLED_AT * self.quiet_s * steps_per_s) / ((NUM_PEERS - 1) * steps_per_s)
        return num_steps / ((NUM_PEERS - 1) * steps_per_s + 1 / (condition.slowness * self.step_s + self.compute_s))

    def deadline(self, condition: Condition) -> float:
        return time.time() + START_S + 2 * condition.slowness * self.quiet_s


def measure_compute_s(step_s: float, num_steps: int = 30) -> float:
    """Returns how much longer than its sleep a step of the built-in model takes in a plain loop."""
    torch.set_num_threads(1)
    model = models.build(Config().model, in_shape=(1, 8, 8), num_classes=10, seed=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    durations = []
    for _ in range(num_steps):
        started = time.monotonic()
        time.sleep(step_s)
        optimizer.zero_grad()
        model(torch.rand(BATCH_SIZE, 1, 8, 8)).mean().backward()
        optimizer.step()
        durations.append(time.monotonic() - started)
    return statistics.median(durations) - step_s


def main() -> int:
    parser = make_parser(__doc__)
    conditions = list(CONDITIONS)
    parser.add_argument("--only", nargs="+", choices=[*OURS, DDP], default=[*OURS, DDP], metavar="METHOD")
    parser.add_argument("--conditions", nargs="+", choices=conditions, default=conditions)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="of the weights and the order of the samples")
    parser.add_argument("--epochs", type=int, default=18)
    parser.add_argument("--step_s", type=float, default=0.1)
    options = parser.parse_args()
    work = Work(options.epochs, options.step_s, measure_compute_s(options.step_s))
    by_seed = [measure_all(options, work, seed) for seed in options.seeds]
    results = {run: mean_result([each[run] for each in by_seed]) for run in by_seed[0]}

    rows, failures = [], []
    for (condition, method), result in sorted(results.items()):
        ideal_s = work.ideal_s(CONDITIONS[condition])
        times_ideal = result.seconds / ideal_s
        accuracies = [each[condition, method].accuracy for each in by_seed]
        deviation = torch.tensor(accuracies).std().item() if len(accuracies) > 1 else None
        times = [result.seconds, ideal_s, times_ideal]
        rows.append([condition, method, *times, result.accuracy, deviation, result.work, result.note])

        if method in OURS and not result.seconds <= MAX_TIMES_IDEAL * ideal_s + CONDITIONS[condition].notice_s:
            failures.append(f"{method}, {condition}: {times_ideal:.2f} times the ideal {result.note}")
        if method in OURS and result.accuracy < results.get(("quiet", method), result).accuracy - MAX_ACCURACY_LOSS:
            failures.append(f"{method}, {condition}: accuracy {result.accuracy:.3f} is below that of the quiet run")
        gap = results.get((condition, DDP), result).accuracy - result.accuracy
        if method in LOOPS and len(by_seed) >= MIN_SEEDS and gap > MAX_GAP_TO_DDP:
            failures.append(f"{method}, {condition}: accuracy {result.accuracy:.3f} is {gap:.3f} below DDP's")

    header = ["condition", "method", "seconds", "ideal", "times ideal", "accuracy", "deviation", "work", "note"]
    print_table("from the first step to the saved model", header, rows)
    return conclude({"rows": [dict(zip(header, row, strict=True)) for row in rows]}, failures)


def mean_result(results: list[Result]) -> Result:
    """Returns the mean over the seeds, which is not a number if a run has failed."""
    return Result(
        seconds=statistics.fmean(each.seconds for each in results),
        accuracy=statistics.fmean(each.accuracy for each in results),
        work=statistics.fmean(each.work for each in results),
        note=next((each.note for each in results if each.note), ""),
    )


def measure_all(options: argparse.Namespace, work: Work, seed: int) -> dict[tuple[str, str], Result]:
    """Runs one method at a time. The longest run, which hardly uses the processor, goes on beside the others."""

    def measure(condition: str, method: str) -> Result:
        with tempfile.TemporaryDirectory() as folder:
            if method in OURS:
                result = measure_ours(method, CONDITIONS[condition], work, seed, Path(folder))
            else:
                result = measure_ddp(CONDITIONS[condition], work, seed, Path(folder))
        figures = f"{result.seconds:.1f} s, accuracy {result.accuracy:.3f}"
        print(f"{condition}, {method}, seed {seed}: {figures} {result.note}", flush=True)
        return result

    runs = [(each, method) for method in (DDP, *OURS) if method in options.only for each in options.conditions]
    runs = [(condition, method) for condition, method in runs if method in OURS or not CONDITIONS[condition].hangs]
    longest = [(condition, method) for condition, method in runs if condition == "slow 10" and method == DDP]
    with ThreadPoolExecutor(max_workers=1) as pool:
        futures = {run: pool.submit(measure, *run) for run in longest}
        results = {run: measure(*run) for run in runs if run not in longest}
    return results | {run: future.result() for run, future in futures.items()}


def measure_ours(method: str, condition: Condition, work: Work, seed: int, folder: Path) -> Result:
    """Starts the clock when all peers are ready for their first step."""
    pace = json.dumps({"folder": str(folder), "step_s": work.step_s, "slowness": condition.slowness})
    environment = {**ProcessTag().environment(), "OMP_NUM_THREADS": "1"}
    if method in LOOPS:
        subprocess.run([*RAY_GOSSIP, "init"], cwd=folder, env=environment, check=True, capture_output=True)
        words = ["config.yaml", f"train.loop=support.uneven_peers:{LOOPS[method]}", f"train.loop_args.pace={pace}"]
        words += [f"train.loop_args.epochs={work.epochs}", f"train.loop_args.batch_size={BATCH_SIZE}"]
        words += [f"train.loop_args.lr={LR}", f"train.loop_args.seed={seed}"]
    else:
        words = ["model.factory=support.uneven_peers:build_model", f"model.args.pace={pace}", f"model.args.seed={seed}"]
        words += [f"train.epochs={work.epochs}", f"data.batch_size={BATCH_SIZE}"]
    words += [f"seed={seed}", f"swarm.num_peers={NUM_PEERS}", "swarm.max_replacements=0", "--run-dir", "run"]
    deadline = work.deadline(condition)
    is_fault_due = condition.kills or condition.hangs
    with (
        (folder / "output").open("wb") as output,
        subprocess.Popen(
            [*RAY_GOSSIP, "train", *words], cwd=folder, env=environment, stdout=output, stderr=output
        ) as run,
    ):
        try:
            while run.poll() is None and time.time() < deadline:
                if len(list(folder.glob("ready-*"))) == NUM_PEERS and not (folder / "go").exists():
                    (folder / "go").touch()
                if is_fault_due and time.time() > first_step_time(folder) + KILLED_AT * work.quiet_s:
                    is_fault_due = False
                    (ready,) = folder.glob(f"ready-{KILLED_PEER}-*")
                    if condition.kills:
                        os.kill(int(ready.name.rpartition("-")[2]), signal.SIGKILL)
                    else:
                        (folder / f"hang-{KILLED_PEER}").touch()
                time.sleep(POLL_S)
        finally:
            run.terminate()
    model = folder / "run" / "model.pt"
    if not model.exists():
        return Result(note=f"no model: {(folder / 'output').read_text().strip().splitlines()[-1][:200]}")
    summary = json.loads((folder / "run" / "summary.json").read_text())
    events = map(json.loads, (folder / "run" / "events.jsonl").read_text().splitlines())
    samples = {event["peer_index"]: event["samples"] for event in events if "samples_per_s" in event}
    return Result(
        seconds=model.stat().st_mtime - first_step_time(folder),
        accuracy=summary["merged_accuracy"] or summary["reported"]["merged_accuracy"],
        work=sum(samples.values()) / (work.epochs * NUM_SAMPLES),
    )


def first_step_time(folder: Path) -> float:
    return (folder / "go").stat().st_mtime if (folder / "go").exists() else math.inf


def measure_ddp(condition: Condition, work: Work, seed: int, folder: Path) -> Result:
    task = Task(
        folder=str(folder),
        world=NUM_PEERS,
        steps=max(1, round(work.quiet_s / work.step_s)),
        step_s=work.step_s,
        slowness=condition.slowness,
        is_template=True,
        seed=seed,
        lr=LR,
        batch_size=BATCH_SIZE,
    )
    deadline = work.deadline(condition)
    ranks = list(range(NUM_PEERS))
    with Processes("ddp", task, [LOCALHOST] * NUM_PEERS) as processes:
        # The first process that finishes has the final model.
        while not (finished := list(filter(processes.has_finished, ranks))):
            began = min((line["at"] for line in processes.lines(0)), default=math.inf)
            try:
                processes.check(ranks)
            except Failed as error:
                return Result(note=f"fails: {str(error)[:80]}")
            if time.time() > deadline:
                return Result(note="does not finish")
            if condition.kills and KILLED_PEER in ranks and time.time() > began + KILLED_AT * work.quiet_s:
                processes.all[KILLED_PEER].kill()
                ranks.remove(KILLED_PEER)
            time.sleep(POLL_S)
    first, *_, last = processes.lines(finished[0])
    return Result(
        seconds=last["at"] - first["at"],
        accuracy=Template(task).measure_accuracy(processes.load_state(finished[0])),
        work=last["step"] * NUM_PEERS * BATCH_SIZE / (work.epochs * NUM_SAMPLES),
    )


if __name__ == "__main__":
    sys.exit(main())
