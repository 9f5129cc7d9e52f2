"""Loads and validates a sweep, and draws its points. Imports nothing heavy."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from ray_gossip import config as configs
from ray_gossip.config import Config, SwarmConfig, flags_by_key
from ray_gossip.config.data import earlier_folder_values, earlier_shard_values
from ray_gossip.config.data_sources import find_source
from ray_gossip.config.gossip import earlier_gossip_values
from ray_gossip.config.loading import EXCLUSIVE_KEYS, Tree, apply_overrides, with_absolute_paths
from ray_gossip.config.unused_settings import side_effect_notices
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Notice
from ray_gossip.system import storage
from ray_gossip.text import format_count
from ray_gossip.tuning import space as spaces
from ray_gossip.tuning.conditions import Condition, is_condition_key
from ray_gossip.tuning.equivalence import effective_config_json, explain_equal_configs
from ray_gossip.tuning.settings import TARGET_OBJECTIVES, UNDECIDED, WITHOUT_REPEATS, Baseline, SweepConfig
from ray_gossip.tuning.space import MAX_POINTS, Choice, Range, Space, list_to_tuple


def _check_sweep(sweep: Sweep) -> None:
    """Raises ConfigError if the space and the `tune` settings do not work together."""
    tune = sweep.settings.tune
    if not (sweep.space or tune.variants or tune.baselines):
        raise ConfigError("space: nothing is swept; add keys such as gossip.group_size: {choice: [2, 4]}")
    if not sweep.choices_of(None) and tune.searcher == "optuna":
        raise ConfigError("tune.searcher=optuna needs keys in space:; add some, or use searcher=random")
    _check_variants(sweep)
    for key, distribution in sweep.choices_of(None).items():
        if tune.searcher == "grid" and isinstance(distribution, Range):
            raise ConfigError(
                f"space.{key}: tune.searcher=grid cannot enumerate a {distribution.kind} range; write "
                "{choice: [...]}, or use searcher=random"
            )
        if tune.searcher == "optuna" and isinstance(distribution, Choice) and distribution.each:
            raise ConfigError(f"space.{key}: tune.searcher=optuna does not support grid; write choice instead")
    if tune.scheduler == "pbt":
        _check_pbt_compatible(sweep)
    if tune.scheduler not in UNDECIDED and sweep.base.train.loop is None:
        _check_trials_comparable(sweep)
    _check_num_points(sweep)
    if tune.searcher == "optuna" and find_spec("optuna") is None:
        raise ConfigError("tune.searcher=optuna needs the package optuna: pip install optuna")


def _check_variants(sweep: Sweep) -> None:
    for name, values in sweep.settings.tune.variants.items():
        if "train.loop" in values and (values["train.loop"] is None) != (sweep.base.train.loop is None):
            raise ConfigError(f"tune.variants.{name}: the built-in loop and a train.loop have other metrics; use one")
        try:
            for key, value in values.items():
                configs.check_value(sweep.base, key, value)
        except ConfigError as error:
            raise ConfigError(f"tune.variants.{name}: {error}") from None


def _check_baselines(sweep: Sweep) -> None:
    for point in sweep.baseline_points():
        try:
            sweep.config(point)
        except ConfigError as error:
            raise ConfigError(f"tune.baselines={point[BASELINE]}: {error}") from None


def _check_pbt_compatible(sweep: Sweep) -> None:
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


def _check_trials_comparable(sweep: Sweep) -> None:
    """Raises ConfigError unless all trials evaluate at the same local steps and reach the first comparison."""
    scheduler = f"tune.scheduler={sweep.settings.tune.scheduler}"
    settings = sweep.settings
    if "train.eval_every" in sweep.space:
        raise ConfigError(
            f"space.train.eval_every: {scheduler} compares trials at the same local steps; give train.eval_every one "
            "value, or set tune.scheduler=none"
        )
    needed = max(settings.grace_steps, settings.train.eval_every + 1)
    for key in ("train.local_steps", "train.epochs", "train.steps"):
        if (lengths := sweep.space.get(key)) is None:
            continue
        for length in sorted(filter(None, lengths.values_to_validate())):  # with null, the other key sets the length
            if (configs.replace_values(sweep.base, {key: length}).num_swarm_steps or needed) < needed:
                raise ConfigError(
                    f"space.{key}={length} is below the {needed} local steps at which {scheduler} first compares; "
                    "raise it, or lower tune.grace_steps and train.eval_every"
                )


def _check_num_points(sweep: Sweep) -> None:
    """Raises ConfigError if the sweep has too many points."""
    grid_sizes = [len(each.values) for each in sweep.space.values() if isinstance(each, Choice) and sweep.is_grid(each)]
    num = math.prod(grid_sizes) * (sweep.settings.tune.num_samples if len(grid_sizes) < len(sweep.space) else 1)
    num *= len(sweep.variants)
    if num > MAX_POINTS:
        raise ConfigError(
            f"space: its grids have {num:,} points, above {MAX_POINTS:,}; lower tune.num_samples, or write "
            "choice instead of grid, with tune.searcher=random"
        )
    if sweep.settings.tune.searcher == "optuna":
        sizes = [len(each.values_to_validate()) for key, each in sweep.space.items() if key.startswith("swarm.")]
        if math.prod(sizes) > MAX_POINTS:
            raise ConfigError(f"space: its swarm keys have {math.prod(sizes):,} combinations; sweep fewer of them")


# A value for each key of the space that its variant does not set, and optionally for `seed` and the following names.
Point = dict[str, Any]

VARIANT = "variant"
DDP_OF = "ddp_of"  # in a point of DDP: the variant whose model, data and optimizer it has, or None
COMPUTE_S = "ddp_compute_s"  # in a point of DDP: the slowest rank's time to compute a step
BASELINE = "baseline"  # the name of a point's baseline, or NO_BASELINE
NO_BASELINE = "none"
DEFAULT = "default"  # the baseline of the config's own values, which a sweep adds when it repeats its leaders
REPEAT = "repeat"  # true in a point that repeats a setting with another seed
NO_CONFIG_KEYS = (VARIANT, DDP_OF, COMPUTE_S, BASELINE, REPEAT)

SWEEP_FILE = "sweep.yaml"  # the sweep's config, in its folder; `--resume` reads it
PLOT_FILES = ("bytes.png", "seconds.png", "parallel.png")
RANKING_PLOT, BANDWIDTH_PLOT = "ranking.png", "bandwidth.png"
REPORT_FILE, RESULTS_FILE, BEST_FILE = "report.json", "results.csv", "best.yaml"
REPORT_FILES = (REPORT_FILE, RESULTS_FILE, BEST_FILE, RANKING_PLOT, BANDWIDTH_PLOT, *PLOT_FILES)  # written at the end
LIVE_REPORT_FILE = "report-so-far.json"  # exists while the sweep runs

_BASELINES: Mapping[Baseline, Point] = {
    "all": {"gossip.schedule": "all"},
    "no_averaging": {"gossip.group_size": 1},
    "hivemind": {"engine": "hivemind"},
    "one_peer": {"swarm.num_peers": 1},
}
_DDP_KEYS = ("swarm.num_peers", "swarm.min_peers", "train.accumulate")  # earlier versions stored them in its points
_UNSET = object()
_MIN_TRIALS_FACTOR = 3  # scheduler=auto stops trials early only if there are this many times `tune.reduction`
_MAX_FAILED_DRAWS = 200  # the space counts as exhausted after this many draws in a row without a new point
_NUM_OPTUNA_PROBES = 50  # random points that are checked in place of Optuna's suggestions


class Contest(NamedTuple):
    """Names the trials that a scheduler or a searcher compares with each other."""

    condition: Condition
    variant: str | None


@dataclass(frozen=True)
class Sweep:
    """A search space and how to search it. Stored sweeps pickle this class, so do not rename or move it or its fields.

    Attributes:
        settings: the whole config, including its `tune` section.
        base: the config without `tune`, as `train` would run it.
    """

    settings: SweepConfig
    base: Config
    space: Space

    def config(self, point: Mapping[str, Any]) -> Config:
        """Returns the config at a point, which may be masked. Raises ConfigError if its values are invalid together."""
        if baseline_of(point) == "ddp":
            return _single_peer_with_steps_of_ddp(self.config(self.swarm_point_of_ddp(point)))

        values = {key: value for key, value in point.items() if key not in NO_CONFIG_KEYS}
        for key, real, masked in self._real_and_masked_secrets:
            if key in point and list_to_tuple(point[key]) == masked:
                values[key] = real
        values |= self._values_of_variant(point.get(VARIANT))
        if baseline_of(point) == "one_peer":  # a single peer has no link, and is not the slow one
            values = {key: value for key, value in values.items() if not is_condition_key(key)} | {"emulate": {}}
        if baseline_of(point) in _BASELINES:
            values["gossip.groups"] = None

        config = configs.replace_values(self.base, values)
        config.gossip.check_groups_fit(config.swarm.num_peers)
        return config

    def identity(self, point: Mapping[str, Any]) -> str:
        """Returns a text that is equal for points whose trials cannot differ."""
        key = json.dumps(point, default=str)
        if key not in self._identities:
            text = effective_config_json(self.config(point))
            if baseline_of(point) == "ddp":
                text += f" for {self.config(self.swarm_point_of_ddp(point)).swarm.num_peers} ranks"
            self._identities[key] = hashlib.sha256(text.encode()).hexdigest()
        return self._identities[key]

    @cached_property
    def _identities(self) -> dict[str, str]:
        """A cache: every ranking needs the identity of every trial."""
        return {}

    @property
    def variants(self) -> list[str | None]:
        """The names of the variants, or only None."""
        return [*self.settings.tune.variants] or [None]

    def _values_of_variant(self, variant: str | None) -> Mapping[str, Any]:
        return {} if variant is None else self.settings.tune.variants[variant]

    def choices_of(self, variant: str | None) -> Space:
        """Returns the part of the space in which the settings of a variant differ."""
        own = self._values_of_variant(variant)
        return {key: each for key, each in self.space.items() if key not in own and not is_condition_key(key)}

    @property
    def conditions(self) -> list[Condition]:
        """All combinations of the swept values of `emulate`, in the order of the config."""
        swept = {key: each.values_to_validate() for key, each in self.space.items() if is_condition_key(key)}
        return [tuple(zip(swept, values, strict=True)) for values in itertools.product(*swept.values())]

    @property
    def fixed_condition(self) -> Condition:
        """The keys of `emulate` that are set and not swept."""
        own = {f"emulate.{name}": value for name, value in self.base.emulate}
        return tuple((key, value) for key, value in own.items() if value is not None and key not in self.space)

    def condition(self, point: Mapping[str, Any]) -> Condition:
        own = {f"emulate.{name}": value for name, value in self.base.emulate}
        return tuple((key, list_to_tuple(point.get(key, own[key]))) for key in self.space if is_condition_key(key))

    @property
    def contests(self) -> list[Contest]:
        return [Contest(condition, variant) for condition in self.conditions for variant in self.variants]

    def contest(self, point: Mapping[str, Any]) -> Contest:
        return Contest(self.condition(point), point.get(VARIANT))

    def complete_point(self, point: Point) -> Point:
        """Returns a trial's point with the swept keys and the variant that were added to the sweep after it began."""
        own = self._values_of_variant(point.get(VARIANT) or point.get(DDP_OF))
        added = {key: value for key, value in self._point_from_base_config().items() if key not in own}
        if "optimizer.lr" in added.keys() - point.keys():  # its default depends on the trial's optimizer
            added["optimizer.lr"] = self.config(point).optimizer.lr_kwargs.get("lr")
        point = {key: list_to_tuple(value) for key, value in (added | point).items()}

        plain = [name for name, values in self.settings.tune.variants.items() if not values]
        if plain and VARIANT not in point and baseline_of(point) in (None, DEFAULT):
            return point | {VARIANT: plain[0], BASELINE: NO_BASELINE}
        return point

    def side_effects(self, points: Iterable[Point]) -> list[str]:
        """Returns what the settings of these points turn off, for one value of each key."""
        by_kind: dict[str, str] = {}
        for point in points:
            for notice in side_effect_notices(self.config(point)):
                by_kind.setdefault(re.sub(r"=\S+", "", notice), notice)
        return [*by_kind.values()]

    def with_masked_secrets(self) -> Sweep:
        """Returns the sweep without its secrets. `config` of this sweep restores them in the points of that one."""
        space = {
            key: each.with_masked_secrets(key) if isinstance(each, Choice) else each for key, each in self.space.items()
        }
        return Sweep(configs.masked_config(self.settings), configs.masked_config(self.base), space)

    def mask_secrets_in_point(self, point: Point) -> Point:
        """Returns the same point of the masked sweep."""
        return point | {
            key: masked for key, real, masked in self._real_and_masked_secrets if key in point and point[key] == real
        }

    def check_no_masked_secrets(self) -> None:
        """Raises ConfigError if a trial would get a mask in place of a secret."""
        choices = {key: each.values for key, each in self.space.items() if isinstance(each, Choice)}
        keys = [
            *configs.keys_with_masked_secrets(self.settings),
            *(f"space.{key}" for key in configs.keys_with_masked_secrets(choices)),
        ]
        if keys:
            raise ConfigError(
                f"this sweep lacks the secrets in {', '.join(keys)}, because they are not saved: give a config that "
                "has them, also with --resume"
            )

    @cached_property
    def _real_and_masked_secrets(self) -> list[tuple[str, Any, Any]]:
        """The key, the real value and the masked one, for each value with a secret that a point may have."""
        found = [
            (key, value, configs.mask_secrets(value, key)) for key, value in self._point_from_base_config().items()
        ]
        for key, each in self.space.items():
            if isinstance(each, Choice):
                found += [(key, *pair) for pair in zip(each.values, each.with_masked_secrets(key).values, strict=True)]
        return [(key, real, list_to_tuple(masked)) for key, real, masked in found if real != masked]

    def baseline_points(self, tried: Sequence[Point] = ()) -> list[Point]:
        """Returns a point for each baseline and condition, with the base config's values of the swept keys.

        Args:
            tried: the points of the variants. DDP tries their values instead, such as their learning rates.
        """
        base = self._point_from_base_config() | ({"seed": self.seeds[0]} if "seed" in self.space and self.seeds else {})
        points: dict[tuple[Condition, str, str], Point] = {}
        for condition, name in itertools.product(self.conditions, self.settings.tune.baselines):
            if name != "ddp":
                points[condition, name, ""] = base | dict(condition) | _BASELINES[name] | {BASELINE: name}
                continue
            for swarm in [each for each in tried if self.condition(each) == condition] or [base | dict(condition)]:
                values = {key: value for key, value in swarm.items() if key != VARIANT}
                point = values | {BASELINE: name, DDP_OF: swarm.get(VARIANT)}
                points.setdefault((condition, name, self.identity(point)), point)
        return [*points.values()]

    def swarm_point_of_ddp(self, point: Mapping[str, Any]) -> Point:
        """Returns the point of the swarm whose peers stand for the ranks of DDP."""
        removed = (BASELINE, DDP_OF) if DDP_OF in point else (BASELINE, *_DDP_KEYS)
        return {key: value for key, value in point.items() if key not in removed} | {VARIANT: point.get(DDP_OF)}

    def default_point(self, condition: Condition = ()) -> Point | None:
        """Returns the config's own values, or None if variants replace them, or see `key_without_default`."""
        if self.settings.tune.variants or self.key_without_default():
            return None
        point = self._point_from_base_config() | dict(condition) | {BASELINE: DEFAULT}
        return point if self._is_valid(point) else None

    def key_without_default(self) -> str | None:
        """Returns a swept entry of `args` that the config lacks, or a key of `swarm` whose own value may not fit."""
        point = self._point_from_base_config()
        for key, each in self.space.items():
            if key not in point or (
                key.startswith("swarm.") and list_to_tuple(point[key]) not in each.values_to_validate()
            ):
                return key
        return None

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds with which the leaders, the default and the baselines run. Empty if nothing is repeated."""
        tune, swept = self.settings.tune, self.space.get("seed")
        if tune.seeds == 1 or tune.scheduler == "pbt":
            return ()
        if swept is None:
            return tuple((self.base.seed + index) % 2**32 for index in range(tune.seeds))
        return swept.values if isinstance(swept, Choice) and self.is_grid(swept) else ()

    def values_at(self, point: Point, keys: Iterable[str]) -> Point:
        """Returns the values of these keys at a point, also of those that it does not set."""
        tree = self.base.model_dump(mode="json")
        point = {**point, **self._values_of_variant(point.get(VARIANT) or point.get(DDP_OF))}
        values = {key: point[key] if key in point else _get_dotted_key(tree, key) for key in keys}
        return {key: value for key, value in values.items() if value is not _UNSET}

    def _point_from_base_config(self) -> Point:
        tree = self.base.model_dump(mode="json")
        tree["optimizer"] |= self.base.optimizer.lr_kwargs  # the effective value, if optimizer.lr is unset
        return {key: value for key in self.space if (value := _get_dotted_key(tree, key)) is not _UNSET}

    def sample_points(self, earlier: Sequence[Point] = ()) -> tuple[list[Point], list[Notice]]:
        """Returns the points to try, baselines first, and notices about skipped points, fixed keys and side effects.

        With searcher=optuna it returns only the baselines, because the other points depend on earlier results.

        Args:
            earlier: the points of a resumed sweep's trials. Their random draws count towards `tune.num_samples`.

        Raises:
            ConfigError: no point of the space is a valid config.
        """
        tune = self.settings.tune
        if tune.searcher == "optuna":
            own = [dict(each.condition) | {VARIANT: each.variant} for each in self.contests if each.variant]
            baselines = self.baseline_points([*map(self.complete_point, filter(self._is_valid, own))])
            return baselines, self._side_effect_notices(self._sample_valid_points(_NUM_OPTUNA_PROBES)[0])
        found, texts = self._sample_valid_points(tune.num_samples, () if tune.scheduler == "pbt" else earlier)
        if tune.scheduler == "pbt":  # trials that begin alike get other values later
            self._require_valid_pbt_population(len(found), num_trials=len(found) + len(tune.baselines))
        else:
            found, skipped = self._without_equal_points(found)
            texts += skipped
        notices = [Notice.create(text, code="sweep_settings") for text in texts] + self._side_effect_notices(found)
        return [*self.baseline_points(found if tune.variants else ()), *map(self.mark_as_non_baseline, found)], notices

    def _side_effect_notices(self, points: Iterable[Point]) -> list[Notice]:
        return [Notice.create(text, code="side_effect") for text in self.side_effects(points)]

    def _without_equal_points(self, points: Sequence[Point]) -> tuple[list[Point], list[str]]:
        """Returns one of each set of points whose trials cannot differ, and a notice if that leaves any out."""
        by_identity: dict[str, list[Point]] = {}
        for point in points:
            by_identity.setdefault(self.identity(point), []).append(point)
        # The point that is closest to the config stays, so that best.yaml changes no key without evidence.
        own = self._point_from_base_config()
        sets = by_identity.values()
        kept = [
            min(equal, key=lambda point: sum(point.get(key, own[key]) != own[key] for key in own)) for equal in sets
        ]
        if len(kept) == len(points):
            return kept, []

        reasons: dict[str, str] = {}
        variants_that_run = {point.get(VARIANT) for point in kept}
        for chosen, equal in zip(kept, sets, strict=True):
            alike = [point for point in equal if point.get(VARIANT) == chosen.get(VARIANT)]
            varied = {key for point in alike for key in point if point[key] != chosen[key]} - reasons.keys()
            if varied:
                reasons |= explain_equal_configs([*map(self.config, alike)], sorted(varied))
            for name in {point.get(VARIANT) for point in equal} - {chosen.get(VARIANT)}:
                which = "a setting of the variant" if name in variants_that_run else "the variant"
                reasons[f"{VARIANT} {name}"] = f"{which} {name} trains as {chosen[VARIANT]} does, and has that name"
        skipped = f"space: skipping {format_count(len(points) - len(kept), 'point')} that would repeat another trial"
        return kept, ["; ".join([skipped, *reasons.values()])]

    def configs_to_validate(self, points: Sequence[Point]) -> list[Config]:
        """Returns the configs to check before the sweep starts.

        With searcher=optuna they include some that it may suggest: random points, and each value of each key alone.

        Raises:
            ConfigError: no point of the space is a valid config.
        """
        found = list(points)
        if self.settings.tune.searcher == "optuna":
            found += self._sample_valid_points(_NUM_OPTUNA_PROBES)[0]
            found += [
                {key: value} for key, distribution in self.space.items() for value in distribution.values_to_validate()
            ]
        configs = []
        for point in found:
            with contextlib.suppress(ConfigError):  # a value may be valid only together with others
                configs.append(self.config(point))
        return configs

    def _sample_valid_points(self, num: int, earlier: Sequence[Point] = ()) -> tuple[list[Point], list[str]]:
        """Returns the valid points of up to `num` distinct draws, and the notices described in `sample_points`."""
        found: dict[str, Point] = {}
        errors: list[tuple[Contest, str]] = []
        seen: set[str] = set()
        num_useful = num_failed = 0
        for draw in self._generate_random_draws(earlier):
            is_useful = False
            identity = json.dumps(draw, default=str)
            for point in self._combine_with_grid(draw) if identity not in seen else ():
                try:
                    self.config(point)
                except ConfigError as error:
                    errors.append((self.contest(point), str(error)))
                else:
                    found[json.dumps(point, default=str)] = point  # points are equal if their variant sets the key
                    is_useful = True
            seen.add(identity)
            num_useful += is_useful
            num_failed = 0 if is_useful else num_failed + 1
            if num_useful == num or num_failed == _MAX_FAILED_DRAWS or len(errors) > spaces.MAX_POINTS:
                break

        points = [*found.values()]
        self._require_valid_point_in_each_contest(points, errors)
        skipped = [f"space: skipping {format_count(len(errors), 'invalid point')}: {errors[0][1]}"] if errors else []
        return points, [*skipped, *self._notices_for_untried_values(points)]

    def _require_valid_point_in_each_contest(self, valid: Sequence[Point], errors: list[tuple[Contest, str]]) -> None:
        contests = {*map(self.contest, valid)}
        for contest, error in errors:
            if contest not in contests and contest.variant is not None:
                raise ConfigError(f"tune.variants.{contest.variant}: {error}")
            if contest not in contests:
                where = " under one condition" if valid else ""
                raise ConfigError(f"space: none of its points{where} is a valid config: {error}")

    def _notices_for_untried_values(self, found: Sequence[Point]) -> list[str]:
        """Returns a notice for each swept key with a value that no draw has, or that every variant replaces."""
        notices = []
        for key, each in self.space.items():
            tried = [point[key] for point in found if key in point]
            if not tried:
                notices.append(f"space.{key} is not swept, because every variant sets it")
            elif isinstance(each, Choice) and not self.is_grid(each):
                untried = [value for value in each.values if value not in tried]
                if untried and self._is_valid(found[0] | {key: untried[0]}):
                    value = self.mask_secrets_in_point({key: untried[0]})[key]
                    notices.append(f"space.{key}: no trial has {value}; raise tune.num_samples")
        return notices

    def _is_valid(self, point: Point) -> bool:
        try:
            self.config(point)
        except ConfigError:
            return False
        return True

    def _generate_random_draws(self, earlier: Sequence[Point]) -> Iterator[Point]:
        """Yields the draws of earlier trials, and then new ones forever. Without random keys, yields an empty draw."""
        sampled = {key: each for key, each in self.space.items() if isinstance(each, Range) or not self.is_grid(each)}
        for point in earlier if sampled else ():
            if not is_spared(point) and all(
                key in point and each.contains(point[key]) for key, each in sampled.items()
            ):
                yield {key: point[key] for key in sampled}

        rng = random.Random(self.base.seed)
        num = self.settings.tune.num_samples
        while sampled:
            spread = {key: distribution.sample_stratified(num, rng) for key, distribution in sampled.items()}
            yield from ({key: values[draw] for key, values in spread.items()} for draw in range(num))
        yield {}

    def _combine_with_grid(self, draw: Point) -> Iterator[Point]:
        """Yields the draw with each combination of the grid's keys, and each variant."""
        choices = [[draw[key]] if key in draw else each.values_to_validate() for key, each in self.space.items()]
        for *values, variant in itertools.product(*choices, self.variants):
            own = self._values_of_variant(variant)
            point = {key: value for key, value in zip(self.space, values, strict=True) if key not in own}
            yield point if variant is None else {VARIANT: variant} | point

    def is_grid(self, choice: Choice) -> bool:
        """Returns whether every value of `choice` is tried, instead of a random one."""
        return choice.each or self.settings.tune.searcher == "grid"

    def _require_valid_pbt_population(self, num: int, *, num_trials: int) -> None:
        """Raises ConfigError unless the population has at least two trials and all may run from the start."""
        limit = self.settings.tune.max_concurrent
        if num < 2:
            raise ConfigError(
                f"tune.scheduler=pbt has a population of {num}, but needs at least 2; raise tune.num_samples"
            )
        if limit is not None and limit < num_trials:
            raise ConfigError(
                f"tune.max_concurrent={limit} is below the {num_trials} trials of tune.scheduler=pbt, which compares "
                "all of them while they train: omit it; trials take turns if the cluster cannot hold all at once"
            )

    def distinct_swarm_configs(self, points: Sequence[Point]) -> list[SwarmConfig]:
        """Returns every distinct swarm that a trial may need."""
        possible = [self.config(point).swarm for point in points]
        if self.settings.tune.searcher == "optuna":
            sizes = {key: d.values_to_validate() for key, d in self.space.items() if key.startswith("swarm.")}
            for *values, variant in itertools.product(*sizes.values(), self.variants):
                with contextlib.suppress(ConfigError):  # such a suggestion of Optuna is skipped too
                    possible.append(self.config(dict(zip(sizes, values, strict=True)) | {VARIANT: variant}).swarm)
        return list({swarm.model_dump_json(): swarm for swarm in possible}.values())

    def dump(self) -> str:
        """Returns the sweep as YAML, from which `load` restores it, but with its secrets masked."""
        masked = self.with_masked_secrets()
        space = {key: distribution.to_dict() for key, distribution in masked.space.items()}
        return configs.write_yaml({**with_absolute_paths(masked.settings).model_dump(mode="json"), "space": space})

    def with_earlier_defaults_of(self, saved: Sweep) -> Sweep:
        """Returns the sweep with the defaults of earlier versions, for the unset keys in which `saved` has them."""
        gossip = self.base.gossip
        kept = {
            key: value
            for key, value in ({"compression": "none"} | earlier_gossip_values({})).items()
            if key not in gossip.model_fields_set and getattr(saved.base.gossip, key) == value
        }
        update: dict[str, Any] = {"gossip": gossip.model_copy(update=kept), "module_path": saved.base.module_path}
        earlier = earlier_shard_values(())
        if saved.base.data.find_splits_by == "name":
            earlier |= earlier_folder_values(has_model_factory=True)
        unset = earlier.keys() - self.base.data.model_fields_set
        update["data"] = self.base.data.model_copy(update={key: getattr(saved.base.data, key) for key in unset})

        tune = self.settings.tune
        if "seeds" not in tune.model_fields_set:
            tune = tune.model_copy(update={"seeds": saved.settings.tune.seeds})
        settings = self.settings.model_copy(update=update | {"tune": tune})
        return Sweep(settings, self.base.model_copy(update=update), self.space)

    def mark_as_non_baseline(self, point: Point) -> Point:
        return point | ({BASELINE: NO_BASELINE} if self.settings.tune.baselines else {})


