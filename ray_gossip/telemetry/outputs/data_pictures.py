"""Draws what a model was given and what it gets wrong: a training batch, and its confusion matrix or worst classes."""

from __future__ import annotations

import io
import math
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from ray_gossip.events.records import BatchPreview, Confusion, Record

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MAX_CLASSES = 20  # in a matrix, and in the list of the worst
_MAX_NAME = 22  # characters
_NUM_COLUMNS = 4


def draw_pictures(record: Record) -> dict[str, bytes]:
    """Returns the PNGs of a record by their tags. Most records have none."""
    if isinstance(record, BatchPreview) and record.pixels:
        return {"data/batch": _to_png(plot_batch(record))}
    if isinstance(record, Confusion) and len(record.class_names) <= _MAX_CLASSES:
        return {"merged/confusion_matrix": _to_png(plot_confusion_matrix(record))}
    if isinstance(record, Confusion):
        return {"merged/worst_classes": _to_png(plot_worst_classes(record))}
    return {}


def plot_batch(batch: BatchPreview) -> Figure:
    import numpy as np
    from matplotlib.figure import Figure

    images = np.frombuffer(batch.pixels, np.uint8).reshape(-1, *batch.size, 3)
    height, width = (0.92 * each / max(batch.size) for each in batch.size)  # a column has the width 1
    row_height = height + 0.06 + 0.1 * max(map(len, batch.labels))
    top, bottom = -0.25, row_height * math.ceil(len(images) / _NUM_COLUMNS)

    figure = Figure(figsize=(1.75 * _NUM_COLUMNS, 1.75 * (bottom - top)), dpi=100)
    axes = figure.add_axes((0, 0, 1, 1))  # one for all images, which is several times faster than one for each
    axes.text(_NUM_COLUMNS / 2, top / 2, "A training batch, as the model gets it", ha="center", va="center", size=12)
    for index, (image, labels) in enumerate(zip(images, batch.labels, strict=True)):
        x, y = index % _NUM_COLUMNS + 0.5, index // _NUM_COLUMNS * row_height
        axes.imshow(image, extent=(x - width / 2, x + width / 2, y + height, y), interpolation="nearest")
        axes.text(x, y + height + 0.02, "\n".join(map(_as_label, labels)), ha="center", va="top", size=9)
    axes.set(xlim=(0, _NUM_COLUMNS), ylim=(bottom, top))
    axes.set_axis_off()
    return figure


def plot_confusion_matrix(confusion: Confusion) -> Figure:
    """The colour is the share of the row, so that a rare class shows as clearly as a common one."""
    from matplotlib.figure import Figure

    names, rows = [*map(_as_label, confusion.class_names)], _predictions_by_label(confusion)
    classes = range(len(names))
    shares = [[rows[label][each] / max(1, rows[label].total()) for each in classes] for label in classes]

    side = 3.5 + 0.3 * len(names)
    figure = Figure(figsize=(side + 0.5, side), dpi=100, layout="constrained")
    figure.suptitle(f"The final model on the {confusion.split} split")
    axes = figure.subplots()
    axes.imshow(shares, cmap="Blues", vmin=0, vmax=1, aspect="auto", interpolation="nearest")
    axes.set(xlabel="predicted class", ylabel="true class")
    axes.set_xticks(classes, names, rotation=45, ha="right", rotation_mode="anchor")
    axes.set_yticks(classes, names)
    for label, predicted, count in confusion.counts:
        colour = "white" if shares[label][predicted] > 0.5 else "black"
        axes.text(predicted, label, str(count), ha="center", va="center", color=colour, size=8, in_layout=False)
    return figure


def plot_worst_classes(confusion: Confusion) -> Figure:
    from matplotlib.figure import Figure

    names, rows = confusion.class_names, _predictions_by_label(confusion)
    accuracies = {label: row[label] / row.total() for label, row in rows.items()}
    worst = sorted(rows, key=lambda label: (accuracies[label], -rows[label].total()))[:_MAX_CLASSES]

    figure = Figure(figsize=(7.5, 1.2 + 0.27 * len(worst)), dpi=100, layout="constrained")
    figure.suptitle(f"The final model's {len(worst)} worst of {len(names):,} classes")
    axes = figure.subplots()
    axes.barh(range(len(worst)), [accuracies[label] for label in worst], color="lightsteelblue")
    axes.set_yticks(range(len(worst)), [_as_label(names[label]) for label in worst])
    axes.set(xlim=(0, 1), ylim=(len(worst) - 0.5, -0.5), xlabel=f"accuracy on the {confusion.split} split")
    for place, label in enumerate(worst):
        text = f"{rows[label][label]:,} of {rows[label].total():,} right"
        if mistakes := [each for each, _ in rows[label].most_common(2) if each != label]:
            text += f", {rows[label][mistakes[0]]:,} taken for {_as_label(names[mistakes[0]])}"
        axes.text(0.01, place, text, va="center", size=9)
    return figure


def _predictions_by_label(confusion: Confusion) -> dict[int, Counter[int]]:
    rows = defaultdict[int, Counter[int]](Counter)
    for label, predicted, count in confusion.counts:
        rows[label][predicted] = count
    return rows


def _as_label(name: str) -> str:
    """Shortens a name, and escapes the letters that the font lacks, and the $ that would begin a formula."""
    from matplotlib.font_manager import FontProperties, findfont, get_font

    font = get_font(findfont(FontProperties()))
    name = "".join(each if font.get_char_index(ord(each)) else ascii(each)[1:-1] for each in name)
    if len(name) > _MAX_NAME:  # long names often begin alike
        name = f"{name[: _MAX_NAME // 2 - 1]}…{name[-_MAX_NAME // 2 :]}"
    return name.replace("$", r"\$")


def _to_png(figure: Figure) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png")
    return buffer.getvalue()
