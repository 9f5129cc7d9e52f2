"""Measures peers of several processes: two peers run `ray-gossip train` on a local Ray, with gloo inside each peer.

A local step sleeps, as if it waited for a GPU. The first table compares local steps per second with and without rounds,
and the bytes of a round, for one and two processes per peer. Then it kills rank 1 and rank 0 of the second peer, and
measures how long that peer takes to train again, and what the first peer does meanwhile.

Targets: with a round every 20 steps, peers of two processes keep 0.97 of their steps and send as many bytes as peers
of one. `gossip.steps=auto` has no target, because it spends up to a tenth of the time on waiting for the mean.

    python benchmarks/ranks.py        about 6 minutes on two cores
"""

from __future__ import annotations

import contextlib
import json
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


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="of training for each row")
    parser.add_argument("--step_s", type=float, default=0.1, help="the sleep in a local step")
    options = parser.parse_args()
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
