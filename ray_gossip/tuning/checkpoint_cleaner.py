"""Removes the checkpoints of completed trials."""

from __future__ import annotations

from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.driver.resume import CHECKPOINTS
from ray_gossip.system import storage
from ray_gossip.system.outages import Patience


class CheckpointCleaner(Callback):
    """Removes the checkpoints of finished and early-stopped trials. Failed and interrupted trials keep theirs.

    The peers of a stopped trial save once more after Tune has reported its end. Those files are removed when the next
    trial or the sweep ends.

    Args:
        place: the sweep's folder, or a URI.
    """

    def __init__(self, place: str) -> None:
        self._place = place
        self._done: list[str] = []

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        self._done.append(str(trial))
        self._remove_checkpoints(self._done[-16:])  # only recent trials still save, and at a URI each costs requests

    def on_experiment_end(self, trials: list[Trial], **info: Any) -> None:
        self._remove_checkpoints(self._done)

    def _remove_checkpoints(self, trials: list[str]) -> None:
        for trial in trials:
            try:
                with Patience(0.0):  # Tune's loop must not wait for the bucket
                    storage.remove_folder(storage.join_path(storage.join_path(self._place, trial), CHECKPOINTS))
            except OSError as error:  # usually it does not exist, or a peer is still writing to it
                if storage.is_passing_error(error):
                    return
