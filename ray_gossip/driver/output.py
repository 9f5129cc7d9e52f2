"""Collects the output of the peers from the files on their nodes, and writes it to the run's folder.

That is what they print, and what their loops write to `peer.log_dir`.

The driver asks each actor for what is new. When an actor has died, a task on its node reads the rest. The nodes keep no
state but those files, and the run's folder says how far each was read, so a new driver continues there.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray

from ray_gossip.driver.actor import Chunks, output_prefix, read_output_and_files, ready_object_refs
from ray_gossip.driver.cluster import on_node
from ray_gossip.errors import last_traceback_line
from ray_gossip.system import storage
from ray_gossip.system.interrupts import delay_interrupt
from ray_gossip.system.log import format_time, suppress_and_log
from ray_gossip.system.loop_files import FileChunk, FolderCopy, loop_folder
from ray_gossip.system.output_capture import STREAMS, Chunk, Request
from ray_gossip.telemetry.outputs.log_files import POSITIONS_FILE, LogWriter, peer_log_name
from ray_gossip.telemetry.outputs.peer_output import LineReader, ShownOutput

logger = logging.getLogger(__name__)

_READ_EVERY_S = 1.0
_MAX_READS_PER_S = 50  # of all peers together
_DRAIN_POLL_S = 0.1


@dataclass
class _Source:
    """One process of a peer."""

    peer_index: int
    node_id: str
    readers: dict[str, LineReader]  # by stream
    files: FolderCopy
    actor: Any = None  # None once it has died
    answer: Any = None  # a reference to its next chunks
    is_last: bool = False  # no later answer may come, so this one also gives the unfinished lines


class OutputCollector:
    """Writes the logs of a run's peers.

    Attributes:
        shown: has the lines for the terminal or the job's log.
    """

    def __init__(self, run_dir: Path, *, num_peers: int) -> None:
        self.shown = ShownOutput()
        self._run_dir = run_dir
        self._num_peers = num_peers
        self._sources: dict[str, _Source] = {}  # by actor id
        self._writers: dict[int, LogWriter] = {}  # by peer index
        self._asked_at = -math.inf
        self._chosen_peer = 0
        if (run_dir / POSITIONS_FILE).exists():
            with suppress_and_log(logger, f"read {POSITIONS_FILE}", OSError, ValueError):
                for actor_id, saved in json.loads((run_dir / POSITIONS_FILE).read_bytes()).items():
                    self._add_source(actor_id, **saved)

    def watch(self, actor: Any, *, peer_index: int, node_id: str) -> None:
        """Collects the output of a new actor, or of one that is taken over."""
        actor_id = actor._actor_id.hex()
        if actor_id not in self._sources:
            self._add_source(actor_id, peer_index, node_id, dict.fromkeys(STREAMS, 0))
        self._sources[actor_id].actor = actor

    def poll(self) -> None:
        """Writes what has arrived, and asks for more when that is due. Does not block; call it regularly."""
        self._receive_answers(timeout_s=0.0)
        if time.monotonic() - self._asked_at < max(_READ_EVERY_S, len(self._sources) / _MAX_READS_PER_S):
            return
        self._asked_at = time.monotonic()
        self._chosen_peer = min((source.peer_index for source in self._sources.values()), default=0)
        for actor_id, source in self._sources.items():
            if source.answer is None:
                self._ask(actor_id, is_last=source.actor is None)

    def drain(self, *, timeout_s: float) -> Iterator[None]:
        """Collects all that was printed until now. Yields regularly, and the caller must not `poll` meanwhile."""
        deadline = time.monotonic() + timeout_s
        for actor_id, source in self._sources.items():
            if source.actor is not None or source.answer is None:  # an actor's earlier answer may lack the end
                self._ask(actor_id, is_last=True)
        while time.monotonic() < deadline and any(source.answer is not None for source in self._sources.values()):
            self._receive_answers(timeout_s=_DRAIN_POLL_S)
            yield

    def close(self) -> None:
        """Removes what only a driver that takes over would need."""
        storage.remove(str(self._run_dir), POSITIONS_FILE)

    def _add_source(self, actor_id: str, peer_index: int, node_id: str, positions: Mapping[str, int]) -> None:
        readers = {stream: LineReader(start, num_peers=self._num_peers) for stream, start in positions.items()}
        self._sources[actor_id] = _Source(
            peer_index, node_id, readers, FolderCopy(loop_folder(self._run_dir, peer_index))
        )
        if peer_index not in self._writers:
            self._writers[peer_index] = LogWriter(self._run_dir, peer_log_name(peer_index))

    def _ask(self, actor_id: str, *, is_last: bool) -> None:
        source = self._sources[actor_id]
        source.is_last = is_last
        requests = {stream: reader.next_request(is_last=is_last) for stream, reader in source.readers.items()}
        copied = source.files.copied
        if source.actor is not None:
            source.answer = source.actor.read_output_and_files.remote(requests, copied)
        elif source.node_id:
            source.answer = on_node(_read_output_of_dead_actor, source.node_id).remote(actor_id, requests, copied)
        else:  # its node was lost before it started
            source.answer = ray.put([])

    def _receive_answers(self, *, timeout_s: float) -> None:
        awaited = {source.answer: actor_id for actor_id, source in self._sources.items() if source.answer is not None}
        answers = ready_object_refs([*awaited], timeout_s=timeout_s)
        if not answers:
            return
        with delay_interrupt():  # a reader does not return a line twice
            num_chunks = sum(self._receive_answer(awaited[answer]) for answer in answers)
            if num_chunks:
                self._save_positions()

    def _receive_answer(self, actor_id: str) -> int:
        """Returns the number of chunks that the answer has."""
        source = self._sources[actor_id]
        chunks: Chunks = []
        try:
            chunks = ray.get(source.answer)
        except ray.exceptions.RayError as error:
            if source.actor is not None and isinstance(error, ray.exceptions.RayActorError):
                source.actor = None
                self._ask(actor_id, is_last=True)
                return 0
            logger.warning("could not read the output of peer %d: %s", source.peer_index, last_traceback_line(error))

        source.answer = None
        printed = [chunk for chunk in chunks if isinstance(chunk, Chunk)]
        if lines := [line for chunk in printed for line in self._read_and_show(source, chunk)]:
            self._writers[source.peer_index].append(sorted(lines, key=lambda line: line.partition(" ")[0]))

        has_more = False
        with suppress_and_log(logger, f"copy the peer.log_dir of peer {source.peer_index}", OSError):
            has_more = source.files.write(chunk for chunk in chunks if isinstance(chunk, FileChunk))
        if has_more:
            self._ask(actor_id, is_last=source.is_last)
        elif source.actor is None:
            del self._sources[actor_id]
        return len(chunks)

    def _read_and_show(self, source: _Source, chunk: Chunk) -> list[str]:
        """Returns the lines for the peer's log, each with its time."""
        lines = source.readers[chunk.stream].read_lines(chunk, is_last=source.is_last)
        index = source.peer_index
        is_chosen = index == self._chosen_peer
        self.shown.add(lines, peer_index=index, stream=chunk.stream, is_chosen=is_chosen, is_last=source.is_last)

        prefix = f"{format_time(chunk.wall_time)} {chunk.stream} "
        has_times = chunk.stream == "log"  # except in the line that counts dropped bytes
        return [line if has_times and line[:1].isdigit() else prefix + line for line in lines]

    def _save_positions(self) -> None:
        saved = {
            actor_id: {
                "peer_index": source.peer_index,
                "node_id": source.node_id,
                "positions": {stream: reader.position for stream, reader in source.readers.items()},
            }
            for actor_id, source in self._sources.items()
        }
        with suppress_and_log(logger, f"write {POSITIONS_FILE}", OSError):  # a new driver then repeats some lines
            storage.write_atomically(self._run_dir / POSITIONS_FILE, json.dumps(saved).encode())


@ray.remote(num_cpus=0, max_retries=0)
def _read_output_of_dead_actor(
    actor_id: str, requests: Mapping[str, Request], copied: Mapping[str, storage.FileVersion]
) -> Chunks:
    return read_output_and_files(output_prefix(actor_id), requests, copied)
