"""The outcome of each trial, and of each setting over its seeds. Imports nothing heavy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import fmean
from typing import Any, Literal

from ray_gossip.tuning.baselines import (
    BASELINES,
    COMPUTE_S,
    DDP,
    DEFAULT,
    ONE_PEER,
    REPEAT,
    VARIANT,
    Baseline,
    Point,
    baseline_of,
    find_baseline,
)
from ray_gossip.tuning.conditions import Condition, format_condition
from ray_gossip.tuning.hardware import NodeUse
from ray_gossip.tuning.metrics import Metrics, comparable_objective_value
from ray_gossip.tuning.names import format_setting, format_swept_values
from ray_gossip.tuning.points import is_spared
from ray_gossip.tuning.settings import TARGET_OBJECTIVES, Objective, is_maximized, objective_metric_name
from ray_gossip.tuning.spread import Spread, spread_of
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import COSTS_TO_TARGET, TARGET_METRICS

End = Literal["finished", "stopped_early", "failed", "unfinished"]
ENDS: tuple[End, ...] = ("finished", "stopped_early", "failed", "unfinished")
_END_ORDER: dict[End, int] = {"finished": 0, "stopped_early": 1, "unfinished": 1, "failed": 2}


@dataclass(frozen=True)
class Outcome:
    """The outcome of one trial."""

    name: str
    point: Point
    end: End
    metrics: Metrics  # the last result; empty if it never reported
    history: list[Metrics]  # the results in order, at most two per evaluation
    cause: str  # why it failed; else empty
    num_failures: int
    node_uses: tuple[NodeUse, ...] = ()
    digests: dict[str, str] = field(default_factory=dict)  # see `work.py`
    first_point: Point | None = None  # with which it began; population based training changes the values later

    @property
    def baseline(self) -> str | None:
        return baseline_of(self.point)

    @property
    def kind(self) -> Baseline:
        return find_baseline(self.point)

    @property
    def has_comparable_seconds(self) -> bool:
        """Whether its seconds leave out all its evaluations."""
        return not self.metrics.get("train_s") or not math.isnan(self.metrics.get("evaluation_s", 0.0))

    @property
    def has_trained_without_failing(self) -> bool:
        """Whether the trial has a result and did not fail."""
        return self.end == "finished" or (self.end != "failed" and bool(self.metrics.get("local_step")))

    def final_value(self, objective: Objective) -> float:
        """Returns nan unless the trial has finished. The costs to a target are also final if it was stopped later."""
        is_final = self.end == "finished" or (self.end != "failed" and objective in COSTS_TO_TARGET)
        return self.metrics.get(objective_metric_name(objective), math.nan) if is_final else math.nan


def update_outcome(sweep: Sweep, outcome: Outcome) -> Outcome:
    """Returns an outcome as this sweep sees it. Its trial may have run for another target, or in a smaller space."""
    results = [*outcome.history[:-1], outcome.metrics]
    target = sweep.settings.target
    if target is not None and outcome.history and not _has_run_for(outcome, sweep):
        costs: Metrics = dict.fromkeys(TARGET_METRICS, math.nan)
        for result in results:
            costs = target.metrics_after(costs, result)
        results[-1] = results[-1] | costs
    if outcome.end == "failed" and outcome.metrics:
        results[-1] = results[-1] | dict.fromkeys(COSTS_TO_TARGET, math.nan)

    history = results if outcome.history else []
    return replace(outcome, point=sweep.complete_point(outcome.point), metrics=results[-1], history=history)


def _has_run_for(outcome: Outcome, sweep: Sweep) -> bool:
    """Returns whether the trial had this target. If so, its own costs count: it may have continued another trial."""
    target = sweep.settings.target
    assert target is not None
    best = outcome.metrics.get("best_score", math.nan)
    has_same_score = sweep.settings.tune.scheduler == "pbt" or best in map(target.score.best_in, outcome.history)
    return outcome.metrics.get("target") == target.value and has_same_score


@dataclass(frozen=True)
class Setting:
    """The trials of one condition whose configs differ only in their seed, or in values that have the same effect.

    Attributes:
        point: without the seed.
        by_seed: the trial that counts for each seed.
    """

    label: str
    identity: str
    point: Point
    baseline: str | None
    is_default: bool
    trials: list[Outcome]
    by_seed: dict[int, Outcome]

    @property
    def kind(self) -> Baseline:
        return BASELINES[self.baseline]

    @property
    def method(self) -> str | None:
        """The name of its variant or baseline."""
        return self.point.get(VARIANT, self.baseline)

    @property
    def name(self) -> str:
        """The label within a sentence."""
        if self.baseline:
            return self.label.replace(f"baseline {self.baseline}", self.kind.title, 1)
        if self.label != DEFAULT:
            return self.label
        values = format_swept_values(self.point)
        return f"the default ({values})" if values else "the default"

    @property
    def in_order(self) -> list[Outcome]:
        """Its trials by name, but first the one that stands for it."""
        return sorted(self.trials, key=lambda each: (each.name != self.mean.name, each.name))

    def values(self, objective: Objective) -> dict[int, float]:
        """Returns the result of each seed that has one."""
        found = {seed: each.final_value(objective) for seed, each in self.by_seed.items()}
        return {seed: value for seed, value in found.items() if math.isfinite(value)}

    def num_misses(self, objective: Objective) -> int:
        """Returns how many seeds have failed, or have finished without a result, such as short of the target."""
        ended = {seed for seed, each in self.by_seed.items() if each.end in ("finished", "failed")}
        reached = self.values("bytes_to_target") if objective in TARGET_OBJECTIVES else {}  # DDP's time may be unknown
        return len(ended - self.values(objective).keys() - reached.keys())

    def miss_share(self, objective: Objective) -> float:
        num_misses = self.num_misses(objective)
        return num_misses / max(1, num_misses + len(self.values(objective)))

    def spread(self, objective: Objective) -> Spread:
        return spread_of(self.values(objective).values())

    @cached_property
    def mean(self) -> Outcome:
        """Its first finished trial, or else its best one, with the mean of each metric over the seeds that have it."""
        counted = [each for each in self.trials if any(each is trial for trial in self.by_seed.values())]
        finished = [each for each in counted if each.end == "finished"]
        first = min(finished, key=lambda each: each.name) if finished else counted[0]
        by_name = {name: self.values(name if name in COSTS_TO_TARGET else f"min:{name}") for name in first.metrics}
        means = {name: fmean(values.values()) for name, values in by_name.items() if values}
        return replace(first, metrics=first.metrics | means)


def split_by_condition(sweep: Sweep, outcomes: Sequence[Outcome]) -> dict[Condition, list[Outcome]]:
    """Returns the trials of each condition, in the order of the config. Several may share a trial."""
    by_condition: dict[Condition, list[Outcome]] = {condition: [] for condition in sweep.conditions}
    for outcome in outcomes:
        for condition in sweep.conditions_of(outcome.point):
            by_condition.setdefault(condition, []).append(outcome)
    return by_condition


@dataclass(frozen=True)
class Ranking:
    """The settings of one condition, best first. Every output of a sweep takes its winner from here.

    DDP comes last, unless it wins a race to a target.
    """

    condition: Condition
    label: str  # of the condition; empty if nothing is emulated
    settings: list[Setting]
    is_ddp_ahead: bool = False

    @property
    def winner(self) -> Setting | None:
        return self.ddp if self.is_ddp_ahead else self.best

    def rank_of(self, setting: Setting) -> int | None:
        if setting.kind.is_calculated and setting is not self.winner:
            return None
        return 1 + next(at for at, each in enumerate(self.settings) if each is setting)

    @property
    def best(self) -> Setting | None:
        """The best setting that `ray-gossip train` can run."""
        return next((each for each in self.measured if each.mean.has_trained_without_failing), None)

    @property
    def measured(self) -> list[Setting]:
        """The settings whose costs are not calculated."""
        return [each for each in self.settings if not each.kind.is_calculated]

    @property
    def best_swarm(self) -> Setting | None:
        return next(
            (each for each in self.settings if each.kind.is_swarm and each.mean.has_trained_without_failing), None
        )

    @property
    def ddp(self) -> Setting | None:
        """DDP's best setting."""
        return next((each for each in self.settings if each.kind is DDP), None)

    @property
    def one_peer(self) -> Setting | None:
        return next((each for each in self.settings if each.kind is ONE_PEER), None)

    def speedup(self, outcome: Outcome) -> float:
        """Returns one machine's mean seconds to the target over those of a trial or of a setting's mean, or nan."""
        alone_s = self.one_peer.values("seconds_to_target") if self.one_peer else {}
        own_s = outcome.final_value("seconds_to_target")
        return fmean(alone_s.values()) / own_s if alone_s and own_s > 0 else math.nan


