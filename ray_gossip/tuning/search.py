"""Adapts Tune's searchers and schedulers to a sweep. They choose the next trial, and stop bad trials early."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from ray import tune
from ray.tune.experiment import Trial
from ray.tune.schedulers import (
    ASHAScheduler,
    FIFOScheduler,
    MedianStoppingRule,
    PopulationBasedTraining,
    TrialScheduler,
)
from ray.tune.search import Searcher

from ray_gossip.errors import ConfigError
from ray_gossip.system.patch_targets import TESTED_RAY, check_patch_targets
from ray_gossip.tuning.baselines import VARIANT, Point
from ray_gossip.tuning.metrics import ERROR_TEXT, HOPELESS, comparable_objective_value
from ray_gossip.tuning.outcome import Outcome, has_run_out_of_time
from ray_gossip.tuning.planning import (
    count_untried_values,
    estimate_num_trials,
    first_points,
    follow_up_points,
    have_all_failed_alike,
    untried_points,
)
from ray_gossip.tuning.points import Contest, is_spared
from ray_gossip.tuning.progress import LOG
from ray_gossip.tuning.results import end_after, select_metrics
from ray_gossip.tuning.settings import Objective, is_maximized, is_user_metric, objective_metric_name
from ray_gossip.tuning.space import Choice, Distribution
from ray_gossip.tuning.stored import read_trial_results
from ray_gossip.tuning.sweep import Sweep

if TYPE_CHECKING:
    from ray_gossip.tuning.optuna_search import OptunaSearch

_MAX_ATTEMPTS = 100  # to perturb values such that they are valid together


class Points:
    """Suggests a list of points in order, then Optuna's, and at last those that `planning.py` derives from results.

    Args:
        stored: the trials of a resumed sweep, by their id. Those that have run out of time are repeated.
        num_skipped: see `OptunaSearch`.
    """

    def __init__(
        self,
        sweep: Sweep,
        points: list[Point],
        stored: Mapping[str, Outcome] | None = None,
        *,
        num_skipped: Mapping[str, int] | None = None,
    ) -> None:
        self.num_skipped = Counter(num_skipped or {})
        self._sweep = sweep
        self._points = points
        self._outcomes = {key: each for key, each in (stored or {}).items() if not has_run_out_of_time(sweep, each)}
        self._is_resumed = bool(self._outcomes)
        self._left = first_points(sweep, points)
        if self._is_resumed:
            self._left = untried_points(sweep, self._left, [*self._outcomes.values()])
        self._is_waiting = False  # no point can follow until another trial has ended

        self._optuna: OptunaSearch | None = None
        if sweep.settings.tune.searcher == "optuna":
            from ray_gossip.tuning import optuna_search

            self._optuna = optuna_search.OptunaSearch(sweep, self.num_skipped)

    def suggest(self, trial_id: str) -> Any:
        """Returns a point, or None if Tune should ask again later, or `Searcher.FINISHED`."""
        outcomes = [*self._outcomes.values()]
        num_running = sum(each.end == "unfinished" for each in outcomes)
        if self._is_waiting or num_running >= (self._sweep.settings.max_concurrent or math.inf):
            return None

        self._left = self._left or self._plan_next_points(outcomes)
        if self._left and not self._is_resumed and have_all_failed_alike(outcomes):
            self._left.sort(key=lambda point: -count_untried_values(self._sweep, point, outcomes))
            if not self._has_untried_values(outcomes):
                return self._give_up() if not num_running else None
        if not self._left:
            self._is_waiting = num_running > 0
            return None if self._is_waiting else Searcher.FINISHED

        point = self._left.pop(0)
        self._outcomes[trial_id] = Outcome(f"trial-{len(outcomes) + 1:03d}", point, "unfinished", {}, [], "", 0)
        return point

    def _has_untried_values(self, outcomes: list[Outcome]) -> bool:
        """Returns whether the next point has one, or Optuna may still suggest one."""
        sweep, points = self._sweep, self._left[:1]
        for variant in sweep.variants if self._optuna is not None else ():
            choices = {key: each for key, each in sweep.space_of(variant).items() if isinstance(each, Choice)}
            points += [{VARIANT: variant, key: value} for key, each in choices.items() for value in each.values]
        return any(count_untried_values(sweep, point, outcomes) for point in points)

    def _give_up(self) -> str:
        LOG.info("the sweep ends, because each swept value has had that error: mend it, and add --resume")
        return str(Searcher.FINISHED)

    def _plan_next_points(self, outcomes: list[Outcome]) -> list[Point]:
        if self._optuna is not None and (point := self._optuna.suggest(outcomes)) is not None:
            return [point]
        return follow_up_points(self._sweep, self._points, outcomes)

    def count_remaining(self) -> int:
        """Returns about how many trials have not ended yet. The repeats depend on results that are still to come."""
        outcomes = [*self._outcomes.values()]
        num_trials = estimate_num_trials(self._sweep, self._points, outcomes)
        if self._optuna is not None:
            num_trials += self._optuna.count_remaining(outcomes)
        return num_trials - sum(each.end != "unfinished" for each in outcomes)

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Notes trials that cannot succeed, because Tune passes on no result with an error."""
        if result.get(HOPELESS):
            cause = "" if result.get("local_step") else result.get(ERROR_TEXT, "")
            self._outcomes[trial_id] = replace(self._outcomes[trial_id], metrics={HOPELESS: 1}, cause=cause)

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        outcome = self._outcomes[trial_id]
        if error:
            self._outcomes[trial_id] = replace(outcome, end="failed")
        else:
            self._outcomes[trial_id] = replace(
                outcome, end=end_after(result or {}), metrics=select_metrics(result or {})
            )
        self._is_waiting = False


