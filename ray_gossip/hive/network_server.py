"""The network process of a peer: it joins the DHT, runs the rounds, and answers its training process.

The main thread reads requests. It also starts the DHT, because the kernel ties the lives of forked children to the
thread that forks them. Everything else runs in an event loop in a second thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import os
import pickle
import signal
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import P2PDaemonError, PeerID
from hivemind.proto.averaging_pb2 import JoinRequest
from hivemind.utils.asyncio import switch_to_uvloop

from ray_gossip.config import Config
from ray_gossip.errors import SwarmError, to_masked_printable_line
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import Record
from ray_gossip.gossip.consensus_control import ConsensusControl
from ray_gossip.gossip.external_records import ExternalRecordBuffer, pack_record_batch
from ray_gossip.gossip.identity import ListenOptions, PeerIdentity, PeerSlot
from ray_gossip.gossip.ipc import (
    ExitMessage,
    MessageSocket,
    ModelCopyStarted,
    ModelReply,
    ModelRequest,
    Note,
    Reply,
    Request,
    load_from_memfd,
    save_to_memfd,
)
from ray_gossip.gossip.members import Member, MembershipView, Neighbours, rank_model_donors
from ray_gossip.gossip.network_client import TIMEOUTS
from ray_gossip.gossip.protocols import StateShape
from ray_gossip.gossip.round_types import RoundResult, Stage
from ray_gossip.gossip.secret_file import share_secret_with_local_peers
from ray_gossip.gossip.shared_memory import SharedBuffers, SharedSignals, averaging_state_size
from ray_gossip.gossip.snapshot import StateTransfer
from ray_gossip.hive import (
    claim_index,
    install_fork_hooks,
    read_swarm_settings,
    silence_hivemind_logs,
    start_dht,
    stop_dht,
)
from ray_gossip.hive.auth import take_auth_refusal_messages
from ray_gossip.hive.connections import ConnectionPool
from ray_gossip.hive.dht import DHTWatcher, reset_inherited_locks, set_batch_scheduling, set_temp_dir
from ray_gossip.hive.dht_validators import write_new_identity
from ray_gossip.hive.health import wait_for_hung_process
from ray_gossip.hive.hivemind_matchmaking import WINDOW_S, find_group_with_hivemind
from ray_gossip.hive.membership import Membership
from ray_gossip.hive.mixer import Mixer
from ray_gossip.hive.reconnect import dial_peers, listening_addresses
from ray_gossip.hive.rendezvous import ANSWER_S, GONE, Rendezvous
from ray_gossip.hive.rounds import GroupAverager, RoundRunner
from ray_gossip.hive.rpc_endpoints import GossipAverager
from ray_gossip.hive.state_transfer import download_model
from ray_gossip.system.linux import open_process_exit_fd

SILENT_S = 15.0  # a DHT process or daemon that is silent this long is hung; the declaration expires by then
_TICK_S = 0.5  # between two heartbeats
_MAX_MEETING_S = 600.0  # usually the first member's interval ends a meeting earlier
_SHUTDOWN_S = 1.0  # may be short, because a kill cleans up just as well
_DYING_S = 0.2  # a dying child loses its sockets a moment before it is seen dead
_MAX_THREADS = 20_000  # two for each groupmate; they are started as needed

_parse_peer_id = lru_cache(1024)(PeerID.from_base58)  # each call takes 20 us


def serve(wire: MessageSocket, *, folder: str | None = None) -> None:
    """Serves the training process at the other end of the wire until one of the two ends. Never returns.

    Args:
        folder: for sockets and temporary files. The fork server removes it.
    """
    if folder is not None:
        set_temp_dir(folder)
    _, stderr = wire.receive()
    if stderr is not None:
        os.dup2(stderr, 1)
        os.dup2(stderr, 2)
        os.close(stderr)
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # the training process handles them and shuts this one down
    sys.excepthook = _ignore_lost_connections
    set_batch_scheduling()
    torch.set_num_threads(1)  # more would spin on the cores that training needs
    reset_inherited_locks()
    install_fork_hooks()
    silence_hivemind_logs()
    with contextlib.suppress(EOFError, OSError):  # the training process is gone
        wire.send((os.getpid(), folder))
        NetworkServer(wire, folder=folder).run()
    os._exit(0)  # the kernel kills the children of this process


def _ignore_lost_connections(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Hides the trace that multiprocessing prints when a child dies while receiving a file. We report the death."""
    if not issubclass(kind, (ConnectionError, EOFError)):
        sys.__excepthook__(kind, error, trace)


