"""Loads the config with which a sweep is resumed. It may add trials, but must not change those that have run."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.config.error_text import masked_repr
from ray_gossip.config.loading import dotted_items, load_unvalidated_tree, read_yaml
from ray_gossip.errors import ConfigError
from ray_gossip.migrations.sweeps import upgrade_sweep
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.space import Choice, Distribution, Range
from ray_gossip.tuning.sweep import Sweep

_MAY_CHANGE = (
    *("silence", "tune.objectives", "tune.target_accuracy", "tune.target_loss", "tune.max_concurrent"),
    *("tune.seeds", "tune.num_samples"),
)
_MAY_BE_SET = ("tune.time_budget_s", "tune.stop_at_target")  # but not unset: they explain why trials have ended


def load_resumed_sweep(place: str | None, file: Path | None, overrides: Sequence[str]) -> Sweep:
    """Returns the sweep in `place`, with the overrides on top of the file or, without one, of its saved config.

    Raises:
        ConfigError: names the first key that must not change.
    """
    saved = sweeps.load_saved_sweep(place)
    if file is None and not overrides:
        return saved

    tree = sweeps.read_saved_tree(place)
    if file is not None:
        tree = upgrade_sweep(load_unvalidated_tree(file), saved=tree)
    elif saved.settings.tune.scheduler == "none":
        tree["tune"]["scheduler"] = "auto"  # the first command may have keys that `none` would refuse
    requested = sweeps.load_tree(tree, overrides, auto_scheduler=saved.settings.tune.scheduler)

    # The modules stay where the sweep has found them, also if the file has moved.
    modules = {"module_path": saved.base.module_path}
    requested = Sweep(
        requested.settings.model_copy(update=modules), requested.base.model_copy(update=modules), requested.space
    )

    for change in _refused_changes(saved, requested):
        raise ConfigError(
            f"--resume cannot {change}: a sweep takes only more values, variants or baselines, and other seeds, "
            "budgets, objectives or targets; undo that change, or start a new sweep in another --run-dir"
        )
    return requested


def _refused_changes(saved: Sweep, requested: Sweep) -> Iterator[str]:
    old, new = saved.with_masked_secrets(), requested.with_masked_secrets()
    for key, distribution in old.space.items():
        if key not in new.space:
            yield f"remove space.{key}"
        elif not _includes(new.space[key], distribution):
            yield f"replace space.{key}={masked_repr(distribution.to_dict())} by something that does not include it"
    for key, value in new.condition({}):
        if key not in old.space and not new.space[key].contains(value):
            yield f"sweep {key} without {json.dumps(value)}, under which its trials have run"
    if old.settings.tune.scheduler == "pbt" and (old.space, old.settings.target) != (new.space, new.settings.target):
        yield "change the space or the target with tune.scheduler=pbt"

    target, new_target = old.settings.target, new.settings.target
    if old.settings.tune.stop_at_target and target and new_target:
        is_easier = new_target.score == target.score and new_target.is_reached_by(target.value)
        if not is_easier:
            yield f"take a target beyond {target.value:g}, at which tune.stop_at_target ends the trials"

    for name in old.settings.tune.variants:
        if name not in new.variants or not _is_variant_included(new, old, name):
            yield f"change or remove tune.variants.{name}"
    for baseline in old.settings.tune.baselines:
        if baseline not in new.settings.tune.baselines:
            yield f"remove {baseline} from tune.baselines"

    before, after = _other_values(saved), _other_values(requested)
    for key in before | after:
        is_allowed = key in _MAY_CHANGE or (key in _MAY_BE_SET and after[key])
        if before.get(key) != after.get(key) and not is_allowed:
            yield f"change {key} from {masked_repr(before.get(key))} to {masked_repr(after.get(key))}"


def _is_variant_included(new: Sweep, old: Sweep, name: str) -> bool:
    space = new.space_of(name)
    has_all_values = all(key in space and _includes(space[key], each) for key, each in old.space_of(name).items())
    return has_all_values and new.values_of_variant(name) == old.values_of_variant(name)


def _includes(new: Distribution, old: Distribution) -> bool:
    if isinstance(old, Choice) and old.each and (isinstance(new, Range) or not new.each):
        return False
    if isinstance(old, Range) and isinstance(new, Choice):
        return False
    return all(map(new.contains, old.values_to_validate()))


def _other_values(sweep: Sweep) -> dict[str, Any]:
    tree = read_yaml(sweep.dump())
    del tree["space"], tree["tune"]["variants"], tree["tune"]["baselines"]
    return dict(dotted_items(tree))
