"""Keeps the state of a run up to date, and derives warnings and other records from it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from ray_gossip.config import Config
from ray_gossip.events.records import Notice, PeerFinished, PeerLost, Progress, Record
from ray_gossip.telemetry.diagnostics import Diagnostics
from ray_gossip.telemetry.recovery import RecoveryTracker
from ray_gossip.telemetry.state import SwarmState


class Observer:
    """Owns the `state` of a run. Writes no files.

    Args:
        peers: the indices of the peers that report here. Default: all that a driver starts.
    """

    def __init__(self, config: Config, *, peers: Iterable[int] | None = None) -> None:
        self.config = config
        indices = range(config.swarm.num_peers) if peers is None else peers
        total_steps = config.train.local_steps if config.train.loop is None else None
        self.state = SwarmState(peers=indices, total_steps=total_steps, is_user_loop=config.train.loop is not None)
        self._recovery = RecoveryTracker() if config.faults.is_enabled else None
        self._diagnostics = Diagnostics(self.state, config.gossip)

    def observe(self, record: Record) -> list[Record]:
        """Folds a record into the state. Returns the records to write: itself, completed rounds and new warnings."""
        if isinstance(record, PeerLost) and self.state.has_left_gracefully(record.peer_index):
            return []
        rounds = self.state.apply_record(record)
        if self._recovery is not None:
            self._recovery.observe(record)
        # a peer that finishes completes earlier rounds, whose points must come before its final ones
        records = [*rounds, record] if isinstance(record, PeerFinished) else [record, *rounds]
        return [
            *records,
            *self._apply_notices(notice for each in records for notice in self._diagnostics.observe(each)),
        ]

    @property
    def has_recovered(self) -> bool:
        """Whether the run has recovered from all injected faults."""
        return self._recovery is None or self._recovery.has_recovered

    def recovery_report(self) -> dict[str, Any] | None:
        """Returns the report on injected faults, or None if fault injection is off."""
        return None if self._recovery is None else self._recovery.report()

    def check_run_end(self, *, is_saved: bool) -> list[Record]:
        """Returns the new warnings about the end of the run. It may be called more than once.

        Args:
            is_saved: whether the run saved a model.
        """
        return self._apply_notices(self._diagnostics.check_run_end(is_saved=is_saved))

    def _apply_notices(self, notices: Iterable[Notice]) -> list[Record]:
        records: list[Record] = list(notices)
        for notice in records:
            self.state.apply_record(notice)
        return records


_QUIET_S = 90.0  # most reports come every 10 s, and a process that does not answer is lost after 60
_CHECK_EVERY_S = 1.0  # between two checks
_MAX_GAP_S = 5.0  # a longer gap between two checks means that the driver itself was suspended


class _LastStep(NamedTuple):
    local_step: int
    at_s: float  # when the driver first saw this step
    longest_s: float  # the longest time so far between two reported steps


class SilenceMonitor:
    """Generates Progress records for peers that report no local step, so that a hung peer is noticed.

    Args:
        report_s: `train.report_s`, the regular time between two reports.
        clock: returns the time in seconds.
    """

    def __init__(self, *, report_s: float = 0.0, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._checked_at = clock()
        self._quiet_s = _QUIET_S + 2 * report_s
        self._now_s = 0.0  # excludes the time in which the driver was suspended
        self._last_steps: dict[int, _LastStep] = {}

    def zero_throughput_records_for_silent_peers(self, state: SwarmState) -> list[Progress]:
        """Returns a Progress with speed 0 for each peer that has been silent for too long. Call it regularly."""
        passed_s = self._clock() - self._checked_at
        if passed_s < _CHECK_EVERY_S:
            return []
        self._checked_at += passed_s
        self._now_s += min(passed_s, _MAX_GAP_S)
        silent = []
        for index, peer in state.peers.items():
            last = self._last_steps.get(index)
            if peer.progress is None or peer.status != "training":
                self._last_steps.pop(index, None)
            elif last is None or last.local_step != peer.local_step:
                longest_s = max(last.longest_s, self._now_s - last.at_s) if last else 0.0
                self._last_steps[index] = _LastStep(peer.local_step, self._now_s, longest_s)
            else:
                silent_s = self._now_s - last.at_s
                if silent_s > max(peer.idle_s + self._quiet_s, 2 * last.longest_s):
                    now = peer.last_step_at + silent_s  # by the peer's own clock
                    silent.append(replace(peer.progress, wall_time=now, loss=None, samples_per_s=0.0))
        return silent
