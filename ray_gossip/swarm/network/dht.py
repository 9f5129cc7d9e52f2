"""Starts, watches and stops hivemind's DHT process, and ties forked children to their parent."""

from __future__ import annotations

import functools
import gc
import logging
import multiprocessing.util
import os
import re
import signal
import socket
import stat
import tempfile
import time
import warnings
from collections.abc import Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from pathlib import Path
from typing import Any

import hivemind
import psutil
import torch
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hivemind.dht.crypto import DHTRecord, RecordValidatorBase
from hivemind.dht.protocol import ValidationError
from hivemind.p2p import P2P, P2PDaemonError
from hivemind.utils import MAX_DHT_TIME_DISCREPANCY_SECONDS, MPFuture, ValueWithExpiration, get_dht_time

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.network.auth import require_tokens, take_auth_refusal_messages
from ray_gossip.swarm.protocol.messages import MalformedMessageError, unpack_untrusted
from ray_gossip.system.folders import node_temp_folder
from ray_gossip.system.forking.launcher import socket_peer_credentials
from ray_gossip.system.linux import request_signal_on_parent_death
from ray_gossip.system.log import configure_logger, suppress_and_log
from ray_gossip.system.usage import raise_open_file_limit

logger = logging.getLogger(__name__)

_MAX_RECORD_BYTES = 64 * 1024  # our largest record, the swarm settings, has a few thousand
_MAX_LIFETIME_S = 8 * 24 * 3600.0  # a claim to a peer index lasts a week
_ED25519_KEY = b"\x08\x01\x12\x40"  # libp2p's protobuf of a private key: its type, then seed and public key
_MAX_FOLDER_BYTES = 107 - len("/pymp-12345678/listener-12345678")  # a socket's path holds 107 bytes
_CLOCKS = re.compile(r"local: (?P<local>[\d.]+), peer: (?P<peer>[\d.]+)")  # in hivemind's message, seconds since 1970


@functools.cache  # once is enough
def install_fork_hooks() -> None:
    """Makes every child that is forked later die with this process and close the sockets that are open now.

    Shared memory is then freed with the last process that uses it.

    Call it on the main thread before hivemind starts: the kernel ties the death signal to the forking *thread*.
    """
    # Restore torch's default of unnamed shared memory, which importing hivemind changes.
    torch.multiprocessing.set_sharing_strategy("file_descriptor")
    _choose_socket_folders()
    raise_open_file_limit()  # that takes one file per tensor, and engine=hivemind shares a whole model
    parent = os.getpid()
    inherited = _list_open_sockets()

    def after_fork_in_child() -> None:
        request_signal_on_parent_death(signal.SIGKILL)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the parent's handler is Ray's, which raises
        # A terminal sends these to all its processes. The parent handles them and shuts its children down.
        for number in (signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        if os.getppid() != parent and os.getppid() == 1:
            os._exit(1)  # the parent died before the prctl call
        for descriptor, identity in inherited.items():
            if _socket_identity(descriptor) == identity:
                os.close(descriptor)
        gc.freeze()  # otherwise the first full collection writes to every inherited page and copies 60 MB

    os.register_at_fork(after_in_child=after_fork_in_child)


def _choose_socket_folders() -> None:
    """Moves hivemind's sockets if /tmp is read-only, and those of multiprocessing if their paths would be too long."""
    if P2P._UNIX_SOCKET_PREFIX == "/unix/tmp/hivemind-":  # hivemind's default, unless `set_temp_dir` was called
        P2P._UNIX_SOCKET_PREFIX = f"/unix{node_temp_folder()}/hivemind-"
    usual = tempfile.gettempdir()
    if len(os.fsencode(usual)) > _MAX_FOLDER_BYTES:
        tempfile.tempdir = node_temp_folder()
        try:
            multiprocessing.util.get_temp_dir()  # creates the folder for this process and its children
        finally:
            tempfile.tempdir = usual


def set_os_scheduler_to_sched_batch() -> None:
    """Switches this thread, and the threads and processes that it starts, to SCHED_BATCH.

    They keep their share of the cores, but never preempt a process that has just woken, such as a trainer whose GPU has
    finished. A higher niceness would do that too, but would starve them under load.
    """
    with suppress_and_log(logger, "set the scheduling policy", OSError):  # a sandbox may refuse this hint
        if os.sched_getscheduler(0) == os.SCHED_OTHER:  # respects a policy that the user has chosen
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_getparam(0))


