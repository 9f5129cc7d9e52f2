"""Checks that peers keep averaging, each at its own speed, when one of them is slow or missing.

Four peers run with default settings except for the interval, the group size and the schedule. A local step sleeps, as
if it waited for a GPU. The scenarios are:

    equal         all peers have the same speed
    near          two peers are 5 % slower
    far           one peer is 3 times slower
    stall         one peer pauses for two intervals
    joining_peer  a fifth peer joins
    killed        one peer is killed
    stopped       all processes of one peer are stopped for 14 s

Targets: each peer averages in 0.95 of its rounds, misses at most 3 in a row, and keeps 0.97 of its speed without
communication. Rounds in which the schedule leaves a peer alone do not count. Rounds while a peer is missing have their
own column and no target, because its partners in pairs are alone until it is declared dead.

    python benchmarks/pace.py                     about 20 minutes on two cores
    python benchmarks/pace.py --intervals 0.3 3   only the shorter intervals
    python benchmarks/pace.py --every             every scenario with every schedule and group size: hours
"""

from __future__ import annotations

import contextlib
import itertools
import math
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from support.peers import WAIT_S, FlatPeer, Peer, Phase, averaged_share, call_all, call_each, new_run_id, start_peers
from support.real_peers import RemotePeer, RemotePeerGroup, peer_processes
from support.report import conclude, make_parser, print_table

from ray_gossip.config import Config, parse
from ray_gossip.events.records import RoundReport

SIZE = {0.3: 250_000, 3.0: 1_000_000, 10.0: 1_000_000}  # 13 rounds a second of a million parameters fill two cores
STEPS = {0.3: (0.05, 6), 3.0: (0.1, 30), 10.0: (0.1, 100)}  # by interval: seconds and number of local steps
ROUNDS = {0.3: 120, 3.0: 20, 10.0: 12}  # intervals in a scenario
AT_ONCE = {0.3: 1, 3.0: 2, 10.0: 2}  # swarms that share the machine
VARIANTS = [("grid", 2), ("random", 2), ("ring", 2), ("grid", 4), ("random", 4), ("ring", 4)]
SCENARIOS = ("equal", "near", "far", "stall", "joining_peer", "killed", "stopped")
SPEEDS = {"near": (1.0, 1.05, 1.0, 1.05), "far": (1.0, 1.0, 1.0, 3.0)}
VICTIM, STOPPED_S = 1, 14.0
EXPIRY_S = 16.0  # until a lost peer is declared dead
MIN_AVERAGED, MIN_SPEED, MAX_ALONE = 0.95, 0.97, 3


class PacedPeer(FlatPeer):
    """A peer that can stall once."""

    _stall_at, _stall_s = math.inf, 0.0

    def plan_stall(self, at: float, seconds: float) -> None:
        """Makes the local step at the monotonic time `at` take `seconds` longer."""
        self._stall_at, self._stall_s = at, seconds

    def compute(self) -> None:
        if time.monotonic() > self._stall_at:
            self._stall_at = math.inf
            time.sleep(self._stall_s)
        super().compute()


@dataclass
class Case:
    """One scenario with one interval, schedule and group size."""

    scenario: str
    interval_s: float
    schedule: str
    group_size: int
    fixed_s: list[float] = field(init=False)  # of each peer's local step

    def __post_init__(self) -> None:
        step_s, self.steps = STEPS[self.interval_s]
        self.fixed_s = [step_s * speed for speed in SPEEDS.get(self.scenario, (1.0,) * 4)]
        self.seconds = max(45.0, ROUNDS[self.interval_s] * self.interval_s)

    @property
    def config(self) -> Config:
        gossip = {"group_size": self.group_size, "schedule": self.schedule, "steps": self.steps}
        return parse({"gossip": gossip, "swarm": {"num_peers": len(self.fixed_s)}})

    @property
    def name(self) -> str:
        return f"{self.interval_s:g} s, {self.scenario}, {self.schedule} of {self.group_size}"


