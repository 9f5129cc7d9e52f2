"""Measures the host memory that averaging adds to a peer, and compares it with the bound of `ray-gossip plan`.

Three real peers train with AdamW and default settings. A fourth joins them, and downloads the model.
Target: no peer exceeds the bound, in steady rounds, during the download, or a minute later.

    python benchmarks/host_memory.py                     three minutes
    python benchmarks/host_memory.py --mbit-per-s 200    an emulated link, on which the joiner misses more means
    python benchmarks/host_memory.py --device cuda       on the stand-in for the CUDA runtime
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import torch
from support import cuda_runtime
from support.machines import run_machines
from support.processes import held_bytes, network_processes
from support.report import conclude, make_parser, print_table
from torch import distributed, nn

import ray_gossip
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.swarm.codec.round_memory import download_memory_bytes, host_memory_bytes

NUM_PEERS, WIDTH = 4, 1024
STEP_S, STEADY_S, SETTLING_S, SAMPLE_S = 1.0, 20.0, 60.0, 0.1


def measure_most_bytes(work: Callable[[], object]) -> int:
    """Returns the most memory of this peer's processes while a function runs."""
    has_ended = threading.Event()

    def sample() -> int:
        most = 0
        while not has_ended.wait(SAMPLE_S):
            most = max(most, held_bytes([psutil.Process(), *network_processes()]))
        return most

    with ThreadPoolExecutor() as threads:
        sampling = threads.submit(sample)
        try:
            work()
        finally:
            has_ended.set()
    return sampling.result()


def measure_network_processes(device: str) -> int:
    """Returns the memory that they need for a model of any size."""
    peer = ray_gossip.join(nn.Linear(1, 1, device=device))
    num_bytes = held_bytes(network_processes())
    peer.leave(agree=False)
    return num_bytes


def measure_peer(millions: float, device: str, config: dict[str, Any]) -> dict[str, float]:
    """Runs in each peer, of which the last joins late. Returns the most bytes for each parameter, by phase."""
    distributed.init_process_group("gloo")
    rank, fixed_bytes = distributed.get_rank(), measure_network_processes(device)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, device=device) for _ in range(round(1e6 * millions / WIDTH**2))))
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer.step()
    fixed_bytes += held_bytes([psutil.Process()])

    peers: list[ray_gossip.LoopPeer] = []
    addresses: list[Any] = [()]

    def join() -> None:
        peers.append(ray_gossip.join(model, optimizer=optimizer, initial_peers=addresses[0], config=config))

    def train(*, until: Callable[[], bool]) -> None:
        while not until():
            time.sleep(STEP_S)
            optimizer.step()

    def train_for(seconds: float) -> None:
        deadline = time.monotonic() + seconds
        train(until=lambda: time.monotonic() > deadline)

    def let_last_peer_join() -> None:
        if not peers:
            join()
            train(until=lambda: peers[0].rounds["averaged"] > 0)
        train(until=distributed.barrier(async_op=True).is_completed)

    if rank == 0:
        join()
        addresses[0] = peers[0].multiaddrs
    distributed.broadcast_object_list(addresses)
    if 0 < rank < NUM_PEERS - 1:
        join()

    train_for(2 * STEADY_S)  # all but the first have downloaded too
    found = {"steady rounds": measure_most_bytes(lambda: train_for(STEADY_S))}
    found["during the download"] = measure_most_bytes(let_last_peer_join)
    train_for(SETTLING_S)
    found["a minute later"] = measure_most_bytes(lambda: train_for(STEADY_S / 2))
    train(until=distributed.barrier(async_op=True).is_completed)
    peers[0].leave(agree=False)

    size = sum(each.numel() for each in model.parameters())
    return {phase: (num_bytes - fixed_bytes) / size for phase, num_bytes in found.items()}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--millions", type=float, default=30, help="of parameters")
    parser.add_argument("--mbit-per-s", type=float)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    options = parser.parse_args()

    *founders, joiner = run_machines(
        measure_peer,
        NUM_PEERS,
        environment=cuda_runtime.environment() if options.device == "cuda" else os.environ,
        millions=options.millions,
        device=options.device,
        config={"emulate": {"mbit_per_s": options.mbit_per_s}},
    )
    del joiner["steady rounds"]  # it has not joined yet
    found = {"donors": {phase: max(each[phase] for each in founders) for phase in founders[0]}, "joiner": joiner}
    is_cpu = options.device == "cpu"
    bound_bytes = host_memory_bytes(GossipConfig(), 4, num_peers=NUM_PEERS, is_cpu=is_cpu, has_adam=True)
    bound_bytes += download_memory_bytes(4, optimizer_bytes=2)

    failures = [f"{name}: {each}" for name, each in found.items() if max(each.values()) > bound_bytes]
    print_table(
        f"the most bytes for each of {options.millions:g} million parameters; the bound is {bound_bytes:.0f}",
        ["", *found],
        [[phase, *(each.get(phase, "") for each in found.values())] for phase in founders[0]],
    )
    return conclude(found, failures)


if __name__ == "__main__":
    sys.exit(main())
