"""Times the steps of a small GPT with averaged gradients and under DDP with gloo, on an unlimited link.

The same processes train both models in turns, so that a noisy machine affects both alike.
Target: a step takes at most 1.15 of DDP's time.

    python benchmarks/gradient_rounds.py        about a minute on two cores
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time

import torch
from support.real_peers import START_S, RemotePeer, RemotePeerGroup
from support.report import conclude, make_parser, print_table
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel
from ray_gossip.models.gpt import GPT

BATCH_SIZE, LENGTH, NUM_TOKENS = 16, 32, 65
NUM_TURNS, NUM_STEPS = 9, 25
MAX_RATIO = 1.15
DEADLINE_S = 600.0


def seconds_per_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
    began_at = time.perf_counter()
    for tokens in torch.randint(NUM_TOKENS, (NUM_STEPS, BATCH_SIZE, LENGTH + 1)):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return (time.perf_counter() - began_at) / NUM_STEPS


def time_turns(rank: int, num_ranks: int, folder: str) -> list[list[float]]:
    """Returns the time of DDP's step and of ours, for each turn."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=num_ranks)
    models = [
        DistributedDataParallel(GPT((LENGTH,), NUM_TOKENS)),
        GossipDataParallel(GPT((LENGTH,), NUM_TOKENS), average="gradients"),
    ]
    optimizers = [torch.optim.AdamW(each.parameters()) for each in models]
    turns = [[*map(seconds_per_step, models, optimizers)] for _ in range(NUM_TURNS)]
    distributed.destroy_process_group()
    return turns


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=4)
    num_peers = parser.parse_args().peers

    with (
        tempfile.TemporaryDirectory() as folder,
        RemotePeerGroup([RemotePeer(int, rank) for rank in range(num_peers)]) as ranks,
    ):
        for rank in ranks:
            rank.receive(START_S)
            rank.send(time_turns, num_peers, folder)
        turns, *_ = [rank.receive(DEADLINE_S) for rank in ranks]

    figures = {
        "ddp_ms": 1000 * statistics.median(ddp_s for ddp_s, _ in turns),
        "gradients_ms": 1000 * statistics.median(own_s for _, own_s in turns),
        "ratio": statistics.median(own_s / ddp_s for ddp_s, own_s in turns),
    }
    print_table(f"a step of {num_peers} peers; medians of {NUM_TURNS} turns", [*figures], [[*figures.values()]])
    return conclude(figures, [f"a step takes over {MAX_RATIO} of DDP's time"] if figures["ratio"] > MAX_RATIO else [])


if __name__ == "__main__":
    sys.exit(main())
