"""Loads a sweep from its config, and stores it in its folder. Imports nothing heavy."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ray_gossip.config.loading import (
    EXCLUSIVE_KEYS,
    Tree,
    apply_overrides,
    load_unvalidated_tree,
    read_config,
    with_absolute_paths,
    write_stored_config,
)
from ray_gossip.config.masking import keys_with_masked_secrets, masked_config
from ray_gossip.config.schema import parse, parse_with_schema
from ray_gossip.errors import ConfigError, mask_secret_patterns
from ray_gossip.events.records import Notice
from ray_gossip.migrations.sweeps import upgrade_point, upgrade_sweep
from ray_gossip.system import storage
from ray_gossip.tuning import space as spaces
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.checks import check_sweep
from ray_gossip.tuning.points import SearchSpace
from ray_gossip.tuning.sampling import sample_points, sample_valid_points
from ray_gossip.tuning.settings import TARGET_OBJECTIVES, SweepConfig
from ray_gossip.tuning.space import Choice, list_to_tuple

SWEEP_FILE = "sweep.yaml"  # the sweep's config, in its folder; `--resume` reads it
_PLOTS = ("effects", "curves", "parallel", "ranking", "seconds", "bytes", "bandwidth", "speedup")
PLOT_FORMATS = ("png", "pdf")
REPORT_FILE = "report.json"
RESULTS_FILE = "results.csv"
CURVES_FILE = "curves.csv"
BEST_FILE = "best.yaml"
_PLOT_FILES = [f"{name}.{kind}" for name in _PLOTS for kind in PLOT_FORMATS]
REPORT_FILES = (REPORT_FILE, RESULTS_FILE, CURVES_FILE, BEST_FILE, *_PLOT_FILES)
LIVE_REPORT_FILE = "report-so-far.json"  # exists while the sweep runs

_MIN_TRIALS_FACTOR = 3  # scheduler=auto stops trials early only if there are this many times `tune.reduction`


@dataclass(frozen=True)
class Sweep(SearchSpace):
    """A search space as it is stored and resumed."""

    def sample_points(self, earlier: Sequence[Point] = ()) -> tuple[list[Point], list[Notice]]:
        """Returns the points to try, and notices about them; see `sampling.py`."""
        return sample_points(self, earlier)

    def with_masked_secrets(self) -> Sweep:
        """Returns the sweep without its secrets. `config` of this sweep restores them in the points of that one."""
        space = {
            key: each.with_masked_secrets(key) if isinstance(each, Choice) else each for key, each in self.space.items()
        }
        return Sweep(masked_config(self.settings), masked_config(self.base), space)

    def check_no_masked_secrets(self) -> None:
        """Raises ConfigError if a trial would get a mask in place of a secret."""
        choices = {key: each.values for key, each in self.space.items() if isinstance(each, Choice)}
        keys = [
            *keys_with_masked_secrets(self.settings),
            *(f"space.{key}" for key in keys_with_masked_secrets(choices)),
        ]
        if keys:
            raise ConfigError(
                f"this sweep lacks the secrets in {', '.join(keys)}, because they are not saved: give a config that "
                "has them, also with --resume"
            )

    def dump(self) -> str:
        """Returns the sweep as YAML, from which `load` restores it, but with its secrets masked."""
        masked = self.with_masked_secrets()
        space = {key: distribution.to_dict() for key, distribution in masked.space.items()}
        tree = with_absolute_paths(masked.settings).model_dump(mode="json") | {"space": space}
        return write_stored_config(tree)

    def parse_stored_point(self, point: Point) -> Point:
        """Returns the point of a trial that was read from JSON."""
        upgraded = upgrade_point(point, self.settings.model_dump(mode="json"))
        return {key: list_to_tuple(value) for key, value in upgraded.items()}


def load(path: Path | None, overrides: Sequence[str]) -> Sweep:
    """Reads a sweep's YAML file and applies dotted overrides. An overridden key is not swept.

    Raises:
        ConfigError: one line that names the key and the fix.
    """
    return load_tree(upgrade_sweep(load_unvalidated_tree(path)), overrides)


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
    check_sweep(sweep)
    if sweep.settings.tune.scheduler == "auto":
        sweep = _with_scheduler(sweep, auto_scheduler or _choose_scheduler(sweep))
    sweep.baseline_points()  # raises ConfigError if one is invalid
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
        num = len(sample_valid_points(sweep, tune.num_samples)[0]) // len(sweep.contests)
    with contextlib.suppress(ConfigError):  # the run is too short, or is a user's loop
        if num >= _MIN_TRIALS_FACTOR * tune.reduction:
            check_sweep(_with_scheduler(sweep, "asha"))
            return "asha"
    return "none"


def _with_scheduler(sweep: Sweep, name: str) -> Sweep:
    unused = {"grace_steps", "reduction"} if name == "none" else set()
    tune = sweep.settings.tune.model_dump(exclude_unset=True, exclude=unused) | {"scheduler": name}
    tree = sweep.settings.model_dump(mode="json") | {"tune": tune}
    return replace(sweep, settings=parse_with_schema(SweepConfig, tree))


def _parse_sweep(tree: Any) -> Sweep:
    space_tree = tree.pop("space", {})
    settings = parse_with_schema(SweepConfig, tree)
    base = parse({key: value for key, value in tree.items() if key != "tune"})
    space = spaces.parse({} if space_tree is None else space_tree, base)
    return Sweep(settings, base, space)


def load_saved_sweep(place: str | None) -> Sweep:
    """Loads the sweep that was started in this folder or at this URI. Raises ConfigError if there is none."""
    return _parse_sweep(read_saved_tree(place))


def read_saved_tree(place: str | None) -> Tree:
    """Returns the config of that sweep as nested dicts."""
    if place is None:
        raise ConfigError("--resume needs --run-dir: name the folder of the sweep to resume")
    if holds_sweep(place) is False:
        raise ConfigError(f"--resume: --run-dir {place} holds no sweep ({SWEEP_FILE}); omit --resume")
    with storage.reraise_as_config_error(f"--resume: cannot read the sweep in {place}"):
        content = storage.read(place, SWEEP_FILE)
    return upgrade_sweep(read_config(content, called=f"{place}/{SWEEP_FILE}", place=place))


def check_place_has_no_password(place: str) -> None:
    """Raises ConfigError for a URI with a password, which Tune would write into the sweep's own files."""
    place = storage.escape_uri(place)  # a password may hold a space
    if storage.is_uri(place) and (masked := mask_secret_patterns(place)) != place:
        raise ConfigError(
            f"Ray Tune would save the password of --run-dir {masked} in the sweep's files: remove it from the URI, and "
            "give it in the environment, such as in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )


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
