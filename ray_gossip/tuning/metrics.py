"""The metrics that a trial reports to Tune. Every result has the same keys, with nan for values not yet known.

| metric | meaning |
| --- | --- |
| `local_step` | the step of the latest evaluation that all live peers have done; schedulers compare trials at it |
| `peer_accuracy`, `peer_loss` | of the peers' own models in that evaluation, mean over the live peers |
| `train_loss` | mean over the live peers |
| `merged_accuracy`, `merged_loss` | of the averaged model, at the end |
| `bytes_sent` | by all peers so far; calculated for the baseline `ddp` |
| `train_s` | seconds since the first local step of any peer |
| `seconds_to_target`, `bytes_to_target` | the cost until the accuracy reached `tune.target_accuracy` |
| `consensus_distance` | after the latest complete round before the final round |
| `rounds_averaged`, `_partial`, `_alone`, `_failed` | rounds so far, counted once per peer |
| `rounds_per_peer`, `rounds_missed_share` | the rounds in which a peer averaged, and the share of its other rounds |
| `rounds_rescaled_share` | the share of the averaged rounds after a rescaled step, among those reported in full |
| `round_bits`, `round_fragment_share` | what the latest quantized rounds have sent |
| `samples_per_s`, `live_peers`, `active_warnings` | current values |
| `lost_peers` | peers that currently have no replacement |
| `share_done` | the fraction of the work that is done; nan for a user's loop without shared work |
| `finished` | 1 if the trial did all its local steps, else 0 |

Metrics that a user's loop reports keep their names and are averaged over the live peers. A built-in metric with the
same name wins unless it is nan. Names that Tune reserves, such as `done`, get the prefix `reported/`.

With shared work, or a scheduler that stops trials, `local_step` counts the swarm's work in steps of the sweep's own
config, so that trials with other batch sizes or numbers of peers are compared after equally many samples.

A trial that continues from a checkpoint includes the cost of reaching it, even if another trial saved it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Evaluation, Record
from ray_gossip.telemetry import PeerState, Summary, SwarmState, mean_metrics
from ray_gossip.tuning.settings import (
    ACCURACY_OBJECTIVES,
    COST_OBJECTIVES,
    RESERVED_BY_TUNE,
    Objective,
    is_maximized,
    is_user_metric,
    objective_metric_name,
)

Metrics = dict[str, float]

HOPELESS = "hopeless"  # a key in the last result of a trial that diverged or ran out of memory, and would again

# the metrics that every trial reports
METRICS = (
    "merged_accuracy",
    "merged_loss",
    "peer_accuracy",
    "peer_loss",
    "train_loss",
    "bytes_sent",
    "train_s",
    "seconds_to_target",
    "bytes_to_target",
    "consensus_distance",
    "rounds_averaged",
    "rounds_failed",
    "rounds_per_peer",
    "rounds_missed_share",
    "rounds_rescaled_share",
    "round_bits",
    "round_fragment_share",
    "active_warnings",
    "lost_peers",
    "local_step",
    "share_done",
    "finished",
)


def user_metric_names(result: Iterable[str]) -> list[str]:
    """Returns the keys of a result that are the user's own metrics."""
    others = {*METRICS, *RESERVED_BY_TUNE, HOPELESS, "rounds_partial", "rounds_alone", "samples_per_s", "live_peers"}
    return sorted(name for name in result if name.partition("/")[0] not in others)


def displayed_metric_names(objectives: Iterable[Objective]) -> tuple[str, ...]:
    """Returns the metrics that HParams and the report show for a sweep with these objectives."""
    return tuple(dict.fromkeys([*METRICS, *map(objective_metric_name, objectives)]))


