"""Creates Tune's trials: those of a resumed sweep again, and then one for each point of the searcher.

A resume starts a new Tuner, because `Tuner.restore` would unpickle our classes, with the first config and folder.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any

from ray.train._internal.session import _TrainingResult
from ray.tune import Checkpoint
from ray.tune.experiment import Experiment, Trial
from ray.tune.search import SearchAlgorithm, Searcher

from ray_gossip.system import storage
from ray_gossip.system.patch_targets import TESTED_RAY, check_patch_targets
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.results import EarlierAttempts
from ray_gossip.tuning.search import Points
from ray_gossip.tuning.stored import SearchState, TrialRecord
from ray_gossip.tuning.trial import METRICS_FILE

_CHECKPOINT_FOLDER = re.compile(r"checkpoint_(\d+)")  # as Tune names them


class TrialGenerator(SearchAlgorithm):
    """Gives Tune the trials of one attempt of a sweep.

    Args:
        place: the sweep's folder, or a URI.
        time_left_s: how long this attempt may take.
    """

    def __init__(self, searcher: Points, *, place: str, earlier: EarlierAttempts, time_left_s: float | None) -> None:
        self._searcher = searcher
        self._place = place
        self._earlier = earlier
        self._time_left_s = time_left_s
        names = [*earlier.folders, *(each.name for each in earlier.records)]
        self._last_number = max(map(_number_of, names), default=0)
        self._spec: dict[str, Any]  # what Tune wants in every trial
        self._began_at: float  # by the monotonic clock

    def add_configurations(self, experiments: list[Experiment]) -> None:
        self._spec = experiments[0].spec
        self._began_at = time.monotonic()

    def next_trial(self) -> Trial | None:
        trial_id = Trial.generate_id()
        point = Searcher.FINISHED if self.is_finished() else self._searcher.suggest(trial_id)
        if point == Searcher.FINISHED:
            self.set_finished()
            return None
        if point is None:
            return None

        self._last_number += 1
        return self._new_trial(self._last_number, trial_id, point)

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        self._searcher.on_trial_result(trial_id, result)

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        self._searcher.on_trial_complete(trial_id, result, error)

    def search_state(self, trials: Sequence[Trial]) -> SearchState:
        """Returns the state with which a resume would begin now."""
        time_left_s = self._time_left_s
        if time_left_s is not None:
            time_left_s -= time.monotonic() - self._began_at

        paths = {trial.trial_id: PurePosixPath(trial.checkpoint.path) for trial in trials if trial.checkpoint}
        checkpoints = {trial_id: f"{path.parent.name}/{path.name}" for trial_id, path in paths.items()}
        return SearchState(time_left_s, checkpoints, dict(self._searcher.num_skipped))

    def restore_trials(self) -> list[Trial]:
        """Returns the trials of the earlier attempts. Tune needs the ended ones too, or its state would lack them."""
        return [self._restore_trial(record) for record in self._earlier.records]

    def _restore_trial(self, record: TrialRecord) -> Trial:
        outcome = self._earlier.outcomes[record.trial_id]
        trial = self._new_trial(_number_of(record.name), record.trial_id, outcome.point)
        if outcome.end != "unfinished":
            trial.set_status(Trial.TERMINATED)
        elif record.status == Trial.TERMINATED:  # its results are lost, so it starts over
            return trial

        trial.run_metadata.num_failures = record.num_failures
        if record.last_result:
            trial.update_last_result(record.last_result)
        if record.trial_id in self._earlier.state.checkpoints:
            self._restore_checkpoints(trial, self._earlier.state.checkpoints[record.trial_id])
        return trial

    def _new_trial(self, number: int, trial_id: str, point: Point) -> Trial:
        trial = Trial(
            self._spec["run"],
            trial_id=trial_id,
            config=dict(point),
            evaluated_params=dict(point),
            experiment_tag=str(number),
            storage=self._spec["storage"],
            checkpoint_config=self._spec["checkpoint_config"],
            max_failures=self._spec["max_failures"],
        )
        # The name is short, because TensorBoard shows it with each curve.
        trial.custom_trial_name = f"trial-{number:03d}"
        trial.custom_dirname = trial.custom_trial_name
        trial.init_local_path()
        return trial

    def _restore_checkpoints(self, trial: Trial, latest: str) -> None:
        """Makes a trial of a population continue from the folder `latest`, which may be another trial's."""
        manager = trial.run_metadata.checkpoint_manager
        check_patch_targets(manager, "_latest_checkpoint_result", tested_with=TESTED_RAY)
        check_patch_targets(trial.storage, "current_checkpoint_index", tested_with=TESTED_RAY)

        # Tune deletes only the checkpoints that it knows, and must not use their numbers again.
        for name in sorted(storage.list_folders(storage.join_path(self._place, str(trial)))):
            if found := _CHECKPOINT_FOLDER.fullmatch(name):
                manager.register_checkpoint(_checkpoint_result(trial, f"{trial}/{name}", {}))
                trial.storage.current_checkpoint_index = int(found[1])

        try:
            metrics = json.loads(storage.read(storage.join_path(self._place, latest), METRICS_FILE))
        except FileNotFoundError:  # the user has deleted that trial
            manager._latest_checkpoint_result = None
        else:
            manager._latest_checkpoint_result = _checkpoint_result(trial, latest, trial.last_result | metrics)


def _checkpoint_result(trial: Trial, folder: str, metrics: dict[str, Any]) -> _TrainingResult:
    path = f"{trial.storage.experiment_fs_path}/{folder}"
    return _TrainingResult(Checkpoint(path, trial.storage.storage_filesystem), metrics)


def _number_of(name: str) -> int:
    return int(name.removeprefix("trial-"))
