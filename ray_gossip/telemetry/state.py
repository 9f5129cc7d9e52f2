"""The current state of a swarm, folded from its records. Reads no files and no clock."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from ray_gossip.config.section import UNLIMITED
from ray_gossip.events.causes import cause_codes
from ray_gossip.events.records import (
    OUTCOMES,
    Evaluating,
    Evaluation,
    Fault,
    Notice,
    Outcome,
    PeerDone,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
    Reported,
    RoundReport,
    RunResumed,
)
from ray_gossip.mixing import spread_of_sketches


@dataclass(frozen=True, kw_only=True)
class SwarmRound(Record):
    """One round, summarized over all peers. Written by the driver, with `peer_index` -1."""

    round: int
    local_step: int  # at the snapshots, mean over these peers
    num_peers: int  # live peers that reported the round with a sketch
    consensus_distance_before: float  # over those peers' snapshots
    consensus_distance: float  # over those peers' parameters after the round
    contraction: float | None  # (after / before)^2, the factor of the squared spread; None when there was no spread


def consensus_distance_from_sketches(sketches: Sequence[Sequence[float]]) -> float:
    """Returns the consensus distance of peers from their sketches, [num_peers, sketch_size]."""
    with np.errstate(invalid="ignore", over="ignore"):  # a diverged peer correctly makes it nan
        return math.sqrt(spread_of_sketches(sketches))


def summarize_round(reports: Sequence[RoundReport], *, wall_time: float) -> SwarmRound:
    before = consensus_distance_from_sketches([report.sketch_before for report in reports])
    # a round that did not average leaves the parameters unchanged, and has no second sketch
    after = consensus_distance_from_sketches([report.sketch_after or report.sketch_before for report in reports])
    return SwarmRound(
        peer_index=-1,
        wall_time=wall_time,
        round=reports[0].round,
        local_step=round(sum(report.local_step for report in reports) / len(reports)),
        num_peers=len(reports),
        consensus_distance_before=before,
        consensus_distance=after,
        contraction=(after / before) ** 2 if before > 0 else None,
    )


News = PeerStarted | PeerLost | PeerLeft | Fault | Notice
Status = Literal["starting", "training", "final", "finished", "stopped", "left", "lost"]

# Limits the memory for sketches, 16 KB per report, if a peer stops reporting rounds.
_MAX_OPEN_ROUNDS = 64


@dataclass(kw_only=True)
class RunWarning:
    """A problem that `diagnostics` found. `summary.json` stores these fields under `troubles`."""

    kind: str  # `diagnostics` lists them
    text: str  # one line: the problem, its likely cause and the fix
    first_round: int | None  # None if it does not concern rounds
    count: int  # the number of affected rounds, counted once per peer
    is_over: bool


@dataclass(kw_only=True)
class PeerState:
    """The latest record of each kind from one peer, and what follows from them."""

    peer_index: int
    total_steps: int | None  # None for a user's loop, whose length is unknown
    started: PeerStarted | None = None
    progress: Progress | None = None
    first_progress: Progress | None = None
    last_step_at: float = 0.0  # the Unix time at which it first reported its current local step
    evaluation: Evaluation | None = None  # of its own parameters
    merged_evaluation: Evaluation | None = None  # of the averaged model
    evaluating: Evaluating | None = None  # the evaluation in progress
    last_round_report: RoundReport | None = None
    finished: PeerFinished | None = None
    is_done: bool = False  # with its local steps
    lost: PeerLost | None = None
    left: PeerLeft | None = None
    run_has_ended: bool = False
    bytes_sent: int = 0  # since it started
    num_measured: int = 0  # how often its loop has reported or its own parameters were evaluated
    measured_step: int = 0  # the local step of the latest such measurement
    reported: dict[str, float] = field(default_factory=dict)  # the latest value of each metric of its loop

    @property
    def status(self) -> Status:
        if self.lost:
            return "lost"
        if self.left:
            return "left"
        if self.finished:
            return "finished"
        if self.run_has_ended:
            return "stopped"
        if self.total_steps is not None and self.local_step >= self.total_steps:
            return "final"
        return "training" if self.progress else "starting"

    def count_metrics_record(self, record: Evaluation | Reported) -> None:
        self.measured_step = record.local_step
        self.num_measured += 1

    @property
    def is_live(self) -> bool:
        """Whether the peer is up. It may have finished."""
        return self.started is not None and self.lost is None and self.left is None

    @property
    def is_unfinished(self) -> bool:
        """Whether the peer is up and has not finished."""
        return self.is_live and self.finished is None

    @property
    def is_training(self) -> bool:
        """Whether the peer still has local steps and rounds to do."""
        return self.is_unfinished and not self.is_done

    @property
    def device(self) -> str:
        return self.started.device if self.started else ""

    @property
    def local_step(self) -> int:
        latest = self.progress or self.started
        return latest.local_step if latest else 0

    @property
    def loss(self) -> float | None:
        """The latest training loss."""
        return self.progress.loss if self.progress else None

    @property
    def accuracy(self) -> float | None:
        return self.evaluation.accuracy if self.evaluation else None

    @property
    def samples_per_s(self) -> float:
        """The current speed, or 0 if the peer is not training."""
        return self.progress.samples_per_s if self.progress and self.status == "training" else 0.0

    @property
    def idle_s(self) -> float:
        """The time since its last local step as of its last report, or 0 if it is not training."""
        return self.progress.wall_time - self.last_step_at if self.progress and self.status == "training" else 0.0

    @property
    def latest_metrics(self) -> dict[str, float]:
        """The latest value of each metric, from its evaluations and from its loop's reports."""
        if self.evaluation is None:
            return self.reported
        accuracy = {} if self.evaluation.accuracy is None else {"accuracy": self.evaluation.accuracy}
        return {**accuracy, "loss": self.evaluation.loss, **self.evaluation.metrics, **self.reported}

    @property
    def groupmates(self) -> tuple[int, ...]:
        """The peers with which it averaged in its last round."""
        return (
            tuple(index for index in self.last_round_report.group if index != self.peer_index)
            if self.last_round_report
            else ()
        )


