"""Makes the model and the data agree about the inputs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from statistics import fmean

from torch import nn

from ray_gossip.config.schema import Config
from ray_gossip.data import Dataset, Scale
from ray_gossip.data.description import DataDescription
from ray_gossip.models import libraries

_TIMM_CROP_MODES = {"crop": "center", "pad": "border", "stretch": "squash"}  # by `data.fit`


def with_expected_scale(dataset: Dataset, config: Config, model: nn.Module) -> Dataset:
    """Returns the data set with the normalization that the model's weights expect, or with a notice that it differs.

    `data.mean` and `data.std` take precedence.
    """
    if config.data.mean is not None or not dataset.has_images:
        return dataset
    num_channels, notices = dataset.in_shape[0], []
    scale, expected = dataset.scale, _scale_of_model(config, model)
    called = f"model.factory={config.model.factory}" if config.model.factory else f"model.name={config.model.name}"

    if expected is not None:
        expected = _for_channels(expected, num_channels)
        if scale is not None and config.model.pretrained:
            scale = expected
        elif (
            config.model.factory and config.data.source.is_image_folder and scale != expected
        ):  # a folder's is only a guess
            scale = expected
            notices.append(f"the images are normalized as the pretrained_cfg of {called} says: {_as_keys(scale)}")

    # A file never decides, because a peer that joins or resumes may not have it.
    if config.model.weights is not None:
        called = f"model.weights={config.model.weights}"
        expected = _scale_of_run(config.model.weights) or expected
    if expected is not None and scale is None:
        notices.append(f"{called} may expect images in 0..1 normalized by {expected}, and gets the data's own values")
    elif expected is not None and expected != scale:
        keys = _as_keys(_for_channels(expected, num_channels))
        notices.append(f"{called} may expect another normalization than the data has: if so, set {keys}")

    if scale == dataset.scale and not notices:
        return dataset
    return replace(dataset, scale=scale, notices=(*dataset.notices, *notices))


def update_pretrained_cfg(model: nn.Module, description: DataDescription) -> None:
    """Describes a run's inputs and classes in a model of timm, for `timm.data.resolve_model_data_config` and others."""
    published = getattr(model, "pretrained_cfg", None)
    if not isinstance(published, dict):
        return
    updated = published | {
        "input_size": description.in_shape,
        "test_input_size": description.in_shape,
        "crop_pct": description.eval_crop,
        "test_crop_pct": description.eval_crop,
        "crop_mode": _TIMM_CROP_MODES[description.fit],
        "interpolation": "bilinear",
        "num_classes": description.num_outputs,
        "label_names": list(description.class_names),
        "label_offset": 0,
    }
    if description.scale is not None:
        updated |= {"mean": description.scale.mean, "std": description.scale.std}
    vars(model).update(pretrained_cfg=updated, default_cfg=updated)


def _scale_of_model(config: Config, model: nn.Module) -> Scale | None:
    """Returns the normalization of the model's published weights. None if it is unknown, or the weights are random."""
    if config.model.pretrained and config.model.library == "torchvision":
        return libraries.pretrained_scale(config.model)
    if config.model.pretrained or config.model.factory or config.model.weights:
        for module in model.modules():  # a factory may put its own head on a backbone of timm
            published = getattr(module, "pretrained_cfg", None)
            if isinstance(published, dict) and published.get("mean") and published.get("std"):
                return Scale(mean=tuple(map(float, published["mean"])), std=tuple(map(float, published["std"])))
    return None


def _scale_of_run(weights: Path) -> Scale | None:
    """Returns the normalization with which these weights were trained, if they are the `model.pt` of a run."""
    try:
        return DataDescription.from_json(weights.expanduser().with_suffix(".json").read_bytes()).scale
    except (OSError, ValueError, TypeError, KeyError):  # there is no such file, or another program wrote it
        return None


def _for_channels(scale: Scale, num_channels: int) -> Scale:
    if len(scale.mean) == num_channels:
        return scale
    return Scale(mean=(fmean(scale.mean),) * num_channels, std=(fmean(scale.std),) * num_channels)


def _as_keys(scale: Scale) -> str:
    mean, std = (",".join(f"{each:g}" for each in values) for values in (scale.mean, scale.std))
    return f"data.mean=[{mean}] data.std=[{std}]"
