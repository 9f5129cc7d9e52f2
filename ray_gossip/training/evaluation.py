"""Evaluates a model on the test split, and recalibrates BatchNorm statistics."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from ray_gossip.data import Dataset, Normaliser
from ray_gossip.training.criterion import BatchSum, Criterion, EvaluationResult, map_tensors, mean_over_batches
from ray_gossip.training.eval_mode import eval_mode


def training_batch_norm_layers(model: nn.Module) -> list[_BatchNorm]:
    """Returns the BatchNorm layers whose statistics training updates. Layers in evaluation mode are left out."""
    return [
        module
        for module in model.modules()
        if isinstance(module, _BatchNorm) and module.training and module.track_running_stats
    ]


@torch.no_grad()
def recalibrate_batch_norm(
    layers: Sequence[_BatchNorm], forward: Callable[[Tensor], object], batches: Iterable[Tensor]
) -> None:
    """Replaces the layers' running statistics with their mean over `batches`. No module changes its mode.

    torch.optim.swa_utils.update_bn would also overwrite frozen layers.
    """
    momenta = [layer.momentum for layer in layers]
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None  # makes torch compute a cumulative mean
    try:
        for inputs in batches:
            forward(inputs)
    finally:
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum


# Limits of an evaluation batch, to bound the memory of inputs and logits: 1024 images of CIFAR-10, 341 of Tiny
# ImageNet, or 32 texts of 128 tokens with a vocabulary of 1000.
_BATCH_SIZE = 1024
_BATCH_ELEMENTS = 2**22
_MAX_OUTPUT_BYTES = 2**31  # kept in host memory for `train.metrics`


class EvaluationSplit:
    """The test split on a device.

    Args:
        num_samples: how many evenly spaced samples to evaluate on. None: all.
        layout: the memory format of normalised images.
    """

    def __init__(
        self, dataset: Dataset, *, num_samples: int | None, device: torch.device, layout: torch.memory_format
    ) -> None:
        self._normalise = Normaliser(dataset.scale, device=device, layout=layout)
        indices = _evenly_spaced_indices(len(dataset.test_labels), num_samples)
        self._inputs = dataset.test_inputs[indices].to(device)
        self._labels = dataset.test_labels[indices].to(device)
        elements = max(math.prod(dataset.in_shape), math.prod(dataset.label_shape) * (dataset.num_classes or 1))
        self._batch_size = max(3, min(_BATCH_SIZE, _BATCH_ELEMENTS // elements))
        self._stride = 1  # `train.metrics` get the outputs of every n-th sample

    def normalised_batches(self, inputs: Tensor) -> Iterator[Tensor]:
        """Yields `inputs`, [num_samples, *in_shape], as normalised batches that fit the device's memory.

        The batches are copies, because a model may change its inputs in place.
        """
        return (self._normalise(batch.clone()) for batch in self._split_into_batches(inputs))

    def first_samples(self, number: int) -> tuple[Tensor, Tensor]:
        """Returns the inputs and labels of the first samples."""
        return self._inputs[:number], self._labels[:number].clone()

    def evaluate(
        self,
        model: nn.Module,
        criterion: Criterion,
        *,
        precision: Callable[[], AbstractContextManager[None]],
        notices: list[str],
    ) -> Generator[float, None, EvaluationResult]:
        """Evaluates the model, yielding the fraction done after each batch. Its modes and statistics do not change.

        Args:
            precision: the autocast context of the forward pass, as in training.
            notices: gets a line when one of `train.metrics` fails.
        """
        sums: dict[str, list[BatchSum]] = defaultdict(list)
        kept: list[Any] = []
        num_done = 0
        with eval_mode(model):
            for inputs, labels in zip(
                self.normalised_batches(self._inputs), self._split_into_batches(self._labels), strict=True
            ):
                with torch.no_grad(), precision():
                    outputs = model(inputs)
                for name, batch_sum in criterion.batch_loss_and_accuracy_sums(outputs, labels.clone()).items():
                    sums[name].append(batch_sum)
                if criterion.has_metrics:
                    kept.append(map_tensors(partial(self._subsample, size=len(labels)), outputs))
                num_done += len(labels)
                yield num_done / len(self._labels)
        metrics = (
            criterion.compute_metrics(self._concatenate_outputs(kept), self._subsampled_labels(), notices=notices)
            if kept
            else {}
        )
        accuracy = mean_over_batches(sums["accuracy"]) if "accuracy" in sums else None
        return EvaluationResult(accuracy=accuracy, loss=mean_over_batches(sums["loss"]), metrics=metrics)

    def check_metrics(self, criterion: Criterion, outputs: Any, *, size: int) -> list[str]:
        """Tries `train.metrics` before training, and decides for how many samples outputs are kept.

        It uses the labels of the whole split, because metrics such as AUC need samples of all classes.

        Args:
            outputs: the model's outputs for the first `size` samples. They are repeated for the others.

        Returns:
            A notice if the outputs of all samples would take too much memory.

        Raises:
            ConfigError: a metric fails.
        """
        bytes_per_sample: list[int] = []
        map_tensors(
            lambda each: bytes_per_sample.append(each.nbytes // size) if _has_batch_dimension(each, size) else None,
            outputs,
        )
        num_bytes = sum(bytes_per_sample) * len(self._labels)
        self._stride = max(1, math.ceil(num_bytes / _MAX_OUTPUT_BYTES))
        labels = self._subsampled_labels()
        indices = torch.arange(len(labels), device="cpu") % size

        def repeat_for_all_samples(tensor: Tensor) -> Tensor:
            return tensor.detach().cpu()[indices] if _has_batch_dimension(tensor, size) else tensor.detach().cpu()

        criterion.compute_metrics(map_tensors(repeat_for_all_samples, outputs), labels)
        if self._stride == 1:
            return []
        return [
            f"train.metrics are measured on {len(labels):,} of {len(self._labels):,} test samples: the model's outputs "
            f"for all of them take {num_bytes / 1e9:.1f} GB"
        ]

    def _subsample(self, tensor: Tensor, *, size: int) -> Tensor:
        return (tensor[:: self._stride] if _has_batch_dimension(tensor, size) else tensor).cpu()

    def _concatenate_outputs(self, outputs: Sequence[Any]) -> Any:
        """Joins the outputs of all batches, as if the model had processed the split at once."""
        sizes = [len(batch[:: self._stride]) for batch in self._split_into_batches(self._labels)]

        def join(*parts: Tensor) -> Tensor:
            if not parts[0].dim():  # one number for each batch, such as an auxiliary loss
                return torch.stack(parts).double().mean()
            return torch.cat(parts) if [*map(len, parts)] == sizes else parts[0]

        return map_tensors(join, *outputs)

    def _subsampled_labels(self) -> Tensor:
        return torch.cat([batch[:: self._stride] for batch in self._split_into_batches(self._labels)]).cpu()

    def _split_into_batches(self, samples: Tensor) -> Sequence[Tensor]:
        """Splits into batches of nearly equal size, so that none has the single sample that BatchNorm rejects."""
        return samples.tensor_split(max(1, math.ceil(len(samples) / self._batch_size)))


def _evenly_spaced_indices(num_samples: int, num_chosen: int | None) -> Tensor | slice:
    """Returns an index of `num_chosen` evenly spaced samples, or a slice of all, which avoids a copy."""
    if num_chosen is None or num_chosen >= num_samples:
        return slice(None)
    return torch.arange(num_chosen, device="cpu") * num_samples // num_chosen


def _has_batch_dimension(tensor: Tensor, size: int) -> bool:
    """Returns whether the first dimension is the batch of `size` samples."""
    return tensor.dim() > 0 and len(tensor) == size
