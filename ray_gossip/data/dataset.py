"""`Dataset`: the labelled samples that the built-in training loop takes."""

from __future__ import annotations

import hashlib
import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.data.images import Images
from ray_gossip.errors import DataError
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes
from ray_gossip.text import format_count

OnProgress = Callable[[int, int], None]  # (images decoded so far, images to decode)

IGNORED = -100  # a label that loss and accuracy ignore, such as padding; as in torch's cross_entropy

_DIGEST_SAMPLES = 256  # inputs of each split that `Dataset.digest` reads
_CHUNK_ELEMENTS = 2**24  # checked at a time
_MAX_ROWS = 5  # named in an error message


@dataclass(frozen=True, kw_only=True)
class Scale:
    """Per-channel mean and standard deviation of images with values in 0..1. All peers must use the same."""

    mean: tuple[float, ...]
    std: tuple[float, ...]


IMAGENET_SCALE = Scale(mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225))


@dataclass(frozen=True, kw_only=True, eq=False)
class Dataset:
    """Labelled samples on the CPU, split for training and testing: images, tokens or any other tensors.

    Numpy arrays, pandas tables and lists are converted to tensors. A sample has one class label, many class labels
    (such as next tokens), or regression targets. The inputs may be memory-mapped; only the samples in use are read.
    Inputs in float64 reach the model as float32.

    Raises:
        DataError: dtypes or shapes do not fit together.
    """

    # [num_train, *in_shape]. Images: [num_train, channels, height, width] uint8, or float32 with mean 0 and variance 1.
    # Tokens: [num_train, length] int64.
    train_inputs: Tensor
    # [num_train, *label_shape]. Classes: int64 in 0..num_classes-1, or IGNORED if a sample has many labels. Regression
    # targets: float32. Other dtypes are converted.
    train_labels: Tensor
    test_inputs: Tensor  # [num_test, *in_shape], with the same dtype and scale
    test_labels: Tensor  # [num_test, *label_shape], with the same dtype
    num_classes: int | None = None  # for next-token labels, the vocabulary size; None for regression
    scale: Scale | None = None  # normalises uint8 images; if None, the model gets the inputs as they are
    notices: tuple[str, ...] = ()  # what was assumed while reading the samples; the run prints them
    class_names: tuple[str, ...] = ()  # for `load_model` and `predict`; if empty, the numbers of the classes
    images: Images | None = None  # internal: if set, the inputs are numbers of these images, [num_samples] int64
    held_out: Tensor | None = None  # internal: the indices of the training samples that serve for validation

    def __post_init__(self) -> None:
        tables = [inputs for inputs in (self.train_inputs, self.test_inputs) if hasattr(inputs, "columns")]
        if len({tuple(table.columns) for table in tables}) > 1:
            raise DataError(
                "train_inputs and test_inputs have different columns, or another column order: pass "
                "test_inputs[train_inputs.columns]"
            )
        for split in ("train", "test"):
            inputs = _to_tensor(f"{split}_inputs", getattr(self, f"{split}_inputs"))
            labels = _to_tensor(f"{split}_labels", getattr(self, f"{split}_labels"))
            if (counts := count_not_finite(labels)).any():
                raise DataError(describe_not_finite(f"{split}_labels", counts))
            if len(inputs) != len(labels):
                raise DataError(
                    f"{split}_inputs has {format_count(len(inputs), 'sample')}, but {split}_labels {len(labels):,}"
                )
            if self.num_classes is None:
                labels = labels.float() if labels.is_floating_point() else labels
            elif not labels.is_floating_point() or torch.equal(labels, labels.round()):
                labels = labels.long()  # pandas often stores classes as floats
            self._check_labels(f"{split}_labels", labels)
            object.__setattr__(self, f"{split}_inputs", inputs)  # the class is frozen
            object.__setattr__(self, f"{split}_labels", labels)
        for kind in ("inputs", "labels"):
            train = getattr(self, f"train_{kind}")
            test = getattr(self, f"test_{kind}")
            kinds = {torch.float32 if each.dtype == torch.float64 else each.dtype for each in (train, test)}
            if train.shape[1:] != test.shape[1:] or len(kinds) > 1:
                raise DataError(
                    f"train_{kind} and test_{kind} must have the same sample shape and dtype, not "
                    f"{list(train.shape[1:])} {train.dtype} and {list(test.shape[1:])} {test.dtype}"
                )
        if self.scale is not None and not self.has_images:
            raise DataError(f"scale is for images [channels, height, width], but samples are {list(self.in_shape)}")
        object.__setattr__(self, "class_names", tuple(map(str, self.class_names)))
        if self.class_names and len(self.class_names) != self.num_classes:
            raise DataError(f"class_names has {len(self.class_names)} names, but num_classes={self.num_classes}")

    def digest(self) -> str:
        """Returns a short digest with which peers detect that their data or its order differs.

        It covers all labels and 256 evenly spaced inputs of each split, so it is cheap even for gigabytes.
        """
        digest = hashlib.blake2b(digest_size=8)
        for inputs, labels in ((self.train_inputs, self.train_labels), (self.test_inputs, self.test_labels)):
            # A small split repeats some samples.
            indices = torch.arange(_DIGEST_SAMPLES, device="cpu") * len(inputs) // _DIGEST_SAMPLES
            digest.update(f"{list(inputs.shape)} {inputs.dtype} {list(labels.shape)} {self.num_classes}".encode())
            digest.update(tensor_to_bytes(labels))
            digest.update(tensor_to_bytes(inputs[indices]))
        digest.update(repr(self.scale).encode())
        if self.images is not None:
            digest.update(self.images.digest.encode())
        if self.held_out is not None:
            digest.update(tensor_to_bytes(self.held_out))
        return digest.hexdigest()

    def _check_labels(self, name: str, labels: Tensor) -> None:
        if self.num_classes is None:
            if labels.dtype != torch.float32:
                raise DataError(
                    f"{name} is {labels.dtype}: set num_classes for classification, or pass floats for regression"
                )
            return
        if labels.dtype != torch.int64:
            raise DataError(f"{name} must be int64 classes, not {labels.dtype}; for regression, leave out num_classes")
        if labels.dim() > 1:
            labels = labels[labels != IGNORED]
            if not len(labels):
                raise DataError(f"{name} is {IGNORED} everywhere: nothing is left to learn")
        lowest, highest = int(labels.min()), int(labels.max())
        if not 0 <= lowest <= highest < self.num_classes:
            raise DataError(f"{name} must lie in 0..{self.num_classes - 1} (num_classes - 1), not {lowest}..{highest}")

    @property
    def num_train(self) -> int:
        """The size of the training split."""
        return len(self.train_labels) - (0 if self.held_out is None else len(self.held_out))

    @property
    def train_indices(self) -> Tensor:
        """Those of the training samples that are not held out, [num_train] int64."""
        indices = torch.arange(len(self.train_labels), device="cpu")
        return indices if self.held_out is None else indices[~torch.isin(indices, self.held_out)]

    @property
    def in_shape(self) -> tuple[int, ...]:
        """The shape of one sample; (channels, height, width) for images."""
        return tuple(self.train_inputs.shape[1:]) if self.images is None else self.images.shape

    @property
    def label_shape(self) -> tuple[int, ...]:
        """The shape of one sample's labels; () for a single label."""
        return tuple(self.train_labels.shape[1:])

    @property
    def num_outputs(self) -> int:
        """The number of classes, or of regression targets per sample."""
        return math.prod(self.label_shape) if self.num_classes is None else self.num_classes

    @property
    def shapes(self) -> dict[str, Any]:
        """The keyword arguments of `models.build` that depend on the data."""
        is_double = self.train_inputs.dtype == torch.float64
        return {
            "in_shape": self.in_shape,
            "num_classes": self.num_classes,
            "num_outputs": self.num_outputs,
            "input_type": torch.float32 if self.scale is not None or is_double else self.train_inputs.dtype,
        }

    @property
    def labels_are(self) -> str:
        """A description of the labels, such as "10 classes"."""
        if self.num_classes is None:
            return f"{format_count(self.num_outputs, 'number')} to predict"
        return f"{self.num_classes} classes"

    @property
    def has_images(self) -> bool:
        """Whether a sample looks like an image, [channels, height, width]."""
        return len(self.in_shape) == 3


