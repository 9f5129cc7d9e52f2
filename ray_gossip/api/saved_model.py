"""`load_model`: builds the model of a finished run, of a checkpoint or of an export."""

from __future__ import annotations

import contextlib
import json
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from ray_gossip import data, models
from ray_gossip.api.result import Checkpoint
from ray_gossip.api.stored_checkpoints import read_checkpoint_model
from ray_gossip.checkpoints.export import attach_files, attached_files, read_state_dict
from ray_gossip.checkpoints.export_path import SUFFIXES
from ray_gossip.config.factory import Factory
from ray_gossip.config.schema import Config
from ray_gossip.data.description import DataDescription
from ray_gossip.driver.resume import CHECKPOINTS
from ray_gossip.errors import ConfigError, UserError, first_line, to_masked_printable_line
from ray_gossip.models.inputs import update_pretrained_cfg
from ray_gossip.state.tensors.named_tensors import load_saved_state, unwrap_model
from ray_gossip.system import storage
from ray_gossip.system.mirror import Mirror
from ray_gossip.telemetry.earlier_runs import numbered_name
from ray_gossip.telemetry.replay import read_run_config

_MODEL_FILE = re.compile(r"model(?:-([1-9][0-9]*))?\.pt")
_CHECKPOINT_RUN_FILES = ("config.yaml", "model.json", "checkpoints.json", "events.jsonl")  # the last two say where


def load_model(run: Path | str | Checkpoint, *, factory: Factory | None = None) -> Any:
    """Returns the averaged model of a finished run, a checkpoint or an export, on the CPU and in evaluation mode.

    If the run's config names a factory, this prints its name, and then imports and runs that code. So load only runs
    and exports that you trust.

    Args:
        run: the run's folder or URI, or its `model.pt`. A run that was lengthened also has `model-1.pt`, and so on.
            `RUN/checkpoints` is its latest checkpoint, and `RUN/checkpoints/500` checkpoint 500. It may also be a
            file of `ray-gossip checkpoints --export`, or `result.checkpoint`.
        factory: a function that builds the model, in place of `model.factory`. You need it if you passed the function
            itself to `GossipTrainer`, because a run cannot store functions.

    Returns:
        A `torch.nn.Module` with two more attributes. `preprocess(image)` turns a path or a PIL image into an input,
        without the batch dimension. `class_names` has the name of each output. In a model of timm, `pretrained_cfg`
        describes the same inputs.

    Raises:
        UserError: the run has no model, or the model cannot be built.
    """
    place = str(run.path if isinstance(run, Checkpoint) else run)
    if storage.is_uri(place):
        storage.check_uri(place)
    else:
        place = str(Path(place).expanduser().absolute())

    state = _read_model(place)
    files = attached_files(state)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.yaml").write_text(files["config.yaml"], encoding="utf-8")
        config = read_run_config(Path(folder))
    if config.train.loop is not None:
        raise ConfigError(
            f"train.loop={config.train.loop} built this model: build it, and load the state_dict in model.pt or in a "
            "file of ray-gossip checkpoints --export"
        )

    with _reading(f"the model.json of {place}"):
        if "model.json" in files:
            description = DataDescription.from_json(files["model.json"].encode())
        else:
            description = _describe_data_from_config(config, state)
    with _importing(config, "model.factory", config.model.factory if factory is None else None):
        model = unwrap_model(models.build(config.model, **description.shapes, seed=config.seed, factory=factory))
    with _reading(f"the weights of {place}"):
        load_saved_state(model, state)

    update_pretrained_cfg(model, description)
    if hasattr(model, "preprocess") or hasattr(model, "class_names"):  # its forward pass may use them
        model = nn.Sequential(model)
    vars(model).update(preprocess=description.preprocess, class_names=list(description.class_names))
    model.eval()
    return model


def _read_model(place: str) -> dict[str, Any]:
    """Returns the state_dict that a path or a URI stands for, with `config.yaml` and any `model.json` attached."""
    name, parent = storage.basename(place), storage.dirname(place)
    with _reading(place):
        if name.endswith(SUFFIXES) and name not in storage.list_folders(parent):
            if not storage.exists(parent, name):
                raise _missing_model_error(parent, name)
            return _read_model_file(parent, name)

        entries = storage.list_entries(place)
        if "model.pt" in entries:
            return _read_model_file(place, "model.pt")
        if "config.yaml" not in entries:  # a run may have such a name too
            if name == CHECKPOINTS:
                return _read_checkpoint(parent, None)
            if name.isdecimal() and storage.basename(parent) == CHECKPOINTS:
                return _read_checkpoint(storage.dirname(parent), int(name))
        raise _missing_model_error(place, "model.pt")


