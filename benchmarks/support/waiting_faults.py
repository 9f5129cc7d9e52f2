"""Draws a pace, a script and its faults, runs them on a simulated swarm, and checks who has waited for how long."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

from ray_gossip.config import parse
from ray_gossip.config.gossip import WorkShare
from ray_gossip.events.causes import Code
from ray_gossip.swarm.pacing.host import Wait

from .light_swarm import Links, SimulatedPeer, Simulation

MAX_PAUSE_S = 30.0
_ROUND_S = 12.0  # for a round that loses a member: the deadlines of its group and of its all-reduce
_STANDSTILL_S = 6 * MAX_PAUSE_S  # without any step, which is longer than all faults of a run together
_MAX_MISSED_ROUNDS = 4  # after one disturbance: on a grid, it reaches the groups of the groupmates too


class Fault(NamedTuple):
    kind: Literal["pause", "freeze", "death", "replacement", "guest"]
    peer_index: int
    batch: int  # of that peer
    seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    gossip: dict[str, Any] = field(default_factory=dict)
    step_s: tuple[float, ...] = (0.2, 0.2)  # of each peer
    share: WorkShare = "fixed"
    num_epochs: int = 3
    num_batches: int = 12  # in an epoch
    short_data: dict[int, int] = field(default_factory=dict)  # the batches that a peer lacks in each epoch
    # gloo blocks the host, and NCCL the device. torch does not see a barrier that is made of files.
    backend: Literal["gloo", "nccl", "files"] | None = None
    reduces_loss: bool = False  # at every batch; otherwise there is only a barrier after each epoch
    skipped: frozenset[tuple[int, int]] = frozenset()  # the peers and batches without a step
    faults: tuple[Fault, ...] = ()
    bytes_per_s: float = 1e9


def draw_scenario(seed: int) -> Scenario:
    rng = random.Random(seed)
    (num_peers,) = rng.choices([2, 3, 4, 6, 8, 9, 16, 27, 64], weights=[54, 48, 56, 16, 10, 10, 4, 1, 1])
    steps = rng.choice(["auto", "auto", 1, 2, 5, 5])
    gossip: dict[str, Any] = {
        "steps": steps,
        "delay": rng.choice([None, None, 0, rng.randint(1, steps if isinstance(steps, int) else 2)]),
        "compression": rng.choice(["auto", "none", "4bit"]),
        "group_size": rng.choice([2, 3, 4, 16 if num_peers < 16 else 4]),
        "schedule": rng.choice(["grid", "grid", "grid", "random", "ring"]),
        "warmup_rounds": rng.choice([0, 0, 0, 3]),
    }
    fastest_s = rng.choice([0.05, 0.2, 0.5])
    step_s = tuple(fastest_s * rng.choice([1, 1, 1.1, 1.5, 4]) for _ in range(num_peers))

    backend: Any = rng.choice([None, None, "gloo", "gloo", "nccl", "files"])
    reduces_loss = backend in ("gloo", "nccl") and rng.random() < 0.5
    is_uneven = not reduces_loss and rng.random() < 0.3
    # torch ends a job that loses a rank, so only a script without collectives gets replacements.
    kinds: list[Any] = ["pause", "pause", "freeze", "death", "death" if backend else "replacement", "guest"]
    faults = [
        Fault(rng.choice(kinds), rng.randrange(num_peers), rng.randrange(24), rng.choice([0.5, 4.0, 15.0, 50.0]))
        for _ in range(rng.choice([0, 0, 1, 1, 2, 3]))
    ]
    return Scenario(
        gossip=gossip,
        step_s=step_s,
        num_epochs=5 if faults and num_peers < 16 else 3,
        share="shared" if rng.random() < 0.2 else "fixed",
        short_data={rng.randrange(num_peers): rng.randint(1, 8)} if is_uneven else {},
        backend=backend,
        reduces_loss=reduces_loss,
        skipped=frozenset((rng.randrange(num_peers), rng.randrange(24)) for _ in range(rng.choice([0, 0, 1, 4]))),
        faults=tuple(faults),
        bytes_per_s=rng.choice([1e9, 1e9, 2e6]),
    )


class ScriptedRun:
    """Runs a scenario to its end.

    Attributes:
        peers: the initial peers.
        longest_wait_s: the longest time for which a peer has waited while no peer ended or began a step.
    """

    def __init__(self, scenario: Scenario, *, seed: int = 0) -> None:
        self.scenario = scenario
        num_peers = len(scenario.step_s)
        config = parse({"swarm": {"num_peers": num_peers}, "gossip": {"max_pause_s": MAX_PAUSE_S} | scenario.gossip})
        links = Links(delay_s=(0.001, 0.005), bytes_per_s=lambda index: scenario.bytes_per_s)
        self.simulation = simulation = Simulation(config, seed=seed, links=links, num_parameters=100_000)
        simulation.share, simulation.script = scenario.share, self._train
        self.longest_wait_s = self._stepped_at = 0.0
        self._num_collectives = dict.fromkeys(range(num_peers), 0)  # of the live ranks
        self._unfinished = set[SimulatedPeer]()
        self._frozen = set[int]()

        self.peers = simulation.start(scenario.step_s.__getitem__, within_s=0.1)
        simulation.run(1e5, until=lambda: not self._unfinished or simulation.now > self._stepped_at + _STANDSTILL_S)

    # ---- the script -----------------------------------------------------------------------------------------------

    def _train(self, peer: SimulatedPeer) -> Iterator[float | Wait]:
        scenario, is_rank = self.scenario, bool(peer.own.began_as)
        self._unfinished.add(peer)
        if is_rank and scenario.backend:
            peer.num_collectives = 0
        num_batches = scenario.num_batches - scenario.short_data.get(peer.index, 0)

        for batch in range(peer.local_step, scenario.num_epochs * num_batches):
            for fault in scenario.faults:
                if is_rank and (fault.peer_index, fault.batch) == (peer.index, batch):
                    self.simulation.after(self.simulation.rng.uniform(0, 2 * peer.step_s), partial(self._hit, fault))
            yield peer.next_step_s()
            if is_rank and scenario.reduces_loss:
                self._begin_collective(peer)
                if scenario.backend == "gloo":
                    yield from self._wait_for_collective(peer)
            if (peer.index, batch) not in scenario.skipped:
                yield from self._time_waits(peer, peer.after_step())
            yield from self._wait_for_collective(peer)
            if is_rank and scenario.backend and (batch + 1) % num_batches == 0:
                self._begin_collective(peer)
                yield from self._wait_for_collective(peer)

        yield from self._time_waits(peer, peer.finish_round())
        peer.is_training = False
        peer.update_record(is_done=True)
        self._unfinished.discard(peer)

    def _begin_collective(self, peer: SimulatedPeer) -> None:
        counts = self._num_collectives
        counts[peer.index] += 1
        if self.scenario.backend != "files":
            peer.num_collectives = counts[peer.index]
        peer.is_device_blocked = lambda: min(counts.values()) < counts[peer.index]
        if not peer.is_device_blocked():
            for each in self.simulation.living:
                each.wake()

    def _wait_for_collective(self, peer: SimulatedPeer) -> Iterator[Wait]:
        while peer.is_device_blocked():
            yield Wait("device", 1.0)

    def _time_waits(self, peer: SimulatedPeer, waits: Iterator[Wait]) -> Iterator[Wait]:
        self._stepped_at = self.simulation.now
        for wait in waits:
            yield wait
            if peer.index not in self._frozen and not peer.is_device_blocked() and wait.reason != "device":
                self.longest_wait_s = max(self.longest_wait_s, self.simulation.now - self._stepped_at)
        self._stepped_at = self.simulation.now

    def _hit(self, fault: Fault) -> None:
        simulation = self.simulation
        peer = next(each for each in simulation.peers.values() if each.index == fault.peer_index)
        if fault.kind == "pause":
            peer.stall(fault.seconds)
        elif fault.kind == "freeze":
            self._frozen.add(peer.index)
            peer.freeze(fault.seconds)
        elif fault.kind == "guest":
            SimulatedPeer(simulation, len(simulation.peers), peer.step_s * simulation.rng.choice([0.3, 1, 3])).join()
        elif not peer.is_dead and all(each.local_step for each in simulation.living if each.own.began_as):
            peer.die(with_machine=simulation.rng.random() < 0.5)
            self._unfinished.discard(peer)
            del self._num_collectives[peer.index]
            if fault.kind == "replacement":
                simulation.after(
                    fault.seconds / 10, lambda: SimulatedPeer(simulation, peer.index, peer.step_s, incarnation=1).join()
                )

    # ---- the checks -----------------------------------------------------------------------------------------------

    @property
    def notice_codes(self) -> set[str | None]:
        return {notice.code for peer in self.simulation.peers.values() for notice in peer.notices}

    def find_errors(self) -> list[str]:
        if self._unfinished:
            return [f"deadlock of the peers {sorted(peer.index for peer in self._unfinished)}"]
        checks = self._check_waits, self._check_absences, self._check_delays, self._check_lockstep, self._check_recovery
        return [error for check in checks for error in check()]

    def _check_waits(self) -> Iterator[str]:
        """Only a pause or a barrier of files may cost `max_pause_s`. A barrier of torch costs nothing."""
        scenario, faults = self.scenario, self.scenario.faults
        pauses_s = sum(fault.seconds for fault in faults if fault.kind in ("pause", "freeze"))
        may_give_up = scenario.backend == "files" or pauses_s + 2 * max(scenario.step_s) >= MAX_PAUSE_S
        if "long_pause" in self.notice_codes and not may_give_up:
            yield "a peer has given up on one that had not paused"

        limit_s = MAX_PAUSE_S if may_give_up else pauses_s
        limit_s += 3 * max(scenario.step_s) + _ROUND_S * (len(faults) + (scenario.backend == "files")) + 3.0
        if self.longest_wait_s > limit_s:
            yield f"a peer has waited {self.longest_wait_s:.1f} s, above {limit_s:.1f} s"

    def _check_absences(self) -> Iterator[str]:
        """A live peer that a round has left out is named in a notice."""
        if self.scenario.share != "fixed":
            return
        said = " ".join(notice.text for peer in self.simulation.peers.values() for notice in peer.notices)
        live = {peer.index: peer for peer in self.peers if not peer.is_dead and peer.rounds}
        for peer in live.values():
            for ended in peer.rounds:
                for cause in ended.causes:
                    if cause.code is Code.IS_DONE or cause.peer_index not in live or cause.peer_index == peer.index:
                        continue
                    absent = live[cause.peer_index]
                    if absent.rounds[-1].at_s > ended.at_s and absent.own.name not in said:
                        yield f"round {ended.round} lacks {absent.own.name} without a notice: {cause.code}"

    def _check_delays(self) -> Iterator[str]:
        gossip = self.simulation.config.gossip
        if gossip.delay is None:
            return
        for peer in self.peers:
            delays = {each.delay for each in peer.rounds[gossip.warmup_rounds : -1] if each.outcome == "averaged"}
            if any(notice.code == "missed_delay" for notice in peer.notices):
                delays = {min(delay, gossip.delay) for delay in delays}
            if delays - {gossip.delay}:
                yield f"peer {peer.index} has delays of {delays}"

    def _check_recovery(self) -> Iterator[str]:
        """Initial peers that have got to different rounds meet again soon. A slow guest may keep skipping rounds."""
        has_guest = any(fault.kind == "guest" for fault in self.scenario.faults)
        codes = {Code.AHEAD} if has_guest else {Code.AHEAD, Code.CAME_LATE}  # the latter names no peer
        for peer in self.peers if self.scenario.share == "fixed" else ():
            num_missed = sum(
                any(cause.code in codes and (cause.peer_index or 0) < len(self.peers) for cause in each.causes)
                for each in peer.rounds
            )
            num_disturbances = len(self.scenario.faults) + self.scenario.num_epochs * len(self.scenario.short_data)
            if num_missed > _MAX_MISSED_ROUNDS * (num_disturbances + len(self.scenario.skipped)):
                yield f"peer {peer.index} has found its groupmates at another round {num_missed} times"

    def _check_lockstep(self) -> Iterator[str]:
        """Speeds, barriers and short pauses cost no round, and move none with a fixed interval."""
        scenario = self.scenario
        are_harmless = all(fault.kind == "pause" and fault.seconds < 5 for fault in scenario.faults)
        if scenario.share != "fixed" or scenario.skipped or scenario.short_data or not are_harmless:
            return
        if self.simulation.config.gossip.has_auto_interval:
            return
        if self.notice_codes - {"waiting_for_step"}:
            yield f"notices without a fault: {self.notice_codes}"
        if len({tuple((each.round, each.local_step) for each in peer.rounds) for peer in self.peers}) > 1:
            yield "the peers have begun their rounds at different steps"
        codes = {cause.code for peer in self.peers for each in peer.rounds for cause in each.causes}
        if codes - {Code.SCHEDULED_ALONE, Code.NEW_REFERENCE}:
            yield f"incomplete rounds without a fault: {codes}"
