"""Runs the real state machines of `swarm/protocol/` and `swarm/pacing/` on a simulated network and clock.

The network delays, reorders and loses packets, and can be partitioned. Peers die, freeze, stall and join. They plan,
vote, wait and listen as real peers do. On limited links, all-reduces and downloads have their real sizes and deadlines,
and share the links (`transfers.py`). Only the training loop, the transfers and the DHT's list of seeds are imitated.
The same seed gives the same run.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from ray_gossip.config import Config
from ray_gossip.config.gossip import WorkShare
from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice, Outcome
from ray_gossip.swarm.codec.planning import (
    COMMON,
    Reference,
    RoundPlanner,
    agree_on_plan,
    axis_of_round,
    weigh_by_age,
)
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_memory import count_references
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout
from ray_gossip.swarm.network.listening import Listener, TrainerTimes
from ray_gossip.swarm.pacing.equal_steps import GAVE_UP
from ray_gossip.swarm.pacing.host import Wait, Work
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.pacing.round_timing import busy_after_s
from ray_gossip.swarm.protocol.catching_up import CHEAP_BUDGET, find_holders
from ray_gossip.swarm.protocol.final_average import (
    DIFFERENCE_BITS,
    OUTCOMES_WITH_MEAN,
    FinalAverage,
    FinalOutcome,
    WantedReference,
)
from ray_gossip.swarm.protocol.group_formation import NOBODY, NOT_KNOWN_YET, Group, Missing
from ray_gossip.swarm.protocol.members import NO_VERSION, Member, MembershipView, ModelAge, ReferenceVersion
from ray_gossip.swarm.protocol.messages import (
    NO_REFERENCE,
    AnswerInfo,
    AnswersRequest,
    Header,
    Note,
    Packet,
    RoundPlan,
    header_from_wire,
    header_to_wire,
    packet_from_wire,
    packet_to_wire,
)
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted

from .simulated_catching_up import POLL_S, Content, Offer, SimulatedCatchUp
from .transfers import Transfer, Transfers

ALLREDUCE_S = 0.05  # however little it sends
ALLREDUCE_TIMEOUT_S = 5.0  # on unlimited links
MODEL_BYTES_PER_PARAMETER = 12  # the weights and Adam's two moments
COMPACT_BYTES_PER_PARAMETER = 6  # a reference and the second moment in bfloat16
_STALL_POLL_S = 0.25
OVERHEAD_BYTES = 73  # of each packet: TCP, IP and the channel's header and tag
_SEED_TTL_S = 120.0
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


@dataclass(frozen=True, kw_only=True)
class Links:
    """The quality of the network."""

    delay_s: tuple[float, float] = (0.001, 0.02)  # of each packet, drawn uniformly
    bytes_per_s: Callable[[int], float] = lambda index: math.inf  # of a peer's uplink, and of its downlink
    time_lapse: float = 1.0  # see `Transfers`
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
    plan: RoundPlan | None = None  # of the mean, if the group has formed
    allreduce_s: float = 0.0
    budget_s: float = 0.0  # how long the peer wanted an all-reduce to take
    local_step: int = 0  # at which it began
    delay: int = 0
    has_waited: bool = False  # by the swarm's vote, which then sets the bits


class AllReducePart(NamedTuple):
    """One member's part in an all-reduce."""

    group: Group
    model: Model
    weight: float
    on_end: Callable[[Model | None], None]
    num_bytes: int = 0  # of its message
    kind: str = "round"  # or "final average", which has another deadline


class _Request(NamedTuple):
    """What the trainer remembers of its round."""

    round: Round
    sent: float
    budget_s: float
    reference_ids: tuple[int, ...]


