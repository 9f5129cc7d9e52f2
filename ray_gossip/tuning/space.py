"""The `space:` section: the values that each key may take. Imports nothing heavy.

space:
  gossip.group_size: {choice: [2, 4, 8]}        # one of these
  gossip.schedule: {grid: [grid, random]}       # all of these, with each draw of the other keys
  gossip.alpha: {uniform: [0.5, 1.0]}
  optimizer.lr: {loguniform: [0.01, 0.2]}       # its logarithm is uniform
  gossip.steps: {randint: [5, 50]}              # both ends included
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.config.loading import EXCLUSIVE_KEYS, check_key, check_value
from ray_gossip.config.masking import keys_with_masked_secrets, mask_secrets
from ray_gossip.config.schema import Config
from ray_gossip.errors import MASK, ConfigError
from ray_gossip.text import did_you_mean_suffix
from ray_gossip.tuning.conditions import is_condition_key

Space = Mapping[str, "Distribution"]


@dataclass(frozen=True)
class Choice:
    """A finite set of values."""

    values: tuple[Any, ...]
    each: bool = False  # True for `grid`, which tries all values instead of a random one
    per_link: tuple[Any, ...] = ()  # the only value that is tried at each rate of the space, in their order

    def sample_stratified(self, num: int, rng: random.Random) -> list[Any]:
        """Returns `num` draws, in which every value appears once before any repeats."""
        drawn: list[Any] = []
        while len(drawn) < num:
            drawn += rng.sample(self.values, len(self.values))
        return drawn[:num]

    def clamp(self, value: Any) -> Any:
        return value

    def contains(self, value: Any) -> bool:
        return value in self.values

    def with_masked_secrets(self, key: str) -> Choice:
        """Returns the values with their secrets masked. Each mask has its value's number, so that they still differ."""
        values = []
        for number, value in enumerate(self.values, start=1):
            safe = mask_secrets(value, key)
            if safe != value or keys_with_masked_secrets({key: value}):
                safe = list_to_tuple(json.loads(json.dumps(safe).replace(MASK, f"{MASK}{number}")))
            values.append(safe)
        return replace(self, values=tuple(values))

    def values_to_validate(self) -> Sequence[Any]:
        """Returns the values to validate before the sweep starts."""
        return self.values

    def to_dict(self) -> dict[str, Any]:
        """Returns the distribution as it is written in YAML."""
        return {"grid" if self.each else "choice": [list(v) if isinstance(v, tuple) else v for v in self.values]}


@dataclass(frozen=True)
class Range:
    """The numbers from low to high. For integers, both ends are included."""

    kind: Literal["uniform", "loguniform", "randint"]
    low: float
    high: float

    def sample_stratified(self, num: int, rng: random.Random) -> list[float]:
        """Returns one draw from each of `num` equal parts of the range, in random order (Latin hypercube)."""
        return [self._quantile((part + rng.random()) / num) for part in rng.sample(range(num), num)]

    def _quantile(self, fraction: float) -> float:
        """Returns the quantile for a fraction in [0, 1)."""
        match self.kind:
            case "uniform":
                value = self.low + fraction * (self.high - self.low)
            case "loguniform":
                value = math.exp(math.log(self.low) + fraction * (math.log(self.high) - math.log(self.low)))
            case "randint":
                return int(self.low) + int(fraction * (int(self.high) - int(self.low) + 1))
        return self.clamp(value)

    def clamp(self, value: float) -> float:
        """Clamps a value to the range."""
        return min(max(value, self.low), self.high)

    def contains(self, value: Any) -> bool:
        return isinstance(value, int if self.kind == "randint" else (int, float)) and self.low <= value <= self.high

    def values_to_validate(self) -> Sequence[float]:
        """Returns the values to validate before the sweep starts."""
        return (self.low, self.high)

    def to_dict(self) -> dict[str, Any]:
        """Returns the distribution as it is written in YAML."""
        return {self.kind: [self.low, self.high]}


MAX_POINTS = 2000  # per sweep: each point is a swarm, which takes seconds to start
_MAX_BOUND = 1e15  # floats represent integers exactly up to here

Distribution = Choice | Range
_SHARED_KINDS = ("choice", "grid", "uniform", "loguniform", "randint")
_KINDS = (*_SHARED_KINDS, "per_link")