def build_scheduler(sweep: Sweep, *, max_steps: int, num_at_once: int, place: str) -> TrialScheduler:
    """Returns the scheduler, which compares trials by the evaluations of their peers.

    Args:
        place: the sweep's folder, or a URI.
        max_steps: the local steps of the longest trial.
        num_at_once: how many trials fit into the cluster at once.
    """
    settings = sweep.settings.tune
    metric = sweep.settings.scheduler_objective
    options: dict[str, Any] = {
        "metric": metric,
        "mode": "max" if is_maximized(metric) else "min",
        "time_attr": "local_step",
    }
    grace_steps = sweep.settings.grace_steps
    match settings.scheduler:
        case "asha":
            rungs: dict[str, Any] = {"max_t": max_steps, "reduction_factor": settings.reduction}
            rungs |= {"grace_period": grace_steps, "stop_last_trials": False}
            return _OneForEachContest(sweep, partial(_SparingASHA, place, **options, **rungs))
        case "median":
            # an infinite time slice keeps it from pausing trials
            options |= {"grace_period": grace_steps, "min_time_slice": math.inf}
            return _OneForEachContest(sweep, partial(_SparingMedian, place, **options))
        case "pbt":
            return _Population(sweep, num_at_once=num_at_once, **options)
    return FIFOScheduler()


class _OneForEachContest(FIFOScheduler):
    """Gives each condition and variant its own scheduler, so that a trial is not stopped for its link or its method."""

    def __init__(self, sweep: Sweep, build: Callable[[], TrialScheduler]) -> None:
        super().__init__()
        self._sweep = sweep
        self._schedulers = defaultdict[Contest, TrialScheduler](build)

    def _scheduler_of(self, trial: Trial) -> TrialScheduler:
        return self._schedulers[self._sweep.contest(trial.config)]

    def on_trial_add(self, controller: Any, trial: Trial) -> None:
        self._scheduler_of(trial).on_trial_add(controller, trial)

    def on_trial_result(self, controller: Any, trial: Trial, result: dict[str, Any]) -> str:
        return str(self._scheduler_of(trial).on_trial_result(controller, trial, result))

    def on_trial_complete(self, controller: Any, trial: Trial, result: dict[str, Any]) -> None:
        self._scheduler_of(trial).on_trial_complete(controller, trial, result)

    def on_trial_remove(self, controller: Any, trial: Trial) -> None:
        self._scheduler_of(trial).on_trial_remove(controller, trial)


class _Sparing:
    """A scheduler mixin that passes on only comparable results, and none of the baselines and repeats.

    These are never stopped, so they would crowd all other trials out of ASHA's last rung. Until there is an
    averaged model, the mean of the peers stands in for its metric.
    """

    metric = None  # disables Tune's check that every result has the metric, which a loop may report only later

    def on_trial_result(self, controller: Any, trial: Trial, result: dict[str, Any]) -> str:
        metric: Objective = self._metric  # type: ignore[attr-defined]
        # A metric that has not been reported yet is no reason to stop a loop.
        is_pending = is_user_metric(metric) and objective_metric_name(metric) not in result
        if is_spared(trial.config) or not result["local_step"] or is_pending:
            return TrialScheduler.CONTINUE
        return super().on_trial_result(controller, trial, self._with_bounded_objective(result))  # type: ignore[misc]

    def on_trial_complete(self, controller: Any, trial: Trial, result: dict[str, Any]) -> None:
        if is_spared(trial.config):
            super().on_trial_remove(controller, trial)  # type: ignore[misc]
        else:
            super().on_trial_complete(controller, trial, self._with_bounded_objective(result))  # type: ignore[misc]

    def _with_bounded_objective(self, result: dict[str, Any]) -> dict[str, Any]:
        metric: Objective = self._metric  # type: ignore[attr-defined]
        return {**result, metric: _softsign(comparable_objective_value(metric, result))}


