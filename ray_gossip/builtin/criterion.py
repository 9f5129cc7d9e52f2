"""The training loss and the evaluation metrics: built-in ones, or the user's functions."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from ray_gossip.config.factory import CALLED_WITH, call_user_function, import_checked_function
from ray_gossip.config.train import TrainConfig
from ray_gossip.data import IGNORED, Dataset
from ray_gossip.errors import ConfigError
from ray_gossip.events.notifier import Notifier

Function = Callable[[Any, Tensor], Any]  # (model outputs, labels) -> a scalar


class BatchSum(NamedTuple):
    """One batch's contribution to a mean over the test split."""

    total: Tensor
    num_labels: Tensor


class Criterion:
    """Computes the loss and the metrics that `train.loss` and `train.metrics` name.

    Raises:
        ConfigError: a function cannot be imported, or the loss does not suit the labels.
    """

    def __init__(self, train: TrainConfig, dataset: Dataset) -> None:
        self._name = train.loss
        self._dataset = dataset
        self._train = train
        if train.loss == "cross_entropy" and dataset.num_classes is None:
            raise ConfigError("train.loss=cross_entropy is for classes, but the labels are numbers: set train.loss=mse")
        if train.loss == "mse" and dataset.num_classes is not None:
            raise ConfigError("train.loss=mse is for labels that are numbers (float32), but the data set has classes")
        self._custom_loss = _import_loss_or_metric("train.loss", train.loss) if ":" in train.loss else None
        self._metrics: Mapping[str, tuple[str, Function]] = {
            name: (path, _import_loss_or_metric(f"train.metrics.{name}", path)) for name, path in train.metrics.items()
        }

    def loss(self, outputs: Any, labels: Tensor) -> Tensor:
        """Returns the mean loss of a batch in float32.

        Args:
            outputs: [batch_size, *label_shape, num_classes] for cross_entropy, [batch_size, *label_shape] for mse, and
                anything for a custom loss.

        Raises:
            ConfigError: the outputs do not suit the loss. Some models return other outputs in training mode.
        """
        outputs = self._outputs_to_float32(outputs, labels)
        if self._custom_loss is not None:
            return self._call_custom_loss(self._custom_loss, outputs, labels)
        if problem := self._describe_shape_mismatch(outputs, labels):
            raise ConfigError(
                f"train.loss={self._name}: {problem}; set train.loss=package.module:function to handle the model's "
                "training outputs with a loss of your own"
            )
        if self._name == "cross_entropy":
            logits, classes = _flatten_labels(outputs, labels)
            if labels.dim() == 1:
                return F.cross_entropy(logits, classes, label_smoothing=self._train.label_smoothing)
            # Not reduction="mean", which is 0 / 0 if all labels are ignored.
            total = F.cross_entropy(logits, classes, reduction="sum", label_smoothing=self._train.label_smoothing)
            return total / (classes != IGNORED).sum().clamp(min=1)
        return F.mse_loss(outputs, labels)

    @torch.no_grad()
    def batch_loss_and_accuracy_sums(self, outputs: Any, labels: Tensor) -> dict[str, BatchSum]:
        """Returns a batch's sums of the loss and, for logits, of the accuracy, over labels that are not IGNORED."""
        outputs = self._outputs_to_float32(outputs, labels)
        count = (labels != IGNORED).sum() if self._dataset.num_classes is not None else _batch_size_tensor(labels)
        sums: dict[str, BatchSum] = {}
        if self.can_compute_accuracy(outputs, labels):
            logits, classes = _flatten_labels(outputs, labels)
            sums["accuracy"] = BatchSum((logits.argmax(dim=1) == classes).sum(), count)
            if self._train.top_k is not None:
                likeliest = logits.topk(min(self._train.top_k, logits.shape[1])).indices
                sums[self._train.top_k_name] = BatchSum((likeliest == classes[:, None]).sum(), count)
        if self._name == "cross_entropy":
            sums["loss"] = BatchSum(F.cross_entropy(*_flatten_labels(outputs, labels), reduction="sum"), count)
        else:
            loss = self.loss(outputs, labels)
            # The loss may be NaN if all labels are ignored.
            sums["loss"] = BatchSum(torch.where(count > 0, loss * count, 0.0), count)
        return sums

    @property
    def has_metrics(self) -> bool:
        """Whether `train.metrics` names any."""
        return bool(self._metrics)

    @torch.no_grad()
    def compute_metrics(self, outputs: Any, labels: Tensor, *, notifier: Notifier | None = None) -> dict[str, float]:
        """Computes the user's metrics.

        Args:
            outputs, labels: of the whole test split, because a mean over batches would be wrong for F1 or AUC.
            notifier: if given, a failing metric is NaN and is reported here once. Otherwise it raises ConfigError.
        """
        outputs = self._outputs_to_float32(outputs, labels)
        values = {}
        for name, (path, metric) in self._metrics.items():
            key = f"train.metrics.{name}"
            try:
                values[name] = _to_float(
                    f"{key}={path}",
                    call_user_function(key, path, metric, map_tensors(torch.clone, outputs), labels.clone()),
                )
            except ConfigError as error:
                if notifier is None:
                    raise
                values[name] = math.nan
                notifier.say_once("skipped_metric", f"{error}; {name} is NaN", about=name)
        return values

    def can_compute_accuracy(self, outputs: Any, labels: Tensor) -> bool:
        return isinstance(outputs, Tensor) and outputs.shape == (*labels.shape, self._dataset.num_classes)

    def check_outputs(self, outputs: Any, labels: Tensor, *, in_shape: list[int], model: str) -> list[str]:
        """Tries the loss on the outputs for a few samples, and returns notices. Raises ConfigError if it fails.

        Args:
            in_shape: the shape of their inputs, for the error message.
            model: the config key and value of the model, for the error message.
        """
        if self._custom_loss is not None:
            if not self.loss(outputs, labels).requires_grad:
                raise ConfigError(f"train.loss={self._name} has no gradient: compute it from the model's outputs")
        elif problem := self._describe_shape_mismatch(self._outputs_to_float32(outputs, labels), labels):
            raise ConfigError(f"{model}: for inputs {in_shape} {problem}")
        if "accuracy" in self.batch_loss_and_accuracy_sums(outputs, labels):
            return []
        found = list(outputs.shape) if isinstance(outputs, Tensor) else type(outputs).__name__
        if self._train.top_k is not None:
            raise ConfigError(f"train.top_k needs a logit for each class, but {model} gives {found}: leave it out")
        if self._dataset.num_classes is None or not isinstance(outputs, Tensor):
            return []
        return [  # it may be meant, as for embeddings
            f"{model} gives {found}, not logits {[*labels.shape, self._dataset.num_classes]}, so the run measures no "
            "accuracy: for a classifier, give the factory a parameter num_classes"
        ]

    def _outputs_to_float32(self, outputs: Any, labels: Tensor) -> Any:
        """Converts a float tensor from its autocast dtype to float32. Other outputs are left to custom functions."""
        if not isinstance(outputs, Tensor) or not outputs.is_floating_point():
            return outputs
        if self._name == "mse" and outputs.shape == (*labels.shape, 1):  # a column, as from a final Linear layer
            outputs = outputs.squeeze(-1)
        return outputs.float()

    def _describe_shape_mismatch(self, outputs: Any, labels: Tensor) -> str:
        """Describes why the built-in loss cannot take these outputs. Returns "" if it can."""
        is_logits = self._name == "cross_entropy"
        wanted = [*labels.shape, *([self._dataset.num_classes] if is_logits else [])]
        found = list(outputs.shape) if isinstance(outputs, Tensor) else type(outputs).__name__
        if found == wanted:
            return ""
        if is_logits and found == [len(labels), self._dataset.num_classes]:
            return f"the labels are {list(labels.shape)}: give one class for each sample, [batch_size]"
        kind, shape = ("logits", ", num_classes") if is_logits else ("values", "")
        return f"the model gives {found}, not {kind} {wanted}, which is [batch_size, *label_shape{shape}]"

    def _call_custom_loss(self, custom_loss: Function, outputs: Any, labels: Tensor) -> Tensor:
        """Returns the custom loss as a scalar tensor. Raises ConfigError if it raises or returns anything else."""
        loss = call_user_function("train.loss", self._name, custom_loss, outputs, labels)
        if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
            found = list(loss.shape) if isinstance(loss, Tensor) else type(loss).__name__
            raise ConfigError(f"train.loss={self._name} returned {found}, not one number: the mean over the batch")
        return loss.reshape(())


