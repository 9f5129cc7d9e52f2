"""The metrics that a trial reports to Tune. Every result has the same keys, with nan for values not yet known.

| metric | meaning |
| --- | --- |
| `local_step` | the step of the latest evaluation that all live peers have done; schedulers compare trials at it |
| `peer_accuracy`, `peer_loss` | of the peers' own models in that evaluation, mean over the live peers |
| `train_loss` | of their latest steps before that evaluation |
| `merged_accuracy`, `merged_loss` | of the averaged model, at the end |
| `merged_test_accuracy`, `merged_test_loss` | the same on the test split, if `data.holdout` gives the others theirs |
| `bytes_sent` | by all peers until that evaluation; in the last result, also in the final average |
| `train_s` | seconds from the first local step of any peer until the same moment, without `evaluation_s` |
| `evaluation_s` | see `swarm_clock.py`; nan if `train_s` includes evaluations, and so is not comparable |
| `core_wait_share` | the share of `train_s` for which steps have waited for a CPU core |
| `link_missed_rate` | 1 if rounds have stayed far below `emulate.mbit_per_s` |
| `averaged_bytes` | the size of the model in float32 |
| `elapsed_s` | seconds from that step until now |
| `seconds_to_target`, `bytes_to_target`, `steps_to_target` | of the first result whose score has reached `target` |
| `best_score` | with a target: the best value of its metric so far |
| `compute_s` | the mean time in which all peers compute a local step, if each step waits for its slowest peer |
| `ddp_step_s` | for the baseline `ddp`: the calculated time of a step. Its bytes and seconds are calculated too |
| `consensus_distance` | after the latest round until that evaluation; never after the final round |
| `mean_consensus_distance` | its mean over the rounds so far |
| `rounds_averaged`, `_partial`, `_alone`, `_failed` | rounds so far, counted once per peer |
| `rounds_per_peer`, `rounds_missed_share` | the rounds in which a peer averaged, and the share of its other rounds |
| `rounds_rescaled_share` | the share of the averaged rounds after a rescaled step, among those reported in full |
| `round_bits`, `round_fragment_share`, `round_low_rank` | what the latest quantized rounds have sent |
| `samples_per_s`, `live_peers`, `active_warnings` | current values |
| `lost_peers` | peers that currently have no replacement |
| `share_done` | the fraction of the work that is done; nan for a user's loop without shared work |
| `finished` | 1 if the trial did all its local steps, or has ended at the target, else 0 |

Metrics that a user's loop reports keep their names and are averaged over the live peers. A built-in metric with the
same name wins unless it is nan. Names that Tune reserves, such as `done`, get the prefix `reported/`.

With shared work, or a scheduler that stops trials, `local_step` counts the swarm's work in steps of the sweep's own
config, so that trials with other batch sizes or numbers of peers are compared after equally many samples.

A trial that continues from a checkpoint includes the cost of reaching it, even if another trial saved it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import ConfigError
from ray_gossip.telemetry.state.summary import Summary
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.tuning.ddp_costs import DdpCosts, slowest_compute_s
from ray_gossip.tuning.measurements import Measurement, core_wait_share, measure_now
from ray_gossip.tuning.settings import (
    COST_OBJECTIVES,
    RESERVED_BY_TUNE,
    Objective,
    SweepConfig,
    is_maximized,
    objective_metric_name,
)
from ray_gossip.tuning.swarm_clock import SwarmClock
from ray_gossip.tuning.target import TARGET_METRICS

Metrics = dict[str, float]

HOPELESS = "hopeless"  # a key in the last result of a trial that has failed, and would again
DIVERGED = "diverged_because"  # a text in the last result of a trial that has diverged
ERROR_TEXT = "failed_because"  # a text in the last result of any other hopeless trial
DOWNLOAD = "download_progress"  # a text in some results of a trial whose peers wait for their data
NODES = "node_uses"  # a text: see `hardware.py`
DIGESTS = "work_digests"  # a text: see `work.py`
_OTHER_KEYS = (
    *(HOPELESS, DIVERGED, ERROR_TEXT, DOWNLOAD, NODES, DIGESTS),
    *("elapsed_s", "rounds_partial", "rounds_alone", "samples_per_s", "live_peers"),
    *("checkpoint_dir_name", *RESERVED_BY_TUNE),
)

# the metrics that every trial reports
METRICS = (
    "merged_accuracy",
    "merged_loss",
    "merged_test_accuracy",
    "merged_test_loss",
    "peer_accuracy",
    "peer_loss",
    "train_loss",
    "bytes_sent",
    "train_s",
    *TARGET_METRICS,
    "evaluation_s",
    "core_wait_share",
    "link_missed_rate",
    "averaged_bytes",
    "compute_s",
    "ddp_step_s",
    "consensus_distance",
    "mean_consensus_distance",
    "rounds_averaged",
    "rounds_failed",
    "rounds_per_peer",
    "rounds_missed_share",
    "rounds_rescaled_share",
    "round_bits",
    "round_fragment_share",
    "round_low_rank",
    "active_warnings",
    "lost_peers",
    "local_step",
    "share_done",
    "finished",
)


def user_metric_names(result: Iterable[str]) -> list[str]:
    """Returns the keys of a result that are the user's own metrics."""
    others = {*METRICS, *_OTHER_KEYS}
    return sorted(name for name in result if name.partition("/")[0] not in others)


def displayed_metric_names(objectives: Iterable[Objective]) -> tuple[str, ...]:
    """Returns the metrics that HParams and the report show for a sweep with these objectives."""
    return tuple(dict.fromkeys([*METRICS, *map(objective_metric_name, objectives)]))