class Simulation:
    """A swarm, its network and its clock."""

    def __init__(
        self, config: Config, *, seed: int = 0, links: Links | None = None, num_parameters: int = 11_173_962
    ) -> None:
        self.config = config
        self.layout = BlockLayout(num_parameters, num_parameters, config.gossip.fragments)
        self.links = links or Links()
        self.share: WorkShare = "shared"  # of the initial peers and their replacements
        # The loop of each peer. It yields the seconds that it computes, or a `Wait` that `wake` may end sooner.
        self.script: Callable[[SimulatedPeer], Iterator[float | Wait]] = _train_forever
        self.peer_class = SimulatedPeer
        self.rng = random.Random(seed)
        self.now = 0.0
        self.peers: dict[str, SimulatedPeer] = {}  # by peer id, including the dead
        self.seeds: dict[str, float] = {}  # the peers that are in the DHT, and until when
        self._cut_off: Collection[int] = ()
        self.broken_links: set[frozenset[int]] = set()  # running transfers notice a change at `transfers.update`
        self.num_packets = self.num_bytes = self.num_headers = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self.transfers = Transfers(
            self, bytes_per_s=lambda index: self.links.bytes_per_s(index), time_lapse=self.links.time_lapse
        )

    @property
    def cut_off(self) -> Collection[int]:
        """The peer indices on the other side of a partition."""
        return self._cut_off

    @cut_off.setter
    def cut_off(self, indices: Collection[int]) -> None:
        self._cut_off = indices
        self.transfers.update()

    def is_limited(self, peer: SimulatedPeer) -> bool:
        return self.links.bytes_per_s(peer.index) < math.inf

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

    def start(
        self, step_s: Callable[[int], float] = lambda index: 1.0, *, within_s: float = 1.0
    ) -> list[SimulatedPeer]:
        """Starts the initial peers at random times, and runs until all of them train."""
        peers = [self.peer_class(self, index, step_s(index)) for index in range(self.config.swarm.num_peers)]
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
        is_same_side = (one.index in self._cut_off) == (other.index in self._cut_off)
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
            receiver.after(delay_s, lambda: receiver.receive(sender.peer_id, packet))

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

        def end_unless_started() -> None:
            if peer.allreduce_transfer is None:
                peer.end_allreduce(part, None)

        peer.allreduce = part
        peer.watch_allreduce(part)
        members = [self.peers[peer_id] for peer_id in part.group.members]
        is_limited = any(map(self.is_limited, members))
        peer.after(peer.allreduce_silent_s(part) if is_limited else ALLREDUCE_TIMEOUT_S, end_unless_started)

        parts = [each.allreduce for each in members if each.allreduce and each.allreduce.group.id == part.group.id]
        if len(parts) < len(members):
            return
        if is_limited:
            self._start_allreduce_transfer(members, parts)
        elif all(each.is_running and self.is_linked(each, peer) for each in members):
            self._deliver_mean(members, parts)

    def _start_allreduce_transfer(self, members: list[SimulatedPeer], parts: list[AllReducePart]) -> None:
        def on_end(transfer: Transfer) -> None:
            if transfer.is_complete:
                for member in members:
                    member.allreduce_timeout.record(self.now - began_at + ALLREDUCE_S, part.num_bytes)
                self._deliver_mean(members, parts)
                return

            quitters = [member for member in members if member.allreduce_transfer is not transfer]
            for member, own in zip(members, parts, strict=True):
                if transfer.ending == "silent":
                    member.allreduce_timeout.reset()
                # Across a partition, a member does not hear that another one has given up.
                is_told = not quitters or any(self.is_linked(member, each) for each in quitters)
                member.end_allreduce_after(self.rng.uniform(*self.links.delay_s) if is_told else silent_s, own, None)

        part, began_at = parts[0], self.now
        sent_bytes = 2 * part.num_bytes * (len(members) - 1) / len(members)
        silent_s = min(member.allreduce_silent_s(part) for member in members)
        transfer = self.transfers.allreduce(
            members,
            num_bytes=sent_bytes,
            on_end=on_end,
            silent_s=silent_s,
            label=part.kind,
        )
        for member in members:
            member.allreduce_transfer = transfer

    def _deliver_mean(self, members: list[SimulatedPeer], parts: list[AllReducePart]) -> None:
        value = sum(each.weight * each.model.value for each in parts) / sum(each.weight for each in parts)
        mean = Model(value, frozenset().union(*(each.model.sources for each in parts if each.weight)))
        is_broken = self.rng.random() < self.links.broken_allreduces
        for member, own in zip(members, parts, strict=True):
            result = None if is_broken and self.rng.random() < 0.5 else mean
            member.end_allreduce_after(ALLREDUCE_S + self.rng.uniform(*self.links.delay_s), own, result)


def _train_forever(peer: SimulatedPeer) -> Iterator[float | Wait]:
    while peer.is_training:
        yield peer.next_step_s()
        if peer.is_training:
            yield from peer.after_step()


