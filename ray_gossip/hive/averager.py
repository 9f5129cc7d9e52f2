"""The network side of one peer: it answers other peers, and runs this one's rounds.

Everything about a round except copying parameters happens here, in a thread of the network process: reading the
members, meeting the group, the all-reduce, the sketches. The training process sends one message when a round begins and
finds the result in a future, so that local steps feel nothing of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, AsyncIterator  # noqa: UP035 - hivemind knows an RPC's stream by this one only

from hivemind import DHT
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import P2PContext, P2PDaemonError, PeerID, ServicerBase
from hivemind.proto import averaging_pb2
from hivemind.utils.asyncio import switch_to_uvloop

from ray_gossip.causes import Cause, Code
from ray_gossip.config import GossipConfig
from ray_gossip.errors import SwarmError, one_line
from ray_gossip.gossip.consensus import ConsensusControl
from ray_gossip.gossip.guests import GuestBook, pack_all, unpack_all
from ray_gossip.gossip.identity import SwarmSettings
from ray_gossip.gossip.members import Member, Neighbours, View, donors
from ray_gossip.gossip.protocols import StateShape
from ray_gossip.gossip.round import RoundResult, Stage
from ray_gossip.gossip.shared_memory import Memory, Signals
from ray_gossip.gossip.snapshot import StateTransfer
from ray_gossip.hive.connections import Connections
from ray_gossip.hive.doors import refusals
from ray_gossip.hive.download import fetch, send
from ray_gossip.hive.group_mean import GroupMean
from ray_gossip.hive.health import first_silent
from ray_gossip.hive.matchmaking import WINDOW_S, match
from ray_gossip.hive.membership import Membership
from ray_gossip.hive.mixer import Mixer
from ray_gossip.hive.rendezvous import ANSWER_S, GONE, Rendezvous
from ray_gossip.hive.reunion import dial, where_listen
from ray_gossip.hive.rounds import Rounds
from ray_gossip.records import Record

SILENT_S = 15.0  # a DHT process or daemon that has not answered for so long is hung; others see it expire by then
_TICK_S = 0.5  # the averager gives a sign of life this often
_LONGEST_MEETING_S = 600.0  # mostly it is the first member's interval that ends a meeting
_SHUTDOWN_S = 1.0  # grace; a killed averager leaves nothing behind
_MOST_THREADS = 20_000  # two for each groupmate; they are made as needed

_parsed = lru_cache(1024)(PeerID.from_base58)  # each takes 20 us


class GossipAverager(ServicerBase):
    """What other peers call, and what the training process asks for.

    Args:
        memory: shared with the training process.
        shape: what is averaged.
        hand_over: asks the training process for this peer's model, for a joining peer.
        reply: takes the number of a call, its result or its error. In any thread; may block.
        give_up: ends this process, for a new one to begin; takes the sentence that says why, and a trace or nothing.
        own: how this peer declares itself.
        final_s: how long the meeting of a final round waits.
        ports: as `swarm.port_range`.
    """

    def __init__(
        self,
        memory: Memory,
        dht: DHT,
        *,
        shape: StateShape,
        hand_over: Callable[[], Future[StateTransfer]],
        reply: Callable[[int, Any, Exception | None], None],
        give_up: Callable[[str, str], None],
        swarm_settings: SwarmSettings,
        own: Member,
        gossip: GossipConfig,
        final_s: float,
        ports: tuple[int, int] | None,
        seed: int,
    ) -> None:
        self.gossip, self.final_s = gossip, final_s
        self.signals, self._reply, self._give_up = Signals(memory.signals), reply, give_up
        control = ConsensusControl(gossip.consensus_target) if gossip.consensus_target is not None else None
        self._dht, self._membership = dht, Membership(dht, swarm_settings=swarm_settings, own=own, control=control)
        self._swarm_settings, self._guests = swarm_settings, GuestBook(swarm_settings.num_peers)
        self._untold: list[bytes] = []
        # Commands that are being carried out. A loop knows its tasks by weak references, and hivemind its futures, so a
        # task that waits for one is garbage to Python: its commands were lost now and then.
        self._at_work: set[Future[None]] = set()
        self._mixer = Mixer(gossip, num_parameters=shape.num_parameters)
        self._shape, self._hand_over, self._shares_state = shape, hand_over, False
        self._memory, self._kept_in, self._ports, self._seed = memory, 0, ports, seed
        self._threads = ThreadPoolExecutor(_MOST_THREADS, "all-reduce")
        self._begun: Future[None] = Future()

    # ---- called from another thread -------------------------------------------------------------------------------

    def serve(self, within_s: float) -> None:
        """Begin, in a thread of its own."""
        threading.Thread(target=self._run, name="averager", daemon=True).start()
        self._begun.result(within_s)

    def call(self, number: int, method: str, arguments: dict[str, Any]) -> None:
        """Have a command carried out; its result goes to `answer`."""
        answering = asyncio.run_coroutine_threadsafe(self._answer(number, method, arguments), self._loop)
        self._at_work.add(answering)
        answering.add_done_callback(self._at_work.discard)

    def stop(self) -> None:
        """End its rounds, and stop answering others."""
        with contextlib.suppress(FutureTimeoutError, TimeoutError):
            asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(_SHUTDOWN_S)

    # ---- in its own thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        self._loop = switch_to_uvloop()
        self._loop.run_until_complete(self._serve())

    async def _serve(self) -> None:
        self._ended, self._telling, self._answering = asyncio.Event(), asyncio.Lock(), asyncio.Lock()
        try:
            await self._begin()
        except Exception as error:
            self._begun.set_exception(error)
            return
        self._begun.set_result(None)
        watching = [asyncio.create_task(self._tick()), asyncio.create_task(self._hear())]
        await self._ended.wait()
        for task in watching:
            task.cancel()

    async def _begin(self) -> None:
        """Build what needs the event loop, and answer others from now on."""
        self._p2p = await self._dht.replicate_p2p()
        own, prefix, gossip = self._membership.own.peer_id, self._swarm_settings.run_id, self.gossip
        schema = f"{self._shape.size}.{self._shape.layout}".encode()
        self._connections = Connections(
            self._p2p,
            name=f"{prefix}::rounds",
            stub=self._stub,
            ports=self._ports,
            threads=self._threads,
            hear=lambda peer_id, said: self._rendezvous.hear(peer_id, said),
        )
        self._rendezvous = Rendezvous(
            peer_id=own,
            schema_hash=schema,
            cap_s=self._cap_s,
            stub=self._stub,
            others=lambda: [member.peer_id for member in self._membership.view.present],
            on_call=self._on_call,
            furthest=lambda: self._membership.furthest,
            is_connected=self._connections.is_open,
            tell=self._connections.tell,
        )
        window_s = gossip.matchmaking_s or WINDOW_S
        self._matchmaking = Matchmaking(
            self._p2p,
            schema,
            self._dht,
            servicer_type=type(self),
            prefix=prefix,
            target_group_size=gossip.group_size,
            min_group_size=gossip.min_group_size,
            min_matchmaking_time=window_s,
            request_timeout=min(3.0, window_s / 2),
            client_mode=False,
        )
        self._rounds = Rounds(
            gossip,
            snapshot=self._memory.snapshot,
            delta=self._memory.delta,
            num_parameters=self._shape.num_parameters,
            seed=self._seed,
            signals=self.signals,
            membership=self._membership,
            rendezvous=self._rendezvous,
            connections=self._connections,
            mixer=self._mixer,
            group_mean=GroupMean(self._connections, own=own, mixer=self._mixer, gossip=gossip, threads=self._threads),
            match=partial(match, self._matchmaking, mixer=self._mixer, rendezvous=self._rendezvous, window_s=window_s),
        )
        await self.add_p2p_handlers(self._p2p, namespace=prefix)
        await self._connections.start()

    async def _end(self) -> None:
        for command in list(self._at_work):
            command.cancel()
        with contextlib.suppress(OSError, P2PDaemonError):  # a daemon that is gone calls nobody
            await self.remove_p2p_handlers(self._p2p, namespace=self._swarm_settings.run_id)
        self._connections.close()
        self._ended.set()

    async def _answer(self, number: int, method: str, arguments: dict[str, Any]) -> None:
        value, error = None, None
        try:
            value = await getattr(self, method)(**arguments)
        except SwarmError as answer:
            error = answer
        except Exception as unforeseen:  # a daemon that has just died, or a bug: a new process knows nothing of it
            why = f"{type(unforeseen).__name__}: {unforeseen}".rstrip(": ")
            self._give_up(f"the network process of this peer failed: {one_line(why)}", traceback.format_exc())
        if isinstance(value, RoundResult):  # it is small, and a local step may be waiting for it
            self._reply(number, value, None)
            return
        async with self._answering:  # in a thread: the other side may be slow to read
            await asyncio.get_running_loop().run_in_executor(None, self._reply, number, value, error)

    async def _share_state(self) -> None:
        self._shares_state = True

    async def _gossip_round(self, round: int, **arguments: Any) -> RoundResult:
        result = await self._rounds.run(round, **arguments)
        self._rendezvous.has_ended(is_last=arguments["is_final"] and not result.is_worth_another)
        if result.outcome == "averaged":
            self._kept_in = 1 - self._kept_in
            self._mixer.keep(self._memory.kept[self._kept_in])
        return replace(result, kept_in=self._kept_in)

    async def _join(self, from_round: int, is_founder: bool, began_as: str, goes_on: bool) -> View:
        self._start(is_founder=is_founder, kept_in=self._kept_in if goes_on else None)
        return await self._membership.join(from_round, began_as=began_as)

    async def _join_again(self, called: int, began_as: str, kept_in: int, before: tuple[Member, ...]) -> int:
        self._start(is_founder=False, kept_in=kept_in)
        return await self._membership.join_again(called=called, began_as=began_as, before=before)

    async def _start_anew(self, is_founder: bool) -> None:
        self._start(is_founder=is_founder)

    def _start(self, *, is_founder: bool, kept_in: int | None = None) -> None:
        self._mixer.start(self._memory.snapshot, is_founder=is_founder and kept_in is None)
        if kept_in is not None:
            self._kept_in = kept_in
            self._mixer.restore(self._memory.kept[kept_in])
        self._mixer.keep(self._memory.kept[self._kept_in])

    async def _tick(self) -> None:
        while True:
            self.signals.tick()
            await asyncio.sleep(_TICK_S)

    async def _hear(self) -> None:
        silent = await first_silent(self._dht, self._p2p, silent_s=SILENT_S)
        self._give_up(f"the {silent} of this peer has been hung for {SILENT_S:g} s", "")

    async def _read_members(self) -> View:
        return await self._membership.read()

    async def _tell_members(self, **told: Any) -> View:
        if told.get("is_done"):  # with all rounds but the final ones, as whoever asks is told
            self._rendezvous.go_to(Stage(is_final=True, round=-1), ())
        return await self._membership.tell(**told)

    async def rpc_download_state(
        self, request: averaging_pb2.DownloadRequest, context: P2PContext
    ) -> AsyncIterator[averaging_pb2.DownloadData]:
        """A joining peer asks for this peer's model."""
        if self._shares_state:
            async for message in send(self._hand_over(), layout=self._shape.layout):
                yield message

    async def _download(self, donor: str, rest_id: str) -> StateTransfer | str:
        """The model of a donor, or of any; else why there is none."""
        asked = [donor] if donor else donors(await self._membership.read(), self._membership.own.peer_id)
        return await fetch(asked, stub=self._stub, size=self._shape.size, layout=self._shape.layout, rest_id=rest_id)

    async def _neighbours(self, known: tuple[str, ...]) -> Neighbours:
        """The other members, and where those listen to which the daemon is connected; if to none, it dials the
        multiaddrs known."""
        others = [member for member in self._membership.view.present if member.peer_id != self._membership.own.peer_id]
        found = await where_listen(self._p2p, {member.peer_id for member in others})
        if not found and (there := await dial(self._p2p, known)):
            await self._membership.reunite(there)
        return Neighbours(tuple(found), tuple(others), refusals())

    async def _leave(self) -> None:
        await self._membership.leave()

    async def _take_guest_records(self) -> list[Record]:
        return self._guests.take(self._membership.view)

    async def _tell_driver(self, record: bytes) -> None:
        self._untold.append(record)
        async with self._telling:  # in order; a record that waited here may find that its record has gone with another
            told, self._untold = self._untold, []
            request = averaging_pb2.JoinRequest(gather=pack_all(told))
            for host in self._membership.view.present:
                if told and host.peer_index < self._swarm_settings.num_peers:
                    with contextlib.suppress(*GONE, asyncio.TimeoutError):
                        await self._stub(host.peer_id).rpc_tell(request, timeout=ANSWER_S)
                        return

    def _stub(self, peer_id: str) -> Any:
        """How to call another peer."""
        return self.get_stub(self._p2p, _parsed(peer_id), namespace=self._swarm_settings.run_id)

    def _cap_s(self, stage: Stage) -> float:
        return self.final_s if stage.is_final else self.gossip.matchmaking_s or _LONGEST_MEETING_S

    def _on_call(self, stage: Stage) -> Cause | None:
        """A groupmate has begun this round; says why this peer cannot come soon, if it cannot."""
        if stage.is_final or stage.round in (self._rendezvous.round, self.signals.begun):
            return None
        self.signals.call(stage.round)
        busy_s = self.signals.busy_s if self.gossip.overlap else 0.0
        return Cause(Code.BUSY, f"{busy_s:.0f}") if busy_s else None

    async def rpc_join_group(
        self, request: averaging_pb2.JoinRequest, context: P2PContext
    ) -> AsyncIterator[averaging_pb2.MessageFromLeader]:
        """Another peer looks for a group, with `gossip.schedule=hivemind`."""
        async for message in self._matchmaking.rpc_join_group(request, context):
            yield message

    async def rpc_connect(
        self, request: averaging_pb2.JoinRequest, context: P2PContext
    ) -> averaging_pb2.MessageFromLeader:
        """A groupmate wants a direct connection to this peer."""
        return await self._connections.answer_connect(request, context.remote_id.to_base58())

    async def rpc_meet(
        self, request: averaging_pb2.JoinRequest, context: P2PContext
    ) -> averaging_pb2.MessageFromLeader:
        """A groupmate comes to a meeting that this peer hosts."""
        return await self._rendezvous.answer_meet(request, context.remote_id.to_base58())

    async def rpc_coming(
        self, request: averaging_pb2.JoinRequest, context: P2PContext
    ) -> averaging_pb2.MessageFromLeader:
        """A host asks whether this peer is still coming."""
        self._membership.called_by(guest := context.remote_id.to_base58())
        return self._rendezvous.answer_coming(request, guest, has_left=self._membership.own.left)

    async def rpc_tell(
        self, request: averaging_pb2.JoinRequest, context: P2PContext
    ) -> averaging_pb2.MessageFromLeader:
        """A guest has something for the driver."""
        if self._swarm_settings.has_driver:
            self._guests.write(context.remote_id.to_base58(), unpack_all(request.gather))
        return averaging_pb2.MessageFromLeader(code=averaging_pb2.NO_CODE)
