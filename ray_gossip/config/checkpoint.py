"""The `checkpoint:` section."""

from __future__ import annotations

import re
from typing import Any

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.section import Positive, Seconds, Section

_OBJECTIVE = re.compile(r"(max|min):.+")


class CheckpointConfig(Section):
    """When and where the state of every peer is saved for --resume."""

    every_s: Seconds | None = 600.0
    """Seconds between checkpoints. A run also saves when it ends or is stopped (Ctrl-C, SIGTERM). Unset this and
    every_steps to never save."""
    every_steps: Positive | None = None
    """Local steps between checkpoints, instead of every_s."""
    keep: Positive = 2
    """Number of recent checkpoints to keep."""
    num_models: Positive | None = None
    """Only this many peers store their model and optimizer; the others resume from these. The position in the data is
    still that of all. Use 2 or 3 for a large model whose peers average often. Unset: all peers."""
    best_by: str | None = None
    """Also keep the best checkpoint by the peers' mean of a metric: max:accuracy, min:loss, ..."""
    place: str | None = Field(None, min_length=1, max_length=2000)
    """A folder on the driver's node, or a URI (s3://bucket/name); each run gets a folder of its own in it. Unset, and
    in sweeps: checkpoints/ in the run's folder."""

    @model_validator(mode="before")
    @classmethod
    def _unset_every_s_if_every_steps_set(cls, values: Any) -> Any:
        if isinstance(values, dict) and values.get("every_steps") is not None:
            if values.get("every_s") is not None:
                raise ValueError("every_s and every_steps are both set; keep one of them")
            values = {**values, "every_s": None}
        return values

    @field_validator("best_by")
    @classmethod
    def _check_objective(cls, best_by: str | None) -> str | None:
        if best_by is not None and not _OBJECTIVE.fullmatch(best_by):
            raise ValueError(f"expected max:METRIC or min:METRIC, such as max:accuracy, got {best_by}")
        return best_by

    @property
    def is_enabled(self) -> bool:
        return self.every_s is not None or self.every_steps is not None
