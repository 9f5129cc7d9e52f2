"""Shows how well a swarm with default settings learns at a GPU's pace. It needs no GPU.

In the simulation, a small model learns for real, while its steps, its arithmetic of rounds and its all-reduces take the
times of a large model on an H200; docs/benchmarks/README.md says which of them are estimates. Links are slower by the
ratio of the two models' sizes. Peers have a GPU each, or take turns on one. One process that accumulates the batches of
all peers stands for DDP.

Targets: with ResNet-18's times, peers average at every step, and end within a point of DDP. With GPT-2's times, no link
gives a loss that is more than 0.02 above that of a slower one.

    python benchmarks/gpu_pace.py resnet18      needs CIFAR-10; about 20 minutes of one core
    python benchmarks/gpu_pace.py gpt2          about 10 minutes
    python benchmarks/gpu_pace.py gpt2 --plain  the times of an eager step, of torch's arithmetic, and of TCP
"""

from __future__ import annotations

import functools
import itertools
import math
import statistics
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pydoc_data import topics
from typing import NamedTuple

import torch
from support.report import conclude, make_parser, print_table
from support.simulation.gpu import Gpu, Times, charge_rounds
from support.simulation.network import Link
from support.simulation.runner import simulate
from support.simulation.swarm import Machine, Swarm

import ray_gossip
from ray_gossip import data, models
from ray_gossip.builtin.optimizer import lr_schedule
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.events.records import RoundReport
from ray_gossip.state.tensors.device import CPU
from ray_gossip.system.usage import count_cores

CONFIGS = Path(__file__).parents[1] / "configs"
LATENCY_S = 25e-6  # a quarter of a round trip in a data centre
MAX_ACCURACY_GAP, MAX_LOSS_RISE, MIN_EVERY_STEP_SHARE = 0.01, 0.02, 0.99


class Workload(NamedTuple):
    """A large model, and the small one that learns in its place."""

    num_parameters: float
    times: Times
    plain_times: Times
    gbits_per_s: Sequence[float]
    config_file: str
    overrides: Sequence[str]


WORKLOADS = {
    "resnet18": Workload(
        11.2e6,
        Times(step=2.7, arithmetic=0.3, low_rank=4.9, allreduce=6.0),
        Times(step=2.7, arithmetic=2.6, low_rank=4.9, allreduce=24.0, launches=11.4),
        [100.0],
        "cifar10_cpu.yaml",
        ["train.epochs=4", "optimizer.warmup_steps=200"],
    ),
    "gpt2": Workload(
        124e6,
        Times(step=29.0, arithmetic=1.5, low_rank=6.7, allreduce=40.0),
        Times(step=29.0, arithmetic=11.1, low_rank=6.7, allreduce=140.0),
        [0.1, 1.0, 10.0, 100.0],
        "gpt.yaml",
        ["train.local_steps=null", "train.steps=500", f"data.args.path={topics.__file__}"],
    ),
}


class Case(NamedTuple):
    """One run of a swarm."""

    is_gpu_shared: bool
    gbit_per_s: float


class Result(NamedTuple):
    """What a run has learned, and the medians of its rounds. DDP has no rounds."""

    accuracy: float
    loss: float
    step_ms: float = math.nan  # of the whole swarm
    every_step_share: float = math.nan  # of the rounds: they came after one step, and at most one step late
    interval: float = math.nan
    delay: float = math.nan
    bits: float = math.nan  # for each parameter of the model
    rank: float = math.nan


def build_trainer(config: Config, dataset: data.Dataset) -> Trainer:
    model = models.build(config.model, in_shape=dataset.in_shape, num_classes=dataset.num_classes, seed=config.seed)
    return Trainer(config, model=model, dataset=dataset, shard=dataset.train_indices, device=CPU)


def count_steps(config: Config, dataset: data.Dataset) -> int:
    return config.train.steps or round(config.train.num_samples(dataset.num_train) / config.samples_per_swarm_step)


def take_step(trainer: Trainer, config: Config, *, step: float, num_steps: int) -> None:
    for group in trainer.own_optimizer.param_groups:
        group.setdefault("initial_lr", group["lr"])
        group["lr"] = group["initial_lr"] * lr_schedule(config.optimizer, num_steps)(round(step))
    trainer.step()


def evaluate(trainer: Trainer) -> Result:
    trainer.finalize_batch_norm()
    found = trainer.evaluate("test", is_final=True)
    return Result(found.accuracy or 0.0, found.loss)


def train_ddp(config: Config) -> Result:
    dataset = data.load(config.data)
    accumulating = config.train.model_copy(update={"accumulate": config.swarm.num_peers})
    trainer = build_trainer(config.model_copy(update={"train": accumulating}), dataset)
    num_steps = count_steps(config, dataset)
    for step in range(num_steps):
        take_step(trainer, config, step=step, num_steps=num_steps)
    return evaluate(trainer)