def map_tensors(function: Callable[..., Any], *outputs: Any) -> Any:
    """Applies `function` to the corresponding tensors of several model outputs, and returns the same structure.

    An output is a tensor, or nested dataclasses, mappings, tuples and lists of tensors.
    """
    first = outputs[0]
    if isinstance(first, Tensor):
        return function(*outputs)
    if dataclasses.is_dataclass(first) and not isinstance(first, type):
        names = [field.name for field in dataclasses.fields(first) if field.init]
        parts = {name: map_tensors(function, *(getattr(each, name) for each in outputs)) for name in names}
        return dataclasses.replace(first, **parts)
    if isinstance(first, Mapping):
        mapped: Any = copy.copy(first)
        mapped.update({key: map_tensors(function, *(each[key] for each in outputs)) for key in first})
        return mapped
    if isinstance(first, (tuple, list)):
        values = [map_tensors(function, *parts) for parts in zip(*outputs, strict=True)]
        return type(first)(*values) if hasattr(first, "_fields") else type(first)(values)
    return first


def _flatten_labels(logits: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """[batch_size, *label_shape, num_classes] and [batch_size, *label_shape] -> [labels, num_classes] and [labels]."""
    return logits.flatten(0, -2), labels.flatten()


def _batch_size_tensor(labels: Tensor) -> Tensor:
    return torch.tensor(len(labels), device=labels.device)


def _import_loss_or_metric(key: str, path: str) -> Function:
    """Imports a custom loss or metric. Swaps the arguments if the first is `y_true`, as in scikit-learn and Keras."""
    function = import_checked_function(key, path, takes=CALLED_WITH)
    with contextlib.suppress(TypeError, ValueError):  # some functions written in C have no signature
        if next(iter(inspect.signature(function).parameters)) == "y_true":
            return lambda outputs, labels: function(labels, outputs)
    return function


def _to_float(label: str, value: Any) -> float:
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"{label} returned {type(value).__name__}, not one number") from None


class EvaluationResult(NamedTuple):
    """The result of an evaluation."""

    accuracy: float | None  # 0..1; None unless the outputs are class logits
    loss: float
    metrics: dict[str, float]  # from `train.top_k` and `train.metrics`


def mean_over_batches(sums: Sequence[BatchSum]) -> float:
    """Returns the mean over all batches, or NaN if they have no labels."""
    total, count = (torch.stack(parts).double().sum().item() for parts in zip(*sums, strict=True))
    return total / count if count else math.nan
