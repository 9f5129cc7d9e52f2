"""Upgrades what earlier versions have stored of a sweep: its own sections, its trials, its report and Tune's state.

The removed settings are those of `configs.py`, which upgrades the other sections.
"""

from __future__ import annotations

import json
import math
import pickletools
import re
from typing import Any

from ray_gossip.migrations.configs import Settings, has_no_equal_today, is_stored_config, replace_removed_settings

Tree = dict[str, Any]

_KINDS_WITH_VALUES = ("choice", "grid", "per_link")
_KINDS = (*_KINDS_WITH_VALUES, "uniform", "loguniform", "randint")
_EARLIER_DEFAULTS = {
    "gossip.compression": "none",
    "gossip.rescale": False,
    "gossip.average_second_moments": False,
    "gossip.equal_steps": False,
    "gossip.low_rank": False,
}
_KEYS_OF_EARLIER_IMAGE_FOLDERS = ("data.train_split", "data.skip_masks", "data.mean", "data.std")
_CHECKPOINT = re.compile(r"trial-\d+/checkpoint_\d+$")


def upgrade_sweep(tree: Tree, *, saved: Tree | None = None) -> Tree:
    """Returns the nested dicts of a sweep with today's `space` and `tune`. The other sections must be upgraded.

    Says on stderr which removed settings it has replaced. What is malformed stays, for the parser's message.

    Args:
        saved: the upgraded sweep that `tree` resumes, if that is a user's config.
    """
    upgraded = dict(tree) if saved is None else _with_defaults_of_saved_sweep(tree, saved)
    whole = saved or tree  # the saved one also has what the command line has set
    if isinstance(upgraded.get("space"), dict):
        upgraded["space"] = _upgrade_keys(upgraded["space"], whole)
    if not isinstance(upgraded.get("tune"), dict):
        return upgraded

    tune = dict(upgraded["tune"])
    if is_stored_config(tree):
        tune.setdefault("seeds", 1)  # it began before sweeps repeated their leaders
    if isinstance(tune.get("variants"), dict):
        tune["variants"] = {
            name: _upgrade_keys(keys, whole) if isinstance(keys, dict) else keys
            for name, keys in tune["variants"].items()
        }
    return upgraded | {"tune": tune}


def _upgrade_keys(keys: Tree, tree: Tree) -> Tree:
    """Upgrades the space or a variant of the sweep `tree`. Its keys have fixed values or distributions."""
    dotted = _dotted_keys(keys)
    fixed = _fixed_values(keys)
    base = _dotted_keys(tree)
    silence = tree["silence"] if isinstance(tree.get("silence"), list) else ()

    upgraded = replace_removed_settings(fixed, beside=base, silence=silence)
    for key, distribution in dotted.items():
        if key not in fixed:
            for new_key, new in _upgrade_distribution(key, distribution, base | fixed, silence).items():
                upgraded[new_key] = _join_distributions(upgraded.get(new_key), new)
    return keys if upgraded == dotted else upgraded


def _upgrade_distribution(key: str, distribution: Tree, beside: Settings, silence: Any) -> dict[str, Tree]:
    """Returns the distributions that replace one, by their key. A key that has no successor is no longer swept."""
    ((kind, values),) = distribution.items()
    replacements = [replace_removed_settings({key: value}, beside=beside, silence=silence) for value in values]
    if replacements == [{key: value} for value in values]:
        return {key: distribution}

    distributions = {}
    for new_key in dict.fromkeys(name for each in replacements for name in each):
        new_values = [each.get(new_key, beside.get(new_key)) for each in replacements]
        if kind != "per_link":
            new_values = _distinct(new_values)
        distributions[new_key] = {kind if kind in _KINDS_WITH_VALUES else "choice": new_values}
    return distributions


def _join_distributions(first: Any, second: Tree) -> Any:
    """Returns the values of both, for a sweep that has varied a removed key and also its successor."""
    if first is None:
        return second
    if not _is_distribution(first) or not {*first, *second} <= {"choice", "grid"}:
        return first
    ((kind, values),) = first.items()
    (further_values,) = second.values()
    return {kind: _distinct([*values, *further_values])}


def _distinct(values: list[Any]) -> list[Any]:
    return [value for index, value in enumerate(values) if values.index(value) == index]