def _list_open_sockets() -> dict[int, tuple[int, int]]:
    """Returns the identity of each open socket by descriptor, except for sockets that lead to a child process."""
    sockets = {}
    for entry in Path("/proc/self/fd").iterdir():
        identity = _socket_identity(int(entry.name))
        if identity is not None and not _is_socket_to_child(int(entry.name)):
            sockets[int(entry.name)] = identity
    return sockets


def _is_socket_to_child(descriptor: int) -> bool:
    """Returns whether a socket leads to a child, such as torch's shared-memory manager, which forks still need."""
    with socket.socket(fileno=os.dup(descriptor)) as duplicate:
        if duplicate.family != socket.AF_UNIX:
            return False
        pid, _ = socket_peer_credentials(duplicate)
    try:
        return bool(psutil.Process(pid).ppid() == os.getpid())
    except psutil.Error:  # not a process of this machine, or gone
        return False


def _socket_identity(descriptor: int) -> tuple[int, int] | None:
    """Returns device and inode, or None if this is not a socket. Descriptors are reused, but identities are not."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return (status.st_dev, status.st_ino) if stat.S_ISSOCK(status.st_mode) else None


def configure_hivemind_logs() -> None:
    """Sends the logs of hivemind and asyncio where ours goes."""
    hivemind.utils.logging.use_hivemind_log_handler("nowhere")
    for name in ("hivemind", "asyncio"):
        logging.getLogger(name).setLevel(logging.NOTSET)  # or hivemind's own level would pass for the user's
        configure_logger(name, default_level=logging.WARNING)
    warnings.filterwarnings("ignore", module="hivemind")  # deprecations that only its authors can fix


class _DHT(hivemind.DHT):
    """hivemind's DHT, which would otherwise read only the beginning of a long command, and never answer."""

    _inner_pipe: Any

    def run(self) -> None:
        pipe = self._inner_pipe
        receive = pipe.recv

        def receive_whole_command() -> Any:
            os.set_blocking(pipe.fileno(), True)  # the event loop has made it non-blocking
            return receive()

        pipe.recv = receive_whole_command
        super().run()


class FormatValidator(RecordValidatorBase):
    """Rejects records that are too large, expire too late, or cannot be unpacked."""

    def validate(self, record: DHTRecord) -> bool:
        # the negation also rejects NaN
        if len(record.value) > _MAX_RECORD_BYTES or not record.expiration_time - get_dht_time() <= _MAX_LIFETIME_S:
            return False
        try:
            unpack_untrusted(record.value)
        except MalformedMessageError:
            return False
        return True


def write_new_identity(path: Path) -> None:
    """Writes the key of a new peer id to a file. hivemind would make an RSA key, which takes far longer."""
    key = Ed25519PrivateKey.generate()
    path.write_bytes(_ED25519_KEY + key.private_bytes_raw() + key.public_key().public_bytes_raw())