class SimulatedPeer:
    """Takes local steps of `step_s`, and hosts the pacer and the protocol as the engine and the network process do."""

    def __init__(self, simulation: Simulation, index: int, step_s: float = 1.0, *, incarnation: int = 0) -> None:
        self._simulation = simulation
        self._gossip = simulation.config.gossip
        rng = simulation.rng
        self.index = index
        self.step_s = step_s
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
        self._frozen_until = self._stall_s = 0.0
        self._timer_at = math.inf
        self.local_step = 0
        self._active_at = self._step_began_at = 0.0
        layout = simulation.layout
        self._planner = RoundPlanner(self._gossip, num_stripes=layout.num_stripes, num_parameters=layout.size)
        self._listener = Listener(self._gossip, layout, max(2**26, 12 * layout.size))
        self._round: Round | None = None  # in the network process
        self._request: _Request | None = None  # the trainer's round, until the trainer has applied it
        self._result: RoundResult | None = None  # of that round
        self._means: dict[int, float] = {}  # by round, until the trainer has applied them
        self._fetched: dict[int, float] = {}  # the same by the id of the reference that each leads to
        self._missed_axis: int | None = None
        self._missed_age = 0
        self._digest, self._final_reference = "", NO_VERSION
        self._is_updating_reference = False
        self.weight = 0.0  # a model of one number for the rounds, to which each local step adds 1
        self._reference_values: dict[int, float] = {}  # by axis
        self.reference_log: list[tuple[int, float]] = []  # each id and value that a reference has had
        self.listened: list[RoundResult] = []
        self.allreduce: AllReducePart | None = None
        self.allreduce_transfer: Transfer | None = None  # on limited links, once all members have begun
        self.allreduce_timeout = AdaptiveTimeout(self._gossip.allreduce_s)
        self.downloads: list[Transfer] = []
        self.averaged_at_s = -math.inf  # when it last got the mean of a round with others
        self.num_lost_references = 0  # that it shared with all members of a group but one
        self._has_one_outsider = False  # in the trainer's round
        self.error = ""  # with which its process has ended
        self.rounds: list[EndedRound] = []
        self.age = ModelAge()
        self._final: FinalAverage | None = None
        self._mean = self.model
        self.outcome: FinalOutcome | None = None  # of the final average
        self.vanished: list[Member] = []  # at that time

        # For the pacer; see `Host`.
        self.notices: list[Notice] = []
        self.notifier = Notifier(self.notices.append)
        self.awaits_groupmates = self.has_listened = self.is_leaving = self._is_listening_stopped = False
        self.sent_at_s: float | None = None
        self.num_long_pauses = 0
        self.num_collectives: int | None = None
        self.is_device_blocked: Callable[[], bool] = lambda: False
        self.pacer = Pacer(self._gossip, self, self._planner)
        self.catch_up = SimulatedCatchUp(simulation, self)
        self._turn = 0  # of the loop, so that only one event resumes it
        self._is_waiting = False

    def _new_protocol(self) -> None:
        simulation = self._simulation
        self.protocol = PeerProtocol(
            self._record._replace(version=10**12 + int(1000 * simulation.now)),
            simulation.config,
            num_initial_peers=simulation.config.swarm.num_peers,
            clock=lambda: simulation.now,
            rng=simulation.rng,
            busy_s=self._busy_s,
        )
        self.membership = self.protocol.membership

    # ---- what a test does to a peer -------------------------------------------------------------------------------

    def start(self) -> None:
        """Joins as an initial peer, and trains once it knows all others."""
        self.refuses_connections = False
        self.pacer.set_share(self._simulation.share, is_starting=True)
        self.membership.join(began_as="0" * 16)
        self.after(0.0, self._contact_seeds)
        self.after(0.1 if self._simulation.seeds else 0.0, self._discover)
        self._repeat_until(lambda: len(self.membership.view.members) >= self._simulation.config.swarm.num_peers, 0)

    def join(self) -> None:
        """Joins the running swarm. On a limited link, it first downloads a model."""

        def enter() -> bool:
            if not self.membership.view.present:
                return False
            self.membership.join(from_round=self.membership.progress.latest_round + 2)
            self._discover()
            return True

        self.refuses_connections = False
        self.pacer.set_share(self._simulation.share if self._record.incarnation else "open")
        if self._simulation.is_limited(self):
            self.catch_up.run(self._download_first_model(lambda: self._repeat_until(enter, 0)))
        else:
            self.after(0.0, lambda: self._repeat_until(enter, 0))

    def die(self, *, with_machine: bool = False) -> None:
        """Ends the peer. If its machine lives on, that refuses connections."""
        self.is_dead = True
        self.refuses_connections = not with_machine
        self._simulation.transfers.update()

    def fail(self, error: str) -> None:
        """Ends the peer as a `SwarmError` does."""
        self.error = error
        self.die()

    def freeze(self, seconds: float) -> None:
        """Suspends all its processes. Packets wait for it."""
        self._frozen_until = self._simulation.now + seconds
        self._simulation.transfers.update()
        self._simulation.after(seconds, self._simulation.transfers.update)

    def stall(self, seconds: float) -> None:
        """Makes its next local step longer."""
        self._stall_s = seconds

    def finish(self) -> None:
        """Stops training, and runs the final average after the round in flight."""
        self.is_training = self.awaits_groupmates = False
        if self._round is not None:
            self.after(0.1, self.finish)
        else:
            self.after(0.0, self._begin_final_average)

    def finish_with_trained_model(self) -> None:
        """Like `finish`, but the final average gets the result of the rounds and its age, not a drawn model."""
        self.model = Model(self.weight, frozenset({self.index}))
        self.age = self.pacer.lag.final_age(
            self.local_step,
            usual_step_s=self.pacer.timer.usual_step_s,
            has_shared_work=self._simulation.share == "shared",
            is_guest=False,
        )
        if self._planner.num_axes == 1 and (reference := self._planner.complete_reference(0)):
            self._final_reference = ReferenceVersion(reference.round, reference.id)
        self.finish()

    def restart_network_process(self) -> None:
        """Replaces the network process during the final average. The new one knows only the members."""
        if self._final is not None and self.outcome is None:
            known = self.membership.view.members
            self._leave_allreduce()
            self._new_protocol()
            self.membership.join(known=known, is_done=True)
            self._begin_final_average()
            self.after(0.0, lambda: None)

    # ---- downloads ------------------------------------------------------------------------------------------------

    def offer_reference(self, receiver: SimulatedPeer, axis: int) -> Offer | None:
        """Imitates `Donor.offer`."""
        reference, log = self._planner.complete_reference(axis), self.catch_up.answers
        if reference is None:
            return None
        log.keep_for(receiver.peer_id, axis)
        if log.answers_since(axis, reference.id) is None:
            log.restart(axis, reference.id)
        return Offer(self._reference_values.get(axis, 0.0), reference.age, reference.id, reference.round)

    def offer_model(self, receiver: SimulatedPeer) -> Offer:
        """Imitates `ReferenceSharing.share`."""
        planner, own = self._planner, Offer(self.weight, self.pacer.lag.age(self.local_step))
        if not planner.num_axes or planner.can_rebuild_cheaply(0):
            return own
        if not self.catch_up.receivers and (len(self.view.training) <= 1 or planner.was_alone(0)):
            planner.references[0] = Reference(self._simulation.rng.getrandbits(32), age=own.age)
            self._set_reference(0, self.weight)
        return self.offer_reference(receiver, 0) or own

    def store_fetched_answer(self, axis: int, answer: AnswerInfo, mean: float) -> None:
        self._fetched[answer.plan.reference_id] = mean
        self._listener.record_fetched_answer(axis, answer)

    async def _download_first_model(self, enter: Callable[[], None]) -> None:
        """Imitates `SwarmJoiner.join_running_swarm`, whose deadline counts only the time without a download."""
        simulation, waited_s = self._simulation, 0.0
        while waited_s < simulation.config.swarm.start_s:
            groupmates = self.protocol.rounds.predict_groupmates()
            members = sorted(self.view.present, key=lambda each: (each.is_sitting_out, each not in groupmates))
            donor = next(filter(self.catch_up.reaches, (simulation.peers[each.peer_id] for each in members)), None)
            if donor is not None and await self._take_first_model(donor):
                for member in self.view.present:  # the swarm is at a later round by now
                    self.membership.sync_with(member.peer_id)
                self.after(0.2, enter)
                return
            self._contact_seeds()
            await self.catch_up.sleep(0.2)
            waited_s += 0.2
        self.fail("no peer sent its model within swarm.start_s")

    async def _take_first_model(self, donor: SimulatedPeer) -> bool:
        catch_up, offer, donors = self.catch_up, donor.offer_model(self), [donor]
        if is_reference := offer.reference_id != NO_REFERENCE:
            others = [self._simulation.peers[each] for each in donor.catch_up.answers.latest_members(0)]
            donors += [
                each
                for each in others
                if each is not donor and catch_up.reaches(each) and each.offer_reference(self, 0)
            ]
        size = COMPACT_BYTES_PER_PARAMETER if is_reference else MODEL_BYTES_PER_PARAMETER
        if not await catch_up.download(donors, size * self._simulation.layout.size, "model"):
            return False

        self.weight = offer.value
        if is_reference:
            self._planner.references[0] = Reference(offer.reference_id, round=offer.round, age=offer.age)
            self._set_reference(0, offer.value)
            catch_up.start(catch_up.rules.after_download(0, offer.reference_id, [each.peer_id for each in donors]))
            while not catch_up.is_current:
                await catch_up.sleep(POLL_S)
            self._move_references()
            self.weight = self._reference_values[0]

        self.local_step = max(each.local_step for each in donors)
        self.pacer.lag.set_age(offer.age, self.local_step)
        if self._missed_axis is not None:
            self.pacer.lag.record_taken_reference(self._missed_age, self.local_step)
        self.pacer.lag.is_downloaded = True
        return True

    # ---- the network process --------------------------------------------------------------------------------------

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

    def receive(self, sender: str, packet: Packet) -> None:
        self.protocol.receive(sender, packet)
        if packet.message == Note(GAVE_UP):
            self.membership.update(is_paused=True)
            self.num_long_pauses += 1
        elif isinstance(packet.message, Note):
            self.pacer.equal_steps.on_note(sender, packet.message.payload)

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
        self._send_request_if_written()
        next_at = min(self._listen_if_due(), self.protocol.advance())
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
        self.after(delay_s, lambda: self.end_allreduce(part, mean))

    def end_allreduce(self, part: AllReducePart, mean: Model | None) -> None:
        if self.allreduce is part:
            self._leave_allreduce()
            if mean is not None and len(part.group.members) > 1 and self._final is None:
                self.averaged_at_s = self._simulation.now
            part.on_end(mean)

    def watch_allreduce(self, part: AllReducePart, stalled_s: float = 0.0) -> None:
        """Tells the protocol for how long a round's all-reduce has stood still."""

        def check() -> None:
            if self.allreduce is not part or self.is_dead:
                return
            is_stalled = self.allreduce_transfer is None or not self.allreduce_transfer.is_advancing
            if is_stalled and self.is_running:
                self.protocol.rounds.on_stall(stalled_s + _STALL_POLL_S, part.group.members)
                self._advance()
            self.watch_allreduce(part, stalled_s + _STALL_POLL_S if is_stalled else 0.0)

        if part.kind == "round":
            self._simulation.after(_STALL_POLL_S, check)

    def _leave_allreduce(self) -> None:
        if self.allreduce_transfer is not None:
            self._simulation.transfers.cancel(self.allreduce_transfer)
        self.allreduce = self.allreduce_transfer = None

    def allreduce_silent_s(self, part: AllReducePart) -> float:
        """Returns how long an all-reduce may go without progress."""
        if part.kind == "final average":
            return self._gossip.allreduce_s
        return self.allreduce_timeout.timeout_s(part.num_bytes)

    def _send_request_if_written(self) -> None:
        if self._request is None or self.sent_at_s != math.inf or self._round is not None or self.is_device_blocked():
            return
        self.sent_at_s = self._simulation.now
        if self.has_listened:
            self._result = RoundResult(round=self._request.round.number, outcome="alone", is_overtaken=True)
            self.wake()
        else:
            self.membership.record_progress(local_step=self.pacer.round.local_step)
            self._run_round(self._request.round)

    def _listen_if_due(self) -> float:
        """Returns when to call it again."""
        if self._round is not None or not self.is_training or self.own.is_awaited or self._is_listening_stopped:
            return math.inf
        now, step_s = self._simulation.now, self.pacer.timer.usual_step_s
        trainer = TrainerTimes(now - self._active_at, step_s, step_s, is_between_steps=False)
        choice = self._listener.choose_round(self.protocol.rounds.calls, trainer)
        if not isinstance(choice, Round):
            return now + choice
        self.has_listened = True
        self._run_round(choice)
        return math.inf

    def _run_round(self, round: Round) -> None:
        self._round = round
        self._round_began_at = self._simulation.now
        if round.plan.is_lasting:
            previous_id = self.catch_up.answers.previous_id(round.plan.reference_id)
            round.plan = self.catch_up.rules.describe(round.plan._replace(previous_id=previous_id))
        self.protocol.rounds.begin(round)
        if standing := self.protocol.rounds.header(1.0):
            header, group = standing
            for member in group.members:
                if member != self.peer_id:
                    self._simulation.send_header(self, member, header)

    def _advance_round(self, round: Round) -> None:
        def on_end(mean: Model | None) -> None:
            if mean is not None:
                rounds.keep_group()
                self._means[round.number] = mean.value
                result.is_behind = group.plans[self.peer_id].is_behind and not round.plan.is_listening
                self._log_answer(round, group, result, mean.value)
            result.outcome, result.causes = "failed" if mean is None else "averaged", left_out + rounds.absent
            result.matchmaking_s = began_at - self._round_began_at
            result.allreduce_s = simulation.now - began_at
            self._end_round(round, result)

        simulation, rounds, began_at = self._simulation, self.protocol.rounds, self._simulation.now
        result = RoundResult(round=round.number, outcome="alone", group=(self.index,))
        try:
            if (formed := rounds.group()) is None:
                return
            group = weigh_by_age(find_holders(formed))
            result.plan, misfit = agree_on_plan(group, simulation.layout.num_stripes)
            left_out = rounds.leave_out_other_references(formed, group)
        except RoundAborted as aborted:
            result.outcome, result.causes = aborted.outcome, aborted.causes
            self._end_round(round, result)
            return

        if misfit:
            # By the rules, outdated models cannot outvote a current one, and a new grid builds new references.
            plans = group.plans.values()
            num_sharing = sum(plan.reference_id == round.plan.reference_id and not plan.is_behind for plan in plans)
            is_costly = round.plan.bits < 32 and round.plan.bit_budget < CHEAP_BUDGET
            has_new_grid = round.plan.has_new_grid or 2 * sum(plan.has_new_grid for plan in plans) > len(plans)
            self._has_one_outsider = is_costly and not has_new_grid and 2 <= num_sharing == len(group.members) - 1
            result.causes = (Cause(misfit),)
            self._end_round(round, result)
        elif result.plan.is_listening:
            rounds.keep_group()
            self._end_round(round, result)
        else:
            result.group = tuple(sorted(simulation.peers[peer_id].index for peer_id in group.members))
            if self._gossip.is_quantized:
                result.fragment_share = result.plan.share
            counts = not round.plan.is_listening and not group.plans[self.peer_id].is_behind
            sent = Model(self._request.sent if self._request else 0.0, frozenset())
            num_bytes = simulation.layout.message_bytes(result.plan)
            simulation.join_allreduce(self, AllReducePart(group, sent, float(counts), on_end, num_bytes))

    def _end_round(self, round: Round, result: RoundResult) -> None:
        self.protocol.rounds.end()
        self._round = None
        self.wake()
        if round.plan.is_listening:
            self.listened.append(result)
            self._listener.record_missed_round(result)
            self._catch_up_if_behind(round)
            self.after(0.0, lambda: None)  # it may be called to the next round already
            return

        assert self._request is not None
        result.is_early, result.num_axes = round.is_early, round.num_axes
        self._result, self._ended_at = result, self._simulation.now
        self._listener.record_own_round(self._request.reference_ids, result)
        self._catch_up_if_behind(round)

    def _log_answer(self, round: Round, group: Group, result: RoundResult, mean: float) -> None:
        if result.plan is None or not result.plan.is_lasting or not round.num_axes:
            return
        axis = axis_of_round(self._gossip, round.number, round.num_axes)
        self.catch_up.rules.record_mean(axis, group.members)
        members = [each for each in group.members if each != self.peer_id or not round.plan.is_listening]
        if round.plan.reference_id != NO_REFERENCE:
            answer = AnswerInfo(round.plan.reference_id, round.number, result.plan, result.group)
            content = Content(mean, self._simulation.layout.message_bytes(result.plan))
            self.catch_up.answers.add(axis, answer, content, members=members)

    def _catch_up_if_behind(self, round: Round) -> None:
        if round.holders and len(ids := self._listener.stop()) == round.num_axes and ids:
            axis = axis_of_round(self._gossip, round.number, len(ids))
            self.catch_up.start(self.catch_up.rules.after_round(round.number, axis, round.holders, ids))

    def _begin_final_average(self) -> None:
        self._mean = self.model
        self.catch_up.stop()
        simulation, transfer_s = self._simulation, ALLREDUCE_TIMEOUT_S
        if simulation.is_limited(self):
            transfer_s = self._gossip.allreduce_timeout_s(2 * 4 * simulation.layout.size / simulation.links.time_lapse)
        wait_s = simulation.config.swarm.final_s
        self._final = self.protocol.begin_final_average(
            wait_s=wait_s, transfer_s=transfer_s, age=self.age, digest=self._digest, reference=self._final_reference
        )

    def _advance_final_average(self, final: FinalAverage) -> None:
        def on_end(mean: Model | None) -> None:
            self._mean = mean or self._mean
            final.end_step(() if mean else (Cause(Code.LOST),))

        if final.result is not None:
            self.outcome = final.result
            self.vanished = self.membership.vanished
            self.model = self._mean if final.result.outcome in OUTCOMES_WITH_MEAN else self.model
            self.after(self._simulation.rng.uniform(0.0, 2.0), self.die)
        elif final.wanted is not None and not self._is_updating_reference:
            self._is_updating_reference = True
            self.catch_up.run(self._update_final_reference(final, final.wanted))
        elif final.step is not None:
            weight = final.step.weight_of(self.peer_id)
            bits = {"weights": 32, "differences": DIFFERENCE_BITS, "nothing": 0}[final.step.sends]
            num_bytes = 4 + bits * self._simulation.layout.size // 8
            part = AllReducePart(final.step.group, self._mean, weight, on_end, num_bytes, "final average")
            self._simulation.join_allreduce(self, part)

    async def _update_final_reference(self, final: FinalAverage, wanted: WantedReference) -> None:
        answers = await self.catch_up.list_answers(wanted.holders, AnswersRequest(0, self._final_reference.id))
        has_arrived = answers and await self.catch_up.download_answers(wanted.holders, answers)
        self._final_reference = wanted.version if has_arrived else NO_VERSION
        self._is_updating_reference = False
        final.set_reference(self._final_reference)

    def _busy_s(self, round: int) -> float:
        pause_s = self._simulation.now - self._active_at
        is_busy = self.is_training and pause_s > busy_after_s(self.pacer.timer.usual_step_s or self.step_s)
        will_come = round < self.pacer.timer.next_round or self._listener.can_reach(round)
        return pause_s if is_busy and not will_come else 0.0

    # ---- the training process -------------------------------------------------------------------------------------

    def _begin_training(self) -> None:
        self.is_training = True
        self._active_at = self._step_began_at = self._simulation.now
        planner = self._planner
        planner.num_axes = count_references(self._gossip, len(self.membership.view.present))
        # Initial peers start from the same weights, and a joining peer gets only the common reference.
        axes = [
            *[COMMON] * planner.needs_common_reference,
            *range(planner.num_axes if self.membership.own.began_as else 0),
        ]
        planner.references |= {axis: Reference(0) for axis in axes}
        is_late = not self.own.began_as
        if is_late and self._simulation.share == "fixed" and not self._simulation.is_limited(self):  # it had no donor
            self.local_step = self.membership.progress.max_local_step
        self.pacer.start(self.local_step, first_round=self.own.from_round, is_late=is_late)
        self._loop = self._simulation.script(self)
        self._resume_after(0.0)

    def _resume_after(self, delay_s: float) -> None:
        def resume() -> None:
            if turn == self._turn:
                self._turn += 1
                pause = next(self._loop, None)
                self._is_waiting = isinstance(pause, Wait)
                if pause is not None:
                    self._resume_after(pause.seconds + 1e-6 if isinstance(pause, Wait) else pause)

        turn = self._turn
        self.after(delay_s, resume)

    def wake(self) -> None:
        """Ends the loop's `Wait`, if it is in one."""
        if self._is_waiting:
            self._resume_after(0.0)

    def next_step_s(self) -> float:
        stall_s, self._stall_s = self._stall_s, 0.0
        return self.step_s + stall_s

    def after_step(self) -> Iterator[Wait]:
        self.local_step += 1
        self.weight += 1
        self._active_at = self._simulation.now
        self.pacer.timer.record_step_duration(self._simulation.now - self._step_began_at)
        yield from self._follow(self.pacer.after_step(self.local_step))
        self._step_began_at = self._simulation.now

    def finish_round(self) -> Iterator[Wait]:
        if self._request is not None:
            yield from self._follow(self.pacer.finish_round(self.local_step))
            self._apply_round()
        self.pacer.stop()

    def _follow(self, actions: Iterable[Work | Wait]) -> Iterator[Wait]:
        for action in actions:
            match action:
                case Wait("device"):  # a script wakes its peer when the device goes on
                    yield Wait("device", 0.5)
                case Wait():
                    yield action
                    self._active_at = self._simulation.now
                case Work.BEGIN_ROUND if not self.is_training:
                    return
                case Work.BEGIN_ROUND:
                    self._begin_round()
                case Work.APPLY_ROUND:
                    self._apply_round()
                case Work.APPLY_MISSED_ROUNDS:
                    self._apply_missed_rounds()

    def _begin_round(self) -> None:
        pacer, planner = self.pacer, self._planner
        number = pacer.begin_round(self.local_step).number
        conditions = pacer.describe_round()
        plan = pacer.add_steps_to_plan(planner.choose(number, conditions))
        self._origin = 0.0
        if plan.is_lasting and plan.reference_id != NO_REFERENCE:
            self._origin = self._reference_values.get(axis_of_round(self._gossip, number, planner.num_axes), 0.0)
        round = Round(
            number=number,
            wait_s=pacer.timer.groupmate_wait_s,
            interval_s=pacer.timer.interval_s,
            plan=plan,
            awaits_groupmates=lambda: self.awaits_groupmates,
        )
        self._request = _Request(round, self.weight - self._origin, conditions.within_s, planner.reference_ids)
        self.sent_at_s = math.inf
        self._send_request_if_written()

    def _apply_missed_rounds(self) -> None:
        if self.catch_up.is_current:
            self.catch_up.stop()
        self.has_listened = self.catch_up.task is not None
        self._is_listening_stopped = False
        self._move_references()

        if not self.has_listened:
            if self._missed_axis is not None and self.pacer.lag.is_far_behind(self.local_step):
                self.weight = self._reference_values[self._missed_axis]
                self.pacer.lag.record_taken_reference(self._missed_age, self.local_step)
            self._missed_axis = None

    def _move_references(self) -> None:
        rounds = self._listener.take_missed()
        self.pacer.record_missed_rounds(rounds)
        for missed in rounds:
            if (reference := self._planner.end_missed_round(missed)) is not None:
                mean = self._fetched[reference.id] if missed.result.is_fetched else self._means[missed.result.round]
                before = 0.0 if missed.reference_id == NO_REFERENCE else self._reference_values.get(missed.axis, 0.0)
                self._set_reference(missed.axis, before + mean)
                self._missed_axis, self._missed_age = missed.axis, reference.age
        self._means.clear()
        self._fetched.clear()

    def _apply_round(self) -> None:
        request, result, began_at = self._request, self._result, self.pacer.round.local_step
        assert request is not None
        assert result is not None
        self._request = self._result = self.sent_at_s = None
        if result.is_overtaken:
            self.pacer.end_round(result, self.local_step)
            return
        self.rounds.append(
            EndedRound(
                self._ended_at,
                result.round,
                result.outcome,
                result.group,
                result.causes,
                result.plan,
                result.allreduce_s,
                request.budget_s,
                began_at,
                self.local_step - began_at,
                self.pacer.round.pace.bits > 0,
            )
        )

        mean = self._means.get(result.round, request.sent)
        self.weight += result.alpha(self._gossip) * (mean - request.sent)
        reference, num_axes = self._planner.reference, self._planner.num_axes
        if self._planner.end_round(result):
            self._set_reference(axis_of_round(self._gossip, result.round, self._planner.num_axes), self._origin + mean)

        # A new grid has new groups, which must build their references anyway.
        if self._has_one_outsider and reference is not None and num_axes == self._planner.num_axes:
            self.num_lost_references += all(each is not reference for each in self._planner.references.values())
        self._has_one_outsider = False

        self.pacer.timer.record_round_work(0.0)
        self.pacer.end_round(result, self.local_step)

    def _set_reference(self, axis: int, value: float) -> None:
        self._reference_values[axis] = value
        self.reference_log.append((self._planner.references[axis].id, value))

    # ---- the pacer's `Host` ---------------------------------------------------------------------------------------

    def clock(self) -> float:
        return self._simulation.now

    @property
    def own(self) -> Member:
        return self.membership.own

    @property
    def view(self) -> MembershipView:
        return self.membership.view

    @property
    def called_round(self) -> int:
        return self.membership.progress.latest_round

    def update_record(self, **fields: Any) -> None:
        self.membership.update(**fields)

    def send_note(self, peer_id: str, payload: bytes) -> None:
        self.membership.send(peer_id, Note(payload))

    @property
    def forming_round(self) -> int:
        return -1 if self._round is None else self._round.number

    @property
    def missing(self) -> Missing:
        if self.sent_at_s == math.inf:
            return NOT_KNOWN_YET
        return NOBODY if self._round is None else self.protocol.rounds.missing

    @property
    def is_in_allreduce(self) -> bool:
        return self.allreduce is not None

    def has_round_ended(self) -> bool:
        return self._result is not None

    def stop_listening(self) -> bool:
        self._is_listening_stopped = True
        return self._round is None

    def is_device_behind(self, num_steps: int) -> bool:
        return num_steps == 0 and self.is_device_blocked()

    def cpu_usage(self) -> None:
        return None

    def needs_gain(self) -> bool:
        return False

    def count_collectives(self) -> int | None:
        return self.num_collectives
