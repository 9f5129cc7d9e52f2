"""The `checkpoint:` section."""

from __future__ import annotations

import re
from typing import Any

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.section import Positive, Seconds, Section

_OBJECTIVE = re.compile(r"(max|min):.+")


class CheckpointConfig(Section):
    """What a run that is interrupted goes on from, with --resume: the state of every peer."""

    every_s: Seconds | None = 600.0
    """Seconds between two checkpoints, or more if saving takes longer. A run also saves when it ends or is stopped
    (Ctrl-C, SIGTERM); a crash loses the work since the last checkpoint. Unset this and every_steps to never save."""
    every_steps: Positive | None = None
    """Local steps between two checkpoints, instead of every_s."""
    keep: Positive = 2
    """Number of recent checkpoints to keep. Older ones are removed."""
    best_by: str | None = None
    """Also keep the best checkpoint by the peers' mean of an evaluated or reported metric, such as max:accuracy or
    min:loss."""
    place: str | None = Field(None, min_length=1, max_length=2000)
    """A folder that all nodes share, or a URI such as s3://bucket/name. Checkpoints go below it, under the name of the
    run's folder. Unset: checkpoints/ in the run's folder, which the trials of a sweep always use."""

    @model_validator(mode="before")
    @classmethod
    def _one_clock(cls, values: Any) -> Any:
        if isinstance(values, dict) and values.get("every_steps") is not None:
            if values.get("every_s") not in (None, cls.model_fields["every_s"].default):
                raise ValueError("every_s and every_steps are both set; keep one of them")
            values = {**values, "every_s": None}
        return values

    @field_validator("best_by")
    @classmethod
    def _objective(cls, best_by: str | None) -> str | None:
        if best_by is not None and not _OBJECTIVE.fullmatch(best_by):
            raise ValueError(f"{best_by} is no objective; write max:accuracy, min:loss, or what is reported")
        return best_by

    @property
    def is_on(self) -> bool:
        return self.every_s is not None or self.every_steps is not None