@dataclass(frozen=True, kw_only=True)
class Result:
    """The figures of a case, each of its worst peer."""

    case: Case
    averaged: float  # share of the rounds, outside the disturbance
    meanwhile: float | None  # the same share during the disturbance, of the other peers
    speed: float  # relative to no communication, of the peers that were not stalled or stopped
    alone: int  # consecutive rounds that did not average, outside the disturbance
    rounds: int
    causes: list[str]


def run(case: Case, peers: RemotePeerGroup, alone_s: dict[float, float]) -> Result:
    """Trains a swarm, and disturbs it after a third of the time."""
    run_id, size, victim = new_run_id(), SIZE[case.interval_s], peers[VICTIM]
    addresses = peers[0].call(PacedPeer.multiaddrs)
    call_all(peers, PacedPeer.open, case.config, run_id, size)
    start = time.monotonic()
    until, event_at, stall_s = start + case.seconds, start + case.seconds / 3, 2 * case.interval_s
    if case.scenario == "stall":
        victim.call(PacedPeer.plan_stall, event_at, stall_s)
    for peer, step_s in zip(peers, case.fixed_s, strict=True):
        peer.send(Peer.train, step_s, case.seconds)
    time.sleep(max(0.0, event_at - time.monotonic()))
    away, training, fixed_s = (math.inf, math.inf), dict(enumerate(peers)), list(case.fixed_s)
    with contextlib.ExitStack() as stack:
        if case.scenario == "killed":
            training.pop(VICTIM).process.kill()
            away = (time.time(), time.time() + EXPIRY_S)
        elif case.scenario == "stopped":
            processes = peer_processes(victim.process.pid)
            for process in processes:
                process.suspend()
            away = (time.time(), time.time() + STOPPED_S + 2.0)
            time.sleep(STOPPED_S)
            for process in processes:
                process.resume()
        elif case.scenario == "stall":
            away = (time.time(), time.time() + stall_s + 2.0)
        elif case.scenario == "joining_peer":
            joining = training[len(peers)] = RemotePeer(PacedPeer, len(peers), addresses)
            stack.callback(joining.close)
            joining.receive(WAIT_S)
            call_all([joining], PacedPeer.open, case.config, run_id, size, True)
            joining.send(Peer.train, fixed_s[0], until - time.monotonic())
            fixed_s.append(fixed_s[0])
        phases = {index: peer.receive(case.seconds + WAIT_S) for index, peer in training.items()}
    return evaluate(case, phases, fixed_s, away, alone_s)


def evaluate(
    case: Case, phases: dict[int, Phase], fixed_s: list[float], away: tuple[float, float], alone_s: dict[float, float]
) -> Result:
    """Computes the figures of a case. `away` is the span of wall time in which the victim was missing."""
    averaged, meanwhile, speeds, longest, causes = [], list[float](), [], 0, list[str]()
    for index, phase in phases.items():
        rounds = [report for report in phase.reports if report.cause != "scheduled alone"]
        counted = [report for report in rounds if not away[0] <= report.wall_time <= away[1] + case.interval_s]
        others = [report for report in rounds if report not in counted and index != VICTIM]
        if others:
            meanwhile.append(averaged_share(others))
        failed = [report for report in counted if report.outcome != "averaged"]
        averaged.append(1 - len(failed) / max(1, len(counted)))
        causes += [f"peer-{index:02d} round {report.round}: {report.outcome}, {report.cause}" for report in failed]
        longest = max(longest, in_a_row(counted))
        if index != VICTIM or case.scenario not in ("stall", "stopped"):
            speeds.append(alone_s[fixed_s[index]] * phase.steps_per_s)
    return Result(
        case=case,
        averaged=min(averaged),
        meanwhile=min(meanwhile, default=None),
        speed=min(speeds),
        alone=longest,
        rounds=sum(len(phase.reports) for phase in phases.values()),
        causes=causes,
    )


