"""Decides whether a lost peer is replaced, and when."""

from __future__ import annotations

import time

from ray_gossip.config.schema import Config
from ray_gossip.driver.supervised_peer import PeerLifecycle, SupervisedPeer

STABLE_S = 60.0  # training for this long resets a peer's count of consecutive replacements
_FREE_REPLACEMENT_S = 3600.0  # after training for this long, a loss does not count against the budget of the run
_MAX_BACKOFF_S = 60.0


class ReplacementPolicy:
    """Keeps two budgets: one for the consecutive replacements of each peer, and one for the whole run."""

    def __init__(self, config: Config) -> None:
        self._max_consecutive = config.max_replacements
        self._max_per_run = config.swarm.max_replacements_per_run
        self._num_left = self._max_per_run
        self.is_enabled = True

    def schedule(self, peer: SupervisedPeer) -> None:
        """Makes a lost peer WAITING if both budgets allow. The backoff is 0, 1, 2, 4, ... seconds."""
        now = time.monotonic()
        trained_s = 0.0 if peer.training_since is None else now - peer.training_since
        peer.training_since = None
        if trained_s >= STABLE_S:
            peer.num_replacements = 0

        cost = 0 if trained_s >= _FREE_REPLACEMENT_S else 1  # in a run of weeks, machines come and go
        if not self.is_enabled or peer.num_replacements >= self._max_consecutive or cost > self._num_left:
            return

        backoff_s = min(_MAX_BACKOFF_S, 2.0 ** (peer.num_replacements - 1)) if peer.num_replacements else 0.0
        self._num_left -= cost
        peer.num_replacements += 1
        peer.state = PeerLifecycle.WAITING
        peer.start_at = now + backoff_s

    def explain_refusal(self, cause: str) -> str:
        """Returns the cause of a loss, to which it adds that the run's budget is used up, if it is."""
        if not self.is_enabled or not self._max_per_run or self._num_left:
            return cause
        first_line, newline, details = cause.partition("\n")
        return f"{first_line}; swarm.max_replacements_per_run={self._max_per_run} is used up{newline}{details}"
