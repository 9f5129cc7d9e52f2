"""Runs a scenario in the simulation, and records what the invariants need.

The model has a *tracer*: a matrix with a cell for each peer and each *slot* of four seconds. A step adds its duration
to its own cell. Averaging keeps sums, so the final model shows whose work it holds, and with which weight. Each
sample of shared work has a cell too.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

import ray_gossip
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.network.channel import MessageKind
from ray_gossip.swarm.protocol.members import MembershipView

from ..simulation.network import Link
from ..simulation.scheduler import SCHEDULER
from ..simulation.swarm import Machine, Swarm
from .scenarios import MAX_PEERS, Event, Scenario

SLOT_S, NUM_SLOTS = 4.0, 32  # the last slot has all the remaining time
MAX_RUN_S = 1500.0
_WAVE_S = 15.0  # between two losses
_PEERS_PER_NODE = 3  # most swarms then have unequal nodes, and small ones have nodes above their group size
_CELL = 8  # rows and columns, so that rounding errors cancel
_DIVERGENCE = 1e4  # the size of the steps before a rewind, so that even their rounding errors show
_JITTER = 0.02  # of a step's duration


class TracedModel(nn.Module):
    def __init__(self, num_samples: int = 1) -> None:
        super().__init__()
        self.tracer = nn.Parameter(torch.zeros(MAX_PEERS * _CELL, NUM_SLOTS * _CELL))
        self.weight = nn.Parameter(torch.zeros(64, 128))
        self.samples = nn.Parameter(torch.zeros(num_samples))

    def cells(self) -> Tensor:
        """Returns the tracer as [peer, slot]."""
        return self.tracer.detach().view(MAX_PEERS, _CELL, NUM_SLOTS, _CELL).mean((1, 3))

    def forward(self, row: int, slot: int, step_s: float, target: Tensor, samples: list[int]) -> Tensor:
        cell = self.tracer[row * _CELL :][:_CELL, slot * _CELL :][:, :_CELL]
        return (self.weight - target).square().sum() / 2 - step_s * cell.sum() - self.samples[samples].sum()


class Step(NamedTuple):
    at_s: float
    slot: int
    generation: int
    samples: list[int]
    has_averaged: bool
    num_members: int  # that the peer believes to be training, including itself


class Disturbance(NamedTuple):
    """An event as it has happened."""

    kind: str
    began_s: float
    ended_s: float
    peers: tuple[Peer, ...]


@dataclass(eq=False)
class Peer:
    """What the search knows of one peer. A resumed peer is the same, on a new machine."""

    row: int
    step_s: float
    started_s: float
    is_founder: bool
    machines: list[Machine] = field(default_factory=list)
    peer_index: int = -1
    steps: list[Step] = field(default_factory=list)
    duties: list[Callable[[TracedModel], object]] = field(default_factory=list)  # before its next step
    loads_after_join: bool = False
    ends_early: bool = False
    is_late_for_rewind_s: float = 0.0
    local_step: int = 0
    saved: dict[str, Any] | None = None

    joined_s: float = math.inf
    finished_s: float = math.inf  # its steps
    ended_s: float = math.inf
    died_s: float = math.inf  # or has ended early
    last_held_s: float = 0.0  # the training in its model after its last step
    largest_gain: float = 1.0  # of any step
    outcome: str | None = None
    is_leader: bool = False
    generation: int = 0
    model: TracedModel = field(default_factory=TracedModel)
    network: NetworkClient | None = None

    @property
    def machine(self) -> Machine:
        return self.machines[-1]

    @property
    def view(self) -> MembershipView:
        return MembershipView() if self.network is None else self.network.view

    def __str__(self) -> str:
        return f"machine {self.machine.number}"


def _slow_replay(seconds: float) -> AbstractContextManager[object]:
    """Makes each missed mean take so long to apply."""
    replay = Codec.apply_missed_round

    def wait_and_replay(*arguments: Any) -> None:
        time.sleep(seconds)
        replay(*arguments)

    return mock.patch.object(Codec, "apply_missed_round", wait_and_replay if seconds else replay)


class Run:
    """Runs a scenario to its end.

    Attributes:
        samples: how often each sample of shared work was trained on.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.swarm = Swarm(peers_per_node=_PEERS_PER_NODE) if scenario.groups == "local" else Swarm()
        self.peers: list[Peer] = []
        self.disturbances: list[Disturbance] = []
        self.samples = Counter[int]()
        self.first_step_s = math.inf
        self._rng = random.Random(SCHEDULER.rng.random())
        self._targets = torch.randn(7, 64, 128)
        self._rewind_at = math.inf  # a share of the work
        self._is_saving = False
        self._save_at = 0  # the first local step after which peers save
        self._num_pending = len(scenario.events)

        is_shared = scenario.work == "shared" and scenario.mode == "weights"
        rates = [1 / step_s for step_s in scenario.steps_s]
        self.num_steps = round(scenario.duration_s * (sum(rates) / len(rates) if is_shared else min(rates)))
        self.num_samples = self.num_steps * scenario.peers if scenario.work == "shared" else 1
        self._joiner_step_s = sorted(scenario.steps_s)[len(rates) // 2]

        for step_s in scenario.steps_s:
            self._add_peer(step_s, is_founder=True)
        for event in scenario.events:
            SCHEDULER.spawn(SCHEDULER.running.process, partial(self._play, event))
        if scenario.links == "changing":
            SCHEDULER.spawn(SCHEDULER.running.process, self._change_links)
        with _slow_replay(scenario.replay_s):
            self.swarm.wait_until(lambda: not (self.swarm.running or self._num_pending), within_s=MAX_RUN_S)

    @property
    def first_end_s(self) -> float:
        return min(each.finished_s for each in self.peers)

    def disturbances_of(
        self, kinds: Sequence[str], began_s: float = 0.0, ended_s: float = math.inf
    ) -> list[Disturbance]:
        """Returns those of these kinds that overlap with a time span."""
        return [
            each
            for each in self.disturbances
            if each.kind in kinds and began_s <= each.ended_s and each.began_s <= ended_s
        ]

    # ---- the loop -------------------------------------------------------------------------------------------------

    def _train(self, own: Peer, num_founders: int, machine: Machine) -> None:
        own.model = model = TracedModel(self.num_samples)
        tracing = torch.optim.SGD([model.tracer, model.samples], 1.0)
        optimizer = getattr(torch.optim, self.scenario.optimizer)([model.weight], 0.02)
        try:
            with ray_gossip.join(
                model,
                optimizer=optimizer,
                config=self.scenario.config,
                founders=num_founders,
                initial_peers=machine.initial_peers(),
                resumed=own.saved,
            ) as peer:
                own.peer_index, own.joined_s, own.saved = peer.peer_index, self.swarm.now_s, None
                own.network = peer.runtime.call_on_rank_zero(lambda client: client.network)
                if own.loads_after_join:
                    self._load_weights(own)
                for samples in self._batches(peer):
                    self._prepare_step(own, peer)
                    self._take_step(own, peer, [tracing, optimizer], samples)
                    own.local_step = peer.local_step
                    if self._is_saving and own.local_step >= self._save_at:
                        own.saved = peer.state_dict()
                        time.sleep(MAX_RUN_S)
                    if own.ends_early:
                        own.died_s = self.swarm.now_s
                        break
                else:
                    own.finished_s = self.swarm.now_s
                own.last_held_s = float(model.cells().sum())
            own.outcome, own.is_leader = peer.final.outcome if peer.final else None, peer.is_leader
            own.generation = peer.generation
        finally:
            own.ended_s = self.swarm.now_s

    def _load_weights(self, own: Peer) -> None:
        """A swarm that has averaged must discard them, so they are then large enough for any share to show."""
        loaded = TracedModel(self.num_samples)
        has_begun = any(step.has_averaged and step.at_s < own.started_s for each in self.peers for step in each.steps)
        if has_begun and len(own.machines) == 1:  # a resume is a new beginning
            loaded.tracer.data.fill_(_DIVERGENCE)
        own.model.load_state_dict(loaded.state_dict())

    def _batches(self, peer: ray_gossip.LoopPeer) -> Iterable[list[int]]:
        if self.scenario.work == "shared":
            loader = peer.loader(range(self.num_samples), collate_fn=list)
            for _ in loader.epochs(1):
                yield from loader
        else:
            while peer.local_step < self.num_steps:
                yield []

    def _prepare_step(self, own: Peer, peer: ray_gossip.LoopPeer) -> None:
        while own.duties:
            own.duties.pop(0)(own.model)

        # Peers that average gradients must rewind at the same step.
        by_samples = self.scenario.work == "shared" and self.scenario.mode == "weights"
        progress = (peer.swarm_progress or 0) if by_samples else peer.local_step / self.num_steps
        if peer.generation < 1 and progress >= self._rewind_at:
            self._evaluate(own, own.is_late_for_rewind_s)
            own.model.load_state_dict(TracedModel(self.num_samples).state_dict())
            peer.start_generation(1)
            self._record("rewind", [own], 0.0)

    def _take_step(self, own: Peer, peer: ray_gossip.LoopPeer, optimizers: list[Optimizer], samples: list[int]) -> None:
        self.first_step_s = min(self.first_step_s, self.swarm.now_s)
        num_averaged = peer.rounds["averaged"]
        time.sleep(own.step_s * self._rng.uniform(1 - _JITTER, 1 + _JITTER))

        slot = min(NUM_SLOTS - 1, int((self.swarm.now_s - self.first_step_s) / SLOT_S))
        self.samples.update(samples)
        loss = own.model(own.row, slot, own.step_s, self._targets[self._rng.randrange(len(self._targets))], samples)
        if peer.generation < 1 and self._rewind_at < math.inf:
            loss = loss + _DIVERGENCE * (own.model.tracer * torch.randn_like(own.model.tracer)).sum()
        own.model.zero_grad()
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()

        if (gains := peer.runtime.state.step_gain.gains) is not None:
            own.largest_gain = max(own.largest_gain, *gains.factors)
        has_averaged = peer.rounds["averaged"] > num_averaged
        own.steps.append(Step(self.swarm.now_s, slot, peer.generation, samples, has_averaged, len(own.view.training)))

    def _evaluate(self, own: Peer, for_s: float) -> None:
        if for_s:
            self._record("evaluation", [own], for_s)
            time.sleep(for_s)

    # ---- machines -------------------------------------------------------------------------------------------------

    def _add_peer(self, step_s: float, *, is_founder: bool = False, loads: bool = False) -> None:
        if len(self.peers) < MAX_PEERS:
            self.peers.append(peer := Peer(len(self.peers), step_s, self.swarm.now_s, is_founder))
            peer.loads_after_join = loads
            self._start_machine(peer, self.scenario.peers)

    def _add_joiner(self, *, loads: bool = False) -> None:
        if self.swarm.running and not self._is_saving:
            self._record("join", [], 0.0)
            self._add_peer(self._joiner_step_s, loads=loads)

    def _start_machine(self, peer: Peer, num_founders: int) -> None:
        is_slow = self.scenario.links == "slow" or (self.scenario.links == "unequal" and peer.row % 3 == 1)
        link = Link(
            self.scenario.slow_mbit_per_s if is_slow else 1000.0, 0.02 if self.scenario.latency == "far" else 0.0002
        )
        peer.machines.append(self.swarm.start(partial(self._train, peer, num_founders), link))

    def _change_links(self) -> None:
        for mbit_per_s in (self.scenario.slow_mbit_per_s, 1000.0, self.scenario.slow_mbit_per_s):
            time.sleep(self._rng.uniform(5.0, 15.0))
            self._record("change of links", [], 0.0)
            for machine in self.swarm.machines:
                machine.link = machine.link._replace(mbit_per_s=mbit_per_s)

    # ---- events ---------------------------------------------------------------------------------------------------

    def _play(self, event: Event) -> None:
        """Waits for the moment of an event, and lets it strike."""
        swarm, fraction = self.swarm, event.at_s % 1
        if event.kind == "rewind":
            self._rewind_at = event.at_s / self.scenario.duration_s
        elif event.kind == "long first step":
            pass
        elif event.when == "start":
            time.sleep(2.5 * fraction)
        elif event.when == "end":
            swarm.wait_until(lambda: any(each.finished_s < math.inf for each in self.peers), within_s=MAX_RUN_S / 2)
            time.sleep(fraction**3)
        else:
            swarm.wait_until(lambda: self.first_step_s < math.inf, within_s=MAX_RUN_S / 2)
            time.sleep(event.at_s)

        victims = [self.peers[row] for row in event.victims]
        if event.when == "download":
            self._wait_for_download()
        elif event.when == "catching up":
            victims[0] = self._wait_for_peer_that_sits_out() or victims[0]
        elif event.when == "last messages" or ((event.kind, event.when) == ("freeze", "any") and fraction < 0.6):
            self._wait_for_mean_from(victims[0].machine)
        if swarm.running:
            self._strike(event, [each for each in dict.fromkeys(victims) if each.machine.is_running])
        self._num_pending -= 1

    def _wait_for_download(self) -> None:
        calls: list[str] = []
        self.swarm.directory.on_call = calls.append
        self._add_joiner()
        deadline = self.swarm.now_s + 10.0
        while self.swarm.now_s < deadline and "PartRequest" not in calls:
            time.sleep(0.005)

    def _wait_for_peer_that_sits_out(self) -> Peer | None:
        """Returns one of which another peer has heard that. On a slow link, a joining peer sits out."""

        def find() -> Peer | None:
            views = [each.view for each in self.peers if each.machine.is_running]
            indices = {member.peer_index for view in views for member in view.training if member.is_sitting_out}
            if indices - {each.peer_index for each in self.peers}:
                indices.add(-1)  # its `join` has not returned yet
            return next((each for each in self.peers if each.machine.is_running and each.peer_index in indices), None)

        self._add_joiner()
        self.swarm.wait_until(find, within_s=15.0)
        return find()

    def _wait_for_mean_from(self, machine: Machine) -> None:
        """Returns when the machine has just handed its part of a mean to a connection.

        A freeze then splits the round: only the sleeper completes it. Many freezes wait for this short moment.
        """
        task, deadline = SCHEDULER.running, self.swarm.now_s + 10.0

        def on_send(content: bytes) -> None:
            if content[0] == MessageKind.MEAN and self.swarm.now_s < deadline:
                machine.on_send = lambda content: None
                SCHEDULER.wake(task)

        machine.on_send = on_send
        SCHEDULER.wait(10.0)

    def _strike(self, event: Event, victims: list[Peer]) -> None:
        machines, for_s = [each.machine for each in victims], 0.0
        match event.kind:
            case "wave":
                for each in victims:
                    self._strike(event._replace(kind="replacement", for_s=0.0), [each] * each.machine.is_running)
                    time.sleep(_WAVE_S)
                return
            case "early end":
                victims = self._spare_needed_peers(victims)
                for each in victims:
                    each.ends_early = True
            case "death" | "replacement":
                victims = self._spare_needed_peers(victims)
                for each in victims:
                    each.machine.kill(with_machine=event.with_machine)
                    each.died_s = self.swarm.now_s
            case "freeze":
                for_s = event.for_s
                for machine in machines:
                    machine.freeze(for_s, link_first_s=0.2)
            case "cut":
                for_s = event.for_s
                self.swarm.cut(machines, for_s)
            case "cut of a pair" | "broken link":
                for_s = MAX_RUN_S if event.kind == "broken link" else event.for_s
                others = [each for each in self.swarm.running if each not in machines[:1]]
                self.swarm.cut(machines[:1], for_s, from_only=others[:1])
                if event.kind == "broken link":
                    victims = [each for each in self.peers if each.machine in machines[:1] + others[:1]]
            case "broken connection":
                for machine in machines:
                    machine.break_connections()
            case "dead network process":
                for machine in machines:
                    machine.kill_network_process()
            case "NaN":
                for each in victims:
                    each.duties.append(lambda model: model.weight.data.fill_(math.nan))
            case "evaluation" | "long first step":
                for each in victims:
                    each.duties.append(partial(lambda own, _: self._evaluate(own, event.for_s), each))
                return
            case "rewind":
                for each in victims:
                    each.is_late_for_rewind_s = event.for_s
                return
        self._record(event.kind, victims, for_s)

        if event.kind == "resume":
            self._resume()
        elif event.kind in ("join", "load", "replacement"):
            time.sleep(event.for_s / 2 if event.kind == "replacement" else 0.0)
            if event.kind == "load":  # the whole swarm takes the weights that an initial peer loads
                self.swarm.wait_until(lambda: self.first_step_s < math.inf, within_s=MAX_RUN_S / 2)
            for _ in victims[:3]:
                self._add_joiner(loads=event.kind == "load")

    def _spare_needed_peers(self, victims: list[Peer]) -> list[Peer]:
        """Returns those without which the others can finish the run."""
        spared = [each for each in victims if each in self._training_peers()]
        del spared[: max(0, len(self._training_peers()) - self.num_needed)]
        return [each for each in victims if each not in spared]

    def _resume(self) -> None:
        """Lets each peer save after its next step, and starts all of them again from what they have saved."""
        if self._is_saving or len(self._training_peers()) < self.num_needed:
            return
        self._is_saving = True
        if self.scenario.mode == "gradients":  # a peer that has begun the next step needs the others for it
            self._save_at = 1 + max(each.local_step for each in self._training_peers())
        self.swarm.wait_until(lambda: all(each.saved for each in self._training_peers()), within_s=60.0)
        resumed = [each for each in self._training_peers() if each.saved]
        for machine in self.swarm.running:
            machine.kill()

        self._is_saving = False
        self._record("resume", resumed, 0.0)
        for each in resumed:
            each.loads_after_join = False
            self._start_machine(each, len(resumed))

    def _training_peers(self) -> list[Peer]:
        running = [each for each in self.peers if each.machine.is_running and not each.ends_early]
        return [each for each in running if each.is_founder or each.steps]

    @property
    def num_needed(self) -> int:
        """Fewer peers could not finish the run."""
        return self.scenario.min_group_size or 1 if self.scenario.mode == "gradients" else 1

    def _record(self, kind: str, peers: list[Peer], for_s: float) -> None:
        now_s = self.swarm.now_s
        print(f"{now_s:8.2f}  {kind}", *peers, f"for {for_s} s" if for_s else "", sep="  ")
        self.disturbances.append(Disturbance(kind, now_s, now_s + for_s, tuple(peers)))