def _read_model_file(folder: str, name: str) -> dict[str, Any]:
    """Reads an export, or else a run's model and the files beside it."""
    path = storage.join_path(folder, name)
    with _reading(path), storage.open_for_reading(folder, name) as file:
        state = read_state_dict(file, name)
    if "config.yaml" in attached_files(state):
        return state

    found = _MODEL_FILE.fullmatch(name)
    if found is None:
        raise ConfigError(f"{path} does not describe its model: write it with ray-gossip checkpoints --export")
    files = {}
    for each in ("config.yaml", "model.json"):
        stored_name = numbered_name(each, int(found[1]) if found[1] else None)
        with _reading(storage.join_path(folder, stored_name)):
            if each == "config.yaml" or storage.exists(folder, stored_name):
                content = storage.read(folder, stored_name)
                files[each] = content.decode(json.detect_encoding(content))
    return attach_files(state, files)


def _read_checkpoint(run: str, step: int | None) -> dict[str, Any]:
    if not storage.is_uri(run):
        return read_checkpoint_model(Path(run), step)[0]
    with Mirror(run, lambda name: name in _CHECKPOINT_RUN_FILES) as mirror:
        mirror.download()
        return read_checkpoint_model(mirror.folder, step)[0]


def _missing_model_error(place: str, name: str) -> ConfigError:
    entries = storage.list_entries(place)
    if "sweep.yaml" in entries:
        trial = storage.join_path(place, "trial-001")
        return ConfigError(f"{place} holds a sweep: name a trial, such as {trial}; ray-gossip status ranks them")

    fix = f"name the folder of a run, RUN/checkpoints/STEP, or an export that ends in {' or '.join(SUFFIXES)}"
    if "config.yaml" in entries:
        fix = f"finish the run with --resume, or name its latest checkpoint, {storage.join_path(place, CHECKPOINTS)}"
    if earlier := [int(file[1]) for file in map(_MODEL_FILE.fullmatch, entries) if file and file[1]]:
        fix += f", or an earlier model, such as {storage.join_path(place, numbered_name('model.pt', max(earlier)))}"
    return ConfigError(f"{place} holds no {name}: {fix}")


def _describe_data_from_config(config: Config, state: Mapping[str, Any]) -> DataDescription:
    """Describes the data of a run that has no `model.json`.

    It loads the data only if a factory provides it, because this machine may lack a built-in data set.
    """
    if config.data.source.is_image_folder or config.model.pretrained or config.data.image_size:  # these always have one
        raise ConfigError("the run's model.json is missing, which has its classes and inputs: copy it with model.pt")
    if config.data.is_downloadable and hasattr(source := data.import_source(config.data), "describe"):
        description: DataDescription = source.describe(config.data)
        return description
    if {"positions", "tokens.weight"} <= state.keys():  # the built-in GPT
        names = tuple(map(str, range(len(state["tokens.weight"]))))
        shape = (len(state["positions"]),)
        return DataDescription(in_shape=shape, num_outputs=len(names), class_names=names, input_type="int64")
    with _importing(config, "data.factory", config.data.factory):
        return DataDescription.of(data.load(config.data), config.data)


@contextlib.contextmanager
def _importing(config: Config, key: str, name: str | None) -> Iterator[None]:
    """Announces that a block imports this function, if any, and lets it find modules where the run did."""
    before = list(sys.path)
    if name is not None:
        notice = to_masked_printable_line(f"importing and calling {key}={name}, which the run's config.yaml names")
        print(f"ray_gossip: {notice}", file=sys.stderr, flush=True)
        sys.path += [str(Path(folder).absolute()) for folder in (".", config.module_path) if folder is not None]
    try:
        yield
    finally:
        sys.path[:] = before


@contextlib.contextmanager
def _reading(what: str) -> Iterator[None]:
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # torch raises many types for an invalid file
        raise ConfigError(f"cannot load {what} ({first_line(error)}): give the files as the run wrote them") from error
