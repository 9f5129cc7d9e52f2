"""Measures what rounds cost the host of a peer with a large model on a GPU, without a GPU.

Real peers run torch's CUDA host code on the stand-in of `support/cuda_runtime`, whose kernels take no time. The
models have a transformer's tensors, and train with AdamW. So the figures leave out the device's own work.

    launches  the training thread alone, at 4 bits; each launch counts as 4 µs in the driver. Targets: a round of
              ResNet-18 with channels_last takes at most 60 kernels and copies, and a quarter of a step's host time;
              GPT-2 in bfloat16 takes at most 1.5 times the launches of float32.
    cpu       four peers with 300 million parameters, at 2 and 4 bits. Targets: a round takes all of a peer's processes
              at most 1.15 times the baseline's CPU time; at most a third of it in the event loop.
    sharded   two peers of two ranks with 100 million parameters. Targets: no parameter passes through gloo, the host
              holds at most 8 bytes for each, and the ranks pause for at most a third of the baseline's time.
    memory    two peers with 1.3 billion parameters and default settings; it needs 23 GB. Targets: rounds add to the
              device's peak at most what they demand, and at least three quarters of that without the gain's copy,
              which may fit into freed memory; no step waits for the device; one context.

    python benchmarks/large_models.py --baseline FOLDER      which holds another version of the package
    python benchmarks/large_models.py sharded --on-cpu       with real arithmetic, and without the targets
"""

from __future__ import annotations

import functools
import os
import socket
import statistics
import sys
import threading
import time
from pathlib import Path
from typing import Any

import psutil
import torch
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from support import cuda_runtime
from support.machines import run_machines
from support.processes import cpu_seconds, held_bytes, network_processes
from support.report import conclude, make_parser, print_table
from torch import distributed, nn

import ray_gossip

PARTS = ["launches", "cpu", "sharded", "memory"]
WARM_UP_ROUNDS, NUM_ROUNDS = 3, 5
NUM_TURNS = 8
MESSAGE_BYTES = 2**21
STEP_S, INTERVAL = 0.25, 12  # of the sharded peers, so that a round ends before the next is due


def build_model(millions: float, device: str) -> nn.Module:
    width = 2048 if millions > 1000 else 1024
    num_layers = round(1e6 * millions / (12 * width**2))
    return nn.Sequential(*(nn.TransformerEncoderLayer(width, 16, 4 * width, device=device) for _ in range(num_layers)))


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    return torch.optim.AdamW(model.parameters(), fused=True)


def measure_aes_and_tcp(num_bytes: int) -> float:
    """Returns the CPU seconds to encrypt, send, receive and decrypt so many bytes."""
    cipher, nonce, count = AESGCM(bytes(16)), bytes(12), num_bytes // MESSAGE_BYTES
    source, target = (torch.ones(count, MESSAGE_BYTES, dtype=torch.uint8).numpy() for _ in range(2))
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:

        def send() -> None:
            encrypted = bytearray(MESSAGE_BYTES + 16)
            for message in source:
                cipher.encrypt_into(nonce, message.data, None, encrypted)
                sender.sendall(encrypted)

        with server.accept()[0] as receiver:
            started, thread, received = (
                time.process_time(),
                threading.Thread(target=send),
                bytearray(MESSAGE_BYTES + 16),
            )
            thread.start()
            for message in target:
                receiver.recv_into(received, len(received), socket.MSG_WAITALL)
                cipher.decrypt_into(nonce, received, None, message.data)
            thread.join()
    return (time.process_time() - started) * num_bytes / (count * MESSAGE_BYTES)


def find_event_loop(process: psutil.Process) -> list[Path]:
    """Returns the file that counts the time of the first thread which waits for events. The data thread is later."""
    threads = sorted(Path(f"/proc/{process.pid}/task").iterdir(), key=lambda each: int(each.name))
    return [each / "schedstat" for each in threads if "epoll" in (each / "wchan").read_text().replace("_", "")][:1]


def measure_cpu(millions: float, compression: str) -> dict[str, float]:
    """Runs in each peer. Returns the medians of blocking rounds."""
    distributed.init_process_group("gloo")
    model = build_model(millions, "cuda")
    optimizer = build_optimizer(model)
    gossip = {"steps": 1, "delay": 0, "compression": compression, "allreduce_s": 600}
    _, peer = ray_gossip.join_torchrun(model, peer_per="process", config={"gossip": gossip})
    processes, rounds = network_processes(), []
    time.sleep(0.5)
    event_loop = find_event_loop(processes[0])

    def read() -> tuple[float, float, float]:
        own_s = time.process_time() - cuda_runtime.read_counts().copy_ns / 1e9
        return own_s, cpu_seconds(processes), sum(int(each.read_text().split()[0]) for each in event_loop) / 1e9

    for _ in range(WARM_UP_ROUNDS + NUM_ROUNDS):
        optimizer.step()
        distributed.barrier()
        before = read()
        (report,) = peer.step()
        own_s, network_s, loop_s = (now - earlier for now, earlier in zip(read(), before, strict=True))
        if report.outcome != "averaged" or not event_loop:
            raise RuntimeError(f"{report.outcome}: {report.cause}; the event loop is {event_loop}")
        distributed.barrier()
        costs = {"cpu_s": own_s + network_s, "training_s": own_s, "event_loop_s": loop_s}
        rounds.append(costs | {"aes_and_tcp_s": measure_aes_and_tcp(report.bytes_sent), "mb": report.bytes_sent / 1e6})
    peer.leave(agree=False)
    return {name: statistics.median(each[name] for each in rounds[WARM_UP_ROUNDS:]) for name in rounds[0]}


