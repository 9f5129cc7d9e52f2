"""Reads the outcomes of trials from Tune's objects and files."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ray.tune import ExperimentAnalysis
from ray.tune.experiment import Trial

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.tuning.metrics import Metrics, displayed_metric_names
from ray_gossip.tuning.outcome import End, Outcome
from ray_gossip.tuning.settings import Objective
from ray_gossip.tuning.space import list_to_tuple


def read_outcomes(place: str, objectives: Sequence[Objective]) -> list[Outcome]:
    """Returns all trials that were started, sorted by name, or none if Tune has not written anything yet."""
    try:
        analysis = ExperimentAnalysis(place)
    except ValueError:
        return []
    histories = {trial_id: table.to_dict("records") for trial_id, table in analysis.trial_dataframes.items()}
    names = displayed_metric_names(objectives)
    outcomes = (build_outcome(trial, histories.get(trial.trial_id, ()), names) for trial in analysis.trials)
    return sorted(outcomes, key=lambda each: each.name)


def build_outcome(trial: Trial, results: Sequence[dict[str, Any]], names: Sequence[str]) -> Outcome:
    """Returns the outcome of a trial with these results, of which it keeps the metrics with these names."""
    history: list[Metrics] = []
    for row in results:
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


def trial_failure_cause(trial: Trial) -> str:
    """Returns why a trial failed: the last exception in the traceback that Tune stored."""
    files = [Path(trial.local_path) / "error.txt"] if trial.local_path else []
    texts = [file.read_text() for file in files if file.is_file()] or [trial.get_error() or ""]
    lines = [line.strip() for line in texts[-1].splitlines() if re.match(r"[\w.]+(Error|Exception|Exit)\b", line)]
    return to_masked_printable_line(re.sub(r"^[\w.]*\.(?=\w+(: |$))", "", lines[-1])) if lines else "its process died"
