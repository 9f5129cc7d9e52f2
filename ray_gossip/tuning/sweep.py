"""Loads and validates a sweep, and draws its points. Imports nothing heavy."""

from __future__ import annotations

import contextlib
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
from typing import Any

from ray_gossip import config as configs
from ray_gossip.config import Config, SwarmConfig, flags_by_key
from ray_gossip.config.data import earlier_folder_values
from ray_gossip.config.data_sources import find_source
from ray_gossip.config.gossip import earlier_gossip_values
from ray_gossip.config.loading import EXCLUSIVE_KEYS, with_absolute_paths
from ray_gossip.config.unused_settings import side_effect_notices
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Notice
from ray_gossip.system import storage
from ray_gossip.text import format_count
from ray_gossip.tuning import space as spaces
from ray_gossip.tuning.equivalence import REASONS, effective_config_json
from ray_gossip.tuning.settings import UNDECIDED, WITHOUT_REPEATS, Baseline, SweepConfig
from ray_gossip.tuning.space import MAX_POINTS, Choice, Range, Space, list_to_tuple


def _check_sweep(sweep: Sweep) -> None:
    """Raises ConfigError if the space and the `tune` settings do not work together."""
    tune = sweep.settings.tune
    if not sweep.space and not tune.baselines:
        raise ConfigError("space: nothing is swept; add keys such as gossip.group_size: {choice: [2, 4]}")
    if not sweep.space and tune.searcher == "optuna":
        raise ConfigError("tune.searcher=optuna needs keys in space:; add some, or use searcher=random")
    for key, distribution in sweep.space.items():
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


def _check_pbt_compatible(sweep: Sweep) -> None:
    """Raises ConfigError unless every trial can continue from the state of any other."""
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
    if num > MAX_POINTS:
        raise ConfigError(
            f"space: its grids have {num:,} points, above {MAX_POINTS:,}; lower tune.num_samples, or write "
            "choice instead of grid, with tune.searcher=random"
        )
    if sweep.settings.tune.searcher == "optuna":
        sizes = [len(each.values_to_validate()) for key, each in sweep.space.items() if key.startswith("swarm.")]
        if math.prod(sizes) > MAX_POINTS:
            raise ConfigError(f"space: its swarm keys have {math.prod(sizes):,} combinations; sweep fewer of them")


Point = dict[str, Any]  # a value for each key of the space, and optionally for `seed`, BASELINE and REPEAT

BASELINE = "baseline"  # not a config key: it holds the name of a point's baseline, or NO_BASELINE
NO_BASELINE = "none"
DEFAULT = "default"  # the baseline of the config's own values, which a sweep adds when it repeats its leaders
REPEAT = "repeat"  # not a config key either: it is true in a point that repeats a setting with another seed

SWEEP_FILE = "sweep.yaml"  # the sweep's config, in its folder; `--resume` reads it
PLOT_FILES = ("bytes.png", "seconds.png", "parallel.png")
REPORT_FILE, RANKING_PLOT = "report.json", "ranking.png"
REPORT_FILES = (REPORT_FILE, "best.yaml", RANKING_PLOT, *PLOT_FILES)  # written at the end
LIVE_REPORT_FILE = "report-so-far.json"  # exists while the sweep runs

