"""The `data:` section."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, field_serializer, field_validator, model_validator

from ray_gossip.config.data_sources import DATA_SOURCES, DataSource, describe_sources, find_source
from ray_gossip.config.error_text import masked_repr
from ray_gossip.config.section import (
    Args,
    Meaning,
    Seconds,
    Section,
    check_args,
    check_factory,
    unset_name_if_factory,
)
from ray_gossip.system.folders import is_valid_path
from ray_gossip.system.storage import is_ray_job

_SHARED = Meaning(shared=True)
_CHANGEABLE = Meaning(changeable=True)

FOLDER_IMAGE_SIZE = 224
CLASS_PLACEHOLDER = "CLASS"  # in `train_split` and `val_split`

Mean = Annotated[float, Field(ge=-1000, le=1000)]  # a validator explains values for pixels in 0..255
Deviation = Annotated[float, Field(ge=1e-6, le=1000)]
NamePattern = Annotated[str, Field(min_length=1, coerce_numbers_to_str=True)]  # YAML reads 2019 as a number
EvaluatedSplit = Literal["test", "validation"]
ShardSize = Annotated[float, Field(ge=1e-6, le=1e6)]

if TYPE_CHECKING:
    SourceName = str
else:  # a type checker cannot follow this, but pydantic and `ray-gossip keys` do
    SourceName = Literal[tuple(DATA_SOURCES)]


class DataConfig(Section):
    """The data set, its batches, and how it is sharded."""

    name: Annotated[SourceName | None, _SHARED] = Field(
        "digits", description=f"A built-in data set. {describe_sources()}"
    )
    factory: Annotated[str | None, _SHARED] = None
    """Your own data set, instead of `name`: package.module:function, from the current folder or PYTHONPATH of every
    node. It takes `args`, and `root` if set, and returns the same ray_gossip.data.Dataset on every peer."""
    args: Annotated[Args, _SHARED] = Field(default_factory=dict)
    """Keyword arguments of `factory`, or of the source that `name` selects."""
    root: Annotated[Path | None, Meaning(option=True)] = None
    """The folder that holds cifar-10-batches-py or tiny-imagenet-200 on every node. For name=folder, it holds a
    folder of images for each class, or such folders in train/ and val/. ~ is each node's home."""
    train_split: NamePattern | None = None
    """For name=folder, the path within `root` that holds the training classes, such as trainset, train.X* or a dot.
    CLASS stands for the folder of a class, as in CLASS/Train. Unset: the run finds the splits, or says why not."""
    val_split: NamePattern | None = None
    """Likewise the test split. Unset beside `train_split`: the run holds out `val_share`."""
    skip: tuple[NamePattern, ...] = ()
    """The names of files and folders that name=folder leaves out at any depth, such as [unsorted, thumb_*]."""
    skip_masks: bool = True
    """Whether name=folder leaves out files such as masks/1.png and 1_mask.png, if their class has an image 1."""
    image_size: Annotated[int | None, _SHARED] = Field(None, ge=8, le=4096)
    """Resize images to a square of this many pixels. Unset: 224 for name=folder, otherwise their own size."""
    fit: Annotated[Literal["crop", "pad", "stretch"], _SHARED] = "crop"
    """How an image becomes a square. crop: it loses its ends. pad: it gets black bars. stretch: it is distorted."""
    mean: Annotated[tuple[Mean, ...] | None, _SHARED] = Field(None, min_length=1)
    """With `std`, normalizes pixels in 0..1: one value for each channel, or one for all, such as [0.5]. Unset: what
    the model expects, otherwise the data set's own (for name=folder, ImageNet's)."""
    std: Annotated[tuple[Deviation, ...] | None, _SHARED] = Field(None, min_length=1)
    """The standard deviation that belongs to `mean`."""
    eval_crop: Annotated[float, _SHARED] = Field(1.0, ge=0.1, le=1)
    """The share of an image's shorter side that evaluation sees, around its centre. ImageNet's recipes take 0.875."""
    val_share: Annotated[float, _SHARED] = Field(0.1, gt=0, lt=1)
    """The share of each class that name=folder holds out as the test split, if there is no val/."""
    holdout: Annotated[float | None, _SHARED] = Field(None, gt=0, lt=1)
    """The share of the training samples that serves for validation instead, such as 0.1. Every run holds out the same
    ones, from each class alike. All evaluations use them, and only the averaged model is also scored on the test
    split. Unset: all evaluations use the test split."""
    cache_mb: float = Field(1000.0, ge=0, le=1e9)
    """Megabytes of decoded images that the workers of each training process keep in memory, for name=folder."""
    disk_cache_gb: float = Field(20.0, ge=0, le=1e6)
    """Gigabytes in `cache` for shrunk copies of large images, which the peers and runs of a node share. 0: off."""
    workers: int | None = Field(None, ge=1, le=255)
    """Processes that decode and augment images for each training process. Unset: its share of `swarm.cpus_per_peer`,
    but at least eight, and at most the machine's cores. Raise it for a slow network disk."""
    download: bool = False
    """Download the data set into `root` if it is missing. A download has no deadline while it advances, and
    continues where it was cut."""
    cache: Path | None = None
    """The folder for decoded Tiny ImageNet (1.4 GB), if `root` is slow or read-only. Unset: `root`. For name=folder,
    it holds shrunk images, and should be on a local disk. Unset there: $TMPDIR or /var/tmp."""
    prepare_s: Seconds = 900.0
    """Seconds that a peer waits while another process decodes the data, or while that process's download stands still.
    `ray-gossip data prepare` does both ahead of time."""
    batch_size: Annotated[int, _CHANGEABLE] = Field(32, ge=1, le=1_000_000)
    """Samples in one batch of one peer."""
    augment: Annotated[Literal["auto", "none", "standard", "resized_crop"], _CHANGEABLE] = "auto"
    """standard: random crop, horizontal flip and cutout. resized_crop: a crop of random area and shape, and a flip.
    auto: standard for cifar10 and tiny_imagenet, resized_crop for folder, otherwise none."""
    crop_padding: Annotated[int, _CHANGEABLE] = Field(4, ge=0, le=1000)
    """Black pixels added on each side before the random crop; 0: no crop."""
    cutout: Annotated[int | None, _CHANGEABLE] = Field(None, ge=0, le=10_000)
    """Size in pixels of the masked square. Unset: a quarter of the image with augment=standard, otherwise 0. Raise it
    against overfitting; use 0 for a few epochs."""
    min_crop_area: Annotated[float, _CHANGEABLE] = Field(0.5, gt=0, le=1)
    """The smallest share of an image that augment=resized_crop takes. ImageNet's recipes take 0.08."""
    flip: Annotated[bool, _CHANGEABLE] = True
    """Whether `augment` mirrors half of the images. Switch it off if left and right matter, as for letters."""
    auto_augment: Annotated[Literal["none", "trivial", "rand"], _CHANGEABLE] = "none"
    """Also apply torchvision's TrivialAugmentWide, or its RandAugment with two operations of magnitude 9."""
    mixup: Annotated[float, _CHANGEABLE] = Field(0.0, ge=0, le=1000)
    """The alpha of mixup, such as 0.2; 0: off."""
    cutmix: Annotated[float, _CHANGEABLE] = Field(0.0, ge=0, le=1000)
    """The alpha of CutMix, such as 1; 0: off. With mixup too, each batch gets one of the two."""
    shards: Annotated[Literal["iid", "dirichlet", "label_sorted", "by_size"], _SHARED] = "iid"
    """How samples are split among peers. iid: at random, equally. dirichlet: each class in Dirichlet proportions.
    label_sorted: few classes for each peer. by_size: at random, by shard_sizes."""
    dirichlet_alpha: Annotated[float, _SHARED] = Field(0.5, ge=1e-9, le=1e9)
    """For shards=dirichlet: 100 is close to iid; 0.1 leaves a peer two or three classes. Each shard has at least half
    the mean size."""
    shard_sizes: Annotated[tuple[ShardSize, ...], _SHARED] = Field((), max_length=10_000)
    """Relative shard sizes for shards=by_size, such as [1, 4], repeated over the peers."""

    def _check_augmentation_fits_images(self, num_train: int, image_size: int) -> None:
        if self.batch_size > num_train:
            raise ValueError(
                f"batch_size={self.batch_size} is above the {num_train:,} samples of {self.name}; lower it"
            )
        for key, pixels in (("crop_padding", self.crop_padding), ("cutout", self.cutout or 0)):
            if self.has_augmentation and pixels >= (self.image_size or image_size):
                raise ValueError(f"{key}={pixels} covers whole images of {image_size}x{image_size}; lower it")

    @property
    def source(self) -> DataSource:
        """The row of `name` in the table of data sources."""
        return find_source(self.name)

    @property
    def num_train(self) -> int | None:
        """The number of training samples of a built-in data set; None for a factory, a folder and a text."""
        size = self.source.size
        return None if size is None else size.num_train - self.count_held_out(size.num_train)

    def count_held_out(self, num_samples: int) -> int:
        """Returns how many of these training samples `holdout` takes."""
        return max(1, round(self.holdout * num_samples)) if self.holdout else 0

    @property
    def evaluated_split(self) -> EvaluatedSplit:
        return "test" if self.holdout is None else "validation"

    @property
    def resolved_augment(self) -> str:
        """The value of `augment`, or what auto stands for."""
        return self.source.augment if self.augment == "auto" else self.augment

    @property
    def has_augmentation(self) -> bool:
        """Whether training images are cropped and flipped."""
        return self.resolved_augment != "none"

    def factory_args(self, signature: inspect.Signature | None) -> dict[str, Any]:
        """Returns the keyword arguments for `factory`. It gets `root`, with ~ expanded on this node, if it takes it."""
        takes_root = signature is None or any(
            each.name == "root" or each.kind is each.VAR_KEYWORD for each in signature.parameters.values()
        )
        return {"root": self.root.expanduser(), **self.args} if self.root is not None and takes_root else self.args

    def dataset_folder_if_missing(self) -> Path | None:
        """Returns the data set's folder if this machine has neither it nor a decoded cache, and download is off."""
        if self.source.archive is None or self.root is None or self.download:
            return None
        folder = self.root.expanduser() / self.source.archive.folder
        decoded = (self.cache or self.root).expanduser() / f"{folder.name}.npy"
        exists = folder.is_dir() or (self.source.uses_cache and decoded.is_file())
        return None if exists else folder

    @property
    def is_downloadable(self) -> bool:
        """Whether the data set is downloaded from its publisher and read from `root`."""
        return self.source.archive is not None

    @field_validator("root", "cache")
    @classmethod
    def _make_folder_absolute(cls, folder: Path | None) -> Path | None:
        if folder is None:
            return None
        if not is_valid_path(folder):
            raise ValueError(f"{masked_repr(str(folder))} is not a valid folder name")
        if not str(folder).startswith("~"):
            return folder.absolute()
        try:
            folder.expanduser()
        except RuntimeError:
            raise ValueError(f"there is no home folder {folder.parts[0]} here; give the full path") from None
        return folder

    @field_validator("train_split", "val_split")
    @classmethod
    def _check_split_is_within_root(cls, pattern: str | None) -> str | None:
        if pattern is not None and (pattern.startswith(("/", "~/")) or ".." in Path(pattern).parts):
            raise ValueError(f"give a path relative to data.root and within it, not {masked_repr(pattern)}")
        return pattern

    @field_validator("skip")
    @classmethod
    def _check_skip_has_names(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        if any("/" in name for name in names):
            raise ValueError("give the names of files or folders, without a /")
        return names

    @field_serializer("root", "cache", when_used="json-unless-none")
    def _keep_folder_of_job_relative(self, folder: Path) -> str:
        """A saved config must not point into a job's working directory, which Ray deletes."""
        is_uploaded = is_ray_job() and folder.is_relative_to(Path.cwd())
        return str(folder.relative_to(Path.cwd()) if is_uploaded else folder)

    @model_validator(mode="before")
    @classmethod
    def _unset_default_name_if_factory_set(cls, values: Any) -> Any:
        return unset_name_if_factory(values)

    @model_validator(mode="after")
    def _check_consistent(self) -> DataConfig:
        check_factory(self.name, self.factory)
        check_args(self.name, self.factory, self.args)
        if self.source.needs_root and self.root is None:
            raise ValueError(f"name={self.name} is read from disk: set data.root to the folder that holds it")
        if (self.shards == "by_size") != bool(self.shard_sizes):
            raise ValueError("shards=by_size and shard_sizes=[...] need each other; set both, or neither")
        if self.val_split is not None and self.train_split is None:
            raise ValueError(f"val_split={self.val_split} names only one split; set train_split too")
        if (self.mean is None) != (self.std is None):
            raise ValueError("mean=[...] and std=[...] need each other; set both, or neither")
        if self.mean is not None and max(self.mean) > 1:
            raise ValueError(f"mean={list(self.mean)} is for pixels in 0..1; divide mean and std by 255")
        if self.source.size is not None:
            self._check_augmentation_fits_images(self.source.size.num_train, self.source.size.in_shape[-1])
            if (self.num_train or 0) < self.batch_size:
                raise ValueError(f"holdout={self.holdout:g} leaves less than a batch to train on; lower it")
        return self
