"""Compares the test loss with DDP's, for each kind of work in `support/recipes.py`.

Four processes train each recipe with the same weights, batches and learning rates. Only the wrapper differs:

    DDP          DistributedDataParallel with gloo
    on time      gossip as on a fast link: each step waits for a round of four bits
    late         gossip as on a slow link: two bits, and each mean arrives one step late
    gradients    averaged gradients in eight bits

The pace is fixed, so the losses do not depend on the load of the machine.

    python benchmarks/breadth.py                                 about half an hour on two cores
    python benchmarks/breadth.py --only Transformer --seeds 1
"""

from __future__ import annotations

import math
import statistics
import sys
from typing import Any

import torch
from support.machines import run_machines
from support.recipes import NUM_PEERS, RECIPES, Recipe
from support.report import conclude, make_parser, print_table
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel

GOSSIP_SETTINGS: dict[str, dict[str, Any]] = {
    "on time": {"steps": 1, "delay": 0, "compression": "4bit"},
    "late": {"steps": 1, "delay": 1, "compression": "2bit"},
    "gradients": {"average": "gradients", "compression": "8bit"},
}
WARMUP_SHARE = 0.1
NUM_TEST_BATCHES = 300

Losses = dict[str, list[float]]  # for each method, by seed


def draw_batch(recipe: Recipe, rows: Tensor) -> Tensor:
    return rows[torch.randint(len(rows), (recipe.batch_size,))]


def train(recipe: Recipe, rows: Tensor, *, method: str, seed: int, num_steps: int) -> None:
    if method == "DDP":
        model = DistributedDataParallel(recipe)
    else:
        model = GossipDataParallel(recipe, config={"gossip": GOSSIP_SETTINGS[method]})

    def lr_factor(step: int) -> float:
        return min((step + 1) / (WARMUP_SHARE * num_steps), (1 - step / num_steps) / (1 - WARMUP_SHARE))

    optimizer = recipe.build_optimizer()
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lr_factor)
    torch.manual_seed(NUM_PEERS * seed + distributed.get_rank())
    for _ in range(num_steps):
        optimizer.zero_grad()
        model(draw_batch(recipe, rows)).backward()
        if recipe.clip_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), recipe.clip_norm)
        optimizer.step()
        schedule.step()

    if isinstance(model, GossipDataParallel) and model.peer.leave() != "averaged":
        raise RuntimeError(f"the final average has failed: {model.peer.final}")


@torch.no_grad()
def evaluate(recipe: Recipe, rows: Tensor) -> float:
    torch.manual_seed(0)
    recipe.eval()
    return statistics.fmean(recipe(draw_batch(recipe, rows)).item() for _ in range(NUM_TEST_BATCHES))


def measure(name: str, num_seeds: int, num_steps: int) -> Losses:
    """Runs in each process. Only rank 0 evaluates."""
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    losses: Losses = {method: [] for method in ("untrained", "DDP", *GOSSIP_SETTINGS)}
    for method, by_seed in losses.items():
        for seed in range(num_seeds):
            torch.manual_seed(seed)
            recipe = RECIPES[name]()
            train_rows, test_rows = recipe.split()
            if method != "untrained":
                train(recipe, recipe.shard(train_rows, rank), method=method, seed=seed, num_steps=num_steps)
            if rank == 0:
                by_seed.append(evaluate(recipe, test_rows))
    return losses


def describe(values: list[float], *, digits: int) -> str:
    deviation = f" ± {torch.tensor(values).std():.{digits}f}" if len(values) > 1 else ""
    return f"{statistics.fmean(values):.{digits}f}{deviation}"


def to_row(losses: Losses) -> list[str]:
    row = [describe(losses[method], digits=3) for method in ("untrained", "DDP")]
    for method in GOSSIP_SETTINGS:
        percentages = [100 * (own / ddp - 1) for own, ddp in zip(losses[method], losses["DDP"], strict=True)]
        row.append(describe(percentages, digits=1))
    return row


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=RECIPES, default=[*RECIPES])
    parser.add_argument("--seeds", type=int, default=3, help="their number")
    parser.add_argument("--steps", type=int, default=300)
    options = parser.parse_args()
    if min(options.seeds, options.steps) < 1:
        parser.error("--seeds and --steps must be at least 1")

    results: dict[str, Losses] = {}
    for name in options.only:
        results[name], *_ = run_machines(
            measure, NUM_PEERS, name=name, num_seeds=options.seeds, num_steps=options.steps
        )
        print(name, *to_row(results[name]), sep=" | ", flush=True)

    header = ["recipe", "untrained", "DDP", *(f"{method}, % above" for method in GOSSIP_SETTINGS)]
    rows = [[name, *to_row(losses)] for name, losses in results.items()]
    print_table("test loss: mean and standard deviation of the seeds", header, rows)
    diverged = [name for name, losses in results.items() if not math.isfinite(sum(map(sum, losses.values())))]
    return conclude(results, [f"{name} has diverged" for name in diverged])


if __name__ == "__main__":
    sys.exit(main())
