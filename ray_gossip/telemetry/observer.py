"""What is known of a run, and what is said because of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from ray_gossip.config import Config
from ray_gossip.records import Notice, PeerFinished, PeerLost, Progress, Record
from ray_gossip.telemetry.diagnostics import Diagnostics
from ray_gossip.telemetry.recovery import Recovery
from ray_gossip.telemetry.state import SwarmState


class Observer:
    """Owns the picture of a run, `state`. Pure: no files.

    Args:
        peers: indices of the peers that report here; default: all that a driver starts.
    """

    def __init__(self, config: Config, *, peers: Iterable[int] | None = None) -> None:
        self.config = config
        indices = range(config.swarm.num_peers) if peers is None else peers
        total_steps = config.train.local_steps if config.train.loop is None else None
        self.state = SwarmState(peers=indices, total_steps=total_steps)
        self._recovery = Recovery() if config.faults.are_asked_for else None
        self._diagnostics = Diagnostics(self.state, config.gossip)

    def see(self, record: Record) -> list[Record]:
        """What is to be written because of a record, in order: it, what it completes, what is wrong because of it."""
        if isinstance(record, PeerLost) and self.state.said_goodbye(record.peer_index):
            return []
        rounds = self.state.fold(record)
        if self._recovery is not None:
            self._recovery.see(record)
        # a peer that ends completes rounds of before, and curves end with the end
        records = [*rounds, record] if isinstance(record, PeerFinished) else [record, *rounds]
        return [*records, *self._folded(notice for each in records for notice in self._diagnostics.see(each))]

    @property
    def is_whole(self) -> bool:
        """The run has got over all that happened to it on purpose."""
        return self._recovery is None or self._recovery.is_whole

    def recovery(self) -> dict[str, Any] | None:
        """How it got over that; None: nothing was to happen."""
        return None if self._recovery is None else self._recovery.report()

    def end(self, *, is_saved: bool) -> list[Record]:
        """What is to be said of the end; the same however often it is asked.

        Args:
            is_saved: a model is.
        """
        return self._folded(self._diagnostics.end(is_saved=is_saved))

    def _folded(self, notices: Iterable[Notice]) -> list[Record]:
        found: list[Record] = list(notices)
        for notice in found:
            self.state.fold(notice)
        return found


_QUIET_S = 90.0  # most reports come every 10 s, and a process that does not answer is lost after 60
_EVERY_S = 1.0  # that peers are looked at
_LISTENS_S = 5.0  # longest between two looks of a driver that does not stand still itself


class _Heard(NamedTuple):
    local_step: int
    at_s: float  # when the driver first heard of it
    longest_s: float  # between two steps of which it has heard


class Silence:
    """What a driver says for peers that tell of no local step.

    Args:
        report_s: `train.report_s`: peers may be silent for so long.
        clock: in seconds.
    """

    def __init__(self, *, report_s: float = 0.0, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._looked_at, self._quiet_s = clock, clock(), _QUIET_S + 2 * report_s
        self._now_s = 0.0  # time in which the driver stood still does not count
        self._heard: dict[int, _Heard] = {}

    def look(self, state: SwarmState) -> list[Progress]:
        """Mostly nothing. Call it again and again, while the peers train."""
        passed_s = self._clock() - self._looked_at
        if passed_s < _EVERY_S:
            return []
        self._looked_at += passed_s
        self._now_s += min(passed_s, _LISTENS_S)
        found = []
        for index, peer in state.peers.items():
            heard = self._heard.get(index)
            if peer.progress is None or peer.status != "training":
                self._heard.pop(index, None)
            elif heard is None or heard.local_step != peer.local_step:
                longest_s = max(heard.longest_s, self._now_s - heard.at_s) if heard else 0.0
                self._heard[index] = _Heard(peer.local_step, self._now_s, longest_s)
            else:
                silent_s = self._now_s - heard.at_s
                if silent_s > max(peer.stands_s + self._quiet_s, 2 * heard.longest_s):
                    now = peer.stepped_at + silent_s  # by the peer's own clock
                    found.append(replace(peer.progress, wall_time=now, loss=None, samples_per_s=0.0))
        return found
