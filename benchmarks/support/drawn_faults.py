"""Seeded runs on limited links, in which peers join, freeze, are cut off and die, up to the final average.

Faults strike only a minority of the initial peers, or one of two. The other initial peers are the *larger side*.

A billion parameters need nine hours at 1 Mbit/s, and simulating so many heartbeats would take minutes. So slow links
run in time lapse: transfers shrink by one factor, until the weights cross a link in `_WEIGHTS_S`.
The waits in the config shrink too, down to a floor. Steps, faults and failure detection keep their seconds.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from ray_gossip.config import Config, parse
from ray_gossip.config.gossip import WorkShare
from ray_gossip.errors import SwarmError
from ray_gossip.swarm.pacing.host import Wait
from ray_gossip.swarm.protocol.membership import DEAD_S

from .gradient_simulation import GradientPeer
from .light_swarm import Links, SimulatedPeer, Simulation

FAULTS = ("join", "replacement", "freeze", "cut", "death")
FINDINGS = ("aborted transfer", "hang", "lost work", "two models", "rebuilt reference")
MAX_SETBACK_STEPS = 5

_WEIGHTS_S = 15.0  # longer than `DEAD_S`, so that a peer can be declared dead within a transfer
_MIN_WAIT_S = 35.0  # longer than a round or a freeze, and shorter than the longest download of a model
_FAULTS_FROM_S, _FAULTS_UNTIL_S = 5.0, 25.0
_HANG_S, _HANG_TRANSFERS = 90.0, 14  # a wait is a hang after these seconds, plus so many transfers of the weights


class Fault(NamedTuple):
    kind: str
    at_s: float  # since the start of the training, or of the final average
    victims: tuple[int, ...]  # peer indices
    seconds: float  # of a freeze or a cut, or until the replacement starts
    with_machine: bool


class Scenario(NamedTuple):
    mode: str  # `gossip.average`
    num_peers: int
    group_size: int | None  # None: one group
    share: WorkShare
    num_parameters: int
    mbit_per_s: float
    step_s: float
    faults: tuple[Fault, ...]
    final_faults: tuple[Fault, ...]

    @property
    def weights_s(self) -> float:
        """The real seconds in which the weights cross a link."""
        return 32 * self.num_parameters / (1e6 * self.mbit_per_s)

    @property
    def time_lapse(self) -> float:
        return max(1.0, self.weights_s / _WEIGHTS_S)


def draw_faults(seed: int) -> Scenario:
    """Returns the swarm, the link and the faults of a seed."""

    def draw_on_log_scale(low: float, high: float) -> float:
        return low * math.pow(high / low, rng.random())

    def draw_fault(kind: str, at_s: float) -> Fault:
        num_victims = {"join": 0, "cut": rng.randint(1, len(minority))}.get(kind, 1)
        victims = tuple(rng.sample(minority, num_victims))
        return Fault(kind, round(at_s, 2), victims, rng.choice([3.0, 12.0, 30.0]), with_machine=rng.random() < 0.5)

    rng = random.Random(seed)
    mode = rng.choice(["weights", "gradients"])
    num_peers = round(draw_on_log_scale(2, 16.5))
    has_grid = mode == "weights" and num_peers >= 4 and rng.random() < 0.5
    minority = rng.sample(range(num_peers), max(1, (num_peers - 1) // 2))

    # A round's packets grow with the square of its group, and under gossip no slow link makes rounds rare.
    shortest_step_s = max(0.25, num_peers**2 / 128) if mode == "weights" else 0.25
    times = sorted(rng.uniform(_FAULTS_FROM_S, _FAULTS_UNTIL_S) for _ in range(rng.randint(1, 3)))
    final_times = [rng.uniform(0.0, 5.0)] if rng.random() < 0.3 else []
    return Scenario(
        mode=mode,
        num_peers=num_peers,
        group_size=math.ceil(math.sqrt(num_peers)) if has_grid else None,
        share="shared" if mode == "weights" and rng.random() < 0.5 else "fixed",
        num_parameters=round(draw_on_log_scale(1e6, 1e9)),
        mbit_per_s=round(draw_on_log_scale(1, 1000), 1),
        step_s=round(draw_on_log_scale(shortest_step_s, 3.0), 2),
        faults=tuple(draw_fault(rng.choice(FAULTS), at_s) for at_s in times),
        final_faults=tuple(draw_fault(rng.choice(["freeze", "cut", "death"]), at_s) for at_s in final_times),
    )


def _make_config(scenario: Scenario) -> Config:
    def shrink(seconds: float) -> float:
        return max(_MIN_WAIT_S, seconds / scenario.time_lapse)

    defaults = parse({})
    gossip: dict[str, Any] = {"average": scenario.mode, "max_pause_s": shrink(defaults.gossip.max_pause_s)}
    if scenario.mode == "weights":
        gossip["group_size"] = scenario.group_size or scenario.num_peers + len(scenario.faults)  # room for joiners
    waits = {"start_s": shrink(defaults.swarm.start_s), "final_s": shrink(defaults.swarm.final_s)}
    return parse({"gossip": gossip, "swarm": {"num_peers": scenario.num_peers, **waits}})


class FaultRun:
    """Runs a scenario to its end.

    Attributes:
        findings: one example of each kind in `FINDINGS` that has occurred.
    """

    def __init__(self, scenario: Scenario, *, seed: int) -> None:
        self.scenario = scenario
        self.findings: dict[str, str] = {}
        self._is_over = False
        self._best_progress = 0.0
        self._cuts: list[Fault] = []
        self._disturbed_at: list[float] = []  # when each fault has begun and ended
        self._hang_s = _HANG_S + _HANG_TRANSFERS * scenario.weights_s / scenario.time_lapse

        links = Links(bytes_per_s=lambda index: 1e6 * scenario.mbit_per_s / 8, time_lapse=scenario.time_lapse)
        simulation = Simulation(_make_config(scenario), seed=seed, links=links, num_parameters=scenario.num_parameters)
        simulation.peer_class = GradientPeer if scenario.mode == "gradients" else SimulatedPeer
        simulation.share = scenario.share
        simulation.script = self._train
        self.simulation = simulation

        # Speeds are nearly equal, so that only a fault can make a model old.
        peers = simulation.start(lambda index: scenario.step_s * simulation.rng.uniform(0.98, 1.02), within_s=0.2)
        victims = {index for fault in scenario.faults + scenario.final_faults for index in fault.victims}
        self._larger_side = [peer for peer in peers if peer.index not in victims]

        self._run_training()
        self._run_final_average()
        self._check_transfers()
        self._check_references()
        self._check_dropped_means()

    # ---- the run --------------------------------------------------------------------------------------------------

    def _train(self, peer: SimulatedPeer) -> Iterator[float | Wait]:
        try:
            while not self._is_over:
                yield peer.next_step_s()
                yield from peer.after_step()
            yield from peer.finish_round()
        except SwarmError as error:
            peer.fail(str(error))
        else:
            peer.finish_with_trained_model()

    def _run_training(self) -> None:
        def find_outsiders() -> list[SimulatedPeer]:
            living = simulation.living
            return [peer for peer in living if len(living) > 1 and peer.averaged_at_s <= calm_from_s]

        def have_all_averaged() -> bool:
            self._check_setback()
            return simulation.now > calm_from_s and not find_outsiders()

        simulation, faults = self.simulation, self.scenario.faults
        for fault in faults:
            simulation.after(fault.at_s, partial(self._strike, fault))
        faults_s = 1.0 + max((fault.at_s + fault.seconds for fault in faults), default=_FAULTS_UNTIL_S)
        calm_from_s = simulation.now + faults_s

        def have_first_downloads_ended() -> bool:
            self._check_setback()
            is_downloading = any(peer.downloads and peer.downloads[0].is_advancing for peer in simulation.living)
            return simulation.now > calm_from_s and not is_downloading

        # A download beside the rounds of 16 peers gets a 16th of the link. That is slow, but no hang.
        simulation.run(math.inf, until=have_first_downloads_ended)
        if not simulation.run(self._hang_s, until=have_all_averaged):
            indices = [peer.index for peer in find_outsiders()]
            self._report("hang", f"peers {indices} have not averaged within {self._hang_s:.0f} s after the faults")
            for peer in find_outsiders():
                if peer not in self._larger_side:
                    peer.die()  # so that the final average of the others is still checked
            return

        # One more round, in which all apply the mean with the last returner.
        calm_from_s = simulation.now + 2 * self.scenario.step_s
        simulation.run(self._hang_s, until=have_all_averaged)

    def _run_final_average(self) -> None:
        simulation = self.simulation
        self._is_over = True
        for fault in self.scenario.final_faults:
            simulation.after(fault.at_s, partial(self._strike, fault))
        if not simulation.run(self._hang_s, until=lambda: all(peer.outcome for peer in simulation.living)):
            indices = [peer.index for peer in simulation.living if not peer.outcome]
            self._report("hang", f"peers {indices} have not ended the final average within {self._hang_s:.0f} s")

        peers = simulation.peers.values()
        for peer in peers:
            if peer.error:
                self._report("hang", f"peer {peer.index} has given up: {peer.error}")
        models = {peer.model for peer in peers if peer.outcome and peer.outcome.outcome == "averaged"}
        if len(models) > 1:
            self._report("two models", f"the peers that report `averaged` hold {len(models)} models")

        ended = [peer for peer in self._larger_side if peer.outcome]
        if self.scenario.mode == "weights" and ended:
            setback = min(peer.weight for peer in ended) - min(peer.model.value for peer in ended)
            if setback > MAX_SETBACK_STEPS:
                self._report("lost work", f"the final average has set the larger side back by {setback:.0f} steps")

    def _strike(self, fault: Fault) -> None:
        simulation = self.simulation
        victims = [peer for peer in simulation.living if peer.index in fault.victims]
        if fault.kind in ("freeze", "cut"):
            self._disturbed_at += [simulation.now, simulation.now + fault.seconds]

        if fault.kind == "join":
            self._add_peer(1 + max(peer.index for peer in simulation.peers.values()), incarnation=0)
        elif fault.kind == "cut":
            self._set_cuts([*self._cuts, fault])
            simulation.after(fault.seconds, lambda: self._set_cuts([cut for cut in self._cuts if cut is not fault]))
        elif fault.kind == "freeze" and victims:
            victims[0].freeze(fault.seconds)
        elif victims:
            victims[0].die(with_machine=fault.with_machine)
            if fault.kind == "replacement":
                incarnation = victims[0].own.incarnation + 1
                simulation.after(fault.seconds, partial(self._add_peer, victims[0].index, incarnation=incarnation))

    def _set_cuts(self, cuts: list[Fault]) -> None:
        self._cuts = cuts
        self.simulation.cut_off = {index for cut in cuts for index in cut.victims}

    def _add_peer(self, index: int, *, incarnation: int) -> None:
        self.simulation.peer_class(self.simulation, index, self.scenario.step_s, incarnation=incarnation).join()

    # ---- the findings ---------------------------------------------------------------------------------------------

    def _report(self, kind: str, example: str) -> None:
        self.findings.setdefault(kind, example)

    def _check_setback(self) -> None:
        """Each step adds 1 to a weight. So only an older model can lower the least weight of the larger side."""
        progress = min(peer.weight for peer in self._larger_side)
        self._best_progress = max(self._best_progress, progress)
        setback = self._best_progress - progress
        if setback > MAX_SETBACK_STEPS:
            self._report("lost work", f"a round has set the larger side back by {setback:.1f} steps")

    def _check_transfers(self) -> None:
        for transfer in reversed(self.simulation.transfers.failed):  # a final average is the worst example
            # A peer can be declared dead just after its return, for its silence before.
            follows_fault = any(0 <= transfer.updated_at_s - at_s < DEAD_S for at_s in self._disturbed_at)
            is_aborted = transfer.ending == "cancelled" and not follows_fault
            if is_aborted and transfer.advancing_s:
                text = f"{transfer.label} of {transfer.num_bytes / 1e6:.0f} MB: {transfer.ending}"
                self._report("aborted transfer", f"{text} after {transfer.elapsed_s:.0f} s")

    def _check_references(self) -> None:
        for peer in self._larger_side:
            if peer.num_lost_references:
                self._report("rebuilt reference", f"peer {peer.index} has dropped a reference that one member lacked")

    def _check_dropped_means(self) -> None:
        if 2 * len(self._larger_side) <= self.scenario.num_peers:  # of two peers, either may win
            return

        latest = {peer.index: peer for peer in self.simulation.peers.values() if isinstance(peer, GradientPeer)}
        for peer in self._larger_side:
            if isinstance(peer, GradientPeer):
                applied = {mean for _, mean in peer.steps if 2 * len(mean.group) > self.scenario.num_peers}
                num_dropped = max(len(applied - {*latest[index].means}) for index in peer.model.sources)
                if num_dropped:
                    self._report("lost work", f"the final model lacks {num_dropped} means of the larger side")