def _softsign(value: float) -> float:
    """Maps a value monotonically to [-1, 1], because infinity would make percentiles and means useless."""
    return value / (1.0 + abs(value)) if math.isfinite(value) else math.copysign(1.0, value)


class _Remembering(_Sparing):
    """A scheduler mixin that replays the stored results of a trial, because each resume has a new scheduler.

    Otherwise a resumed sweep would compare trials again, such as one at step 6,000 with one at step 14,000.
    """

    def __init__(self, place: str, **options: Any) -> None:
        super().__init__(**options)
        check_patch_targets(self, "_metric", tested_with=TESTED_RAY)
        self._place = place

    def on_trial_add(self, controller: Any, trial: Trial) -> None:
        super().on_trial_add(controller, trial)  # type: ignore[misc]
        for result in read_trial_results(self._place, str(trial)):
            self.on_trial_result(controller, trial, result)  # its decisions were already applied


class _SparingASHA(_Remembering, ASHAScheduler):
    pass


class _SparingMedian(_Remembering, MedianStoppingRule):
    """The median rule with one result per evaluation, because it stores all results and scans them each time."""

    def __init__(self, place: str, **options: Any) -> None:
        super().__init__(place, **options)
        check_patch_targets(self, "_stopped_trials", tested_with=TESTED_RAY)
        self._seen_at: dict[Trial, float] = {}

    def on_trial_result(self, controller: Any, trial: Trial, result: dict[str, Any]) -> str:
        if self._seen_at.get(trial) == result["local_step"]:
            return TrialScheduler.CONTINUE
        self._seen_at[trial] = result["local_step"]
        self._stopped_trials.discard(trial)  # a replayed or retried trial may have been stopped before
        return super().on_trial_result(controller, trial, result)


class _Population(_Sparing, PopulationBasedTraining):
    """Population based training: bad trials continue from the state of good ones, with perturbed values.

    If the cluster cannot hold all trials at once, they take turns. At the end of its turn a trial is saved and its
    swarm is stopped, and the trial with the fewest steps runs next.
    """

    def __init__(self, sweep: Sweep, *, num_at_once: int, **options: Any) -> None:
        varied = {key: each for key, each in sweep.space.items() if not sweep.equal_points(None, key)} or sweep.space
        super().__init__(
            **options,
            perturbation_interval=sweep.settings.perturb_steps,
            burn_in_period=sweep.settings.grace_steps,
            hyperparam_mutations={key: _pbt_mutations(distribution) for key, distribution in varied.items()},
        )
        check_patch_targets(self, "_metric", "_trial_state", tested_with=TESTED_RAY)
        check_patch_targets(
            PopulationBasedTraining, "_get_new_config(self, trial, trial_to_clone)", tested_with=TESTED_RAY
        )
        self._sweep = sweep
        self._num_at_once = num_at_once

    def on_trial_add(self, controller: Any, trial: Trial) -> None:
        super().on_trial_add(controller, trial)
        checkpoint = trial.latest_checkpoint_result
        if checkpoint is not None:  # after a failure or an interruption, its turn starts at the checkpoint
            turn = self._trial_state[trial]
            turn.last_perturbation_time = turn.last_train_time = checkpoint.metrics["local_step"]

    def on_trial_result(self, controller: Any, trial: Trial, result: dict[str, Any]) -> str:
        decision = super().on_trial_result(controller, trial, result)
        if decision == TrialScheduler.PAUSE and len(controller.get_live_trials()) <= self._num_at_once:
            return TrialScheduler.CONTINUE  # all trials fit, so a pending one is only restarting
        return decision

    def _get_new_config(self, trial: Trial, trial_to_clone: Trial) -> tuple[Point, dict[str, str]]:
        """Perturbs values like Tune, but keeps them within their ranges and valid together."""
        for _ in range(_MAX_ATTEMPTS):
            point, operations = super()._get_new_config(trial, trial_to_clone)
            point |= {key: distribution.clamp(point[key]) for key, distribution in self._sweep.space.items()}
            try:
                self._sweep.config(point)
            except ConfigError:
                continue
            return point, operations
        return dict(trial_to_clone.config), {}


def _pbt_mutations(distribution: Distribution) -> Any:
    return list(distribution.values) if isinstance(distribution, Choice) else _to_tune_domain(distribution)


def _to_tune_domain(distribution: Distribution) -> Any:
    if isinstance(distribution, Choice):
        return tune.choice(distribution.values)
    if distribution.kind == "randint":
        return tune.randint(int(distribution.low), int(distribution.high) + 1)
    return getattr(tune, distribution.kind)(distribution.low, distribution.high)
