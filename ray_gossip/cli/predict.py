"""`ray-gossip predict`: classifies image files with the model of a run."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TextIO

import torch

from ray_gossip.api.saved_model import load_model
from ray_gossip.errors import ConfigError, DataError, first_line
from ray_gossip.system.image_folders import walk_images

_BATCH_SIZE = 32


def predict(run: str, paths: Sequence[str], *, stream: TextIO, error_stream: TextIO) -> int:
    """Prints each image's path, class and probability, separated by tabs. Returns 1 if it has skipped an image."""
    files = [file for path in paths for file in _list_images(path, error_stream)]
    model, exit_code = load_model(run), 0
    for start in range(0, len(files), _BATCH_SIZE):
        names, inputs = [], []
        for file in files[start : start + _BATCH_SIZE]:
            try:
                inputs.append(model.preprocess(file))
                names.append(file)
            except DataError as error:
                print(f"skipping {error}", file=error_stream)
                exit_code = 1
        if not inputs:
            continue
        with torch.no_grad():
            logits = model(torch.stack(inputs))
        if not isinstance(logits, torch.Tensor) or logits.shape != (len(inputs), len(model.class_names)):
            raise ConfigError(f"the model of {run} gives no logit for each class: use ray_gossip.load_model in Python")
        for name, probability, label in zip(names, *logits.softmax(1).max(1), strict=True):
            print(_escape(name), _escape(model.class_names[label]), f"{probability:.4f}", sep="\t", file=stream)
        stream.flush()
    return exit_code


def _list_images(path: str, error_stream: TextIO) -> Iterator[str]:
    def skip(file: str) -> None:
        print(f"skipping {_escape(file)}: it is of no known image format", file=error_stream)

    if not os.path.isdir(path):  # noqa: PTH112 - Path("") would be the current folder
        yield path
        return
    try:
        files = sorted(entry.path for entry in walk_images(Path(path), skip))
    except OSError as error:
        raise DataError(f"cannot read {error.filename} ({first_line(error)}): name the images instead") from None
    if not files:
        raise DataError(f"{path} holds no images: name image files, or a folder with some")
    yield from files


def _escape(name: str) -> str:
    """Keeps a name in its column and its line. Others stay as they are, so that a script can open the path."""
    controls = {each for each in name if each < " " or "\x7f" <= each <= "\x9f" or "\ud800" <= each <= "\udfff"}
    return "".join(each.encode("unicode_escape").decode() if each in controls else each for each in name)
