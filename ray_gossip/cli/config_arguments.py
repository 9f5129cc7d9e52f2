"""Turns the config file and the overrides of a command line into a config, and makes its modules importable."""

from __future__ import annotations

import atexit
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ray_gossip.config.loading import MAX_BYTES, load, load_unvalidated_tree
from ray_gossip.config.masking import check_no_masked_secrets
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Notice
from ray_gossip.system import storage

SUBMITTED = "ray_gossip_submitted"  # the folder in which `submit` uploads a config that the job's own folder lacks


def split_config_arguments(arguments: Sequence[str]) -> tuple[str | None, list[str]]:
    """Splits arguments into the config file and overrides. A file with = in its name is written ./a=b.yaml."""
    files = [argument for argument in arguments if "=" not in argument or "/" in argument.partition("=")[0]]
    if len(files) > 1:
        raise ConfigError(f"{files[0]} and {files[1]}: name one config file; overrides are written key=value")
    return (files[0] if files else None), [argument for argument in arguments if argument not in files]


def resolve_config_arguments(arguments: Sequence[str]) -> tuple[Path | None, list[str]]:
    """Returns the config file on this machine, and the overrides. They set `module_path` if its folder has modules."""
    name, overrides = split_config_arguments(arguments)
    extend_module_path(None)
    file = None if name is None else _local_file(name)
    tree = load_unvalidated_tree(file, overrides)
    if file is not None:
        folder, cwd = file.parent.resolve(), Path.cwd()
        if (
            tree.get("module_path") is None
            and folder != cwd
            and any(_has_module(folder, each) for each in _texts(tree))
        ):
            relative = folder.relative_to(cwd) if folder.is_relative_to(cwd) else folder
            overrides.append(f"module_path={json.dumps(str(relative), ensure_ascii=False)}")
        extend_module_path(str(folder))
    if isinstance(tree.get("module_path"), str):
        extend_module_path(tree["module_path"])
    return file, overrides


def load_config(arguments: Sequence[str], *, needs_secrets: bool = True) -> Config:
    config = load(*resolve_config_arguments(arguments))
    if needs_secrets:
        check_no_masked_secrets(config)
    return config


def load_resumed_config(run_dir: Path, arguments: Sequence[str]) -> tuple[Config, list[Notice]]:
    """Returns the saved config of a run with these arguments applied, and notices."""
    from ray_gossip.driver.resume import config_for_resume

    config, notices = config_for_resume(run_dir, *resolve_config_arguments(arguments))
    extend_module_path(config.module_path)
    functions = {
        "train.loop": config.train.loop,
        "model.factory": config.model.factory,
        "data.factory": config.data.factory,
    }
    for key, name in functions.items():
        if name is not None and (name.startswith("__main__:") or "<" in name):  # <lambda>, <locals>
            raise ConfigError(
                f"{key}={name} was passed by a script, and cannot be imported: run that script with resume=True, or "
                f"set {key}=package.module:function"
            )
    return config, notices


def extend_module_path(folder: str | None) -> None:
    """Looks for the user's modules first in the current folder, as `python -m` does, and later in this one."""
    try:
        cwd = str(Path.cwd())
    except FileNotFoundError:
        raise ConfigError("the current folder no longer exists: change to another") from None
    if "" not in sys.path and cwd not in sys.path:
        sys.path.insert(0, cwd)
    if folder is not None and (absolute := str(Path(folder).absolute())) not in sys.path:
        sys.path.append(absolute)

    # Python begins with the script's folder, where jobs/train.py would hide the user's train.py.
    script_folder = str(Path(sys.argv[0]).resolve().parent)
    if script_folder != cwd:
        sys.path.sort(key=lambda each: each == script_folder)


def _local_file(name: str) -> Path:
    if name.startswith(f"{SUBMITTED}/") and (spec := find_spec(SUBMITTED)) is not None:
        return Path(next(iter(spec.submodule_search_locations or ()))).parent / name
    if not storage.is_uri(name):
        return Path(name)
    folder = Path(tempfile.mkdtemp(prefix="ray-gossip-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with (
        storage.reraise_as_config_error(f"cannot read the config file {name}"),
        storage.open_for_reading(storage.dirname(name), storage.basename(name)) as source,
    ):
        (file := folder / storage.basename(name)).write_bytes(source.read(MAX_BYTES + 1))
    return file


def _texts(tree: Any) -> Iterator[str]:
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, (dict, list)):
        for each in tree.values() if isinstance(tree, dict) else tree:
            yield from _texts(each)


def _has_module(folder: Path, text: str) -> bool:
    """Returns whether a value of a config names a function in this folder."""
    package = text.partition(":")[0].partition(".")[0]
    is_name = ":" in text and package.isidentifier() and len(package) < 200
    return is_name and ((folder / f"{package}.py").is_file() or (folder / package).is_dir())
