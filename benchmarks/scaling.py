"""Measures how the cost of a peer grows with the size of the swarm.

All peers run on this machine. A local step sleeps, as if it waited for a GPU. The interval is fixed, so that swarms of
all sizes have the same number of rounds. The table gives, per peer: its speed relative to no communication, the
duration of a round, its traffic other than parameters, the CPU load of its processes, and its share of the CPU load of
the driver of `ray-gossip train`. Traffic is counted on the loopback interface, which must otherwise be idle.

Targets: up to 8 peers keep 0.97 of their speed, and the driver's load per peer at most doubles from 2 to 8 peers.

    python benchmarks/scaling.py                       2, 4, 8 and 16 peers: about 8 minutes on two cores
    python benchmarks/scaling.py --peers 2 4 --seconds 15 --no_driver
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
from support.peers import WAIT_S, FlatPeer, Peer, Summary, call_all, new_run_id, start_peers, train_all
from support.processes import RAY_GOSSIP, ProcessTag, cpu_seconds
from support.real_peers import RemotePeer, peer_processes
from support.report import conclude, make_parser, print_table
from support.training import paced_overrides

from ray_gossip.config import parse

STEP_S, INTERVAL_STEPS, SIZE, POLL_S = 0.5, 20, 1_000_000, 0.5
MIN_SPEED, MAX_DRIVER_GROWTH = 0.97, 2.0


def loopback_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def train(peers: Sequence[RemotePeer], gossip: dict[str, Any], seconds: float) -> dict[str, float]:
    """Trains all peers in a new swarm. Returns the figures per peer."""
    call_all(peers, FlatPeer.open, parse({"swarm": {"num_peers": len(peers)}, "gossip": gossip}), new_run_id(), SIZE)
    processes = [process for peer in peers for process in peer_processes(peer.process.pid or 0)]
    bytes_before, cpu_before_s = loopback_bytes(), cpu_seconds(processes)
    phases = train_all(peers, STEP_S, seconds)
    sent, cpu_s = loopback_bytes() - bytes_before, cpu_seconds(processes) - cpu_before_s
    call_all(peers, Peer.close)
    summary = Summary(phases)
    parameter_bytes = sum(report.bytes_sent for report in summary.reports)
    return {
        "steps_per_s": summary.steps_per_s,
        "averaged": summary.averaged,
        "round_s": summary.round_s,
        "control_bytes_per_s": (sent - parameter_bytes) / seconds / len(peers),
        "cores": cpu_s / seconds / len(peers),
    }


def driver(number: int, seconds: float) -> float:
    """Returns the share of a core that the driver uses once all actors train."""
    tag = ProcessTag()
    with tempfile.TemporaryDirectory() as folder:
        events = Path(folder) / "run" / "events.jsonl"
        overrides = [*paced_overrides(number, STEP_S), f"gossip.steps={INTERVAL_STEPS}"]
        process = subprocess.Popen(
            [*RAY_GOSSIP, "train", "--run-dir", str(events.parent), *overrides],
            cwd=Path(__file__).parent,
            env=tag.environment(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            deadline = time.monotonic() + WAIT_S
            while len(_training(events)) < number:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"only {len(_training(events))} of {number} actors started training")
                time.sleep(POLL_S)
            own = [psutil.Process(process.pid)]
            before, started = cpu_seconds(own), time.monotonic()
            time.sleep(seconds)
            return (cpu_seconds(own) - before) / (time.monotonic() - started)
        finally:
            process.terminate()
            process.wait(WAIT_S)
            if leaked := tag.leaked():
                raise RuntimeError(f"processes are still running: {', '.join(leaked)}")


def _training(events: Path) -> set[int]:
    """Returns the peers that have reported a local step."""
    if not events.exists():
        return set()
    lines = events.read_text().rpartition("\n")[0].splitlines()
    return {each["peer_index"] for each in map(json.loads, lines) if each["event"] == "Progress" and each["local_step"]}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[2, 4, 8, 16])
    parser.add_argument("--seconds", type=float, default=40.0)
    parser.add_argument("--no_driver", action="store_true", help="skip the part that needs Ray")
    options = parser.parse_args()
    found: dict[int, dict[str, float]] = {}
    for number in options.peers:
        with start_peers(FlatPeer, number) as peers:
            alone = train(peers, {"group_size": 1}, options.seconds)
            found[number] = train(peers, {"steps": INTERVAL_STEPS}, options.seconds)
        found[number]["relative_speed"] = found[number]["steps_per_s"] / alone["steps_per_s"]
        if not options.no_driver:
            found[number]["driver"] = driver(number, options.seconds)
    keys = ["relative_speed", "averaged", "round_s", "control_bytes_per_s", "cores"]
    header = ["peers", "relative speed", "averaged", "round s", "control bytes/s", "cores", "driver cores"]
    rows = [
        [number, *(each[key] for key in keys), each["driver"] / number if "driver" in each else "-"]
        for number, each in found.items()
    ]
    title = f"per peer; local steps of {STEP_S:g} s, {SIZE:,} parameters, a round every {INTERVAL_STEPS * STEP_S:g} s"
    print_table(title, header, rows)
    failures = [
        f"{number} peers kept {each['relative_speed']:.3f} of their speed"
        for number, each in found.items()
        if number <= 8 and each["relative_speed"] < MIN_SPEED
    ]
    if not options.no_driver and {2, 8} <= found.keys():
        few, many = (found[number]["driver"] / number for number in (2, 8))
        if many > MAX_DRIVER_GROWTH * few:
            failures.append(f"the driver uses {many:.3f} cores per peer with 8 peers, {few:.3f} with 2")
    return conclude({"peers": found}, failures)


if __name__ == "__main__":
    sys.exit(main())
