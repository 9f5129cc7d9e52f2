"""The process from which all network processes of a machine are forked: it has imported what they need, once.

It starts with the first network process and ends with the last. A network process whose training process has died is
killed by it; its own death ends no network process. Nothing of a peer runs here.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import os
import shutil
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from ray_gossip.forking.launcher import changed_at, other_end
from ray_gossip.forking.server import Child, ForkServer, prepared
from ray_gossip.gossip.tokens import PEER_FOLDERS
from ray_gossip.gossip.wire import Wire
from ray_gossip.linux import end_of
from ray_gossip.resources import pid_namespace
from ray_gossip.usage import allow_many_files

_SERVER = "ray_gossip.hive.process"  # only the fork server imports it, and hivemind with it
_IDLE_S = 0.5  # without a network process; then it ends
_REMOVE_S, _AGAIN_S = 5.0, 0.05  # for which a folder is tried to be removed, and how often


@functools.cache  # a network process that is replaced comes from the same fork server, whatever was changed since
def address() -> str:
    """Of this machine's fork server for this user, this job's share of the machine, this Python and this code. An
    abstract socket: no file is left."""
    package, share = Path(__file__).parents[1], Path("/proc/self/cgroup").read_text()
    files = Path("/proc/self/ns/mnt").stat().st_ino  # those of a container end with it
    identity = f"{os.getuid()}:{pid_namespace()}:{files}:{share}:{sys.executable}:{package}:{changed_at()}"
    return f"\0ray_gossip.{hashlib.sha256(identity.encode()).hexdigest()[:24]}"


def title(parent: int) -> str:
    """What `ps -o pid,comm` shows of the network process of a training process, and of what it has forked; 15
    characters."""
    return f"sidecar {parent}"


class Leftovers:
    """Folders of network processes that have ended. Their DHT processes and daemons die a moment later, and may still
    write."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}  # folder -> when to give it up

    def add(self, folder: str) -> None:
        self._until[folder] = time.monotonic() + _REMOVE_S

    def remove_all(self) -> None:
        """Wait until they are removed, or given up."""
        while self.remove():
            time.sleep(_AGAIN_S)

    def remove(self) -> bool:
        """Try once. Returns whether some are left to be tried again."""
        for folder, until in [*self._until.items()]:
            shutil.rmtree(folder, ignore_errors=True)
            if not os.path.lexists(folder) or time.monotonic() > until:
                del self._until[folder]
        return bool(self._until)


class NetworkForkServer(ForkServer):
    """Forks network processes; a child's owner is the training process that it belongs to."""

    def __init__(self, listener: socket.socket, serve: Callable[..., None]) -> None:
        super().__init__(listener, idle_s=_IDLE_S)
        self._serve = serve
        self._folders: dict[int, str] = {}  # of temporary files, by the process id of a network process
        self._leftovers = Leftovers()

    def _fork(self, connection: socket.socket) -> Child | None:
        with connection:
            parent, user = other_end(connection)
            if user != os.getuid():
                return None
            try:
                parent_ended = end_of(parent)
            except ProcessLookupError:  # it has died meanwhile
                return None
            try:  # in /tmp: a socket's path has 107 characters at most
                folder = tempfile.mkdtemp(prefix=f"{PEER_FOLDERS}{parent}-", dir="/tmp")
            except OSError:  # a full disk ends no fork server; the network process says what it cannot do without
                folder = None
            pid = os.fork()
            if pid == 0:
                try:
                    self._let_go()
                    os.close(parent_ended)
                    Path("/proc/self/comm").write_text(title(parent))
                    with contextlib.suppress(OSError):  # it has died meanwhile
                        os.sched_setaffinity(0, os.sched_getaffinity(parent))  # processes of one job may have their own
                    self._serve(Wire(connection), folder=folder)
                except BaseException:
                    traceback.print_exc()
                finally:
                    os._exit(1)
        if folder is not None:
            self._folders[pid] = folder
        return Child(pid, end_of(pid), parent_ended)

    def _over(self, child: Child, code: int) -> None:
        folder = self._folders.pop(child.pid, None)
        if folder is not None:
            self._leftovers.add(folder)

    def _look(self) -> float | None:
        return _AGAIN_S if self._leftovers.remove() else None


def import_when_used(name: str) -> None:
    """Who imports this module from now on gets one that is loaded with the first thing that is taken from it."""
    module = ModuleType(name)

    def load(attribute: str) -> Any:
        if attribute.startswith("__"):  # torch looks at each module's file
            raise AttributeError(attribute)
        if sys.modules.get(name) is module:
            del sys.modules[name]
        return getattr(importlib.import_module(name), attribute)

    module.__getattr__ = load  # type: ignore[method-assign]
    sys.modules[name] = module


def main(name: str, report: int) -> None:
    """Args:
    report: descriptor to which a line is written, as `prepared` does.
    """
    allow_many_files()  # connections are files
    import_when_used("scipy.optimize")  # a sixth of all imports, for a way of hivemind's to split that is not ours
    # this imports hivemind and torch, whose threads, of OpenBLAS, are made anew after a fork
    listener = prepared(name, report, [_SERVER], kind=socket.SOCK_STREAM, has_threads=True)
    if listener is not None:
        NetworkForkServer(listener, sys.modules[_SERVER].serve).serve()
