"""The Ray actor that hosts one peer, and the functions with which the driver sends it code and reads its answers."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import pickle
import re
import shutil
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import ray
from ray import cloudpickle
from ray.util import get_node_ip_address

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.checkpoints.place_access import DIRECT
from ray_gossip.config.factory import Factories
from ray_gossip.config.schema import Config
from ray_gossip.driver.checkpoint_relay import RelayedAccess
from ray_gossip.driver.fault_injection import apply_fault
from ray_gossip.driver.outbox import Outbox, Reports
from ray_gossip.errors import DivergedError, RayGossipError, SwarmError, UserError, to_masked_printable_line
from ray_gossip.events.records import FinishedModel, PeerStarted, Progress
from ray_gossip.swarm.access.identity import InitialPeer, ListenOptions
from ray_gossip.system.addresses import interface_ip_address
from ray_gossip.system.forking.workers import apply_thread_count
from ray_gossip.system.interrupts import handle_sigterm_in_peer, unblock_sigterm
from ray_gossip.system.linux import machine_id
from ray_gossip.system.log import configure_logger
from ray_gossip.system.loop_files import LOG_DIR_VARIABLE, FileChunk, read_changed_files
from ray_gossip.system.output_capture import Chunk, Request, capture_output, read_captured_output
from ray_gossip.system.storage import FileVersion
from ray_gossip.system.user_modules import Sources, is_user_file

logger = logging.getLogger(__name__)

_RAY_SHOWS_ALL_GPUS = "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES"  # all peers of a node would use its first GPU
_FETCH_POLL_S = 1.0
_SOURCES_TIMEOUT_S = 30.0
_READ_TIMEOUT_S = 20.0  # frees the thread that waits for a driver that has died

Chunks = list[Chunk | FileChunk]


@dataclass(frozen=True)
class PeerFailure:
    """An exception of a peer as a value, which reaches the driver even if the exception cannot be pickled."""

    cause: str  # one line: the exception's type and message, and the line of the user's code that led to it
    traceback: str
    user_error: UserError | None  # the exception itself, if the user can fix it
    would_recur: bool  # a replacement would raise it too

    @classmethod
    def from_exception(cls, error: BaseException) -> PeerFailure:
        location = "" if isinstance(error, RayGossipError) else _user_code_location(error)
        cause = to_masked_printable_line(f"{type(error).__name__}: {error}".rstrip(": ") + location)
        trace = "".join(traceback.format_exception(error)).rstrip()
        user_error = error if isinstance(error, UserError) else None
        return cls(cause, trace, user_error, would_recur=isinstance(error, (UserError, DivergedError)))

    def __str__(self) -> str:
        return f"{self.cause}\n{self.traceback}"


class PeerDescription(NamedTuple):
    """What a peer tells a driver that takes it over."""

    started: PeerStarted
    latest: Reports  # its latest record of each kind
    is_running: bool  # a driver has called `run`
    loopback: bool
    sources: Sources  # of the user's modules


# A call in the group "control" may wait for the final round. Only a stuck process delays the group "heartbeat".
# Ray repeats a call whose connection was reset, until the actor is dead or the driver gives up after `swarm.silent_s`.
@ray.remote(
    concurrency_groups={"control": 2, "heartbeat": 1, "reports": 3, "output": 1}, max_restarts=0, max_task_retries=-1
)
class PeerActor:
    """Hosts one peer. Ray runs `__init__` on the main thread, which `engine=hivemind` needs in order to fork.

    Args:
        initial_peers: the multiaddrs to dial, or a reference to those of the first peer. The reference is nested in a
            list so that Ray starts this actor without waiting for its value.
        loopback: listen on 127.0.0.1 only, because all peers are on one machine.
        pickled_user_code: the result of `pack_user_code`.
        snapshot: the state to start from, if any.
        checkpoint_dir: the folder or URI to save checkpoints to, if any.
        relay: reaches that folder if this node does not share it. None on the driver's node, and for a URI.
        resumed: the checkpoint file to load, if any.
        secret: the secret of the run, or None if anybody may join.
        environment: variables to set, for all processes of the peer.
        live_actors: some peers that train. This one runs their version of the user's modules.
    """

    _index = -1  # Ray calls __repr__ even if the arguments never arrived

    def __init__(
        self,
        config: Config,
        *,
        role: InitialPeer,
        initial_peers: list[Any],
        loopback: bool,
        pickled_user_code: bytes,
        snapshot: bytes | None,
        checkpoint_dir: str | None,
        relay: RelayedAccess | None,
        resumed: ResumeSource | None,
        secret: Any,
        environment: Mapping[str, str],
        live_actors: list[Any],
    ) -> None:
        self._index = role.peer_index
        self._failure: PeerFailure | None = None
        self._pieces: Iterator[bytes] = iter(())
        self._outbox = Outbox(self._index)
        self._is_running = False
        self._loopback = loopback
        self._sources: Sources = {}
        unblock_sigterm()
        del sys.argv[1:]  # a user's script would parse Ray's arguments as its own
        if not config.swarm.gpus_per_peer:  # Ray shows all GPUs to such an actor, and trainers would use them
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        elif os.environ.get(_RAY_SHOWS_ALL_GPUS):
            os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, ray.get_gpu_ids()))
        os.environ.update(environment)
        self._output_prefix = output_prefix(ray.get_runtime_context().get_actor_id() or "")
        os.environ[LOG_DIR_VARIABLE] = self._output_prefix
        self._download_dir: str | None = None  # of the checkpoint to resume from, until all ranks have loaded it
        try:
            capture_output(self._output_prefix)
            configure_logger()
            apply_thread_count()
            pickled_factories = _unpack_user_code(pickled_user_code)
            self._sources = _sources_of_live_peers(live_actors)
            from ray_gossip.host.worker import Worker, WorkerSpec

            access = DIRECT if relay is None or checkpoint_dir is None else relay.unless_shared(checkpoint_dir)
            if relay is not None and resumed is not None:
                self._download_dir = f"{self._output_prefix}-checkpoint"
                resumed = relay.download_if_missing(resumed, to=self._download_dir)

            host = "127.0.0.1" if loopback else get_node_ip_address()
            host = interface_ip_address(config.swarm.interface) if config.swarm.interface else host
            self._worker = Worker(
                WorkerSpec(config, role, pickled_factories, snapshot, resumed, sources=self._sources),
                listen=ListenOptions.from_ip_address(host, secret=secret),
                initial_peers=lambda: _resolve_multiaddrs(initial_peers),
                node=machine_id(),
                checkpoint_dir=checkpoint_dir,
                checkpoint_access=access,
            )
            handle_sigterm_in_peer(self._worker.save_and_leave, stop_s=config.swarm.stop_s)
        except Exception as error:
            self._record_failure(error)

    def __repr__(self) -> str:
        return f"peer-{self._index:02d}"

    @ray.method(concurrency_group="control")
    def multiaddrs(self) -> tuple[str, ...]:
        """Returns this peer's addresses, or none if it could not start."""
        return () if self._failure else self._worker.multiaddrs()

    @ray.method(concurrency_group="control")
    def peer_started_record(self) -> PeerStarted | PeerFailure:
        return self._failure or self._worker.peer_started_record()

    @ray.method(concurrency_group="heartbeat")
    def ping(self) -> None:
        """Does nothing. The answer shows that this process runs."""

    @ray.method(concurrency_group="heartbeat")
    def sources(self) -> Sources:
        """Returns the user's modules as this peer has imported them."""
        return dict(self._sources)

    @ray.method(concurrency_group="heartbeat", max_task_retries=0)
    def inject_fault(self, kind: str, for_s: float) -> None:
        apply_fault(kind, for_s=for_s)

    def run(self, *, num_initial_peers: int) -> None:
        """Starts the training, unless it runs. It has a thread of its own, so that it does not depend on the caller."""
        if not self._is_running:
            self._is_running = True
            threading.Thread(target=self._fill_outbox, args=[num_initial_peers], name="reports", daemon=True).start()

    @ray.method(concurrency_group="reports")
    def read_reports(self, start: int, *, num_confirmed: int) -> tuple[Reports, PeerFailure | None]:
        """Returns what `Outbox.read` does. With the last reports comes the error that has ended the peer, if any."""
        reports = self._outbox.read(start, num_confirmed=num_confirmed, timeout_s=_READ_TIMEOUT_S)
        return reports, self._failure if reports.is_last else None

    @ray.method(concurrency_group="output")
    def read_output_and_files(self, requests: Mapping[str, Request], copied: Mapping[str, FileVersion]) -> Chunks:
        return read_output_and_files(self._output_prefix, requests, copied)

    def describe(self) -> PeerDescription | None:
        """Returns None if the peer could not start."""
        if self._failure and not self._is_running:
            return None
        started = self._worker.peer_started_record()
        latest = self._outbox.latest_of_each_kind()
        return PeerDescription(started, latest, self._is_running, self._loopback, dict(self._sources))

    @ray.method(concurrency_group="control")
    def request_checkpoint(self, step: int, *, is_last: bool = False) -> None:
        self._worker.request_checkpoint(step, is_last=is_last)

    @ray.method(concurrency_group="control")
    def begin_final_round(self, checkpoint_step: int | None) -> None:
        """Begins the final round, after saving the checkpoint with this step if one is given."""
        self._worker.begin_final_round(checkpoint_step)

    @ray.method(concurrency_group="control")
    def stop_waiting_for_peer(self, peer_index: int) -> None:
        """Stops waiting for an initial peer that is lost."""
        self._worker.stop_waiting_for_peer(peer_index)

    @ray.method(concurrency_group="control")
    def end_as_hung(self, cause: str) -> None:
        self._worker.end_as_hung(cause)

    @ray.method(concurrency_group="control")
    def stop(self, *, saves: bool) -> int:
        return self._worker.stop(saves=saves)

    @ray.method(concurrency_group="control")
    def leave(self) -> None:
        self._worker.leave()

    @ray.method(concurrency_group="control")
    def finish_model(self, *, evaluates: bool) -> FinishedModel:
        return self._worker.finish_model(evaluates=evaluates)

    @ray.method(concurrency_group="control", max_task_retries=0)  # a repeated call would skip a piece
    def next_model_chunk(self, *, is_first: bool) -> bytes | DivergedError:
        """Returns the next piece of the serialized model, b"" after the last, or why the model must not be saved."""
        if is_first:
            try:
                self._pieces = self._worker.serialized_model_chunks()
            except DivergedError as error:
                return error
        return next(self._pieces, b"")

    @ray.method(concurrency_group="control")
    def snapshot(self) -> bytes | None:
        return self._worker.snapshot()

    @ray.method(concurrency_group="control")
    def shutdown(self) -> None:
        self._remove_download()
        self._worker.shutdown()

    def _fill_outbox(self, num_initial_peers: int) -> None:
        try:
            for records in self._worker.run(num_initial_peers=num_initial_peers):
                self._outbox.put(records)
                if any(isinstance(record, Progress) for record in records):
                    self._remove_download()
        except BaseException as error:  # a user's loop may call sys.exit
            self._record_failure(error)
        self._outbox.close()

    def _remove_download(self) -> None:
        if (folder := self._download_dir) is not None:
            self._download_dir = None
            shutil.rmtree(folder, ignore_errors=True)  # there is none if this node shares the driver's folder

    def _record_failure(self, error: BaseException) -> None:
        self._remove_download()
        self._failure = PeerFailure.from_exception(error)
        if isinstance(error, RayGossipError):  # its one line tells the user all
            logger.error("this peer ends", exc_info=error)
        else:  # the loop may have replaced or closed `sys.stderr`
            with contextlib.suppress(OSError):  # a full disk; the driver gets the failure anyway
                os.write(2, f"{self._failure.traceback}\n".encode(errors="backslashreplace"))


