"""A peer's side of checkpointing: decides when to save, writes the file in a thread, and loads it."""

from __future__ import annotations

import hashlib
import io
import secrets
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, Any, cast

import torch

from ray_gossip.checkpoints.manifest import (
    BUSY,
    PARTING_STEP,
    Manifest,
    checkpoint_folder,
    file_folder,
    latest_committed_step,
)
from ray_gossip.checkpoints.parting import REGULAR, save_receipt
from ray_gossip.checkpoints.place_access import DIRECT, PlaceAccess
from ray_gossip.errors import RayGossipError, ResourceError, SwarmError, first_line
from ray_gossip.events.records import Notice, Saved
from ray_gossip.migrations.checkpoints import upgrade_saved_state
from ray_gossip.system import storage
from ray_gossip.system.mirror import describe_rescue
from ray_gossip.system.outages import OUTAGE_S
from ray_gossip.system.waiting import SLOW_BYTES_PER_S, wait_while_awake

WITHOUT_FILE = "without_file"  # a key in the state of a peer that leaves it to others to store the model
_STALL_S = OUTAGE_S + 60.0  # with the last attempt; a file server may also take minutes to fail over


@dataclass
class _Write:
    """The write of one checkpoint step."""

    step: int
    state: Mapping[str, Any]  # emptied at the end, so that two copies are never in memory
    header: Manifest | None  # of the receipt, for a parting save
    file: _HashingFile | None = None  # once it is open
    has_ended: threading.Event = field(default_factory=threading.Event)
    is_reported: bool = False
    began_at: float = field(default_factory=time.time)

    @property
    def num_bytes(self) -> int:
        file = self.file  # the writing thread may reset it
        return 0 if file is None else file.num_bytes