def parse(tree: Any, base: Config, *, section: str = "space") -> dict[str, Distribution]:
    """Returns the distribution of each dotted key.

    Checks that every choice and both ends of every range are valid in the config `base`.

    Args:
        section: where the config has this tree, for messages.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    if not isinstance(tree, Mapping):
        raise ConfigError(f"space={tree!r} must hold keys such as gossip.group_size: {{choice: [2, 4]}}")
    try:
        return _parse_leaves(flatten(tree), base)
    except ConfigError as error:
        raise ConfigError(section + str(error).removeprefix("space")) from None


def _parse_leaves(leaves: list[tuple[str, Any]], base: Config) -> dict[str, Distribution]:
    space = {key: _parse_distribution(key, leaf) for key, leaf in leaves}
    _check_swept_keys([key for key, _ in leaves])
    for key, distribution in space.items():
        _check_distribution_values(key, distribution, base)
    return space | {key: _to_conditions(key, each) for key, each in space.items() if is_condition_key(key)}


def is_distribution(value: Any) -> bool:
    """Returns whether a value in YAML is meant as one."""
    return isinstance(value, Mapping) and bool(value) and value.keys() <= {*_KINDS}


def _to_conditions(key: str, distribution: Distribution) -> Choice:
    """Returns the values as a run reads them, because a sweep calculates with them: "100" is a number."""
    name = key.removeprefix("emulate.")
    values = [EmulateConfig.model_validate({name: each}).values(name) for each in distribution.values_to_validate()]
    values = [tuple(int(number) if float(number).is_integer() else number for number in each) for each in values]

    conditions = [each if len({*each}) > 1 else next(iter(each), None) for each in values]
    if len({*conditions}) < len(conditions):
        raise ConfigError(f"space.{key} lists the same condition twice; remove one")
    return Choice(tuple(conditions), each=True)


def flatten(tree: Mapping[str, Any], prefix: str = "") -> list[tuple[str, Any]]:
    """Returns the dotted key and the value of each leaf. Keys may be dotted, nested, or both."""
    leaves: list[tuple[str, Any]] = []
    for name, value in tree.items():
        key = f"{prefix}{name}"
        if isinstance(value, Mapping) and value and not set(value) & set(_KINDS):
            leaves += flatten(value, f"{key}.")
        else:
            leaves.append((key, value))
    return leaves


def _parse_distribution(key: str, leaf: Any) -> Distribution:
    if not isinstance(leaf, Mapping):
        choices = leaf if isinstance(leaf, list) else [leaf]
        kind = key.rpartition(".")[2]
        hint = did_you_mean_suffix(kind, _KINDS) if kind not in _KINDS else ""
        fix = hint or f"; write {{choice: {choices}}}, or {', '.join(_SHARED_KINDS[1:])}"
        raise ConfigError(f"space.{key}={leaf!r} is not a distribution{fix}")
    if len(leaf) != 1:
        raise ConfigError(f"space.{key} has {len(leaf)} distributions ({', '.join(map(str, leaf))}); keep one of them")
    ((kind, values),) = leaf.items()
    if kind not in _KINDS:
        raise ConfigError(f"space.{key}: {kind} is not a distribution; use one of {', '.join(_KINDS)}")
    if not isinstance(values, list):
        raise ConfigError(f"space.{key}: {kind} needs a list, not {values!r}; write {{{kind}: [...]}}")
    if kind in ("choice", "grid", "per_link"):
        if not values:
            raise ConfigError(f"space.{key}: {kind} is empty; give it at least one value")
        if len(values) > MAX_POINTS:
            raise ConfigError(f"space.{key}: {kind} has {len(values)} values, above {MAX_POINTS}; use a range")
        if kind == "per_link":
            by_link = tuple(map(list_to_tuple, values))
            distinct = tuple(value for at, value in enumerate(by_link) if by_link.index(value) == at)
            return Choice(distinct, each=True, per_link=by_link)
        twice = next((value for value in values if values.count(value) > 1), None)
        if twice is not None:
            raise ConfigError(f"space.{key}: {kind} lists {twice!r} twice; remove one")
        return Choice(tuple(list_to_tuple(value) for value in values), each=kind == "grid")
    if is_condition_key(key):
        raise ConfigError(f"space.{key} is a condition, under which all settings are compared; write {{grid: [...]}}")
    return _parse_range(key, kind, values)


def _parse_range(key: str, kind: Literal["uniform", "loguniform", "randint"], values: list[Any]) -> Range:
    number = int if kind == "randint" else (int, float)
    if len(values) != 2 or not all(isinstance(v, number) and not isinstance(v, bool) for v in values):
        what = "whole numbers" if kind == "randint" else "numbers"
        raise ConfigError(f"space.{key}: {kind} needs two {what}, not {values}; write {{{kind}: [low, high]}}")
    low, high = values
    if not (abs(low) <= _MAX_BOUND and abs(high) <= _MAX_BOUND):
        raise ConfigError(f"space.{key}: {kind}={values} exceeds {_MAX_BOUND:g}; lower it")
    if not low < high:
        raise ConfigError(f"space.{key}: {kind}={values} is empty; the first number must be below the second")
    if kind == "loguniform" and low <= 0:
        raise ConfigError(f"space.{key}: loguniform={values} needs bounds above 0; raise {low:g}, or use uniform")
    return Range(kind, low, high)


def _check_swept_keys(keys: Sequence[str]) -> None:
    for key in keys:
        if keys.count(key) > 1:
            raise ConfigError(f"space.{key} appears twice, once dotted and once in a section; keep one of them")
        try:
            check_key(key)
        except ConfigError as error:
            raise ConfigError(f"space: {error}") from None
    for section, one, other in EXCLUSIVE_KEYS:
        if {f"{section}.{one}", f"{section}.{other}"} <= set(keys):
            raise ConfigError(f"space.{section}.{one} and {other} are both swept, but a run uses only one; keep one")


def _check_distribution_values(key: str, distribution: Distribution, base: Config) -> None:
    try:
        for value in distribution.values_to_validate():
            check_value(base, key, value)
    except ConfigError as error:
        raise ConfigError(f"space.{error}") from None
    if isinstance(distribution, Range) and distribution.kind != "randint":
        inner = distribution.low + (distribution.high - distribution.low) / math.sqrt(3.0)  # never a whole number
        try:
            check_value(base, key, inner)
        except ConfigError:
            raise ConfigError(
                f"space.{key}: {distribution.kind} draws fractions, but {key} takes whole numbers; use randint"
            ) from None


def list_to_tuple(value: Any) -> Any:
    """Converts a list from YAML or from Tune's files to a tuple, as a space stores it."""
    return tuple(value) if isinstance(value, list) else value