_BASELINES: Mapping[Baseline, Point] = {
    "all": {"gossip.schedule": "all"},
    "no_averaging": {"gossip.group_size": 1},
    "hivemind": {"engine": "hivemind"},
    "one_peer": {"swarm.num_peers": 1},
}
_UNSET = object()
_MIN_TRIALS_FACTOR = 3  # scheduler=auto stops trials early only if there are this many times `tune.reduction`
_MAX_FAILED_DRAWS = 200  # the space counts as exhausted after this many draws in a row without a new point
_NUM_OPTUNA_PROBES = 50  # random points that are checked in place of Optuna's suggestions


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
        values = {key: value for key, value in point.items() if key not in (BASELINE, REPEAT)}
        for key, real, masked in self._real_and_masked_secrets:
            if key in point and list_to_tuple(point[key]) == masked:
                values[key] = real
        return configs.replace_values(self.base, values)

    def identity(self, point: Mapping[str, Any]) -> str:
        """Returns a text that is equal for points whose trials cannot differ."""
        return effective_config_json(self.config(point))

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
            *configs.keys_with_masked_secrets(self.base),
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

    def baseline_points(self) -> list[Point]:
        """Returns a point for each baseline: the base config's values of the swept keys, plus the baseline's own."""
        own = {**_BASELINES, "ddp": self._ddp_values()}
        points = [
            self._point_from_base_config() | own[name] | {BASELINE: name} for name in self.settings.tune.baselines
        ]
        return [point | {"seed": self.seeds[0]} if "seed" in self.space and self.seeds else point for point in points]

    def _ddp_values(self) -> Point:
        """Returns the keys with which one peer takes the steps of DDP on all peers."""
        base = self.base
        values: Point = {"swarm.num_peers": 1, "train.accumulate": base.train.accumulate * base.swarm.num_peers}
        values |= {} if base.swarm.min_peers is None else {"swarm.min_peers": 1}
        return values | ({"faults.plan": (), "faults.per_peer_hour": 0} if base.faults.is_enabled else {})

    def default_point(self) -> Point | None:
        """Returns the config's own values, or None if they may not run: see `key_without_default`."""
        return None if self.key_without_default() else self._point_from_base_config() | {BASELINE: DEFAULT}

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
        values = {key: point[key] if key in point else _get_dotted_key(tree, key) for key in keys}
        return {key: value for key, value in values.items() if value is not _UNSET}

    def _point_from_base_config(self) -> Point:
        tree = self.base.model_dump(mode="json")
        tree["optimizer"] |= self.base.optimizer.lr_kwargs  # the effective value, if optimizer.lr is unset
        return {key: value for key in self.space if (value := _get_dotted_key(tree, key)) is not _UNSET}

    def sample_points(self) -> tuple[list[Point], list[Notice]]:
        """Returns the points to try, baselines first, and notices about skipped points, fixed keys and side effects.

        With searcher=optuna it returns only the baselines, because the other points depend on earlier results.

        Raises:
            ConfigError: no point of the space is a valid config.
        """
        tune = self.settings.tune
        if tune.searcher == "optuna":
            return self.baseline_points(), self._side_effect_notices(self._sample_valid_points(_NUM_OPTUNA_PROBES)[0])
        found, texts = self._sample_valid_points(tune.num_samples)
        if tune.scheduler == "pbt":  # trials that begin alike get other values later
            self._require_valid_pbt_population(len(found), num_trials=len(found) + len(tune.baselines))
        else:
            found, skipped = self._without_equal_points(found)
            texts += skipped
        notices = [Notice.create(text, code="sweep_settings") for text in texts] + self._side_effect_notices(found)
        return [*self.baseline_points(), *map(self.mark_as_non_baseline, found)], notices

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
        kept = [min(equal, key=lambda point: sum(point[key] != own[key] for key in own)) for equal in sets]
        if len(kept) == len(points):
            return kept, []
        varied = {key for first, *others in sets for point in others for key in point if point[key] != first[key]}
        skipped = f"space: skipping {format_count(len(points) - len(kept), 'point')} that would repeat another trial"
        return kept, ["; ".join([skipped, *(reason for key, reason in REASONS.items() if key in varied)])]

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

    def _sample_valid_points(self, num: int) -> tuple[list[Point], list[str]]:
        """Returns the valid points of up to `num` distinct draws, and the notices described in `sample_points`."""
        found: list[Point] = []
        errors: list[str] = []
        seen: set[str] = set()
        num_useful = num_failed = 0
        for draw, combinations in self._generate_random_draws():
            num_before = len(found)
            identity = json.dumps(draw, default=str)
            for combination in combinations if identity not in seen else ():
                point = {key: (draw | combination)[key] for key in self.space}
                try:
                    self.config(point)
                    found.append(point)
                except ConfigError as error:
                    errors.append(str(error))
            seen.add(identity)
            is_useful = len(found) > num_before
            num_useful = num_useful + is_useful
            num_failed = 0 if is_useful else num_failed + 1
            if num_useful == num or num_failed == _MAX_FAILED_DRAWS or len(errors) > spaces.MAX_POINTS:
                break
        if errors and not found:
            raise ConfigError(f"space: none of its points is a valid config: {errors[0]}")
        skipped = [f"space: skipping {format_count(len(errors), 'invalid point')}: {errors[0]}"] if errors else []
        return found, [*skipped, *self._notices_for_unvaried_keys(found)]

    def _notices_for_unvaried_keys(self, found: Sequence[Point]) -> list[str]:
        """Returns a notice for each key that has several values in the space but only one in these points."""
        same = {
            key: found[0][key]
            for key, each in self.space.items()
            if len(found) > 1
            and len(each.values_to_validate()) > 1
            and all(point[key] == found[0][key] for point in found)
        }
        return [
            f"space.{key} is {value} in all {len(found)} trials: raise tune.num_samples"
            for key, value in self.mask_secrets_in_point(same).items()
        ]

    def _generate_random_draws(self) -> Iterator[tuple[Point, list[Point]]]:
        """Yields draws of the random keys forever, each with all combinations of the grid keys.

        Without random keys, yields one empty draw.
        """
        grid = {key: each.values for key, each in self.space.items() if isinstance(each, Choice) and self.is_grid(each)}
        combinations = [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]
        sampled = {key: distribution for key, distribution in self.space.items() if key not in grid}
        rng = random.Random(self.base.seed)
        num = self.settings.tune.num_samples
        while sampled:
            spread = {key: distribution.sample_stratified(num, rng) for key, distribution in sampled.items()}
            yield from (({key: values[draw] for key, values in spread.items()}, combinations) for draw in range(num))
        yield {}, combinations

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
            for values in itertools.product(*sizes.values()):
                with contextlib.suppress(ConfigError):  # such a suggestion of Optuna is skipped too
                    possible.append(configs.replace_values(self.base, dict(zip(sizes, values, strict=True))).swarm)
        return list({swarm.model_dump_json(): swarm for swarm in possible}.values())

    def dump(self) -> str:
        """Returns the sweep as YAML, from which `load` restores it, but with its secrets masked."""
        masked = self.with_masked_secrets()
        space = {key: distribution.to_dict() for key, distribution in masked.space.items()}
        return configs.write_yaml({**with_absolute_paths(masked.settings).model_dump(mode="json"), "space": space})

    def can_continue(self, saved: Sweep) -> bool:
        """Returns whether this sweep differs from a stored one at most in `silence`, and in the masked secrets."""
        settings = self.settings.model_copy(update={"silence": saved.settings.silence})
        return Sweep(settings, self.base, self.space).dump() == saved.dump()

    def with_earlier_defaults_of(self, saved: Sweep) -> Sweep:
        """Returns the sweep with the defaults of earlier versions, for the unset keys in which `saved` has them."""
        gossip = self.base.gossip
        kept = {
            key: value
            for key, value in ({"compression": "none"} | earlier_gossip_values({})).items()
            if key not in gossip.model_fields_set and getattr(saved.base.gossip, key) == value
        }
        update: dict[str, Any] = {"gossip": gossip.model_copy(update=kept), "module_path": saved.base.module_path}
        if saved.base.data.find_splits_by == "name":
            unset = earlier_folder_values(has_model_factory=True).keys() - self.base.data.model_fields_set
            update["data"] = self.base.data.model_copy(update={key: getattr(saved.base.data, key) for key in unset})
        tune = self.settings.tune
        if "seeds" not in tune.model_fields_set and saved.settings.tune.seeds == 1:
            tune = tune.model_copy(update=WITHOUT_REPEATS)
        settings = self.settings.model_copy(update=update | {"tune": tune})
        return Sweep(settings, self.base.model_copy(update=update), self.space)

    def mark_as_non_baseline(self, point: Point) -> Point:
        return point | ({BASELINE: NO_BASELINE} if self.settings.tune.baselines else {})