def train_swarm(config: Config, workload: Workload, times: Times, case: Case) -> Result:
    """Runs in a simulation."""
    dataset, num_peers = data.load(config.data), config.swarm.num_peers
    num_steps = count_steps(config, dataset)
    trainers = [build_trainer(config, dataset) for _ in range(num_peers)]
    shared_gpu, own = Gpu(), threading.local()
    charge_rounds(times, lambda: own.gpu)
    reports: list[RoundReport] = []

    def train(machine: Machine) -> float:
        own.gpu = shared_gpu if case.is_gpu_shared else Gpu()
        trainer = trainers[machine.number]
        settings = {"gossip": config.gossip.model_dump(exclude_defaults=True)}
        initial_peers = machine.initial_peers()
        with ray_gossip.join(trainer.model, config=settings, founders=num_peers, initial_peers=initial_peers) as peer:
            began_at = time.monotonic()
            for indices in peer.loader(range(dataset.num_train), config.data.batch_size).steps(num_steps):
                launched_at = time.monotonic() + times.launches / 1000
                own.gpu.work(times.step / 1000)
                time.sleep(max(0.0, launched_at - time.monotonic()))
                trainer.batches.set_next_samples(indices.tolist())
                take_step(trainer, config, step=(peer.swarm_progress or 0.0) * num_steps, num_steps=num_steps)
                reports.extend(peer.step())
            return time.monotonic() - began_at

    scale = sum(each.numel() for each in trainers[0].model.parameters()) / workload.num_parameters
    swarm = Swarm()
    machines = [swarm.start(train, Link(1000 * case.gbit_per_s * scale, LATENCY_S)) for _ in trainers]
    swarm.wait_until_all_end()

    rounds = [each for each in reports if each.outcome == "averaged" and each.interval_steps]
    return evaluate(trainers[0])._replace(
        step_ms=1000 * machines[0].result / num_steps,
        every_step_share=statistics.fmean(each.interval_steps == 1 and each.staleness_steps <= 1 for each in rounds),
        interval=statistics.median(each.interval_steps or 0 for each in rounds),
        delay=statistics.median(each.staleness_steps for each in rounds),
        bits=statistics.median((each.bits or 32) * (each.fragment_share or 1) for each in rounds),
        rank=statistics.median(each.low_rank or 0 for each in rounds),
    )


def find_misses(ddp: Result, results: dict[Case, Result], *, compares_links: bool) -> list[str]:
    misses = []
    if compares_links:
        for slow, fast in itertools.combinations(sorted(results), 2):
            rise = results[fast].loss - results[slow].loss
            if slow.is_gpu_shared == fast.is_gpu_shared and rise > MAX_LOSS_RISE:
                misses.append(f"{fast}: the loss is {rise:.3f} above that at {slow.gbit_per_s:g} Gbit/s")
        return misses

    for case, result in results.items():
        if result.accuracy < ddp.accuracy - MAX_ACCURACY_GAP:
            misses.append(f"{case}: the accuracy is {ddp.accuracy - result.accuracy:.3f} below DDP's")
        if result.every_step_share < MIN_EVERY_STEP_SHARE:
            misses.append(f"{case}: only {result.every_step_share:.1%} of the rounds came at every step")
    return misses


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="of the small model's config")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--gpus", nargs="+", choices=["own", "shared"], default=["own", "shared"])
    parser.add_argument("--gbits", type=float, nargs="+", help="the rates of the links")
    parser.add_argument("--workers", type=int, default=count_cores())
    options = parser.parse_args()
    torch.set_num_threads(1)

    workload = WORKLOADS[options.workload]
    config = load(CONFIGS / workload.config_file, overrides=[*workload.overrides, *options.overrides])
    times = workload.plain_times if options.plain else workload.times
    rates = options.gbits or workload.gbits_per_s
    cases = [Case(gpus == "shared", rate) for gpus in options.gpus for rate in rates]
    runs = [functools.partial(train_swarm, config, workload, times, case) for case in cases]
    with ThreadPoolExecutor(options.workers) as threads:
        ddp, *found = threads.map(simulate, [functools.partial(train_ddp, config), *runs])

    results = dict(zip(cases, found, strict=True))
    rows = [["DDP", "", f"{ddp.accuracy:.4f}", f"{ddp.loss:.3f}", *[""] * len(ddp[2:])]]
    for case, result in results.items():
        gpus = "shared" if case.is_gpu_shared else "own"
        rows.append([gpus, f"{case.gbit_per_s:g}", f"{result.accuracy:.4f}", f"{result.loss:.3f}", *result[2:]])
    print_table(f"{config.swarm.num_peers} peers with {times}", ["GPU", "Gbit/s", *Result._fields], rows)
    figures = {"cases": [case._asdict() | result._asdict() for case, result in results.items()]}
    figures |= {"ddp_accuracy": ddp.accuracy, "ddp_loss": ddp.loss}
    return conclude(figures, find_misses(ddp, results, compares_links=options.workload == "gpt2"))


if __name__ == "__main__":
    sys.exit(main())
