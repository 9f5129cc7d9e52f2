"""A point is the config that Tune stores for a trial: its swept values, and its role in the sweep."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from ray_gossip import config as configs
from ray_gossip.config import Config, SwarmConfig
from ray_gossip.config.loading import EXCLUSIVE_KEYS
from ray_gossip.config.unused_settings import side_effect_notices
from ray_gossip.errors import ConfigError
from ray_gossip.tuning.conditions import Condition, is_condition_key
from ray_gossip.tuning.equivalence import effective_config_json
from ray_gossip.tuning.settings import Baseline, SweepConfig
from ray_gossip.tuning.space import Choice, Space, list_to_tuple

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


_BASELINES: Mapping[Baseline, Point] = {
    "all": {"gossip.schedule": "all"},
    "no_averaging": {"gossip.group_size": 1},
    "hivemind": {"engine": "hivemind"},
    "one_peer": {"swarm.num_peers": 1},
}
_DDP_KEYS = ("swarm.num_peers", "swarm.min_peers", "train.accumulate")  # earlier versions stored them in its points
_UNSET = object()


class Contest(NamedTuple):
    """Names the trials that a scheduler or a searcher compares with each other."""

    condition: Condition
    variant: str | None


def baseline_of(point: Mapping[str, Any]) -> str | None:
    name = point.get(BASELINE, NO_BASELINE)
    return None if name == NO_BASELINE else str(name)


def is_spared(point: Mapping[str, Any]) -> bool:
    """Returns whether the trial of a point must run to its end, and takes no part in a scheduler's comparisons."""
    return bool(baseline_of(point) or point.get(REPEAT))


@dataclass(frozen=True)
class SearchSpace:
    """All points that a sweep may try, and the config of each. Stored sweeps pickle the names of its fields.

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
            swarm = self.config(self.swarm_point_of_ddp(point))
            has_own_data = swarm.train.loop is not None or swarm.has_skewed_shards
            if has_own_data and DDP_OF in point:  # a trial of an earlier version goes on as it began
                return _swarm_with_steps_of_ddp(swarm)
            return _single_peer_with_steps_of_ddp(swarm)

        values = {key: value for key, value in point.items() if key not in NO_CONFIG_KEYS}
        for key, real, masked in self._real_and_masked_secrets:
            if key in point and list_to_tuple(point[key]) == masked:
                values[key] = real
        values |= self.values_of_variant(point.get(VARIANT))
        if baseline_of(point) == "one_peer":  # a single peer has no link, and is not the slow one
            values = {key: value for key, value in values.items() if not is_condition_key(key)} | {"emulate": {}}
        if baseline_of(point) in _BASELINES:
            values |= {"gossip.groups": None, "gossip.average": "weights"}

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

    def values_of_variant(self, variant: str | None) -> Mapping[str, Any]:
        """Returns its keys, with None for those that they replace, as `train.steps` replaces `train.epochs`."""
        own = {} if variant is None else self.settings.tune.variants[variant]
        replaced = [f"{section}.{other}" for section, key, other in EXCLUSIVE_KEYS if own.get(f"{section}.{key}")]
        return dict.fromkeys(replaced) | own

    def choices_of(self, variant: str | None) -> Space:
        """Returns the part of the space in which the settings of a variant differ."""
        own = self.values_of_variant(variant)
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
        own = self.values_of_variant(point.get(VARIANT) or point.get(DDP_OF))
        added = {key: value for key, value in self.point_from_base_config().items() if key not in own}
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
        found = [(key, value, configs.mask_secrets(value, key)) for key, value in self.point_from_base_config().items()]
        for key, each in self.space.items():
            if isinstance(each, Choice):
                found += [(key, *pair) for pair in zip(each.values, each.with_masked_secrets(key).values, strict=True)]
        return [(key, real, list_to_tuple(masked)) for key, real, masked in found if real != masked]

    def baseline_points(self, tried: Sequence[Point] = ()) -> list[Point]:
        """Returns a point for each baseline and condition, with the base config's values of the swept keys.

        Args:
            tried: the points of the variants. DDP tries their values instead, such as their learning rates.
        """
        base = self.point_from_base_config() | ({"seed": self.seeds[0]} if "seed" in self.space and self.seeds else {})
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
        point = {**point, **self.values_of_variant(point.get(VARIANT) or point.get(DDP_OF))}
        values = {key: point[key] if key in point else _get_dotted_key(tree, key) for key in keys}
        return {key: value for key, value in values.items() if value is not _UNSET}

    def point_from_base_config(self) -> Point:
        tree = self.base.model_dump(mode="json")
        tree["optimizer"] |= self.base.optimizer.lr_kwargs  # the effective value, if optimizer.lr is unset
        return {key: value for key in self.space if (value := _get_dotted_key(tree, key)) is not _UNSET}

    def is_valid(self, point: Point) -> bool:
        try:
            self.config(point)
        except ConfigError:
            return False
        return True

    def is_grid(self, choice: Choice) -> bool:
        """Returns whether every value of `choice` is tried, instead of a random one."""
        return choice.each or self.settings.tune.searcher == "grid"

    def distinct_swarm_configs(self, points: Sequence[Point]) -> list[SwarmConfig]:
        """Returns every distinct swarm that a trial may need."""
        possible = [self.config(point).swarm for point in points]
        if self.settings.tune.searcher == "optuna":
            sizes = {key: d.values_to_validate() for key, d in self.space.items() if key.startswith("swarm.")}
            for *values, variant in itertools.product(*sizes.values(), self.variants):
                with contextlib.suppress(ConfigError):  # such a suggestion of Optuna is skipped too
                    possible.append(self.config(dict(zip(sizes, values, strict=True)) | {VARIANT: variant}).swarm)
        return list({swarm.model_dump_json(): swarm for swarm in possible}.values())

    def mark_as_non_baseline(self, point: Point) -> Point:
        return point | ({BASELINE: NO_BASELINE} if self.settings.tune.baselines else {})


def _swarm_with_steps_of_ddp(swarm: Config) -> Config:
    """Returns the config with which all peers average their gradients in float32."""
    kept = {key: getattr(swarm.gossip, key) for key in ("extra_tensors", "max_pause_s", "allreduce_s")}
    gossip = {"average": "gradients", "compression": "none", **kept}
    values = {"swarm.min_peers": None, "train.loss_spike": None, "engine": "gossip"}
    return configs.replace_values(swarm, values | {"gossip": gossip, "faults": {}, "emulate": {}})


def _single_peer_with_steps_of_ddp(swarm: Config) -> Config:
    """Returns the config with which one peer accumulates the batches of all, and so needs only its own GPUs."""
    accumulate = swarm.train.accumulate * swarm.swarm.num_peers
    values = {"swarm.num_peers": 1, "swarm.min_peers": None, "train.accumulate": accumulate, "engine": "gossip"}
    return configs.replace_values(swarm, values | {"gossip": {}, "faults": {}, "emulate": {}})


def _get_dotted_key(tree: Mapping[str, Any], key: str) -> Any:
    value: Any = tree
    for part in key.split("."):
        value = value.get(part, _UNSET)
        if value is _UNSET:
            break  # an argument of the user's model or data, which has its own default
    return value
