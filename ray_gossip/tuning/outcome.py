"""Reads the outcome of each trial from Tune's files, and ranks the trials."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from ray.tune import ExperimentAnalysis
from ray.tune.experiment import Trial

from ray_gossip.tuning.metrics import Metrics, comparable_objective_value, displayed_metric_names
from ray_gossip.tuning.progress import trial_failure_cause
from ray_gossip.tuning.settings import Objective, is_maximized, objective_metric_name
from ray_gossip.tuning.space import list_to_tuple
from ray_gossip.tuning.sweep import BASELINE, NO_BASELINE, Point

End = Literal["finished", "stopped_early", "failed", "unfinished"]
ENDS: tuple[End, ...] = ("finished", "stopped_early", "failed", "unfinished")


@dataclass(frozen=True)
class Outcome:
    """The outcome of one trial."""

    name: str
    point: Point
    end: End
    metrics: Metrics  # the last result; empty if it never reported
    history: list[Metrics]  # the results in order, at most two per evaluation
    cause: str  # why it failed; else empty
    num_failures: int

    @property
    def baseline(self) -> str | None:
        name = self.point.get(BASELINE, NO_BASELINE)
        return None if name == NO_BASELINE else str(name)

    @property
    def has_trained_without_failing(self) -> bool:
        """Whether the trial has a result and did not fail."""
        return self.end != "failed" and bool(self.metrics.get("local_step"))


def read_outcomes(place: str, objectives: Sequence[Objective]) -> list[Outcome]:
    """Returns all trials that were started, sorted by name, or none if Tune has not written anything yet."""
    try:
        analysis = ExperimentAnalysis(place)
    except ValueError:
        return []
    histories = analysis.trial_dataframes
    names = displayed_metric_names(objectives)
    return sorted(
        (_build_outcome(trial, histories.get(trial.trial_id), names) for trial in analysis.trials), key=lambda o: o.name
    )


def rank_trials(outcomes: Sequence[Outcome], objective: Objective) -> list[Outcome]:
    """Returns the trials, best first.

    Finished trials come before those that were stopped early, whose metrics are from an earlier step. A finished trial
    without the objective, for example because its peers did not agree on a model, comes last among the finished ones.
    """
    order: dict[End, int] = {"finished": 0, "stopped_early": 1, "unfinished": 1, "failed": 2}

    def key(each: Outcome) -> tuple[int, bool, float]:
        value = each.metrics.get(objective_metric_name(objective))
        is_missing = each.end == "finished" and (value is None or not math.isfinite(value))
        return order[each.end], is_missing, _objective_value_to_minimize(each, objective)

    return sorted(outcomes, key=key)


def pareto_front(outcomes: Sequence[Outcome], objectives: Sequence[Objective]) -> list[Outcome]:
    """Returns the finished trials on the Pareto front. Trials that lack an objective are left out."""
    losses = [(outcome, [_objective_value_to_minimize(outcome, each) for each in objectives]) for outcome in outcomes]
    complete = [(outcome, at) for outcome, at in losses if outcome.end == "finished" and all(map(math.isfinite, at))]

    def is_dominated(mine: list[float]) -> bool:
        return any(other != mine and all(o <= m for o, m in zip(other, mine, strict=True)) for _, other in complete)

    return [outcome for outcome, mine in complete if not is_dominated(mine)]


def _objective_value_to_minimize(outcome: Outcome, objective: Objective) -> float:
    value = comparable_objective_value(objective, outcome.metrics)
    return -value if is_maximized(objective) else value


def _build_outcome(trial: Trial, results: Any, names: Sequence[str]) -> Outcome:
    history: list[Metrics] = []
    for row in results.to_dict("records") if results is not None else []:
        if row.get("iterations_since_restore") == 1:  # it restarted, from a checkpoint or from the beginning
            history = [each for each in history if each["local_step"] < row["local_step"]]
        if [each["local_step"] for each in history[-2:]] == [row["local_step"]] * 2:
            history.pop()  # keep only the first and last result per evaluation, of possibly thousands
        history.append({name: row[name] for name in names if name in row})
    return Outcome(
        name=str(trial),
        point={key: list_to_tuple(value) for key, value in trial.config.items()},
        end=_trial_end_state(trial),
        metrics=history[-1] if history else {},
        history=history,
        cause=trial_failure_cause(trial) if trial.status == Trial.ERROR else "",
        num_failures=trial.num_failures,
    )


def _trial_end_state(trial: Trial) -> End:
    if trial.status == Trial.ERROR:
        return "failed"
    # Tune also marks a pending trial as terminated when the time budget runs out
    if trial.status != Trial.TERMINATED or "finished" not in trial.last_result:
        return "unfinished"
    return "finished" if trial.last_result["finished"] else "stopped_early"
