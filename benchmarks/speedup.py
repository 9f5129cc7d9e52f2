"""Measures how much sooner eight machines reach a target loss than one, with several methods and on three links.

They train a GPT of 430,000 parameters on Python's manual, with AdamW at a constant rate. The real code runs in the
simulation, where each thread has a core of its own and takes its measured processor time. A forward and backward pass
is stretched to 0.15 s. The loss is that of the mean of all models, on held-out text.

DDP's seconds are calculated, in its favour, from the steps of one model with the batches of all.

Targets: the default takes at most 1.05 times the seconds of the best other method on each link. For two
peers, the simulated seconds are within 10 % of the real ones.

    python benchmarks/speedup.py            three seeds; about 25 minutes on two cores
    python benchmarks/speedup.py --tune     compares the rivals' candidates with another seed; about 20 minutes
    python benchmarks/speedup.py --check    compares the simulation with two real peers; needs root
"""

from __future__ import annotations

import itertools
import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple, TypeVar

import torch
from goodput import LENGTH, load_samples, loss_of
from matplotlib.figure import Figure
from support.links import Link, why_not
from support.machines import run_machines
from support.report import conclude, make_parser, print_table
from support.simulation.runner import simulate
from torch import distributed, nn
from torch.optim import Optimizer

NUM_PEERS, WIDTH, BATCH_SIZE, STEP_S, WARMUP_STEPS = 8, 128, 4, 0.15, 10
TARGET_LOSS, EVALUATE_EVERY = 2.0, 20  # steps
MAX_TUNING_S, CHECKED_STEPS = 450.0, 100
LATENCY_S = 0.001  # one way
LINKS = {0.15: 0.75, 1.3: 6.5, 130: 650.0}  # Mbit/s, by the bits for each parameter that an all-reduce moves in a step
FAST = max(LINKS)
SEEDS, TUNING_SEED = (0, 1, 2), 3
MAX_RATIO, MAX_CLOCK_ERROR = 1.05, 0.1
DEFAULT, ONE_MACHINE, DDP = "gossip, by default", "one machine", "DDP"

_Value = TypeVar("_Value")


class Setting(NamedTuple):
    learning_rate: float
    gossip: dict[str, Any]


def fixed_pace(bits: int, steps: int, delay: int) -> dict[str, Any]:
    return {"steps": steps, "delay": delay, "compression": f"{bits}bit", "rescale": False}


def local_sgd(bits: int, *candidates: tuple[float, int, int]) -> list[Setting]:
    return [Setting(rate, fixed_pace(bits, steps, delay)) for rate, steps, delay in candidates]


def diloco(bits: int, *candidates: tuple[float, int, int, float]) -> list[Setting]:
    outer = {"outer": "nesterov", "outer_lr": 1.0}
    return [
        Setting(rate, fixed_pace(bits, steps, delay) | outer | {"outer_momentum": momentum})
        for rate, steps, delay, momentum in candidates
    ]


DDP_RATE = 1e-3
# By method and link. The first of each list has won `--tune`.
CANDIDATES: dict[str, dict[float, list[Setting]]] = {
    DEFAULT: {bits: [Setting(DDP_RATE, {})] for bits in LINKS},
    "Local SGD": {
        0.15: local_sgd(2, (5e-4, 32, 16), (1e-3, 32, 16), (1e-3, 16, 16), (2e-3, 16, 16), (1e-3, 64, 0)),
        1.3: local_sgd(2, (1e-3, 2, 2), (2e-3, 2, 2), (1e-3, 4, 2), (1e-3, 8, 0)),
        130: local_sgd(4, (2e-3, 1, 0), (1e-3, 1, 0), (4e-3, 1, 0), (2e-3, 2, 0), (2e-3, 5, 0)),
    },
    "DiLoCo": {
        0.15: [
            *diloco(2, (5e-4, 32, 16, 0.5), (1e-3, 32, 16, 0.5), (5e-4, 32, 16, 0.7), (2.5e-4, 32, 16, 0.7)),
            *diloco(2, (1e-3, 16, 16, 0.3), (1e-3, 64, 0, 0.6)),
        ],
        1.3: diloco(2, (1e-3, 2, 2, 0.15), (1e-3, 4, 2, 0.3), (5e-4, 4, 2, 0.5), (1e-3, 8, 2, 0.5), (1e-3, 16, 0, 0.6)),
        130: diloco(4, (1e-3, 2, 0, 0.3), (1e-3, 2, 0, 0.6), (1e-3, 5, 0, 0.5), (5e-4, 5, 0, 0.7)),
    },
    "averaged gradients": {bits: [Setting(DDP_RATE, {"average": "gradients"})] for bits in LINKS},
    DDP: {FAST: [Setting(rate, {}) for rate in (DDP_RATE, 5e-4, 2e-3)]},
    ONE_MACHINE: {FAST: [Setting(rate, {}) for rate in (5e-4, 2.5e-4, 1e-3, 2e-3)]},
}


