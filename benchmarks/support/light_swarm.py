"""Hosts the state machines of `swarm/protocol/` for swarms of up to 1,000 peers, on a simulated network and clock.

Peers keep their membership, form groups at a fixed interval, and end with the final average of a single number. Rounds
carry nothing, and all have the same plan. The network delays, reorders and loses packets, and can be partitioned.
The same seed gives the same run.

Everything else, such as the pace, references and downloads, runs only in `simulation/`, which has the whole product.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from ray_gossip.config.schema import Config
from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.events.records import Outcome
from ray_gossip.swarm.protocol.final_average import OUTCOMES_WITH_MEAN, FinalAverage, FinalOutcome
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.members import FinalWorth, Member, PartialMean
from ray_gossip.swarm.protocol.messages import (
    Header,
    Packet,
    header_from_wire,
    header_to_wire,
    packet_from_wire,
    packet_to_wire,
)
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted

STEP_S = 1.0  # the interval of the rounds is `gossip.steps` times as long
ALLREDUCE_S = 0.05
ALLREDUCE_TIMEOUT_S = 5.0
OVERHEAD_BYTES = 73  # of each packet: TCP, IP and the channel's header and tag
_PLAN = RoundPlan(MessageFormat("weights", bits=32, num_rows=1, num_stripes=1))
_MIN_WAIT_S = 3.0  # for a groupmate
_STALL_POLL_S = 0.25
_SEED_TTL_S = 120.0
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


@dataclass(frozen=True, kw_only=True)
class Links:
    """The quality of the network."""

    delay_s: tuple[float, float] = (0.001, 0.02)  # of each packet, drawn uniformly
    loss: float = 0.0  # share of the packets
    broken_allreduces: float = 0.0  # share in which a connection breaks, so that only some members get the mean
    parses: bool = False  # packets pass the real parser, which takes ten times as long


class Model(NamedTuple):
    """A model of one number, and the peers whose models it is the mean of."""

    value: float
    sources: frozenset[int]


class EndedRound(NamedTuple):
    at_s: float
    round: int
    outcome: Outcome
    group: tuple[int, ...]  # peer indices
    causes: Causes


class AllReducePart(NamedTuple):
    """One member's part in an all-reduce."""

    group: Group
    model: Model
    weight: float
    on_end: Callable[[Model | None], None]  # gets the mean, or None if the all-reduce has failed