class Scores:
    """Computes the metrics of one trial from the state of its swarm.

    Args:
        before: the metrics of the checkpoint that the trial continues from, if any.
        objectives: the objectives of the sweep.
        num_ddp_ranks: if the trial is the baseline `ddp`, the number of peers whose all-reduce it stands for.
    """

    def __init__(
        self,
        state: SwarmState,
        *,
        target_accuracy: float | None,
        before: Metrics | None = None,
        objectives: Sequence[Objective] = (),
        num_ddp_ranks: int = 1,
    ) -> None:
        self._num_ddp_ranks = num_ddp_ranks
        self._evaluations: dict[int, dict[int, Evaluation]] = {}  # by step and peer
        self._state = state
        self._target = target_accuracy
        self._before = before or {}
        self._accuracy_objectives = [objective for objective in objectives if objective in ACCURACY_OBJECTIVES]
        self._reported = [objective for objective in objectives if is_user_metric(objective)]
        # train_s and bytes_sent at the target
        self._reached = tuple(self._before.get(key, math.nan) for key in ("seconds_to_target", "bytes_to_target"))

    def observe(self, record: Record | None) -> None:
        """Keeps the evaluations of fast peers until the others have reached their step."""
        if isinstance(record, Evaluation) and record.model == "peer":
            self._evaluations.setdefault(record.local_step, {})[record.peer_index] = record
            reached = self.latest_step_evaluated_by_all()
            self._evaluations = {step: each for step, each in self._evaluations.items() if step >= reached}

    def latest_step_evaluated_by_all(self) -> int:
        """Returns the local step up to which every live peer has been evaluated or has reported, or 0."""
        return min((peer.measured_step for peer in self._state.live_peers()), default=0)

    def share_done(self) -> float:
        """Returns the swarm's progress, or else the peers' mean share of their local steps, or nan."""
        state = self._state
        peers = state.live_peers()
        shares = [peer.progress.share_done for peer in peers if peer.progress and peer.progress.share_done is not None]
        return max(shares, default=_mean(peer.local_step / state.total_steps for peer in peers if state.total_steps))

    def compute_trial_metrics(self, *, local_step: int, summary: Summary | None = None) -> Metrics:
        """Returns the current metrics.

        Args:
            local_step: the step to report.
            summary: the run's summary, if it has finished.

        Raises:
            ConfigError: an objective needs an accuracy but the task has none, or the run finished without reporting
                an objective.
        """
        state = self._state
        before = self._before
        peers = self._state.live_peers()
        evaluated = [*self._evaluations.get(self.latest_step_evaluated_by_all(), {}).values()]
        evaluated = evaluated or [peer.evaluation for peer in peers if peer.evaluation]
        if self._accuracy_objectives and any(each.accuracy is None for each in evaluated):
            raise ConfigError(
                f"tune.objectives={self._accuracy_objectives[0]} needs an accuracy, but this task has none; set "
                "tune.objectives=merged_loss"
            )
        accuracy = _mean(each.accuracy for each in evaluated) if evaluated else before.get("peer_accuracy", math.nan)
        loss = _mean(each.loss for each in evaluated) if evaluated else before.get("peer_loss", math.nan)
        merged = summary["merged_accuracy"] if summary else None
        distance = state.last_round.consensus_distance if state.last_round else math.nan
        train_s = before.get("train_s", 0.0) + _elapsed_training_s(state, peers)
        bytes_sent = before.get("bytes_sent", 0) + state.bytes_sent + self._ddp_bytes(peers)
        best = max((each for each in (accuracy, merged) if each is not None and math.isfinite(each)), default=0.0)
        if self._target is not None and best >= self._target and math.isnan(self._reached[0]):
            self._reached = (train_s, float(bytes_sent))
        reported = mean_metrics(peer.reported for peer in peers) | mean_metrics(each.metrics for each in evaluated)
        if summary is not None:
            self._check_objectives_reported(reported)
        rounds = {f"rounds_{name}": before.get(f"rounds_{name}", 0) + count for name, count in state.rounds.items()}
        bits, fragment_share = state.compression()
        rescaled_share = before.get("rounds_rescaled_share", math.nan)
        if num_reported := state.rescaled_rounds.total():
            rescaled_share = state.rescaled_rounds["rescaled"] / num_reported
        built_in = {
            "local_step": local_step,
            "peer_accuracy": accuracy,
            "peer_loss": loss,
            "train_loss": _mean(peer.loss for peer in peers),
            "merged_accuracy": _none_to_nan(merged),
            "merged_loss": _none_to_nan(summary["merged_loss"] if summary else None),
            "bytes_sent": bytes_sent,
            "train_s": train_s,
            "seconds_to_target": self._reached[0],
            "bytes_to_target": self._reached[1],
            "consensus_distance": distance,
            **rounds,
            "rounds_per_peer": _ratio(rounds["rounds_averaged"], len(state.initial_peers)),
            "rounds_missed_share": 1 - _ratio(rounds["rounds_averaged"], sum(rounds.values())),
            "rounds_rescaled_share": rescaled_share,
            "round_bits": _none_to_nan(bits),
            "round_fragment_share": _none_to_nan(fragment_share),
            "active_warnings": len(state.active_warnings()),
            "samples_per_s": sum(peer.samples_per_s for peer in peers),
            "live_peers": len(peers),
            "lost_peers": sum(peer.lost is not None for peer in state.peers.values()),
            "share_done": self.share_done(),
            "finished": int(summary is not None),
        }
        known = {
            f"reported/{name}" if name.partition("/")[0] in RESERVED_BY_TUNE else name: value
            for name, value in reported.items()
        }
        return built_in | {name: value for name, value in known.items() if math.isnan(built_in.get(name, math.nan))}

    def _ddp_bytes(self, peers: Sequence[PeerState]) -> int:
        """Returns what all ranks of DDP would have sent in ring all-reduces of float32 gradients."""
        tensors = [(peer, tensor) for peer in peers if peer.started for tensor in peer.started.averaged]
        sent = sum(peer.local_step * tensor.num_bytes for peer, tensor in tensors if tensor.kind == "parameter")
        return 2 * (self._num_ddp_ranks - 1) * sent

    def _check_objectives_reported(self, reported: Metrics) -> None:
        for objective in self._reported:
            if (name := objective_metric_name(objective)) not in reported:
                known = suggest_names(name, reported) if reported else "the loop reported nothing"
                raise ConfigError(f"tune.objectives={objective} was never reported; {known}")