# ---- one run ---------------------------------------------------------------------------------------------------------


class Result(NamedTuple):
    seconds: float
    steps: float


class Progress:
    """What one simulated machine has trained.

    Attributes:
        step_ends_s: when it began to train, and when each step has ended.
    """

    def __init__(self, model: nn.Module, machine: Any) -> None:
        self.model = model
        self._machine = machine
        self.step_ends_s = [time.monotonic()]

    def wait_for_step(self, step: float) -> None:
        while len(self.step_ends_s) <= step:
            time.sleep(STEP_S / 2)
            if errors := [each.error for each in self._machine.swarm.machines if each.error]:
                raise errors[0]


def make_model(setting: Setting, seed: int) -> tuple[nn.Module, Optimizer]:
    from ray_gossip.models.gpt import GPT  # the simulation must be the first to import the product

    torch.manual_seed(seed)
    model = GPT((LENGTH,), 128, WIDTH)
    return model, torch.optim.AdamW(
        model.parameters(), setting.learning_rate, (0.9, 0.95), weight_decay=0.1, fused=True
    )


def take_steps(model: Any, optimizer: Optimizer, seed: int, *, batch_size: int = BATCH_SIZE) -> Iterator[None]:
    """Trains on random batches, and yields after each step."""
    samples, generator = load_samples()[0], torch.Generator().manual_seed(seed)
    learning_rate, began_at = optimizer.defaults["lr"], 0.0
    # This gradient is the last of a pass. A round of gradients follows it within `backward`.
    model.tokens.weight.register_hook(lambda _: time.sleep(max(0.0, began_at + STEP_S - time.monotonic())))

    for step in itertools.count(1):
        began_at = time.monotonic()
        optimizer.param_groups[0]["lr"] = learning_rate * min(1.0, step / WARMUP_STEPS)
        optimizer.zero_grad()
        batch = samples[torch.randint(len(samples), (batch_size,), generator=generator)]
        torch.autograd.backward(loss_of(model, batch))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        yield


def start_machines(method: str, setting: Setting, bits: float, seed: int, num_machines: int) -> list[Progress]:
    """Runs in the simulation. Returns when all machines train."""
    from support.simulation import network
    from support.simulation.scheduler import SCHEDULER
    from support.simulation.swarm import Machine, Swarm

    import ray_gossip

    def train(machine: Machine) -> None:
        model, optimizer = make_model(setting, seed)
        if num_machines > 1:
            options: dict[str, Any] = {"founders": num_machines, "initial_peers": machine.initial_peers()}
            ray_gossip.join(model, optimizer=optimizer, config={"gossip": setting.gossip}, **options)

        machines.append(progress := Progress(model, machine))
        batch_size = NUM_PEERS * BATCH_SIZE if method == DDP else BATCH_SIZE
        for _ in take_steps(model, optimizer, 100 * seed + machine.number, batch_size=batch_size):
            progress.step_ends_s.append(time.monotonic())

    swarm, machines = Swarm(), list[Progress]()
    for _ in range(num_machines):
        swarm.start(train, network.Link(LINKS[bits], LATENCY_S / 2))
    if not swarm.wait_until(lambda: len(machines) == num_machines, within_s=120):
        raise TimeoutError("the peers did not find each other")
    SCHEDULER.charge_processor_time()
    return machines