class SwarmState:
    """The state of all peers, and the totals of a run.

    A lost peer's work still counts in `rounds`, `bytes_sent` and `samples`. Its replacement gets a new `PeerState`.

    Args:
        peers: the indices of the initial peers. More may join later.
        total_steps: the local steps of each peer, or None for a user's loop.
    """

    def __init__(self, *, peers: Iterable[int], total_steps: int | None) -> None:
        self.total_steps = total_steps
        self.peers = {index: self._new_peer(index) for index in peers}
        self.initial_peers = frozenset(self.peers)
        self.rounds: dict[Outcome, int] = dict.fromkeys(OUTCOMES, 0)  # peer-rounds: a group of M counts M times
        self.causes: Counter[str] = Counter()  # by the name of the code, counted as `rounds` are
        self.bytes_sent = 0
        self.samples = 0  # since each peer's first report, or since the run was resumed
        self.wall_s_before_resume = 0.0  # the duration of the run before it was last resumed
        self.pair_counts: Counter[tuple[int, int]] = Counter()  # (peer, groupmate) -> rounds averaged together
        self.last_round: SwarmRound | None = None
        self.warnings: dict[str, RunWarning] = {}  # by kind, oldest first; `diagnostics` writes them
        self.events: list[News] = []  # the events to show to the user, in order
        self.num_events_before_resume = 0  # how many of them were shown before the run was resumed
        self.first_step_time: float | None = None  # the Unix time of the first local step of an initial peer
        # first and last record of initial peers since the resume
        self._first_record_at = math.inf
        self._last_record_at = -math.inf
        self._open_rounds: dict[int, dict[int, RoundReport]] = {}  # round -> peer_index -> report

    @property
    def final_step(self) -> int | None:
        """The step at which each peer finishes. None for a user's loop and for a run of fixed duration."""
        return None if self.total_steps == UNLIMITED else self.total_steps

    def apply_record(self, record: Record) -> list[SwarmRound]:
        """Updates the state with a record, and returns the rounds that it completes."""
        if isinstance(record, SwarmRound):  # read back from events.jsonl
            self.last_round = record
            return []
        if isinstance(record, RunResumed):
            self._reset_for_resume(record.num_peers)
            return []
        if record.peer_index in self.initial_peers:  # clocks of external peers may be wrong
            self._first_record_at = min(self._first_record_at, record.wall_time)
            self._last_record_at = max(self._last_record_at, record.wall_time)
        if isinstance(record, News):
            self.events.append(record)
        if not isinstance(record, (Notice, Fault)):
            self._apply_peer_record(record, self.peers.setdefault(record.peer_index, self._new_peer(record.peer_index)))
        return self._pop_complete_rounds(wall_time=record.wall_time)

    def _apply_peer_record(self, record: Record, peer: PeerState) -> None:
        if isinstance(record, (Evaluating, Evaluation)):
            peer.evaluating = record if isinstance(record, Evaluating) else None
        match record:
            case PeerStarted():
                # all peers restart from an earlier round
                self.last_round = self.last_round if self.live_peers() else None
                self.peers[peer.peer_index] = self._new_peer(peer.peer_index, started=record)
            case Progress():
                self.samples += record.samples - peer.progress.samples if peer.progress else 0
                if peer.progress is None or peer.progress.local_step != record.local_step:
                    peer.last_step_at = record.wall_time
                peer.progress = record
                peer.first_progress = peer.first_progress or record
                if record.local_step > 0 and record.peer_index in self.initial_peers:
                    self.first_step_time = min(record.wall_time, self.first_step_time or record.wall_time)
            case Evaluation(model="peer"):
                peer.evaluation = record
                peer.count_metrics_record(record)
            case Evaluation(model="merged"):
                peer.merged_evaluation = record
            case Reported():
                peer.reported |= record.metrics
                peer.count_metrics_record(record)
            case RoundReport():
                peer.last_round_report = record
                self.rounds[record.outcome] += 1
                self.causes.update(sorted(code.value for code in cause_codes(record.causes) if code.info.is_counted))
                if record.outcome == "averaged":
                    self.pair_counts.update((record.peer_index, mate) for mate in peer.groupmates)
                self._update_bytes_sent(peer, peer.bytes_sent + record.bytes_sent)
                if self.last_round is None or record.round > self.last_round.round:
                    self._open_rounds.setdefault(record.round, {})[record.peer_index] = record
            case PeerDone():
                peer.is_done = True
                peer.total_steps = record.local_step
            case PeerFinished():
                peer.finished = record
                self._update_bytes_sent(peer, max(peer.bytes_sent, record.bytes_sent))
            case PeerLost() | PeerLeft():
                if isinstance(record, PeerLost):
                    peer.lost = record
                else:
                    peer.left = record
                for reports in self._open_rounds.values():
                    reports.pop(record.peer_index, None)

    def _reset_for_resume(self, num_peers: int) -> None:
        """Resets the peers for a resumed run. Their last evaluations stay until there are new ones."""
        before = self.peers
        self.initial_peers = frozenset(range(num_peers))
        self.peers = {index: self._new_peer(index) for index in range(num_peers)}
        for index in before.keys() & self.peers.keys():
            self.peers[index].evaluation = before[index].evaluation
            self.peers[index].reported = before[index].reported
        self.num_events_before_resume = len(self.events)
        self.wall_s_before_resume += max(0.0, self._last_record_at - self._first_record_at)
        self._first_record_at = math.inf
        self._last_record_at = -math.inf
        self.samples = 0
        self.first_step_time = self.last_round = None
        self._open_rounds.clear()

    def has_left_gracefully(self, peer_index: int) -> bool:
        """Returns whether this is an external peer that has left or finished. Some peers may not have noticed yet."""
        peer = self.peers.get(peer_index)
        return peer is not None and peer_index not in self.initial_peers and bool(peer.left or peer.finished)

    def active_warnings(self) -> list[RunWarning]:
        return [warning for warning in self.warnings.values() if not warning.is_over]

    def indirect_connections(self) -> list[list[int]]:
        """Returns the sorted pairs of peers that had no direct connection as of their latest rounds."""
        reports = [peer.last_round_report for peer in self.peers.values() if peer.last_round_report and not peer.lost]
        pairs = {frozenset((report.peer_index, other)) for report in reports for other in report.indirect_peers}
        return sorted(sorted(pair) for pair in pairs if len(pair) == 2)

    def live_peers(self) -> list[PeerState]:
        return [peer for _, peer in sorted(self.peers.items()) if peer.is_live]

    @property
    def consensus_distance(self) -> float | None:
        """The distance of the final parameters, or until all peers have finished, that after the latest round."""
        if (final := self.final_consensus_distance) is not None:
            return final
        if len(self.peers) == 1 and any(end.final_outcome == "averaged" for end in self._final_records() if end):
            return None  # the others report elsewhere
        return self.last_round.consensus_distance if self.last_round else None

    @property
    def final_consensus_distance(self) -> float | None:
        """The distance of the final parameters. None until all peers have finished, or if others report elsewhere."""
        ends = self._final_records()
        sketches = [end.sketch for end in ends if end and end.sketch]
        is_complete = len(sketches) == len(ends) and (len(sketches) > 1 or len(self.peers) > 1)
        return consensus_distance_from_sketches(sketches) if sketches and is_complete else None

    def _final_records(self) -> list[PeerFinished | None]:
        """Returns the final record of each live peer, or None.

        Skips unfinished external peers, which may report late.
        """
        return [peer.finished for peer in self.live_peers() if peer.finished or peer.peer_index in self.initial_peers]

    def _new_peer(self, index: int, *, started: PeerStarted | None = None) -> PeerState:
        return PeerState(peer_index=index, total_steps=self.total_steps, started=started)

    def _update_bytes_sent(self, peer: PeerState, total: int) -> None:
        self.bytes_sent += total - peer.bytes_sent
        peer.bytes_sent = total

    def _pop_complete_rounds(self, *, wall_time: float) -> list[SwarmRound]:
        """Returns the rounds that every training peer has reported or skipped."""
        complete = []
        for number in sorted(self._open_rounds):
            awaited = any(
                p.last_round_report is None or p.last_round_report.round < number
                for p in self.peers.values()
                if p.is_training
            )
            if awaited and len(self._open_rounds) <= _MAX_OPEN_ROUNDS:
                break
            reports = [report for report in self._open_rounds.pop(number).values() if report.sketch_before]
            # a single sketch gives a distance only if the swarm has no other peer, not even one that reports elsewhere
            is_lone = len(self.live_peers()) <= 1 and all(report.outcome == "alone" for report in reports)
            if len(reports) >= (1 if is_lone else 2):
                self.last_round = summarize_round(reports, wall_time=wall_time)
                complete.append(self.last_round)
        return complete
