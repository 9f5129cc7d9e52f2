"""`tune.searcher=optuna`: one study for each condition and variant, because their results are not comparable."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

import optuna
from optuna.study import StudyDirection

from ray_gossip.errors import ConfigError
from ray_gossip.tuning.baselines import VARIANT, Point
from ray_gossip.tuning.metrics import HOPELESS, Metrics, comparable_objective_value
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.points import Contest, is_spared
from ray_gossip.tuning.settings import is_maximized
from ray_gossip.tuning.space import Choice, Distribution, Space, list_to_tuple
from ray_gossip.tuning.sweep import Sweep

_MAX_ATTEMPTS = 100  # a study ends after this many invalid suggestions in a row

optuna.logging.set_verbosity(optuna.logging.ERROR)


class OptunaSearch:
    """Suggests points from the outcomes so far, which may be those of an earlier driver.

    Args:
        num_skipped: the suggestions that got no trial, by their contest as JSON. The search adds to them. They count
            towards tune.num_samples, so a small space ends.
    """

    def __init__(self, sweep: Sweep, num_skipped: Counter[str]) -> None:
        self._sweep = sweep
        self._num_skipped = num_skipped

    def suggest(self, outcomes: Sequence[Outcome]) -> Point | None:
        """Returns a new point, or None if all studies have ended."""
        for contest in self._sweep.contests:
            trials = self._trials_of(contest, outcomes)
            if self._num_left(contest, trials) and (point := self._suggest_in(contest, trials)) is not None:
                return point
        return None

    def count_remaining(self, outcomes: Sequence[Outcome]) -> int:
        return sum(self._num_left(contest, self._trials_of(contest, outcomes)) for contest in self._sweep.contests)

    def _trials_of(self, contest: Contest, outcomes: Sequence[Outcome]) -> list[Outcome]:
        return [each for each in outcomes if not is_spared(each.point) and self._sweep.contest(each.point) == contest]

    def _num_left(self, contest: Contest, trials: Sequence[Outcome]) -> int:
        return max(0, self._sweep.settings.tune.num_samples - len(trials) - self._num_skipped[json.dumps(contest)])

    def _suggest_in(self, contest: Contest, trials: Sequence[Outcome]) -> Point | None:
        sweep = self._sweep
        idle = sweep.idle_values(contest.variant)
        space = {key: each for key, each in sweep.choices_of(contest.variant).items() if key not in idle}
        num_suggested = len(trials) + self._num_skipped[json.dumps(contest)]
        study = self._build_study(space, trials, seed=sweep.base.seed + num_suggested)
        known = {sweep.identity(each.point): each for each in trials}
        fixed = idle | dict(contest.condition) | ({} if contest.variant is None else {VARIANT: contest.variant})
        fixed |= sweep.first_seed

        num_invalid = 0
        while self._num_left(contest, trials) and num_invalid < _MAX_ATTEMPTS:
            asked = study.ask(_to_distributions(space))
            point = sweep.mark_as_non_baseline(_from_params(space, asked.params) | fixed)
            try:
                earlier = known.get(sweep.identity(point))
            except ConfigError:
                num_invalid += 1
                study.tell(asked, self._objective_values({}))
                continue
            if earlier is None:
                return point
            self._num_skipped[json.dumps(contest)] += 1
            study.tell(asked, self._objective_values({} if earlier.end == "failed" else earlier.metrics))

        self._num_skipped[json.dumps(contest)] += self._num_left(contest, trials)
        return None

    def _build_study(self, space: Space, trials: Sequence[Outcome], *, seed: int) -> optuna.Study:
        objectives = self._sweep.settings.tune.objectives
        directions = [StudyDirection.MAXIMIZE if is_maximized(each) else StudyDirection.MINIMIZE for each in objectives]
        study = optuna.create_study(directions=directions, sampler=optuna.samplers.TPESampler(seed=seed % 2**32))
        for trial in trials:
            if trial.end in ("finished", "stopped_early"):
                _add_result(study, space, trial.point, self._objective_values(trial.metrics))
            elif trial.end == "failed" and trial.metrics.get(HOPELESS):  # because of its values, not of the cluster
                _add_result(study, space, trial.point, self._objective_values({}))
        return study

    def _objective_values(self, metrics: Metrics) -> list[float]:
        """Missing metrics give the worst values. Optuna would ignore a failure, and suggest its point again."""
        return [comparable_objective_value(each, metrics) for each in self._sweep.settings.tune.objectives]


def _add_result(study: optuna.Study, space: Space, point: Point, values: Sequence[float]) -> None:
    """Adds a result to a study, with those values of its point that lie in the space."""
    space = {key: each for key, each in space.items() if key in point and each.contains(list_to_tuple(point[key]))}
    params = {key: point[key] for key in space}
    for key, each in space.items():
        if isinstance(each, Choice):
            params[key] = each.values.index(list_to_tuple(point[key]))
    study.add_trial(optuna.trial.create_trial(params=params, distributions=_to_distributions(space), values=values))


def _from_params(space: Space, params: dict[str, Any]) -> Point:
    return {key: each.values[params[key]] if isinstance(each, Choice) else params[key] for key, each in space.items()}


def _to_distributions(space: Space) -> dict[str, optuna.distributions.BaseDistribution]:
    return {key: _to_distribution(each) for key, each in space.items()}


def _to_distribution(each: Distribution) -> optuna.distributions.BaseDistribution:
    """Optuna gets the index of a choice, because it cannot store lists and mappings."""
    if isinstance(each, Choice):
        return optuna.distributions.CategoricalDistribution(range(len(each.values)))
    if each.kind == "randint":
        return optuna.distributions.IntDistribution(int(each.low), int(each.high))
    return optuna.distributions.FloatDistribution(each.low, each.high, log=each.kind == "loguniform")
