"""Upgrades config files. To delete a key, add it to `_REMOVED_KEYS`.

A stored config lists all keys that its version had, so a missing key shows that the run began before that key. Files
that users wrote, and `best.yaml`, list only some keys. They get today's defaults, and lose only the removed settings.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from ray_gossip.errors import DataError, to_masked_printable_line
from ray_gossip.events.notice_codes import is_silenced, with_code
from ray_gossip.migrations import check_format
from ray_gossip.system import storage
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.text_files import list_files

Settings = dict[str, Any]  # by dotted key

_REMOVED_KEYS = {  # with their last defaults
    "gossip.overlap": True,
    "data.find_splits_by": "structure",
    "data.dirichlet_balance": True,
}
_REMOVED_VALUES = [("gossip.equal_steps", "if_auto"), ("gossip.compression", "int8"), ("gossip.compression", "fp16")]
_VARIED = object()  # in place of the values of a sweep's key
_KEYS_WITH_EQUAL_SUCCESSOR = ("gossip.overlap", "gossip.equal_steps")  # their replacements train alike
_BEGINNING_BYTES = 4_000_000  # holds a summary, and the notices of a run's start
_REMOVED_NOTICE_CODES = ("saved_password", "no_checkpoints")
_FUNCTIONS_OF_GPT_FILE = {"gpt:GPT": "ray_gossip.models.gpt:GPT", "gpt:load_text": "ray_gossip.data.text:load_text"}

# Every stored config has these, and a user has no reason to write them all.
_KEYS_OF_ALL_FORMATS = (
    *("swarm.max_replacements_per_run", "swarm.silent_s", "gossip.consensus_target", "gossip.cross_every"),
    *("gossip.allreduce_s", "gossip.outer_lr", "faults.per_peer_hour", "checkpoint.best_by"),
)
_PLAIN_MEAN = {"gossip.rescale": False, "gossip.average_second_moments": False}  # suits an earlier learning rate


class ConfigFile(NamedTuple):
    """The file from which a config was read. Its comments and the files beside it tell what some formats have meant."""

    name: str = "the config"  # for messages
    content: bytes = b""
    place: str | None = None  # its folder or URI

    def read_beginning_of(self, name: str) -> bytes:
        """Returns the beginning of a file beside it, or nothing if that cannot be read."""
        if self.place is not None:
            with contextlib.suppress(OSError), storage.open_for_reading(self.place, name) as file:
                return file.read(_BEGINNING_BYTES)
        return b""


def upgrade_config(tree: Mapping[str, Any], file: ConfigFile) -> dict[str, Any]:
    """Returns the nested dicts of a config file in today's form, without `format`.

    Says on stderr which removed settings it has replaced.

    Raises:
        FormatError: it is of a later version.
    """
    check_format(tree, called=file.name)
    upgraded = {name: dict(each) if isinstance(each, dict) else each for name, each in tree.items() if name != "format"}
    if isinstance(silence := tree.get("silence"), list):
        upgraded["silence"] = [code for code in silence if code not in _REMOVED_NOTICE_CODES]

    stored = _settings_of(tree)
    settings = dict(stored)
    if tree.get("format", 0) < 10 and _lists_most_keys(stored):
        settings |= _settings_before_format_10(stored, file)
    silenced = silence if isinstance(silence, list) else ()
    settings = replace_removed_settings(settings, varied=_varied_keys(tree), silence=silenced)

    for key in stored.keys() - settings.keys():
        section, _, name = key.partition(".")
        upgraded.get(section, {}).pop(name, None)
    for key, value in settings.items():
        section, _, name = key.partition(".")
        if key not in stored or value is not stored[key]:
            upgraded[section] = (upgraded.get(section) or {}) | {name: value}
    return upgraded


def is_stored_config(tree: Mapping[str, Any]) -> bool:
    """Returns whether a run or a sweep has written these nested dicts, and not a user."""
    return "format" in tree or _lists_most_keys(_settings_of(tree))


def _lists_most_keys(settings: Settings) -> bool:
    """Allows three missing keys, because a user may have deleted lines or sections of a stored config."""
    return len(settings.keys() & {*_KEYS_OF_ALL_FORMATS}) >= len(_KEYS_OF_ALL_FORMATS) - 3


def replace_removed_settings(
    settings: Mapping[str, Any],
    *,
    beside: Mapping[str, Any] | None = None,
    varied: Iterable[str] = (),
    silence: Collection[str] = (),
) -> Settings:
    """Returns the settings with the nearest ones in place of those that no longer exist, and says so once.

    Args:
        beside: the other settings of the run, if `settings` are only a point of a sweep.
        varied: the keys to which a sweep gives other values. A replacement must suit all of them.
    """
    others = {**(beside or {}), **settings} | dict.fromkeys(varied, _VARIED)
    replaced = dict(settings)
    for key, value in settings.items():
        if key not in _REMOVED_KEYS and (key, value) not in _REMOVED_VALUES:
            continue
        if isinstance(_REMOVED_KEYS.get(key), bool) and not isinstance(value, bool):
            continue  # it never was valid, so the schema refuses it
        del replaced[key]
        is_default = key in _REMOVED_KEYS and value == _REMOVED_KEYS[key]
        nearest = None if is_default else _nearest_settings(key, others)
        if nearest is not None:
            replaced |= nearest
            if not is_silenced("removed_setting", silence):
                _say_once(_describe_replacement(key, value, nearest))
    return replaced


def has_no_equal_today(key: str, value: Any) -> bool:
    """Returns whether a setting was removed, and its replacement trains differently."""
    is_removed = (key, value) in _REMOVED_VALUES or value != _REMOVED_KEYS.get(key, value)
    return is_removed and key not in _KEYS_WITH_EQUAL_SUCCESSOR


def _nearest_settings(key: str, settings: Settings) -> Settings | None:
    """Returns what replaces a removed setting, or None if it had no effect."""
    match key:
        case "gossip.overlap" if settings.get("gossip.delay") in (None, 0, _VARIED):
            return {"gossip.delay": 0}
        case "gossip.equal_steps":
            return {key: _equal_steps_if_auto(settings)}
        case "gossip.compression":
            has_lasting_groups = settings.get("gossip.schedule", "grid") in ("grid", "all", "ring", "local")
            return {key: "8bit" if has_lasting_groups and settings.get("gossip.robust", "none") == "none" else "none"}
        case "data.dirichlet_balance" if settings.get("data.shards") != "dirichlet":
            return None
        case "data.find_splits_by" if settings.get("data.name") != "folder" or settings.get("data.train_split"):
            return None
        case "data.find_splits_by" if _lacks_training_folder(settings.get("data.root")):
            return {"data.train_split": "."}  # each folder of the root was a class
    return {}


def _lacks_training_folder(root: Any) -> bool:
    """Returns False also if this machine lacks the data."""
    path = Path(os.path.expanduser(str(root)))  # noqa: PTH111  # the schema reports an unknown home
    folders = [each.name for each in path.glob("*") if each.is_dir()]
    return bool(folders) and not any({"train", "training"} & {*re.findall("[a-z]+", each.lower())} for each in folders)


def _equal_steps_if_auto(settings: Settings) -> bool | None:
    """Peers kept their steps equal only with the automatic interval."""
    steps, outer = settings.get("gossip.steps", "auto"), settings.get("gossip.outer", "none")
    has_auto_interval = (steps == "auto" and outer == "none") or settings.get("gossip.average") == "gradients"
    return None if has_auto_interval else False


def _describe_replacement(key: str, value: Any, nearest: Settings) -> str:
    def describe(key: str, value: Any) -> str:
        return f"{key}={value if isinstance(value, str) else json.dumps(value)}"

    replacement = " ".join(describe(*each) for each in nearest.items())
    return f"{describe(key, value)} no longer exists: " + (
        f"using {replacement}" if nearest else "it is left out, which may change the results"
    )


@cache  # a command reads a config several times
def _say_once(text: str) -> None:
    line = to_masked_printable_line(with_code("removed_setting", text))
    print(f"ray_gossip: {line}", file=failsafe_stream(sys.stderr), flush=True)


def _settings_of(tree: Mapping[str, Any]) -> Settings:
    sections = {name: each for name, each in tree.items() if isinstance(each, dict) and name not in ("space", "tune")}
    return {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}


def _varied_keys(tree: Mapping[str, Any]) -> list[str]:
    """Returns the dotted keys of a sweep's space and variants."""
    tune = tree.get("tune")
    variants = tune.get("variants") if isinstance(tune, dict) else None
    parts = [tree.get("space"), *(variants.values() if isinstance(variants, dict) else ())]
    return [key for part in parts if isinstance(part, dict) for key in (*part, *_settings_of(part))]