def distinct_trials(rankings: Sequence[Ranking]) -> list[Outcome]:
    """Returns each trial once, in the order of the rankings."""
    return [
        *{trial.name: trial for each in rankings for setting in each.settings for trial in setting.in_order}.values()
    ]


def rank_conditions(sweep: Sweep, outcomes: Sequence[Outcome]) -> list[Ranking]:
    by_condition = split_by_condition(sweep, [update_outcome(sweep, each) for each in outcomes])
    rankings = [
        Ranking(condition, format_condition(condition or sweep.fixed_condition), rank_settings(sweep, trials))
        for condition, trials in by_condition.items()
    ]
    return [_with_ddp_first_if_ahead(each, sweep.settings.tune.objectives[0]) for each in rankings]


def _with_ddp_first_if_ahead(ranking: Ranking, objective: Objective) -> Ranking:
    """DDP is ahead if it reaches the target more often than the best setting, or as often at no higher cost."""
    best, ddp = ranking.best, ranking.ddp
    if objective not in TARGET_OBJECTIVES or ddp is None or not ddp.values(objective):
        return ranking

    def cost(setting: Setting) -> tuple[float, float]:
        return setting.miss_share(objective), fmean(setting.values(objective).values())

    if best is not None and best.values(objective) and cost(best) < cost(ddp):
        return ranking
    return replace(ranking, settings=[ddp, *(each for each in ranking.settings if each is not ddp)], is_ddp_ahead=True)


