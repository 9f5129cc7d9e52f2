"""Checks that the parts of a sweep work together, before anything starts. Imports nothing heavy."""

from __future__ import annotations

import math
from importlib.util import find_spec

from ray_gossip.config.loading import check_value, replace_values
from ray_gossip.config.schema import Config
from ray_gossip.config.section import flags_by_key
from ray_gossip.errors import ConfigError
from ray_gossip.tuning.conditions import is_condition_key
from ray_gossip.tuning.points import SearchSpace
from ray_gossip.tuning.settings import UNDECIDED
from ray_gossip.tuning.space import MAX_POINTS, Choice, Range, Space


def check_sweep(sweep: SearchSpace) -> None:
    """Raises ConfigError if the space and the `tune` settings do not work together."""
    tune = sweep.settings.tune
    if not (sweep.space or tune.variants or tune.baselines):
        raise ConfigError("space: nothing is swept; add keys such as gossip.group_size: {choice: [2, 4]}")
    if not any(map(sweep.choices_of, sweep.variants)) and tune.searcher == "optuna":
        raise ConfigError("tune.searcher=optuna needs keys in space:; add some, or use searcher=random")
    if any("data.holdout" in keys for keys in (sweep.space, *tune.variants.values())):
        raise ConfigError("data.holdout cannot differ between trials, which it scores; set it once, in the config")
    _check_variants(sweep)
    _check_searcher(sweep, sweep.choices_of(None), "space")
    if tune.scheduler == "pbt":
        _check_pbt_compatible(sweep)
    if tune.scheduler not in UNDECIDED and sweep.base.train.loop is None:
        _check_trials_comparable(sweep)
    _check_num_points(sweep)
    if tune.searcher == "optuna" and find_spec("optuna") is None:
        raise ConfigError("tune.searcher=optuna needs the package optuna: pip install optuna")


def _check_searcher(sweep: SearchSpace, space: Space, section: str) -> None:
    searcher = sweep.settings.tune.searcher
    for key, distribution in space.items():
        if isinstance(distribution, Choice) and distribution.per_link:
            _check_per_link(sweep, distribution, section, key)
        if searcher == "grid" and isinstance(distribution, Range):
            raise ConfigError(
                f"{section}.{key}: tune.searcher=grid cannot enumerate a {distribution.kind} range; write "
                "{choice: [...]}, or use searcher=random"
            )
        if searcher == "optuna" and isinstance(distribution, Choice) and distribution.each:
            raise ConfigError(f"{section}.{key}: tune.searcher=optuna does not support grid; write choice instead")


def _check_per_link(sweep: SearchSpace, choice: Choice, section: str, key: str) -> None:
    if section == "space" or sweep.settings.tune.searcher == "optuna":
        raise ConfigError(
            f"{section}.{key}: per_link works only in a variant, and without Optuna; write choice instead"
        )
    if not sweep.rates:
        raise ConfigError(
            f"{section}.{key}: per_link needs a grid in space.emulate.mbit_per_s, but this sweep has one link; "
            "write a single value instead"
        )
    if len(choice.per_link) != len(sweep.rates):
        raise ConfigError(
            f"{section}.{key}: per_link needs a value for each of the {len(sweep.rates)} rates in "
            f"space.emulate.mbit_per_s, but has {len(choice.per_link)}; change one of the lists"
        )


def _check_variants(sweep: SearchSpace) -> None:
    for name, values in sweep.settings.tune.variants.items():
        if "train.loop" in values and (values["train.loop"] is None) != (sweep.base.train.loop is None):
            raise ConfigError(f"tune.variants.{name}: the built-in loop and a train.loop have other metrics; use one")
        try:
            for key, value in sweep.values_of_variant(name).items():
                check_value(sweep.base, key, value)
        except ConfigError as error:
            raise ConfigError(f"tune.variants.{name}: {error}") from None

        _check_searcher(sweep, sweep.own_spaces[name], f"tune.variants.{name}")
        for key, each in sweep.own_spaces[name].items():
            if isinstance(each, Choice) and each.with_masked_secrets(key) != each:
                raise ConfigError(f"tune.variants.{name}.{key} sweeps secrets, which only space: can; move it there")


def _check_pbt_compatible(sweep: SearchSpace) -> None:
    """Raises ConfigError unless every trial can continue from the state of any other."""
    if sweep.settings.tune.variants or any(map(is_condition_key, sweep.space)):
        raise ConfigError(
            "tune.scheduler=pbt copies trials into each other, so it cannot compare tune.variants or values of "
            "space.emulate; use another scheduler"
        )
    known = flags_by_key(Config)
    for key in sweep.space:
        holder = key if key in known else key.rpartition(".")[0]  # a key below `args` counts as `args`
        if not known[holder].changeable:
            raise ConfigError(
                f"space.{key} cannot change during a run, which tune.scheduler=pbt requires; give {key} one "
                "value, or use scheduler=asha"
            )
    if sweep.base.engine == "hivemind":
        raise ConfigError(
            "engine=hivemind cannot continue from another trial's state, which tune.scheduler=pbt requires; use "
            "engine=gossip, or tune.baselines=[hivemind]"
        )


def _check_trials_comparable(sweep: SearchSpace) -> None:
    """Raises ConfigError unless all trials evaluate at the same local steps and reach the first comparison."""
    scheduler = f"tune.scheduler={sweep.settings.tune.scheduler}"
    settings = sweep.settings
    if "train.eval_every" in sweep.swept_keys:
        raise ConfigError(
            f"space.train.eval_every: {scheduler} compares trials at the same local steps; give train.eval_every one "
            "value, or set tune.scheduler=none"
        )
    needed = max(settings.grace_steps, settings.train.eval_every + 1)
    for key in ("train.local_steps", "train.epochs", "train.steps"):
        if (lengths := sweep.space.get(key)) is None:
            continue
        for length in sorted(filter(None, lengths.values_to_validate())):  # with null, the other key sets the length
            if (replace_values(sweep.base, {key: length}).num_swarm_steps or needed) < needed:
                raise ConfigError(
                    f"space.{key}={length} is below the {needed} local steps at which {scheduler} first compares; "
                    "raise it, or lower tune.grace_steps and train.eval_every"
                )


def _check_num_points(sweep: SearchSpace) -> None:
    """Raises ConfigError if the sweep has too many points."""
    num = 0
    for space in map(sweep.space_of, sweep.variants):
        sizes = [len(each.values) for each in space.values() if isinstance(each, Choice) and sweep.is_grid(each)]
        num += math.prod(sizes) * (sweep.settings.tune.num_samples if len(sizes) < len(space) else 1)
    if num > MAX_POINTS:
        raise ConfigError(
            f"space: its grids have {num:,} points, above {MAX_POINTS:,}; lower tune.num_samples, or write "
            "choice instead of grid, with tune.searcher=random"
        )
    if sweep.settings.tune.searcher == "optuna":
        sizes = [len(each.values_to_validate()) for key, each in sweep.space.items() if key.startswith("swarm.")]
        if math.prod(sizes) > MAX_POINTS:
            raise ConfigError(f"space: its swarm keys have {math.prod(sizes):,} combinations; sweep fewer of them")