def output_prefix(actor_id: str) -> str:
    """Returns where this node keeps an actor's output: among Ray's logs, so whatever removes those removes it too."""
    return f"{ray._private.worker.global_worker.node.get_logs_dir_path()}/ray_gossip-{actor_id}"


def read_output_and_files(prefix: str, requests: Mapping[str, Request], copied: Mapping[str, FileVersion]) -> Chunks:
    """Returns what is new in an actor's streams, and in its `peer.log_dir`, which is the folder `prefix`."""
    return [*read_captured_output(prefix, requests), *read_changed_files(Path(prefix), copied)]


def pack_user_code(factories: Factories, pickle_factories: Callable[[Factories], bytes] | None = None) -> bytes:
    """Pickles the user's functions, together with the driver's `sys.path` and working directory.

    Raises:
        UserError: they hold something that cannot be pickled, or the working directory is gone.
    """
    try:
        working_dir = str(Path.cwd())
    except FileNotFoundError:
        raise UserError("the working directory no longer exists: change to another one") from None
    import_path = [str(Path(folder).absolute()) for folder in sys.path]  # "" stands for the working directory
    try:
        return cloudpickle.dumps((import_path, working_dir, (pickle_factories or cloudpickle.dumps)(factories)))
    except (TypeError, AttributeError, pickle.PicklingError) as error:
        raise UserError(
            f"cannot send model, data, train_loop_per_worker or train_loop_config to the peers: {error}"
        ) from error