def start_dht(
    *,
    initial_peers: Sequence[str],
    listen: ListenOptions,
    start_s: float,
    may_be_taken: bool = True,
) -> hivemind.DHT:
    """Starts this process's DHT node and libp2p daemon within `start_s`. Without initial peers, it starts a new DHT.

    Args:
        may_be_taken: check whether another peer has the same identity, which takes a second daemon and half a second.

    Raises:
        SwarmError: the node cannot listen, or no initial peer answers.
    """
    if listen.identity_path is not None and not listen.identity_path.exists():
        P2P.generate_identity(str(listen.identity_path))
    require_tokens(listen.secret)
    take_auth_refusal_messages()  # discard those of an earlier attempt
    dht = _DHT(
        initial_peers=list(initial_peers),
        host_maddrs=list(listen.host_maddrs),
        announce_maddrs=list(listen.announce_maddrs) or None,
        identity_path=str(listen.identity_path) if listen.identity_path else None,
        start=False,
        startup_timeout=start_s,
        use_auto_relay=False,
        use_relay=False,
        nat_port_map=False,  # otherwise the daemon asks the router to open a port to the internet
        auto_nat=False,  # otherwise it searches for relays and asks other peers to dial back
        check_if_identity_free=may_be_taken,
        cache_on_store=False,  # otherwise each store is followed by a read
        cache_nearest=0,  # otherwise each read copies the record to one more node
        record_validators=[FormatValidator()],
    )
    try:
        dht.run_in_background(await_ready=False)
        _wait_until_ready(dht, start_s)
    except (P2PDaemonError, OSError, FutureTimeoutError, ValidationError, RuntimeError) as error:
        stop_dht(dht)
        own = ", ".join(listen.host_maddrs)
        if "address already in use" in str(error):
            raise SwarmError(
                f"the DHT did not start on {own}: that port is in use; give each peer of a machine its own port, also "
                "in the address that it announces"
            ) from error
        where = f"from {', '.join(initial_peers)}" if initial_peers else f"on {own}"
        raise SwarmError(f"the DHT did not start {where}: {_describe_start_error(error)}") from error
    return dht


def _wait_until_ready(dht: hivemind.DHT, within_s: float) -> None:
    """Waits like hivemind's method, but raises OSError if the DHT process dies."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            return dht.wait_until_ready(min(1.0, within_s))
        except FutureTimeoutError:
            if not dht.is_alive():
                raise OSError("its process died") from None
            if time.monotonic() > deadline:
                raise


def set_temp_dir(folder: str) -> None:
    """Puts the sockets and temporary files of this process and its children into one folder, for later removal."""
    tempfile.tempdir = folder
    P2P._UNIX_SOCKET_PREFIX = f"/unix{folder}/hivemind-"


def _describe_start_error(error: Exception) -> str:
    text = str(error).strip() or type(error).__name__
    if "bootstrap" in text:  # no initial peer was reached, or none answered
        nobody = "nobody answers there: does that peer still run, and is its port open? 127.0.0.1 is this machine"
        return next(iter(take_auth_refusal_messages()), nobody)
    clocks = _CLOCKS.search(text)
    if clocks is None:
        return text
    ahead_s = float(clocks["local"]) - float(clocks["peer"])
    side = "ahead of" if ahead_s > 0 else "behind"
    return (
        f"the clock of this machine is {abs(ahead_s):.1f} s {side} that of the swarm, "
        f"and may differ by {MAX_DHT_TIME_DISCREPANCY_SECONDS} s: set both by NTP"
    )


def stop_dht(dht: hivemind.DHT) -> None:
    """Stops the DHT process and its libp2p daemon, and kills them if hivemind's grace period is not enough."""
    if dht.is_alive():
        dht.shutdown()
    dht.join(timeout=1.0)
    if dht.is_alive():
        dht.kill()


def wait_for_dht(answer: MPFuture[Any], *, within_s: float) -> Any:
    """Returns the result of a call to the DHT. It blocks, so do not call it in the event loop.

    Raises:
        SwarmError: the DHT does not answer in time. hivemind itself would wait forever.
    """
    try:
        return answer.result(timeout=within_s)
    except (FutureTimeoutError, TimeoutError):
        raise SwarmError(f"the swarm's DHT did not answer within {within_s:g} s") from None


def values_by_subkey(record: ValueWithExpiration[Any] | None) -> dict[Any, Any]:
    """Returns the values of a record that has subkeys, and none of any other record. Any peer may have stored them."""
    entries = record.value if record is not None and isinstance(record.value, dict) else {}
    return {subkey: entry.value for subkey, entry in entries.items()}
