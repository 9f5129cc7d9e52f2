"""Watches the download of the data set. A peer that waits for it is still in `__init__`, and so answers no call."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import ray

from ray_gossip.config.schema import Config
from ray_gossip.driver.actor import get_or_none, ready_object_refs
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.supervised_peer import SupervisedPeer
from ray_gossip.events.records import Notice
from ray_gossip.system.downloads import DownloadProgress, count_arrived_bytes

_POLL_S = 5.0


class DownloadMonitor:
    """Asks the nodes of starting peers how much of the archive has arrived, and gives these peers the time for it."""

    def __init__(self, config: Config, placement: Placement) -> None:
        self._placement = placement
        self._start_s = config.swarm.start_s
        self._file: Path | None = None  # None: the run downloads nothing
        data, archive = config.data, config.data.source.archive
        if data.download and archive is not None and data.root is not None and config.train.loop is None:
            self._file = data.root / archive.file_name
            self._progress = DownloadProgress(str(data.name), archive.num_bytes)

        self._asked_at = time.monotonic()
        self._answers: dict[str, Any] = {}  # by node id: the reference to a count that is on its way
        self._arrived_bytes: dict[str, int] = {}  # by node id

    def extend_deadlines(self, starting: Sequence[SupervisedPeer]) -> Iterator[Notice]:
        """Restarts `swarm.start_s` for each peer on whose node the download has advanced. Does not block."""
        if self._file is None or not starting:
            return

        if advanced := self._take_advanced_nodes():
            for peer in starting:
                if self._placement.node_id_of_bundle(peer.index) in advanced:
                    peer.deadline = max(peer.deadline, time.monotonic() + self._start_s)
            slowest = min(filter(None, self._arrived_bytes.values()), default=0)
            if line := self._progress.describe_if_due(slowest):
                yield Notice.create(line, code="data_download")

        if time.monotonic() - self._asked_at >= min(_POLL_S, self._start_s / 4):
            self._asked_at = time.monotonic()
            self._ask_nodes(starting)

    def _take_advanced_nodes(self) -> set[str]:
        """Reads the answers that have come, and returns the nodes whose count has changed."""
        ready = ready_object_refs([*self._answers.values()])
        advanced = set()
        for node in [node for node, answer in self._answers.items() if answer in ready]:
            num_bytes = get_or_none(self._answers.pop(node))  # None if the node has died
            if num_bytes is not None and num_bytes != self._arrived_bytes.get(node, 0):
                self._arrived_bytes[node] = num_bytes
                advanced.add(node)
        return advanced

    def _ask_nodes(self, starting: Sequence[SupervisedPeer]) -> None:
        indices = {self._placement.node_id_of_bundle(peer.index): peer.index for peer in starting}
        self._arrived_bytes = {node: count for node, count in self._arrived_bytes.items() if node in indices}
        for node in indices.keys() - self._answers.keys():
            self._answers[node] = self._placement.run_task(indices[node], _count_arrived_bytes, self._file)


@ray.remote(num_cpus=0, max_retries=0)
def _count_arrived_bytes(file: Path) -> int:
    return count_arrived_bytes(file.expanduser())
