"""Runs the checkpoint coordinator: for a URI in a thread, so that an outage of the bucket does not stall the driver."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures

from ray_gossip.checkpoints.coordinator import CheckpointCoordinator
from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice, Record, Saved
from ray_gossip.system.outages import Patience
from ray_gossip.system.storage import is_uri

_POLL_S = 0.1


class CoordinatorRunner:
    """Passes records to a `CheckpointCoordinator` in their order. The callbacks run in the driver's thread.

    Attributes:
        patience: limits how long the coordinator's requests wait during an outage.
    """

    def __init__(
        self,
        config: Config,
        *,
        place: str,
        run_id: str,
        request_save: Callable[[int], None],
        get_metrics: Callable[[], Mapping[str, float]],
        on_wait: Callable[[], None],
    ) -> None:
        self.patience = Patience()
        self._request_save = request_save
        self._get_metrics = get_metrics
        self._on_wait = on_wait

        self._thread = futures.ThreadPoolExecutor(1, "coordinator") if is_uri(place) else None
        self._calls = deque[futures.Future[None]]()
        self._requested_steps = deque[int]()
        self._notices = deque[Notice]()
        self._metrics: Mapping[str, float] = {}  # at the latest save that the coordinator has seen
        self._coordinator = CheckpointCoordinator(
            config,
            place=place,
            run_id=run_id,
            request_save=self._requested_steps.append,
            get_metrics=lambda: self._metrics,
        )

    def observe(self, record: Record) -> None:
        metrics = self._get_metrics() if isinstance(record, Saved) else None
        if self._thread is None:
            self._observe(record, metrics)
        else:
            self._calls.append(self._thread.submit(self._observe, record, metrics))
        self._collect_results()

    def poll(self) -> None:
        """Requests a checkpoint if one is due. Call it regularly."""
        if self._thread is None:
            self._coordinator.poll()
        else:
            self._calls.append(self._thread.submit(self._coordinator.poll))
        self._collect_results()

    def take_notices(self) -> Iterator[Notice]:
        while self._notices:
            yield self._notices.popleft()

    def wait(self) -> CheckpointCoordinator:
        """Returns the coordinator once it has seen all records. Use it only until the next `observe` or `poll`."""
        while self._calls and futures.wait([self._calls[-1]], _POLL_S).not_done:
            self._on_wait()
        self._collect_results()
        return self._coordinator

    def close(self) -> None:
        """Call it when the peers have ended."""
        self.patience.shorten(0.0)
        if self._thread is not None:
            self._thread.shutdown(cancel_futures=True)
        with self.patience:
            self._coordinator.remove_files_saved_after_close()

    def _observe(self, record: Record, metrics: Mapping[str, float] | None) -> None:
        if metrics is not None:
            self._metrics = metrics
        with self.patience:
            self._notices.extend(self._coordinator.observe(record))

    def _collect_results(self) -> None:
        while self._calls and self._calls[0].done():
            self._calls.popleft().result()
        while self._requested_steps:
            self._request_save(self._requested_steps.popleft())
