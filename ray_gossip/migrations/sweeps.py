"""Upgrades what earlier versions have stored of a sweep: Tune's state, and the points and results of its trials."""

from __future__ import annotations

import json
import math
import pickletools
import re
from typing import Any

Tree = dict[str, Any]

_CHECKPOINT = re.compile(r"trial-\d+/checkpoint_\d+$")


def upgrade_point(point: Tree) -> Tree:
    """Returns the swept values of a trial in today's form."""
    if point.get("baseline") == "ddp" and "ddp_of" not in point:  # it had the keys of its single peer
        of_single_peer = ("swarm.num_peers", "swarm.min_peers", "train.accumulate")
        point = {key: value for key, value in point.items() if key not in of_single_peer} | {"ddp_of": None}
    return point


def upgrade_metrics(metrics: Tree, point: Tree) -> Tree:
    """Returns the metrics of a trial with this point in today's form."""
    # The seconds included the evaluations, and nothing tells how long those took.
    metrics = metrics | {"evaluation_s": metrics.get("evaluation_s", math.nan)}

    # The seconds of DDP were those of one peer that did the work of all.
    if point.get("baseline") == "ddp" and "ddp_step_s" not in metrics:
        metrics |= {"train_s": math.nan, "seconds_to_target": math.nan}
    return metrics


def upgrade_result(result: Tree) -> Tree:
    """Returns a line of a trial's `result.json` in today's form."""
    if "config" not in result or "train_s" not in result:
        return result
    return upgrade_metrics(result, result["config"]) | {"config": upgrade_point(result["config"])}


def upgrade_tune_state(state: Tree) -> Tree:
    """Returns the content of an `experiment_state-*.json` with our own entry, whose figures were only in pickles.

    The number of suggestions that Optuna has skipped is lost. It may use them for points that have no trial yet.
    """
    controller = state["runner_data"]
    if "ray_gossip" in controller:
        return state

    stopper = _constants_in_pickle(controller["_stopper"])
    time_left_s = stopper[stopper.index("_budget") + 1] if "_budget" in stopper else None

    checkpoints = {}
    for trial_json, metadata_json in state["trial_data"]:
        constants = _constants_in_pickle(json.loads(metadata_json)["checkpoint_manager"])
        paths = [found[0] for each in constants if (found := _CHECKPOINT.search(str(each)))]
        if paths:  # the one from which the trial continues comes last, also if it is another trial's
            checkpoints[json.loads(trial_json)["trial_id"]] = paths[-1]

    own = {"time_left_s": time_left_s, "checkpoints": checkpoints, "num_skipped": {}}
    return state | {"runner_data": controller | {"ray_gossip": own}}


def _constants_in_pickle(encoded: Tree) -> list[Any]:
    """Returns the texts and numbers of an object that Tune has pickled into JSON, without unpickling it."""
    operations = pickletools.genops(bytes.fromhex(encoded["value"]))
    return [argument for _, argument, _ in operations if argument is not None]