class Simulation:
    """A swarm, its network and its clock."""

    def __init__(self, config: Config, *, seed: int = 0, links: Links | None = None) -> None:
        self.config = config
        self.links = links or Links()
        self.rng = random.Random(seed)
        self.now = 0.0
        self.peers: dict[str, SimulatedPeer] = {}  # by peer id, including the dead
        self.seeds: dict[str, float] = {}  # the peers that are in the DHT, and until when
        self.cut_off: Collection[int] = ()  # the peer indices on the other side of a partition
        self.broken_links: set[frozenset[int]] = set()  # pairs of peer indices
        self.num_packets = self.num_bytes = self.num_headers = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    @property
    def living(self) -> list[SimulatedPeer]:
        return [peer for peer in self.peers.values() if not peer.is_dead]

    def after(self, delay_s: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), event))

    def run(self, seconds: float, *, until: Callable[[], bool] = lambda: False) -> bool:
        """Runs for `seconds`, or until a condition holds that is checked every tenth of a second. Returns which."""
        ends_at = self.now + seconds
        while self.now < ends_at:
            pause_at = min(ends_at, self.now + 0.1)
            while self._events and self._events[0][0] <= pause_at:
                self.now, _, event = heapq.heappop(self._events)
                event()
            self.now = pause_at
            if until():
                return True
        return False

    def start(self, *, within_s: float = 1.0) -> list[SimulatedPeer]:
        """Starts the initial peers at random times, and runs until all of them train."""
        peers = [SimulatedPeer(self, index) for index in range(self.config.swarm.num_peers)]
        for peer in peers:
            self.after(self.rng.uniform(0.0, within_s) if peer.index else 0.0, peer.start)
        if not self.run(within_s + 60.0, until=lambda: all(peer.is_training for peer in peers)):
            raise TimeoutError("the initial peers did not find each other")
        return peers

    def has_equal_views(self) -> bool:
        """Returns whether each peer holds exactly the living peers present."""
        members = [peer for peer in self.living if peer.membership.has_joined and not peer.membership.own.left]
        records = {peer.membership.own for peer in members}
        return all({*peer.membership.view.present} == records for peer in members)

    def is_linked(self, one: SimulatedPeer, other: SimulatedPeer) -> bool:
        is_same_side = (one.index in self.cut_off) == (other.index in self.cut_off)
        return is_same_side and not (self.broken_links and frozenset((one.index, other.index)) in self.broken_links)

    def send(self, sender: SimulatedPeer, peer_id: str, packet: Packet) -> None:
        wire = packet_to_wire(packet)
        self.num_packets += 1
        self.num_bytes += len(wire) + OVERHEAD_BYTES
        receiver = self.peers[peer_id]
        if not self.is_linked(sender, receiver) or self.rng.random() < self.links.loss:
            return
        delay_s = self.rng.uniform(*self.links.delay_s)
        if receiver.refuses_connections:
            sender.membership.record_exit(peer_id)
            sender.after(2 * delay_s, lambda: sender.protocol.on_unreachable(peer_id))
        else:
            packet = packet_from_wire(wire) if self.links.parses else packet
            receiver.after(delay_s, lambda: receiver.protocol.receive(sender.peer_id, packet))

    def send_header(self, sender: SimulatedPeer, peer_id: str, header: Header) -> None:
        """Sends the proposal of a standing group. A header is lost only with its connection, or in a partition."""
        receiver, delay_s = self.peers[peer_id], self.rng.uniform(*self.links.delay_s)
        wire = header_to_wire(header)
        self.num_headers += 1
        self.num_packets += 1
        self.num_bytes += len(wire) + OVERHEAD_BYTES
        if not self.is_linked(sender, receiver):
            return
        if receiver.refuses_connections or self.rng.random() < self.links.loss:
            sender.after(2 * delay_s, lambda: sender.protocol.on_connection_lost(peer_id))
            receiver.after(delay_s, lambda: receiver.protocol.on_connection_lost(sender.peer_id))
        else:
            header, _ = header_from_wire(memoryview(wire))
            receiver.after(delay_s, lambda: receiver.protocol.receive_header(sender.peer_id, header))

    def join_allreduce(self, peer: SimulatedPeer, part: AllReducePart) -> None:
        """Starts an all-reduce when its last member begins it. One that never starts times out."""
        peer.allreduce = part
        peer.end_allreduce_after(ALLREDUCE_TIMEOUT_S, part, None)

        members = [self.peers[peer_id] for peer_id in part.group.members]
        parts = [each.allreduce for each in members if each.allreduce and each.allreduce.group.id == part.group.id]
        if len(parts) == len(members) and all(each.is_running and self.is_linked(each, peer) for each in members):
            self._deliver_mean(members, parts)

    def _deliver_mean(self, members: list[SimulatedPeer], parts: list[AllReducePart]) -> None:
        value = sum(each.weight * each.model.value for each in parts) / sum(each.weight for each in parts)
        mean = Model(value, frozenset().union(*(each.model.sources for each in parts if each.weight)))
        is_broken = self.rng.random() < self.links.broken_allreduces
        for member, own in zip(members, parts, strict=True):
            result = None if is_broken and self.rng.random() < 0.5 else mean
            member.end_allreduce_after(ALLREDUCE_S + self.rng.uniform(*self.links.delay_s), own, result)


