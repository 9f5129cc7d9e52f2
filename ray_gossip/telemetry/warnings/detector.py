"""The base class of all detectors, which keeps their warnings in the state of the run."""

from __future__ import annotations

from dataclasses import replace

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.records import (
    Notice,
    Record,
)
from ray_gossip.telemetry.state.swarm_state import RunWarning, SwarmState


class Detector:
    """Finds one problem. A subclass overrides `observe` or `check_run_end`, and calls `warn` or `warn_or_resolve`."""

    kind: str  # names the warning in summary.json, and in its code

    def __init__(self, state: SwarmState, gossip: GossipConfig, notices: list[Notice]) -> None:
        self.state = state
        self.gossip = gossip
        self._notices = notices
        self.setup()

    def setup(self) -> None:
        """Initializes the detector's own state."""

    def observe(self, record: Record) -> None:
        """Inspects the next record."""

    def forget_peer(self, peer_index: int) -> None:
        """Drops the state of a peer that is gone or has restarted."""

    def forget_all_peers(self) -> None:
        """Drops the state of all peers, because the run is resumed."""
        self.setup()

    def check_run_end(self) -> None:
        """Inspects the end of the run. May be called more than once."""

    @property
    def warning(self) -> RunWarning | None:
        """The warning, if it was ever given."""
        return self.state.warnings.get(self.kind)

    @property
    def learning_rate_name(self) -> str:
        return "the learning rate" if self.state.is_user_loop else "optimizer.lr"

    def warn(self, text: str, *, first_round: int | None = None, count: int = 1, is_over: bool = False) -> None:
        """Gives the warning. The user is notified only the first time; the table shows the latest text."""
        if (known := self.warning) is not None:
            known.count += count if known.is_over else 0
            known.text = text
            known.is_over = is_over
            return
        self.state.warnings[self.kind] = RunWarning(
            kind=self.kind, text=text, first_round=first_round, count=count, is_over=is_over
        )
        self._notices.append(replace(Notice.create(f"warning: {text}", code="warning"), kind=self.kind))

    def warn_or_resolve(self, text: str) -> None:
        """Gives the warning if `text` is not empty, and resolves it otherwise."""
        if text:
            self.warn(text)
        elif self.warning is not None:
            self.warning.is_over = True