def _is_distribution(value: Any) -> bool:
    return isinstance(value, dict) and len(value) == 1 and any(isinstance(value.get(kind), list) for kind in _KINDS)


def _fixed_values(keys: Tree) -> Settings:
    return {key: value for key, value in _dotted_keys(keys).items() if not _is_distribution(value)}


def _dotted_keys(tree: Tree) -> Settings:
    """Returns the keys of all sections, whether they are written dotted or nested."""
    settings: Settings = {}
    for name, value in tree.items():
        if isinstance(value, dict) and "." not in name and not _is_distribution(value):
            settings |= {f"{name}.{key}": each for key, each in value.items()}
        else:
            settings[name] = value
    return settings


def _with_defaults_of_saved_sweep(tree: Tree, saved: Tree) -> Tree:
    """Returns a user's config with the earlier defaults of the sweep that it resumes, for the keys that it leaves out.

    So the command that began a sweep also resumes it after a default has changed.
    """
    settings = _dotted_keys(saved)
    keys = [key for key, default in _EARLIER_DEFAULTS.items() if settings.get(key) == default]
    keys.append("tune.seeds")
    if settings.get("data.skip_masks") is False:
        keys += _KEYS_OF_EARLIER_IMAGE_FOLDERS

    completed = dict(tree)
    for key in filter(settings.__contains__, keys):
        section, _, name = key.partition(".")
        given = completed.get(section) or {}
        if isinstance(given, dict):
            completed[section] = {name: settings[key]} | given
    return completed


def upgrade_point(point: Tree, tree: Tree) -> Tree:
    """Returns the values of a stored trial in today's form, as `upgrade_sweep` has put them into the sweep `tree`."""
    if point.get("baseline") == "ddp" and "ddp_of" not in point:  # it had the keys of its single peer
        of_single_peer = ("swarm.num_peers", "swarm.min_peers", "train.accumulate")
        point = {key: value for key, value in point.items() if key not in of_single_peer} | {"ddp_of": None}

    base = _dotted_keys(tree)
    variant_name = point.get("variant") or point.get("ddp_of") or point.get("one_peer_of")
    variant = tree["tune"]["variants"].get(variant_name, {})

    upgraded = dict(point)
    for key, value in point.items():
        beside = base | _fixed_values(variant) if key in variant else base
        # The upgrade of the space has said it.
        replacement = replace_removed_settings({key: value}, beside=beside, silence=["removed_setting"])
        if replacement != {key: value}:
            del upgraded[key]
            upgraded |= replacement
    return upgraded


def is_point_outdated(point: Tree) -> bool:
    """Returns whether a trial has tried a value that no longer exists. Its result is none of the nearest one."""
    return any(has_no_equal_today(key, value) for key, value in point.items())


def upgrade_metrics(metrics: Tree, point: Tree) -> Tree:
    """Returns the metrics of a trial with this point in today's form."""
    if "train_s" not in metrics:
        return metrics

    # The seconds included the evaluations, and nothing tells how long those took.
    metrics = metrics | {"evaluation_s": metrics.get("evaluation_s", math.nan)}

    # The seconds of DDP were those of one peer that did the work of all.
    if point.get("baseline") == "ddp" and "ddp_step_s" not in metrics:
        metrics |= {"train_s": math.nan, "seconds_to_target": math.nan}
    return metrics


def upgrade_result(result: Tree) -> Tree:
    """Returns a line of a trial's `result.json` with today's metrics."""
    return upgrade_metrics(result, result.get("config", {}))


def trials_of_outdated_report(report: Tree) -> list[Tree] | None:
    """Returns the trials from which a `report.json` must be built again, or None if it has today's form."""
    if "conditions" in report:
        return None
    return [each | {"metrics": upgrade_metrics(each["metrics"], each["values"])} for each in report["ranking"]]


def declares_hparams_columns(event_file: bytes) -> bool:
    """Returns whether a sweep has declared its columns in this file, for which TensorBoard hides all others."""
    return b"_hparams_/experiment" in event_file and b"trial/bytes_sent" in event_file


def holds_hparams_row(event_file: bytes) -> bool:
    """Returns whether the file of a trial's curves also has its row of HParams, which now has a folder of its own."""
    return b"_hparams_/session_start_info" in event_file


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
