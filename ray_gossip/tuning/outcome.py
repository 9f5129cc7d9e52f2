"""The outcome of each trial, and of each setting over its seeds. Imports nothing heavy."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean, stdev
from typing import Any, Literal

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.tuning.metrics import Metrics, comparable_objective_value
from ray_gossip.tuning.settings import Objective, is_maximized, objective_metric_name
from ray_gossip.tuning.sweep import BASELINE, DEFAULT, NO_BASELINE, REPEAT, Point, Sweep

End = Literal["finished", "stopped_early", "failed", "unfinished"]
ENDS: tuple[End, ...] = ("finished", "stopped_early", "failed", "unfinished")
NUM_LEADERS = 3  # settings that are repeated
SECONDS = ("train_s", "seconds_to_target")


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

    @property
    def baseline(self) -> str | None:
        name = self.point.get(BASELINE, NO_BASELINE)
        return None if name == NO_BASELINE else str(name)

    @property
    def has_trained_without_failing(self) -> bool:
        """Whether the trial has a result and did not fail."""
        return self.end != "failed" and bool(self.metrics.get("local_step"))


@dataclass(frozen=True)
class Setting:
    """The trials whose configs differ only in their seed, or in values that have the same effect.

    Attributes:
        point: without the seed.
        by_seed: the best trial of each seed.
    """

    label: str
    point: Point
    baseline: str | None
    is_default: bool
    trials: list[Outcome]
    by_seed: dict[int, Outcome]

    def values(self, objective: Objective) -> dict[int, float]:
        """Returns the result of each seed that has finished with one."""
        name = objective_metric_name(objective)
        found = {
            seed: each.metrics.get(name, math.nan) for seed, each in self.by_seed.items() if each.end == "finished"
        }
        is_known = not (self.baseline == "ddp" and name in SECONDS)
        return {seed: value for seed, value in found.items() if is_known and math.isfinite(value)}

    def standard_deviation(self, objective: Objective) -> float | None:
        return stdev(values.values()) if len(values := self.values(objective)) > 1 else None

    @cached_property
    def mean(self) -> Outcome:
        """Its first finished trial with the means of all finished ones, or else its best trial."""
        finished = sorted(
            (each for each in self.by_seed.values() if each.end == "finished"), key=lambda each: each.name
        )
        if not finished:
            return self.trials[0]
        means = {name: fmean(each.metrics.get(name, math.nan) for each in finished) for name in finished[0].metrics}
        unknown = dict.fromkeys(SECONDS if self.baseline == "ddp" else (), math.nan)  # one peer did the work of all
        return replace(finished[0], metrics=means | unknown)


def rank_settings(sweep: Sweep, outcomes: Sequence[Outcome]) -> list[Setting]:
    """Returns the settings by their mean, best first, and DDP last.

    Those with fewer finished seeds come later, because a single seed may be lucky, and another may have diverged.
    """
    objective = sweep.settings.tune.objectives[0]
    default = sweep.default_point()
    default_config = None if default is None else _config_without_seed(sweep, default)
    groups: dict[tuple[str, bool], list[Outcome]] = {}
    for outcome in rank_trials(outcomes, objective):
        groups.setdefault((_config_without_seed(sweep, outcome.point), outcome.baseline == "ddp"), []).append(outcome)
    settings = []
    for (config, is_ddp), trials in groups.items():
        is_default = config == default_config and not is_ddp
        baseline = next((each.baseline for each in trials if each.baseline not in (None, DEFAULT)), None)
        first = min(trials, key=lambda each: (each.baseline != baseline, each.name))
        point = {key: value for key, value in first.point.items() if key not in ("seed", REPEAT)}
        by_seed = {each.point.get("seed", sweep.base.seed): each for each in reversed(trials)}
        label = "default" if is_default and not baseline else format_setting(point)
        settings.append(Setting(label, point, baseline, is_default, trials, by_seed))
    is_complete = all(each.end != "unfinished" for each in outcomes)  # otherwise more seeds are still to come

    def key(setting: Setting) -> tuple[Any, ...]:
        end, is_missing, value = _rank_key(setting.mean, objective)
        return setting.baseline == "ddp", end, is_missing, -len(setting.values(objective)) * is_complete, value

    return sorted(settings, key=key)


def repeat_points(sweep: Sweep, outcomes: Sequence[Outcome]) -> list[Point]:
    """Returns the trials that give the leaders, the default and the baselines a finished trial for each seed."""
    objective = sweep.settings.tune.objectives[0]
    settings = rank_settings(sweep, outcomes)
    if not any(each.values(objective) for each in settings):
        return []
    leaders = [each for each in settings if not (each.baseline or each.is_default) and each.values(objective)]
    chosen = [*(each for each in settings if each.is_default or each.baseline), *leaders[:NUM_LEADERS]]
    # A trial that has failed is not tried again.
    wanted = [(each.point, {s for s, trial in each.by_seed.items() if trial.end != "stopped_early"}) for each in chosen]
    if (default := sweep.default_point()) is not None and not any(each.is_default for each in settings):
        wanted.insert(0, (sweep.mask_secrets_in_point(default), set()))
    return [point | {"seed": seed, REPEAT: True} for seed in sweep.seeds for point, done in wanted if seed not in done]


def _config_without_seed(sweep: Sweep, point: Point) -> str:
    return sweep.identity(point | {"seed": 0})


def rank_trials(outcomes: Sequence[Outcome], objective: Objective) -> list[Outcome]:
    """Returns the trials, best first.

    Finished trials come before those that were stopped early, whose metrics are from an earlier step. A finished trial
    without the objective, for example because its peers did not agree on a model, comes last among the finished ones.
    """
    return sorted(outcomes, key=lambda each: _rank_key(each, objective))


def _rank_key(outcome: Outcome, objective: Objective) -> tuple[int, bool, float]:
    order: dict[End, int] = {"finished": 0, "stopped_early": 1, "unfinished": 1, "failed": 2}
    value = outcome.metrics.get(objective_metric_name(objective))
    is_missing = outcome.end == "finished" and (value is None or not math.isfinite(value))
    return order[outcome.end], is_missing, _objective_value_to_minimize(outcome, objective)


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


def format_point(point: Point) -> str:
    """Returns a point of the space as one line."""
    shown = {key: value for key, value in point.items() if key != REPEAT and (key, value) != (BASELINE, NO_BASELINE)}
    return _format_items(shown.items()) or "the base config"


def format_setting(point: Point) -> str:
    """Returns a short name for a point without its seed, such as `lr=0.1, steps=auto` or `baseline ddp`."""
    if (baseline := point.get(BASELINE, NO_BASELINE)) != NO_BASELINE:
        return DEFAULT if baseline == DEFAULT else f"baseline {baseline}"
    keys = [key for key in point if key not in ("seed", BASELINE, REPEAT)]
    names = [key.rpartition(".")[2] for key in keys]
    shown = [name if names.count(name) == 1 and name != "name" else key for key, name in zip(keys, names, strict=True)]
    return _format_items(zip(shown, map(point.get, keys), strict=True)) or DEFAULT


def label_with_values(label: str, point: Point) -> str:
    """Returns the label of a setting, and for the default also its values."""
    values = format_setting(point | {BASELINE: NO_BASELINE})
    return f"{DEFAULT}: {values}" if label == DEFAULT != values else label


def _format_items(items: Iterable[tuple[str, Any]]) -> str:
    return to_masked_printable_line(", ".join(f"{key}={format_value(value)}" for key, value in items))


def format_value(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
