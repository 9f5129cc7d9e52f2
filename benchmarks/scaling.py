"""Measures how the cost of a peer grows with the size of the swarm, on real peers under `ray-gossip train`.

All peers run on this machine. A local step sleeps for 1 s, as if it waited for a GPU, and groups of four average every
four steps. After the measurement, five peers of the largest swarm are killed at once. Then the others run the
final average, which is compared with the mean of their models in float64.

Targets: the CPU time of a peer's network process, DHT and daemon grows by at most 1.5 times. 0.95 of the rounds that
are due average. All peers take their first step within 15 s. The kills cost the others at most 0.1 of their rounds in
the next 32 s. The final average is within 1e-6 of the mean.

    python benchmarks/scaling.py                       8 and 48 peers: about 6 minutes on two cores, and 12 GB
    python benchmarks/scaling.py --peers 4 12 --seconds 20 --kills 2
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from support.processes import RAY_GOSSIP, ProcessTag, cpu_seconds
from support.real_peers import peer_processes
from support.report import conclude, make_parser, print_table

STEP_S, INTERVAL_STEPS, GROUP_SIZE = 1.0, 4, 4
WARM_UP_S, AFTER_KILL_S, WAIT_S = 16.0, 32.0, 240.0
MAX_GROWTH, MIN_AVERAGED, MAX_START_SPREAD_S, MAX_ERROR = 1.5, 0.95, 15.0, 1e-6
MAX_LOST_AFTER_KILL = 0.1


class Swarm:
    """A run of `support/sleeping_loop.py`, whose peers log each step into a file of their own."""

    def __init__(self, num_peers: int, folder: Path) -> None:
        self.folder = folder
        self.tag = ProcessTag()
        arguments = json.dumps({"folder": str(folder), "step_s": STEP_S})
        overrides = [
            "train.loop=support.sleeping_loop:train",
            f"train.loop_args={arguments}",
            f"swarm.num_peers={num_peers}",
            "swarm.cpus_per_peer=0.02",
            f"gossip.steps={INTERVAL_STEPS}",
            f"gossip.group_size={GROUP_SIZE}",
        ]
        with (folder / "driver.log").open("w") as log:
            command = [*RAY_GOSSIP, "train", "--run-dir", str(folder / "run"), *overrides]
            self.driver = subprocess.Popen(
                command, cwd=Path(__file__).parent, env=self.tag.environment(), stdout=log, stderr=log
            )

    def steps(self) -> dict[int, list[dict[str, Any]]]:
        """Returns the logged steps by process id."""
        logs = {int(path.stem): path.read_text().rpartition("\n")[0] for path in self.folder.glob("*.steps")}
        return {pid: [json.loads(line) for line in log.splitlines()] for pid, log in logs.items() if log}

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            if self.driver.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the run did not get there:\n{(self.folder / 'driver.log').read_text()[-3000:]}")
            time.sleep(1.0)

    def rounds_between(self, begin: float, end: float, pids: list[int]) -> tuple[int, float]:
        """Returns how many rounds of these processes have averaged, and how many were due."""
        steps, within = self.steps(), []
        for pid in pids:  # whole intervals only, since peers in step would all miss the round of a begun one
            own = [step for step in steps[pid] if begin <= step["time"] < end]
            within += own[: len(own) - len(own) % INTERVAL_STEPS]
        outcomes = [outcome for step in within for outcome in step["rounds"]]
        return outcomes.count("averaged"), max(len(outcomes), len(within) / INTERVAL_STEPS)

    def close(self) -> None:
        self.driver.terminate()
        self.driver.wait(WAIT_S)
        if leaked := self.tag.leaked():
            raise RuntimeError(f"processes are still running: {', '.join(leaked)}")


def measure(swarm: Swarm, num_peers: int, seconds: float, num_kills: int) -> dict[str, float]:
    swarm.wait_until(lambda: len(swarm.steps()) == num_peers)
    first_steps = {pid: steps[0]["time"] for pid, steps in swarm.steps().items()}
    pids = sorted(first_steps)
    found = {"start_spread_s": max(first_steps.values()) - min(first_steps.values())}
    parts = {
        "network": [process for pid in pids for process in peer_processes(pid) if process.pid != pid],
        "trainer": [psutil.Process(pid) for pid in pids],
        "driver": [psutil.Process(swarm.driver.pid)],
    }
    time.sleep(WARM_UP_S)
    before, begin = {name: cpu_seconds(processes) for name, processes in parts.items()}, time.time()
    time.sleep(seconds)
    for name, processes in parts.items():
        found[f"{name}_ms_per_s"] = 1e3 * (cpu_seconds(processes) - before[name]) / seconds / num_peers
    num_averaged, num_due = swarm.rounds_between(begin, begin + seconds, pids)
    found["averaged"] = num_averaged / num_due
    print(f"{num_peers} peers: {found}", flush=True)

    victims = pids[:: num_peers // num_kills][:num_kills] if num_kills else []
    begin = time.time()
    for pid in victims:
        psutil.Process(pid).kill()
    time.sleep(AFTER_KILL_S if victims else 0.0)
    num_averaged, num_due = swarm.rounds_between(begin, time.time(), [pid for pid in pids if pid not in victims])
    found["rounds_after_kill"] = num_due
    found["lost_after_kill"] = num_due - num_averaged
    # Peers with equal steps could avoid all losses by waiting.
    found["speed_after_kill"] = num_due * INTERVAL_STEPS * STEP_S / AFTER_KILL_S / (num_peers - len(victims))

    (swarm.folder / "stop").touch()
    swarm.driver.wait(WAIT_S)
    ends = [np.load(path) for path in swarm.folder.glob("*.npz")]
    mean = np.mean([end["before"] for end in ends], axis=0, dtype=np.float64)
    found["final_missing"] = num_peers - len(victims) - len(ends)
    found["final_models"] = len({end["after"].tobytes() for end in ends})
    found["final_error"] = max(float(np.abs(end["after"] - mean).max()) for end in ends)
    if found["final_models"] != 1:  # the folder is temporary, and the driver's last lines name the cause
        print((swarm.folder / "driver.log").read_text()[-5000:], flush=True)
    return found


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[8, 48])
    parser.add_argument("--seconds", type=float, default=48.0)
    parser.add_argument("--kills", type=int, default=5)
    options = parser.parse_args()
    found: dict[int, dict[str, float]] = {}
    for number in options.peers:
        with tempfile.TemporaryDirectory() as folder:
            swarm = Swarm(number, Path(folder))
            try:
                found[number] = measure(swarm, number, options.seconds, options.kills * (number == max(options.peers)))
            finally:
                swarm.close()
    few, many = found[min(found)], found[max(found)]
    rows = [[key.replace("_per_s", "/s").replace("_", " "), *(each[key] for each in found.values())] for key in few]
    print_table("CPU times are for each peer", ["peers", *map(str, found)], rows)
    growth = many["network_ms_per_s"] / few["network_ms_per_s"]
    failures = [f"the CPU time of a peer's network grows by {growth:.2f} times"] if growth > MAX_GROWTH else []
    for number, each in found.items():
        if each["averaged"] < MIN_AVERAGED:
            failures.append(f"{each['averaged']:.3f} of the rounds of {number} peers averaged")
        if each["start_spread_s"] > MAX_START_SPREAD_S:
            failures.append(f"{number} peers began {each['start_spread_s']:.0f} s apart")
        if (num_lost := each["lost_after_kill"]) > MAX_LOST_AFTER_KILL * each["rounds_after_kill"]:
            failures.append(f"{num_lost:.0f} of {each['rounds_after_kill']:.0f} rounds were lost after the kills")
        if (each["final_missing"], each["final_models"]) != (0, 1) or each["final_error"] > MAX_ERROR:
            failures.append(f"{number} peers did not end with their mean")
    return conclude({"peers": found, "growth": growth}, failures)


if __name__ == "__main__":
    sys.exit(main())