class SimulatedPeer:
    """Hosts the protocol of one peer, as the contract in `swarm/protocol/peer.py` describes."""

    def __init__(self, simulation: Simulation, index: int, *, incarnation: int = 0) -> None:
        self._simulation = simulation
        rng = simulation.rng
        self.index = index
        self.peer_id = "12D3KooW" + "".join(rng.choices(_BASE58, k=44))
        self.model = Model(rng.uniform(-1.0, 1.0), frozenset({index}))
        self._record = Member(
            self.peer_id,
            index,
            incarnation,
            addresses=(f"/ip4/192.0.2.{index // 8}/tcp/{rng.randrange(30000, 60000)}",),
            node=f"192.0.2.{index // 8}",
            layout="11173962." + "0" * 16,
            data="0" * 16,
        )
        self._new_protocol()
        simulation.peers[self.peer_id] = self

        self.is_dead = self.is_training = False
        self.refuses_connections = True  # before its start, and after its process has ended
        self._frozen_until = 0.0
        self._timer_at = math.inf
        self.allreduce: AllReducePart | None = None

        self.rounds: list[EndedRound] = []
        self._round: Round | None = None
        self._next_round = 0
        self._interval_s = simulation.config.gossip.interval_steps_or_default * STEP_S
        self._due_at = math.inf

        self.worth = FinalWorth()  # that it reports in the final average
        self._final: FinalAverage | None = None
        self._mean = self.model
        self.outcome: FinalOutcome | None = None  # of the final average
        self.vanished: list[Member] = []  # at that time

    def _new_protocol(self) -> None:
        simulation = self._simulation
        self.protocol = PeerProtocol(
            self._record._replace(version=10**12 + int(1000 * simulation.now)),
            simulation.config,
            num_initial_peers=simulation.config.swarm.num_peers,
            clock=lambda: simulation.now,
            rng=simulation.rng,
        )
        self.membership = self.protocol.membership

    # ---- what a test does to a peer -------------------------------------------------------------------------------

    def start(self) -> None:
        """Joins as an initial peer, and trains once it knows all others."""
        self.refuses_connections = False
        self.membership.join(began_as="0" * 16)
        self.after(0.0, self._contact_seeds)
        self.after(0.1 if self._simulation.seeds else 0.0, self._discover)
        self._repeat_until(lambda: len(self.membership.view.members) >= self._simulation.config.swarm.num_peers, 0)

    def join(self) -> None:
        """Joins the running swarm."""

        def enter() -> bool:
            if not self.membership.view.present:
                return False
            self.membership.join(from_round=self.membership.progress.latest_round + 2)
            self._discover()
            return True

        self.refuses_connections = False
        self.after(0.0, lambda: self._repeat_until(enter, 0))

    def die(self, *, with_machine: bool = False) -> None:
        """Ends the peer. If its machine lives on, that refuses connections."""
        self.is_dead = True
        self.refuses_connections = not with_machine

    def freeze(self, seconds: float) -> None:
        """Suspends all its processes. Packets wait for it."""
        self._frozen_until = self._simulation.now + seconds

    def finish(self) -> None:
        """Stops training, and runs the final average after the round in flight."""
        self.is_training = False
        if self._round is not None:
            self.after(0.1, self.finish)
        else:
            self.after(0.0, self._begin_final_average)

    def restart_network_process(self) -> None:
        """Replaces the network process during the final average. The new one knows only the members."""
        if self._final is not None and self.outcome is None:
            known = self.membership.view.members
            self.allreduce = None
            self._new_protocol()
            self.membership.join(known=known, is_done=True)
            self._begin_final_average()
            self._advance_after(0.0)

    # ---- events and membership ---------------------------------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return not self.is_dead and self._simulation.now >= self._frozen_until

    def after(self, delay_s: float, event: Callable[[], object]) -> None:
        """Runs an event in this peer as soon as it is not frozen, and then advances the protocol."""

        def run() -> None:
            if self.is_running:
                event()
                self._advance()
            elif not self.is_dead:
                self._simulation.after(self._frozen_until - self._simulation.now, run)

        self._simulation.after(delay_s, run)

    def _advance_after(self, delay_s: float) -> None:
        self.after(delay_s, lambda: None)

    def _repeat_until(self, is_ready: Callable[[], bool], turn: int) -> None:
        if is_ready():
            self._begin_training()
            return
        if not self.membership.has_joined and turn % 5 == 0:
            self._contact_seeds()
        self.after(0.2, lambda: self._repeat_until(is_ready, turn + 1))

    def _contact_seeds(self) -> None:
        simulation = self._simulation
        seeds = [simulation.peers[peer_id] for peer_id, until in simulation.seeds.items() if until > simulation.now]
        unknown = [seed for seed in seeds if seed is not self and not self.membership.record_of(seed.peer_id)]
        if reachable := [seed for seed in unknown if not seed.is_dead and simulation.is_linked(self, seed)]:
            self.membership.sync_with(simulation.rng.choice(reachable).peer_id)

    def _discover(self, pause_s: float = 1.0) -> None:
        """Imitates `Discovery.run`."""
        if self.membership.is_seed:
            self._simulation.seeds[self.peer_id] = self._simulation.now + _SEED_TTL_S
            self._contact_seeds()
        self.after(pause_s, lambda: self._discover(min(3 * pause_s, _SEED_TTL_S / 3)))

    def _advance(self) -> None:
        simulation, membership = self._simulation, self.membership
        self._begin_round_if_due()
        next_at = self.protocol.advance()
        for peer_id, packet in membership.outbox:
            simulation.send(self, peer_id, packet)
        membership.outbox.clear()
        if self.allreduce is not None and {*membership.disconnects} & {*self.allreduce.group.members}:
            self.end_allreduce_after(0.0, self.allreduce, None)
        membership.disconnects.clear()
        if next_at < self._timer_at:
            self._timer_at = next_at
            self.after(max(0.0, next_at - simulation.now) + 1e-6, lambda: self._on_timer(next_at))
        if membership.is_replaced:
            self.die()
        elif self.allreduce is None and self._round is not None:
            self._advance_round(self._round)
        elif self.allreduce is None and self._final is not None and self.outcome is None:
            self._advance_final_average(self._final)

    def _on_timer(self, set_for: float) -> None:
        if self._timer_at == set_for:
            self._timer_at = math.inf

    def end_allreduce_after(self, delay_s: float, part: AllReducePart, mean: Model | None) -> None:
        def end() -> None:
            if self.allreduce is part:
                self.allreduce = None
                part.on_end(mean)

        self.after(delay_s, end)

    # ---- rounds ------------------------------------------------------------------------------------------------------

    def _begin_training(self) -> None:
        self.is_training = True
        self._next_round = self.membership.own.from_round
        self._schedule_round()

    def _schedule_round(self) -> None:
        self._due_at = self._simulation.now + self._interval_s
        self._advance_after(self._interval_s)

    def _begin_round_if_due(self) -> None:
        """A round is also due if another peer has begun it."""
        is_called = self.membership.progress.latest_round >= self._next_round
        if not self.is_training or self._round is not None or not (is_called or self._simulation.now >= self._due_at):
            return

        self._schedule_round()
        latest = self.membership.progress.latest_round
        number = self._next_round if latest <= self._next_round + 1 else latest  # groups may be one round apart
        wait_s = max(_MIN_WAIT_S, self._interval_s)
        self._round = Round(number=number, wait_s=wait_s, plan=_PLAN)
        self.protocol.rounds.begin(self._round)

        if standing := self.protocol.rounds.header(1.0):
            header, group = standing
            for member in group.members:
                if member != self.peer_id:
                    self._simulation.send_header(self, member, header)

    def _advance_round(self, round: Round) -> None:
        def on_end(mean: Model | None) -> None:
            if mean is not None:
                rounds.keep_group()
            self._end_round(round, "failed" if mean is None else "averaged", indices, rounds.absent)

        rounds = self.protocol.rounds
        try:
            group = rounds.group()
        except RoundAborted as aborted:
            self._end_round(round, aborted.outcome, (self.index,), aborted.causes)
            return

        if group is not None:
            indices = tuple(sorted(self._simulation.peers[peer_id].index for peer_id in group.members))
            part = AllReducePart(group, self.model, 1.0, on_end)
            self._simulation.join_allreduce(self, part)
            self._report_stall(part, _STALL_POLL_S)

    def _report_stall(self, part: AllReducePart, stalled_s: float) -> None:
        """Tells the protocol a few times a second that an all-reduce has not ended."""

        def check() -> None:
            if self.allreduce is part:
                self.protocol.rounds.on_stall(stalled_s, part.group.members)
                self._report_stall(part, stalled_s + _STALL_POLL_S)

        self.after(_STALL_POLL_S, check)

    def _end_round(self, round: Round, outcome: Outcome, group: tuple[int, ...], causes: Causes) -> None:
        self.protocol.rounds.end()
        self._round = None
        self._next_round = round.number + 1
        self.rounds.append(EndedRound(self._simulation.now, round.number, outcome, group, causes))
        self._advance_after(0.0)  # the next one may be due already

    # ---- the final average -------------------------------------------------------------------------------------------

    def _begin_final_average(self) -> None:
        self._mean = self.model
        wait_s = self._simulation.config.swarm.final_s
        model = PartialMean(0, 1, 0, self.protocol.membership.own.generation, self.worth)
        self._final = self.protocol.begin_final_average(model, wait_s=wait_s, transfer_s=ALLREDUCE_TIMEOUT_S)

    def _advance_final_average(self, final: FinalAverage) -> None:
        def on_end(mean: Model | None) -> None:
            self._mean = mean or self._mean
            final.end_step(() if mean else (Cause(Code.LOST),))

        if final.result is not None:
            self.outcome = final.result
            self.vanished = self.membership.vanished
            self.model = self._mean if final.result.outcome in OUTCOMES_WITH_MEAN else self.model
            self.after(self._simulation.rng.uniform(0.0, 2.0), self.die)
        elif final.step is not None:
            weight = final.step.weight_of(self.peer_id)
            self._simulation.join_allreduce(self, AllReducePart(final.step.group, self._mean, weight, on_end))
