"""The `tracking:` section."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field, field_validator

from ray_gossip.config.section import Seconds, Section

# Each names a library, its extra, and a module in `telemetry/outputs/trackers/`.
TrackerName = Literal["mlflow", "wandb"]


class TrackingConfig(Section):
    """Experiment trackers. They get the config, the summary, and the same curves as TensorBoard."""

    to: tuple[TrackerName, ...] = ()
    """The trackers: mlflow, wandb (Weights & Biases), or both."""
    project: str | None = Field(None, min_length=1, max_length=128, coerce_numbers_to_str=True)
    """MLflow's experiment, or W&B's project. Unset: MLFLOW_EXPERIMENT_NAME or WANDB_PROJECT, or else ray_gossip."""
    group: str | None = Field(None, min_length=1, coerce_numbers_to_str=True)
    """A name that related runs share. Unset: for the trials of a sweep, the name of its folder."""
    mlflow_uri: str | None = Field(None, min_length=1, max_length=2000)
    """The MLflow server, such as http://HOST:5000. Unset: MLFLOW_TRACKING_URI."""
    wait_s: Seconds = 300.0
    """How long a run that has finished waits for a tracker that is slow or down."""

    @field_validator("to", mode="before")
    @classmethod
    def _accept_single_name(cls, value: Any) -> Any:
        return (value,) if isinstance(value, str) else value