def rank_settings(sweep: Sweep, outcomes: Sequence[Outcome]) -> list[Setting]:
    """Returns the settings of one condition, best first, and DDP last.

    A setting that has failed or missed the target with a seed comes after those that never did. Among equals in that,
    more seeds come first, because a single one may be lucky, and then the better mean. Ties go to the further
    objectives, then to the default, then to the earlier trial.
    """
    objective, *further = sweep.settings.tune.objectives
    wanted_seeds: float = sweep.settings.tune.seeds  # a resume may have lowered that
    if "seed" in sweep.space:
        wanted_seeds = len(sweep.seed_grid) or math.inf
    if is_cut_short(sweep, outcomes):  # more seeds are still to come
        wanted_seeds = 0

    def key(setting: Setting) -> tuple[Any, ...]:
        values = setting.values(objective)
        if values:
            mean = _objective_value_to_minimize(setting.mean, objective)
            place: tuple[Any, ...] = (0, setting.miss_share(objective), -min(len(values), wanted_seeds), mean)
        elif objective in TARGET_OBJECTIVES:
            has_failed = any(each.end == "failed" for each in setting.by_seed.values())
            place = (1, not setting.mean.has_trained_without_failing, has_failed, _distance_to_target(sweep, setting))
        else:
            place = (1, not setting.mean.has_trained_without_failing, *_rank_key(setting.mean, objective))
        ties = [_objective_value_to_minimize(setting.mean, each) for each in further]
        first_name = min(each.name for each in setting.trials)
        return setting.kind.is_calculated, place, ties, not setting.is_default, first_name

    return sorted(_group_into_settings(sweep, rank_trials(outcomes, objective)), key=key)


def is_cut_short(sweep: Sweep, outcomes: Sequence[Outcome]) -> bool:
    """Returns whether a trial has not ended or has run out of time, unless a resume has repeated it."""
    incomplete = {each.name: each for each in outcomes if each.end == "unfinished" or has_run_out_of_time(sweep, each)}
    if not incomplete or not sweep.settings.tune.time_budget_s:
        return bool(incomplete)

    complete = {sweep.trial_key(each.point) for each in outcomes if each.name not in incomplete}
    return any(sweep.trial_key(each.point) not in complete for each in incomplete.values())


