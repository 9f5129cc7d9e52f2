"""The process that forks all network processes of a machine, so that their imports happen only once.

It starts with the first network process and ends with the last, unless a sweep's next trial may need it. It kills a
network process whose training process has died. Its own death ends no network process.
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

from ray_gossip.swarm.access.auth_tokens import PEER_FOLDERS
from ray_gossip.swarm.access.identity import network_process_name
from ray_gossip.swarm.link.ipc import ExitMessage, MessageSocket
from ray_gossip.system.environment import IN_TRIAL
from ray_gossip.system.folders import node_temp_folder
from ray_gossip.system.forking.launcher import latest_package_source_mtime_ns, socket_peer_credentials
from ray_gossip.system.forking.server import Child, ForkServer, bind_socket_and_preload_modules
from ray_gossip.system.forking.workers import IDLE_S
from ray_gossip.system.linux import open_process_exit_fd, pid_namespace, set_process_name
from ray_gossip.system.usage import raise_open_file_limit

_SERVER = "ray_gossip.swarm.network.network_server"  # only the fork server imports it, and hivemind with it
# It exits after this long without a network process. That outlasts the pause before the second attempt of a restart.
_IDLE_S = 2.0
_REMOVE_S, _RETRY_S = 5.0, 0.05  # how long and how often to retry removing a folder


@functools.cache  # a restarted network process uses the same fork server, even if the code has changed since
def fork_server_address() -> str:
    """Returns the address of the fork server for this user, cgroup, Python and version of the code.

    It is an abstract socket, so it leaves no file behind.
    """
    package = Path(__file__).parents[2]
    share = Path("/proc/self/cgroup").read_text()
    files = Path("/proc/self/ns/mnt").stat().st_ino  # a container's files disappear with it
    identity = (
        f"{os.getuid()}:{pid_namespace()}:{files}:{share}:{sys.executable}:{package}:{latest_package_source_mtime_ns()}"
    )
    return f"\0ray_gossip.{hashlib.sha256(identity.encode()).hexdigest()[:24]}"


def remove_peer_folder(folder: str) -> None:
    """Removes the folder of an ended network process, whose DHT process and daemon may still write for a moment."""
    deadline = time.monotonic() + _REMOVE_S
    while True:
        shutil.rmtree(folder, ignore_errors=True)
        if not os.path.lexists(folder) or time.monotonic() > deadline:
            return
        time.sleep(_RETRY_S)


class NetworkForkServer(ForkServer):
    """Forks network processes. The owner of each child is its training process."""

    def __init__(self, listener: socket.socket, serve: Callable[..., None]) -> None:
        raylet = os.environ.get("RAY_RAYLET_PID") if IN_TRIAL in os.environ else None
        super().__init__(listener, idle_s=IDLE_S if raylet else _IDLE_S)
        if raylet:
            self._register_client(int(raylet))
        self._serve = serve
        self._folders: dict[int, str] = {}  # temporary folders by process id

    def _fork(self, connection: socket.socket) -> Child | None:
        with connection:
            parent, user = socket_peer_credentials(connection)
            if user != os.getuid():
                return None
            try:
                parent_ended = open_process_exit_fd(parent)
            except ProcessLookupError:  # it has died meanwhile
                return None
            try:
                folder = tempfile.mkdtemp(prefix=f"{PEER_FOLDERS}{parent}-", dir=node_temp_folder())
            except OSError:  # a full disk must not end the fork server; the network process reports the error
                folder = None
            pid = os.fork()
            if pid == 0:
                try:
                    self._close_inherited_fds()
                    os.close(parent_ended)
                    set_process_name(network_process_name(parent))
                    with contextlib.suppress(OSError):  # it has died meanwhile
                        # each task of a job may have its own cores
                        os.sched_setaffinity(0, os.sched_getaffinity(parent))
                    self._serve(MessageSocket(connection), folder=folder)
                except BaseException as error:
                    with contextlib.suppress(OSError):  # the training process is gone
                        why = f"the network process of this peer failed: {type(error).__name__}: {error}"
                        MessageSocket(connection).send(ExitMessage(why))
                    traceback.print_exc()
                finally:
                    os._exit(1)
        if folder is not None:
            self._folders[pid] = folder
        return Child(pid, open_process_exit_fd(pid), parent_ended)

    def _on_child_exit(self, child: Child, code: int) -> None:
        folder = self._folders.pop(child.pid, None)
        if folder is not None:
            remove_peer_folder(folder)


def import_lazily(name: str) -> None:
    """Installs a placeholder for a module, which imports the real one at the first attribute access."""
    module = ModuleType(name)

    def load(attribute: str) -> Any:
        if attribute.startswith("__"):  # torch inspects `__file__` of every module
            raise AttributeError(attribute)
        if sys.modules.get(name) is module:
            del sys.modules[name]
        return getattr(importlib.import_module(name), attribute)

    module.__getattr__ = load  # type: ignore[method-assign]
    sys.modules[name] = module


def main(name: str, report: int) -> None:
    """Runs the fork server at the socket `name`. It reports its start to the descriptor `report`."""
    raise_open_file_limit()  # each connection needs a descriptor
    import_lazily("scipy.optimize")  # a sixth of the import time; only hivemind's load balancing uses it
    # This imports hivemind and torch. Their OpenBLAS threads are recreated after a fork.
    listener = bind_socket_and_preload_modules(name, report, [_SERVER], kind=socket.SOCK_STREAM, has_threads=True)
    if listener is not None:
        NetworkForkServer(listener, sys.modules[_SERVER].serve).serve()
