"""The machines of a simulation, each with a training process and a network process, and the faults that strike them.

Example:
    @simulated
    def test_peer_that_wakes_takes_the_model():
        def loop(machine):
            model, optimizer = ...
            with ray_gossip.join(model, optimizer=optimizer, founders=2, initial_peers=machine.initial_peers()):
                for _ in range(300):
                    time.sleep(0.1)  # computing takes no time by itself
                    ...

        swarm = Swarm()
        first, second = swarm.start(loop), swarm.start(loop)
        time.sleep(10)
        second.freeze(15)
        swarm.wait_until_all_end()
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import os
import re
import select
import socket
import sys
import time
import traceback
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any, NamedTuple, NoReturn

from ray_gossip.loop import join_swarm
from ray_gossip.swarm.link import network_client
from ray_gossip.swarm.link.ipc import MessageSocket
from ray_gossip.swarm.network.dht import configure_hivemind_logs
from ray_gossip.swarm.network.download_channels import DonorChannel
from ray_gossip.swarm.network.network_server import NetworkServer
from ray_gossip.swarm.protocol.messages import DownloadRequest

from . import network
from .libp2p import Directory, SimulatedTransport
from .network import Host, Link, Network
from .scheduler import SCHEDULER, Process

_CALL_DONOR = DonorChannel.call
_NOTICE = re.compile(r"ray_gossip: \[([\w.]+)\] (.*)")


class Line(NamedTuple):
    """What a machine has printed."""

    at_s: float  # since the swarm was made
    machine: int
    code: str  # empty unless it is a notice
    text: str

    def __str__(self) -> str:
        return f"{self.at_s:8.2f}  machine {self.machine}  {f'[{self.code}] ' if self.code else ''}{self.text}"


class Swarm:
    """All machines of a simulation. Make one in a function that `runner.py` runs.

    Args:
        peers_per_node: so many consecutive machines count as one node for `gossip.schedule=local`.

    Attributes:
        lines: what the machines have printed, in order. It also goes to standard output.
    """

    def __init__(self, *, peers_per_node: int = sys.maxsize) -> None:
        self._peers_per_node = peers_per_node
        self.network = Network()
        self.directory = Directory()
        self.machines: list[Machine] = []
        self.lines: list[Line] = []
        self._began_at = SCHEDULER.now
        self._replace_system_calls()

    @property
    def now_s(self) -> float:
        return SCHEDULER.now - self._began_at

    @property
    def running(self) -> list[Machine]:
        """The machines whose loops have neither ended nor been killed."""
        return [machine for machine in self.machines if machine.is_running]

    def start(self, loop: Callable[[Machine], Any], link: Link | None = None) -> Machine:
        """Starts a machine that runs a training script."""
        self.machines.append(machine := Machine(self, loop, link or Link()))
        return machine

    def cut(self, side: Iterable[Machine], for_s: float, *, from_only: Iterable[Machine] | None = None) -> None:
        """Cuts some machines off from all others that exist now, or from some of them."""
        side = list(side)
        others = [machine for machine in self.machines if machine not in side] if from_only is None else from_only
        self.network.cut(side, others, for_s)

    def wait_until(self, condition: Callable[[], object], *, within_s: float) -> bool:
        """Returns whether a condition has come true in time. It looks ten times a second."""
        deadline = SCHEDULER.now + within_s
        while not condition() and SCHEDULER.now < deadline:
            time.sleep(0.1)
        return bool(condition())

    def wait_until_all_end(self, *, within_s: float = 3600.0) -> None:
        """Raises AssertionError if a loop is still running then, or has raised."""
        self.wait_until(lambda: not self.running, within_s=within_s)
        assert not self.running, f"the machines {[each.number for each in self.running]} still run after {within_s} s"
        for machine in self.machines:
            assert machine.error is None, "".join(traceback.format_exception(machine.error))

    def notices(self, code: str) -> list[Line]:
        return [line for line in self.lines if line.code == code]

    def record_line(self, text: str) -> None:
        machine = SCHEDULER.running.process.owner
        notice = _NOTICE.fullmatch(text)
        code, text = notice.groups() if notice else ("", text)
        self.lines.append(Line(self.now_s, -1 if machine is None else machine.number, code, text))
        print(self.lines[-1])

    def _replace_system_calls(self) -> None:
        def call_donor(channel: DonorChannel, request: DownloadRequest) -> AsyncGenerator[bytes, None]:
            self.directory.on_call(type(request).__name__)
            return _CALL_DONOR(channel, request)

        def name_node() -> str:
            return f"node {SCHEDULER.running.process.owner.number // self._peers_per_node}"

        replacements: dict[Any, dict[str, object]] = {
            DonorChannel: {"call": call_donor},
            join_swarm: {"machine_id": name_node},
            network_client: {"start_network_process": _NetworkProcess},
            socket: {"create_connection": network.create_connection, "create_server": network.TcpListener},
            asyncio: {"open_connection": network.open_connection},
            os: {"getpid": lambda: SCHEDULER.running.process.pid, "_exit": _exit_process},
            sys: {"stderr": _Stderr(self)},
        }
        for owner, values in replacements.items():
            for name, value in values.items():
                setattr(owner, name, value)
        configure_hivemind_logs()


class Machine(Host):
    """One machine, which runs one peer.

    Attributes:
        result, error: what its loop has returned or raised.
    """

    _pids = itertools.count(1000)

    def __init__(self, swarm: Swarm, loop: Callable[[Machine], Any], link: Link) -> None:
        super().__init__(swarm.network, link)
        self.swarm = swarm
        self.result: Any = None
        self.error: Exception | None = None
        self.was_killed = False
        self._processes: list[Process] = []
        self._wakes_at = 0.0

        self._trainer = self.new_process()
        self._trainer.on_exit.append(self.kill_network_process)  # as the fork server does
        SCHEDULER.spawn(self._trainer, lambda: self._run(loop))

    @property
    def is_running(self) -> bool:
        return not self._trainer.is_dead

    def initial_peers(self) -> list[str]:
        """Returns the addresses of the earlier machines that run, once one has any. Empty if there are none."""
        while earlier := [each for each in self.swarm.running if each.number < self.number]:
            daemons = [each for each in self.swarm.directory.daemons.values() if each.host in earlier]
            if daemons:
                return [f"{each.address}/p2p/{each.peer_id}" for each in daemons]
            time.sleep(0.1)
        return []

    # ---- faults ---------------------------------------------------------------------------------------------------

    def kill(self, *, with_machine: bool = False) -> None:
        """Kills its processes. A machine that lives on closes their connections, and refuses new ones."""
        self.was_killed = self.is_running
        self.is_off = with_machine
        self._trainer.kill()

    def kill_network_process(self) -> None:
        for process in self._processes[1:]:
            process.kill()

    def freeze(self, for_s: float, *, link_first_s: float = 0.0) -> None:
        """Suspends the machine. Its clock runs on, as after SIGSTOP or the pause of a virtual machine.

        Args:
            link_first_s: its threads run on for so long, but its last bytes stay behind, as if they had been lost.
        """
        self.is_asleep = True
        self._wakes_at = max(self._wakes_at, SCHEDULER.now + for_s)
        SCHEDULER.call_at(self._wakes_at, self._wake)
        if link_first_s:
            SCHEDULER.call_at(SCHEDULER.now + link_first_s, self._stop_threads)
        else:
            self._stop_threads()

    def break_connections(self) -> None:
        for connection in self.sockets:
            connection.reset()

    def _stop_threads(self) -> None:
        for process in self._processes:
            process.is_frozen = True

    def _wake(self) -> None:
        if SCHEDULER.now >= self._wakes_at:
            self.is_asleep = False
            for process in self._processes:
                process.thaw()
            while self.on_wake:
                self.on_wake.pop(0)()

    # ---- processes ------------------------------------------------------------------------------------------------

    def new_process(self) -> Process:
        self._processes.append(Process(next(self._pids), self, is_frozen=self.is_asleep))
        return self._processes[-1]

    def _run(self, loop: Callable[[Machine], Any]) -> None:
        try:
            self.result = loop(self)
        except Exception as error:
            self.error = error
            print(f"its loop has raised {error!r}", file=sys.stderr)
        self._trainer.kill()


class _NetworkProcess(network_client.StartedProcess):
    """Runs the real `NetworkServer` in a simulated process."""

    def __init__(self) -> None:
        machine: Machine = SCHEDULER.running.process.owner
        own, other = (MessageSocket(_UnixSocket(fileno=each.detach())) for each in socket.socketpair())
        self.wire = own
        self._process = process = machine.new_process()
        self.pid = process.pid
        process.on_exit.append(other.close)

        def serve() -> None:
            with contextlib.suppress(EOFError, OSError):  # the training process is gone
                NetworkServer(other, SimulatedTransport(machine.swarm.directory), folder=None).run()
            process.kill()

        SCHEDULER.spawn(process, serve)

    def kill(self) -> None:
        self.wire.close()
        self._process.kill()


class _UnixSocket(socket.socket):
    """A real socket that waits in the simulation instead of in the kernel."""

    def _when_ready(self, mask: int, call: Callable[..., Any], *arguments: Any) -> Any:
        self.setblocking(False)
        while True:
            try:
                return call(*arguments)
            except BlockingIOError:
                SCHEDULER.wait_for_files({self.fileno(): mask})

    def recvmsg(self, *arguments: Any) -> Any:
        return self._when_ready(select.EPOLLIN, super().recvmsg, *arguments)

    def recv_into(self, *arguments: Any) -> Any:
        return self._when_ready(select.EPOLLIN, super().recv_into, *arguments)

    def sendmsg(self, *arguments: Any) -> Any:
        return self._when_ready(select.EPOLLOUT, super().sendmsg, *arguments)

    def sendall(self, content: Any, flags: int = 0) -> None:
        unsent = memoryview(content)
        while unsent:
            unsent = unsent[self._when_ready(select.EPOLLOUT, self.send, unsent) :]


class _Stderr(io.TextIOBase):
    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._unfinished = ""

    def write(self, text: str) -> int:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        for line in lines:
            self._swarm.record_line(line)
        return len(text)


def _exit_process(code: int) -> NoReturn:
    SCHEDULER.running.process.kill()
    while True:
        SCHEDULER.wait()