def count_gloo_bytes() -> list[int]:
    """Returns a list that gets the size of each tensor of the CPU that this rank passes to a collective."""
    sizes = []

    def count(call: Any, tensor: torch.Tensor, *arguments: Any, **options: Any) -> Any:
        sizes.append(tensor.nbytes * tensor.is_cpu)
        return call(tensor, *arguments, **options)

    for name in ("send", "broadcast", "all_reduce"):
        setattr(distributed, name, functools.partial(count, getattr(distributed, name)))
    return sizes


def measure_sharded(millions: float, device: str) -> dict[str, float]:
    """Runs in each rank. Returns its part of the peer's bytes for each parameter, and its pause in a round."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    distributed.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    mesh = init_device_mesh(device, (2, 2), mesh_dim_names=("peer", "shard"))["shard"]
    model: Any = fully_shard(build_model(millions, device), mesh=mesh)
    optimizer, size = build_optimizer(model), sum(each.numel() for each in model.parameters())
    optimizer.step()
    before_bytes, gloo_sizes = held_bytes([psutil.Process()]), count_gloo_bytes()
    _, peer = ray_gossip.join_torchrun(model, config={"gossip": {"steps": INTERVAL, "compression": "4bit"}})
    before_bytes += held_bytes(network_processes())  # they need that for a model of any size
    for num_rounds in (2, 3):
        goal, pause_s = peer.rounds["averaged"] + num_rounds, 0.0
        gloo_sizes.clear()
        while peer.rounds["averaged"] < goal:
            time.sleep(STEP_S)
            started = time.monotonic()
            peer.step()
            pause_s += time.monotonic() - started
    found = {"pause_s": pause_s / num_rounds, "gloo_bytes": sum(gloo_sizes) / num_rounds / size}
    distributed.all_reduce(torch.zeros(1))
    found["host_bytes"] = (held_bytes([psutil.Process(), *network_processes()]) - before_bytes) / size
    distributed.all_reduce(torch.zeros(1))
    peer.leave(agree=False)
    return found


def measure_memory(millions: float) -> dict[str, Any]:
    """Runs in each peer, whose steps allocate as much for activations as for the parameters."""
    distributed.init_process_group("gloo")
    model = build_model(millions, "cuda")
    optimizer, state_bytes = build_optimizer(model), sum(each.nbytes for each in model.parameters())

    def step() -> None:
        torch.empty(state_bytes, dtype=torch.uint8, device="cuda")
        optimizer.step()
        time.sleep(1.0)

    for _ in range(2):
        step()
    training_bytes = torch.cuda.max_memory_allocated()
    _, peer = ray_gossip.join_torchrun(model, peer_per="process")
    reports = []
    for goal in (WARM_UP_ROUNDS, 2 * WARM_UP_ROUNDS + NUM_ROUNDS):
        before = cuda_runtime.read_counts()
        while peer.rounds["averaged"] < goal:
            step()
            reports += peer.step()
    client: Any = peer.runtime.swarm_client
    counts, engine = cuda_runtime.read_counts().since(before), client.engine
    demanded = engine.exchange.memory_check.needed_bytes
    peer.leave(agree=False)
    added = torch.cuda.max_memory_allocated() - training_bytes
    found = {"demanded_gb": demanded / 1e9, "added_gb": added / 1e9, "waits": counts.waits}
    return found | {"contexts": len(counts.contexts), "bits": reports[-1].bits, "late": reports[-1].staleness_steps}


def measure_launches() -> dict[str, dict[str, float]]:
    # A baseline of the other parts may lack what that module imports.
    from support.lone_rounds import GPT2_RANK, LonePeer, build_gpt2, build_resnet, count_resnet18_step, count_round

    distributed.init_process_group("gloo")
    cuda_runtime.skip_pinned_writes()
    peers = {
        "ResNet-18, channels_last": LonePeer(*build_resnet("channels_last")),
        "the same, with a sketch": LonePeer(*build_resnet("channels_last"), is_sampled=True),
        "the same, low rank": LonePeer(*build_resnet("channels_last"), rank=32),
        "ResNet-18, contiguous": LonePeer(*build_resnet("contiguous_format")),
        "GPT-2, float32": LonePeer(*build_gpt2(torch.float32)),
        "GPT-2, low rank": LonePeer(*build_gpt2(torch.float32), rank=GPT2_RANK),
        "GPT-2, bfloat16": LonePeer(*build_gpt2(torch.bfloat16)),
    }
    turns = [  # so that a change of the machine's speed meets all of them
        {"ResNet-18, a step": count_resnet18_step()} | {name: count_round(peer) for name, peer in peers.items()}
        for _ in range(NUM_TURNS)
    ]
    return {name: mean_of([turn[name] for turn in turns]) for name in turns[0]}


def check_launches(options: dict[str, Any], failures: list[str]) -> dict[str, Any]:
    found: dict[str, Any] = run_machines(measure_launches, 1, **options)[0]
    launches = {name: each["kernels"] + each["copies"] for name, each in found.items()}
    share = found["ResNet-18, channels_last"]["host_ms"] / found["ResNet-18, a step"]["host_ms"]
    if (count := launches["ResNet-18, channels_last"]) > 60 or share > 0.25:
        failures.append(f"a round of ResNet-18 takes {count:.0f} launches, and {share:.2f} of a step's host time")
    if (ratio := launches["GPT-2, bfloat16"] / launches["GPT-2, float32"]) > 1.5:
        failures.append(f"bfloat16 takes {ratio:.2f} times the launches of float32")
    print_table(
        "a round in the training thread; GPT-2 also averages second moments",
        ["", "kernels", "thread blocks", "copies", "waits", "ms of the host"],
        [[name, *each.values()] for name, each in found.items()],
    )
    return found


def mean_of(results: list[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.fmean(each[name] for each in results) for name in results[0]}


def compare_cpu(versions: dict[str, Any], millions: float, failures: list[str]) -> dict[str, Any]:
    found = {}
    for compression in ("2bit", "4bit"):
        for version, options in versions.items():
            peers = run_machines(measure_cpu, 4, **options, millions=millions, compression=compression)
            found[f"{version}, {compression}"] = mean_of(peers)
        ours, baseline = found[f"ours, {compression}"], found.get(f"baseline, {compression}")
        if baseline and ours["cpu_s"] > 1.15 * baseline["cpu_s"]:
            failures.append(f"{compression}: a round takes {ours['cpu_s']:.3f} s of CPU time")
        if ours["event_loop_s"] > ours["cpu_s"] / 3:
            failures.append(f"{compression}: the event loop takes {ours['event_loop_s']:.3f} s")
    print_table(
        f"CPU seconds of a peer for a round, {millions:g} million parameters",
        ["", "all processes", "training process", "event loop", "AES and TCP alone", "MB sent"],
        [[name, *each.values()] for name, each in found.items()],
    )
    return found


def compare_sharded(versions: dict[str, Any], millions: float, device: str, failures: list[str]) -> dict[str, Any]:
    found = {}
    for version, options in versions.items():
        rank = mean_of(run_machines(measure_sharded, 2, num_ranks=2, **options, millions=millions, device=device))
        found[version] = {name: value if name == "pause_s" else 2 * value for name, value in rank.items()}
    ours, most_s = found["ours"], found["baseline"]["pause_s"] / 3 if "baseline" in found else float("inf")
    if device == "cuda" and (ours["pause_s"] > most_s or ours["gloo_bytes"] > 0 or ours["host_bytes"] > 8):
        failures.append(f"a sharded peer: {ours}")
    print_table(
        f"a peer of two ranks, {millions:g} million parameters; bytes for each of them",
        ["", "s of pause in a round", "bytes through gloo", "bytes on the host"],
        [[name, *each.values()] for name, each in found.items()],
    )
    return found


def check_memory(options: dict[str, Any], millions: float, failures: list[str]) -> dict[str, Any]:
    found: dict[str, Any] = run_machines(measure_memory, 2, **options, millions=millions)[0]
    copy_gb = 4 * millions / 1000
    is_predicted = 0.75 * (found["demanded_gb"] - copy_gb) <= found["added_gb"] <= found["demanded_gb"]
    if not is_predicted or found["waits"] or found["contexts"] != 1:
        failures.append(f"the device: {found}")
    print_table(
        f"the device of a peer with {millions:g} million parameters",
        ["GB demanded", "GB added", "waits", "contexts", "bits", "steps late"],
        [[*found.values()]],
    )
    return found


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("parts", nargs="*", default=PARTS, help=", ".join(PARTS))
    parser.add_argument("--millions", type=float, help="of parameters, in place of the usual sizes")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER")
    parser.add_argument("--on-cpu", action="store_true", help="for sharded")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"{min(unknown)} is no part: choose from {', '.join(PARTS)}")
    if why := cuda_runtime.why_not():
        parser.error(f"the stand-in for the CUDA runtime cannot run: {why}")
    ours = {"environment": os.environ if options.on_cpu else cuda_runtime.environment()}
    versions = {"ours": ours} | ({"baseline": ours | {"package": options.baseline}} if options.baseline else {})
    figures, failures = {}, list[str]()
    if "launches" in options.parts:
        figures["launches"] = check_launches(ours, failures)
    if "cpu" in options.parts:
        figures["cpu"] = compare_cpu(versions, options.millions or 300, failures)
    if "sharded" in options.parts:
        device = "cpu" if options.on_cpu else "cuda"
        figures["sharded"] = compare_sharded(versions, options.millions or 100, device, failures)
    if "memory" in options.parts:
        figures["memory"] = check_memory(ours, options.millions or 1300, failures)
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
