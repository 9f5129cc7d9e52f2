"""Reads a run's TensorBoard curves as a table with one value in each row: the content of `curves.csv`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ray_gossip.telemetry.outputs.curves import is_repeated_curve
from ray_gossip.telemetry.outputs.event_file import (
    HIDDEN_PREFIX,
    SHOWN_PREFIX,
    read_last_valid_step,
    read_scalar_events,
    shown_name,
)

CURVES_FILE = "curves.csv"


class CurvePoint(NamedTuple):
    source: str  # `swarm`, or a peer such as `peer-03`
    metric: str  # the tag in TensorBoard
    step: int
    value: float
    wall_time: float


def curve_files(run_dir: Path, source: str = "*") -> list[Path]:
    """Returns the event files of the swarm and then the peers. Those of one source are in the order of their writing.

    A hidden file counts once, also after the user has given it a second name for TensorBoard.
    """
    files = {
        (path.parent.name != "swarm", path.parent.name, shown_name(path)): path
        for prefix in (SHOWN_PREFIX, HIDDEN_PREFIX)
        for path in run_dir.glob(f"{source}/{prefix}*")
        if path.parent.name == "swarm" or path.parent.name.startswith("peer-")
    }
    return [files[key] for key in sorted(files)]


def read_curves(run_dir: Path, source: str = "*") -> Iterator[CurvePoint]:
    """Yields the points that TensorBoard shows. Of consecutive points of a curve at one step, it takes the last."""
    latest: dict[tuple[str, str], CurvePoint] = {}
    for point in _read_valid_points(curve_files(run_dir, source)):
        before = latest.get((point.source, point.metric))
        if before is not None and before.step != point.step:
            yield before
        latest[point.source, point.metric] = point
    yield from latest.values()


def _read_valid_points(files: list[Path]) -> Iterator[CurvePoint]:
    """Leaves out the points of training that was lost: a later file says to which step the run has returned."""
    last_valid_steps = {path: read_last_valid_step(path) for path in files}
    for number, path in enumerate(files):
        source = path.parent.name
        later = [last_valid_steps[other] for other in files[number + 1 :] if other.parent == path.parent]
        last_valid_step = min(later, default=math.inf)

        for event, _ in read_scalar_events(path):
            for tag, value in event.values.items():
                if event.step <= last_valid_step and not is_repeated_curve(tag):
                    rounded = float(f"{value:.7g}")  # TensorBoard stores float32, so 0.1 would be 0.10000000149
                    yield CurvePoint(source, tag, event.step, rounded, round(event.wall_time, 3))