def _unpack_user_code(pickled_user_code: bytes) -> bytes:
    """Appends the driver's `sys.path`, changes to its working directory, and returns the pickled functions.

    That serves peers on the driver's machine or on a shared file system. Elsewhere, Ray's `working_dir` brings the
    user's modules.
    """
    import_path, working_dir, pickled_factories = cloudpickle.loads(pickled_user_code)
    sys.path += [folder for folder in import_path if folder not in sys.path]
    if os.access(working_dir, os.X_OK):
        os.chdir(working_dir)
    return bytes(pickled_factories)


def _sources_of_live_peers(actors: list[Any]) -> Sources:
    """Returns the first answer, or no sources without actors."""
    pending = [actor.sources.remote() for actor in actors]
    while pending:
        ready, pending = ray.wait(pending, timeout=_SOURCES_TIMEOUT_S)
        if not ready:
            break
        sources: Sources | None = get_or_none(ready[0])
        if sources is not None:
            return sources
    if actors:
        raise SwarmError("none of the peers that it would join answers")
    return {}


def _resolve_multiaddrs(initial_peers: list[Any]) -> tuple[str, ...]:
    if all(isinstance(each, str) for each in initial_peers):
        return tuple(initial_peers)
    multiaddrs = get_or_none(initial_peers[0])
    if not multiaddrs:  # the first peer has died, or could not start
        raise SwarmError("the first peer, through which the others join, did not come up")
    return multiaddrs


