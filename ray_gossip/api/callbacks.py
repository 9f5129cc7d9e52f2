"""Calls Ray Train's `UserCallback` objects with the reports and the losses of a run's peers."""

from __future__ import annotations

import logging
import queue
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ray_gossip.api.result import Result
from ray_gossip.errors import SwarmError, first_line
from ray_gossip.events.records import Evaluation, PeerLost, Record, Reported
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.telemetry.state.swarm_state import SwarmState

_LOG = logging.getLogger(__name__)

_MAX_LEAD = 16  # reports of one peer that wait for the others, which may be slower, or never report
_INTERRUPTED_WAIT_S = 1.0


@dataclass(frozen=True, kw_only=True)
class RunContext:
    """The parts of Ray Train's `TrainRunContext` that a swarm has."""

    run_id: str  # unique for each call of `fit`
    run_config: Any
    train_loop_config: Any
    scaling_config: Any

    def get_run_config(self) -> Any:
        return self.run_config


class UserCallbacks:
    """Makes the calls in their order, in a thread, so that a slow callback does not hold up the driver.

    Use it as a context manager: leaving it waits for the remaining calls.
    """

    def __init__(self, callbacks: Sequence[Any], context: RunContext, *, num_peers: int) -> None:
        self._callbacks = callbacks
        self._context = context
        self._waiting: dict[int, deque[dict[str, float]]] = defaultdict(deque)  # by peer
        self._latest: list[dict[str, float]] = [{} for _ in range(num_peers)]  # as the callbacks have seen them
        self._calls: queue.SimpleQueue[tuple[str, dict[str, Any]] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._make_calls, name="callbacks", daemon=True)

    def __enter__(self) -> UserCallbacks:
        self._thread.start()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._report_remaining()
        self._calls.put(None)
        self._thread.join(_INTERRUPTED_WAIT_S if isinstance(error, (KeyboardInterrupt, SystemExit)) else None)

    def observe(self, record: Record, state: SwarmState) -> None:
        """Takes a record that `state` has folded. Peers that have joined from outside are left out."""
        if not self._callbacks or not 0 <= record.peer_index < len(self._latest):
            return

        match record:
            case Reported():
                self._waiting[record.peer_index].append(dict(record.metrics))
            case Evaluation(model="peer"):
                self._waiting[record.peer_index].append(state.peers[record.peer_index].latest_metrics)
            case PeerLost() if not state.has_left_gracefully(record.peer_index):
                errors = {record.peer_index: SwarmError(record.cause)}
                self._calls.put(("after_exception", {"worker_exceptions": errors}))
            case _:
                return

        while self._is_report_due(state):
            self._report_next()

    def report_result(self, result: Result) -> None:
        """Makes the last call, which has the averaged model as its checkpoint."""
        self._report_remaining()
        merged = {name: result.metrics[name] for name in ("merged_accuracy", "merged_loss")}
        merged = {name: value for name, value in merged.items() if value is not None}
        if any(self._latest):  # otherwise an earlier call of `fit` has done the training, or nothing is reported
            metrics = [merged | each for each in self._latest]
            self._calls.put(("after_report", {"metrics": metrics, "checkpoint": result.checkpoint}))

    def _is_report_due(self, state: SwarmState) -> bool:
        counts = [len(self._waiting[index]) for index in range(len(self._latest)) if state.peers[index].is_live]
        return bool(counts) and (min(counts) > 0 or max(counts) > _MAX_LEAD)

    def _report_next(self) -> None:
        for index, reports in self._waiting.items():
            if reports:
                self._latest[index] = reports.popleft()
        self._calls.put(("after_report", {"metrics": [dict(each) for each in self._latest], "checkpoint": None}))

    def _report_remaining(self) -> None:
        while any(self._waiting.values()):
            self._report_next()

    def _make_calls(self) -> None:
        failed: set[str] = set()
        for method, arguments in iter(self._calls.get, None):
            for callback in self._callbacks:
                try:
                    getattr(callback, method)(run_context=self._context, **arguments)
                except Exception as error:  # most callbacks talk to a tracker, whose outage must not end the run
                    name = f"{type(callback).__name__}.{method}"
                    if name not in failed:
                        failed.add(name)
                        _LOG.info("%s has raised", name, exc_info=True)
                        line = f"{name} has raised {type(error).__name__}: {first_line(error)}; the run goes on"
                        print(f"ray_gossip: {line}", file=failsafe_stream(sys.stderr), flush=True)
