"""The points that a sweep may try, and the config of each."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import math
import random
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from ray_gossip.config.loading import EXCLUSIVE_KEYS, replace_values
from ray_gossip.config.masking import mask_secrets
from ray_gossip.config.schema import Config
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.config.unused_settings import side_effect_notices, skipped_settings
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import space as spaces
from ray_gossip.tuning.baselines import (
    BASELINE,
    BASELINES,
    DEFAULT,
    NO_BASELINE,
    NO_CONFIG_KEYS,
    REPEAT,
    VARIANT,
    Point,
    baseline_of,
    find_baseline,
    variant_of,
)
from ray_gossip.tuning.conditions import LINK_KEYS, RATE_KEY, Condition, is_condition_key
from ray_gossip.tuning.equivalence import effective_config_json
from ray_gossip.tuning.settings import SweepConfig
from ray_gossip.tuning.space import Choice, Distribution, Space, list_to_tuple

_UNSET = object()
_MAX_PROBES = 64  # combinations of the other keys, with which a key must have no effect to count as idle


class Contest(NamedTuple):
    """Names the trials that a scheduler or a searcher compares with each other."""

    condition: Condition
    variant: str | None


def is_spared(point: Mapping[str, Any]) -> bool:
    """Returns whether the trial of a point must run to its end, and takes no part in a scheduler's comparisons."""
    return bool(baseline_of(point) or point.get(REPEAT))


