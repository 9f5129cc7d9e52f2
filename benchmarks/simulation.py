"""Runs the protocol of large swarms on a simulated network, with delay, loss, deaths, joins and a partition.

Groups of four average every four seconds. Packets take 1 to 20 ms, and 1 % of them are lost.
Each minute, 1 % of the peers die and are replaced 20 s later. Packets are counted with their TCP and IP headers,
without the all-reduces. Then half of the peers are cut off for a minute. Next come seeded final averages with faults.
Only the state machines of `swarm/protocol/` run here. `make search` runs the whole product, with faults on few peers.

Targets: 0.95 of the rounds that are due average. Packets and bytes for each peer and second grow by at most 1.5 times.
The partition heals. All peers that report a final average hold one model.

    python benchmarks/simulation.py                    with up to 1,000 peers
    python benchmarks/simulation.py --peers 30 100 --finals 30
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict

from support.final_faults import FinalRun, run_final_average_with_faults
from support.light_swarm import STEP_S, Links, SimulatedPeer, Simulation
from support.report import conclude, make_parser, print_table

from ray_gossip.config.schema import parse

INTERVAL_STEPS, REPLACED_AFTER_S, PARTITION_S = 4, 20.0, 60.0
MIN_AVERAGED, MAX_GROWTH = 0.95, 1.5


def replace_peers(simulation: Simulation, seconds: float) -> None:
    """Schedules the deaths of 1 % of the peers each minute, and their replacements."""

    def kill_one() -> None:
        victim = simulation.rng.choice([peer for peer in simulation.living if peer.is_training])
        victim.die(with_machine=simulation.rng.random() < 0.5)
        incarnation = victim.membership.own.incarnation + 1
        simulation.after(
            REPLACED_AFTER_S, lambda: SimulatedPeer(simulation, victim.index, incarnation=incarnation).join()
        )

    every_s = 60.0 / (0.01 * simulation.config.swarm.num_peers)
    for number in range(round(seconds / every_s)):
        simulation.after(number * every_s, kill_one)


def averaged_share(simulation: Simulation, seconds: float) -> float:
    """Runs the swarm, and returns the share of the rounds that were due which averaged."""
    began_at, num_due = simulation.now, 0.0
    for _ in range(round(seconds / STEP_S)):
        simulation.run(STEP_S)
        num_due += sum(peer.is_training for peer in simulation.living) / INTERVAL_STEPS

    rounds = [each for peer in simulation.peers.values() for each in peer.rounds if each.at_s > began_at - STEP_S]
    return sum(each.outcome == "averaged" for each in rounds) / max(len(rounds), num_due)


def measure(num_peers: int, seconds: float) -> dict[str, float]:
    config = parse({"swarm": {"num_peers": num_peers}, "gossip": {"steps": INTERVAL_STEPS, "group_size": 4}})
    simulation = Simulation(config, links=Links(loss=0.01))
    simulation.start(within_s=10.0)
    found = {"start_s": simulation.now}
    replace_peers(simulation, seconds + REPLACED_AFTER_S)
    simulation.run(REPLACED_AFTER_S)
    simulation.num_packets = simulation.num_bytes = 0
    found["averaged"] = averaged_share(simulation, seconds)
    found["packets_per_s"] = simulation.num_packets / num_peers / seconds
    found["bytes_per_s"] = simulation.num_bytes / num_peers / seconds

    simulation.run(REPLACED_AFTER_S)
    simulation.cut_off = range(num_peers // 2)
    simulation.run(PARTITION_S)
    simulation.cut_off = ()
    healing_since = simulation.now
    while not simulation.has_equal_views() and simulation.now < healing_since + 2 * PARTITION_S:
        simulation.run(2.0)
    found["healed_after_s"] = simulation.now - healing_since
    simulation.run(2 * INTERVAL_STEPS * STEP_S)
    found["averaged_after"] = averaged_share(simulation, 5 * INTERVAL_STEPS * STEP_S)

    living = simulation.living
    mean = sum(peer.model.value for peer in living) / len(living)
    finished_at = simulation.now
    for peer in living:
        peer.finish()
    simulation.run(300.0, until=lambda: all(peer.outcome for peer in living))
    found["final_s"] = simulation.now - finished_at
    found["final_error"] = max(abs(peer.model.value - mean) for peer in living)
    return found


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--seconds", type=float, default=120.0, help="of simulated time with replacements")
    parser.add_argument("--finals", type=int, default=500)
    options = parser.parse_args()
    gc.set_threshold(100_000)  # collections would take a third of the time

    found = {number: measure(number, options.seconds) for number in options.peers}
    few, many = found[min(found)], found[max(found)]
    header = ["peers", *(key.replace("_per_s", "/s").replace("_", " ") for key in few)]
    print_table("simulated swarms", header, [[number, *each.values()] for number, each in found.items()])
    failures = [
        f"{key} grows by {many[key] / few[key]:.2f} times"
        for key in ("packets_per_s", "bytes_per_s")
        if many[key] > MAX_GROWTH * few[key]
    ]
    for number, each in found.items():
        if min(each["averaged"], each["averaged_after"]) < MIN_AVERAGED:
            failures.append(f"too few rounds of {number} peers averaged")
        if each["healed_after_s"] > PARTITION_S or each["final_error"] > 1e-12:
            failures.append(f"{number} peers did not heal their partition, or missed their mean")

    by_fault: dict[str, list[FinalRun]] = defaultdict(list)
    for seed in range(options.finals):
        run = run_final_average_with_faults(seed)
        by_fault[run.fault].append(run)
        failures += [f"final average {seed}: {error}" for error in run.errors[:1]]
    rows = [
        [fault, len(runs), sum(run.num_failed > 0 for run in runs), sum(run.num_models > 1 for run in runs)]
        for fault, runs in by_fault.items()
    ]
    print_table("final averages", ["fault", "runs", "a peer reports that it lacks the mean", "two models"], rows)

    return conclude({"peers": found, "finals": rows}, failures)


if __name__ == "__main__":
    sys.exit(main())
