"""Changes what Tune's controller has no option for."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import asdict
from typing import Any
from unittest.mock import patch

from ray.tune.execution.tune_controller import TuneController
from ray.tune.experiment import Trial

from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.driver.placement import WaitForRoom
from ray_gossip.errors import SwarmError
from ray_gossip.system.environment import TRIAL_CLEANUP_S
from ray_gossip.system.patch_targets import TESTED_RAY, check_patch_targets
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.metrics import HOPELESS
from ray_gossip.tuning.progress import LOG
from ray_gossip.tuning.stored import SEARCH_STATE_KEY
from ray_gossip.tuning.trial_generator import TrialGenerator


def adjusted_controller(
    generator: TrialGenerator, *, swarm_of: Callable[[Point], SwarmConfig]
) -> contextlib.AbstractContextManager[Any]:
    """Returns a context within which Tune runs its trials with the controller below.

    Args:
        swarm_of: returns what the trial of a point reserves.
    """
    # Tune saves the attributes of its controller, so these are none.
    wait: WaitForRoom | None = None
    latest_failure: Exception | None = None

    class Controller(TuneController):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            names = ("_actor_force_cleanup_timeout", "_resetting_trials", "_trial_task_failure")
            check_patch_targets(self, *names, "_actor_manager.num_live_actors", tested_with=TESTED_RAY)
            check_patch_targets(TuneController, "setup_experiments", tested_with=TESTED_RAY)

            # Tune kills the trials of a stopped sweep after 10 s, whatever TUNE_FORCE_TRIAL_CLEANUP_S says.
            self._actor_force_cleanup_timeout = TRIAL_CLEANUP_S

        def setup_experiments(self, *args: Any, **kwargs: Any) -> None:
            """Adds all stored trials before the first step, so that Tune never saves a state that lacks some."""
            super().setup_experiments(*args, **kwargs)
            for trial in generator.restore_trials():
                self.add_trial(trial)

        def __getstate__(self) -> dict[str, Any]:
            """Returns what Tune writes to its state file, beside the trials."""
            return {**super().__getstate__(), SEARCH_STATE_KEY: asdict(generator.search_state(self.get_trials()))}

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