def train_to_target(method: str, setting: Setting, bits: float, seed: int, max_s: float) -> Result:
    """Runs in the simulation. The result is infinite if the target needs more than `max_s`."""
    mean_model, test_samples = make_model(setting, seed)[0], load_samples()[1]
    machines = start_machines(method, setting, bits, seed, 1 if method in (ONE_MACHINE, DDP) else NUM_PEERS)

    @torch.no_grad()
    def evaluate() -> float:
        vectors = [nn.utils.parameters_to_vector(each.model.parameters()) for each in machines]
        nn.utils.vector_to_parameters(torch.stack(vectors).mean(0), mean_model.parameters())
        return float(loss_of(mean_model, test_samples))

    first = machines[0]
    earlier, earlier_loss = Result(0.0, 0), evaluate()
    while earlier.seconds < max_s:
        first.wait_for_step(earlier.steps + EVALUATE_EVERY)
        later, loss = Result(time.monotonic() - first.step_ends_s[0], len(first.step_ends_s) - 1), evaluate()
        if loss <= TARGET_LOSS:
            share = (earlier_loss - TARGET_LOSS) / (earlier_loss - loss)
            return Result(*(one + share * (other - one) for one, other in zip(earlier, later, strict=True)))
        earlier, earlier_loss = later, loss
    return Result(math.inf, math.inf)


def run(method: str, setting: Setting, bits: float, seed: int, max_s: float = math.inf) -> Result:
    result = simulate(partial(train_to_target, method, setting, bits, seed, max_s), seed=seed)
    print(
        f"{method}, {bits} bits, seed {seed}, {setting}: {result.seconds:.1f} s, {result.steps:.0f} steps", flush=True
    )
    return result


def in_parallel(function: Callable[..., _Value], cases: Iterable[tuple[Any, ...]]) -> dict[Any, _Value]:
    cases = [*cases]
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        return dict(zip(cases, threads.map(lambda case: function(*case), cases), strict=True))


# ---- the comparison --------------------------------------------------------------------------------------------------


def measure() -> dict[str, dict[float, list[Result]]]:
    """Returns the result of each seed, by method and link."""
    cases = [(method, bits, seed) for method in CANDIDATES for bits in CANDIDATES[method] for seed in SEEDS]
    found = in_parallel(lambda method, bits, seed: run(method, CANDIDATES[method][bits][0], bits, seed), cases)
    results = {
        method: {bits: [found[method, bits if bits in by_link else FAST, seed] for seed in SEEDS] for bits in LINKS}
        for method, by_link in CANDIDATES.items()
    }
    results[DDP] = {bits: [time_ddp(each.steps, bits) for each in seeds] for bits, seeds in results[DDP].items()}
    return results


def time_ddp(steps: float, bits: float) -> Result:
    from ray_gossip.mixing.ddp_time import ddp_step_s

    gradient_bytes = sum(each.nbytes for each in make_model(Setting(0.0, {}), 0)[0].parameters())
    link: dict[str, Any] = {"bytes_per_s": 125e3 * LINKS[bits], "latency_s": LATENCY_S}
    return Result(steps * ddp_step_s(STEP_S, gradient_bytes=gradient_bytes, num_nodes=NUM_PEERS, **link), steps)


