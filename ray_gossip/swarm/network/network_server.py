"""The network process of a peer: it joins the DHT, runs the rounds, and answers its training process.

The main thread reads requests. It also starts the DHT, because the kernel ties the lives of forked children to the
thread that forks them. The protocol runs in an event loop in a second thread, and rounds in the data thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import math
import os
import pickle
import random
import signal
import statistics
import sys
import threading
import time
import traceback
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import lru_cache
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import PeerID
from hivemind.proto.averaging_pb2 import JoinRequest
from hivemind.utils import MPFuture

from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError, to_masked_printable_line
from ray_gossip.events.causes import CHECK_NETWORK
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice, Record
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import ListenOptions, PeerIdentity, PeerSlot
from ray_gossip.swarm.access.secret_file import share_secret_with_local_peers
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult, MissedRound
from ray_gossip.swarm.link import ipc
from ray_gossip.swarm.link.commands import Commands, SwarmEntry
from ray_gossip.swarm.link.external_records import ExternalRecordBuffer
from ray_gossip.swarm.link.ipc import (
    ExitMessage,
    FailedDownload,
    MessageSocket,
    ModelRequest,
    ReceivedNote,
    Reply,
    Request,
    SentNote,
    StateTransfer,
)
from ray_gossip.swarm.link.round_link import RoundLink, ViewUpdate
from ray_gossip.swarm.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.swarm.network.auth import take_auth_refusal_messages
from ray_gossip.swarm.network.catching_up import CatchUp
from ray_gossip.swarm.network.connections import ConnectionPool
from ray_gossip.swarm.network.dht import (
    configure_hivemind_logs,
    install_fork_hooks,
    set_os_scheduler_to_sched_batch,
    set_temp_dir,
)
from ray_gossip.swarm.network.discovery import Discovery, read_swarm_settings
from ray_gossip.swarm.network.donor import Answer, Donor
from ray_gossip.swarm.network.downloader import Downloader
from ray_gossip.swarm.network.emulated_link import EmulatedLink, EmulatedStub
from ray_gossip.swarm.network.gradient_rounds import GradientRoundRunner
from ray_gossip.swarm.network.hivemind_matchmaking import WINDOW_S
from ray_gossip.swarm.network.listening import Listener
from ray_gossip.swarm.network.messenger import ANSWER_S, GONE, Messenger, do_all_refuse
from ray_gossip.swarm.network.node_memory import OwnMemory
from ray_gossip.swarm.network.peer_indices import claim_index
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.network.reachability import Reachability
from ray_gossip.swarm.network.rounds import RoundRunner
from ray_gossip.swarm.network.rpc_endpoints import GossipAverager
from ray_gossip.swarm.network.state_transfer import ModelDownload
from ray_gossip.swarm.network.transport import Transport
from ray_gossip.swarm.pacing.equal_steps import GAVE_UP, NOTE_PREFIX
from ray_gossip.swarm.protocol.answer_log import AnswerLog
from ray_gossip.swarm.protocol.members import (
    BUILT_GENERATION,
    MAX_ADDRESSES,
    FinalWorth,
    Member,
    MembershipView,
    ReferenceVersion,
    SwarmProgress,
)
from ray_gossip.swarm.protocol.messages import Note, OfferRequest, to_wire
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.system.linux import keep_freed_memory, open_process_exit_fd
from ray_gossip.system.log import configure_logger, suppress_and_log

logger = logging.getLogger(__name__)

_TICK_S = 1.0  # between two heartbeats
_PING_S = 5.0  # between two pings, each of which costs CPU time in three processes
_VIEW_S = 0.1  # the least time between two views for the training process
_NUM_DONORS = 8  # members among which a joining peer chooses
_LEAVE_S = 1.0  # for the last messages, before this process is killed
_DYING_S = 0.2  # a dying child loses its sockets a moment before it is seen dead

_parse_peer_id = lru_cache(1024)(PeerID.from_base58)  # each call takes 20 us


def serve(wire: MessageSocket, *, folder: str | None = None) -> None:
    """Serves the training process at the other end of the wire until one of the two ends. Never returns.

    Args:
        folder: for sockets and temporary files. The fork server removes it.
    """
    if folder is not None:
        set_temp_dir(folder)
    environment, files = wire.receive()
    os.environ.update(environment)
    configure_logger()
    for stderr in files:
        os.dup2(stderr, 1)
        os.dup2(stderr, 2)
        os.close(stderr)
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # the training process handles them and shuts this one down
    sys.excepthook = _ignore_lost_connections
    set_os_scheduler_to_sched_batch()
    torch.set_num_threads(1)  # more would spin on the cores that training needs
    keep_freed_memory()
    CACHE.get()  # loads the kernels now; in the first round, that time would make the link seem slow
    # Get new locks. Those of the fork server are shared, so a process killed while holding one would block all others.
    MPFuture.reset_backend()
    install_fork_hooks()
    configure_hivemind_logs()
    with contextlib.suppress(EOFError, OSError):  # the training process is gone
        wire.send((os.getpid(), folder))
        NetworkServer(wire, Transport(), folder=folder).run()
    os._exit(0)  # the kernel kills the children of this process


def _ignore_lost_connections(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Hides the trace that multiprocessing prints when a child dies while receiving a file. We report the death."""
    if not issubclass(kind, (ConnectionError, EOFError)):
        sys.__excepthook__(kind, error, trace)


