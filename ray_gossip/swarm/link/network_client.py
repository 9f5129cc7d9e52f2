"""The client of a peer's network process: it starts the process, calls it, and replaces it when it dies or hangs.

The client never forks the training process and imports no hivemind, so it works in any thread, after CUDA was used,
and with every start method.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import logging
import math
import os
import random
import signal
import socket
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import replace
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import ListenOptions, PeerIdentity, PeerSlot
from ray_gossip.swarm.codec.kernel_cache import cache_environment
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.link import ipc
from ray_gossip.swarm.link.commands import Commands, SwarmEntry
from ray_gossip.swarm.link.fork_server import fork_server_address, remove_peer_folder
from ray_gossip.swarm.link.ipc import (
    ExitMessage,
    MessageSocket,
    ModelRequest,
    ReceivedNote,
    Reply,
    Request,
    SentNote,
    StateTransfer,
)
from ray_gossip.swarm.link.round_link import PendingRound, RoundLink, RoundRequest, ViewUpdate
from ray_gossip.swarm.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.swarm.protocol.group_formation import NOT_KNOWN_YET
from ray_gossip.swarm.protocol.members import Member, MembershipView
from ray_gossip.system.addresses import PortReserver
from ray_gossip.system.forking.launcher import send_signal, start_server, wait_until_readable
from ray_gossip.system.linux import create_memfd, is_abstract_socket_bound, open_process_exit_fd
from ray_gossip.system.log import configure_logger, log_environment

logger = logging.getLogger(__name__)

Result = TypeVar("Result")
_P = ParamSpec("_P")
_Event = ReceivedNote | ViewUpdate | Notice  # what the network process sends unasked
TIMEOUTS = (FutureTimeoutError, TimeoutError)  # two classes before Python 3.11

_HUNG_S = 15.0  # without a heartbeat
_ELEMENTS_PER_S = 1e8  # elements per second: arithmetic on a large state delays heartbeats
_PAUSES_S = (0.0, 1.0, 2.0, 4.0, 8.0)  # before each attempt to start a process
_FIRST_ATTEMPTS = 3
_DIAL_OTHERS_S = 8.0  # timeout of a restart that dials the others, who may be unreachable
_RESTART_S = 30.0  # timeout of a restart that starts alone
_NOTIFY_S = 5.0  # a restart that takes longer is reported before it ends
_MAX_RESTARTS, _RESTART_WINDOW_S = 10, 300.0  # more restarts in this time mean a fault that no restart fixes
_MAX_DIALED = 16  # members that a restart dials
_IMPORT_S = 60.0  # for the imports of the fork server, on busy cores
_END_S = 5.0
_CHANGING_FIELDS = ("max_pause_s", "is_paused", "last_round", "max_silence_s", "is_done")
_RESTARTING = "the network process of this peer is restarting"


class CallInterruptedError(SwarmError):
    """The network process died before it answered. Only this call is lost."""


class NetworkClient:
    """The network process of a peer, as seen from its training process. Creating it joins the DHT.

    Args:
        initial_peers: multiaddrs to dial. Empty to start a new swarm.
        place: assigned by a driver, or chosen by the first peer. None: read the swarm settings and claim a free index.
        shared: prefixes of the config keys that must equal the swarm's.

    Attributes:
        own_member: the fields that the training process has set in this peer's record. Available after `open`.

    Raises:
        ConfigError: the config does not fit the swarm.
        SwarmError: the peer cannot listen, or finds no swarm.
    """

    pending_round: PendingRound | None = None  # the round in flight
    _missed_rounds: Future[list[MissedRound]] | None = None  # since `stop_listening` has asked for them

    def __init__(
        self,
        config: Config,
        *,
        listen: ListenOptions,
        initial_peers: Sequence[str],
        place: PeerSlot | None = None,
        shared: tuple[str, ...] = ("",),
    ) -> None:
        configure_logger()
        self.notices: list[Notice] = []  # for the user; the caller removes those that it has shown
        self.first_round = -1  # set in a resumed run, else -1
        self.lost_initial_peers: frozenset[int] = frozenset()  # indices of initial peers that will not come
        self.is_leaving = False  # if set, local steps wait for no round, unless the delay is fixed
        self.view = MembershipView()  # the network process keeps it current
        # Gets the peer id of the sender and the payload, in a thread that must not block.
        self.on_note: Callable[[str, bytes], None] = lambda sender, payload: None

        self._config = config
        self._listen = listen.with_absolute_path()
        self._ports = PortReserver(config.swarm.port_range)
        self._key_file = create_memfd("ray_gossip identity")  # keeps the peer id through restarts
        self._close_key_file = weakref.finalize(self, os.close, self._key_file)
        self._lock = threading.Lock()  # guards `_process` and `_is_ending`
        self._is_restarting = threading.Event()
        self._is_ending = False
        self._view_lock = threading.Lock()
        self._view_taken_at_s = -math.inf
        self._sender: threading.Thread | None = None  # waits for the device to write a message, then starts the round
        self._restarts: deque[float] = deque(maxlen=_MAX_RESTARTS)
        self._fatal_error = ""  # the reason why restarts have stopped

        # The state that a restarted process takes over.
        self._initial_peers = tuple(initial_peers)
        self._copy_for_transfer: Callable[[ModelRequest], StateTransfer] | None = None
        self._has_joined = False

        entry = SwarmEntry(self._initial_peers, place, shared, config.swarm.start_s)
        self._process, self.identity = self._start_first_process(entry)
        logger.info("peer %d listens at %s", self.identity.peer_index, ", ".join(self.identity.multiaddrs))

    @property
    def pid(self) -> int:
        """The id of the current network process."""
        return self._process.pid

    @property
    def last_started_round(self) -> int:
        """The latest round that this peer has begun, including earlier parts of a resumed run; -1 if none."""
        return max(self.signals.last_started_round, self.first_round - 1)

    @property
    def is_unlinked(self) -> bool:
        """Whether this peer sits out all rounds, because it cannot reach another member."""
        return self.identity.peer_id in self.view.unlinked

    def open(self, shape: StateShape, *, node: str = "", data: str = "") -> None:
        """Prepares the averaging of states of this shape.

        Args:
            node: peers with the same node share a machine.
            data: a digest of this peer's copy of the swarm's data set. Empty if the peer brings its own data.
        """
        self.shape = shape
        self._awake, self._silent_s = AwakeTimer(time.monotonic), 0.0
        self.memory = SharedBuffers.from_shape(shape)
        self.signals = SharedSignals(self.memory.signals)
        self.signals.initialize()
        _, index, incarnation = self.identity.slot
        layout = f"{shape.size}.{shape.layout}"
        self.own_member = Member(self.identity.peer_id, index, incarnation, node=node, layout=layout, data=data)
        try:
            self._send_open_command(self._process)
        except CallInterruptedError as died:
            self._restart(str(died))
            self.restart_if_dead_or_hung()

    def set_state_provider(self, copy_for_transfer: Callable[[ModelRequest], StateTransfer]) -> None:
        """Lets other peers download the model that this function copies. It runs in a separate thread."""
        self._copy_for_transfer = self._process.copy_for_transfer = copy_for_transfer

    def shutdown(self) -> None:
        """Kills the network process and its children. They keep nothing that a clean end would save."""
        with self._lock:
            self._is_ending = True
        self._process.kill()
        self._ports.release()
        if self._sender is not None:  # Python aborts if it exits while a thread is in torch. A hung device may hold it
            self._sender.join(_END_S / 2)
        if not self._is_restarting.is_set():  # otherwise the restart thread may still need the file
            self._close_key_file()

    # ---- rounds ---------------------------------------------------------------------------------------------------

    def start_round(self, request: RoundRequest, wait_for_message: Callable[[], None] | None) -> None:
        """Starts a round. If a device is still writing its message, another thread waits for that."""
        assert self._process.link is not None
        pending = PendingRound(self._process.link, request, self._on_event)
        self.signals.missing = NOT_KNOWN_YET
        if self._is_restarting.is_set():
            pending.outcome = RoundResult.from_interruption(request.round, _RESTARTING)
        elif wait_for_message is None:
            pending.send()
        else:
            self._sender = threading.Thread(target=pending.send, args=[wait_for_message], name="round", daemon=True)
            self._sender.start()
        self.pending_round = pending

    def has_round_ended(self) -> bool:
        return self.pending_round is not None and self.pending_round.wait()

    def take_result(self) -> RoundResult:
        """Returns the result of the round in flight, which has ended, or raises its error."""
        assert self.pending_round is not None
        outcome = self.pending_round.outcome
        assert outcome is not None
        if isinstance(outcome, Exception):
            raise outcome
        self.pending_round = None
        self.signals.is_in_allreduce = False  # the process may have died in one
        return outcome

    @property
    def has_listened(self) -> bool:
        """Whether the network process has missed rounds for the trainer, or is still fetching them."""
        return bool(self.signals.has_listened) or self._missed_rounds is not None

    def stop_listening(self, within_s: float = 0.0) -> bool:
        """Asks for the missed rounds, and returns whether they have arrived."""
        self._missed_rounds = self._missed_rounds or self.call(Commands.take_missed_rounds)
        if within_s:
            concurrent.futures.wait([self._missed_rounds], within_s)
        return self._missed_rounds.done()

    def take_missed_rounds(self) -> list[MissedRound]:
        """Returns the rounds for which `stop_listening` has asked."""
        asked, self._missed_rounds = self._missed_rounds, None
        try:
            return [] if asked is None else asked.result()
        except CallInterruptedError:  # the means are lost, so the peer fetches them again
            return []

    def restart_averaging(self) -> list[MissedRound]:
        """See `Commands.restart_averaging`. The result includes the rounds for which `stop_listening` has asked."""
        try:
            latest = self.wait(self.call(Commands.restart_averaging))
        except CallInterruptedError:  # a new process has nothing to drop
            latest = []
        return [*self.take_missed_rounds(), *latest]

    # ---- calls ----------------------------------------------------------------------------------------------------

    def call(
        self, command: Callable[Concatenate[Commands, _P], Awaitable[Result]], *files: _P.args, **arguments: _P.kwargs
    ) -> Future[Result]:
        """Calls one of the `Commands`. The future fails with `CallInterruptedError` if the process dies first."""
        if self._is_restarting.is_set():
            return make_interrupted_future(_RESTARTING)
        return self._process.call(command, *files, **arguments)

    def wait(self, future: Future[Result], *, within_s: float = math.inf) -> Result:
        """Returns the result of a call, and watches the process meanwhile. The server bounds downloads.

        Raises:
            SwarmError: the call failed or took too long, or no process can be started any more.
        """
        return _result_within(future, within_s, self.restart_if_dead_or_hung)

    def send_note(self, peer_id: str, payload: bytes) -> None:
        """Sends bytes to `on_note` of another peer. They may be lost or overtaken. Safe in any thread."""
        if not self._is_restarting.is_set():
            self._process.send(SentNote(peer_id, payload))

    def _on_event(self, event: _Event) -> None:
        match event:
            case ReceivedNote(sender, payload):
                self.on_note(sender, payload)
            case ViewUpdate(taken_at_s, members) if members:  # a new process knows nobody at first
                with self._view_lock:
                    if taken_at_s >= self._view_taken_at_s:
                        earlier = self.view
                        self.view, self._view_taken_at_s = MembershipView(members), taken_at_s
                        _log_changes(earlier, self.view)
            case Notice():
                self.notices.append(event)

    # These commands change what the next process must know, so the client records them.

    def join(self, from_round: int, *, began_as: str = "") -> Future[None]:
        self.own_member = self.own_member._replace(from_round=from_round, began_as=began_as)
        self._has_joined = True
        logger.info("joining the swarm from round %d on", from_round)
        return self.call(Commands.join, from_round=from_round, began_as=began_as)

    def update_record(self, **fields: Any) -> Future[None]:
        self.own_member = self.own_member._replace(**fields)
        return self.call(Commands.update_record, **fields)

    # ---- start and restart ----------------------------------------------------------------------------------------

    def restart_if_dead_or_hung(self) -> None:
        """Restarts the process in the background if it is dead or hung. Cheap enough for every local step.

        Raises:
            SwarmError: restarts have failed, or were needed too often.
        """
        if self._fatal_error:
            raise SwarmError(self._fatal_error)
        if self._is_restarting.is_set() or self._is_ending:
            return
        hung_s = _HUNG_S + self.shape.size / _ELEMENTS_PER_S
        self._silent_s += self._awake.lap_s()
        if self.signals.has_heartbeat:
            self.signals.has_heartbeat, self._silent_s = False, 0.0
        if self._process.exit_reason:
            self._begin_restart(self._process.exit_reason)
        elif self._silent_s > hung_s:
            self._begin_restart(f"the network process of this peer has been hung for {hung_s:.0f} s")

    def wait_for_restart(self, within_s: float) -> None:
        """Waits for a restart to end, if one is needed."""
        deadline = time.monotonic() + within_s
        self.restart_if_dead_or_hung()
        while self._is_restarting.is_set() and time.monotonic() < deadline:
            time.sleep(0.05)

    def _start_first_process(self, entry: SwarmEntry) -> tuple[NetworkProcess, PeerIdentity]:
        """Starts the first process. Unlike a restart, this blocks, raises its error, and has no state to restore."""
        deadline = time.monotonic() + entry.start_s
        for pause_s in _PAUSES_S[:_FIRST_ATTEMPTS]:
            time.sleep(pause_s)
            process = NetworkProcess(self._on_event)
            try:
                return process, self._join_dht(process, entry)
            except SwarmError as error:  # also when the DHT process or the daemon dies
                process.kill()
                logger.warning("the network process could not join the DHT: %s", error)
                latest = error
                if time.monotonic() > deadline:
                    break
            except BaseException:
                process.kill()
                raise
        raise latest

    def _begin_restart(self, why: str) -> None:
        now = time.monotonic()
        if len(self._restarts) == _MAX_RESTARTS and now - self._restarts[0] < _RESTART_WINDOW_S:
            self._fatal_error = f"{why}, for the {_MAX_RESTARTS + 1}th time in {_RESTART_WINDOW_S:g} s"
            raise SwarmError(self._fatal_error)
        self._restarts.append(now)
        self._is_restarting.set()
        threading.Thread(target=self._restart, args=[why], name="network restart", daemon=True).start()

    def _restart(self, why: str) -> None:
        started = time.monotonic()
        latest = why
        notifier = Notifier(self.notices.append)
        logger.warning("restarting the network process: %s", why)
        self._process.kill()
        for attempt, pause_s in enumerate(_PAUSES_S):
            if time.monotonic() - started > _NOTIFY_S:
                notifier.say_once("restarting", f"{why}; it could not be restarted yet: {latest}")
            time.sleep(pause_s)
            if self._is_ending:
                return
            # If the others are gone or restart too, later attempts start alone and dial the known members later.
            # A peer that knows none would stay alone, so it tries its initial peers until the last attempt.
            dials = attempt == 0 or (len(self.view.members) < 2 and pause_s != _PAUSES_S[-1])
            try:
                process, identity = self._start_replacement_process(self._addresses_to_dial() if dials else ())
            except Exception as error:  # an exception in this thread would never reach the training thread
                logger.warning("could not restart the network process", exc_info=True)
                latest = str(error) or type(error).__name__
                continue
            with self._lock:
                if self._is_ending:
                    process.kill()
                    return
                self._process = process
                process.copy_for_transfer = self._copy_for_transfer
            self.identity = replace(self.identity, peer_id=identity.peer_id, multiaddrs=identity.multiaddrs)
            self._silent_s = 0.0
            took_s = time.monotonic() - started
            logger.info("the new network process %d is up after %.1f s", process.pid, took_s)
            text = f"{why}; another one took its place after {took_s:.1f} s"
            self.notices.append(Notice.create(text, code="restarted", took_s=took_s))
            break
        else:
            self._fatal_error = f"{why}, and it could not be restarted" + (f": {latest}" if latest != why else "")
        self._is_restarting.clear()
        if not self._fatal_error:  # the trainer may have changed these since the new process got the record
            self.call(Commands.update_record, **{name: getattr(self.own_member, name) for name in _CHANGING_FIELDS})

    def _start_replacement_process(self, initial_peers: Sequence[str]) -> tuple[NetworkProcess, PeerIdentity]:
        """Starts a process with the peer id, port and index of the previous one, and restores its state."""
        known = self.view.members
        process = NetworkProcess(self._on_event)
        try:
            self._listen = self._listen.with_port_from_multiaddrs(self.identity.multiaddrs)
            start_s = _DIAL_OTHERS_S if initial_peers else _RESTART_S
            identity = self._join_dht(process, SwarmEntry(initial_peers, self.identity.slot, (), start_s))
            self.own_member = self.own_member._replace(peer_id=identity.peer_id)
            self._send_open_command(process)
            if self._has_joined:
                _result_within(process.call(Commands.join, known=known), self._config.swarm.start_s)
        except Exception:
            process.kill()
            raise
        return process, identity

    def _join_dht(self, process: NetworkProcess, entry: SwarmEntry) -> PeerIdentity:
        listen = self._listen.with_port_in_range(self._ports)
        joining = process.call(Commands.join_dht, self._key_file, config=self._config, listen=listen, entry=entry)
        return cast(PeerIdentity, _result_within(joining, 4 * entry.start_s))

    def _send_open_command(self, process: NetworkProcess) -> None:
        process.link = link = RoundLink(self.memory, os.eventfd(0), os.eventfd(0))
        files = self.memory.file, link.request_event, link.result_event
        opening = process.call(Commands.open, *files, shape=self.shape, own=self.own_member)
        _result_within(opening, 2 * self._config.swarm.start_s)

    def _addresses_to_dial(self) -> Sequence[str]:
        """Returns the multiaddrs of some members, because the initial peers may be gone by now."""
        others = [member for member in self.view.present if member.peer_id != self.identity.peer_id]
        sample = random.sample(others, min(_MAX_DIALED, len(others)))
        return [f"{address}/p2p/{each.peer_id}" for each in sample for address in each.addresses] or self._initial_peers


def _log_changes(earlier: MembershipView, view: MembershipView) -> None:
    if not logger.isEnabledFor(logging.INFO):
        return
    before = {member.peer_index for member in earlier.present}
    now = {member.peer_index for member in view.present}
    if now != before:
        logger.info("members: %d; new: %s; gone: %s", len(now), sorted(now - before), sorted(before - now))


def _result_within(future: Future[Result], within_s: float, watch: Callable[[], None] = lambda: None) -> Result:
    deadline = time.monotonic() + within_s
    while not concurrent.futures.wait([future], 1.0).done:
        watch()
        if time.monotonic() > deadline:
            raise SwarmError(f"the network process of this peer has not answered for {within_s:g} s")
    return future.result()


def make_interrupted_future(why: str) -> Future[Any]:
    """Returns a future that has failed with `CallInterruptedError`."""
    future = Future[Any]()
    future.set_exception(CallInterruptedError(why))
    return future


class StartedProcess:
    """A network process that has just started.

    Args:
        folder: its temporary folder, if it has one.
    """

    def __init__(self, wire: MessageSocket, pid: int, folder: str | None) -> None:
        self.wire = wire
        self.pid = pid
        self._folder = folder
        self._lock = threading.Lock()  # guards `_pidfd`
        self._pidfd: int | None = open_process_exit_fd(pid)

    def kill(self) -> None:
        """Kills the process. The kernel then kills its children."""
        self.wire.close()
        with self._lock:
            pidfd = self._pidfd
            self._pidfd = None
        if pidfd is not None:
            with contextlib.suppress(ProcessLookupError):
                send_signal(pidfd, signal.SIGKILL, pid=self.pid)
            wait_until_readable(pidfd, within_s=_END_S)
            os.close(pidfd)
            if self._folder is not None:  # the fork server removes it too, but may be gone
                remove_peer_folder(self._folder)


class NetworkProcess:
    """The connection to one network process, from its start to its end."""

    def __init__(self, on_event: Callable[[_Event], None] = lambda event: None) -> None:
        self._on_event = on_event
        self._request_ids = itertools.count()
        self._futures = dict[int, Future[Any]]()
        self._lock = threading.Lock()  # guards `_futures` and `exit_reason`
        self.exit_reason = ""
        self.link: RoundLink | None = None
        self.copy_for_transfer: Callable[[ModelRequest], StateTransfer] | None = None
        self._started = start_network_process()
        self._wire = self._started.wire
        self.pid = self._started.pid
        threading.Thread(target=self._receive_loop, name="network client", daemon=True).start()

    def call(
        self, command: Callable[Concatenate[Commands, _P], Any], *files: _P.args, **arguments: _P.kwargs
    ) -> Future[Any]:
        number, future = next(self._request_ids), Future[Any]()
        with self._lock:
            if self.exit_reason:
                return make_interrupted_future(self.exit_reason)
            self._futures[number] = future
        self.send(Request(number, command.__name__, arguments), *cast(Sequence[int], files))
        return future

    def send(self, message: Request | SentNote, *files: int) -> None:
        with contextlib.suppress(OSError):  # the receiving thread notices the closed socket
            self._wire.send(message, *files)

    def kill(self) -> None:
        self._started.kill()

    def _receive_loop(self) -> None:
        why = "the network process of this peer died"
        try:
            while True:
                match self._wire.receive():
                    case Reply() as reply, files:
                        self._resolve_future(reply, *files)
                    case ModelRequest() as request, _:
                        threading.Thread(target=self._send_model, args=[request], daemon=True).start()
                    case (ReceivedNote() | ViewUpdate() | Notice()) as event, _:
                        self._on_event(event)
                    case ExitMessage() as message, _:
                        why = message.why
        except EOFError:
            pass
        finally:  # also after an unreadable message, or callers would wait forever
            with self._lock:
                self.exit_reason = why
                left = self._futures
                self._futures = {}
            if self.link is not None:
                self.link.interrupt(why)
            for future in left.values():
                future.set_exception(CallInterruptedError(why))

    def _resolve_future(self, reply: Reply, file: int | None = None) -> None:
        with self._lock:
            future = self._futures.pop(reply.number)
        if reply.error is not None:
            future.set_exception(reply.error)
            return
        try:
            value = reply.value if file is None else ipc.load_from_memfd(file)
        except Exception as error:  # the caller gets the error, and later replies must still arrive
            future.set_exception(SwarmError(f"not enough memory for the downloaded model: {error}"))
        else:
            future.set_result(value)

    def _send_model(self, request: ModelRequest) -> None:
        self.call(Commands.begin_model_copy)
        try:
            if self.copy_for_transfer is None:
                raise SwarmError("it does not share its model yet")
            file = ipc.save_to_memfd(self.copy_for_transfer(request))
        except BaseException as error:  # includes a Ctrl-C that hits the training thread during the copy
            self.call(Commands.deliver_model, why_not=str(error) or type(error).__name__)
            return  # the joining peer shows the reason, and asks another donor
        self.call(Commands.deliver_model, file)
        os.close(file)


def start_network_process() -> StartedProcess:
    """Has the fork server fork a network process. Tests and the simulation replace this function."""
    name = fork_server_address()
    why = "it or its fork server kept exiting without an error"
    for _ in range(5):
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.connect(name)
        except OSError:
            connection.close()
            if problem := _start_fork_server(name):  # another attempt would fail in the same way
                why = problem
                break
            continue
        wire = MessageSocket(connection)
        if wire.remote_credentials[1] != os.getuid():
            raise SwarmError("another user is listening on the socket of this user's fork server")
        connection.settimeout(_IMPORT_S)
        try:
            stderr = [2] if connection.fileno() > 2 else []  # it may be closed
            wire.send(log_environment() | cache_environment(), *stderr)
            greeting, _ = wire.receive()
        except TimeoutError:  # the fork server hangs; its children survive the kill
            why = f"its fork server has not answered for {_IMPORT_S:g} s"
            os.kill(wire.remote_credentials[0], signal.SIGKILL)
            wire.close()
            continue
        except (EOFError, OSError):  # it has just exited because it was idle
            wire.close()
            continue
        if isinstance(greeting, ExitMessage):
            wire.close()
            raise SwarmError(greeting.why)
        connection.settimeout(None)
        pid, folder = greeting
        return StartedProcess(wire, pid, folder)
    raise SwarmError(
        f"the network process of this peer did not start: {why}; does `python -c 'import hivemind'` work there?"
    )


@contextlib.contextmanager
def preloading_fork_server() -> Iterator[None]:
    """Lets the fork server import torch and hivemind during the block, unless it runs. That takes seconds.

    If it fails, or has exited for lack of work by then, `start_network_process` starts it again.
    """
    name = fork_server_address()
    if is_abstract_socket_bound(name):  # a connection would make it fork
        yield
        return

    thread = threading.Thread(target=_start_fork_server, args=[name], name="fork server start", daemon=True)
    thread.start()
    yield
    thread.join()


def _start_fork_server(name: str) -> str:
    """Starts the fork server. Returns the reason for a failure, or an empty string."""
    # A module beside the user's script may shadow one that the server needs, so that folder is left out.
    users = {"", str(Path.cwd()), str(Path(sys.argv[0]).absolute().parent)}
    path = [each for each in map(str, sys.path) if each not in users or Path(each, "hivemind/__init__.py").is_file()]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path), "CUDA_VISIBLE_DEVICES": ""}
    # The process uses no device, and a device's plugin may lie in one of those folders.
    environment["TORCH_DEVICE_BACKEND_AUTOLOAD"] = "0"
    module = "ray_gossip.swarm.link.fork_server"
    return start_server(module, name, python=sys.executable, within_s=_IMPORT_S, environment=environment, cwd="/")