class Scores:
    """Computes the metrics of one trial from the state of its swarm.

    Args:
        settings: those of the sweep; None within a user's own Tuner.
        before: the metrics of the checkpoint that the trial continues from, if any.
        ddp: set if the trial is the baseline `ddp`.
        clock: that of the trial's measurements.
    """

    def __init__(
        self,
        state: SwarmState,
        settings: SweepConfig | None = None,
        *,
        before: Metrics | None = None,
        ddp: DdpCosts | None = None,
        clock: SwarmClock | None = None,
    ) -> None:
        self._state = state
        self._settings = settings
        self._before = before or {}
        self._ddp = ddp
        self._clock = clock or SwarmClock()
        self.has_link_missed_rate = False
        self._target_metrics = {name: self._before.get(name, math.nan) for name in TARGET_METRICS}

    def compute_trial_metrics(
        self, *, local_step: int, measurement: Measurement | None = None, summary: Summary | None = None
    ) -> Metrics:
        """Returns a result.

        Args:
            local_step: the step to report.
            measurement: the scores and costs at that step. Default: the latest ones.
            summary: the run's summary, if it has finished.

        Raises:
            ConfigError: an objective needs an accuracy but the task has none, or the run finished without reporting
                an objective.
        """
        state, before = self._state, self._before
        now = measure_now(state, self._clock)
        self._check_objectives_available(now.scores, has_finished=summary is not None)
        measured = self._with_total_costs(measurement or now)

        built_in = {
            "local_step": local_step,
            **{name: measured.scores.get(name, before.get(name, math.nan)) for name in ("peer_accuracy", "peer_loss")},
            **{name: _none_to_nan((summary or {}).get(name)) for name in METRICS if name.startswith("merged_")},
            "bytes_sent": measured.bytes_sent,
            "train_s": measured.train_s,
            "evaluation_s": measured.evaluation_s,
            "elapsed_s": self._with_total_costs(now).train_s,
            "compute_s": slowest_compute_s(state) if self._ddp is None else _none_to_nan(self._ddp.compute_s),
            "ddp_step_s": math.nan if self._ddp is None else self._ddp.step_s(state),
            "share_done": measured.share_done,
            "consensus_distance": measured.consensus_distance,
            "finished": int(summary is not None),
            **self._target_metrics,
            **self._swarm_metrics(),
            "train_loss": measured.scores.get("train_loss", now.scores.get("train_loss", math.nan)),
        }
        own = {
            f"reported/{name}" if name.partition("/")[0] in RESERVED_BY_TUNE else name: value
            for name, value in measured.scores.items()
        }
        result = built_in | {name: value for name, value in own.items() if math.isnan(built_in.get(name, math.nan))}

        if self._settings is not None and self._settings.target is not None:
            self._target_metrics = self._settings.target.metrics_after(self._target_metrics, result)
            result |= self._target_metrics
        if self._ddp is not None and local_step:
            # Its step time gets more exact as it trains.
            result["seconds_to_target"] = measured.train_s * result["steps_to_target"] / local_step
        return result

    def _with_total_costs(self, measurement: Measurement) -> Measurement:
        if self._ddp is not None:
            return self._ddp.apply_to(measurement, self._state)
        before = self._before
        return replace(
            measurement,
            evaluation_s=measurement.evaluation_s + before.get("evaluation_s", 0.0),
            train_s=measurement.train_s + before.get("elapsed_s", before.get("train_s", 0.0)),
            bytes_sent=measurement.bytes_sent + int(before.get("bytes_sent", 0)),
        )

    def _swarm_metrics(self) -> Metrics:
        state, before = self._state, self._before
        peers = state.live_peers()
        rounds = {f"rounds_{name}": before.get(f"rounds_{name}", 0) + count for name, count in state.rounds.items()}
        missed_share = 1 - _ratio(rounds["rounds_averaged"], sum(rounds.values()))
        bits, fragment_share, rank = state.compression()
        rescaled_share = before.get("rounds_rescaled_share", math.nan)
        if num_reported := state.rescaled_rounds.total():
            rescaled_share = state.rescaled_rounds["rescaled"] / num_reported

        return {
            "mean_consensus_distance": _ratio(state.distance_sum, state.num_distances),
            **rounds,
            "rounds_per_peer": _ratio(rounds["rounds_averaged"], len(state.initial_peers)),
            "rounds_missed_share": missed_share if len(state.initial_peers) > 1 else math.nan,
            "core_wait_share": core_wait_share(state),
            "link_missed_rate": int(self.has_link_missed_rate),
            "averaged_bytes": max((peer.started.averaged_bytes for peer in peers if peer.started), default=0),
            "rounds_rescaled_share": rescaled_share,
            "round_bits": _none_to_nan(bits),
            "round_fragment_share": _none_to_nan(fragment_share),
            "round_low_rank": _none_to_nan(rank),
            "active_warnings": len(state.active_warnings()),
            "samples_per_s": sum(peer.samples_per_s for peer in peers),
            "live_peers": len(peers),
            "lost_peers": sum(peer.lost is not None for peer in state.peers.values()),
        }

    def _check_objectives_available(self, scores: Metrics, *, has_finished: bool) -> None:
        if self._settings is None:
            return
        lacks_accuracy = "peer_loss" in scores and "peer_accuracy" not in scores
        if lacks_accuracy and (problem := self._settings.needs_accuracy("this task")):
            raise ConfigError(problem)

        for objective in self._settings.user_objectives if has_finished else ():
            if (name := objective_metric_name(objective)) not in scores:
                known = suggest_names(name, scores) if scores else "the loop reported nothing"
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


def _ratio(part: float, whole: float) -> float:
    return part / whole if whole else math.nan


def _none_to_nan(value: float | None) -> float:
    return math.nan if value is None else value