def in_a_row(reports: Sequence[RoundReport]) -> int:
    """Returns the longest run of rounds that did not average."""
    longest = current = 0
    for report in reports:
        current = 0 if report.outcome == "averaged" else current + 1
        longest = max(longest, current)
    return longest


def measure_alone(fixed_s: Sequence[float], size: int, seconds: float) -> dict[float, float]:
    """Returns the real duration of a local step without communication, by the time that it sleeps."""
    config = parse({"gossip": {"group_size": 1}, "swarm": {"num_peers": len(fixed_s)}})
    with start_peers(FlatPeer, len(fixed_s)) as peers:
        call_all(peers, FlatPeer.open, config, new_run_id(), size)
        phases = call_each(peers, Peer.train, [(step_s, seconds) for step_s in fixed_s])
        call_all(peers, Peer.close)
    return {step_s: 1 / phase.steps_per_s for step_s, phase in zip(fixed_s, phases, strict=True)}


def cases(intervals: Sequence[float], scenarios: Sequence[str], *, every: bool) -> list[Case]:
    """Returns the cases to run. Without `every`, they rotate through the schedules and group sizes."""
    chosen = []
    turn = itertools.count()
    for interval_s, scenario in itertools.product(intervals, scenarios):
        variants = VARIANTS if every else [VARIANTS[next(turn) % len(VARIANTS)]]
        chosen += [Case(scenario, interval_s, *variant) for variant in variants]
    return chosen


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--intervals", type=float, nargs="+", choices=sorted(STEPS), default=sorted(STEPS))
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SCENARIOS)
    parser.add_argument("--every", action="store_true", help="run each scenario with every schedule and group size")
    options = parser.parse_args()
    wanted = cases(options.intervals, options.scenarios, every=options.every)
    results: list[Result] = []
    alone_s: dict[float, float] = {}
    starting = threading.Lock()

    def run_in_swarm(case: Case) -> Result:
        with starting:
            peers = start_peers(PacedPeer, len(case.fixed_s))
        with peers:
            return run(case, peers, alone_s)

    for interval_s in options.intervals:
        chosen = [case for case in wanted if case.interval_s == interval_s]
        fixed_s = sorted({each for case in chosen for each in case.fixed_s})
        alone_s = measure_alone(fixed_s, SIZE[interval_s], seconds=15.0)
        with ThreadPoolExecutor(AT_ONCE[interval_s]) as pool:
            results += pool.map(run_in_swarm, chosen)
    rows = [
        [
            result.case.name,
            result.rounds,
            f"{result.averaged:.3f}",
            "" if result.meanwhile is None else f"{result.meanwhile:.3f}",
            f"{result.speed:.3f}",
            result.alone,
        ]
        for result in results
    ]
    print_table(
        "the worst peer of each case",
        ["case", "rounds", "averaged", "during the disturbance", "relative speed", "failed in a row"],
        rows,
    )
    failures = []
    for result in results:
        name = result.case.name
        if result.averaged < MIN_AVERAGED:
            failures.append(f"{name}: {result.averaged:.3f} of the rounds averaged: {'; '.join(result.causes[:3])}")
        if result.speed < MIN_SPEED:
            failures.append(f"{name}: a peer kept {result.speed:.3f} of its speed")
        if result.alone > MAX_ALONE:
            failures.append(f"{name}: {result.alone} rounds in a row did not average: {'; '.join(result.causes[:3])}")
    figures: list[dict[str, Any]] = [
        {
            "case": each.case.name,
            "averaged": each.averaged,
            "during_disturbance": each.meanwhile,
            "speed": each.speed,
            "failed_in_a_row": each.alone,
        }
        for each in results
    ]
    return conclude({"cases": figures}, failures)


if __name__ == "__main__":
    sys.exit(main())
