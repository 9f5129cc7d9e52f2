"""A peer's part in checkpoints: when it saves itself, its file, written in the background, and read again."""

from __future__ import annotations

import hashlib
import io
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, Any, cast

import torch

from ray_gossip import storage
from ray_gossip.checkpoints.manifest import BUSY, folder_of
from ray_gossip.errors import ResourceError, SwarmError, one_line
from ray_gossip.records import Saved


class Writer:
    """Writes one peer's states, one at a time; what has become of them is in `told`."""

    def __init__(self, place: str, *, peer_index: int) -> None:
        self._place, self._peer_index = place, peer_index
        # of this process alone: what another process of the same peer has saved may be part of a checkpoint
        self._name = f"peer-{peer_index:02d}-{secrets.token_hex(4)}.pt"
        self._thread: threading.Thread | None = None
        self.told: SimpleQueue[Saved] = SimpleQueue()

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def write(self, mark: int, state: Mapping[str, Any]) -> None:
        """Write this in the background. Not to be called while it `is_busy`.

        Args:
            state: tensors that nobody changes any more, numbers, texts, and mappings and lists of these;
                `local_step` and `samples` are among them. Where there is a `model`, what is `averaged` of it, by name,
                must be finite.
        """
        self._thread = threading.Thread(target=self._write, args=[mark, state], name="checkpoint")  # ends with its file
        self._thread.start()

    def refuse(self, mark: int, cause: str) -> None:
        """Tell why nothing is written for this mark."""
        self._tell(mark, {"local_step": 0, "samples": 0}, cause=cause)

    def wait(self, within_s: float | None = None) -> None:
        """Return when nothing is being written any more, or that takes longer."""
        if self._thread is not None:
            self._thread.join(within_s)

    def _write(self, mark: int, state: Mapping[str, Any]) -> None:
        measured: _Measured | None = None
        has_diverged = False
        try:
            if has_diverged := _has_diverged(state):
                raise SwarmError(f"the parameters of peer {self._peer_index} are not finite")
            with storage.writing(folder_of(self._place, mark), self._name) as file:
                measured = _Measured(file)
                torch.save(dict(state), cast("IO[bytes]", measured))
        except Exception as error:  # whatever a state holds that cannot be saved
            # of a disk that is full torch tells by a RuntimeError, and not that it is full
            why = error if measured is None or measured.error is None else measured.error
            text = why.strerror if isinstance(why, OSError) and why.strerror else _first_line(why)
            self._tell(mark, state, cause=f"could not be saved: {text}", has_diverged=has_diverged)
            return
        self._tell(mark, state, name=self._name, num_bytes=measured.num_bytes, digest=measured.digest.hexdigest())

    def _tell(self, mark: int, state: Mapping[str, Any], **outcome: Any) -> None:
        self.told.put(
            Saved(
                peer_index=self._peer_index,
                wall_time=time.time(),
                mark=mark,
                local_step=state["local_step"],
                samples=state["samples"],
                **outcome,
            )
        )


def load(place: str, mark: int, name: str, *, only: str | None = None) -> dict[str, Any]:
    """What a peer has saved.

    Args:
        only: this is wanted of it, and holds no tensors: of a folder, no more is read.

    Raises:
        SwarmError: it cannot be read.
    """
    try:
        folder = folder_of(place, mark)
        is_mapped = only is not None and not storage.is_uri(folder)
        source: Any = Path(folder, name) if is_mapped else io.BytesIO(storage.read(folder, name))
        found: dict[str, Any] = torch.load(source, map_location="cpu", weights_only=True, mmap=is_mapped)
    except Exception as error:  # whatever torch raises for a file that is none
        raise SwarmError(f"checkpoint {mark}: {name} cannot be read: {_first_line(error)}") from error
    return found


