"""Tries the built-in loop's model on a few samples, so that a mistake is one line before the first step."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from ray_gossip.builtin.criterion import Criterion
from ray_gossip.builtin.evaluation import Evaluator
from ray_gossip.config.factory import call_user_function
from ray_gossip.config.schema import Config
from ray_gossip.config.train import TrainConfig
from ray_gossip.data import Dataset, count_not_finite, describe_not_finite
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.state.eval_mode import eval_mode, training_batch_norm_layers
from ray_gossip.state.tensors.device import autocast

_NUM_TRIED = 8  # samples with NaN or infinities on which the model is tried
_MAX_SMALL_IMAGE = 96  # pixels
_NEEDS_SCALE = "the images are uint8: pass scale=ray_gossip.data.Scale(mean=..., std=...) to Dataset"


def check_model(
    config: Config, dataset: Dataset, model: nn.Module, criterion: Criterion, evaluator: Evaluator
) -> list[str]:
    """Tries the model, the loss and the metrics on a few samples, and returns notices for the user.

    Raises:
        ConfigError: the model, the loss, the metrics and the data set do not fit together.
        DataError: some inputs are NaN or infinite, and the model has no finite loss for them.
    """
    key = "model.name" if config.model.factory is None else "model.factory"
    name = str(config.model.factory or config.model.name)
    lacks_scale = dataset.has_images and dataset.shapes["input_type"] == torch.uint8

    def forward(inputs: Tensor) -> Any:
        try:
            with eval_mode(model), autocast(config, inputs.device):
                return call_user_function(key, name, model, inputs)
        except ConfigError as error:
            if lacks_scale:
                raise ConfigError(f"{_NEEDS_SCALE}; {error}") from error
            if config.model.library:
                raise ConfigError(f"{error}; it may need another data.image_size than {inputs.shape[-1]}") from error
            raise

    notices = _setting_notices(config, dataset, model)
    has_other_code = config.model.factory or config.model.library or config.train.loss != "cross_entropy"
    if has_other_code or criterion.has_metrics or lacks_scale or dataset.images is not None:
        first = next(evaluator.batches("test", torch.arange(len(dataset.test_labels), device="cpu")), None)
        if first is None:
            raise DataError(f"data.root={config.data.root}: no image of the test split can be read; check the files")
        inputs, labels = (each[:2] for each in first)
        outputs = forward(inputs)
        notices += criterion.check_outputs(outputs, labels, in_shape=list(inputs.shape), model=f"{key}={name}")
        if criterion.has_metrics:
            evaluator.check_metrics(outputs, size=len(labels))
    for split in ("train", "test"):  # all shards, so that every peer refuses the same data
        counts = count_not_finite(getattr(dataset, f"{split}_inputs"))
        found = counts.nonzero().flatten()[:_NUM_TRIED]
        with torch.no_grad():
            for inputs, labels in evaluator.batches(split, found) if len(found) else ():
                if not criterion.loss(forward(inputs), labels).isfinite():
                    problem = describe_not_finite(f"{split}_inputs", counts)
                    raise DataError(f"data.factory={config.data.factory}: {problem}")
    return notices


def _setting_notices(config: Config, dataset: Dataset, model: nn.Module) -> list[str]:
    notices, num_samples, name = [], config.train.recalibrate_samples, config.model.name
    if not model.training:
        notices.append(
            "the model is in evaluation mode and stays there: dropout is off, statistics stand still; "
            "call .train() in model.factory if that is not meant"
        )
    if config.model.freeze and name is not None and not config.model.pretrained and config.model.weights is None:
        notices.append("model.freeze keeps random weights: set model.pretrained=true, or model.weights")
    if config.train.top_k is not None and config.train.top_k >= dataset.num_outputs:
        notices.append(f"{config.train.top_k_name} is always 1 with {dataset.labels_are}: lower train.top_k")
    if config.data.batch_size == 1 and training_batch_norm_layers(model):
        notices.append("BatchNorm learns badly or fails with data.batch_size=1: raise it")
    is_set = num_samples not in (0, TrainConfig.model_fields["recalibrate_samples"].default)
    if is_set and not training_batch_norm_layers(model):
        notices.append(
            f"train.recalibrate_samples={num_samples} is skipped: the model has no BatchNorm in training mode"
        )
    if name is not None and not config.model.library and dataset.has_images and dataset.in_shape[1] > _MAX_SMALL_IMAGE:
        notices.append(
            f"model.name={name} is for small images, and is slow at {dataset.in_shape[1]} pixels: lower "
            "data.image_size, or set model.name=torchvision/resnet18"
        )
    return notices
