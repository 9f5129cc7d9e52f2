"""Runs the protocol of large swarms on a simulated network, with delay, loss, deaths, joins and a partition.

Local steps take 1 s, and groups of four average every four steps. Packets take 1 to 20 ms, and 1 % of them are lost.
Each minute, 1 % of the peers die and are replaced 20 s later. Packets are counted with their TCP and IP headers,
without the all-reduces. Then half of the peers are cut off for a minute. Next come seeded final averages with faults.
Then come random scripts on 2 to 64 peers, with any pace, unequal speeds, barriers, skipped steps, pauses and deaths.
Last come drawn faults in both modes, with 2 to 16 peers, 1 million to 1 billion parameters, and 1 to 1,000 Mbit/s.

Targets: 0.95 of the rounds that are due average. Packets and bytes for each peer and second grow by at most 1.5 times.
The partition heals. All peers that report a final average hold one model. No script deadlocks, waits beyond a deadline,
or loses a live peer with a fixed share from a round without a notice. With drawn faults, no transfer that advances is
aborted, nothing hangs, the larger side keeps its work, and no group rebuilds its reference because of one peer.

    python benchmarks/simulation.py                    all of it, with up to 1,000 peers: 40 minutes
    python benchmarks/simulation.py --peers 30 100 --finals 30 --scripts 100 --faults 30
    python benchmarks/simulation.py --only-faults      1,000 seeds of drawn faults
    python benchmarks/simulation.py --only-faults --faults 1 --first-seed 17     repeats one, and prints its scenario
"""

from __future__ import annotations

import gc
import sys
from collections import Counter, defaultdict

from support.drawn_faults import FINDINGS, FaultRun, draw_faults
from support.final_faults import FinalRun, run_final_average_with_faults
from support.light_swarm import Links, SimulatedPeer, Simulation
from support.report import conclude, make_parser, print_table
from support.waiting_faults import ScriptedRun, draw_scenario

from ray_gossip.config import parse

STEP_S, INTERVAL_STEPS, REPLACED_AFTER_S, PARTITION_S = 1.0, 4, 20.0, 60.0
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
    steps = -sum(peer.local_step for peer in simulation.peers.values())
    began_at = simulation.now
    simulation.run(seconds)
    steps += sum(peer.local_step for peer in simulation.peers.values())
    rounds = [each for peer in simulation.peers.values() for each in peer.rounds if each.at_s > began_at - STEP_S]
    return sum(each.outcome == "averaged" for each in rounds) / max(len(rounds), steps / INTERVAL_STEPS)


def measure(num_peers: int, seconds: float) -> dict[str, float]:
    config = parse({"swarm": {"num_peers": num_peers}, "gossip": {"steps": INTERVAL_STEPS, "group_size": 4}})
    simulation = Simulation(config, links=Links(loss=0.01))
    simulation.start(lambda index: STEP_S, within_s=10.0)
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


def check_waits(num_runs: int) -> tuple[dict[str, int], list[str]]:
    """Runs random scripts. Returns how many have given each notice, and the errors."""
    counts, failures = Counter({"runs": num_runs}), list[str]()
    for seed in range(num_runs):
        run = ScriptedRun(draw_scenario(seed), seed=seed)
        counts.update(map(str, run.notice_codes))
        failures += [f"script {seed}: {error}" for error in run.find_errors()[:1]]
    print_table("scripts, and those with a notice", [*counts], [[*counts.values()]])
    return counts, failures


def check_faults(seeds: range) -> tuple[dict[str, Counter[str]], list[str]]:
    """Runs drawn faults on limited links. Returns how many runs of each mode have had each finding, and examples."""
    counts = {"weights": Counter[str](), "gradients": Counter[str]()}
    failures = []
    for seed in seeds:
        scenario = draw_faults(seed)
        if len(seeds) == 1:
            print(scenario)
        findings = FaultRun(scenario, seed=seed).findings
        counts[scenario.mode].update(["runs", *findings])
        failures += [f"faults {seed} ({scenario.mode}): {kind}: {example}" for kind, example in findings.items()]

    columns = ["runs", *FINDINGS]
    rows = [[mode, *(count[column] for column in columns)] for mode, count in counts.items()]
    print_table("drawn faults, and the runs with a finding", ["mode", *columns], rows)
    return counts, failures


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--seconds", type=float, default=120.0, help="of simulated time with replacements")
    parser.add_argument("--finals", type=int, default=500)
    parser.add_argument("--scripts", type=int, default=2000, help="drawn runs with barriers, pauses and deaths")
    parser.add_argument("--faults", type=int, default=1000, help="drawn runs with faults on limited links")
    parser.add_argument("--first-seed", type=int, default=0, help="of these runs")
    parser.add_argument("--only-faults", action="store_true", help="skip all other parts")
    options = parser.parse_args()
    gc.set_threshold(100_000)  # collections would take a third of the time
    fault_seeds = range(options.first_seed, options.first_seed + options.faults)
    if options.only_faults:
        faults, findings = check_faults(fault_seeds)
        return conclude({"faults": faults}, findings)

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

    scripts, errors = check_waits(options.scripts)
    faults, findings = check_faults(fault_seeds)
    return conclude(
        {"peers": found, "finals": rows, "scripts": scripts, "faults": faults}, failures + errors + findings
    )


if __name__ == "__main__":
    sys.exit(main())
