"""Carries checkpoints between the driver's folder and the peers whose nodes do not share it.

The *relay* is an actor beside the driver, which writes and reads that folder for them, piece by piece. It is a process
of its own, so that transfers do not delay the supervisor, and so that peers can still save after their driver was
killed. A peer reports a save only when the relay has published the file, so the coordinator sees no difference.

Each peer finds out by itself whether its node shares the folder: it looks for a file with the run's id there. So this
also covers nodes that join the cluster later.
"""

from __future__ import annotations

import contextlib
import io
import os
import secrets
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, TypeVar, cast

import ray

from ray_gossip.checkpoints.manifest import ResumeSource, file_folder
from ray_gossip.checkpoints.place_access import DIRECT, PlaceAccess
from ray_gossip.driver.cluster import DETACHED, on_node
from ray_gossip.errors import SwarmError, first_line, last_traceback_line
from ray_gossip.system import storage

_MARKER = ".run_id"
_PIECE_BYTES = 2**23  # a peer has one piece under way, so 100 peers need 800 MB of the driver's object store at most
_NUM_THREADS = 8

T = TypeVar("T")


def relay_name(run_id: str) -> str:
    return f"{run_id}/checkpoint-relay"


# The driver's side


@ray.remote(num_cpus=0, max_concurrency=_NUM_THREADS, max_restarts=-1, max_task_retries=-1)
class RelayActor:
    """Has no state, so that Ray can restart it in the middle of a file."""

    def call(self, function: Callable[..., T], *arguments: Any) -> T | OSError:
        try:
            return function(*arguments)
        except OSError as error:  # Ray would put a traceback into its text
            return error


class CheckpointRelay:
    """Starts the relay for the first peer on another node than the driver's.

    Args:
        place: the folder of the checkpoints.
        is_detached: the relay outlives this process, as the peers do.
    """

    def __init__(self, place: str, *, run_id: str, is_detached: bool) -> None:
        self._place = place
        self._run_id = run_id
        self._is_detached = is_detached
        self._actor: Any = None

    def offer_to(self, node_id: str) -> RelayedAccess | None:
        """Returns the access for a peer on this node, or None for the driver's own node."""
        own_node_id = ray.get_runtime_context().get_node_id()
        if node_id == own_node_id:
            return None

        if self._actor is None:
            with contextlib.suppress(OSError):  # on a full disk; then all these peers use the relay
                storage.write(self._place, _MARKER, self._run_id.encode())
            options = DETACHED if self._is_detached else {**DETACHED, "lifetime": None}
            name = relay_name(self._run_id)
            self._actor = on_node(RelayActor, own_node_id, name=name, get_if_exists=True, **options).remote()
        return RelayedAccess(self._run_id)

    def close(self) -> None:
        """Call it when the peers have ended."""
        if self._actor is not None:
            storage.remove(self._place, _MARKER)
            ray.kill(self._actor)


# A peer's side


class RelayedAccess(PlaceAccess):
    """Uses the driver's folder through the relay."""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id

    def unless_shared(self, place: str) -> PlaceAccess:
        """Returns the direct access instead, if this node can write to the driver's folder."""
        try:
            is_shared = storage.read(place, _MARKER) == self._run_id.encode() and os.access(place, os.W_OK)
        except OSError:
            return self
        return DIRECT if is_shared else self

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        try:
            # By its name, because a driver that takes over may have started a new one.
            actor = ray.get_actor(relay_name(self._run_id), namespace=DETACHED["namespace"])
            result: T | OSError = ray.get(actor.call.remote(function, *arguments))
        except (ValueError, ray.exceptions.RayError) as error:
            raise OSError(f"the driver's node does not answer: {last_traceback_line(error)}") from error
        if isinstance(result, OSError):
            raise result
        return result

    @contextlib.contextmanager
    def open_atomic(self, folder: str, name: str) -> Iterator[IO[bytes]]:
        temporary_name = f".{name}.{secrets.token_hex(4)}.partial"
        file = _RelayedFile(self, Path(folder, temporary_name))
        try:
            yield cast("IO[bytes]", file)
            file.send_piece()
            self.call(_publish, Path(folder, temporary_name), Path(folder, name))
        except BaseException:
            with contextlib.suppress(OSError):  # the file then goes with its checkpoint
                self.call(storage.remove, folder, temporary_name)
            raise

    def download_if_missing(self, resumed: ResumeSource, *, to: str) -> ResumeSource:
        """Returns `resumed` if this node can read its files, and otherwise a source with copies of them below `to`.

        Raises:
            SwarmError: a file cannot be read, or this node has no room for it.
        """
        step = resumed.checkpoint_step
        names = {resumed.name, *(resumed.sampler_files if resumed.positions is None else ())}
        paths = {name: Path(file_folder(resumed.place, step, name), name) for name in names}
        if all(os.access(path, os.R_OK) for path in paths.values()):
            return resumed

        for name, path in paths.items():
            try:
                with storage.open_atomic(file_folder(to, step, name), name) as copy:
                    while piece := self.call(_read_piece, path, copy.tell()):
                        copy.write(piece)
            except OSError as error:
                raise SwarmError(
                    f"checkpoint {step}: {name} cannot be copied from the driver to {to}: {first_line(error)}"
                ) from error
        return replace(resumed, place=to)


class _RelayedFile(io.RawIOBase):
    """Sends what is written to it in pieces. Call `send_piece` for the last one."""

    def __init__(self, access: RelayedAccess, path: Path) -> None:
        self._access = access
        self._path = path
        self._piece = bytearray()
        self._num_sent = 0

    def write(self, data: Any) -> int:
        content = memoryview(data).cast("B")
        for start in range(0, len(content), _PIECE_BYTES):
            part = content[start : start + _PIECE_BYTES]
            if len(self._piece) + len(part) > _PIECE_BYTES:
                self.send_piece()
            self._piece += part
        return len(content)

    def send_piece(self) -> None:
        self._access.call(_write_piece, self._path, self._num_sent, bytes(self._piece))
        self._num_sent += len(self._piece)
        self._piece.clear()


# What the relay runs. Ray repeats a call whose answer is lost, so each may run twice.


def _write_piece(path: Path, offset: int, piece: bytes) -> None:
    if offset == 0:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    with path.open("r+b") as file:  # it fails if the coordinator has abandoned the checkpoint and removed its folder
        file.seek(offset)
        file.write(piece)


def _publish(temporary: Path, path: Path) -> None:
    if path.exists() and not temporary.exists():
        return
    with temporary.open("r+b") as file:
        os.fsync(file.fileno())
    temporary.replace(path)


def _read_piece(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(_PIECE_BYTES)
