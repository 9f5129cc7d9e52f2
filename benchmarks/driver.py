"""Measures what a large swarm costs its driver: processor time, memory and disk, and the time that `status` takes.

The peers are made up: they invent their rounds, and condense them as real peers do. Everything else is the real driver.

- A young run, whose peers report most often, runs in real time on a local Ray, with the supervisor and the live table.
  One actor streams the records of all peers, each in a stream of its own.
- An old run goes into the run's files as fast as possible. It repeats the records of a few minutes with later times
  and round numbers. A hole in `events.jsonl` stands for its first week.

Targets: the driver keeps up with less than one core, its memory grows by less than 5 % in the old run's second half,
and `ray-gossip status` takes at most 2 s and 300 MB.

    python benchmarks/driver.py                        1,000 peers, 0 and 5 % failed rounds: about 5 minutes
    python benchmarks/driver.py --peers 120 --failed 0.05 --seconds 5 --minutes 10
"""

from __future__ import annotations

import asyncio
import io
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psutil
import ray
from rich.console import Console
from support.processes import RAY_GOSSIP
from support.report import conclude, make_parser, print_table

from ray_gossip.config.schema import Config, parse
from ray_gossip.driver.cluster import local_ray
from ray_gossip.driver.outbox import Outbox, Reports
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.run import Run
from ray_gossip.events.causes import Cause, Code, describe_causes
from ray_gossip.events.records import PeerStarted, Progress, Record, RoundReport, RoundSummary, Usage
from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.system.output_capture import Chunk
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import LiveView
from ray_gossip.telemetry.replay import restore_observer
from ray_gossip.telemetry.run_log import RunLog

ROUNDS_PER_S, GROUP_SIZE, USAGE_EVERY_S = 10, 4, 30.0
DAY_S = 24 * 3600
WEEK_S = 7 * DAY_S
REPORTS_PER_CYCLE = 3
MIN_READ = 0.9  # of the rounds that happen while the young run is measured
MAX_CORES, MAX_GROWTH, MAX_STATUS_S, MAX_STATUS_MB = 1.0, 1.05, 2.0, 300.0
# A process inherits the peak memory of its parent, so a small one stands between this program and the command.
PEAK_KB = (
    "import resource, subprocess, sys; code = subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL).returncode; "
    "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss); sys.exit(code)"
)


def started_record(index: int) -> PeerStarted:
    address = f"/ip4/127.0.0.1/tcp/{20_000 + index}/p2p/Qm{index:044}"
    where: dict[str, Any] = {"peer_id": address[-46:], "multiaddrs": (address,), "pid": 0, "node": "node"}
    return PeerStarted(peer_index=index, wall_time=time.time(), device="cpu", num_parameters=1, num_samples=1, **where)


class MadeUpPeer:
    """Invents the records of a peer that takes a step and a round ten times a second, from the age `age_s` on."""

    def __init__(self, config: Config, index: int, *, failed: float, age_s: float) -> None:
        from ray_gossip.loop.round_sampling import RoundSampler  # these import torch
        from ray_gossip.loop.session import report_interval_s

        self.interval_s = report_interval_s(config, num_peers=config.swarm.num_peers, age_s=age_s)
        self._sampler = RoundSampler(config, peer_index=index, num_peers=config.swarm.num_peers)
        self._num_peers = config.swarm.num_peers
        self._index = index
        self._failed = failed
        self._random = random.Random(index)
        self._sketch = tuple(self._random.random() for _ in range(SKETCH_SIZE))
        self._began_at = time.time() - age_s
        self._round = round(age_s * ROUNDS_PER_S)
        self._usage_at = 0.0

    def next_report(self, share: float = 1.0) -> list[Record]:
        """Returns what the peer sends after this share of its time between two reports."""
        records: list[Record] = [
            self._next_round() for _ in range(max(1, round(share * self.interval_s * ROUNDS_PER_S)))
        ]
        now = records[-1].wall_time
        common: dict[str, Any] = {"peer_index": self._index, "wall_time": now, "local_step": self._round}
        loss, lr, speed, epoch = self._sketch[:4]
        records.append(
            Progress(**common, samples=32 * self._round, data_epoch=epoch, loss=loss, lr=lr, samples_per_s=speed)
        )
        if now - self._usage_at >= USAGE_EVERY_S:
            self._usage_at = now
            sizes = dict.fromkeys(("trainer", "network", "helper", "memory", "memory_free", "disk_free"), 10**10)
            common |= {f"{name}_bytes": size for name, size in sizes.items()}
            records.append(Usage(**common, open_files=100, most_open_files=65_536))
        return self._sampler.summarize_omitted_rounds(records, age_s=self._round / ROUNDS_PER_S)

    def _next_round(self) -> RoundReport:
        self._round += 1
        has_failed = self._random.random() < self._failed
        causes = (Cause(Code.LOST, peer_index=self._random.randrange(self._num_peers)),) if has_failed else ()
        first = self._index - self._index % GROUP_SIZE
        return RoundReport(
            peer_index=self._index,
            wall_time=self._began_at + self._round / ROUNDS_PER_S,
            round=self._round,
            outcome="failed" if has_failed else "averaged",
            cause=describe_causes(causes),
            causes=causes,
            group=tuple(range(first, first + GROUP_SIZE)),
            local_step=self._round,
            staleness_steps=1,
            matchmaking_s=self._sketch[0] / 100,
            allreduce_s=self._sketch[1] / 100,
            blocked_s=self._sketch[2] / 1000,
            bytes_sent=10**7,
            interval_steps=1,
            moved=self._sketch[3],
            sketch_before=self._sketch,
            sketch_after=() if has_failed else self._sketch[::-1],
        )


