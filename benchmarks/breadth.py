"""Compares the test loss with DDP's, for each kind of work in `support/recipes.py`.

The processes train each recipe with the same weights, batches and learning rates. Only the wrapper differs:

    DDP          DistributedDataParallel with gloo
    on time      gossip as on a fast link: each step waits for a round of four bits
    late         gossip as on a slow link: two bits, and each mean arrives one step late
    gradients    averaged gradients in eight bits

With `--bits`, it compares these instead. The means of the last two arrive one step late:

    one machine  one process with all the data, its own batch, and as many steps
    low rank     the rank that is closest to these bits for each parameter; absent where the default would not use it
    stripes      fragments of two bits that take as many bytes

The pace is fixed, so the losses do not depend on the load of the machine.

    python benchmarks/breadth.py                                 about half an hour on two cores
    python benchmarks/breadth.py --only Transformer --seeds 1
    python benchmarks/breadth.py --bits 0.25
    python benchmarks/breadth.py --bits 0.25 --only WideTransformer --peers 8 --steps 2000 --seeds 2
"""

from __future__ import annotations

import math
import statistics
import sys
from typing import Any

import torch
from support.machines import run_machines
from support.recipes import RECIPES, SMALL_RECIPES, Recipe
from support.report import conclude, make_parser, print_table
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel
from ray_gossip.mixing.bit_budget import LOW_RANK_BITS
from ray_gossip.swarm.codec.tiles import TileLayout

GOSSIP_SETTINGS: dict[str, dict[str, Any]] = {
    "on time": {"steps": 1, "delay": 0, "compression": "4bit"},
    "late": {"steps": 1, "delay": 1, "compression": "2bit"},
    "gradients": {"average": "gradients", "compression": "8bit"},
}
WARMUP_SHARE = 0.1
NUM_TEST_BATCHES = 300
TIMEOUT_S = 4 * 3600  # for each recipe

Losses = dict[str, list[float]]  # for each method, by seed


def draw_batch(recipe: Recipe, rows: Tensor) -> Tensor:
    return rows[torch.randint(len(rows), (recipe.batch_size,))]


def choose_methods(recipe: Recipe, bits: float | None) -> dict[str, dict[str, Any]]:
    """Returns the gossip settings of each method."""
    if bits is None:
        return GOSSIP_SETTINGS

    methods: dict[str, dict[str, Any]] = {"one machine": {}}
    tiles = TileLayout([each.shape for each in recipe.parameters()])
    if tiles.has_mostly_matrices:
        rank = max(1, round(bits / LOW_RANK_BITS / tiles.share_per_rank))
        bits = rank * LOW_RANK_BITS * tiles.share_per_rank
        methods["low rank"] = {"steps": 1, "delay": 1, "low_rank": rank}
    return methods | {"stripes": GOSSIP_SETTINGS["late"] | {"fragments": round(2 / bits)}}


def train(recipe: Recipe, model: nn.Module, rows: Tensor, *, seed: int, num_steps: int) -> None:
    def lr_factor(step: int) -> float:
        return min((step + 1) / (WARMUP_SHARE * num_steps), (1 - step / num_steps) / (1 - WARMUP_SHARE))

    optimizer = recipe.build_optimizer()
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lr_factor)
    torch.manual_seed(distributed.get_world_size() * seed + distributed.get_rank())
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


def measure(name: str, num_seeds: int, num_steps: int, bits: float | None) -> Losses:
    """Runs in each process. Only rank 0 evaluates."""
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    settings = choose_methods(RECIPES[name](), bits)
    losses: Losses = {method: [] for method in ("untrained", "DDP", *settings)}
    for method, by_seed in losses.items():
        for seed in range(num_seeds):
            torch.manual_seed(seed)
            recipe = RECIPES[name]()
            train_rows, test_rows = recipe.split()
            shard = recipe.shard(train_rows, rank, distributed.get_world_size())
            if method == "DDP":
                train(recipe, DistributedDataParallel(recipe), shard, seed=seed, num_steps=num_steps)
            elif method == "one machine" and rank == 0:
                train(recipe, recipe, train_rows, seed=seed, num_steps=num_steps)
            elif gossip := settings.get(method):
                model = GossipDataParallel(recipe, config={"gossip": gossip})
                train(recipe, model, shard, seed=seed, num_steps=num_steps)
            if rank == 0:
                by_seed.append(evaluate(recipe, test_rows))
    return losses


def describe(values: list[float], *, digits: int) -> str:
    deviation = f" ± {torch.tensor(values).std():.{digits}f}" if len(values) > 1 else ""
    return f"{statistics.fmean(values):.{digits}f}{deviation}"


def to_row(losses: Losses, methods: list[str]) -> list[str]:
    row = [describe(losses[method], digits=3) for method in ("untrained", "DDP")]
    for method in methods:
        if method not in losses:
            row.append("-")
            continue
        percentages = [100 * (own / ddp - 1) for own, ddp in zip(losses[method], losses["DDP"], strict=True)]
        row.append(describe(percentages, digits=1))
    return row


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=RECIPES, default=SMALL_RECIPES)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--seeds", type=int, default=3, help="their number")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--bits", type=float, help="for each parameter, from 0.01 to 1.25")
    options = parser.parse_args()
    if min(options.peers, options.seeds, options.steps) < 1:
        parser.error("--peers, --seeds and --steps must be at least 1")
    if options.bits is not None and not 0.01 <= options.bits <= 1.25:
        parser.error("--bits must be from 0.01 to 1.25")

    methods = ["one machine", "stripes", "low rank"] if options.bits else [*GOSSIP_SETTINGS]
    results: dict[str, Losses] = {}
    for name in options.only:
        results[name], *_ = run_machines(
            measure,
            options.peers,
            timeout_s=TIMEOUT_S,
            name=name,
            num_seeds=options.seeds,
            num_steps=options.steps,
            bits=options.bits,
        )
        print(name, *to_row(results[name], methods), sep=" | ", flush=True)

    header = ["recipe", "untrained", "DDP", *(f"{method}, % above" for method in methods)]
    rows = [[name, *to_row(losses, methods)] for name, losses in results.items()]
    print_table("test loss: mean and standard deviation of the seeds", header, rows)
    diverged = [name for name, losses in results.items() if not math.isfinite(sum(map(sum, losses.values())))]
    return conclude(results, [f"{name} has diverged" for name in diverged])


if __name__ == "__main__":
    sys.exit(main())
