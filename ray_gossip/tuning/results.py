"""Reads the outcomes of trials from Tune's objects and files."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ray.tune import ExperimentAnalysis
from ray.tune.experiment import Trial

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.system.tune_storage import filesystem_for_tune
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.earlier import read_trial_results
from ray_gossip.tuning.hardware import decode_node_uses
from ray_gossip.tuning.metrics import DIGESTS, DIVERGED, HOPELESS, METRICS, NODES, Metrics, user_metric_names
from ray_gossip.tuning.outcome import End, Outcome
from ray_gossip.tuning.space import list_to_tuple


def read_outcomes(place: str, *, will_resume: bool = False) -> dict[str, Outcome]:
    """Returns all trials that were started, by their id and sorted by name, or none if Tune has not written any.

    Args:
        will_resume: exactly the trials that a resume will continue or restart count as unfinished.
    """
    filesystem, path = filesystem_for_tune(place)
    try:
        analysis = ExperimentAnalysis(path, storage_filesystem=filesystem)
    except ValueError:
        return {}

    outcomes = {}
    for trial in sorted(analysis.trials, key=str):
        outcome = build_outcome(trial, read_trial_results(place, str(trial)))
        if _has_lost_results(trial, outcome) or (will_resume and trial.status != Trial.TERMINATED):
            outcome = replace(outcome, end="unfinished")
        elif will_resume and outcome.end == "unfinished":
            outcome = replace(outcome, end="stopped_early")
        outcomes[trial.trial_id] = outcome
    return outcomes


def _has_lost_results(trial: Trial, outcome: Outcome) -> bool:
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


def build_outcome(trial: Trial, results: Iterable[dict[str, Any]]) -> Outcome:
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
        name=str(trial),
        point=_with_tuples(trial.config),
        end=_trial_end_state(trial),
        metrics=history[-1] if history else {},
        history=history,
        cause=trial_failure_cause(trial) if trial.status == Trial.ERROR else trial.last_result.get(DIVERGED, ""),
        num_failures=trial.num_failures,
        node_uses=decode_node_uses(nodes),
        digests=json.loads(digests),
        first_point=first_point and _with_tuples(first_point),
    )


def _with_tuples(point: Point) -> Point:
    return {key: list_to_tuple(value) for key, value in point.items()}


def _trial_end_state(trial: Trial) -> End:
    if trial.status == Trial.ERROR:
        return "failed"
    # Tune also marks a pending trial as terminated when the time budget runs out
    if trial.status != Trial.TERMINATED or "finished" not in trial.last_result:
        return "unfinished"
    return end_after(trial.last_result)


def trial_failure_cause(trial: Trial) -> str:
    """Returns why a trial failed: the last exception in the traceback that Tune stored."""
    files = [Path(trial.local_path) / "error.txt"] if trial.local_path else []
    texts = [file.read_text() for file in files if file.is_file()] or [trial.get_error() or ""]
    lines = [line.strip() for line in texts[-1].splitlines() if re.match(r"[\w.]+(Error|Exception|Exit)\b", line)]
    return to_masked_printable_line(re.sub(r"^[\w.]*\.(?=\w+(: |$))", "", lines[-1])) if lines else "its process died"