class MadeUpPeers:
    """An actor that answers for every peer."""

    def __init__(self, config: Config, failed: float) -> None:
        self._peers = [MadeUpPeer(config, index, failed=failed, age_s=0.0) for index in range(config.swarm.num_peers)]
        self._outboxes = [Outbox(index) for index in range(config.swarm.num_peers)]
        self._due_at: dict[int, float] = {}

    async def answer(self, method: str, index: int) -> PeerStarted | None:
        return started_record(index) if method == "peer_started_record" else None

    async def read_output_and_files(self) -> list[Chunk]:
        return []

    async def read_reports(self, index: int, start: int) -> tuple[Reports, None]:
        peer, outbox = self._peers[index], self._outboxes[index]
        share = 1.0 if start else (index + 1) / len(self._peers)  # spreads the peers' reports over time
        self._due_at[index] = self._due_at.get(index, time.monotonic()) + share * peer.interval_s
        await asyncio.sleep(self._due_at[index] - time.monotonic())
        outbox.put(peer.next_report(share))
        return outbox.read(start, num_confirmed=start, timeout_s=0.0), None


class OneActorPlacement(Placement):
    """Puts all peers into one actor."""

    def __init__(self, config: Config, actor: Any) -> None:
        super().__init__(config.swarm, None)
        self._actor = actor

    def reserve(self) -> Iterator[None]:
        return iter(())

    def is_placed(self, index: int) -> bool:
        return True

    def node_id_of_bundle(self, index: int) -> str:
        return ""

    def create_actor(self, index: int, *, name: str, **arguments: Any) -> Any:
        def call(method: str, *start: int, **_: Any) -> Any:
            if method == "read_reports":
                return self._actor.read_reports.remote(index, *start)
            if method == "read_output_and_files":
                return self._actor.read_output_and_files.remote()
            return self._actor.answer.remote(method, index)

        methods = (
            "multiaddrs",
            "peer_started_record",
            "run",
            "read_reports",
            "read_output_and_files",
            "ping",
            "shutdown",
        )
        calls = {method: SimpleNamespace(remote=partial(call, method)) for method in methods}
        return SimpleNamespace(_actor_id=name.encode(), **calls)

    def process_status(self, peer: PeerStarted) -> Any:
        return self._actor.answer.remote("process_status", peer.peer_index)


def measure_young_run(config: Config, run_dir: Path, *, failed: float, seconds: float) -> dict[str, float]:
    """Returns the driver's load, and the rounds that it counts each second, after a third of this time to warm up."""
    actor = ray.remote(max_concurrency=10 * config.swarm.num_peers)(MadeUpPeers).remote(config, failed)
    placement = OneActorPlacement(config, actor)
    with (
        mock.patch("ray_gossip.driver.run.Placement", return_value=placement),
        mock.patch("ray.kill"),  # one peer cannot be killed
        Run(config, run_id="young", run_dir=run_dir, started_at=time.time()) as run,
        LiveView(Console(file=io.StringIO(), force_terminal=True)) as view,
    ):
        records = run.train_and_yield_records()

        def supervise(for_s: float) -> tuple[float, float, int]:
            until = time.monotonic() + for_s
            while time.monotonic() < until or run.state.first_step_time is None:
                next(records)
                view.update(run.state)
            return time.monotonic(), time.process_time(), sum(run.state.rounds.values())

        supervise(0.0)
        before = supervise(seconds / 3)
        wall_s, cpu_s, num_rounds = (end - start for start, end in zip(before, supervise(seconds), strict=True))
    ray.kill(actor)
    return {"cores": cpu_s / wall_s, "rounds_per_s": num_rounds / wall_s}