def _has_diverged(state: Mapping[str, Any]) -> bool:
    """A peer may save itself before its next round or report sees it."""
    names = {*state.get("averaged", ())}
    return not all(value.isfinite().all() for name, value in state.get("model", {}).items() if name in names)


def _first_line(error: Exception) -> str:
    return one_line((str(error).strip() or type(error).__name__).splitlines()[0])


class _Measured(io.RawIOBase):
    """A file that knows how much was written, and its digest."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self.num_bytes, self.digest = file, 0, hashlib.blake2b(digest_size=16)
        self.error: OSError | None = None  # with which it could not be written

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        try:
            self._file.write(data)
        except OSError as error:
            self.error = error
            raise
        self.digest.update(data)
        num_bytes = memoryview(data).nbytes
        self.num_bytes += num_bytes
        return num_bytes


@dataclass(frozen=True, kw_only=True)
class Resumed:
    """From what a peer goes on."""

    place: str  # of the checkpoints
    mark: int
    name: str  # of the file
    num_bytes: int  # of that
    samples: int  # that count as seen by this peer
    is_same_shard: bool  # it is the same peer of as many
    same_data: tuple[str, ...] = ()  # files of all earlier peers whose samples this one goes on with


class Saving:
    """One peer's.

    Args:
        place: of the checkpoints; None: it never saves.
        every_steps: local steps between two; None: only when it is asked.
    """

    def __init__(self, place: str | None, *, every_steps: int | None, peer_index: int) -> None:
        self._writer = Writer(place, peer_index=peer_index) if place is not None else None
        self._every_steps = every_steps
        self._saved: int | None = None  # the latest mark: its file may be part of a checkpoint, and is not written over
        self._looked_at: int | None = None  # the local step after which it was last asked whether it is time
        self._lock = threading.Lock()
        self._asked: int | None = None  # the mark
        self._last: SimpleQueue[int] = SimpleQueue()  # mark of the checkpoint with which a stop ends

    def ask(self, mark: int) -> None:
        """Save after the present local step. From any thread."""
        with self._lock:
            self._asked = mark

    def ask_last(self, mark: int) -> None:
        """What `last` waits for. From any thread."""
        self._last.put(mark)

    def after_step(self, local_step: int, state: Callable[[], dict[str, Any]]) -> None:
        """Save if it is time. In the training thread, between two local steps.

        Args:
            state: a copy of all that this peer goes on from; raises ResourceError where there is no memory for one.
        """
        with self._lock:
            mark, self._asked = self._asked, None
        before, self._looked_at = self._looked_at, local_step
        if mark is None and self._every_steps is not None:
            begun = local_step - local_step % self._every_steps
            mark = begun if begun > (local_step - 1 if before is None else before) else None
        if mark is not None:
            self._save(mark, state)

    def last(self, state: Callable[[], dict[str, Any]], *, within_s: float) -> None:
        """Save once more, if the driver says within this time for which checkpoint. In the training thread, after the
        last local step."""
        self.finish()  # what is being written
        try:
            mark = self._last.get(timeout=max(0.0, within_s))
        except Empty:  # it is stopped without a checkpoint, or nobody is there to name one
            return
        self._save(mark, state)
        self.finish()

    def finish(self) -> None:
        """Wait for what is being written."""
        if self._writer is not None:
            self._writer.wait()

    def told(self) -> list[Saved]:
        """What has been saved since this was last asked."""
        told: list[Saved] = []
        while self._writer is not None and not self._writer.told.empty():
            told.append(self._writer.told.get())
        return told

    def _save(self, mark: int, state: Callable[[], dict[str, Any]]) -> None:
        if mark == self._saved or self._writer is None:
            return
        self._saved = mark
        if self._writer.is_busy:  # before a copy is made, beside the one that is being written
            self._writer.refuse(mark, BUSY)
            return
        try:
            copy = state()
        except ResourceError as error:
            self._writer.refuse(mark, f"could not be saved: {error}")
        else:
            self._writer.write(mark, copy)
