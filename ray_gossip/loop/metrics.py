"""Turns what a loop passes to `peer.report` into the points of curves."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from ray_gossip.errors import to_masked_printable_line

_MAX_NAME_LENGTH = 100  # of a metric
_MAX_ELEMENTS = 200  # of one metric: each becomes a curve for every peer
_MIN_IMAGE_SIDE = 6  # a narrower array is probably a table, such as three scores for each class
_USE_WRITER = "log images and histograms with SummaryWriter(peer.log_dir)"
_TOO_MANY_ELEMENTS = f"it has more than {_MAX_ELEMENTS} elements; {_USE_WRITER}"


def metrics_to_scalars(metrics: Any) -> tuple[dict[str, float], dict[str, str]]:
    """Returns the values that metrics add to curves, and by name why the other metrics cannot be drawn.

    A tensor, an array, a list or a mapping has a curve for each of its elements: `f1/0`, `f1/1`, ...
    """
    if not isinstance(metrics, Mapping):
        return {}, {type(metrics).__name__: "expected a mapping of names to numbers"}
    points, skipped = dict[str, float](), dict[str, str]()
    for name, value in metrics.items():
        try:
            of_value = dict(islice(_flatten_metric(str(name), value), _MAX_ELEMENTS + 1))
            if len(of_value) > _MAX_ELEMENTS:
                raise ValueError(_TOO_MANY_ELEMENTS)
            points |= of_value
        except Exception as error:  # the user's object may raise anything, and a curve is not worth a failed run
            skipped[to_masked_printable_line(repr(name))] = to_masked_printable_line(str(error) or type(error).__name__)
    return points, skipped


def _flatten_metric(name: str, value: Any) -> Iterator[tuple[str, float]]:
    if hasattr(value, "tolist"):  # torch, numpy and pandas
        if (size := math.prod(value.shape)) > _MAX_ELEMENTS:
            raise ValueError(_TOO_MANY_ELEMENTS)
        if sum(side >= _MIN_IMAGE_SIDE for side in value.shape) >= 2:
            raise ValueError(f"it looks like an image; {_USE_WRITER}, or pass its tolist() for {size} curves")
        value = value.item() if size == 1 else value.tolist()
    if isinstance(value, (Mapping, list, tuple)):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _flatten_metric(f"{name}/{key}", part)
    elif not name or not name.isprintable():
        raise ValueError("a name must be one line of text")
    else:
        yield _shorten_metric_name(name), float(value)


def _shorten_metric_name(name: str) -> str:
    """Keeps the end of a long name, after a checksum that keeps different names apart."""
    if len(name) <= _MAX_NAME_LENGTH:
        return name
    checksum = f"{zlib.crc32(name.encode()):08x}~"
    return checksum + name[len(checksum) - _MAX_NAME_LENGTH :]