class NetworkServer:
    """Executes the commands of `Network.call`, which are the public methods below `run`.

    A command that runs in the event loop returns a value or raises `SwarmError`. Any other error ends this process,
    and the client starts a new one.
    """

    def __init__(self, wire: MessageSocket, *, folder: str | None) -> None:
        self._wire = wire
        self._folder = folder
        self._dht: Any = None
        self._dht_watcher: DHTWatcher | None = None
        self._averager: GossipAverager | None = None
        # asyncio and hivemind hold only weak references, so a waiting command would be garbage collected.
        self._running: set[Future[None]] = set()
        self._model_requests: dict[int, Future[StateTransfer]] = {}
        self._request_ids = itertools.count()
        self._unsent: list[bytes] = []  # records for the driver
        self._averaging_state_index = 0  # the half of `SharedBuffers.averaging_states` that is current

    def run(self) -> None:
        """Handles messages until the command `end`."""
        while True:
            match self._wire.receive():
                case ModelCopyStarted(number), _:
                    self._model_requests[number].set_running_or_notify_cancel()
                case ModelReply() as answer, file:
                    self._on_model_reply(answer, file)
                case Request() as request, _ if inspect.iscoroutinefunction(getattr(self, request.command)):
                    running = asyncio.run_coroutine_threadsafe(self._run_async_command(request), self._loop)
                    self._running.add(running)
                    running.add_done_callback(self._running.discard)
                case Request(number, command, arguments), file:
                    try:
                        reply = Reply(number, getattr(self, command)(*([] if file is None else [file]), **arguments))
                    except Exception as error:
                        reply = Reply(number, error=error)
                    self._wire.send(reply)
                    if command == "end":
                        return

    # ---- commands in the main thread ------------------------------------------------------------------------------

    def join_dht(
        self,
        key_file: int,
        *,
        config: Config,
        listen: ListenOptions,
        initial_peers: Sequence[str],
        place: PeerSlot | None,
        shared: tuple[str, ...],
        start_s: float,
    ) -> PeerIdentity:
        """Joins the DHT. Without a `place` it reads the swarm's settings and claims a free index."""
        has_users_key = listen.identity_path is not None
        if not has_users_key:
            path = Path(f"/proc/{os.getpid()}/fd/{key_file}")
            if os.fstat(key_file).st_size == 0:
                write_new_identity(path)
            listen = replace(listen, identity_path=path)
        self._dht = start_dht(
            initial_peers=initial_peers,
            listen=listen,
            start_s=start_s,
            may_be_taken=has_users_key and place is None,
            signs=config.engine == "gossip",
        )
        self._dht_watcher = DHTWatcher(self._dht)
        threading.Thread(target=self._exit_if_process_dies, args=[self._dht_watcher], daemon=True).start()
        if place is None:
            swarm_settings = read_swarm_settings(self._dht, within_s=start_s)
            swarm_settings.check_config_matches(config, only=shared)
            place = PeerSlot(swarm_settings, claim_index(self._dht, swarm_settings, within_s=start_s))
        self._config = config
        self._settings = place.swarm_settings
        peer_id = self._dht.peer_id.to_base58()
        if listen.secret is not None and self._folder is not None:
            share_secret_with_local_peers(listen.secret, folder=Path(self._folder), peer_id=peer_id)
        multiaddrs = tuple(str(address) for address in self._dht.get_visible_maddrs())
        return PeerIdentity(peer_id=peer_id, slot=place, secret=listen.secret, multiaddrs=multiaddrs)

    def open(self, create_memfd: int, *, shape: StateShape, own: Member) -> None:
        """Maps the shared memory, starts the event loop, and begins to answer other peers."""
        gossip = self._config.gossip
        self._shape = shape
        self._mixer = Mixer(gossip, num_parameters=shape.num_parameters)
        self._memory = SharedBuffers(
            shape.size, num_kept=averaging_state_size(gossip, shape.num_parameters), file=create_memfd
        )
        self._signals = SharedSignals(self._memory.signals)
        control = None if gossip.consensus_target is None else ConsensusControl(gossip.consensus_target)
        self._membership = Membership(self._dht, swarm_settings=self._settings, own=own, control=control)
        self._external_records = ExternalRecordBuffer(self._settings.num_peers)
        started = Future[None]()
        threading.Thread(target=self._run_loop, args=[started], name="event loop", daemon=True).start()
        started.result(self._config.swarm.start_s)

    def end(self) -> None:
        """Cancels the round in flight, stops answering other peers, and leaves the DHT."""
        if self._averager is not None:
            with contextlib.suppress(*TIMEOUTS):
                asyncio.run_coroutine_threadsafe(self._stop_rpc_server(self._averager), self._loop).result(_SHUTDOWN_S)
        if self._dht is not None:
            stop_dht(self._dht)

    # ---- commands in the event loop -------------------------------------------------------------------------------

    async def gossip_round(self, round: int, *, is_final: bool = False, **arguments: Any) -> RoundResult:
        """Runs one round on the snapshot; see `RoundRunner.run`."""
        result = await self._rounds.run(round, is_final=is_final, **arguments)
        self._rendezvous.mark_round_ended(is_last=is_final and not result.should_repeat_final_round)
        if result.outcome == "averaged":
            self._averaging_state_index = 1 - self._averaging_state_index
            self._mixer.save_averaging_state(self._memory.averaging_states[self._averaging_state_index])
        return replace(result, averaging_state_index=self._averaging_state_index)

    async def declare(self, from_round: int, is_initial_peer: bool, began_as: str, goes_on: bool) -> MembershipView:
        """Declares this peer, now and every few seconds. The snapshot must hold the parameters that it starts with."""
        self._start_mixer(is_initial_peer=is_initial_peer, kept_in=self._averaging_state_index if goes_on else None)
        return await self._membership.join(from_round, began_as=began_as)

    async def declare_after_restart(self, called: int, began_as: str, kept_in: int, before: tuple[Member, ...]) -> int:
        """Takes over from a network process that has died. Returns the first round in which this peer counts."""
        self._start_mixer(is_initial_peer=False, kept_in=kept_in)
        return await self._membership.rejoin_after_restart(called=called, began_as=began_as, before=before)

    async def restart_mixer(self, is_initial_peer: bool) -> None:
        """Restarts outer momentum from the snapshot, which now holds another peer's model.

        Args:
            is_initial_peer: the whole swarm starts from this model, so it also serves as reference parameters.
        """
        self._start_mixer(is_initial_peer=is_initial_peer)

    async def read_members(self) -> MembershipView:
        return await self._membership.read_members()

    async def update_declaration(self, **fields: Any) -> MembershipView:
        """Declares new values for these fields of `Member`, and reads the others' declarations."""
        if fields.get("is_done"):
            self._rendezvous.set_stage(Stage(is_final=True, round=-1), ())
        return await self._membership.update_declaration(**fields)

    async def leave(self) -> None:
        """Announces the departure. The others leave this peer out from their next round on."""
        await self._membership.leave()

    async def enable_model_downloads(self) -> None:
        """Lets joining peers download this peer's model from now on."""
        assert self._averager is not None
        self._averager.shares_state = True

    async def download(self, donor: str, rest_id: str) -> StateTransfer | str:
        """Returns the model of the peer `donor`, or of any if that is empty; or why there is none.

        Args:
            rest_id: a digest of the tensors that are not averaged. They are left out if the donor has the same.
        """
        asked = (
            [donor] if donor else rank_model_donors(await self._membership.read_members(), self._membership.own.peer_id)
        )
        return await download_model(
            asked, stub=self._rpc_stub_for_peer, size=self._shape.size, layout=self._shape.layout, rest_id=rest_id
        )

    async def neighbours(self, known: tuple[str, ...]) -> Neighbours:
        """Returns the other members and the addresses of the connected ones. Dials `known` if none is connected."""
        others = [member for member in self._membership.view.present if member.peer_id != self._membership.own.peer_id]
        found = await listening_addresses(self._p2p, {member.peer_id for member in others})
        if not found and (there := await dial_peers(self._p2p, known)):
            await self._membership.reconnect(there)
        return Neighbours(tuple(found), tuple(others), take_auth_refusal_messages())

    async def send_to_driver(self, record: bytes) -> None:
        """Sends a record of this external peer to one of the driver's peers. It is lost if none can be reached."""
        self._unsent.append(record)
        async with self._sending:  # keeps the order; an earlier call may already have sent this record
            records = self._unsent
            self._unsent = []
            for member in self._membership.view.present:
                if records and member.peer_index < self._settings.num_peers:
                    with contextlib.suppress(*GONE, asyncio.TimeoutError):
                        await self._rpc_stub_for_peer(member.peer_id).rpc_tell(
                            JoinRequest(gather=pack_record_batch(records)), timeout=ANSWER_S
                        )
                        return

    async def send_note(self, peer_id: str, payload: bytes) -> None:
        """Sends bytes to the training process of another peer, if it can be reached."""
        with contextlib.suppress(*GONE, asyncio.TimeoutError):
            await self._rpc_stub_for_peer(peer_id).rpc_note(JoinRequest(gather=payload), timeout=ANSWER_S)

    async def take_external_records(self) -> list[Record]:
        """Returns the records that external peers have sent for the driver since the last call."""
        return self._external_records.take_records(self._membership.view)

    # ---- the event loop -------------------------------------------------------------------------------------------

    def _run_loop(self, started: Future[None]) -> None:
        self._loop = switch_to_uvloop()
        self._loop.run_until_complete(self._serve(started))

    async def _serve(self, started: Future[None]) -> None:
        self._ended = asyncio.Event()
        self._sending = asyncio.Lock()
        self._replying = asyncio.Lock()
        try:
            await self._start_rpc_server()
        except Exception as error:
            started.set_exception(error)
            return
        started.set_result(None)
        watching = [asyncio.create_task(self._heartbeat_loop()), asyncio.create_task(self._exit_if_child_hangs())]
        await self._ended.wait()
        for task in watching:
            task.cancel()

    async def _start_rpc_server(self) -> None:
        self._p2p = await self._dht.replicate_p2p()
        config = self._config
        gossip = self._config.gossip
        membership = self._membership
        run_id = self._settings.run_id
        schema = f"{self._shape.size}.{self._shape.layout}".encode()
        threads = ThreadPoolExecutor(_MAX_THREADS, "all-reduce")
        self._connections = connections = ConnectionPool(
            self._p2p,
            name=f"{run_id}::rounds",
            stub=self._rpc_stub_for_peer,
            ports=config.swarm.port_range,
            threads=threads,
            hear=lambda peer_id, message: self._rendezvous.on_ready_message(peer_id, message),
        )
        self._rendezvous = rendezvous = Rendezvous(
            peer_id=membership.own.peer_id,
            schema_hash=schema,
            cap_s=lambda stage: config.swarm.final_s if stage.is_final else gossip.matchmaking_s or _MAX_MEETING_S,
            stub=self._rpc_stub_for_peer,
            others=lambda: [member.peer_id for member in membership.view.present],
            on_call=self._on_groupmate_round_start,
            max_round=lambda: membership.max_round,
            is_connected=connections.has_idle_connection,
            retransmit_s=connections.retransmit_s,
            tell=connections.send_ready_message,
        )
        window_s = gossip.matchmaking_s or WINDOW_S
        matchmaking = Matchmaking(
            self._p2p,
            schema,
            self._dht,
            servicer_type=GossipAverager,
            prefix=run_id,
            target_group_size=gossip.group_size,
            min_group_size=gossip.min_group_size,
            min_matchmaking_time=window_s,
            request_timeout=min(3.0, window_s / 2),
            client_mode=False,
        )
        self._rounds = RoundRunner(
            gossip,
            snapshot=self._memory.snapshot,
            delta=self._memory.delta,
            num_parameters=self._shape.num_parameters,
            seed=config.seed,
            signals=self._signals,
            membership=membership,
            rendezvous=rendezvous,
            connections=connections,
            mixer=self._mixer,
            group_mean=GroupAverager(
                connections, own=membership.own.peer_id, mixer=self._mixer, gossip=gossip, threads=threads
            ),
            match=partial(
                find_group_with_hivemind, matchmaking, mixer=self._mixer, rendezvous=rendezvous, window_s=window_s
            ),
        )
        self._averager = GossipAverager(
            membership=membership,
            rendezvous=rendezvous,
            connections=connections,
            matchmaking=matchmaking,
            external=self._external_records,
            layout=self._shape.layout,
            request_model=self._request_model,
            on_note=lambda sender, payload: self._wire.send(Note(sender, payload)),
        )
        await self._averager.add_p2p_handlers(self._p2p, namespace=run_id)
        await connections.start()

    async def _stop_rpc_server(self, averager: GossipAverager) -> None:
        for command in list(self._running):
            command.cancel()
        with contextlib.suppress(OSError, P2PDaemonError):  # a dead daemon delivers no requests anyway
            await averager.remove_p2p_handlers(self._p2p, namespace=self._settings.run_id)
        self._connections.close()
        self._ended.set()

    async def _run_async_command(self, request: Request) -> None:
        try:
            reply = Reply(request.number, await getattr(self, request.command)(**request.arguments))
        except SwarmError as error:
            reply = Reply(request.number, error=error)
        except Exception as error:  # a daemon that has just died, or a bug
            why = f"{type(error).__name__}: {error}".rstrip(": ")
            self._exit_with_root_cause(
                f"the network process of this peer failed: {to_masked_printable_line(why)}", traceback.format_exc()
            )
        if isinstance(reply.value, RoundResult):  # it is small, and a local step may be waiting for it
            self._send_reply(reply)
        else:
            async with self._replying:  # in a thread, because the client may be slow to read
                await self._loop.run_in_executor(None, self._send_reply, reply)

    def _send_reply(self, reply: Reply) -> None:
        file: int | None = None
        if isinstance(reply.value, StateTransfer):  # a model may be large
            try:
                file = save_to_memfd(reply.value)
                reply = Reply(reply.number)
            except (OSError, RuntimeError) as error:
                reply = Reply(reply.number, error=SwarmError(f"not enough memory for a copy of the model: {error}"))
        with contextlib.suppress(OSError):  # the client is gone, and this process is about to end
            self._wire.send(reply, file=file)
        if file is not None:
            os.close(file)

    def _start_mixer(self, *, is_initial_peer: bool, kept_in: int | None = None) -> None:
        self._mixer.start(self._memory.snapshot, is_initial_peer=is_initial_peer and kept_in is None)
        if kept_in is not None:
            self._averaging_state_index = kept_in
            self._mixer.load_averaging_state(self._memory.averaging_states[kept_in])
        self._mixer.save_averaging_state(self._memory.averaging_states[self._averaging_state_index])

    def _rpc_stub_for_peer(self, peer_id: str) -> Any:
        """Returns the RPC stub of another peer."""
        return GossipAverager.get_stub(self._p2p, _parse_peer_id(peer_id), namespace=self._settings.run_id)

    def _on_groupmate_round_start(self, stage: Stage) -> Cause | None:
        """Passes a groupmate's call on to the training process. Returns a cause if this peer cannot come soon."""
        if stage.is_final or stage.round in (self._rendezvous.round, self._signals.last_started_round):
            return None
        self._signals.record_groupmate_round_start(stage.round)
        busy_s = self._signals.busy_since_last_step_s if self._config.gossip.overlap else 0.0
        return Cause(Code.BUSY, f"{busy_s:.0f}") if busy_s else None

    # ---- this peer's model, for joining peers ---------------------------------------------------------------------

    def _request_model(self) -> Future[StateTransfer]:
        """Asks the training process for its model. Concurrent downloads share one request, and so one copy."""
        if (pending := next(iter([*self._model_requests.values()]), None)) is not None:
            return pending
        number = next(self._request_ids)
        future = Future[StateTransfer]()
        self._model_requests[number] = future
        self._wire.send(ModelRequest(number))
        return future

    def _on_model_reply(self, answer: ModelReply, file: int | None) -> None:
        future = self._model_requests.pop(answer.number)
        if file is None:
            future.set_exception(SwarmError(answer.error))
            return
        try:
            future.set_result(load_from_memfd(file, is_read_only=True))
        except pickle.UnpicklingError:  # tensors of a library that this process does not have
            future.set_exception(SwarmError("its model or optimizer holds objects that are not plain tensors"))

    # ---- health ---------------------------------------------------------------------------------------------------

    async def _heartbeat_loop(self) -> None:
        sent = self._membership.view
        while True:
            self._signals.record_heartbeat()
            if self._membership.view is not sent:
                sent = self._membership.view
                self._wire.send(sent)
            await asyncio.sleep(_TICK_S)

    async def _exit_if_child_hangs(self) -> None:
        silent = await wait_for_hung_process(self._dht, self._p2p, silent_s=SILENT_S)
        self._exit_with_root_cause(f"the {silent} of this peer has been hung for {SILENT_S:g} s")

    def _exit_if_process_dies(self, children: DHTWatcher) -> None:
        """Ends this process when the DHT process, the daemon or the training process dies."""
        try:  # the socket may stay open, because children of the training process inherit it
            trainer = open_process_exit_fd(self._wire.remote_credentials[0])
        except ProcessLookupError:
            os._exit(0)
        if not (dead := children.wait_for_exit(trainer)):
            os._exit(0)
        self._exit(f"the {dead} of this peer died")

    def _exit_with_root_cause(self, why: str, trace: str = "") -> NoReturn:
        """Ends this process. If a child has just died, that is the real cause."""
        deadline, dead = time.monotonic() + _DYING_S, ""
        while (
            self._dht_watcher is not None
            and time.monotonic() < deadline
            and not (dead := self._dht_watcher.dead_process_name)
        ):
            time.sleep(0.01)
        if trace and not dead:
            print(trace, file=sys.stderr, flush=True)
        self._exit(f"the {dead} of this peer died" if dead else why)

    def _exit(self, why: str) -> NoReturn:
        with contextlib.suppress(OSError):
            self._wire.send(ExitMessage(why))
        os._exit(1)
