"""What `GossipTrainer.fit` returns."""

from __future__ import annotations

import contextlib
import functools
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray_gossip.errors import mask_secrets_for_printing
from ray_gossip.system import storage
from ray_gossip.system.mirror import Mirror
from ray_gossip.telemetry.outputs.curve_table import read_curves
from ray_gossip.telemetry.run_log import MODEL_FILES

if TYPE_CHECKING:
    import pandas


@dataclass(frozen=True)
class Checkpoint:
    """The averaged model of a run, in a folder or at a URI that holds `model.pt`."""

    path: Path | str  # a string only for a URI

    def __repr__(self) -> str:
        return f"Checkpoint(path={mask_secrets_for_printing(str(self.path))!r})"

    @contextlib.contextmanager
    def as_directory(self) -> Iterator[Path]:
        """Yields the run's folder, or for a URI a temporary copy of the model's files."""
        if not storage.is_uri(self.path):
            yield Path(self.path)
            return
        with tempfile.TemporaryDirectory(prefix="ray-gossip-") as folder:
            yield Path(self.to_directory(folder))

    def to_directory(self, path: Path | str | None = None) -> str:
        """Copies the model's files into a folder, by default a new temporary one, and returns that."""
        folder = tempfile.mkdtemp(prefix="ray-gossip-") if path is None else str(path)
        names = [name for name in storage.list_entries(str(self.path)) if name in MODEL_FILES]
        storage.copy_files(str(self.path), folder, names)
        return folder

    def state_dict(self) -> dict[str, Any]:
        """Loads the model's tensors on the CPU, for `load_state_dict`."""
        import torch

        with storage.open_for_reading(str(self.path), "model.pt") as file:
            state: dict[str, Any] = torch.load(file, map_location="cpu", weights_only=True)
        return state


@dataclass(frozen=True, kw_only=True)
class Result:
    """The result of a run."""

    metrics: dict[str, Any]  # the content of summary.json: merged_accuracy, peer_accuracy, rounds, samples_per_s, ...
    path: Path | str = field(repr=False)  # the run's folder, or its URI, which may hold a password
    checkpoint: Checkpoint
    error: None = None  # as in Ray's results; `fit` raises instead

    @functools.cached_property
    def metrics_dataframe(self) -> pandas.DataFrame:
        """The swarm's curves, with a row for each step and a column for each metric, such as `train/loss`."""
        import pandas

        if storage.is_uri(self.path):
            with Mirror(str(self.path), lambda name: name.startswith("swarm/")) as mirror:
                mirror.download()
                points = [*read_curves(mirror.folder, "swarm")]
        else:
            points = [*read_curves(Path(self.path), "swarm")]

        columns: dict[str, dict[int, float]] = {}
        for point in points:
            columns.setdefault(point.metric, {})[point.step] = point.value
        return pandas.DataFrame(columns).sort_index().rename_axis("step")
