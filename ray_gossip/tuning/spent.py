"""Removes the checkpoints of completed trials.

Stored sweeps pickle `Spent`, so do not rename or move it.
"""

from __future__ import annotations

import contextlib
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.driver.resume import CHECKPOINTS
from ray_gossip.system import storage


class Spent(Callback):
    """Removes the checkpoints of finished and early-stopped trials. Failed and interrupted trials keep theirs.

    The peers of a stopped trial save once more after Tune has reported its end. Those files are removed when the next
    trial or the sweep ends.

    Args:
        place: the sweep's folder.
    """

    _done: tuple[str, ...] = ()  # a class attribute, because instances that an earlier version pickled lack it

    def __init__(self, place: str) -> None:
        self._place = place

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        self._done += (str(trial),)
        self._remove_checkpoints()

    def on_experiment_end(self, trials: list[Trial], **info: Any) -> None:
        self._remove_checkpoints()

    def _remove_checkpoints(self) -> None:
        for trial in self._done:
            with contextlib.suppress(OSError):  # it does not exist, or a peer is still writing to it
                storage.remove_folder(storage.join_path(storage.join_path(self._place, trial), CHECKPOINTS))
