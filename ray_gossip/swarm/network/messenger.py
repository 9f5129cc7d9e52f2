"""Runs this peer's state machines in the event loop, and carries their packets.

A packet takes an idle direct connection if there is one, which costs a twentieth of a call through libp2p. When
machines are overloaded, calls take long, and repeating them would add to the load. So a question is dropped while an
earlier call to the same peer is under way, and the protocol slows down with the measured latency.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn, TypeVar

from hivemind.p2p import P2PDaemonError, P2PHandlerError, PeerID
from hivemind.proto.averaging_pb2 import JoinRequest
from hivemind.utils.multiaddr import Multiaddr

from ray_gossip.swarm.network.connections import ConnectionPool
from ray_gossip.swarm.protocol.messages import (
    MalformedMessageError,
    Message,
    Note,
    Packet,
    Ping,
    Proposal,
    Stage,
    is_question,
    packet_from_wire,
    packet_to_wire,
)
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

Result = TypeVar("Result")

GONE = (P2PDaemonError, P2PHandlerError, ConnectionError)
ANSWER_S = 5.0  # a live peer answers a non-blocking call within this time, even on busy cores
_REPEAT_S = 1.0  # between two requests for a sync
_REFUSAL_S = 0.25  # a machine that refuses a connection does so within one round trip
_MAX_DIALED = 10_000
_MAX_CPU_WAIT_S = 0.5


class Messenger:
    """The host of a `PeerProtocol`. Call `advance` after any change to the protocol.

    Args:
        on_change: called after the protocol has advanced.
        on_note: gets the sender and the payload of each note.
        on_error: gets an exception of the protocol, which the event loop or hivemind would only log.
    """

    def __init__(
        self,
        protocol: PeerProtocol,
        connections: ConnectionPool,
        *,
        on_change: Callable[[], None],
        on_note: Callable[[str, bytes], None],
        on_error: Callable[[Exception], NoReturn],
    ) -> None:
        self._protocol = protocol
        self._p2p = connections.p2p
        self._connections = connections
        self._poller = connections.poller
        self._lock = protocol.membership.lock
        self._on_change = on_change
        self._on_note = on_note
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._waiters: list[asyncio.Future[None]] = []
        self._calls: dict[str, dict[asyncio.Task[None], Packet]] = {}  # by peer id, with what each carries
        self._next_proposals: dict[tuple[str, Stage], Packet] = {}  # that wait for a call to end
        self._dialed: set[str] = set()  # peers whose addresses the daemon has

    def receive(self, sender: str, wire: bytes) -> None:
        """Handles a packet. One that is malformed is dropped, like one that is lost."""
        try:
            packet = packet_from_wire(wire)
            with self._lock:
                self._protocol.receive(sender, packet)
        except MalformedMessageError as error:
            logger.debug("ignoring a malformed message: %s", error)
            return
        except Exception as error:
            self._on_error(error)
        if isinstance(packet.message, Note):
            self._on_note(sender, packet.message.payload)
        self.advance()

    def on_connection_lost(self, peer_id: str) -> None:
        """Handles the end of a direct connection. The peer may have died, so the next call dials it anew."""
        self._dialed.discard(peer_id)
        with self._lock:
            self._protocol.on_connection_lost(peer_id)
        self.advance()

    def advance_soon(self, *, only_if_needed: bool = False) -> None:
        """Has the event loop call `advance`. Safe in any thread."""
        membership, rounds = self._protocol.membership, self._protocol.rounds
        if not only_if_needed or rounds.needs_packets or membership.outbox or membership.news_due_at < self._timer_at:
            self._loop.call_soon_threadsafe(self.advance)

    def advance(self) -> None:
        """Lets the protocol do what is due, sends its packets, and wakes those that wait for it."""
        membership = self._protocol.membership
        try:
            with self._lock:
                next_at = self._protocol.advance()
                outbox, membership.outbox = membership.outbox, []
                self._on_change()
        except Exception as error:
            self._on_error(error)
        while membership.disconnects:
            self._connections.disconnect(membership.disconnects.pop())
        for peer_id, packet in outbox:
            self._send(peer_id, packet)
        if next_at < self._timer_at:  # a timer that fires too early does no harm
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = next_at
            self._timer = self._loop.call_later(max(0.0, next_at - time.monotonic()) + 0.001, self._on_timer)
        self._wake_waiters()

    def _send(self, peer_id: str, packet: Packet) -> None:
        """A peer that returns to a large group answers hundreds of packets at once, which would choke a slow link."""
        wire, message = packet_to_wire(packet), packet.message
        if self._poller.send_packet(peer_id, wire):
            return

        under_way = self._calls.get(peer_id, {}).values()
        is_duplicate = any(each.message == message and each.progress == packet.progress for each in under_way)
        # A ping through a third member is rare, and the only sign of a broken link.
        own_id = self._protocol.membership.own.peer_id
        is_relayed = isinstance(message, Ping) and (message.origin, message.target) != (own_id, peer_id)
        if is_duplicate or (is_question(packet) and under_way and not is_relayed):
            return
        if isinstance(message, Proposal) and any(_is_proposal_for(each.message, message.stage) for each in under_way):
            self._next_proposals[peer_id, message.stage] = packet  # it says all that an earlier one does
            return

        call = self._loop.create_task(self._send_through_daemon(peer_id, wire))
        self._calls.setdefault(peer_id, {})[call] = packet
        call.add_done_callback(partial(self._end_call, peer_id))

    def _end_call(self, peer_id: str, call: asyncio.Task[None]) -> None:
        message = self._calls[peer_id].pop(call).message
        if not self._calls[peer_id]:
            del self._calls[peer_id]
        if isinstance(message, Proposal) and (packet := self._next_proposals.pop((peer_id, message.stage), None)):
            self._send(peer_id, packet)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        while self._waiters:
            if not (waiter := self._waiters.pop()).done():
                waiter.set_result(None)

    async def wait_for(self, condition: Callable[[], Result | None], *, within_s: float = math.inf) -> Result | None:
        """Returns the first true value of `condition`, which depends on the protocol, or None after `within_s`."""
        deadline = time.monotonic() + within_s
        self.advance()
        while not (found := condition()):
            if time.monotonic() >= deadline:
                return None
            self._waiters.append(waiter := self._loop.create_future())
            await (waiter if deadline == math.inf else asyncio.wait([waiter], timeout=deadline - time.monotonic()))
        return found

    async def wait_for_answer(self, asked: Sequence[str], has_answer: Callable[[], bool]) -> None:
        """Waits until one of the peers that were just asked for a sync has answered, or none will.

        Dead ones cost no time. The question is repeated, because it or its answer is dropped while an equal one is
        under way, even if that has already had its effect.
        """

        def is_over() -> bool:
            return has_answer() or not any(self._may_answer(peer_id) for peer_id in asked)

        deadline = time.monotonic() + 2 * ANSWER_S  # for the question, and for its answer
        while not await self.wait_for(is_over, within_s=_REPEAT_S) and time.monotonic() < deadline:
            for peer_id in asked:
                self._protocol.membership.sync_with(peer_id)

    def _may_answer(self, peer_id: str) -> bool:
        return peer_id in self._calls or self.was_reached(peer_id) or peer_id in self._poller.connections

    async def flush(self, *, within_s: float) -> None:
        """Waits until the packets on their way through libp2p have arrived."""
        self.advance()
        if self._calls:
            await asyncio.wait([call for calls in self._calls.values() for call in calls], timeout=within_s)

    def was_reached(self, peer_id: str) -> bool:
        """Returns whether the latest call to a peer has arrived."""
        return peer_id in self._dialed

    async def dial(self, peer_id: str, addresses: Sequence[str] = ()) -> bool:
        """Connects the daemons, at these addresses or those of the peer's record. Returns whether that succeeded.

        Without addresses, or if they refuse, the daemon would search the whole swarm for the peer. After a death,
        many peers would do that each second.
        """
        record = self._protocol.membership.record_of(peer_id)
        addresses = addresses or (record.addresses if record is not None else ())
        if peer_id in self._dialed or not addresses:
            return True
        try:
            target, multiaddrs = PeerID.from_base58(peer_id), [*map(Multiaddr, addresses)]
            # A peer behind a firewall may have connected to this one.
            if await do_all_refuse(addresses) and all(each.peer_id != target for each in await self._p2p.list_peers()):
                self._protocol.membership.record_exit(peer_id)
                return False
            await asyncio.wait_for(self._p2p._client.connect(target, multiaddrs), ANSWER_S)
        except (*GONE, OSError, asyncio.TimeoutError, ValueError, LookupError) as error:  # the address may be bad
            logger.info("could not dial %s: %r", peer_id, error)
            return False
        if len(self._dialed) == _MAX_DIALED:
            self._dialed.clear()
        self._dialed.add(peer_id)
        return True

    def _on_timer(self) -> None:
        # If this process waits for a core, so do the others on its machine. A long pause was rather a suspension.
        self._protocol.membership.record_latency(min(time.monotonic() - self._timer_at, _MAX_CPU_WAIT_S))
        self._timer_at = math.inf
        self.advance()

    async def _send_through_daemon(self, peer_id: str, wire: bytes) -> None:
        started, membership = time.monotonic(), self._protocol.membership
        # A frozen peer answers when it thaws, which says nothing about the network.
        was_away = membership.is_silent(peer_id) or not membership.is_present(peer_id)
        max_latency_s = _MAX_CPU_WAIT_S if was_away else math.inf
        with suppress_and_log(logger, f"reach {peer_id}", *GONE, ValueError, asyncio.TimeoutError):
            if await self.dial(peer_id):
                await self._connections.stub(peer_id).rpc_packet(JoinRequest(gather=wire), timeout=ANSWER_S)
                self._dialed.add(peer_id)
                membership.record_latency(min(time.monotonic() - started, max_latency_s))
                return
        if time.monotonic() - started >= ANSWER_S:  # it may be only busy
            return
        self._dialed.discard(peer_id)
        with self._lock:
            self._protocol.on_unreachable(peer_id)
        self.advance()


def _is_proposal_for(message: Message, stage: Stage) -> bool:
    return isinstance(message, Proposal) and message.stage == stage


async def do_all_refuse(addresses: Sequence[str]) -> bool:
    """Returns whether each of these multiaddrs refuses a TCP connection, as when its process has ended."""
    for address in addresses:
        match address.split("/"):
            case ["", "ip4" | "ip6", host, "tcp", port]:
                try:
                    _, writer = await asyncio.wait_for(asyncio.open_connection(host, int(port)), _REFUSAL_S)
                    writer.close()
                except ConnectionRefusedError:
                    continue
                except (OSError, asyncio.TimeoutError):
                    pass  # the daemon may find a way
        return False
    return True
