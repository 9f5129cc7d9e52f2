"""`load_model`: builds the model of a finished run from the run's files."""

from __future__ import annotations

import contextlib
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.config.factory import Factory
from ray_gossip.config.schema import Config
from ray_gossip.data.description import DataDescription
from ray_gossip.errors import ConfigError, UserError, first_line, to_masked_printable_line
from ray_gossip.models.inputs import update_pretrained_cfg
from ray_gossip.state.tensors.named_tensors import load_saved_state, unwrap_model
from ray_gossip.system import storage
from ray_gossip.telemetry.earlier_runs import numbered_name
from ray_gossip.telemetry.replay import read_run_config

_MODEL_FILE = re.compile(r"model(?:-([1-9][0-9]*))?\.pt")


def load_model(run: Path | str, *, factory: Factory | None = None) -> Any:
    """Returns the averaged model of a finished run, on the CPU and in evaluation mode.

    If the run's config names a factory, this prints its name, and then imports and runs that code. So load only runs
    that you trust.

    Args:
        run: the run's folder or URI, or its `model.pt`. A run that was lengthened also has `model-1.pt`, and so on.
        factory: a function that builds the model, in place of `model.factory`. You need it if you passed the function
            itself to `GossipTrainer`, because a run cannot store functions.

    Returns:
        A `torch.nn.Module` with two more attributes. `preprocess(image)` turns a path or a PIL image into an input,
        without the batch dimension. `class_names` has the name of each output. In a model of timm, `pretrained_cfg`
        describes the same inputs.

    Raises:
        UserError: the run has no model, or the model cannot be built.
    """
    place, number = _find_model(str(run))
    config_file, model_file, description_file = (
        numbered_name(name, number) for name in ("config.yaml", "model.pt", "model.json")
    )
    with _reading(place, config_file), tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.yaml").write_bytes(storage.read(place, config_file))
        config = read_run_config(Path(folder))
    if config.train.loop is not None:
        raise ConfigError(
            f"train.loop={config.train.loop} built this model: build it, and load the state_dict {model_file}"
        )
    with _reading(place, model_file), storage.open_for_reading(place, model_file) as file:
        state = torch.load(file, map_location="cpu", weights_only=True)
    with _reading(place, description_file):
        if storage.exists(place, description_file):
            description = DataDescription.from_json(storage.read(place, description_file))
        else:
            description = _describe_data_from_config(config, state)
    with _importing(config, "model.factory", config.model.factory if factory is None else None):
        model = unwrap_model(models.build(config.model, **description.shapes, seed=config.seed, factory=factory))
    with _reading(place, model_file):
        load_saved_state(model, state)
    update_pretrained_cfg(model, description)
    if hasattr(model, "preprocess") or hasattr(model, "class_names"):  # its forward pass may use them
        model = nn.Sequential(model)
    vars(model).update(preprocess=description.preprocess, class_names=list(description.class_names))
    model.eval()
    return model


def _find_model(place: str) -> tuple[str, int | None]:
    """Returns the folder or URI of the run, and the number of the model if it is an earlier one."""
    if storage.is_uri(place):
        storage.check_uri(place)
    else:
        place = str(Path(place).expanduser().absolute())

    number = None
    if file := _MODEL_FILE.fullmatch(storage.basename(place)):
        place = storage.dirname(place)
        number = int(file[1]) if file[1] else None
    name = numbered_name("model.pt", number)
    with _reading(place, name):
        entries = storage.list_entries(place)
    if name in entries:
        return place, number

    if "sweep.yaml" in entries:
        raise ConfigError(f"{place} holds a sweep: name a trial, such as {storage.join_path(place, 'trial-001')}")
    fix = "finish the run with --resume" if "config.yaml" in entries else "name the folder of a run"
    if earlier := [int(file[1]) for file in map(_MODEL_FILE.fullmatch, entries) if file and file[1]]:
        fix += (
            f", or name an earlier model, such as {storage.join_path(place, numbered_name('model.pt', max(earlier)))}"
        )
    raise ConfigError(f"{place} holds no {name}: {fix}")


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
def _reading(place: str, name: str) -> Iterator[None]:
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # torch raises many types for an invalid file
        path = storage.join_path(place, name)
        raise ConfigError(f"cannot load {path} ({first_line(error)}): give the files as the run wrote them") from error
