"""The interface of an experiment tracker.

To add one, name its library in `config/tracking.py`, and subclass `Tracker` in a module of that name in this folder.
Import the library only inside methods, so that a mistake in the settings is reported at once.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.errors import ConfigError
from ray_gossip.telemetry.outputs.event_file import ScalarEvent

DEFAULT_PROJECT = "ray_gossip"

Status = Literal["finished", "stopped", "failed"]


class Entry(NamedTuple):
    """A run as a tracker lists it."""

    key: str  # unique, and the same after a resume
    name: str
    config: Mapping[str, Any]  # by dotted key, with secrets masked
    run_dir: Path


class Tracker(ABC):
    """One entry in a tracker. Its methods may block. After an error, it is closed, and a new one continues."""

    entry_id: str  # in the tracker; if a resumed run gets another one, it sends all points again
    location: str  # where the user finds the entry
    # Only for a library that queues: how many events the server had at the start, plus those that were added since.
    num_events: int | None = None
    is_stored_only_at_end = False  # nobody can tell which points are stored, until `finish` has returned

    @classmethod  # noqa: B027
    def check_settings(cls, settings: TrackingConfig) -> None:
        """Raises ConfigError for a mistake. The driver calls it before a run, so it must not use the network."""

    @abstractmethod
    def __init__(self, entry: Entry, settings: TrackingConfig) -> None:
        """Creates the entry, or continues the one with its key."""

    @abstractmethod
    def add_points(self, events: Sequence[ScalarEvent]) -> None:
        """Adds points to the curves. The steps of different curves come in any order.

        A point may come twice. The points must be stored when this returns, unless the attributes say otherwise.
        """

    @abstractmethod
    def finish(self, status: Status, summary: Mapping[str, Any]) -> None:
        """Ends the entry, and waits until all points are stored. The summary has dotted keys."""

    def close(self) -> None:  # noqa: B027
        """Frees what the library holds for the entry, whether it has finished or not."""


def tracker_class(name: str) -> type[Tracker]:
    module = importlib.import_module(f"{__package__}.{name}")
    return next(each for each in Tracker.__subclasses__() if each.__module__ == module.__name__)


def check_trackers(settings: TrackingConfig) -> None:
    """Raises ConfigError if a tracker's library is missing, or its settings are wrong. Imports the libraries."""
    for name in settings.to:
        library = importlib.util.find_spec(name)
        if library is None or library.origin is None:  # a plain folder, such as ./wandb, has no origin
            raise ConfigError(f"tracking.to={name} needs its library: in ray_gossip's folder, pip install '.[{name}]'")
        tracker_class(name).check_settings(settings)
        importlib.import_module(name)  # in its thread, it would race the driver's imports of the same packages


def tracker_environment(settings: TrackingConfig) -> dict[str, str]:
    """Returns the environment variables of this process that the trackers read, such as WANDB_MODE."""
    prefixes = tuple(f"{name.upper()}_" for name in settings.to)
    return {name: value for name, value in os.environ.items() if name.startswith(prefixes)}