class CheckpointWriter:
    """Writes one peer's states in a thread, one at a time, and queues a `Saved` record for each.

    Args:
        run: the header of the run's manifests. With it, a state that the bucket does not take stays on this machine.
        access: how this peer reaches `place`.
    """

    def __init__(
        self, place: str, *, peer_index: int, run: Manifest | None = None, access: PlaceAccess = DIRECT
    ) -> None:
        self._run = run
        self._access = access
        self._kept_folder: str | None = None  # of the latest such state
        self._place = place
        self._peer_index = peer_index
        # Unique to this process, because a file of the peer's earlier incarnation may be part of a checkpoint.
        self._stem = f"peer-{peer_index:02d}-{secrets.token_hex(4)}"
        self._latest: _Write | None = None
        self._reporting = threading.Lock()
        self.records: SimpleQueue[Saved | Notice] = SimpleQueue()

    @property
    def is_busy(self) -> bool:
        return self._latest is not None and not self._latest.has_ended.is_set()

    def write(self, step: int, state: Mapping[str, Any], *, header: Manifest | None = None) -> None:
        """Starts writing `state` for a checkpoint step. Must not be called while `is_busy`.

        Args:
            state: tensors that no longer change, numbers, strings, and mappings and lists of these. It must contain
                `local_step` and `samples`. It is not written unless the tensors of `model` that `averaged` names are
                finite. With `WITHOUT_FILE`, only the record is queued.
            header: for `PARTING_STEP`. Its step lies above those for which this peer has saved.
        """
        self._latest = _Write(step, state, header)
        # A daemon, so that a hung disk cannot keep the process alive. Call `wait` before the process ends.
        threading.Thread(target=self._write_and_report, args=[self._latest], name="checkpoint", daemon=True).start()

    def report_not_saved(self, step: int, cause: str) -> None:
        """Reports why nothing is written for this checkpoint step."""
        self.records.put(self._saved_record(step, {"local_step": 0, "samples": 0}, cause=cause))

    def wait(self) -> None:
        """Waits for as long as the current write advances. Reports one that has stalled as not saved."""
        write = self._latest
        if write is None:
            return
        while not write.is_reported:
            num_bytes = write.num_bytes
            limit_s = _STALL_S + num_bytes / SLOW_BYTES_PER_S  # buffers may hold all bytes until the file is closed
            if wait_while_awake(write.has_ended.wait, within_s=limit_s):
                return
            with self._reporting:
                if write.num_bytes == num_bytes and not write.is_reported:
                    cause = f"could not be saved: its disk or bucket has not answered for {limit_s:.0f} s"
                    self.report_not_saved(write.step, cause)
                    write.is_reported = True

    def _write_and_report(self, write: _Write) -> None:
        saved = self._save(write)
        with self._reporting:
            if not write.is_reported:  # otherwise the driver has given up this checkpoint
                self.records.put(replace(saved, wall_time=time.time()))
            write.state = {}
            write.file = None  # the traceback of its error holds the state too
            write.has_ended.set()
            write.is_reported = True

    def _save(self, write: _Write) -> Saved:
        """Writes the file, and the receipt of a parting save. Returns their record, or says why there is no file."""
        saved = self._saved_record(write.step, write.state)
        has_file = not write.state.get(WITHOUT_FILE)
        has_diverged = False
        try:
            # No round or progress report may have detected that yet.
            has_diverged = has_non_finite_parameters(write.state.get("model", {}), write.state.get("averaged", ()))
            if has_diverged:
                raise SwarmError(f"the parameters of peer {self._peer_index} are not finite")

            stem, header = self._stem, write.header
            if header is not None:
                committed_step = self._access.call(latest_committed_step, self._place)
                header = replace(header, mark=max(header.mark, (committed_step or 0) + 1))
                stem = f"{stem}-{header.mark:09d}"

            written = saved
            if has_file:
                folder, name = checkpoint_folder(self._place, write.step), f"{stem}.pt"
                digest = storage.outlast_outage(self._place, lambda: self._stream_state(write, folder, name))
                written = replace(saved, name=name, num_bytes=write.num_bytes, digest=digest)
            if header is not None:
                self._access.call(save_receipt, self._place, stem, header, written)
        except Exception as error:  # a user's state can make torch.save raise anything
            if has_file and isinstance(error, OSError):
                self._keep_on_this_machine(write, saved)
            return replace(saved, cause=f"could not be saved: {first_line(error)}", has_diverged=has_diverged)
        return written

    def _keep_on_this_machine(self, write: _Write, saved: Saved) -> None:
        """Writes a parting save to a temporary folder, in place of the previous one. It counts once it is uploaded.

        Any error of a bucket may last until the run has ended, such as an outage or an expired token.
        """
        if self._run is None or not storage.is_uri(self._place):
            return
        header = replace(self._run, mark=write.step, wall_time=write.began_at)
        if write.header is not None:  # the bucket cannot say which checkpoints this save must lie above
            header = replace(write.header, mark=max(write.header.mark, saved.local_step + 1))
        stem = f"{self._stem}-{header.mark:09d}"

        unneeded = None
        try:
            place = unneeded = tempfile.mkdtemp(prefix="ray-gossip-")
            digest = self._stream_state(write, checkpoint_folder(place, PARTING_STEP), f"{stem}.pt")
            save_receipt(
                place,
                f"{stem}{REGULAR}",
                header,
                replace(saved, name=f"{stem}.pt", num_bytes=write.num_bytes, digest=digest),
            )
        except Exception as error:  # as in `_save`
            text = f"its state cannot be kept on its machine either: {first_line(error)}"
        else:
            unneeded = self._kept_folder
            self._kept_folder = place
            text = f"the bucket lacks its state of step {saved.local_step}; {describe_rescue(Path(place), self._place)}"

        if unneeded is not None:
            shutil.rmtree(unneeded, ignore_errors=True)
        self.records.put(Notice.create(text, peer_index=self._peer_index, code="incomplete_checkpoint"))

    def _stream_state(self, write: _Write, folder: str, name: str) -> str:
        """Makes one attempt to write the file, and returns its digest."""
        with self._access.open_atomic(folder, name) as stream:
            write.file = file = _HashingFile(stream)
            try:
                torch.save(dict(write.state), cast("IO[bytes]", file))
            except Exception as error:  # torch turns a full disk into a RuntimeError that does not name the cause
                raise file.error or error from None
        return file.digest.hexdigest()

    def _saved_record(self, step: int, state: Mapping[str, Any], *, cause: str = "") -> Saved:
        return Saved(
            peer_index=self._peer_index,
            wall_time=time.time(),
            mark=step,
            local_step=state["local_step"],
            samples=state["samples"],
            positions=tuple(state.get("samplers", ())),
            generation=state.get("generation", 0),
            worth=tuple(state.get("worth", ())),
            cause=cause,
        )


def load_peer_file(
    place: str, step: int, name: str, *, only: str | None = None, is_sharded: bool = False
) -> dict[str, Any]:
    """Loads a peer's file of a checkpoint.

    Args:
        only: the one entry that the caller needs, which must hold no tensors. A local file is then memory-mapped, so
            that its tensors are not read.
        is_sharded: the caller copies only its parts of the tensors, so a local file is memory-mapped too.

    Raises:
        SwarmError: the file cannot be read.
    """
    try:
        folder = file_folder(place, step, name)
        is_mapped = (only is not None or is_sharded) and not storage.is_uri(folder)
        # Tensors are read straight from the file, so that its bytes are not in memory a second time.
        with storage.open_for_reading(folder, name) as file:
            source = Path(folder, name) if is_mapped else file
            state: dict[str, Any] = torch.load(source, map_location="cpu", weights_only=True, mmap=is_mapped)
    except Exception as error:  # torch raises many types for an invalid file
        raise SwarmError(f"checkpoint {step}: {name} cannot be read: {first_line(error)}") from error
    return upgrade_saved_state(state, called=f"{name} of checkpoint {step}")


def has_non_finite_parameters(model: Mapping[str, Any], averaged: Iterable[str]) -> bool:
    """Checks the averaged tensors of a state_dict. Others may be infinite on purpose, such as an attention mask."""
    names = {*state_dict_keys(averaged)}
    return not all(value.isfinite().all() for name, value in model.items() if name in names)


