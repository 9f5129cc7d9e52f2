"""Evaluates a model on the test or the validation split, and recalibrates BatchNorm statistics."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from ray_gossip.builtin.criterion import BatchSum, Criterion, EvaluationResult, map_tensors, mean_over_batches
from ray_gossip.config.data import EvaluatedSplit
from ray_gossip.config.schema import Config
from ray_gossip.data import Batch, Dataset, Normaliser, batches_of
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import ConfusionCounts, Statistics
from ray_gossip.state.eval_mode import eval_mode, training_batch_norm_layers
from ray_gossip.state.tensors.device import autocast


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

Split = Literal["train", "test"]  # of `Dataset`, whose training samples include those for validation


def find_samples(dataset: Dataset, split: EvaluatedSplit) -> tuple[Split, Tensor]:
    """Returns which tensors of the data set hold the samples of a split, and their indices there."""
    if split == "validation" and dataset.held_out is not None:
        return "train", dataset.held_out
    return "test", torch.arange(len(dataset.test_labels), device="cpu")


class Evaluator:
    """Evaluates models on a data set, which stays on the host. Their modes and statistics do not change.

    Args:
        layout: the memory format of normalised images.
        notifier: gets what the user should know about the scores.
    """

    def __init__(
        self,
        config: Config,
        dataset: Dataset,
        criterion: Criterion,
        *,
        device: torch.device,
        layout: torch.memory_format,
        notifier: Notifier,
    ) -> None:
        self._config = config
        self._dataset = dataset
        self._criterion = criterion
        self._device = device
        self._layout = layout
        self._notifier = notifier
        self._normalise = Normaliser(dataset.scale, device=device, layout=layout)
        elements = max(math.prod(dataset.in_shape), math.prod(dataset.label_shape) * (dataset.num_classes or 1))
        self._batch_size = max(3, min(_BATCH_SIZE, _BATCH_ELEMENTS // elements))
        self._output_bytes = 0  # of one sample
        self._predictions: list[Tensor] = []  # of the latest evaluation: label and predicted class, [batch_size, 2]

    @property
    def confusion_counts(self) -> ConfusionCounts:
        """Those of the latest evaluation. Empty unless each sample has one class, and the model gives logits."""
        counts = Counter((label, predicted) for each in self._predictions for label, predicted in each.cpu().tolist())
        return tuple((*pair, count) for pair, count in sorted(counts.items()))

    def batches(self, split: Split, indices: Tensor) -> Iterator[Batch]:
        """Yields these samples in batches on the device, without augmentation, and without unreadable images.

        The batches have nearly equal sizes, so that none has the single sample that BatchNorm rejects.
        """
        all_inputs, all_labels = getattr(self._dataset, f"{split}_inputs"), getattr(self._dataset, f"{split}_labels")
        for part in indices.tensor_split(math.ceil(len(indices) / self._batch_size)):
            inputs, labels = all_inputs[part], all_labels[part]
            if self._dataset.images is not None:
                inputs, readable = self._dataset.images.read_for_evaluation(inputs)
                labels = labels[readable]
            if len(labels):
                yield self._normalise(inputs.to(self._device)), labels.to(self._device)

    def evaluate(
        self,
        model: nn.Module,
        num_samples: int | None,
        on_batch: Callable[[float], None],
        *,
        split: EvaluatedSplit = "test",
    ) -> EvaluationResult:
        """Evaluates on this many evenly spaced samples, or on all. `on_batch` gets the share that is done."""
        source, indices = find_samples(self._dataset, split)
        indices = indices[_evenly_spaced_indices(len(indices), num_samples)]
        stride, num_done = self._metric_stride(len(indices)), 0
        sums, kept_outputs, kept_labels = defaultdict[str, list[BatchSum]](list), [], []
        self._predictions.clear()
        with eval_mode(model):
            for outputs, labels in self._forward(model, source, indices):
                if labels.dim() == 1 and self._criterion.can_compute_accuracy(outputs, labels):
                    self._predictions.append(torch.stack([labels, outputs.argmax(dim=1)], dim=1))
                for name, batch_sum in self._criterion.batch_loss_and_accuracy_sums(outputs, labels.clone()).items():
                    sums[name].append(batch_sum)
                if self._criterion.has_metrics:
                    kept_outputs.append(map_tensors(partial(_subsample, size=len(labels), stride=stride), outputs))
                    kept_labels.append(labels[::stride].cpu())
                num_done += len(labels)
                on_batch(num_done / len(indices))
        if num_samples is None and num_done < len(indices):
            self._notifier.say_once(
                "partial_evaluation",
                f"the accuracy is that of {num_done:,} of {len(indices):,} {split} images, the readable ones",
            )
        means = {name: mean_over_batches(each) for name, each in sums.items()}
        if kept_labels:
            joined = _concatenate_outputs(kept_outputs, sizes=[*map(len, kept_labels)])
            means |= self._criterion.compute_metrics(joined, torch.cat(kept_labels), notifier=self._notifier)
        return EvaluationResult(accuracy=means.pop("accuracy", None), loss=means.pop("loss", math.nan), metrics=means)

    def choose_batch_norm_statistics(self, model: nn.Module) -> Statistics:
        """Recomputes BatchNorm's statistics, keeps the old or the new ones by their loss, and returns which.

        It computes them on augmented samples, as training did, and compares them on plain ones, as the model will get.
        Both are training samples, so that the other splits stay unseen.
        """
        config, layers = self._config, training_batch_norm_layers(model)
        num_samples = min(config.train.recalibrate_samples, self._dataset.num_train)
        if not layers or not num_samples:
            return "averaged" if layers else "none"
        generator = torch.Generator().manual_seed(config.seed)
        order = self._dataset.train_indices[torch.randperm(self._dataset.num_train, generator=generator, device="cpu")]
        buffers = [(each, each.clone()) for each in model.buffers() if each.layout == torch.strided]
        loss_before = self._training_loss(model, order[-num_samples:])
        num_batches = math.ceil(num_samples / self._batch_size)
        data = config.data.model_copy(update={"batch_size": max(2, math.ceil(num_samples / num_batches))})
        batches = batches_of(
            self._dataset, order[:num_samples], data, seed=config.seed, device=self._device, layout=self._layout
        )
        with autocast(config, self._device):
            recalibrate_batch_norm(layers, model, (inputs for inputs, _ in islice(batches, num_batches)))
        if self._training_loss(model, order[-num_samples:]) <= loss_before or math.isnan(loss_before):
            return "recalibrated"
        for buffer, before in buffers:
            if not buffer.equal(before):  # a constant may be an expanded view, which cannot be written
                buffer.copy_(before)
        return "averaged"

    def check_metrics(self, outputs: Any, *, size: int) -> None:
        """Tries `train.metrics` before training, and measures the outputs that they need. Raises ConfigError.

        It uses the labels of the whole split, because metrics such as AUC need samples of all classes.

        Args:
            outputs: the model's outputs for the first `size` samples. They are repeated for the others.
        """
        tensors: list[Tensor] = []
        map_tensors(tensors.append, outputs)
        self._output_bytes = sum(each.nbytes // size for each in tensors if _has_batch_dimension(each, size))
        split = self._config.data.evaluated_split
        source, samples = find_samples(self._dataset, split)
        num_samples = len(samples)
        all_labels = getattr(self._dataset, f"{source}_labels")[samples]
        parts = all_labels.tensor_split(math.ceil(num_samples / self._batch_size))
        labels = torch.cat([each[:: self._metric_stride(num_samples)] for each in parts])
        indices = torch.arange(len(labels), device="cpu") % size

        def repeat_for_all_samples(tensor: Tensor) -> Tensor:
            return tensor.detach().cpu()[indices] if _has_batch_dimension(tensor, size) else tensor.detach().cpu()

        self._criterion.compute_metrics(map_tensors(repeat_for_all_samples, outputs), labels)
        if len(labels) < num_samples:
            self._notifier.say(
                "partial_evaluation",
                f"train.metrics are measured on {len(labels):,} of {num_samples:,} {split} samples: the model's "
                f"outputs for all of them take {self._output_bytes * num_samples / 1e9:.1f} GB",
            )

    def _metric_stride(self, num_samples: int) -> int:
        """Returns n so that the outputs of every n-th sample fit into the memory limit of `train.metrics`."""
        return max(1, math.ceil(self._output_bytes * num_samples / _MAX_OUTPUT_BYTES))

    def _training_loss(self, model: nn.Module, indices: Tensor) -> float:
        with eval_mode(model):
            batches = self._forward(model, "train", indices)
            sums = [self._criterion.batch_loss_and_accuracy_sums(*each)["loss"] for each in batches]
        return mean_over_batches(sums) if sums else math.nan

    def _forward(self, model: nn.Module, split: Split, indices: Tensor) -> Iterator[tuple[Any, Tensor]]:
        for inputs, labels in self.batches(split, indices):
            with torch.no_grad(), autocast(self._config, self._device):
                outputs = model(inputs)
            yield outputs, labels


def _subsample(tensor: Tensor, *, size: int, stride: int) -> Tensor:
    return (tensor[::stride] if _has_batch_dimension(tensor, size) else tensor).cpu()


def _concatenate_outputs(outputs: Sequence[Any], *, sizes: list[int]) -> Any:
    """Joins the outputs of all batches, as if the model had processed the split at once."""

    def join(*parts: Tensor) -> Tensor:
        if not parts[0].dim():  # one number for each batch, such as an auxiliary loss
            return torch.stack(parts).double().mean()
        return torch.cat(parts) if [*map(len, parts)] == sizes else parts[0]

    return map_tensors(join, *outputs)


def _evenly_spaced_indices(num_samples: int, num_chosen: int | None) -> Tensor:
    num_chosen = min(num_samples, num_chosen or num_samples)
    return torch.arange(num_chosen, device="cpu") * num_samples // num_chosen


def _has_batch_dimension(tensor: Tensor, size: int) -> bool:
    """Returns whether the first dimension is the batch of `size` samples."""
    return tensor.dim() > 0 and len(tensor) == size
