"""Adapts Tune's searchers and schedulers to a sweep. They choose the next trial, and stop bad trials early."""

from __future__ import annotations

import math
import pickle
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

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
from ray_gossip.tuning import earlier
from ray_gossip.tuning.metrics import HOPELESS, comparable_objective_value, displayed_metric_names
from ray_gossip.tuning.outcome import End, Outcome, repeat_points
from ray_gossip.tuning.settings import Objective, is_maximized, is_user_metric, objective_metric_name
from ray_gossip.tuning.space import Choice, Distribution
from ray_gossip.tuning.sweep import REPEAT, Point, Sweep, is_spared

_MAX_ATTEMPTS = 100  # the search ends after this many invalid suggestions in a row


class Points(Searcher):
    """Suggests a list of points in order, then those of an adaptive searcher, and at last repeats with other seeds."""

    def __init__(self, sweep: Sweep, points: list[Point], *, learning: Searcher | None = None) -> None:
        super().__init__()
        self._sweep = sweep
        self._left = list(points)
        self._learning = learning
        self._suggested: dict[str, str] = {}  # trial id -> the id under which the adaptive searcher knows it
        self._hopeless = set[str]()  # trials that fail because of their values, not because of the cluster
        self._outcomes: dict[str, Outcome] = {}  # by trial id

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ = {"_outcomes": {}} | state  # earlier versions pickled none

    def suggest(self, trial_id: str) -> Any:
        point = self._left.pop(0) if self._left else self._suggest_adaptively(trial_id)
        outcomes = [*self._outcomes.values()]
        if point is None and self._sweep.seeds and not any(REPEAT in each.point for each in outcomes):
            if any(each.end == "unfinished" for each in outcomes):
                return None  # the leaders are not known yet, and Tune asks again
            self._left = repeat_points(self._sweep, outcomes)
            point = self._left.pop(0) if self._left else None
        if point is None:
            return Searcher.FINISHED
        self._outcomes[trial_id] = Outcome(f"{len(outcomes):09}", point, "unfinished", {}, [], "", 0)
        return point

    def _suggest_adaptively(self, trial_id: str) -> Point | None:
        """Returns the adaptive searcher's next new point. For one that has finished before, it gets that result."""
        if self._learning is None or len(self._suggested) >= self._sweep.settings.tune.num_samples:
            return None
        learning, identity = self._learning, self._sweep.identity
        finished = [each for each in self._outcomes.values() if each.end == "finished" and not each.baseline]
        results = {identity(each.point): each.metrics for each in finished}
        while (point := self._suggest_valid_point(trial_id)) is not None and identity(point) in results:
            name = self._suggested.pop(trial_id)
            self._suggested[name] = name  # it counts towards tune.num_samples, so the search ends in a small space
            learning.on_trial_complete(name, self._objective_values(results[identity(point)]))
        return point

    def _suggest_valid_point(self, trial_id: str) -> Point | None:
        if self._learning is None or len(self._suggested) >= self._sweep.settings.tune.num_samples:
            return None
        for attempt in range(_MAX_ATTEMPTS):
            name = f"{trial_id}-{len(self._suggested)}-{attempt}"
            point = self._learning.suggest(name)
            try:
                self._sweep.config(point)
            except ConfigError:
                # report the worst value: the searcher ignores failures, and would suggest the same point again
                self._learning.on_trial_complete(name, self._objective_values({}))
            else:
                self._suggested[trial_id] = name
                return self._sweep.mark_as_non_baseline(point)
        self._learning = None
        return None

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        if trial_id in self._outcomes:
            names = displayed_metric_names(self._sweep.settings.tune.objectives)
            metrics = {name: value for name, value in (result or {}).items() if name in names}
            end: End = "failed" if error else "finished" if metrics.get("finished") else "stopped_early"
            self._outcomes[trial_id] = replace(self._outcomes[trial_id], end=end, metrics=metrics)
        if self._learning is not None and trial_id in self._suggested:
            if error and trial_id in self._hopeless:  # report the worst value, as above
                result, error = {}, False
            objectives = None if result is None else self._objective_values(result)
            self._learning.on_trial_complete(self._suggested[trial_id], objectives, error)

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Notes trials that cannot succeed. The searcher learns only from final results."""
        if result.get(HOPELESS):
            self._hopeless.add(trial_id)

    def _objective_values(self, result: dict[str, Any]) -> dict[str, float]:
        return {
            objective: comparable_objective_value(objective, result)
            for objective in self._sweep.settings.tune.objectives
        }

    def set_search_properties(self, metric: str | None, mode: str | None, config: Any, **spec: Any) -> bool:
        return True

    def save(self, checkpoint_path: str) -> None:
        Path(checkpoint_path).write_bytes(pickle.dumps((self._left, self._suggested, self._learning, self._outcomes)))

    def restore(self, checkpoint_path: str) -> None:
        saved = Path(checkpoint_path).read_bytes()  # written by this sweep's own driver
        self._left, self._suggested, self._learning, *more = pickle.loads(saved)  # noqa: S301
        self._outcomes = more[0] if more else {}


def build_searcher(sweep: Sweep, points: list[Point]) -> Searcher:
    """Returns a searcher that suggests these points, followed by Optuna's with searcher=optuna."""
    settings = sweep.settings.tune
    if settings.searcher != "optuna":
        return Points(sweep, points)
    import optuna
    from ray.tune.search.optuna import OptunaSearch

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    space = OptunaSearch.convert_search_space({key: _to_tune_domain(each) for key, each in sweep.space.items()})
    modes = ["max" if is_maximized(objective) else "min" for objective in settings.objectives]
    learning = OptunaSearch(space, metric=list(settings.objectives), mode=modes, seed=sweep.base.seed)
    return Points(sweep, points, learning=learning)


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
            return _SparingASHA(place, **options, **rungs, grace_period=grace_steps, stop_last_trials=False)
        case "median":
            # an infinite time slice keeps it from pausing trials
            return _SparingMedian(place, **options, grace_period=grace_steps, min_time_slice=math.inf)
        case "pbt":
            return _Population(sweep, num_at_once=num_at_once, **options)
    return FIFOScheduler()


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
    """A scheduler mixin that replays earlier results, because Tune does not restore a scheduler's state.

    Otherwise a resumed sweep would compare trials again, such as one at step 6,000 with one at step 14,000.
    """

    def __init__(self, place: str, **options: Any) -> None:
        super().__init__(**options)
        self._place = place

    def on_trial_add(self, controller: Any, trial: Trial) -> None:
        super().on_trial_add(controller, trial)  # type: ignore[misc]
        for result in earlier.read_trial_results(self._place, str(trial)):
            self.on_trial_result(controller, trial, result)  # its decisions were already applied


class _SparingASHA(_Remembering, ASHAScheduler):
    pass


class _SparingMedian(_Remembering, MedianStoppingRule):
    """The median rule with one result per evaluation, because it stores all results and scans them each time."""

    def __init__(self, place: str, **options: Any) -> None:
        super().__init__(place, **options)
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
        super().__init__(
            **options,
            perturbation_interval=sweep.settings.perturb_steps,
            burn_in_period=sweep.settings.grace_steps,
            hyperparam_mutations={key: _pbt_mutations(distribution) for key, distribution in sweep.space.items()},
        )
        self._sweep = sweep
        self._num_at_once = num_at_once

    def on_trial_add(self, controller: Any, trial: Trial) -> None:
        # Tune uses the controller only to reject searchers, because an adaptive one would learn from outdated values.
        # Ours is a fixed list of points.
        super().on_trial_add(SimpleNamespace(search_alg=None), trial)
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
