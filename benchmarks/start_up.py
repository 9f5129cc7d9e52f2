"""Measures the time until a swarm's first local step, and the memory of a peer.

It runs `ray-gossip train` on the digits with a local Ray, with and without `swarm.preload`. A peer's memory is the peak
proportional set size (PSS) of its actor, network process, DHT process and libp2p daemon. The baseline is the same
number of bare Ray actors, which only import torch and hivemind.

Targets, with default settings: at most 1.3 times the time of the bare actors, and at most 300 MB per peer.

    python benchmarks/start_up.py              8 peers, 3 runs of each variant: about 8 minutes on two cores
"""

from __future__ import annotations

import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import psutil
from support.processes import RAY_GOSSIP, ProcessTag, pss_megabytes
from support.report import conclude, make_parser, print_table

CONFIG = Path(__file__).parents[1] / "configs" / "quickstart.yaml"
BARE_ACTORS = Path(__file__).parent / "support" / "bare_actors.py"
RAY_PROCESSES = ("gcs_server", "raylet", "ray/dashboard", "ray/_private", "ray::IDLE", "log_monitor")
POLL_S = 0.5
RUN_S = 300.0
MAX_TIME_RATIO, MAX_MEGABYTES = 1.3, 300.0


def megabytes(tag: ProcessTag, driver_pid: int) -> dict[str, float]:
    """Returns the memory of a run by kind of process: peers, Ray and the driver."""
    found: defaultdict[str, float] = defaultdict(float)
    for process in tag.processes():
        with contextlib.suppress(OSError, psutil.Error):  # it may exit meanwhile
            command = " ".join(process.cmdline())
            is_ray = any(name in command for name in RAY_PROCESSES)
            kind = "driver" if process.pid == driver_pid else "Ray" if is_ray else "peers"
            found[kind] += pss_megabytes(process)
    return found


def run(num_peers: int, *, preload: bool) -> tuple[float, dict[str, float]]:
    """Trains once. Returns the seconds to the first local step, and the peak megabytes by kind of process."""
    tag = ProcessTag()
    with tempfile.TemporaryDirectory() as folder:
        words = ["train", str(CONFIG), f"swarm.num_peers={num_peers}", "train.local_steps=300"]
        words += [f"swarm.preload={str(preload).lower()}"]
        started = time.time()
        process = subprocess.Popen(
            [*RAY_GOSSIP, *words, "--run-dir", f"{folder}/run", "--json"],
            env=tag.environment(),
            stdout=subprocess.DEVNULL,
        )
        peak: dict[str, float] = {}
        deadline = time.monotonic() + RUN_S
        while process.poll() is None:
            if time.monotonic() > deadline:
                process.kill()
                raise TimeoutError(f"the run did not end within {RUN_S:g} s")
            for kind, now in megabytes(tag, process.pid).items():
                peak[kind] = max(peak.get(kind, 0.0), now)
            time.sleep(POLL_S)
        if process.returncode:
            raise RuntimeError(f"the run exited with {process.returncode}")
        records = map(json.loads, Path(folder, "run", "events.jsonl").read_text().splitlines())
        steps = [each["wall_time"] for each in records if each["event"] == "Progress" and each["local_step"] > 0]
    return min(steps) - started, peak


def bare(num_actors: int) -> tuple[float, float]:
    """Starts bare actors. Returns the seconds until their imports are done, and the megabytes per actor."""
    tag = ProcessTag()
    started = time.monotonic()
    process = subprocess.Popen(
        [sys.executable, str(BARE_ACTORS), str(num_actors)],
        env=tag.environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    line = process.stdout.readline()
    seconds = time.monotonic() - started
    found = megabytes(tag, process.pid)
    process.stdin.close()
    if line != "ready\n" or process.wait(RUN_S):
        raise RuntimeError(f"the bare actors printed {line!r}")
    return seconds, found["peers"] / num_actors


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    # The variants alternate, so that other load on the machine affects all of them.
    runs, idle = [], []
    for _ in range(options.repeats):
        runs += [(preload, *run(options.peers, preload=preload)) for preload in (True, False)]
        idle.append(bare(options.peers))
    rows: list[list[Any]] = []
    figures: dict[str, Any] = {}
    for preload in (True, False):
        of_kind = [(first_s, peak) for variant, first_s, peak in runs if variant == preload]
        rows += [
            [preload, first_s, peak["peers"] / options.peers, peak["Ray"], peak["driver"]] for first_s, peak in of_kind
        ]
        figures["preload" if preload else "without"] = {
            "first_step_s": statistics.median(first_s for first_s, _ in of_kind),
            "megabytes_per_peer": statistics.median(peak["peers"] for _, peak in of_kind) / options.peers,
        }
    header = ["swarm.preload", "s to the first step", "MB per peer", "MB of Ray", "MB of the driver"]
    print_table(f"{options.peers} peers", header, rows)
    bare_s, bare_mb = (statistics.median(each) for each in zip(*idle, strict=True))
    print_table("bare actors", ["s until imports are done", "MB per actor"], [[*each] for each in idle])
    by_default = figures["preload"]
    times = by_default["first_step_s"] / bare_s
    failures = []
    if times > MAX_TIME_RATIO:
        failures.append(f"the first step takes {times:.2f} times as long as bare actors")
    if by_default["megabytes_per_peer"] > MAX_MEGABYTES:
        failures.append(f"a peer uses {by_default['megabytes_per_peer']:.0f} MB")
    figures["bare"] = {"ready_s": bare_s, "megabytes_per_actor": bare_mb, "times": times}
    return conclude({"peers": options.peers, **figures}, failures)


if __name__ == "__main__":
    sys.exit(main())
