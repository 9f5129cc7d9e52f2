"""Keeps the state of a run up to date, and derives warnings and other records from it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ray_gossip.config.schema import Config
from ray_gossip.events.records import Notice, PeerFinished, PeerLost, Record
from ray_gossip.telemetry.recovery import RecoveryTracker
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.telemetry.warnings.diagnostics import Diagnostics
from ray_gossip.telemetry.warnings.shared_links import SharedLinkTracker
from ray_gossip.telemetry.warnings.slow_peers import SlowPeerTracker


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
        self.state.is_sgd = config.train.loop is None and config.optimizer.name == "SGD"
        self.state.averages_gradients = config.gossip.averages_gradients
        self.state.evaluated_split = config.data.evaluated_split
        self.state.silence = config.silence
        self._recovery = RecoveryTracker() if config.faults.is_enabled else None
        self._diagnostics = Diagnostics(self.state, config.gossip)
        self._slow_peers = SlowPeerTracker(self.state)
        self._shared_links = SharedLinkTracker(self.state, config)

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
            *self._apply_notices(self._slow_peers.observe(record)),
            *self._apply_notices(self._shared_links.observe(record)),
        ]

    @property
    def has_recovered(self) -> bool:
        """Whether the run has recovered from all injected faults."""
        return self._recovery is None or self._recovery.has_recovered

    def recovery_report(self) -> dict[str, Any] | None:
        """Returns the report on injected faults, or None if fault injection is off."""
        return None if self._recovery is None else self._recovery.report()

    def check_run_end(self) -> list[Record]:
        """Returns the new warnings about the end of the run. It may be called more than once."""
        return self._apply_notices(self._diagnostics.check_run_end())

    def _apply_notices(self, notices: Iterable[Notice]) -> list[Record]:
        records: list[Record] = list(notices)
        for notice in records:
            self.state.apply_record(notice)
        return records
