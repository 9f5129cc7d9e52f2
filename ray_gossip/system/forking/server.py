"""The base class of fork servers.

A client connects to the server's abstract socket, which leaves no file. The server kills a child whose owner has died.
Its own death ends no child.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import select
import signal
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ray_gossip.system.forking.launcher import READY, TAKEN
from ray_gossip.system.linux import open_pidfd, set_process_name


@dataclass(frozen=True)
class Child:
    """A forked process."""

    pid: int
    pidfd: int  # a descriptor that becomes readable when the child ends
    owner_pidfd: int  # the same for the process that requested it


class ForkServer(ABC):
    """Forks a child for each connection to `listener`.

    Args:
        idle_s: the server exits after this long without children and requests.
    """

    def __init__(self, listener: socket.socket, *, idle_s: float) -> None:
        self._listener = listener
        self._idle_s = idle_s
        self._children: list[Child] = []
        self._clients: dict[int, int] = {}  # process id -> pidfd; see `_register_client`
        self._poll = select.poll()
        self._poll.register(listener, select.POLLIN)

    def serve(self) -> None:
        """Serves requests until the server has been idle for `idle_s`."""
        last_used = time.monotonic()
        while self._children or time.monotonic() - last_used < self._idle_s:
            events = {descriptor for descriptor, _ in self._poll.poll(None if self._children else 1000 * self._idle_s)}
            for child in [each for each in self._children if {each.pidfd, each.owner_pidfd} & events]:
                if child.pidfd not in events:
                    os.kill(child.pid, signal.SIGKILL)
                _, status = os.waitpid(child.pid, 0)
                for descriptor in (child.pidfd, child.owner_pidfd):
                    self._poll.unregister(descriptor)
                self._children.remove(child)
                self._on_child_exit(child, os.waitstatus_to_exitcode(status))
                os.close(child.pidfd)
                os.close(child.owner_pidfd)
            for client in [client for client, ended in self._clients.items() if ended in events]:
                self._poll.unregister(self._clients[client])
                os.close(self._clients.pop(client))
                self._idle_s = 0.0 if not self._clients else self._idle_s
            if self._listener.fileno() in events:
                connection, _ = self._listener.accept()
                forked = self._fork(connection)
                if forked is not None:
                    self._children.append(forked)
                    for descriptor in (forked.pidfd, forked.owner_pidfd):
                        self._poll.register(descriptor, select.POLLIN)
            if events or self._children:
                last_used = time.monotonic()

    @abstractmethod
    def _fork(self, connection: socket.socket) -> Child | None:
        """Forks a child for a connection. Returns None if the request is refused."""

    @abstractmethod
    def _on_child_exit(self, child: Child, code: int) -> None:
        """Called when a child has ended, with its exit code or the negative number of the signal."""

    def _register_client(self, client: int) -> None:
        """Registers a process. Once all registered ones have ended, the server exits without waiting `idle_s`."""
        if client not in self._clients:
            with contextlib.suppress(ProcessLookupError):
                self._clients[client] = ended = open_pidfd(client)
                self._poll.register(ended, select.POLLIN)

    def _close_inherited_fds(self) -> None:
        """Closes the server's descriptors in a new child."""
        self._listener.close()
        for child in self._children:
            os.close(child.pidfd)
            os.close(child.owner_pidfd)
        for ended in self._clients.values():
            os.close(ended)


def bind_socket_and_preload_modules(
    name: str, report: int, modules: Sequence[str], *, kind: socket.SocketKind, has_threads: bool
) -> socket.socket | None:
    """Binds the socket and imports `modules`. Returns None if the name is taken or an import fails.

    Args:
        report: a descriptor that gets one line: READY, TAKEN, or an error message.
        has_threads: allows imports that start threads. Use it only for libraries that restart them after a fork.
    """
    listener = socket.socket(socket.AF_UNIX, kind)
    try:
        listener.bind(name)
    except OSError:
        os.write(report, TAKEN)
        return None
    listener.listen(128)  # clients queue up during the imports
    try:
        for module in modules:
            importlib.import_module(module)
        threads = Path("/proc/self/task").iterdir()
        others = [(each / "comm").read_text().strip() for each in threads if each.name != str(os.getpid())]
        if others and not has_threads:
            raise RuntimeError(f"these imports started threads that a fork would lose: {', '.join(others)}")
    except Exception as error:  # an import can raise anything
        os.write(report, f"{type(error).__name__}: {error}".replace("\n", " ").encode() + b"\n")
        return None
    gc.collect()
    gc.freeze()  # otherwise each child's first full collection would copy every shared page
    os.write(report, READY)
    os.close(report)
    return listener


def daemonize(module: str, name: str, report: str) -> None:
    """Runs the `main` of `module` in a detached process. `name` has "@" in place of its leading NUL."""
    if os.fork() == 0:
        os.setsid()
        set_process_name(f"rg {module.rpartition('.')[2]}")
        importlib.import_module(module).main(name.replace("@", "\0", 1), int(report))