def count_not_finite(samples: Tensor) -> Tensor:
    """Counts each sample's values that are NaN or infinite in float32. Returns [num_samples] int64.

    Works in chunks, so the samples may be mapped from a file that is larger than memory.
    """
    counts = torch.zeros(len(samples), dtype=torch.int64, device="cpu")
    if samples.is_floating_point():
        size = max(1, _CHUNK_ELEMENTS // max(1, samples[0].numel()))
        for chunk, count in zip(torch.split(samples, size), torch.split(counts, size), strict=True):
            values = chunk.float()
            # A sum is finite only if all values are, and is twenty times faster to check.
            if not values.sum().isfinite():
                count.copy_((~values.isfinite()).reshape(len(chunk), -1).sum(1))
    return counts


def describe_not_finite(name: str, counts: Tensor) -> str:
    """Returns an error message for the tensor `name`, given the result of `count_not_finite` for it."""
    rows = counts.nonzero().flatten().tolist()
    total = int(counts.sum())
    named = ", ".join(map(str, rows[:_MAX_ROWS]))
    if len(rows) > _MAX_ROWS:
        named += f" and {len(rows) - _MAX_ROWS:,} more"
    values = "1 value that is" if total == 1 else f"{total:,} values that are"
    noun = "rows" if len(rows) > 1 else "row"
    return (
        f"{name} holds {values} NaN or infinite, in {noun} {named}: fill in what is missing, or leave these samples out"
    )


def _to_tensor(name: str, values: Any) -> Tensor:
    """Converts to a CPU tensor. It shares a numpy array's memory, so a memory-mapped file is not read.

    Raises:
        DataError: there are no samples, or they are not numeric.
    """
    if isinstance(values, Tensor):
        tensor = values.detach().cpu()
    else:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "The given NumPy array is not writable")  # it is only read
                tensor = torch.from_numpy(_to_array(values))
        except (TypeError, ValueError) as error:
            raise DataError(f"{name} cannot be converted to a tensor: {str(error).partition('. ')[0]}") from None
    if tensor.dim() == 0 or len(tensor) == 0:
        raise DataError(f"{name} holds no samples: its shape is {list(tensor.shape)}")
    return tensor


def _to_array(values: Any) -> NDArray[Any]:
    """Converts to an array that torch accepts, with NaN for missing values. Copies only if necessary."""
    if np.ma.is_masked(values):
        return _to_array(values.astype(np.float64).filled(np.nan))
    array = np.asarray(values)
    if array.dtype == object:  # a table with mixed column types or missing values
        is_table = hasattr(values, "to_numpy")
        array = values.to_numpy(dtype=np.float64, na_value=np.nan) if is_table else array.astype(np.float64)
    if not array.dtype.isnative:
        array = array.astype(array.dtype.newbyteorder("="))
    return array.copy() if any(stride < 0 for stride in array.strides) else array
