"""Checks the simulation against real peers: both run the swarm of `catching_up.py` through the same fault.

Four peers share their work on links of 4 Mbit/s. A peer joins, or one is frozen for 12 s or cut off for 30 s. The real
peers need Linux, root, `ip` and `tc`.

    rounds     that each of the others has averaged, from the fault until 25 s after the peer has connected or returned
    bytes      that each of them has sent in that time, with the headers of its packets
    seconds    from that moment until it has averaged

Target: the simulated figures are within 20 % of the real ones.

    python benchmarks/simulation_check.py     about five minutes; it needs two idle cores
"""

from __future__ import annotations

import math
import signal
import sys
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

from catching_up import BASELINE_S, LAYOUTS, SETTLING_S, Arrival, Swarm, cause_fault, find_catch_up, start_swarm
from support.links import Link, why_not
from support.report import conclude, make_parser, print_table
from support.simulation.runner import simulate

SETUP = replace(LAYOUTS["group"], shares_work=True)
FAULTS = ("join", "long_freeze", "cut")
AFTER_S, MAX_ERROR = 25.0, 0.2
HANDSHAKE_BYTES = 1000  # more than an idle interface sends


class SimulatedSwarm(Swarm):
    """The same peers on simulated machines."""

    def __init__(self, folder: Path) -> None:
        from support.simulation import network, swarm

        super().__init__(SETUP, folder)
        self._swarm = swarm.Swarm()
        self._link = network.Link(latency_s=0.0001)

    def start_peer(self) -> int:
        machine = self._swarm.start(
            lambda own: self.train(own.number, initial_peers=own.initial_peers(), traffic=lambda: (own.bytes_sent, 0)),
            self._link,
        )
        return machine.number

    def limit_links(self) -> None:
        self._link = self._link._replace(mbit_per_s=self.setup.mbit_per_s)
        for machine in self._swarm.machines:
            machine.link = self._link

    def take_away(self, host: int, fault: str, for_s: float) -> None:
        machine = self._swarm.machines[host]
        if fault == "cut":
            self._swarm.cut([machine], for_s)
        else:
            machine.freeze(for_s)
        time.sleep(for_s)

    def count_bytes(self, host: int, direction: str) -> int:
        return self._swarm.machines[host].bytes_sent if direction == "tx" else 0

    def check_peers(self) -> None:
        for machine in self._swarm.machines:
            if machine.error is not None:
                raise machine.error


def connect_joiner(swarm: Swarm) -> Arrival:
    """Returns once a new peer talks to the swarm. Its imports take seconds before that, and are not simulated."""
    arrival = cause_fault(swarm, "join")
    idle_bytes = swarm.count_bytes(arrival.host, "tx")
    swarm.wait_until(lambda: swarm.count_bytes(arrival.host, "tx") > idle_bytes + HANDSHAKE_BYTES, "the new peer")
    return arrival._replace(at=time.monotonic())


def measure(swarm: Swarm, fault: str) -> dict[str, float]:
    others = range(SETUP.num_founders - 1)
    time.sleep(SETTLING_S + BASELINE_S)

    joiner = connect_joiner(swarm) if fault == "join" else None
    fault_at, earlier_bytes = time.monotonic(), [swarm.count_bytes(host, "tx") for host in others]
    arrival = joiner or cause_fault(swarm, fault)
    time.sleep(AFTER_S)
    ended_at, later_bytes = time.monotonic(), [swarm.count_bytes(host, "tx") for host in others]

    def caught_up_at() -> float:
        return find_catch_up(swarm.rounds(arrival.host), since=arrival.at, num_axes=1)

    swarm.wait_until(lambda: math.isfinite(caught_up_at()), "the peer to catch up")
    return {
        "rounds": fmean(sum(fault_at <= each.ended_at < ended_at for each in swarm.rounds(host)) for host in others),
        "bytes": fmean(later_bytes) - fmean(earlier_bytes),
        "seconds": caught_up_at() - arrival.at,
    }


def measure_in_simulation(fault: str, folder: Path) -> dict[str, float]:
    swarm = SimulatedSwarm(folder)
    swarm.start_founders()
    return measure(swarm, fault)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    options = parser.parse_args()
    if reason := why_not(Link(mbit_per_s=SETUP.mbit_per_s)):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that no frozen peer and no namespace stays behind

    rows, failures = [], []
    for fault in options.faults:
        with start_swarm(SETUP, shows_timeline=False) as swarm:
            real = measure(swarm, fault)
        with tempfile.TemporaryDirectory() as folder:
            simulated = simulate(partial(measure_in_simulation, fault, Path(folder)))

        for name in real:
            ratio = simulated[name] / real[name]
            rows.append([fault, name, real[name], simulated[name], ratio])
            if abs(ratio - 1) > MAX_ERROR:
                failures.append(f"{fault}: the simulation gives {ratio:.2f} times the real {name}")

    print_table("Real and simulated peers", ["fault", "figure", "real", "simulated", "ratio"], rows)
    return conclude({f"{fault}, {name}": ratio for fault, name, _, _, ratio in rows}, failures)


if __name__ == "__main__":
    sys.exit(main())