def shifted(record: Record, seconds: float) -> Record:
    """Returns a record as it would be that much later."""
    rounds = round(seconds * ROUNDS_PER_S)
    names = [name for name in ("round", "first_round", "local_step") if hasattr(record, name)]
    changes: dict[str, Any] = {name: getattr(record, name) + rounds for name in names}
    return replace(record, wall_time=record.wall_time + seconds, **changes)


def folder_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def measure_old_run(config: Config, run_dir: Path, *, failed: float, minutes: float) -> dict[str, float]:
    """Returns the driver's load, memory and files in a run of a week, and the cost of reading that run."""
    peers = [MadeUpPeer(config, index, failed=failed, age_s=WEEK_S) for index in range(config.swarm.num_peers)]
    for peer in peers:
        peer.next_report(0.01)  # its first round is always in the sample
    cycle = [record for _ in range(REPORTS_PER_CYCLE) for peer in peers for record in peer.next_report()]
    cycle_s = REPORTS_PER_CYCLE * round(peers[0].interval_s * ROUNDS_PER_S) / ROUNDS_PER_S
    num_cycles = max(1, round(minutes * 60 / cycle_s / 2))  # in each half
    observer = Observer(config)

    def write_half(log: RunLog, first_cycle: int) -> tuple[float, float]:
        cpu_s = 0.0
        for number in range(first_cycle, first_cycle + num_cycles):
            records = [shifted(record, number * cycle_s) for record in cycle]
            began_s = time.process_time()
            for record in records:
                log.write(record)
            cpu_s += time.process_time() - began_s
        return cpu_s, psutil.Process().memory_info().rss / 1e6

    with RunLog(run_dir, observer, run_id="old") as log:
        for index in range(len(peers)):
            log.write(started_record(index))
        _, first_mb = write_half(log, 0)
    events = run_dir / "events.jsonl"
    os.truncate(events, round(events.stat().st_size * WEEK_S / (num_cycles * cycle_s)))
    with RunLog(run_dir, observer, run_id="old") as log:
        bytes_before = folder_bytes(run_dir)
        cpu_s, second_mb = write_half(log, num_cycles)
        num_bytes = folder_bytes(run_dir) - bytes_before
    assert sum(observer.state.rounds.values()) == round(2 * num_cycles * cycle_s * ROUNDS_PER_S) * len(peers)
    assert any(isinstance(record, RoundSummary) for record in cycle)

    began_at = time.monotonic()
    status = subprocess.run(
        [sys.executable, "-c", PEAK_KB, *RAY_GOSSIP, "status", run_dir], capture_output=True, check=True
    )
    status_s = time.monotonic() - began_at
    restore_observer(resumed := Observer(config), run_dir)
    assert resumed.state.rounds == observer.state.rounds
    return {
        "old_cores": cpu_s / (num_cycles * cycle_s),
        "memory_growth": second_mb / first_mb,
        "grown_mb": second_mb - first_mb,
        "mb_per_day": num_bytes / 1e6 * DAY_S / (num_cycles * cycle_s),
        "status_s": status_s,
        "status_mb": int(status.stdout) / 1e3,
        "resume_s": time.monotonic() - began_at - status_s,
    }


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--failed", type=float, nargs="+", default=[0.0, 0.05], help="fractions of the rounds")
    parser.add_argument("--seconds", type=float, default=30.0, help="of the young run")
    parser.add_argument("--minutes", type=float, default=40.0, help="of the old run")
    options = parser.parse_args()
    config = parse({"swarm": {"num_peers": options.peers, "open": True}, "train": {"local_steps": 10**9}})
    figures: dict[float, dict[str, float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        with local_ray():
            for failed in options.failed:
                young = Path(folder, f"young-{failed}")
                figures[failed] = measure_young_run(config, young, failed=failed, seconds=options.seconds)
        for failed in options.failed:
            old = Path(folder, f"old-{failed}")
            figures[failed] |= measure_old_run(config, old, failed=failed, minutes=options.minutes)
    header = ["failed", *figures[options.failed[0]]]
    title = f"The driver of {options.peers} peers with {ROUNDS_PER_S} rounds a second each"
    print_table(title, header, [[failed, *row.values()] for failed, row in figures.items()])
    limits = {"cores": MAX_CORES, "memory_growth": MAX_GROWTH, "status_s": MAX_STATUS_S, "status_mb": MAX_STATUS_MB}
    failures = [
        f"{name} is {row[name]:.3g} with {failed:.0%} failed rounds, above {limit:g}"
        for failed, row in figures.items()
        for name, limit in limits.items()
        if row[name] > limit
    ]
    if any(row["rounds_per_s"] < MIN_READ * ROUNDS_PER_S * options.peers for row in figures.values()):
        failures.append("the driver of the young run did not get all rounds in time")
    return conclude({"peers": options.peers, "by_failed": {str(key): row for key, row in figures.items()}}, failures)


if __name__ == "__main__":
    sys.exit(main())