def draw(seconds: dict[str, dict[float, list[float]]], path: Path) -> None:
    figure = Figure(figsize=(6.4, 3.6), dpi=150, layout="constrained")
    axes = figure.subplots()
    alone_s = seconds[ONE_MACHINE][FAST]
    for method, marker in zip([each for each in seconds if each != ONE_MACHINE], "osD^v", strict=True):
        speedups = [[one / own for one, own in zip(alone_s, seconds[method][bits], strict=True)] for bits in LINKS]
        width = 2.5 if method == DEFAULT else 1.2
        label = f"{method}, calculated" if method == DDP else method
        (line,) = axes.plot([*LINKS], [*map(fmean, speedups)], marker=marker, linewidth=width, label=label)
        axes.plot([*LINKS], speedups, ".", color=line.get_color(), markersize=3)

    axes.axhline(1, color="0.5", linestyle="--", linewidth=1, label=ONE_MACHINE)
    axes.set(xscale="log", ylim=(0, None), ylabel="speedup to a target loss")
    axes.set(title="Eight simulated machines train a small GPT", xlabel="link, in bits for each parameter and step")
    axes.set_xticks([*LINKS], map(str, LINKS))
    axes.set_xticks([], minor=True)
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right center", fontsize=8, frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def compare(picture: Path) -> int:
    def describe(seeds: list[Result]) -> str:
        seconds = [each.seconds for each in seeds]
        return f"{fmean(seconds):.0f} ± {stdev(seconds):.0f} ({fmean(each.steps for each in seeds):.0f})"

    results = measure()
    rows = [[method, *map(describe, by_link.values())] for method, by_link in results.items()]
    print_table(f"Seconds (steps) to a loss of {TARGET_LOSS}", ["", *(f"{bits} bits" for bits in LINKS)], rows)
    seconds = {name: {bits: [each.seconds for each in results[name][bits]] for bits in LINKS} for name in results}
    draw(seconds, picture)

    failures = []
    for bits, rival in itertools.product(LINKS, seconds):
        if (ratio := fmean(seconds[DEFAULT][bits]) / fmean(seconds[rival][bits])) > MAX_RATIO:
            failures.append(f"at {bits} bits, the default takes {ratio:.2f} times the seconds of {rival}")
    return conclude({"seconds": seconds}, failures)


def tune() -> int:
    def find_best(method: str, bits: float) -> Setting:
        best, best_s = CANDIDATES[method][bits][0], MAX_TUNING_S
        for setting in CANDIDATES[method][bits]:
            if (seconds := run(method, setting, bits, TUNING_SEED, best_s).seconds) < best_s:
                best, best_s = setting, seconds
        return best

    cases = [(method, bits) for method in CANDIDATES for bits, each in CANDIDATES[method].items() if len(each) > 1]
    winners = in_parallel(find_best, cases)
    failures = [
        f"{method} at {bits} bits: {best} wins"
        for (method, bits), best in winners.items()
        if best != CANDIDATES[method][bits][0]
    ]
    return conclude({}, failures)


# ---- the check of the clock ------------------------------------------------------------------------------------------


def time_real_peer(method: str, bits: float) -> float:
    """Runs in each real peer."""
    import ray_gossip

    distributed.init_process_group("gloo")
    setting = CANDIDATES[method][bits][0]
    model, optimizer = make_model(setting, 0)
    config = {"gossip": setting.gossip}
    with ray_gossip.join_torchrun(model, optimizer=optimizer, peer_per="process", config=config)[1]:
        began_at = time.monotonic()
        for _ in itertools.islice(take_steps(model, optimizer, distributed.get_rank()), CHECKED_STEPS):
            seconds = time.monotonic() - began_at
    return seconds


def time_simulated_peer(method: str, bits: float) -> float:
    first, _ = start_machines(method, CANDIDATES[method][bits][0], bits, 0, 2)
    first.wait_for_step(CHECKED_STEPS)
    return first.step_ends_s[CHECKED_STEPS] - first.step_ends_s[0]


def check_clock() -> int:
    rows = []
    for method, bits in [*((DEFAULT, bits) for bits in LINKS), ("Local SGD", 1.3), ("averaged gradients", FAST)]:
        real_s = run_machines(time_real_peer, 2, mbit_per_s=LINKS[bits], method=method, bits=bits)[0]
        simulated_s = simulate(partial(time_simulated_peer, method, bits))
        rows.append([method, bits, real_s, simulated_s, simulated_s / real_s])

    print_table(f"Seconds of two peers for {CHECKED_STEPS} steps", ["", "bits", "real", "simulated", "ratio"], rows)
    ratios = {f"{method} at {bits} bits": ratio for method, bits, *_, ratio in rows}
    failures = [f"{name}: {ratio:.2f}" for name, ratio in ratios.items() if abs(ratio - 1) > MAX_CLOCK_ERROR]
    return conclude(ratios, failures)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--tune", action="store_true")
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--picture", type=Path, default=Path("build/speedup.png"))
    options = parser.parse_args()
    if options.check and (reason := why_not(Link(mbit_per_s=LINKS[FAST]))):
        parser.error(reason)
    return check_clock() if options.check else tune() if options.tune else compare(options.picture)


if __name__ == "__main__":
    sys.exit(main())