def _settings_before_format_10(stored: Settings, file: ConfigFile) -> Settings:
    """Returns the settings that keep a run's behaviour, for the keys that its version lacked or read otherwise."""
    settings: Settings = {key: value for key, value in _PLAIN_MEAN.items() if key not in stored}

    # Format 5: torchvision's and timm's factories get the number of classes.
    factory, args = str(stored.get("model.factory")), stored.get("model.args") or {}
    if "model.pretrained" not in stored and isinstance(args, dict):
        is_classifier = re.match(r"torchvision\.models(\.(?!segmentation|detection|video|optical_flow)\w+)?:", factory)
        if is_classifier and not (args.get("weights") or args.get("pretrained")):
            settings["model.args"] = {"num_classes": 1000} | args
        elif factory.startswith(("timm:", "timm.")) and factory.endswith(":create_model"):
            settings["model.args"] = {"num_classes": None} | args

    # Format 6: more layouts of image folders, and the model's own normalization.
    if stored.get("data.name") == "folder" and "data.skip_masks" not in stored:
        settings |= {"data.find_splits_by": "name", "data.skip_masks": False}
        if stored.get("model.factory"):
            settings |= {"data.mean": [0.485, 0.456, 0.406], "data.std": [0.229, 0.224, 0.225]}

    # Format 7: equal steps with any interval, and balanced Dirichlet shards.
    if "gossip.delay" not in stored and stored.get("gossip.equal_steps") is None:
        settings["gossip.equal_steps"] = _equal_steps_if_auto(stored)
    if "data.shards" in stored and "data.dirichlet_balance" not in stored:
        settings["data.dirichlet_balance"] = False

    # Format 8: low rank.
    if "gossip.low_rank" not in stored:
        settings |= _settings_before_low_rank(stored)

    # Format 9: a minimum of 2 is no longer the default, but a quorum for averaged gradients.
    if stored.get("gossip.min_group_size") == 2 and not _is_format_9(stored, file):
        settings["gossip.min_group_size"] = None

    # Format 10: robust means send float32.
    if stored.get("gossip.robust", "none") != "none" and str(stored.get("gossip.compression")).endswith("bit"):
        settings["gossip.compression"] = "none"
        setting = f"gossip.compression={stored['gossip.compression']}"
        _say_once(f"{setting} no longer works with gossip.robust: using gossip.compression=none")

    # Format 10: the encoding of a text is no longer guessed.
    args = stored.get("data.args")
    is_text = stored.get("data.name") == "text" or stored.get("data.factory") == "gpt:load_text"
    if is_text and isinstance(args, dict) and not args.get("encoding") and (guess := _guessed_encoding(args, file)):
        settings["data.args"] = args | {"encoding": guess}
    return settings


