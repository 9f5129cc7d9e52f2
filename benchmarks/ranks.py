"""Measures peers of several processes: two peers run `ray-gossip train` on a local Ray, with gloo inside each peer.

A local step sleeps, as if it waited for a GPU. The first table compares local steps per second with and without rounds,
and the bytes of a round, for one and two processes per peer. Then it kills rank 1 and rank 0 of the second peer, and
measures how long that peer takes to train again, and what the first peer does meanwhile.

Targets: with a round every 20 steps, peers of two processes keep 0.97 of their steps and send as many bytes as peers
of one. `gossip.steps=auto` has no target, because it spends up to a tenth of the time on waiting for the mean.

`--memory` instead trains a model of 100 million parameters with AdamW on two peers of two ranks, with DDP and with
FSDP2, and reports by how much the resident memory of each rank grows at its peak. On CPUs, rank 1 holds what a GPU
would, and rank 0 also the peer's host memory for averaging. Target: rank 1 needs at most 0.6 of DDP's with FSDP2.

    python benchmarks/ranks.py              about 6 minutes on two cores
    python benchmarks/ranks.py --memory     about 3 minutes, and 14 GB
"""

from __future__ import annotations

import contextlib
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from support.processes import RAY_GOSSIP, ProcessTag
from support.report import conclude, make_parser, print_table
from support.training import paced_overrides

ROUNDS = {"none": "gossip.group_size=1", "every 20 steps": "gossip.steps=20", "auto": "gossip.steps=auto"}
MIN_SHARE = 0.97
WARM_UP_STEPS = 40
TIMEOUT_S = 180.0
MAX_MEMORY_SHARE = 0.6
WIDTH = 2000  # of the layers of the model for --memory

Event = dict[str, Any]