def _single_peer_with_steps_of_ddp(swarm: Config) -> Config:
    """Returns the config with which one peer accumulates the batches of all."""
    accumulate = swarm.train.accumulate * swarm.swarm.num_peers
    values = {"swarm.num_peers": 1, "swarm.min_peers": None, "train.accumulate": accumulate, "engine": "gossip"}
    return configs.replace_values(swarm, values | {"gossip": {}, "faults": {}, "emulate": {}})


def load(path: Path | None, overrides: Sequence[str]) -> Sweep:
    """Reads a sweep's YAML file and applies dotted overrides. An overridden key is not swept.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    return load_tree(configs.load_unvalidated_tree(path), overrides)


def load_tree(tree: Tree, overrides: Sequence[str], *, auto_scheduler: str | None = None) -> Sweep:
    """Does the same for nested dicts.

    Args:
        auto_scheduler: what tune.scheduler=auto has meant when the sweep began, if it is resumed.
    """
    sweep = _parse_sweep(_apply_overrides_to_sweep(tree, overrides))
    pinned = {override.partition("=")[0] for override in overrides}
    pinned |= {f"{section}.{other}" for section, one, other in EXCLUSIVE_KEYS if f"{section}.{one}" in pinned} - {
        key for key in sweep.space if any(_overrides_search_space(override, key) for override in overrides)
    }
    sweep = replace(sweep, space={key: sweep.space[key] for key in sweep.space if key not in pinned})
    _check_sweep(sweep)
    if sweep.settings.tune.scheduler == "auto":
        sweep = _with_scheduler(sweep, auto_scheduler or _choose_scheduler(sweep))
    _check_baselines(sweep)
    return sweep


def _apply_overrides_to_sweep(tree: Tree, overrides: Sequence[str]) -> Tree:
    """An override of a swept key replaces its distribution, whether the file has the key dotted or nested."""
    in_file, given = tree.get("space"), apply_overrides({}, overrides).get("space")
    if not (isinstance(in_file, dict) and isinstance(given, dict) and given) or "space={}" in overrides:
        return apply_overrides(tree, overrides)

    space = dict(spaces.flatten(in_file)) | dict(spaces.flatten(given))
    return apply_overrides(tree | {"space": None}, overrides) | {"space": space}


def _overrides_search_space(override: str, key: str) -> bool:
    """Returns whether the override adds `key` to the space, as `space.gossip.steps.choice=[5, 10]` does."""
    name = override.partition("=")[0]
    return (name.startswith("space") and f"space.{key}.".startswith(f"{name}.")) or name.startswith(f"space.{key}.")


def _choose_scheduler(sweep: Sweep) -> str:
    """Returns what tune.scheduler=auto means."""
    tune = sweep.settings.tune
    if "seed" in sweep.space or tune.objectives[0] in TARGET_OBJECTIVES:
        return "none"

    num = tune.num_samples
    if tune.searcher != "optuna":
        num = len(sweep._sample_valid_points(tune.num_samples)[0]) // len(sweep.contests)
    with contextlib.suppress(ConfigError):  # the run is too short, or is a user's loop
        if num >= _MIN_TRIALS_FACTOR * tune.reduction:
            _check_sweep(_with_scheduler(sweep, "asha"))
            return "asha"
    return "none"


def _with_scheduler(sweep: Sweep, name: str) -> Sweep:
    unused = {"grace_steps", "reduction"} if name == "none" else set()
    tune = sweep.settings.tune.model_dump(exclude_unset=True, exclude=unused) | {"scheduler": name}
    tree = sweep.settings.model_dump(mode="json") | {"tune": tune}
    return replace(sweep, settings=configs.parse_with_schema(SweepConfig, tree))


def _parse_sweep(tree: Any) -> Sweep:
    space_tree = tree.pop("space", {})
    settings = configs.parse_with_schema(SweepConfig, tree)
    base = configs.parse({key: value for key, value in tree.items() if key != "tune"})
    space = spaces.parse({} if space_tree is None else space_tree, base)
    return Sweep(settings, base, space)


def load_saved_sweep(place: str | None) -> Sweep:
    """Loads the sweep that was started in this folder or at this URI. Raises ConfigError if there is none."""
    return _parse_sweep(read_saved_tree(place))


def read_saved_tree(place: str | None) -> Tree:
    """Returns the config of that sweep as nested dicts, with the defaults of the version that has stored it."""
    if place is None:
        raise ConfigError("--resume needs --run-dir: name the folder of the sweep to resume")
    try:
        if storage.is_uri(place):
            storage.check_uri(place)
        content = storage.read(place, SWEEP_FILE)
    except OSError:
        raise ConfigError(f"--resume: --run-dir {place} holds no sweep ({SWEEP_FILE}); omit --resume") from None
    tree = configs.parse_config_text(content, called=f"{place}/{SWEEP_FILE}")
    if isinstance(tree.get("gossip"), dict):
        tree["gossip"] |= earlier_gossip_values(tree["gossip"])
    data = tree.get("data")
    if isinstance(data, dict):
        data |= earlier_shard_values(data)
    if isinstance(data, dict) and find_source(data.get("name")).is_image_folder and "find_splits_by" not in data:
        tree["data"] = earlier_folder_values(has_model_factory=bool((tree.get("model") or {}).get("factory"))) | data
    if isinstance(tree.get("tune"), dict):
        tree["tune"] = WITHOUT_REPEATS | tree["tune"]
    return tree


def holds_sweep(place: str) -> bool | None:
    """Returns whether a sweep was started in `place`, or None if that cannot be read. Raises ConfigError."""
    if storage.is_uri(place):
        storage.check_uri(place)
    try:
        storage.read(place, SWEEP_FILE)
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError:
        return None
    return True


def baseline_of(point: Mapping[str, Any]) -> str | None:
    name = point.get(BASELINE, NO_BASELINE)
    return None if name == NO_BASELINE else str(name)


def is_spared(point: Mapping[str, Any]) -> bool:
    """Returns whether the trial of a point must run to its end, and takes no part in a scheduler's comparisons."""
    return bool(baseline_of(point) or point.get(REPEAT))


def _get_dotted_key(tree: Mapping[str, Any], key: str) -> Any:
    value: Any = tree
    for part in key.split("."):
        value = value.get(part, _UNSET)
        if value is _UNSET:
            break  # an argument of the user's model or data, which has its own default
    return value