def comparable_objective_value(objective: Objective, metrics: Metrics) -> float:
    """Returns an objective's value in a form that compares fairly across finished and unfinished trials.

    An unfinished trial has no averaged model, so the mean of its peers stands in, and its cost is extrapolated to all
    local steps. A missing value counts as the worst possible, such as a target that was never reached, or the averaged
    model of a finished trial whose peers did not agree.
    """
    is_over = metrics.get("finished") == 1
    stand_ins = {} if is_over else {"merged_accuracy": "peer_accuracy", "merged_loss": "peer_loss"}
    worst = -math.inf if is_maximized(objective) else math.inf
    share = 1.0 if is_over or objective not in COST_OBJECTIVES else metrics.get("share_done") or 0.0  # nan if unknown
    for key in (objective_metric_name(objective), stand_ins.get(objective, objective)):
        value = metrics.get(key)
        if value is not None and math.isfinite(value) and share > 0:
            return value / share
    return worst


def _elapsed_training_s(state: SwarmState, peers: Iterable[PeerState]) -> float:
    times = [record.wall_time for peer in peers for record in (peer.progress, peer.evaluation) if record]
    return max(times) - state.first_step_time if times and state.first_step_time is not None else 0.0


def _mean(values: Iterable[float | None]) -> float:
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known else math.nan


def _ratio(part: float, whole: float) -> float:
    return part / whole if whole else math.nan


def _none_to_nan(value: float | None) -> float:
    return math.nan if value is None else value