def _is_format_9(stored: Settings, file: ConfigFile) -> bool:
    """That format has only one new key, in the section `data`, which the run of a user's loop leaves out."""
    if "data.holdout" in stored or file.content.startswith(b"# format: 9"):
        return True
    return b'\n  "dropped_s"' in file.read_beginning_of("summary.json")


def _guessed_encoding(args: Mapping[str, Any], file: ConfigFile) -> str | None:
    """Returns the code page that a notice of the run names, or else the wide form of Unicode of its first file."""
    for log in ("events.jsonl", "trial-001/events.jsonl"):
        if found := re.search(rb" as ([\w-]+), which is a guess", file.read_beginning_of(log)):
            return found[1].decode()

    with contextlib.suppress(DataError, OSError, IndexError), list_files(args.get("path"))[0].open("rb") as text:
        encoding = json.detect_encoding(text.read(4))
        return None if encoding.startswith("utf-8") else encoding
    return None  # this machine lacks the text


def _settings_before_low_rank(stored: Settings) -> Settings:
    """Fragments of two bits had no gain if they took four steps or more to cover the model."""
    steps, fragments = stored.get("gossip.steps"), stored.get("gossip.fragments")
    is_rare = isinstance(fragments, int) and fragments > 1 and fragments * (steps if type(steps) is int else 1) >= 4
    if is_rare and stored.get("gossip.compression") == "2bit":
        return {"gossip.low_rank": False, "gossip.rescale": False}
    return {"gossip.low_rank": False}


def settings_of_saved_state(state: Mapping[str, Any], gossip: Mapping[str, Any], *, given: set[str]) -> Settings:
    """Returns the settings with which `join(resumed=state)` goes on as it began: without gain, equal steps or low rank.

    Args:
        gossip: the section of the config.
        given: the names of the keys that the user has set there. These stay.
    """
    current = _settings_of({"gossip": dict(gossip)})
    settings: Settings = {}
    if not state.get("rescale") and "rescale" not in given:
        settings |= _PLAIN_MEAN

    equal_steps = state.get("equal_steps", "if_auto")
    if equal_steps == "if_auto":
        equal_steps = _equal_steps_if_auto(current)
    if equal_steps is False:
        settings["gossip.equal_steps"] = False

    if "low_rank" not in state:
        settings |= _settings_before_low_rank(current)
    elif state["low_rank"] is False:
        settings["gossip.low_rank"] = False
    return {key: value for key, value in settings.items() if key.removeprefix("gossip.") not in given}


def upgrade_function_name(name: str) -> str:
    """Returns the built-in function for a name in the former `configs/gpt.py`, unless the user has a module `gpt`."""
    if name in _FUNCTIONS_OF_GPT_FILE and "gpt" not in sys.modules and find_spec("gpt") is None:
        return _FUNCTIONS_OF_GPT_FILE[name]
    return name
