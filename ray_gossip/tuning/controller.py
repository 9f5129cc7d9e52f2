"""Changes what Tune's controller has no option for."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Collection
from typing import Any
from unittest.mock import patch

from ray.tune.execution.tune_controller import TuneController
from ray.tune.experiment import Trial
from ray.tune.stopper import TimeoutStopper

from ray_gossip.config import SwarmConfig
from ray_gossip.driver.placement import WaitForRoom
from ray_gossip.errors import SwarmError
from ray_gossip.system.environment import TRIAL_CLEANUP_S
from ray_gossip.system.patch_targets import TESTED_RAY, check_patch_targets
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.metrics import HOPELESS
from ray_gossip.tuning.progress import LOG


def adjusted_controller(
    *, new_budget_s: float | None, swarm_of: Callable[[Point], SwarmConfig], unfinished: Collection[str]
) -> contextlib.AbstractContextManager[Any]:
    """Returns a context within which Tune runs its trials with the controller below.

    Args:
        new_budget_s: replaces the time budget with which a resumed sweep began.
        swarm_of: returns what the trial of a point reserves.
        unfinished: the ids of the stored trials that must run, even if Tune remembers that they have ended.
    """
    # Tune saves the attributes of its controller, so these are none.
    wait: WaitForRoom | None = None
    latest_failure: Exception | None = None

    class Controller(TuneController):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            names = ("_actor_force_cleanup_timeout", "_stopper", "_resetting_trials", "_trial_task_failure")
            check_patch_targets(self, *names, "_actor_manager.num_live_actors", tested_with=TESTED_RAY)

            # Tune kills the trials of a stopped sweep after 10 s, whatever TUNE_FORCE_TRIAL_CLEANUP_S says.
            self._actor_force_cleanup_timeout = TRIAL_CLEANUP_S
            if new_budget_s is not None:
                self._stopper = TimeoutStopper(new_budget_s)

        def add_trial(self, trial: Trial) -> None:
            if trial.status == Trial.TERMINATED and trial.trial_id in unfinished:
                trial = _start_over(trial)
            super().add_trial(trial)

        def step(self) -> None:
            """Raises SwarmError if no trial has found room for too long."""
            nonlocal wait
            super().step()
            pending = next((each for each in self.get_live_trials() if each.status == Trial.PENDING), None)
            if pending is None or self._actor_manager.num_live_actors:
                wait = None
                return
            wait = wait or WaitForRoom(swarm_of(pending.config).model_copy(update={"min_peers": None}))
            try:
                if notice := wait.check():
                    LOG.info(notice.text)
            except SwarmError:
                self.checkpoint(force=True, wait=True)  # for a resume
                raise

        def _trial_task_failure(self, trial: Trial, exception: Exception) -> None:
            nonlocal latest_failure
            if exception is latest_failure:  # Tune reports the death of a reused process twice, and drops the trial
                return
            latest_failure = exception

            if trial in self._resetting_trials:  # the process of an earlier trial has died, which is not its fault
                self._resetting_trials.remove(trial)
                trial.max_failures += 1
            if trial.last_result.get(HOPELESS):  # only a resume tries again, because the user may have mended it
                with patch.object(Trial, "should_recover", return_value=False):
                    super()._trial_task_failure(trial, exception)
            else:
                super()._trial_task_failure(trial, exception)

    return patch("ray.tune.tune.TuneController", Controller)


def _start_over(trial: Trial) -> Trial:
    """Returns a pending trial with the same id, name and point, but without results and checkpoints."""
    # Tune would upload its own copy of the old results, or give the trial another folder beside that copy.
    shutil.rmtree(trial.local_path, ignore_errors=True)
    new = trial.reset()
    new.trial_id = trial.trial_id
    return new