def load(path: Path | None, overrides: Sequence[str]) -> Sweep:
    """Reads a sweep's YAML file and applies dotted overrides. An overridden key is not swept.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    sweep = _parse_sweep(configs.load_unvalidated_tree(path, overrides))
    pinned = {override.partition("=")[0] for override in overrides}
    pinned |= {f"{section}.{other}" for section, one, other in EXCLUSIVE_KEYS if f"{section}.{one}" in pinned} - {
        key for key in sweep.space if any(_overrides_search_space(override, key) for override in overrides)
    }
    sweep = replace(sweep, space={key: sweep.space[key] for key in sweep.space if key not in pinned})
    _check_sweep(sweep)
    sweep = _resolve_scheduler(sweep)
    for point in sweep.baseline_points():
        try:
            sweep.config(point)
        except ConfigError as error:
            raise ConfigError(f"tune.baselines={point[BASELINE]}: {error}") from None
    return sweep


def _overrides_search_space(override: str, key: str) -> bool:
    """Returns whether the override adds `key` to the space, as `space.gossip.steps.choice=[5, 10]` does."""
    name = override.partition("=")[0]
    return (name.startswith("space") and f"space.{key}.".startswith(f"{name}.")) or name.startswith(f"space.{key}.")


def _resolve_scheduler(sweep: Sweep) -> Sweep:
    """Replaces tune.scheduler=auto by asha or none."""
    tune = sweep.settings.tune
    if tune.scheduler != "auto":
        return sweep

    def with_scheduler(name: str) -> Sweep:
        tree = sweep.settings.model_dump(mode="json")
        own = {"scheduler": name} | ({} if name == "asha" else dict.fromkeys(("grace_steps", "reduction")))
        tune_tree = {
            key: value for key, value in (tune.model_dump(exclude_unset=True) | own).items() if value is not None
        }
        return replace(sweep, settings=configs.parse_with_schema(SweepConfig, tree | {"tune": tune_tree}))

    if "seed" in sweep.space:  # a comparison across seeds needs all of them, not only those that started well
        return with_scheduler("none")
    # Equal points count too, because the config of a stored sweep must give the same scheduler when it is resumed.
    num = tune.num_samples if tune.searcher == "optuna" else len(sweep._sample_valid_points(tune.num_samples)[0])
    with contextlib.suppress(ConfigError):  # the run is too short, or is a user's loop
        if num >= _MIN_TRIALS_FACTOR * tune.reduction:
            _check_sweep(asha := with_scheduler("asha"))
            return asha
    return with_scheduler("none")


def _parse_sweep(tree: Any) -> Sweep:
    space_tree = tree.pop("space", {})
    settings = configs.parse_with_schema(SweepConfig, tree)
    base = configs.parse({key: value for key, value in tree.items() if key != "tune"})
    space = spaces.parse({} if space_tree is None else space_tree, base)
    return Sweep(settings, base, space)


def load_saved_sweep(place: str | None) -> Sweep:
    """Loads the sweep that was started in this folder or at this URI. Raises ConfigError if there is none."""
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
    if isinstance(data, dict) and find_source(data.get("name")).is_image_folder and "find_splits_by" not in data:
        tree["data"] = earlier_folder_values(has_model_factory=bool((tree.get("model") or {}).get("factory"))) | data
    if isinstance(tree.get("tune"), dict):
        tree["tune"] = WITHOUT_REPEATS | tree["tune"]
    return _parse_sweep(tree)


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


def is_spared(point: Mapping[str, Any]) -> bool:
    """Returns whether the trial of a point must run to its end, and takes no part in a scheduler's comparisons."""
    return bool(point.get(BASELINE, NO_BASELINE) != NO_BASELINE or point.get(REPEAT))


def _get_dotted_key(tree: Mapping[str, Any], key: str) -> Any:
    value: Any = tree
    for part in key.split("."):
        value = value.get(part, _UNSET)
        if value is _UNSET:
            break  # an argument of the user's model or data, which has its own default
    return value
