"""The current state of a swarm, folded from its records. Reads no files and no clock."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from statistics import median_low
from typing import Literal

import numpy as np

from ray_gossip.config.section import UNLIMITED
from ray_gossip.events.causes import Causes, cause_codes, general_cause_texts
from ray_gossip.events.notice_codes import is_silenced
from ray_gossip.events.records import (
    NUM_DETAILED_PEERS,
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
    RoundSummary,
    RunResumed,
    SampleCounts,
    Saved,
    Usage,
)
from ray_gossip.mixing.spread import spread_of_sketches
from ray_gossip.mixing.worth import Worth, find_current
from ray_gossip.telemetry.state.symptom_tally import RoundTotals
from ray_gossip.text import format_count


@dataclass(frozen=True, kw_only=True)
class SwarmRound(Record):
    """One round, summarized over all peers. Written by the driver, with `peer_index` -1."""

    round: int
    local_step: int  # at the snapshots, mean over these peers
    num_peers: int  # live peers that reported the round with a sketch
    consensus_distance_before: float  # over those peers' snapshots
    consensus_distance: float  # over those peers' parameters after the round
    contraction: float | None  # (after / before)^2, the factor of the squared spread; None when there was no spread
    mean_shift: float | None = None  # only in the events of versions up to 0.3
    swarm_step: int | None = None  # at the snapshots, if the peers share their work


def consensus_distance_from_sketches(sketches: Sequence[Sequence[float]]) -> float:
    """Returns the consensus distance of peers from their sketches, [num_peers, sketch_size]."""
    with np.errstate(invalid="ignore", over="ignore"):  # a diverged peer correctly makes it nan
        return math.sqrt(spread_of_sketches(sketches))


def without_sketches(report: RoundReport) -> RoundReport:
    """Returns a report that is cheap to keep: sketches take 16 KB."""
    return replace(report, sketch_before=(), sketch_after=()) if report.sketch_before else report


def group_by_final_model(ends: Iterable[PeerFinished]) -> list[list[PeerFinished]]:
    """Groups finished peers by the model that they hold. A run saves the model of the first group.

    The model of most worth comes first, and those that are not finite come last. Among models of which none outdates
    another, the largest group comes first, because its mean has the last steps of the most peers. Then peers whose
    final round averaged come first, then lower indices.
    """
    groups: list[list[PeerFinished]] = []
    for end in sorted(ends, key=lambda end: (end.final_outcome != "averaged", end.peer_index)):
        tolerance = _ROUNDING * math.hypot(*end.sketch)
        for group in groups:
            other = group[0].sketch
            if len(other) == len(end.sketch) > 0 and math.dist(other, end.sketch) <= tolerance < math.inf:
                group.append(end)
                break
        else:
            groups.append([end])
    groups.sort(key=len, reverse=True)

    finite = [group for group in groups if all(map(math.isfinite, group[0].sketch))]
    diverged = [group for group in groups if not all(map(math.isfinite, group[0].sketch))]
    return [*_order_by_worth(finite), *diverged]


def _order_by_worth(groups: list[list[PeerFinished]]) -> Iterator[list[PeerFinished]]:
    """Yields each group before those whose models it outdates, and otherwise keeps their order."""
    while groups:
        models = [max((end.generation, Worth(*end.worth)) for end in group) for group in groups]
        is_current = find_current(models)
        yield from compress(groups, is_current)
        groups = [group for group, is_yielded in zip(groups, is_current, strict=True) if not is_yielded]


News = PeerStarted | PeerLost | PeerLeft | Fault | Notice
Status = Literal["starting", "training", "final", "finished", "stopped", "left", "lost"]

_ROUNDING = 1e-5  # of a sketch, relative to its norm; peers with the same mean differ by 2e-8 at most
_NUM_RECENT_ROUNDS = 9  # their median ignores a single probe, or a round that builds a reference
_SAME_STOP_S = 30.0  # peers whose last steps lie this close have stopped for the same reason
_MAX_SLOW_PEERS = 8  # that get a line each
_MAX_EVENTS = 10_000  # that wait to be shown
# These limit the memory for sketches if a peer stops reporting rounds.
_MAX_OPEN_ROUNDS = 64
_MAX_OPEN_REPORTS = 4096  # or four for each peer


@dataclass(kw_only=True)
class Loss:
    """A lost peer. `summary.json` stores these fields under `peers_lost`."""

    peer_index: int
    cause: str
    is_replaced: bool = False  # its replacement has started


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
    first_steps_s: tuple[float, ...] = ()  # see `Progress`
    last_step_at: float = 0.0  # the Unix time at which it first reported its current local step
    evaluation: Evaluation | None = None  # of its own parameters
    merged_evaluation: Evaluation | None = None  # of the averaged model
    evaluating: Evaluating | None = None  # the evaluation in progress
    last_round_report: RoundReport | None = None
    interval_steps: int | None = None  # before its latest round that averaged; a lone peer waits longer
    recent_compression: tuple[tuple[int, float, int], ...] = ()  # of its latest quantized rounds; see `compression`
    round: int = -1  # the latest that it has reported or summed up
    finished: PeerFinished | None = None
    is_done: bool = False  # with its local steps
    last_save: tuple[int, int] | None = None  # the checkpoint, and its local step in that
    lost: PeerLost | None = None
    left: PeerLeft | None = None
    run_has_ended: bool = False
    bytes_sent: int = 0  # since it started
    num_measured: int = 0  # how often its loop has reported or its own parameters were evaluated
    measured_step: int = 0  # of the latest such measurement; a swarm step if the peers share their work
    slowdown: float | None = None  # for a slow peer: how many times as long as the others' its steps take
    is_waited_for: bool = False  # the others spend most of their time waiting for this slow peer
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
        if self.is_done or (self.total_steps is not None and self.local_step >= self.total_steps):
            return "final"
        return "training" if self.progress else "starting"

    def count_measurement(self, step: int) -> None:
        self.measured_step = step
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
    def may_have_trained(self) -> bool:
        """Whether it has taken a step since the run began or resumed, or replaces a process that may have."""
        return self.started is not None and (self.local_step > self.started.local_step or self.started.incarnation > 0)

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
        group = self.last_round_report.group if self.last_round_report else ()
        return tuple(index for index in group if index != self.peer_index)


class SwarmState:
    """The state of all peers, and the totals of a run.

    A lost peer's work still counts in `rounds`, `bytes_sent` and `samples`. Its replacement gets a new `PeerState`.

    Args:
        peers: the indices of the initial peers. More may join later.
        total_steps: the local steps of each peer, or None for a user's loop and for a swarm that shares its work.
        is_user_loop: default: `total_steps` is None.
    """

    # `state.json` stores the attributes that are declared here, and `pair_counts`.
    peers: dict[int, PeerState]
    initial_peers: frozenset[int]
    rounds: dict[Outcome, int]  # peer-rounds: a group of M counts M times
    causes: Counter[str]  # by the name of the code, counted as `rounds` are
    unaveraged_causes: Counter[str]  # by their general text, and only of the rounds that did not average
    rescaled_rounds: Counter[str]  # "plain" and "rescaled": the averaged rounds that were reported in full
    plain_mean_notice: str = ""  # the latest
    dropped_s: float = 0.0  # of training, summed over the peers whose models were outdated
    pace_notice: str = ""  # the latest of an initial peer
    round_totals: RoundTotals  # `diagnostics` writes them
    has_summaries: bool = False  # peers report only a sample of their rounds in full
    bytes_sent: int = 0
    samples: int = 0  # since each peer's first report, or since the run was resumed
    wall_s_before_resume: float = 0.0  # the duration of the run before it was last resumed
    last_round: SwarmRound | None = None
    distance_sum: float = 0.0  # of the consensus distances after the rounds in which it was measured
    num_distances: int = 0
    warnings: dict[str, RunWarning]  # by kind, oldest first; `diagnostics` writes them
    losses: list[Loss]
    faults: list[Fault]
    commits: tuple[str, ...] = ()  # of the user's code, in order; a resume may add one
    first_step_time: float | None = None  # the Unix time of the first local step of an initial peer
    share_done: float | None = None  # of the swarm's work; None if each peer has its own amount
    swarm_step: int | None = None  # the latest that a peer has reported; None if each peer has its own amount of work
    work: SampleCounts | None = None  # `trained` and `skipped` are sums over all processes of the run
    first_share: Progress | None = None  # the first record with a share, since the run was last resumed
    invitation: str = ""  # how another peer joins
    queue_notice: str = ""  # what the run waits for, until a peer has started
    _first_record_at: float = math.inf  # of initial peers, since the run was last resumed
    _last_record_at: float = -math.inf

    def __init__(self, *, peers: Iterable[int], total_steps: int | None, is_user_loop: bool | None = None) -> None:
        self.total_steps = total_steps
        self.is_sgd = False  # the run is known to use SGD, so advice about Adam does not apply
        self.averages_gradients = False
        self.evaluated_split = "test"
        self.is_user_loop = total_steps is None if is_user_loop is None else is_user_loop
        self.peers = {index: self._new_peer(index) for index in peers}
        self.initial_peers = frozenset(self.peers)
        self.rounds = dict.fromkeys(OUTCOMES, 0)
        self.causes = Counter()
        self.unaveraged_causes = Counter()
        self.rescaled_rounds = Counter()
        self.round_totals = RoundTotals()
        self.pair_counts: Counter[tuple[int, int]] = Counter()  # (peer, groupmate) -> rounds averaged together
        self.warnings = {}
        self.losses = []
        self.faults = []
        self.events = deque[News](maxlen=_MAX_EVENTS)  # the latest events to show to the user, in order
        self.silence: Collection[str] = ()  # the codes of the notices that the user does not want to see
        self.num_events = 0  # including those that `events` has dropped
        self._open_rounds: dict[int, dict[int, RoundReport]] = {}  # round -> peer_index -> report
        self._matching_peers: dict[str, list[int]] = {}  # see `any_peer_matches`

    @property
    def final_step(self) -> int | None:
        """The step at which each peer finishes. None for a user's loop and for a run of fixed duration."""
        return None if self.total_steps == UNLIMITED else self.total_steps

    @property
    def shared_work_left_s(self) -> float | None:
        """The time until the swarm has done its shared work at its speed so far, or None if that is unknown."""
        first, share = self.first_share, self.share_done
        if first is None or share is None or (gained := share - (first.share_done or 0.0)) <= 0:
            return None
        return (1 - share) / gained * (self._last_record_at - first.wall_time)

    def step_of(self, record: Progress | Evaluation | Reported | RoundReport | Usage) -> int:
        """Returns the place of a record on the x-axis: the swarm step if the peers share their work, else its own."""
        peer = self.peers[record.peer_index]
        first, latest = peer.first_progress, peer.progress
        if self.swarm_step is None or isinstance(record, Evaluation):  # the built-in loop evaluates by swarm steps
            return record.local_step
        if first is None or latest is None or latest.swarm_step is None:
            return self.swarm_step
        num_steps = latest.local_step - first.local_step
        pace = (latest.swarm_step - first.swarm_step) / num_steps if first.swarm_step and num_steps > 0 else 1.0
        return max(0, latest.swarm_step + round(pace * (record.local_step - latest.local_step)))

    def apply_record(self, record: Record) -> list[SwarmRound]:
        """Updates the state with a record, and returns the rounds that it completes."""
        if isinstance(record, SwarmRound):  # read back from events.jsonl
            self.last_round = record
            return []
        if isinstance(record, RunResumed):
            self._reset_for_resume(record.num_peers)
            return []
        if isinstance(record, Notice) and record.code == "invitation":
            self.invitation = record.text
            return []
        if record.peer_index in self.initial_peers:  # clocks of external peers may be wrong
            self._first_record_at = min(self._first_record_at, record.wall_time)
            self._last_record_at = max(self._last_record_at, record.wall_time)
        is_hidden = isinstance(record, Notice) and is_silenced(record.full_code, self.silence)
        if isinstance(record, News) and not is_hidden:
            self.events.append(record)
            self.num_events += 1
        if isinstance(record, Fault):
            self.faults.append(record)
        elif isinstance(record, Notice):
            self.dropped_s += record.dropped_s or 0.0
            self.plain_mean_notice = record.text if record.code == "plain_mean" else self.plain_mean_notice
            self.queue_notice = record.text if record.code in ("queued", "data_download") else self.queue_notice
            if record.code == "pace" and record.peer_index in self.initial_peers:
                self.pace_notice = record.text
        else:
            self.queue_notice = ""
            if record.peer_index not in self.peers:
                self.peers[record.peer_index] = self._new_peer(record.peer_index)
            self._apply_peer_record(record, self.peers[record.peer_index])
        return self._pop_complete_rounds(wall_time=record.wall_time)

    def _apply_peer_record(self, record: Record, peer: PeerState) -> None:
        if isinstance(record, (Evaluating, Evaluation)):
            peer.evaluating = record if isinstance(record, Evaluating) else None
        match record:
            case PeerStarted():
                if record.commit is not None and record.commit not in self.commits:
                    self.commits += (record.commit,)
                if not self.any_peer_matches("live", lambda each: each.is_live):  # all peers restart from a checkpoint
                    self.last_round = self.share_done = self.first_share = None
                for loss in self.losses if peer.started is None or peer.lost else ():
                    loss.is_replaced |= loss.peer_index == peer.peer_index
                self.peers[peer.peer_index] = self._new_peer(peer.peer_index, started=record)
                if not peer.lost:  # a resumed loop may end without another report
                    self.peers[peer.peer_index].reported = peer.reported
            case Progress():
                self.samples += record.samples - peer.progress.samples if peer.progress else 0
                if peer.progress is None or peer.progress.local_step != record.local_step:
                    peer.last_step_at = record.wall_time
                elif record.loss is None:  # it has taken no step since, so its loss is still the latest
                    record = replace(record, loss=peer.progress.loss)
                if record.work is not None:
                    self._count_work(record.work, peer)
                if record.swarm_step is not None and (record.peer_index in self.initial_peers or len(self.peers) == 1):
                    self.swarm_step = record.swarm_step
                peer.progress = record
                peer.first_progress = peer.first_progress or record
                peer.first_steps_s = record.first_steps_s or peer.first_steps_s
                if record.share_done is not None and record.peer_index in self.initial_peers:
                    self.share_done = max(record.share_done, self.share_done or 0.0)
                    self.first_share = self.first_share or record
                if record.local_step > 0 and record.peer_index in self.initial_peers:
                    self.first_step_time = min(record.wall_time, self.first_step_time or record.wall_time)
            case Evaluation(model="peer"):
                peer.evaluation = record
                peer.count_measurement(record.local_step)
            case Evaluation(model="merged"):
                peer.merged_evaluation = record
            case Reported():
                peer.reported |= record.metrics
                peer.count_measurement(max(self.step_of(record), peer.measured_step))
            case RoundReport():
                peer.last_round_report = without_sketches(record)
                peer.round = record.round
                if record.bits is not None:
                    latest = (record.bits, record.fragment_share or 1.0, record.low_rank or 0)
                    peer.recent_compression = (*peer.recent_compression, latest)[-_NUM_RECENT_ROUNDS:]
                self._count_rounds(record.outcome, record.causes, 1)
                if record.outcome == "averaged":
                    self.rescaled_rounds["plain" if record.rescale_factor is None else "rescaled"] += 1
                    peer.interval_steps = record.interval_steps
                    self._count_pairs(peer, ((mate, 1) for mate in peer.groupmates))
                self._update_bytes_sent(peer, peer.bytes_sent + record.bytes_sent)
                if self.last_round is None or record.round > self.last_round.round:
                    self._open_rounds.setdefault(record.round, {})[record.peer_index] = record
            case RoundSummary():
                self.has_summaries = True
                peer.round = max(peer.round, record.round)
                self.rounds["averaged"] += record.num_complete
                for outcome, causes, rounds in record.incomplete:
                    self._count_rounds(outcome, causes, len(rounds))
                self._count_pairs(peer, record.groupmates)
                self._update_bytes_sent(peer, peer.bytes_sent + record.bytes_sent)
            case Saved() if not record.cause:
                peer.last_save = (record.mark, record.local_step)
            case PeerDone():
                peer.is_done = True
                peer.total_steps = record.local_step
            case PeerFinished():
                peer.finished = record
                self._update_bytes_sent(peer, max(peer.bytes_sent, record.bytes_sent))
            case PeerLost() | PeerLeft():
                if isinstance(record, PeerLost):
                    peer.lost = record
                    self.losses.append(Loss(peer_index=record.peer_index, cause=record.cause))
                else:
                    peer.left = record
                for reports in self._open_rounds.values():
                    reports.pop(record.peer_index, None)

    def _count_work(self, now: SampleCounts, peer: PeerState) -> None:
        total = self.work or SampleCounts()
        before = (peer.progress and peer.progress.work) or SampleCounts()
        if peer.peer_index in self.initial_peers:
            known = SampleCounts() if self.share_done is None else total  # a run may resume with another length
            total = total._replace(asked=max(known.asked, now.asked), done=max(known.done, now.done))
        self.work = total._replace(
            trained=total.trained + now.trained - before.trained, skipped=total.skipped + now.skipped - before.skipped
        )

    def num_samples_left_by_lost_peers(self) -> int:
        """Returns the shared work that is missing because the last peers that trained were lost, and not by choice."""
        working = [peer for peer in self.peers.values() if peer.progress and peer.progress.work]
        stopped_at = max((peer.last_step_at for peer in working if peer.finished), default=-math.inf)
        has_gone_on = any(peer.lost and peer.last_step_at > stopped_at + _SAME_STOP_S for peer in working)
        return self.work.asked - self.work.done if self.work is not None and has_gone_on else 0

    def is_all_training_in_checkpoint(self, checkpoint: int) -> bool:
        """Returns whether the driver's peers have done all their steps, and have then saved this checkpoint."""
        peers = [peer for peer in self.live_peers() if peer.peer_index in self.initial_peers]
        return bool(peers) and all(peer.is_done and peer.last_save == (checkpoint, peer.total_steps) for peer in peers)

    def _count_rounds(self, outcome: Outcome, causes: Causes, num_rounds: int) -> None:
        self.rounds[outcome] += num_rounds
        for name in sorted(code.value for code in cause_codes(causes) if code.info.is_counted):
            self.causes[name] += num_rounds
        if outcome != "averaged":
            for text in general_cause_texts(causes):
                self.unaveraged_causes[text] += num_rounds

    def most_frequent_cause(self) -> str | None:
        """Returns the most frequent cause of the rounds that did not average, with their number."""
        if not self.unaveraged_causes:
            return None
        text, count = self.unaveraged_causes.most_common(1)[0]
        total = sum(self.rounds.values()) - self.rounds["averaged"]
        return f"{text} ({count} of {format_count(total, 'round')} that did not average)"

    def _count_pairs(self, peer: PeerState, groupmates: Iterable[tuple[int, int]]) -> None:
        for mate, num_rounds in groupmates:
            if peer.peer_index < NUM_DETAILED_PEERS and 0 <= mate < NUM_DETAILED_PEERS:
                self.pair_counts[peer.peer_index, mate] += num_rounds

    def any_peer_matches(self, question: str, predicate: Callable[[PeerState], bool]) -> bool:
        """Returns whether a peer matches. Looks at all peers only when none is left of those that matched before.

        Args:
            question: names the predicate.
        """
        matching = self._matching_peers.setdefault(question, [])
        while matching and not predicate(self.peers[matching[-1]]):
            matching.pop()
        if not matching:
            matching += [index for index, peer in self.peers.items() if predicate(peer)]
        return bool(matching)

    def finished_initial_peers(self) -> list[tuple[PeerState, PeerFinished]]:
        """Returns the driver's finished peers. External peers are left out: they may finish early, and so alone."""
        own = [peer for index, peer in self.peers.items() if index in self.initial_peers and not peer.lost]
        return [(peer, peer.finished) for peer in own if peer.finished]

    def final_models(self) -> list[list[PeerFinished]]:
        """Returns the final records of the driver's peers, as `group_by_final_model` groups them."""
        return group_by_final_model(end for _, end in self.finished_initial_peers())

    def saved_model_evaluation(self) -> Evaluation | None:
        """Returns an evaluation of the averaged model by a peer that holds the model that the run saves."""
        holders = [self.peers[end.peer_index] for group in self.final_models()[:1] for end in group]
        return next((peer.merged_evaluation for peer in holders if peer.merged_evaluation), None)

    def _reset_for_resume(self, num_peers: int) -> None:
        """Resets the peers for a resumed run. Their last evaluations stay until there are new ones."""
        before = self.peers
        self.initial_peers = frozenset(range(num_peers))
        self.peers = {index: self._new_peer(index) for index in range(num_peers)}
        for index in before.keys() & self.peers.keys():
            self.peers[index].evaluation = before[index].evaluation
            self.peers[index].reported = before[index].reported
        self.events.clear()
        self._matching_peers.clear()
        self.wall_s_before_resume += max(0.0, self._last_record_at - self._first_record_at)
        self._first_record_at = math.inf
        self._last_record_at = -math.inf
        self.samples = 0
        if self.work is not None:  # the run may now have another length, or no shared work
            self.work = self.work._replace(asked=0)
        self.first_step_time = self.last_round = self.share_done = self.first_share = None
        self._open_rounds.clear()

    def has_left_gracefully(self, peer_index: int) -> bool:
        """Returns whether this is an external peer that has left or finished. Some peers may not have noticed yet."""
        peer = self.peers.get(peer_index)
        return peer is not None and peer_index not in self.initial_peers and bool(peer.left or peer.finished)

    def active_warnings(self) -> list[RunWarning]:
        return [warning for warning in self.warnings.values() if not warning.is_over]

    def plain_mean_lines(self) -> list[str]:
        """Returns why the run needs more samples than DDP, if most of its rounds so far have taken the plain mean."""
        is_mostly_plain = self.rescaled_rounds["plain"] > self.rescaled_rounds["rescaled"]
        return [self.plain_mean_notice] if self.plain_mean_notice and is_mostly_plain else []

    def slow_peer_lines(self) -> list[str]:
        """Returns a line for each of the slowest peers."""
        slow = sorted((peer for peer in self.live_peers() if peer.slowdown), key=lambda peer: -(peer.slowdown or 0))
        more = [f"{len(slow) - _MAX_SLOW_PEERS} more peers are slow"] if len(slow) > _MAX_SLOW_PEERS + 1 else []
        return [*map(self.describe_slow_peer, slow[:_MAX_SLOW_PEERS] if more else slow), *more]

    def describe_slow_peer(self, peer: PeerState) -> str:
        """Returns the peer, its machine and what it costs."""
        assert peer.slowdown is not None
        assert peer.started is not None
        if self.averages_gradients:
            cost = "every step waits for it; remove it, or set gossip.average=weights"
        elif peer.is_waited_for and self.share_done is not None:
            cost = "the others wait for it most of the time; remove it, or use the default gossip.* and data.shards"
        elif self.share_done is not None:
            lost = (1 - 1 / peer.slowdown) / max(1, len(self.live_peers()))
            cost = f"the others do its work, which costs the swarm {100 * lost:.2g}% of its speed"
        else:
            fix = "peer.loader" if self.is_user_loop else "train.epochs or train.steps"
            cost = f"the run lasts as long as this peer needs; with {fix}, the others would do its work"
        interval = median_low(each.interval_steps or 1 for each in self.peers.values())
        if peer.interval_steps == 1 and interval >= peer.slowdown / 2 and interval > 1:
            cost += f"; rounds keep its pace, so the others average only every {interval} steps, and learn less"
        who = f"peer {peer.peer_index} on {peer.started.node}"
        return f"{who} is slow: its steps take {peer.slowdown:.1f} times as long as the others'; {cost}"

    def indirect_connections(self) -> list[list[int]]:
        """Returns the sorted pairs of peers that had no direct connection as of their latest rounds."""
        reports = [peer.last_round_report for peer in self.peers.values() if peer.last_round_report and not peer.lost]
        pairs = {frozenset((report.peer_index, other)) for report in reports for other in report.indirect_peers}
        lost = {index for index, peer in self.peers.items() if peer.lost}
        return sorted(sorted(pair) for pair in pairs if len(pair) == 2 and lost.isdisjoint(pair))

    def compression(self) -> tuple[int | None, float | None, int | None]:
        """Returns the usual bits, fragment share and rank of the latest quantized rounds. Each may be None."""
        peers = self.live_peers() or self.peers.values()
        recent = [each for peer in peers for each in peer.recent_compression]
        bits, share, rank = median_low(recent) if recent else (None, None, 0)
        return bits, share, rank or None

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
        while self._open_rounds and not self._should_wait_for_round(number := min(self._open_rounds)):
            reports = [report for report in self._open_rounds.pop(number).values() if report.sketch_before]
            if self._are_representative(reports):
                self.last_round = self._summarize_round(reports, wall_time=wall_time)
                self.distance_sum += self.last_round.consensus_distance
                self.num_distances += 1
                complete.append(self.last_round)
        return complete

    def _summarize_round(self, reports: Sequence[RoundReport], *, wall_time: float) -> SwarmRound:
        before = consensus_distance_from_sketches([report.sketch_before for report in reports])
        # a round that did not average leaves the parameters unchanged, and has no second sketch
        after = consensus_distance_from_sketches([report.sketch_after or report.sketch_before for report in reports])
        has_measured_change = not any(report.low_rank for report in reports)  # see `RoundChange`
        return SwarmRound(
            peer_index=-1,
            wall_time=wall_time,
            round=reports[0].round,
            local_step=round(sum(report.local_step for report in reports) / len(reports)),
            num_peers=len(reports),
            consensus_distance_before=before,
            consensus_distance=after,
            contraction=(after / before) ** 2 if before > 0 and has_measured_change else None,
            swarm_step=None if self.swarm_step is None else median_low(map(self.step_of, reports)),
        )

    def _should_wait_for_round(self, number: int) -> bool:
        num_reports = sum(map(len, self._open_rounds.values()))
        if len(self._open_rounds) > _MAX_OPEN_ROUNDS or num_reports > max(_MAX_OPEN_REPORTS, 4 * len(self.peers)):
            return False
        return self.any_peer_matches("before round", lambda peer: peer.round < number and peer.is_training)

    def _are_representative(self, reports: Sequence[RoundReport]) -> bool:
        """Returns whether the sketches of these reports give the swarm's consensus distance."""
        if len(reports) == 1:  # only if the swarm has no other peer, not even one that reports elsewhere
            return reports[0].outcome == "alone" and len(self.live_peers()) <= 1
        # A few peers may sample a round that the others sum up.
        num_expected = sum(peer.is_training for peer in self.peers.values()) if self.has_summaries else 0
        return 2 * len(reports) > num_expected