class NetworkServer(Commands):
    """Executes the commands of the training process.

    A command that runs in the event loop returns a value or raises `SwarmError`. Any other error ends this process,
    and the client starts a new one.
    """

    def __init__(self, wire: MessageSocket, transport: Transport, *, folder: str | None) -> None:
        self._wire = wire
        self._transport = transport
        self._folder = folder
        # asyncio and hivemind hold only weak references, so a waiting task would be garbage collected.
        self._tasks: set[Future[None]] = set()
        self._requested_model: Future[StateTransfer] | None = None
        self._unsent: list[bytes] = []  # records for the driver
        self._sending = asyncio.Lock()
        self._replying = asyncio.Lock()
        self._sent_view = MembershipView()
        self._view_timer: asyncio.TimerHandle | None = None
        self._notifier = Notifier(self._send)

    def run(self) -> None:
        """Handles messages until the training process kills this one. Raises EOFError if it is gone."""
        while True:
            match self._wire.receive():
                case SentNote() as note, _:
                    self._loop.call_soon_threadsafe(self._send_note, note)
                case Request() as request, _ if inspect.iscoroutinefunction(getattr(self, request.command)):
                    self._start_task(self._run_async_command(request))
                case Request(number, command, arguments), files:
                    try:
                        reply = Reply(number, getattr(self, command)(*files, **arguments))
                    except Exception as error:
                        reply = Reply(number, error=error)
                    self._wire.send(reply)

    # ---- commands in the main thread ------------------------------------------------------------------------------

    def join_dht(self, key_file: int, *, config: Config, listen: ListenOptions, entry: SwarmEntry) -> PeerIdentity:
        initial_peers, place, shared, start_s = entry
        self._dht = self._transport.start(key_file, listen, entry)
        threading.Thread(target=self._exit_if_process_dies, daemon=True).start()
        if place is None:
            swarm_settings = read_swarm_settings(self._dht, within_s=start_s, initial_peers=initial_peers)
            swarm_settings.check_config_matches(config, only=shared)
            place = PeerSlot(swarm_settings, claim_index(self._dht, swarm_settings, within_s=start_s))
        self._config = config
        self._private_address = listen.private_address
        self._initial_peers = initial_peers
        self._settings = place.swarm_settings
        peer_id = self._dht.peer_id.to_base58()
        if listen.secret is not None and self._folder is not None:
            share_secret_with_local_peers(listen.secret, folder=Path(self._folder), peer_id=peer_id)
        multiaddrs = tuple(str(address) for address in self._dht.get_visible_maddrs())
        self._addresses = tuple(address.rpartition("/p2p/")[0] for address in multiaddrs[:MAX_ADDRESSES])
        return PeerIdentity(peer_id=peer_id, slot=place, secret=listen.secret, multiaddrs=multiaddrs)

    def open(self, memory_file: int, request_event: int, result_event: int, *, shape: StateShape, own: Member) -> None:
        self._shape = shape
        self._memory = SharedBuffers.from_shape(shape, file=memory_file)
        self._signals = SharedSignals(self._memory.signals)
        self._protocol = PeerProtocol(
            # The version is the current time, so that it exceeds that of this peer's previous network process.
            own._replace(addresses=self._addresses, version=time.time_ns() // 10**6),
            self._config,
            num_initial_peers=self._settings.num_peers,
            clock=time.monotonic,
            rng=random.Random(),
            busy_s=self._busy_s,
        )
        self._membership = self._protocol.membership
        self._external_records = ExternalRecordBuffer(self._settings.num_peers)
        self._emulated_link = self._start_emulated_link(own.peer_index)
        loop_thread = ThreadPoolExecutor(1, "event loop")
        self._loop = loop_thread.submit(self._transport.new_event_loop).result()
        loop_thread.submit(self._loop.run_forever)
        asyncio.run_coroutine_threadsafe(self._start_serving(), self._loop).result(self._config.swarm.start_s)
        link = RoundLink(self._memory, request_event, result_event)
        threading.Thread(target=self._serve_rounds, args=[link], name="data", daemon=True).start()

    # ---- commands in the event loop -------------------------------------------------------------------------------

    async def take_missed_rounds(self, is_ready: bool = True) -> list[MissedRound]:
        return await self._rounds.take_missed_rounds(is_ready=is_ready)

    async def restart_averaging(self) -> list[MissedRound]:
        return await self._rounds.restart_averaging()

    async def follow_download(self, reference_id: int, donors: Sequence[str]) -> None:
        await self._rounds.follow_download(reference_id, donors)

    async def has_caught_up(self) -> bool:
        return self._catch_up.is_current

    async def final_average(
        self,
        wait_s: float,
        is_work_left: bool | None,
        worth: FinalWorth,
        reference: ReferenceVersion,
        basis: BasisSource,
    ) -> FinalResult:
        result = await self._rounds.run_final_average(
            wait_s=wait_s, is_work_left=is_work_left, worth=worth, reference=reference, basis=basis
        )
        await self._connections.drain(within_s=self._config.gossip.allreduce_s)
        return result

    async def join(self, *, known: tuple[Member, ...] = (), **fields: Any) -> None:
        is_new = not self._membership.has_joined
        with self._membership.lock:
            self._membership.join(known=known, **fields)
        if not self._membership.sample_of_others(1):
            await self._discovery.find_members()
        if is_new:
            self._start_task(self._discovery.run())

    async def read_progress(self) -> SwarmProgress:
        if not self._membership.has_joined:
            await self._discovery.find_members()
        return self._membership.progress

    async def record_progress(self, local_step: int) -> None:
        with self._membership.lock:
            self._membership.record_progress(local_step=local_step)

    async def update_record(self, **fields: Any) -> None:
        self._membership.update(**fields)

    async def leave(self) -> None:
        with self._membership.lock:
            self._membership.leave()
        await self._messenger.flush(within_s=_LEAVE_S)
        await self._connections.drain(within_s=_LEAVE_S)

    async def download(
        self, donors: Sequence[str], unaveraged_digest: str, axis: int | None
    ) -> StateTransfer | FailedDownload:
        asked = donors or [member.peer_id for member in await self._rank_donors()]
        return await self._new_download(OfferRequest(axis), unaveraged_digest).run(asked)

    async def have_all_ended(self) -> bool:
        membership = self._membership
        others = [each for each in membership.view.members if each.peer_index != membership.own.peer_index]
        addresses = [address for each in others if not each.left for address in each.addresses]
        if not others:
            addresses = [address.rpartition("/p2p/")[0] for address in self._initial_peers]
        return bool(others or addresses) and await do_all_refuse(addresses)

    async def find_unreachable_members(self) -> list[Member]:
        return await self._reachability.find_unreachable_members()

    async def _rank_donors(self) -> list[Member]:
        """Returns some other members that answer, the latest generation and the more advanced half first."""
        membership = self._membership
        if not membership.has_joined:
            await self._discovery.find_members()
        shuffled = membership.sample_of_others(len(membership.view.present))
        others = [each for each in shuffled if each.peer_index != membership.own.peer_index]
        groupmates = self._protocol.rounds.predict_groupmates()
        sample = sorted(others, key=lambda member: (-member.generation, member not in groupmates))[:_NUM_DONORS]
        for member in sample:
            membership.local_steps.pop(member.peer_id, None)
            membership.sync_with(member.peer_id)  # a ping would be dropped while an earlier call is under way
        steps = membership.local_steps
        await self._messenger.wait_for(lambda: all(each.peer_id in steps for each in sample), within_s=_TICK_S)

        # Each silent donor would cost a timeout. Only a later generation is worth that.
        asked = [each.peer_id for each in sample]
        await self._messenger.wait_for_answer(asked, lambda: any(each in steps for each in asked))
        answered = [each for each in sample if each.peer_id in steps]
        if not answered:
            return sample[:1]  # its failure tells the user why
        sample = [each for each in sample if each in answered or each.generation > answered[0].generation]

        middle = statistics.median_high(steps[each.peer_id] for each in answered)
        groupmate_ids = {each.peer_id for each in self._protocol.rounds.predict_groupmates()}  # now without the dead

        def rank(member: Member) -> tuple[int, ...]:
            is_ready = member.peer_id in steps and not member.is_sitting_out
            return (
                member.generation,
                is_ready,
                member.peer_id in groupmate_ids,
                min(steps.get(member.peer_id, -1), middle),
            )

        return sorted(sample, key=rank, reverse=True)

    async def send_to_driver(self, record: bytes) -> None:
        self._unsent.append(record)
        async with self._sending:  # keeps the order; an earlier call may already have sent this record
            records = self._unsent
            self._unsent = []
            for member in self._membership.view.members:  # after the final average, all have left but still answer
                if (
                    records
                    and member.peer_index < self._settings.num_peers
                    and await self._messenger.dial(member.peer_id)
                ):
                    with suppress_and_log(
                        logger, f"send records to peer {member.peer_index}", *GONE, asyncio.TimeoutError
                    ):
                        await self._rpc_stub_for_peer(member.peer_id).rpc_tell(
                            JoinRequest(gather=to_wire(records)), timeout=ANSWER_S
                        )
                        return

    async def take_external_records(self) -> list[Record]:
        return self._external_records.take_records(self._membership.view)

    # ---- the event loop -------------------------------------------------------------------------------------------

    def _serve_rounds(self, link: RoundLink) -> None:
        try:
            self._rounds.serve(link)
        except Exception as error:
            self._exit_with_error(error)

    def _start_emulated_link(self, peer_index: int) -> EmulatedLink | None:
        mbit_per_s = self._config.emulate.value_of_peer("mbit_per_s", peer_index)
        latency_ms = self._config.emulate.value_of_peer("latency_ms", peer_index)
        if mbit_per_s == math.inf and not latency_ms:
            return None
        link = EmulatedLink(mbit_per_s=mbit_per_s, latency_s=latency_ms / 1000)

        def run() -> None:
            with suppress_and_log(logger, "leave SCHED_BATCH", OSError):  # a real link does not wait for a free core
                os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
            try:
                link.run()
            except Exception as error:
                self._exit_with_error(error)

        threading.Thread(target=run, name="link", daemon=True).start()
        return link

    def _start_task(self, coroutine: Coroutine[None, None, None]) -> Future[None]:
        """Runs a coroutine in the event loop. Safe in any thread."""

        def on_done(task: Future[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                self._exit_with_error(error)  # a daemon that has just died, or a bug

        task = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        self._tasks.add(task)
        task.add_done_callback(on_done)
        return task

    async def _start_serving(self) -> None:
        self._p2p = await self._dht.replicate_p2p()
        config = self._config
        gossip = self._config.gossip
        run_id = self._settings.run_id
        schema = f"{self._shape.size}.{self._shape.layout}".encode()
        self._connections = connections = ConnectionPool(
            self._p2p,
            name=f"{run_id}::rounds",
            stub=self._rpc_stub_for_peer,
            ports=config.swarm.port_range,
            private_address=self._private_address,
            group_size=gossip.resolved_group_size,
            count_peers=lambda: max(self._settings.num_peers, len(self._membership.view.present)),
            serve_download=lambda peer_id, channel: self._donor.serve(peer_id, channel),
            poller=Poller(self._membership.own.peer_id, OwnMemory(self._memory)),
            emulated_link=self._emulated_link,
        )
        self._messenger: Messenger = Messenger(
            self._protocol,
            connections,
            on_change=self._on_protocol_change,
            on_note=self._on_note,
            on_error=self._exit_with_error,
        )
        self._discovery = Discovery(
            self._dht, self._settings, self._membership, self._messenger, initial_peers=self._initial_peers
        )
        window_s = gossip.matchmaking_s or WINDOW_S
        matchmaking = Matchmaking(
            self._p2p,
            schema,
            self._dht,
            servicer_type=GossipAverager,
            prefix=run_id,
            target_group_size=gossip.group_size,
            min_group_size=gossip.resolved_min_group_size,
            min_matchmaking_time=window_s,
            request_timeout=min(3.0, window_s / 2),
            client_mode=False,
        )
        layout = BlockLayout.from_shape(self._shape, gossip.fragments)
        self._prepare_transfers(layout)
        kind = GradientRoundRunner if gossip.averages_gradients else RoundRunner
        self._rounds = kind(
            gossip,
            memory=self._memory,
            layout=layout,
            protocol=self._protocol,
            messenger=self._messenger,
            connections=connections,
            donor=self._donor,
            catch_up=self._catch_up,
            matchmaking=matchmaking,
        )
        self._reachability = Reachability(self._membership, self._messenger, self._rpc_stub_for_peer)
        averager = GossipAverager(
            reachability=self._reachability,
            messenger=self._messenger,
            connections=connections,
            matchmaking=matchmaking,
            external=self._external_records if self._settings.has_driver else None,
        )
        await averager.add_p2p_handlers(self._p2p, namespace=run_id)
        await connections.start()
        self._start_task(self._heartbeat_loop())

    def _prepare_transfers(self, layout: BlockLayout) -> None:
        gossip, max_bytes = self._config.gossip, len(self._memory.missed_answers)
        num_arrays = 3 if gossip.averages_gradients else 1  # such a peer would also download Adam's two moments
        answers = AnswerLog[Answer](download_bytes=num_arrays * 4 * layout.num_parameters, max_bytes=max_bytes)
        self._donor = Donor(
            self._protocol, answers, layout, layout_digest=self._shape.layout, request_model=self._request_model
        )

        self._downloader = Downloader(self._connections.connect_for_download, layout)
        self._catch_up = CatchUp(
            self._membership,
            self._messenger,
            Listener(gossip, layout, max_bytes),
            self._memory,
            self._downloader,
            new_download=self._new_download,
            start_task=self._start_task,
            notifier=self._notifier,
        )

    def _new_download(self, request: OfferRequest, unaveraged_digest: str = "") -> ModelDownload:
        return ModelDownload(
            self._downloader,
            request,
            own_id=self._membership.own.peer_id,
            own_state=self._memory.snapshot,
            layout_digest=self._shape.layout,
            unaveraged_digest=unaveraged_digest,
            generation=BUILT_GENERATION if self._config.gossip.averages_gradients else self._membership.own.generation,
        )

    async def _run_async_command(self, request: Request) -> None:
        try:
            reply = Reply(request.number, await getattr(self, request.command)(**request.arguments))
        except SwarmError as error:
            reply = Reply(request.number, error=error)
        self._messenger.advance()
        self._send_view()  # the caller may rely on the view that this command has produced
        if not isinstance(reply.value, (StateTransfer, list)):  # it is small, and a local step may be waiting for it
            self._send_reply(reply)
        else:
            async with self._replying:  # in a thread, because the client may be slow to read
                await self._loop.run_in_executor(None, self._send_reply, reply)

    def _send_reply(self, reply: Reply) -> None:
        files = []
        if isinstance(reply.value, StateTransfer):  # a model may be large
            try:
                files.append(ipc.save_to_memfd(reply.value))
                reply = Reply(reply.number)
            except (OSError, RuntimeError) as error:
                reply = Reply(reply.number, error=SwarmError(f"not enough memory for a copy of the model: {error}"))
        self._send(reply, *files)
        for file in files:
            os.close(file)

    def _rpc_stub_for_peer(self, peer_id: str) -> Any:
        stub = GossipAverager.get_stub(self._p2p, _parse_peer_id(peer_id), namespace=self._settings.run_id)
        return stub if self._emulated_link is None else EmulatedStub(stub, self._emulated_link)

    def _busy_s(self, round: int) -> float:
        if not (busy_s := self._signals.trainer_busy_duration_s):
            return 0.0
        has_begun = round <= self._signals.last_started_round  # the trainer is copying its state
        will_come = has_begun or self._rounds.listener.can_reach(round)
        return 0.0 if will_come else busy_s

    def _send_note(self, note: SentNote) -> None:
        self._membership.send(note.receiver, Note(note.payload))
        self._messenger.advance()

    def _on_note(self, sender: str, payload: bytes) -> None:
        """Passes a note on to the training process, which may be frozen."""
        if payload == GAVE_UP:
            self._membership.update(is_paused=True)
            self._signals.num_long_pauses += 1
        elif not (payload.startswith(NOTE_PREFIX) and self._wire.is_congested):  # sending would soon block
            self._send(ReceivedNote(sender, payload))

    def _on_protocol_change(self) -> None:
        """Passes the swarm's latest round on to the training process, and soon its members."""
        self._signals.record_groupmate_round_start(self._membership.progress.latest_round)
        self._rounds.on_protocol_change()
        if self._view_timer is None and self._membership.view is not self._sent_view:
            self._view_timer = self._loop.call_later(_VIEW_S, self._send_view)

    def _send_view(self) -> None:
        self._view_timer = None
        if self._membership.view is not self._sent_view:
            self._sent_view = self._membership.view
            self._send(ViewUpdate.of(self._membership))
            self._report_broken_links()

    def _report_broken_links(self) -> None:
        own = self._membership.own
        for other in self._sent_view.present:
            if not own.is_linked_to(other):
                first, second = sorted([own.name, other.name])
                text = (
                    f"{first} and {second} cannot reach each other, so one of them sits out until they can: "
                    f"{CHECK_NETWORK}"
                )
                self._notifier.say_once("unreachable_peer", text, about=other.peer_index)

    def _send(self, message: Reply | ReceivedNote | ViewUpdate | Notice | ExitMessage, *files: int) -> None:
        with contextlib.suppress(OSError):  # the client is gone, and this process is about to end
            self._wire.send(message, *files)

    # ---- this peer's model, for joining peers ---------------------------------------------------------------------

    def _request_model(self, request: ModelRequest) -> Future[StateTransfer]:
        """Asks the training process for its model."""
        future = self._requested_model = Future()
        self._wire.send(request)
        return future

    def begin_model_copy(self) -> None:
        assert self._requested_model is not None
        self._requested_model.set_running_or_notify_cancel()

    def deliver_model(self, file: int | None = None, *, why_not: str = "") -> None:
        future, self._requested_model = self._requested_model, None
        assert future is not None
        try:
            if file is None:
                raise SwarmError(why_not)
            future.set_result(ipc.load_from_memfd(file, is_read_only=True))
        except pickle.UnpicklingError:  # tensors of a library that this process does not have
            future.set_exception(SwarmError("its model or optimizer holds objects that are not plain tensors"))
        except Exception as error:  # the joining peer shows it
            future.set_exception(SwarmError(str(error)))

    # ---- health ---------------------------------------------------------------------------------------------------

    async def _heartbeat_loop(self) -> None:
        """A heartbeat needs both threads, the DHT process and the daemon. The trainer restarts all if one hangs."""
        ping_at = time.monotonic() + _PING_S
        while True:
            with suppress_and_log(logger, "ping the DHT process and the daemon", Exception):  # that counts as silence
                if time.monotonic() >= ping_at:
                    await self._transport.ping(self._p2p)
                    ping_at = time.monotonic() + _PING_S
                self._rounds.request_heartbeat()
            own = self._membership.own
            if (is_donating := self._donor.is_donating) != own.is_donating and not own.left:
                self._membership.update(is_donating=is_donating)
                self._messenger.advance()
            if refusals := take_auth_refusal_messages():  # a stranger may retry many times
                self._notifier.say_once("refused_peer", f"{refusals[0]}; further refusals are not shown")
            await asyncio.sleep(_TICK_S)

    def _exit_if_process_dies(self) -> None:
        """Ends this process when the DHT process, the daemon or the training process dies."""
        with contextlib.suppress(ProcessLookupError):  # the training process is already gone
            # The socket may stay open, because children of the training process inherit it.
            trainer = open_process_exit_fd(self._wire.remote_credentials[0])
            if death := self._transport.wait_for_exit(trainer):
                self._exit(death)
        os._exit(0)

    def _exit_with_error(self, error: BaseException) -> NoReturn:
        why = to_masked_printable_line(f"{type(error).__name__}: {error}".rstrip(": "))
        trace = "".join(traceback.format_exception(error))
        self._exit(f"the network process of this peer failed: {why}", trace)

    def _exit(self, why: str, trace: str = "") -> NoReturn:
        """Ends this process. If a child has just died, that is the real cause."""
        death = self._transport.wait_for_exit(within_s=_DYING_S)
        if trace and not death:
            print(trace, file=sys.stderr, flush=True)
        self._send(ExitMessage(death or why))
        os._exit(1)