def _user_code_location(error: BaseException) -> str:
    """Returns " (file, line n)" for the innermost frame of the user's code, or "" if the traceback has none."""
    frames = traceback.extract_tb(error.__traceback__)
    frames_of_user = [frame for frame in frames if is_user_file(frame.filename)]
    return f" ({frames_of_user[-1].filename}, line {frames_of_user[-1].lineno})" if frames_of_user else ""


def ready_object_refs(references: list[Any], *, timeout_s: float = 0.0) -> list[Any]:
    """Returns the references whose values are on this node. Waits for all of them until the timeout."""
    return list(ray.wait(references, num_returns=len(references), timeout=timeout_s)[0]) if references else []


def describe_peer_loss(error: ray.exceptions.RayError, *, host: str = "") -> str:
    """Returns why Ray lost a peer: a summary in the first line, and Ray's own message below it."""
    text = re.sub(r"\x1b\[\d*m", "", str(error)).strip()
    text = text.partition(" Some common causes include")[0]  # a paragraph of guesses
    if isinstance(error, ray.exceptions.RayTaskError):
        return f"it raised {type(error.cause).__name__}: {error.cause}\n{text}"
    what = f"node {host}".rstrip() if "node has died" in text else "process"
    return f"its {what} died\n{text}"


def get_or_none(reference: Any, *, timeout_s: float = math.inf, on_wait: Callable[[], None] = lambda: None) -> Any:
    """Returns the value of a reference, or None if its call fails or is late. The transfer has no time limit."""
    deadline = time.monotonic() + timeout_s
    while not ray.wait([reference], timeout=_FETCH_POLL_S, fetch_local=False)[0]:
        on_wait()
        if time.monotonic() > deadline:
            return None
    while not ray.wait([reference], timeout=_FETCH_POLL_S)[0]:
        on_wait()
    try:
        return ray.get(reference)
    except ray.exceptions.RayError:
        return None
