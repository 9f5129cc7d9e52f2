"""Measures what frequent faults cost: the peer-seconds to a target loss, against the same swarm without faults.

Sixteen peers share the work of training a small GPT on Python's manual. Their links are so slow that rounds send low
rank. Every 30 s, one of them is killed and replaced, frozen, or cut off, in turn, for 15 s. The real code runs in the
simulation, where a step takes one second and all other computing takes no time.

The loss is that of the mean of the living peers' models, on held-out text. The target is the loss that the swarm
without faults has after four fifths of its run. Peer-seconds count each machine for as long as it exists, also while it
is frozen, cut off or downloads the model.

Target: at most 1.15 times the peer-seconds, and no peer drops training unless a fault has struck it.

    python benchmarks/goodput.py     about five minutes on two cores
"""

from __future__ import annotations

import itertools
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import torch
from support.python_manual import TEXT
from support.report import conclude, make_parser, print_table
from support.simulation.runner import simulate
from torch import Tensor, nn

NUM_PEERS, STEP_S, MBIT_PER_S = 16, 1.0, 0.25
FAULT_EVERY_S, FAULT_S, EVALUATE_EVERY_S = 30.0, 15.0, 5.0
FAULTS = ("replacement", "freeze", "cut")
WIDTH, LENGTH, BATCH_SIZE, NUM_TEST_SAMPLES = 64, 32, 4, 256
LEARNING_RATE, WARMUP_STEPS = 3e-3, 20
TARGET_AT, MAX_RATIO = 0.8, 1.15


class Evaluation(NamedTuple):
    peer_seconds: float
    loss: float


class Result(NamedTuple):
    evaluations: list[Evaluation]
    num_faults: int
    low_rank_share: float  # of the rounds that have averaged
    num_healthy_drops: int  # notices of dropped training by initial peers that no fault has struck


def load_samples() -> tuple[Tensor, Tensor]:
    """Returns the training and the test samples, each of `LENGTH + 1` characters."""
    tokens = torch.tensor([*TEXT.encode("ascii", errors="replace")])
    samples = tokens.unfold(0, LENGTH + 1, LENGTH + 1)
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    return samples[NUM_TEST_SAMPLES:], samples[:NUM_TEST_SAMPLES]


def loss_of(model: nn.Module, samples: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(samples[:, :-1]).transpose(1, 2), samples[:, 1:])


def train_swarm(duration_s: float, has_faults: bool, seed: int) -> Result:
    """Runs in the simulation, which must be the first to import the product."""
    from support.simulation.network import Link
    from support.simulation.swarm import Machine, Swarm

    import ray_gossip
    from ray_gossip.models.gpt import GPT

    training_samples, test_samples = load_samples()
    swarm, rng = Swarm(), random.Random(seed)
    models: dict[Machine, nn.Module] = {}  # of the peers that have joined
    struck = set[int]()  # the numbers of machines
    num_rounds = Counter[bool]()  # by whether they have sent low rank

    def make_model() -> nn.Module:
        torch.manual_seed(seed)
        return GPT((LENGTH,), 128, WIDTH)

    def train(machine: Machine) -> None:
        model = make_model()
        optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
        with ray_gossip.join(model, founders=NUM_PEERS, initial_peers=machine.initial_peers()) as peer:
            models[machine] = model
            for step, batch in enumerate(peer.loader(training_samples, batch_size=BATCH_SIZE).steps(10**5), start=1):
                time.sleep(STEP_S)
                warmup = step / WARMUP_STEPS if machine.number < NUM_PEERS else 1.0
                optimizer.param_groups[0]["lr"] = LEARNING_RATE * min(1.0, warmup)
                optimizer.zero_grad()
                torch.autograd.backward(loss_of(model, batch))
                optimizer.step()
                num_rounds.update(bool(each.low_rank) for each in peer.step() if each.outcome == "averaged")

    def strike(fault: str) -> None:
        victim = rng.choice(swarm.running)
        struck.add(victim.number)
        if fault == "replacement":
            victim.kill(with_machine=True)
        elif fault == "freeze":
            victim.freeze(FAULT_S)
        else:
            swarm.cut([victim], FAULT_S)

    @torch.no_grad()
    def evaluate() -> float:
        vectors = [nn.utils.parameters_to_vector(models[each].parameters()) for each in models if each.is_running]
        nn.utils.vector_to_parameters(torch.stack(vectors).mean(0), mean_model.parameters())
        return float(loss_of(mean_model, test_samples))

    mean_model = make_model()
    for _ in range(NUM_PEERS):
        swarm.start(train, Link(MBIT_PER_S))
    if not swarm.wait_until(lambda: len(models) == NUM_PEERS, within_s=120):
        raise TimeoutError("the initial peers did not find each other")

    evaluations, faults, num_faults = [Evaluation(0.0, evaluate())], itertools.cycle(FAULTS), 0
    for number in range(1, round(duration_s / EVALUATE_EVERY_S) + 1):
        time.sleep(EVALUATE_EVERY_S)
        peer_seconds = evaluations[-1].peer_seconds + EVALUATE_EVERY_S * len(swarm.running)
        evaluations.append(Evaluation(peer_seconds, evaluate()))
        if errors := [each.error for each in swarm.machines if each.error]:
            raise errors[0]

        since_fault_s = number * EVALUATE_EVERY_S % FAULT_EVERY_S
        if has_faults and since_fault_s == 0:
            strike(next(faults))
            num_faults += 1
        elif since_fault_s == FAULT_S and len(swarm.running) < NUM_PEERS:
            swarm.start(train, Link(MBIT_PER_S))

    healthy = {*range(NUM_PEERS)} - struck
    num_healthy_drops = sum(line.machine in healthy for line in swarm.notices("missed_rounds"))
    return Result(evaluations, num_faults, num_rounds[True] / num_rounds.total(), num_healthy_drops)


def peer_seconds_to(target: float, evaluations: list[Evaluation]) -> float:
    """Interpolates between the evaluations around the first that has reached the target."""
    for earlier, later in itertools.pairwise(evaluations):
        if later.loss <= target:
            share = (earlier.loss - target) / (earlier.loss - later.loss)
            return earlier.peer_seconds + share * (later.peer_seconds - earlier.peer_seconds)
    return float("inf")


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=300.0, help="of simulated training")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    def run(has_faults: bool) -> Result:
        return simulate(partial(train_swarm, options.seconds, has_faults, options.seed), seed=options.seed)

    with ThreadPoolExecutor(2) as threads:
        results = dict(zip(["without faults", "with faults"], threads.map(run, [False, True]), strict=True))

    healthy = results["without faults"].evaluations
    target = healthy[round(TARGET_AT * (len(healthy) - 1))].loss
    costs = {name: peer_seconds_to(target, each.evaluations) for name, each in results.items()}
    rows = [
        [name, each.num_faults, each.low_rank_share, f"{each.evaluations[-1].loss:.3f}", f"{costs[name]:.0f}"]
        for name, each in results.items()
    ]
    print_table(f"To a loss of {target:.3f}", ["run", "faults", "low rank", "last loss", "peer-seconds"], rows)

    ratio = costs["with faults"] / costs["without faults"]
    failures = [f"faults cost {ratio:.2f} times the peer-seconds"] if ratio > MAX_RATIO else []
    failures += [f"few rounds {name} send low rank" for name, each in results.items() if each.low_rank_share < 0.8]
    failures += [
        f"healthy peers have dropped training {name}" for name, each in results.items() if each.num_healthy_drops
    ]
    return conclude({"target": target, "peer_seconds": costs, "ratio": ratio}, failures)


if __name__ == "__main__":
    sys.exit(main())
