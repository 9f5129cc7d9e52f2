"""Detects what runs short on a peer's machine: cores for the data, memory, disk and file descriptors."""

from __future__ import annotations

from ray_gossip.events.records import (
    LOW_MEMORY_FRACTION,
    DataWait,
    Record,
    Usage,
)
from ray_gossip.telemetry.warnings.detector import Detector
from ray_gossip.text import format_bytes


class DataWaitDetector(Detector):
    """Steps wait for their batches. Each peer measures that itself: see `state/data_waits.py`."""

    kind = "data"

    def setup(self) -> None:
        self._latest: dict[int, DataWait] = {}  # by peer index

    def observe(self, record: Record) -> None:
        if isinstance(record, DataWait):
            self._latest[record.peer_index] = record
            self.warn_or_resolve(self._describe_worst_peer())

    def forget_peer(self, peer_index: int) -> None:
        if self._latest.pop(peer_index, None):
            self.warn_or_resolve(self._describe_worst_peer())

    def _describe_worst_peer(self) -> str:
        waiting = [each for each in self._latest.values() if each.advice]
        if not waiting:
            return ""
        worst = max(waiting, key=lambda each: each.share)
        return f"peer-{worst.peer_index:02d} waits for data {worst.share:.0%} of the time: {worst.advice}"


class ResourceDetector(Detector):
    """Finds a resource that runs short on the machine of any peer."""

    def setup(self) -> None:
        self._texts: dict[int, str] = {}  # by peer index

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        """Returns the warning, or an empty text."""
        raise NotImplementedError

    def observe(self, record: Record) -> None:
        if isinstance(record, Usage):
            self._texts[record.peer_index] = self.describe_shortage(record, f"peer-{record.peer_index:02d}")
            self.warn_or_resolve(next(filter(None, self._texts.values()), ""))

    def forget_peer(self, peer_index: int) -> None:
        self._texts.pop(peer_index, None)


class LowMemoryDetector(ResourceDetector):
    kind = "memory"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.memory_free_bytes >= LOW_MEMORY_FRACTION * usage.memory_bytes:
            return ""
        free = format_bytes(usage.memory_free_bytes)
        total = format_bytes(usage.memory_bytes)
        training = format_bytes(usage.trainer_bytes + usage.helper_bytes)
        network = format_bytes(usage.network_bytes)
        return (
            f"the machine of {peer} has {free} of {total} of memory left, and Ray kills processes when it runs out; "
            f"the peer uses {training} for training and {network} for averaging: "
            "lower swarm.num_peers, or the number of DataLoader workers"
        )


class LowDiskDetector(ResourceDetector):
    kind = "disk"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.disk_free_bytes is None or usage.disk_free_bytes >= 100e6:
            return ""
        return (
            f"the machine of {peer} has {format_bytes(usage.disk_free_bytes)} left on the disk for checkpoints: "
            "free up space; training continues, and the last complete checkpoint is kept"
        )


class LowSharedMemoryDetector(ResourceDetector):
    kind = "shared memory"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if not usage.helper_bytes or usage.shared_free_bytes is None or usage.shared_free_bytes >= 32e6:
            return ""
        return (
            f"the machine of {peer} has {format_bytes(usage.shared_free_bytes)} left in /dev/shm, where DataLoader "
            "workers pass batches: give its container more (docker run --shm-size), or set num_workers=0"
        )


class OpenFileLimitDetector(ResourceDetector):
    kind = "open files"

    def describe_shortage(self, usage: Usage, peer: str) -> str:
        if usage.open_files <= 0.8 * usage.most_open_files:
            return ""
        return (
            f"{peer} has {usage.open_files} files open, and its limit is {usage.most_open_files}: raise the limit "
            "on its node (ulimit -n)"
        )
