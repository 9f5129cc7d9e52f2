"""`ray-gossip data prepare`: reads a data set ahead of time, and shows what a run would train on."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator
from typing import TextIO

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress

from ray_gossip import data
from ray_gossip.config.data import DataConfig
from ray_gossip.data.images import FileImages
from ray_gossip.errors import DataError, to_masked_printable_line
from ray_gossip.text import format_count


def prepare(config: DataConfig, *, stream: TextIO) -> int:
    """Prints the classes with their counts, and what is skipped. It decodes each image of a folder once."""

    def show(lines: Iterable[str]) -> None:
        for line in lines:
            print(to_masked_printable_line(line), file=stream, flush=True)

    data.download_if_missing(config, show=lambda line: show([line]))
    with _progress_bar() as on_progress:
        dataset = data.load(config, on_progress=on_progress)
    for line in _class_table(dataset):
        print(line, file=stream)
    show(dataset.notices)

    num_train, num_test = len(dataset.train_labels), len(dataset.test_labels)
    if isinstance(images := dataset.images, FileImages):
        show(_first_files(dataset, images))
        augmentation = data.augmentation(config, in_shape=dataset.in_shape)
        with _progress_bar() as on_progress:
            num_train = images.read_all(dataset.train_inputs, augmentation, on_progress)
            num_test = images.read_all(dataset.test_inputs, data.Augmentation(), on_progress)
        show(notice.text for notice in images.notifier.take())
        if images.num_shrunk:
            show([images.describe_cache()])
        if not num_train or not num_test:
            split = "test" if num_train else "training"
            raise DataError(f"data.root={config.root}: no image of the {split} split can be read; check the files")

    counts = f"{num_train:,} training and {num_test:,} test {_describe_samples(dataset)}"
    show([f"{config.name or config.factory} is ready: {counts}, {dataset.labels_are}"])
    return 0


@contextlib.contextmanager
def _progress_bar() -> Iterator[data.OnProgress]:
    columns = *Progress.get_default_columns(), MofNCompleteColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task("decoding", total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def _class_table(dataset: data.Dataset) -> Iterator[str]:
    """Yields a line for each class, if each sample has one."""
    if dataset.num_classes is None or dataset.label_shape:
        return
    train = dataset.train_labels.bincount(minlength=dataset.num_classes).tolist()
    test = dataset.test_labels.bincount(minlength=dataset.num_classes).tolist()
    yield f"{'training':>10} {'test':>10}  class"
    for label, name in enumerate(dataset.class_names or range(dataset.num_classes)):
        yield f"{train[label]:>10,} {test[label]:>10,}  {to_masked_printable_line(str(name))}"


def _first_files(dataset: data.Dataset, images: FileImages) -> Iterator[str]:
    """Shows which folders have become the splits."""
    for split, numbers in (("training", dataset.train_inputs), ("test", dataset.test_inputs)):
        yield f"the {split} split begins with {images.files[int(numbers[0])]}"


def _describe_samples(dataset: data.Dataset) -> str:
    if not dataset.has_images:
        return f"samples, shape {list(dataset.in_shape)}"
    channels, height, width = dataset.in_shape
    return f"images, {height}x{width} in {format_count(channels, 'channel')}"
