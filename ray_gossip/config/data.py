"""The `data:` section."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, field_serializer, field_validator, model_validator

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

ShardSize = Annotated[float, Field(ge=1e-6, le=1e6)]

_SIZES = {  # number of training samples, and image size in pixels
    "digits": (1433, 8),
    "cifar10": (50_000, 32),
    "tiny_imagenet": (100_000, 64),
}
_FOLDERS = {"cifar10": "cifar-10-batches-py", "tiny_imagenet": "tiny-imagenet-200"}  # names in the published archives


class DataConfig(Section):
    """The data set, its batches, and how it is sharded."""

    name: Annotated[Literal["digits", "cifar10", "tiny_imagenet", "text"] | None, _SHARED] = "digits"
    """A built-in data set. digits: 1,797 images of 8x8, no download. cifar10: 60,000 of 32x32. tiny_imagenet: 110,000
    of 64x64 in 200 classes. text: the bytes of your own text files."""
    factory: Annotated[str | None, _SHARED] = None
    """Your own data set, instead of `name`: package.module:function, from the current folder or PYTHONPATH of every
    node. It takes `args`, and `root` if set, and returns the same ray_gossip.data.Dataset on every peer."""
    args: Annotated[Args, _SHARED] = Field(default_factory=dict)
    """Keyword arguments of `factory`. For name=text: path (a file, a folder, a pattern with *, or a list of these),
    length (32 bytes in a sample), and encoding (of files that are not Unicode; unset: it is guessed)."""
    root: Annotated[Path | None, Meaning(option=True)] = None
    """The folder that holds cifar-10-batches-py or tiny-imagenet-200 on every node. ~ is each node's home."""
    download: bool = False
    """Download the data set into `root` if it is missing."""
    cache: Path | None = None
    """The folder for decoded Tiny ImageNet (1.4 GB), if `root` is slow or read-only. Unset: `root`."""
    prepare_s: Seconds = 900.0
    """Seconds that a peer waits while another process downloads or decodes the data. `ray-gossip data prepare` does
    that ahead of time."""
    batch_size: Annotated[int, _CHANGEABLE] = Field(32, ge=1, le=1_000_000)
    """Samples in one batch of one peer."""
    augment: Annotated[Literal["auto", "none", "standard"], _CHANGEABLE] = "auto"
    """standard: random crop, horizontal flip and cutout. auto: standard for cifar10 and tiny_imagenet, otherwise
    none."""
    crop_padding: Annotated[int, _CHANGEABLE] = Field(4, ge=0, le=1000)
    """Black pixels added on each side before the random crop; 0: no crop."""
    cutout: Annotated[int | None, _CHANGEABLE] = Field(None, ge=0, le=10_000)
    """Size in pixels of the masked square. Unset: a quarter of the image. Raise it against overfitting; use 0 for a few
    epochs."""
    shards: Annotated[Literal["iid", "dirichlet", "label_sorted", "by_size"], _SHARED] = "iid"
    """How samples are split among peers. iid: at random, equally. dirichlet: each class in Dirichlet proportions.
    label_sorted: few classes for each peer. by_size: at random, by shard_sizes."""
    dirichlet_alpha: Annotated[float, _SHARED] = Field(0.5, ge=1e-9, le=1e9)
    """For shards=dirichlet: 100 is close to iid; 0.1 leaves a peer two or three classes."""
    shard_sizes: Annotated[tuple[ShardSize, ...], _SHARED] = Field((), max_length=10_000)
    """Relative shard sizes for shards=by_size, such as [1, 4], repeated over the peers."""

    def _check_augmentation_fits_images(self, num_train: int, image_size: int) -> None:
        if self.batch_size > num_train:
            raise ValueError(
                f"batch_size={self.batch_size} is above the {num_train:,} samples of {self.name}; lower it"
            )
        for key, pixels in (("crop_padding", self.crop_padding), ("cutout", self.cutout or 0)):
            if self.has_augmentation and pixels >= image_size:
                raise ValueError(f"{key}={pixels} covers whole images of {image_size}x{image_size}; lower it")

    @property
    def num_train(self) -> int | None:
        """The number of training samples of a built-in data set; None for a factory and a text."""
        return _SIZES[self.name][0] if self.name in _SIZES else None

    @property
    def has_augmentation(self) -> bool:
        """Whether training images are augmented."""
        return self.augment == "standard" or (self.augment == "auto" and self.is_downloadable)

    @property
    def factory_args(self) -> dict[str, Any]:
        """The keyword arguments for `factory`, with ~ in `root` expanded on this node."""
        return {**({} if self.root is None else {"root": self.root.expanduser()}), **self.args}

    def dataset_folder_if_missing(self) -> Path | None:
        """Returns the data set's folder if this machine has neither it nor a decoded cache, and download is off."""
        if self.name not in _FOLDERS or self.root is None or self.download:
            return None
        folder = self.root.expanduser() / _FOLDERS[self.name]
        decoded = (self.cache or self.root).expanduser() / f"{folder.name}.npy"
        exists = folder.is_dir() or (self.name == "tiny_imagenet" and decoded.is_file())
        return None if exists else folder

    @property
    def is_downloadable(self) -> bool:
        """Whether the data set is downloaded from its publisher and read from `root`."""
        return self.name in _FOLDERS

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
        if self.is_downloadable and self.root is None:
            raise ValueError(f"name={self.name} is read from disk: set data.root to the folder that holds it")
        if (self.shards == "by_size") != bool(self.shard_sizes):
            raise ValueError("shards=by_size and shard_sizes=[...] need each other; set both, or neither")
        if self.name in _SIZES:
            self._check_augmentation_fits_images(*_SIZES[self.name])
        return self
