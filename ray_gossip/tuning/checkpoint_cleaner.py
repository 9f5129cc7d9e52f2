"""Removes the checkpoints of completed trials, except those from which a leading setting can train on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.driver.resume import CHECKPOINTS
from ray_gossip.system import storage
from ray_gossip.system.outages import Patience
from ray_gossip.tuning.outcome import Outcome, rank_conditions
from ray_gossip.tuning.results import end_after
from ray_gossip.tuning.sweep import Sweep

_NUM_LEADERS = 3  # of each condition, because further seeds may change their order


class CheckpointCleaner(Callback):
    """Removes the checkpoints of finished and early-stopped trials, but for one trial of each leading setting.

    Failed and interrupted trials keep theirs. So do those that had ended before a resume, which the user may have
    trained on since. The peers of a stopped trial save once more after Tune has reported its end. Those files are
    removed when the next trial or the sweep ends.

    Args:
        place: the sweep's folder, or a URI.
        outcomes_of: returns the latest outcome of each of these trials.
    """

    def __init__(self, sweep: Sweep, place: str, outcomes_of: Callable[[list[Trial]], list[Outcome]]) -> None:
        self._sweep = sweep
        self._place = place
        self._outcomes_of = outcomes_of
        self._kept: set[str] = set()
        self._unneeded: list[str] = []

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        outcomes = {each.name: each for each in self._outcomes_of(trials)}
        # Tune marks the trial as terminated only after this call.
        outcomes[str(trial)] = replace(outcomes[str(trial)], end=end_after(trial.last_result))
        ended = [each for each in outcomes.values() if each.end != "unfinished"]

        candidates = {*self._kept, str(trial)}
        self._kept = self._choose_trials_of_leaders(ended, candidates)
        self._unneeded += sorted(candidates - self._kept)
        self._remove_checkpoints(self._unneeded[-16:])  # only recent trials still save, and a URI's requests cost

    def on_experiment_end(self, trials: list[Trial], **info: Any) -> None:
        self._remove_checkpoints(self._unneeded)

    def _choose_trials_of_leaders(self, outcomes: list[Outcome], candidates: set[str]) -> set[str]:
        chosen: set[str] = set()
        for ranking in rank_conditions(self._sweep, outcomes):
            for setting in ranking.measured[:_NUM_LEADERS]:
                usable = [each.name for each in setting.in_order if each.has_trained_without_failing]
                chosen.update([name for name in usable if name in candidates][:1])
        return chosen

    def _remove_checkpoints(self, trials: list[str]) -> None:
        for trial in trials:
            try:
                with Patience(0.0):  # Tune's loop must not wait for the bucket
                    storage.remove_folder(storage.join_path(storage.join_path(self._place, trial), CHECKPOINTS))
            except OSError as error:  # usually it does not exist, or a peer is still writing to it
                if storage.is_passing_error(error):
                    return