@dataclass(frozen=True)
class SearchSpace:
    """All points that a sweep may try, and the config of each.

    Attributes:
        settings: the whole config, including its `tune` section.
        base: the config without `tune`, as `train` would run it.
    """

    settings: SweepConfig
    base: Config
    space: Space

    def config(self, point: Mapping[str, Any]) -> Config:
        """Returns the config at a point, which may be masked. Raises ConfigError if its values are invalid together."""
        return find_baseline(point).config(self.swarm_config(point), point)

    def swarm_config(self, point: Mapping[str, Any]) -> Config:
        """Does the same, but for DDP and one peer it returns the swarm with which they are compared."""
        values = {key: value for key, value in point.items() if key not in NO_CONFIG_KEYS}
        for key, real, masked in self._real_and_masked_secrets:
            if key in point and list_to_tuple(point[key]) == masked:
                values[key] = real
        values |= self.values_of_variant(variant_of(point))

        config = replace_values(self.base, find_baseline(point).swarm_values(values, point))
        config.gossip.check_groups_fit(config.swarm.num_peers)
        return config

    def identity(self, point: Mapping[str, Any]) -> str:
        """Returns a text that is equal for points whose trials cannot differ."""
        key = json.dumps(point, default=str)
        if key not in self._identities:
            text = effective_config_json(self.config(point))
            if find_baseline(point).is_calculated:
                text += f" for {self.swarm_config(point).swarm.num_peers} ranks"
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

    def values_of_variant(self, variant: str | None) -> Mapping[str, Any]:
        """Returns its fixed keys, with None for those that they replace, as `train.steps` replaces `train.epochs`."""
        own = {} if variant is None else self.settings.tune.variants[variant]
        replaced = [f"{section}.{other}" for section, key, other in EXCLUSIVE_KEYS if own.get(f"{section}.{key}")]
        return dict.fromkeys(replaced) | {key: value for key, value in own.items() if not spaces.is_distribution(value)}

    @cached_property
    def own_spaces(self) -> dict[str | None, Space]:
        """The keys that only one variant sweeps, by its name. Raises ConfigError."""
        found: dict[str | None, Space] = {None: {}}
        for name, values in self.settings.tune.variants.items():
            tree = {key: value for key, value in values.items() if spaces.is_distribution(value)}
            found[name] = spaces.parse(tree, self.base, section=f"tune.variants.{name}")
        return found

    def space_of(self, variant: str | None) -> Space:
        """Returns all keys that a variant sweeps."""
        fixed = self.values_of_variant(variant)
        return {key: each for key, each in {**self.space, **self.own_spaces[variant]}.items() if key not in fixed}

    def choices_of(self, variant: str | None) -> Space:
        """Returns those that a searcher chooses: neither the conditions nor a grid of seeds."""
        choices = {key: each for key, each in self.space_of(variant).items() if not is_condition_key(key)}
        if self.seed_grid:
            del choices["seed"]
        return choices

    def idle_values(self, variant: str | None) -> Point:
        """Returns the drawn keys that have no effect anywhere in a variant's space, with the value that trials get.

        A grid needs none, because its equal points run once.
        """
        if variant not in self._idle_values:
            own, space = self.point_from_base_config(variant), self.choices_of(variant)
            self._idle_values[variant] = {
                key: own[key] if key in own and each.contains(own[key]) else each.values_to_validate()[0]
                for key, each in space.items()
                if self._is_drawn(each) and self.equal_points(variant, key)
            }
        return self._idle_values[variant]

    def _is_drawn(self, distribution: Distribution) -> bool:
        is_grid = isinstance(distribution, Choice) and self.is_grid(distribution)
        return not is_grid or self.settings.tune.searcher == "optuna"

    @cached_property
    def _idle_values(self) -> dict[str | None, Point]:
        return {}

    def equal_points(self, variant: str | None, key: str) -> list[Point]:
        """Returns points that differ only in an idle key, or none if that key has an effect somewhere."""
        values = {name: each.values_to_validate() for name, each in self.space_of(variant).items()}
        others = {name: each for name, each in values.items() if name != key}
        combinations: Iterable[Sequence[Any]] = itertools.product(*others.values())
        if math.prod(map(len, others.values())) > _MAX_PROBES:
            rng = random.Random(0)
            combinations = ([*map(rng.choice, others.values())] for _ in range(_MAX_PROBES))

        found: list[Point] = []
        for combination in combinations:
            point = dict(zip(others, combination, strict=True)) | ({VARIANT: variant} if variant else {})
            points: list[Point] = []
            for each in filter(self.is_valid, (point | {key: value} for value in values[key])):
                points.append(each)
                if self.identity(each) != self.identity(points[0]):
                    return []
            found = max(found, points, key=len)
        return found if len(found) > 1 else []

    @property
    def swept_keys(self) -> list[str]:
        """The keys that any variant sweeps."""
        return [*dict.fromkeys(itertools.chain(self.space, *self.own_spaces.values()))]

    @property
    def conditions(self) -> list[Condition]:
        """All combinations of the swept values of `emulate`, in the order of the config."""
        swept = {key: each.values_to_validate() for key, each in self.space.items() if is_condition_key(key)}
        return [tuple(zip(swept, values, strict=True)) for values in itertools.product(*swept.values())]

    @property
    def rates(self) -> Sequence[Any]:
        """The swept values of `emulate.mbit_per_s`."""
        return self.space[RATE_KEY].values_to_validate() if RATE_KEY in self.space else ()

    @property
    def fixed_condition(self) -> Condition:
        """The keys of `emulate` that are set and not swept."""
        own = {f"emulate.{name}": value for name, value in self.base.emulate}
        return tuple((key, value) for key, value in own.items() if value is not None and key not in self.space)

    def condition(self, point: Mapping[str, Any]) -> Condition:
        own = {f"emulate.{name}": value for name, value in self.base.emulate}
        return tuple((key, list_to_tuple(point.get(key, own[key]))) for key in self.space if is_condition_key(key))

    def conditions_of(self, point: Point) -> tuple[Condition, ...]:
        """Returns the conditions under which the trial of a point counts."""
        if find_baseline(point).needs_link(point):
            return (self.condition(point),)
        valid = [each for each in self.conditions if self.is_valid(point | dict(each))]
        return tuple(each for each in valid if self.identity(point | dict(each)) == self.identity(point))

    @property
    def contests(self) -> list[Contest]:
        return [Contest(condition, variant) for condition in self.conditions for variant in self.variants]

    def contest(self, point: Mapping[str, Any]) -> Contest:
        return Contest(self.condition(point), point.get(VARIANT))

    def complete_point(self, point: Point) -> Point:
        """Returns a trial's point with the swept keys and the variant that were added to the sweep after it began."""
        added = self.point_from_base_config(variant_of(point))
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

    def mask_secrets_in_point(self, point: Point) -> Point:
        """Returns the same point of the masked sweep."""
        return point | {
            key: masked for key, real, masked in self._real_and_masked_secrets if key in point and point[key] == real
        }

    @cached_property
    def _real_and_masked_secrets(self) -> list[tuple[str, Any, Any]]:
        """The key, the real value and the masked one, for each value with a secret that a point may have."""
        found = [(key, value, mask_secrets(value, key)) for key, value in self.point_from_base_config().items()]
        for key, each in self.space.items():
            if isinstance(each, Choice):
                found += [(key, *pair) for pair in zip(each.values, each.with_masked_secrets(key).values, strict=True)]
        return [(key, real, list_to_tuple(masked)) for key, real, masked in found if real != masked]

    def baseline_points(self, tried: Sequence[Point] = ()) -> list[Point]:
        """Returns a point for each baseline and condition, with the base config's values of the swept keys.

        Args:
            tried: the points of the search. DDP and one peer may try their values instead, such as learning rates.
        """
        base = self.point_from_base_config() | self.first_seed
        points: dict[Hashable, Point] = {}
        for condition, name in itertools.product(self.conditions, self.settings.tune.baselines):
            baseline = BASELINES[name]
            swarms = [each for each in tried if self.condition(each) == condition]
            for swarm in swarms if swarms and baseline.tries_swept_values(self.settings) else [base | dict(condition)]:
                point = baseline.point_for(swarm, self.settings) | {BASELINE: name}
                try:
                    points.setdefault(self.trial_key(point), point)
                except ConfigError as error:
                    raise ConfigError(f"tune.baselines={name}: {error}") from None
        return [*points.values()]

    def trial_key(self, point: Point) -> Hashable:
        """Returns a key that is equal for points that one trial serves."""
        name = baseline_of(point)
        condition = self.condition(point) if find_baseline(point).needs_link(point) else None
        return condition, self.identity(point), name if name in self.settings.tune.baselines else None

    def default_point(self, condition: Condition = ()) -> Point | None:
        """Returns the config's own values, or None if variants replace them, or see `key_without_default`."""
        if self.settings.tune.variants or self.key_without_default():
            return None
        point = self.point_from_base_config() | dict(condition) | {BASELINE: DEFAULT}
        return point if self.is_valid(point) else None

    def key_without_default(self) -> str | None:
        """Returns a swept entry of `args` that the config lacks, or a key of `swarm` whose own value may not fit."""
        point = self.point_from_base_config()
        for key, each in self.space.items():
            if key not in point or (
                key.startswith("swarm.") and list_to_tuple(point[key]) not in each.values_to_validate()
            ):
                return key
        return None

    @property
    def seed_grid(self) -> tuple[int, ...]:
        """The seeds that every setting gets. Empty unless the space has a grid of them."""
        swept = self.space.get("seed")
        return swept.values if isinstance(swept, Choice) and self.is_grid(swept) else ()

    @property
    def first_seed(self) -> Point:
        """What a point that is not drawn from the space needs to have a seed of `seed_grid`."""
        return {"seed": self.seed_grid[0]} if self.seed_grid else {}

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds with which the leaders, the default and the baselines run. Empty if nothing is repeated."""
        tune = self.settings.tune
        if "seed" in self.space:
            return self.seed_grid
        if tune.seeds == 1 or tune.scheduler == "pbt":
            return ()
        return tuple((self.base.seed + index) % 2**32 for index in range(tune.seeds))

    def values_at(self, point: Point, keys: Iterable[str]) -> Point:
        """Returns the values of these keys at a point, also of those that it does not set."""
        tree = self.base.model_dump(mode="json")
        point = {**point, **self.values_of_variant(variant_of(point))}
        values = {key: point[key] if key in point else _get_dotted_key(tree, key) for key in keys}
        return {key: value for key, value in values.items() if value is not _UNSET}

    def effective_values_at(self, point: Point, keys: Iterable[str]) -> Point:
        """Does the same without the keys that have no effect there, as `gossip.outer_lr` has none on Local SGD."""
        return {key: value for key, value in self.values_at(point, keys).items() if not self._is_unused(key, point)}

    def _is_unused(self, key: str, point: Point) -> bool:
        baseline = find_baseline(point)
        if is_condition_key(key):
            return key in LINK_KEYS and not baseline.needs_link(point)
        if not baseline.is_swarm and key.startswith(("gossip.", "faults.", "engine")):
            return True

        asked = key, json.dumps(point, default=str)
        if asked not in self._skipped:
            self._skipped[asked] = self._is_skipped(key, point)
        return self._skipped[asked]

    @cached_property
    def _skipped(self) -> dict[tuple[str, str], bool]:
        """A cache: every ranking names every setting, and each answer takes several configs."""
        return {}

    def _is_skipped(self, key: str, point: Point) -> bool:
        # A key counts as skipped only while it differs from its default.
        swept = [each[key] for each in (self.space, *self.own_spaces.values()) if key in each]
        points = [point, *(point | {key: value} for each in swept[:1] for value in each.values_to_validate()[:2])]
        skipped = (each for other in filter(self.is_valid, points) for each in skipped_settings(self.config(other)))
        return any(key in each.keys for each in skipped)

    def point_from_base_config(self, variant: str | None = None) -> Point:
        tree = self.base.model_dump(mode="json")
        tree["optimizer"] |= self.base.optimizer.lr_kwargs  # the effective value, if optimizer.lr is unset
        if not self.base.gossip.averages_gradients:
            tree["gossip"]["min_group_size"] = self.base.gossip.resolved_min_group_size
        return {key: value for key in self.space_of(variant) if (value := _get_dotted_key(tree, key)) is not _UNSET}

    def is_valid(self, point: Point) -> bool:
        try:
            self.identity(point)
        except ConfigError:
            return False
        return True

    def is_grid(self, choice: Choice) -> bool:
        """Returns whether every value of `choice` is tried, instead of a random one."""
        return choice.each or self.settings.tune.searcher == "grid"

    def distinct_swarm_configs(self, points: Sequence[Point]) -> list[SwarmConfig]:
        """Returns every distinct swarm that a trial may need."""
        possible = [self.config(point).swarm for point in points]
        for variant in self.variants if self.settings.tune.searcher == "optuna" else ():
            space = self.space_of(variant)
            sizes = {key: each.values_to_validate() for key, each in space.items() if key.startswith("swarm.")}
            for values in itertools.product(*sizes.values()):
                with contextlib.suppress(ConfigError):  # such a suggestion of Optuna is skipped too
                    possible.append(self.config(dict(zip(sizes, values, strict=True)) | {VARIANT: variant}).swarm)
        return list({swarm.model_dump_json(): swarm for swarm in possible}.values())

    def mark_as_non_baseline(self, point: Point) -> Point:
        return point | ({BASELINE: NO_BASELINE} if self.settings.tune.baselines else {})


def _get_dotted_key(tree: Mapping[str, Any], key: str) -> Any:
    value: Any = tree
    for part in key.split("."):
        value = value.get(part, _UNSET)
        if value is _UNSET:
            break  # an argument of the user's model or data, which has its own default
    return value
