"""Reads the outcomes of trials from Tune's records and files."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from ray.tune.experiment import Trial

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.migrations.sweeps import is_point_outdated
from ray_gossip.system import storage
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.hardware import decode_node_uses
from ray_gossip.tuning.metrics import DIGESTS, DIVERGED, HOPELESS, METRICS, NODES, Metrics, user_metric_names
from ray_gossip.tuning.outcome import End, Outcome, update_outcome
from ray_gossip.tuning.space import list_to_tuple
from ray_gossip.tuning.stored import SearchState, TrialRecord, read_trial_results, read_tune_state
from ray_gossip.tuning.sweep import Sweep


@dataclass(frozen=True)
class EarlierAttempts:
    """What a sweep has done before it is resumed.

    Attributes:
        outcomes: by trial id, without secrets and histories. Exactly the trials that a resume runs are unfinished.
        folders: of all trials, including those that no longer count. A new trial must not take one.
    """

    records: list[TrialRecord] = field(default_factory=list)
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    state: SearchState = field(default_factory=SearchState)
    folders: list[str] = field(default_factory=list)


def read_earlier_attempts(sweep: Sweep, place: str) -> EarlierAttempts:
    """Reads the sweep in `place`, which is about to resume as `sweep`. Raises ConfigError."""
    with storage.reraise_as_config_error(f"--resume: cannot read the trials in {place}"):
        records, state = _read_trials(sweep, place)
        outcomes = {record.trial_id: _read_outcome_for_resume(sweep, place, record) for record in records}
        folders = [name for name in storage.list_folders(place) if re.fullmatch(r"trial-[0-9]+", name)]
    return EarlierAttempts(records, outcomes, state, folders)


def _read_trials(sweep: Sweep, place: str) -> tuple[list[TrialRecord], SearchState]:
    records, state = read_tune_state(place)
    if sweep.settings.tune.scheduler != "pbt":  # its trials change their values anyway
        records = [each for each in records if not is_point_outdated(each.point)]
    return records, state


def _read_outcome_for_resume(sweep: Sweep, place: str, trial: TrialRecord) -> Outcome:
    outcome = _read_outcome(sweep, place, trial)
    if trial.status != Trial.TERMINATED:  # also a failed trial runs again
        outcome = replace(outcome, end="unfinished")
    elif "finished" not in trial.last_result:  # the time budget has ended it before its first result
        outcome = replace(outcome, end="stopped_early")

    outcome = update_outcome(sweep, outcome)
    return replace(outcome, point=sweep.mask_secrets_in_point(outcome.point), history=[])


def read_outcomes(sweep: Sweep, place: str) -> list[Outcome]:
    """Returns all trials that were started, sorted by name. Raises OSError."""
    records, _ = _read_trials(sweep, place)
    return [_read_outcome(sweep, place, record) for record in records]


def _read_outcome(sweep: Sweep, place: str, trial: TrialRecord) -> Outcome:
    trial = replace(trial, point=sweep.parse_stored_point(trial.point))
    outcome = build_outcome(trial, read_trial_results(place, trial.name))
    return replace(outcome, end="unfinished") if _has_lost_results(trial, outcome) else outcome


def _has_lost_results(trial: TrialRecord, outcome: Outcome) -> bool:
    """Returns whether a trial has ended, but its folder was deleted, or has never got its last result."""
    has_ended = trial.status == Trial.TERMINATED and "finished" in trial.last_result
    return has_ended and trial.last_result["finished"] != outcome.metrics.get("finished")


def select_metrics(result: Mapping[str, Any]) -> Metrics:
    """Returns the metrics of a result, without what Tune has added."""
    names = (name for name in (*METRICS, HOPELESS, *user_metric_names(result)) if name in result)
    return {name: math.nan if result[name] is None else result[name] for name in names}


def end_after(result: Mapping[str, Any]) -> End:
    """Returns how a trial has ended that Tune has completed with this result."""
    if DIVERGED in result:
        return "failed"
    return "finished" if result.get("finished") else "stopped_early"


def build_outcome(trial: TrialRecord, results: Iterable[dict[str, Any]]) -> Outcome:
    """Returns the outcome of a trial with these results."""
    nodes, digests = "[]", "{}"
    history: list[Metrics] = []
    first_point = None
    for row in results:
        first_point = first_point or row.get("config")
        if row.get("iterations_since_restore") == 1:  # it restarted, from a checkpoint or from the beginning
            history = [each for each in history if each["local_step"] < row["local_step"]]
        if [each["local_step"] for each in history[-2:]] == [row["local_step"]] * 2:
            history.pop()  # keep only the first and last result per evaluation, of possibly thousands
        history.append(select_metrics(row))
        nodes = row.get(NODES, nodes)
        digests = row.get(DIGESTS, digests)
    return Outcome(
        name=trial.name,
        point=_with_tuples(trial.point),
        end=_trial_end_state(trial),
        metrics=history[-1] if history else {},
        history=history,
        cause=failure_cause(trial.traceback) if trial.status == Trial.ERROR else trial.last_result.get(DIVERGED, ""),
        num_failures=trial.num_failures,
        node_uses=decode_node_uses(nodes),
        digests=json.loads(digests),
        first_point=first_point and _with_tuples(first_point),
    )


def _with_tuples(point: Point) -> Point:
    return {key: list_to_tuple(value) for key, value in point.items()}


def _trial_end_state(trial: TrialRecord) -> End:
    if trial.status == Trial.ERROR:
        return "failed"
    # Tune also marks a pending trial as terminated when the time budget runs out
    if trial.status != Trial.TERMINATED or "finished" not in trial.last_result:
        return "unfinished"
    return end_after(trial.last_result)


def failure_cause(traceback: str) -> str:
    """Returns why a trial failed: the last exception in its traceback."""
    lines = [line.strip() for line in traceback.splitlines() if re.match(r"[\w.]+(Error|Exception|Exit)\b", line)]
    return to_masked_printable_line(re.sub(r"^[\w.]*\.(?=\w+(: |$))", "", lines[-1])) if lines else "its process died"