def has_run_out_of_time(sweep: Sweep, outcome: Outcome) -> bool:
    """Returns whether `tune.time_budget_s` has ended a trial, and surely no scheduler."""
    tune = sweep.settings.tune
    is_stopped = outcome.end == "stopped_early" and bool(tune.time_budget_s)
    return is_stopped and (is_spared(outcome.point) or tune.scheduler == "none")


def best_of_each_method(settings: Sequence[Setting]) -> list[Setting]:
    """Returns the first of these settings for each variant and baseline. All other settings count as one method."""
    best: dict[str | None, Setting] = {}
    for setting in settings:
        best.setdefault(setting.method, setting)
    return [*best.values()]


def closest_score(sweep: Sweep, setting: Setting) -> float:
    """Returns the best score that a setting has had, as the mean over its seeds. The sweep must have a target."""
    assert sweep.settings.target is not None
    metrics = setting.mean.metrics
    return metrics.get("best_score", sweep.settings.target.score.best_in(metrics))


def _distance_to_target(sweep: Sweep, setting: Setting) -> float:
    assert sweep.settings.target is not None
    score = closest_score(sweep, setting)
    return abs(score - sweep.settings.target.value) if math.isfinite(score) else math.inf


def default_point_beside(sweep: Sweep, trials: Sequence[Outcome]) -> Point | None:
    """Returns `Sweep.default_point` for the condition of these trials."""
    point = next((each.point for each in trials if each.kind.needs_link(each.point)), None)
    return None if point is None else sweep.default_point(sweep.condition(point))


def _group_into_settings(sweep: Sweep, ranked: Sequence[Outcome]) -> list[Setting]:
    def identify(point: Point) -> str:
        return sweep.identity(point | {"seed": 0})

    groups: dict[str, list[Outcome]] = {}
    for outcome in ranked:
        groups.setdefault(identify(outcome.point), []).append(outcome)
    default = default_point_beside(sweep, ranked)

    settings = []
    for identity, trials in groups.items():
        is_default = default is not None and identity == identify(default)
        baseline = next((each.baseline for each in trials if each.baseline not in (None, DEFAULT)), None)
        first = min(trials, key=lambda each: (VARIANT not in each.point, each.baseline != baseline, each.name))
        point = {key: value for key, value in first.point.items() if key not in ("seed", REPEAT, COMPUTE_S)}

        label = DEFAULT if is_default and not baseline else format_setting(sweep, point)

        by_seed: dict[int, Outcome] = {}
        for trial in sorted(trials, key=lambda each: (each.end != "finished", REPEAT not in each.point, each.name)):
            by_seed.setdefault(trial.point.get("seed", sweep.base.seed), trial)
        settings.append(Setting(label, identity, point, baseline, is_default, trials, by_seed))
    return settings


def rank_trials(outcomes: Sequence[Outcome], objective: Objective) -> list[Outcome]:
    """Returns the trials, best first.

    Finished trials come before those that were stopped early, whose metrics are from an earlier step. A finished trial
    without the objective, for example because its peers did not agree on a model, comes last among the finished ones.
    """
    return sorted(outcomes, key=lambda each: _rank_key(each, objective))


def _rank_key(outcome: Outcome, objective: Objective) -> tuple[int, bool, float]:
    is_missing = outcome.end == "finished" and not math.isfinite(outcome.final_value(objective))
    return _END_ORDER[outcome.end], is_missing, _objective_value_to_minimize(outcome, objective)


def pareto_front(outcomes: Sequence[Outcome], objectives: Sequence[Objective]) -> list[Outcome]:
    """Returns the finished trials on the Pareto front. Trials that lack an objective are left out."""
    losses = [(outcome, [_objective_value_to_minimize(outcome, each) for each in objectives]) for outcome in outcomes]
    complete = [(outcome, at) for outcome, at in losses if outcome.end == "finished" and all(map(math.isfinite, at))]

    def is_dominated(mine: list[float]) -> bool:
        return any(other != mine and all(o <= m for o, m in zip(other, mine, strict=True)) for _, other in complete)

    return [outcome for outcome, mine in complete if not is_dominated(mine)]


def _objective_value_to_minimize(outcome: Outcome, objective: Objective) -> float:
    value = comparable_objective_value(objective, outcome.metrics)
    return -value if is_maximized(objective) else value