class Run:
    """Reads the events of a run while it trains."""

    def __init__(self, run_dir: Path) -> None:
        self._log = run_dir / "events.jsonl"

    def events(self, kind: str, peer: int, *, since: float = 0.0) -> list[Event]:
        lines = self._log.read_text().split("\n")[:-1] if self._log.exists() else []
        events = [event for event in map(json.loads, lines) if event["event"] == kind]
        return [event for event in events if event["peer_index"] == peer and event["wall_time"] > since]

    def wait_for_steps(self, peer: int, *, since: float = 0.0, local_step: int = 0) -> Event:
        """Returns the peer's first report of progress after this time and this step."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            for progress in self.events("Progress", peer, since=since):
                if progress["local_step"] > local_step:
                    return progress
            time.sleep(0.5)
        raise SystemExit(f"peer {peer} took no step for {TIMEOUT_S:g} s")

    def steps_per_s(self, peer: int, *, since: float) -> float:
        first, *_, last = self.events("Progress", peer, since=since)
        return float((last["local_step"] - first["local_step"]) / (last["wall_time"] - first["wall_time"]))


@contextlib.contextmanager
def training(num_processes: int, rounds: str, *, step_s: float) -> Iterator[Run]:
    with tempfile.TemporaryDirectory() as folder:
        words = [*paced_overrides(2, step_s), f"swarm.processes_per_peer={num_processes}", ROUNDS[rounds]]
        command = [*RAY_GOSSIP, "train", *words, "--json", "--run-dir", f"{folder}/run"]
        output: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(command, cwd=Path(__file__).parent, env=ProcessTag().environment(), **output) as process:
            try:
                run = Run(Path(folder, "run"))
                run.wait_for_steps(1, local_step=WARM_UP_STEPS)
                yield run
            finally:
                process.send_signal(signal.SIGINT)


def measure(run: Run, seconds: float) -> dict[str, float]:
    since = time.time()
    time.sleep(seconds)
    reports = [report for report in run.events("RoundReport", 0, since=since) if report["outcome"] == "averaged"]
    return {
        "steps_per_s": statistics.fmean(run.steps_per_s(peer, since=since) for peer in (0, 1)),
        "rounds": len(reports),
        "bytes_per_round": statistics.median(report["bytes_sent"] for report in reports) if reports else 0,
    }


def kill(run: Run, rank: int) -> dict[str, Any]:
    """Kills a process of peer 1, and waits until that peer trains again."""
    client = psutil.Process(run.events("PeerStarted", 1)[-1]["pid"])
    (follower,) = (child for child in client.children() if "ray_gossip peer" in " ".join(child.cmdline()))
    killed_at = time.time()
    (client, follower)[rank].kill()
    back_at = run.wait_for_steps(1, since=killed_at + 1.0)["wall_time"]
    (lost,) = run.events("PeerLost", 1, since=killed_at)
    return {
        "noticed_s": lost["wall_time"] - killed_at,
        "trains_again_s": back_at - killed_at,
        "steps_per_s_of_other": run.steps_per_s(0, since=killed_at),
        "rounds_of_other": dict(Counter(report["outcome"] for report in run.events("RoundReport", 0, since=killed_at))),
    }


def resident_megabytes(field: str) -> float:
    """Returns VmRSS, or its peak VmHWM, of this process."""
    (kilobytes,) = re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) * 1024 / 1e6


def memory_loop(config: dict[str, Any]) -> None:
    """Trains for two rounds, and writes this rank's peak memory into a folder."""
    import torch
    from torch import distributed, nn
    from torch.distributed.fsdp import fully_shard

    import ray_gossip

    before = resident_megabytes("VmRSS")
    torch.manual_seed(0)
    wrap: Any = fully_shard if config["method"] == "FSDP2" else lambda module: module
    model = wrap(nn.Sequential(*(wrap(nn.Linear(WIDTH, WIDTH)) for _ in range(config["num_layers"]))))
    if config["method"] == "DDP":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    with ray_gossip.join(model, optimizer=optimizer) as peer:
        for _ in range(4):
            model(torch.randn(4, WIDTH)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    Path(config["folder"], f"{peer.rank}-{distributed.get_rank()}").write_text(
        str(resident_megabytes("VmHWM") - before)
    )


def measure_memory(method: str, num_layers: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        arguments = json.dumps({"method": method, "num_layers": num_layers, "folder": folder})
        words = ["train.loop=ranks:memory_loop", f"train.loop_args={arguments}", "gossip.steps=2"]
        words += ["gossip.overlap=false", "swarm.num_peers=2", "swarm.processes_per_peer=2"]
        environment = ProcessTag().environment() | {"MALLOC_MMAP_THRESHOLD_": "1000000"}  # frees tensors at once
        command = [*RAY_GOSSIP, "train", *words, "--json", "--run-dir", f"{folder}/run"]
        subprocess.run(command, cwd=Path(__file__).parent, env=environment, stdout=subprocess.DEVNULL, check=True)
        reports = Run(Path(folder, "run")).events("RoundReport", 0)
        return {
            **{f"rank_{rank}_mb": round(float(Path(folder, f"0-{rank}").read_text())) for rank in (0, 1)},
            "rounds": sum(report["outcome"] == "averaged" for report in reports),
        }


def compare_memory(millions: float) -> int:
    num_layers = max(1, round(millions * 1e6 / WIDTH**2))
    figures = {method: measure_memory(method, num_layers) for method in ("DDP", "FSDP2")}
    title = f"peak memory with {num_layers * WIDTH**2 / 1e6:g} million parameters"
    rows = [[method, *own.values()] for method, own in figures.items()]
    print_table(title, ["method", "rank 0, MB", "rank 1, MB", "averaged"], rows)
    share = figures["FSDP2"]["rank_1_mb"] / figures["DDP"]["rank_1_mb"]
    failures = [f"a sharded rank needs {share:.2f} of DDP's memory"] if share > MAX_MEMORY_SHARE else []
    return conclude({"benchmark": "ranks", **figures, "share": share}, failures)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="of training for each row")
    parser.add_argument("--step_s", type=float, default=0.1, help="the sleep in a local step")
    parser.add_argument("--memory", action="store_true", help="compare the memory of DDP and FSDP2 instead")
    parser.add_argument("--millions", type=float, default=100.0, help="of parameters, for --memory")
    options = parser.parse_args()
    if options.memory:
        return compare_memory(options.millions)
    speeds, kills = {}, {}
    for num_processes in (1, 2):
        for rounds in ROUNDS:
            with training(num_processes, rounds, step_s=options.step_s) as run:
                speeds[num_processes, rounds] = figures = measure(run, options.seconds)
                figures["of_none"] = figures["steps_per_s"] / speeds[num_processes, "none"]["steps_per_s"]
                if (num_processes, rounds) == (2, "every 20 steps"):
                    kills = {f"rank {rank}": kill(run, rank) for rank in (1, 0)}
    header = ["processes", "rounds", "steps/s", "averaged", "bytes a round", "speed"]
    print_table("2 peers", header, [[*key, *figures.values()] for key, figures in speeds.items()])
    header = ["killed", "noticed s", "trains again s", "other peer's steps/s", "its rounds"]
    print_table("kill -9", header, [[name, *figures.values()] for name, figures in kills.items()])

    one, two = (speeds[num_processes, "every 20 steps"] for num_processes in (1, 2))
    failures = [f"two processes keep {two['of_none']:.3f} of their steps"] if two["of_none"] < MIN_SHARE else []
    if one["bytes_per_round"] != two["bytes_per_round"]:
        failures.append("the bytes of a round depend on the number of processes")
    named = {f"{num_processes} processes, {rounds}": figures for (num_processes, rounds), figures in speeds.items()}
    return conclude({"benchmark": "ranks", **named, **kills}, failures)


if __name__ == "__main__":
    sys.exit(main())