def state_dict_keys(names: Iterable[str]) -> list[str]:
    """Returns the keys of these tensors in a state_dict, which leave out torch's checkpoint_wrapper."""
    return [name.replace("_checkpoint_wrapped_module.", "") for name in names]


class _HashingFile(io.RawIOBase):
    """A file wrapper that counts and hashes the bytes written."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.num_bytes = 0
        self.digest = hashlib.blake2b(digest_size=16)
        self.error: OSError | None = None  # of a failed write

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        num_bytes = memoryview(data).nbytes
        self.num_bytes += num_bytes  # first, so that the deadline allows for a large tensor while it is written
        try:
            self._file.write(data)
        except OSError as error:
            self.error = error
            raise
        self.digest.update(data)
        return num_bytes


class CheckpointSaver:
    """Decides when one peer saves: periodically, at the driver's request, or after SIGTERM.

    Args:
        place: the folder or URI of the checkpoints. If None, the peer never saves.
        every_steps: local steps between checkpoints. If None, the peer saves only on request.
        run, access: see `CheckpointWriter`.
    """

    def __init__(
        self,
        place: str | None,
        *,
        every_steps: int | None,
        peer_index: int,
        run: Manifest | None = None,
        access: PlaceAccess = DIRECT,
    ) -> None:
        self._writer = None if place is None else CheckpointWriter(place, peer_index=peer_index, run=run, access=access)
        self._every_steps = every_steps
        self._saved_steps = deque[int](maxlen=100)  # never written twice, because the file may be part of a checkpoint
        self._previous_local_step: int | None = None  # of the previous call of `after_step`
        self._requested_step = deque[int](maxlen=1)  # a checkpoint step; a later request replaces it
        self._final_request: SimpleQueue[tuple[int, Manifest | None]] = SimpleQueue()  # the step, and see `write`
        self._has_saved_final = False

    @property
    def is_writing(self) -> bool:
        return self._writer is not None and self._writer.is_busy

    def request_save(self, step: int) -> None:
        """Requests a save after the current local step. Thread-safe."""
        self._requested_step.append(step)

    def request_final_save(self, step: int) -> None:
        """Names the checkpoint step that `save_final` waits for. Thread-safe."""
        self._final_request.put((step, None))

    def request_parting_save(self, header: Manifest) -> None:
        """Makes `save_final` write a parting save, unless the driver has named a step. Safe in a signal handler."""
        self._final_request.put((PARTING_STEP, header))

    def after_step(self, local_step: int, state: Callable[[], dict[str, Any]]) -> None:
        """Saves if a checkpoint is due. Call it in the training thread, between local steps.

        Args:
            state: returns a copy of the peer's state, or raises ResourceError if there is no memory for one. That
                error, and any that is not this package's, skips the checkpoint.
        """
        step = self._requested_step.pop() if self._requested_step else None
        before = self._previous_local_step
        self._previous_local_step = local_step
        if step is None and self._every_steps is not None:
            periodic = local_step - local_step % self._every_steps
            is_new = periodic > (local_step - 1 if before is None else before)
            step = periodic if is_new and periodic > max(self._saved_steps, default=-1) else None
        if step is not None:
            self._save(step, state)

    def save_final(self, state: Callable[[], dict[str, Any]], *, within_s: float) -> None:
        """Saves a final time if that is requested within `within_s`.

        Call it in the training thread, after the last local step.
        """
        self.wait_for_write()
        if self._has_saved_final:
            return
        try:
            step, header = self._final_request.get(timeout=max(0.0, within_s))
        except Empty:  # the run stops without a checkpoint, or the driver is gone
            return

        self._has_saved_final = True
        if header is not None:
            header = replace(header, mark=max(self._saved_steps, default=0) + 1)
        self._save(step, state, header)
        self.wait_for_write()

    def wait_for_write(self) -> None:
        """Waits until the current write has ended, or has been reported as stalled."""
        if self._writer is not None:
            self._writer.wait()

    def take_records(self) -> list[Saved | Notice]:
        """Returns the records since the previous call."""
        records: list[Saved | Notice] = []
        while self._writer is not None and not self._writer.records.empty():
            records.append(self._writer.records.get())
        return records

    def _save(self, step: int, state: Callable[[], dict[str, Any]], header: Manifest | None = None) -> None:
        if step in self._saved_steps or self._writer is None:
            return
        self._saved_steps.append(step)
        if self._writer.is_busy:  # checked first, so that two copies are never in memory
            self._writer.report_not_saved(step, BUSY)
            return
        try:
            copy = state()
        except ResourceError as error:
            self._writer.report_not_saved(step, f"could not be saved: {error}")
        except RayGossipError:  # a mistake in the loop's own values, or a lost network process
            raise
        except Exception as error:  # the state_dict() of a user's optimizer or model may raise anything
            self._writer.report_not_saved(step, f"could not be saved: {first_line(error)}")
        else:
            self._writer.write(step, copy, header=header)
