"""Decides which trials a sweep still needs. That follows from its trials so far, so a resumed sweep may be larger.

Within each condition:

1. every point of the space and the baselines run once;
2. DDP runs, because its seconds need the step time that these swarms have measured;
3. the leaders of the first seed, each variant's best setting, the default and the baselines get the other seeds;
4. if a leader has failed with one of them, so does the setting that takes its place.

A grid of seeds is a part of the space, so step 1 already gives them to every setting. Optuna's get them in step 3.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ray_gossip.tuning.baselines import COMPUTE_S, REPEAT, Point, baseline_of, find_baseline, variant_of
from ray_gossip.tuning.outcome import (
    Outcome,
    Setting,
    best_of_each_method,
    default_point_beside,
    rank_settings,
    split_by_condition,
)
from ray_gossip.tuning.settings import objective_metric_name
from ray_gossip.tuning.space import Range
from ray_gossip.tuning.sweep import Sweep

_NUM_LEADERS = 3


def first_points(sweep: Sweep, points: Sequence[Point]) -> list[Point]:
    """Returns the points of step 1. A time budget may end the sweep before step 2, so DDP then does not wait."""
    return [point for point in points if not find_baseline(point).is_calculated or sweep.settings.tune.time_budget_s]


def untried_points(sweep: Sweep, points: Sequence[Point], outcomes: Sequence[Outcome]) -> list[Point]:
    """Returns the points that have no trial yet."""
    trial_key = sweep.trial_key
    tried = {trial_key(each.point) for each in outcomes}
    if sweep.settings.tune.scheduler != "pbt":
        # A setting that trains as a baseline does has had its further seeds under the baseline's name.
        repeated = {sweep.identity(each.point) for each in outcomes if REPEAT in each.point}
        untried = [point for point in points if trial_key(point) not in tried]
        return [point for point in untried if baseline_of(point) or sweep.identity(point) not in repeated]

    # The values of a population change while it trains, so only its size tells what is missing.
    population = [point for point in points if not baseline_of(point)]
    baselines = [point for point in points if baseline_of(point) and trial_key(point) not in tried]
    return baselines + population[sum(not each.baseline for each in outcomes) :]


def follow_up_points(sweep: Sweep, all_points: Sequence[Point], outcomes: Sequence[Outcome]) -> list[Point]:
    """Returns the points of steps 2 to 4 that can start now. All points of step 1 must have a trial."""
    ddp_points = untried_points(sweep, [each for each in all_points if find_baseline(each).is_calculated], outcomes)
    points = []
    for condition, trials in split_by_condition(sweep, outcomes).items():
        first_swarms = [each for each in trials if not each.kind.is_calculated and REPEAT not in each.point]
        if _is_any_running(first_swarms):
            continue

        wanted = [point for point in ddp_points if sweep.condition(point) == condition]
        wanted += _repeat_points(sweep, trials, is_ddp_pending=bool(wanted))
        times = _lowest_compute_times(sweep, first_swarms) if wanted else {}
        points += [_with_compute_time(sweep, point, times) for point in wanted]
    return _without_duplicates(sweep, points)


def have_all_failed_alike(outcomes: Sequence[Outcome]) -> bool:
    """Returns whether all trials that have ended had one error, which is thus probably that of the whole config."""
    ended = [each for each in outcomes if each.end != "unfinished"]
    return all(each.end == "failed" and each.cause for each in ended) and len({each.cause for each in ended}) == 1


def count_untried_values(sweep: Sweep, point: Point, outcomes: Sequence[Outcome]) -> int:
    """Returns how many values of a point no trial has had. Two values stand for a whole range."""
    space, count = sweep.space_of(variant_of(point)), 0
    for key in point.keys() - {REPEAT, COMPUTE_S}:
        tried = {repr(each.point.get(key)) for each in outcomes}
        count += repr(point[key]) not in tried and not (isinstance(space.get(key), Range) and len(tried) > 1)
    return count


def estimate_num_trials(sweep: Sweep, points: Sequence[Point], outcomes: Sequence[Outcome]) -> int:
    """Returns how many trials the sweep will have, if all that have not ended succeed."""
    success = {objective_metric_name(sweep.settings.tune.objectives[0]): 1.0}
    waiting = [*(each.point for each in outcomes if each.end == "unfinished"), *untried_points(sweep, points, outcomes)]

    trials = [each for each in outcomes if each.end != "unfinished"]
    trials += [Outcome("", point, "finished", success, [], "", 0) for point in waiting]
    by_condition = split_by_condition(sweep, trials).values()
    repeats = [point for each in by_condition for point in _repeat_points(sweep, each, is_ddp_pending=False)]
    return len(trials) + len(_without_duplicates(sweep, repeats))


def describe_repeats(sweep: Sweep) -> str:
    """Says who gets which seeds, for a sweep that has `seeds`."""
    seeds = ", ".join(map(str, sweep.seeds))
    if sweep.seed_grid:
        return f"those that give every setting and baseline the seeds {seeds} (space.seed)"
    return f"those that give the leaders the seeds {seeds} (tune.seeds)"


def _without_duplicates(sweep: Sweep, points: Sequence[Point]) -> list[Point]:
    """Several conditions may ask for the same trial of one peer."""
    return [*{sweep.trial_key(point): point for point in points}.values()]


def _is_any_running(trials: Sequence[Outcome]) -> bool:
    return any(each.end == "unfinished" for each in trials)


def _repeat_points(sweep: Sweep, trials: Sequence[Outcome], *, is_ddp_pending: bool) -> list[Point]:
    """Returns the missing seeds of one condition."""
    objective = sweep.settings.tune.objectives[0]
    settings = rank_settings(sweep, trials) if sweep.seeds else []
    if not any(each.values(objective) for each in settings):  # more seeds would not decide anything
        return []

    first_trials = [each for each in trials if REPEAT not in each.point]
    by_first_seed = rank_settings(sweep, first_trials)
    leaders = [each for each in by_first_seed if not (each.baseline or each.is_default) and each.values(objective)]
    if not (sweep.seed_grid and sweep.settings.tune.searcher == "optuna"):
        del leaders[_NUM_LEADERS:]
    leaders += [each for each in best_of_each_method(by_first_seed) if each.method]
    if not _is_any_running(trials):
        leaders += best_of_each_method([each for each in settings if not each.is_default and each.values(objective)])
    if is_ddp_pending or _is_any_running(first_trials):
        leaders = [each for each in leaders if not each.kind.is_calculated]

    # A trial that has failed is not tried again.
    identities = {each.identity for each in leaders}
    chosen = [each for each in settings if each.is_default or each.identity in identities]
    wanted = [(each.point, _seeds_that_have_run(each)) for each in chosen]
    default = default_point_beside(sweep, trials)
    if default is not None and not any(each.is_default for each in settings):
        wanted.insert(0, (sweep.mask_secrets_in_point(default), set()))
    return [point | {"seed": seed, REPEAT: True} for seed in sweep.seeds for point, done in wanted if seed not in done]


def _seeds_that_have_run(setting: Setting) -> set[int]:
    """A trial that a scheduler has stopped runs again, to its end."""
    return {seed for seed, each in setting.by_seed.items() if each.end != "stopped_early" or REPEAT in each.point}


def _lowest_compute_times(sweep: Sweep, swarms: Sequence[Outcome]) -> dict[str, float]:
    """Returns the lowest measured step time for each kind of step. Rounds beside a step can only lengthen it.

    It is at least that of one machine by the sweep's clock, or DDP's speedup would exceed what it saves in steps.
    """
    of_swarms: dict[str, float] = {}
    alone: dict[str, float] = {}
    for trial in swarms:
        metrics, lowest = trial.metrics, of_swarms if trial.kind.is_swarm else alone
        time_s = metrics.get("compute_s", math.nan)
        if not trial.kind.is_swarm:
            time_s = metrics.get("seconds_to_target", math.nan) / (metrics.get("steps_to_target") or math.nan)
        if trial.end != "failed" and math.isfinite(time_s):
            kind = _kind_of_step(sweep, trial.point)
            lowest[kind] = min(time_s, lowest.get(kind, math.inf))
    return {kind: max(time_s, alone.get(kind, 0.0)) for kind, time_s in of_swarms.items()}


def _with_compute_time(sweep: Sweep, point: Point, times: dict[str, float]) -> Point:
    kind = _kind_of_step(sweep, point) if find_baseline(point).is_calculated else ""
    return point | {COMPUTE_S: times[kind]} if kind in times else point


def _kind_of_step(sweep: Sweep, point: Point) -> str:
    config = sweep.swarm_config(point)
    sections = config.model_dump_json(include={"swarm", "model", "data", "train"})
    return f"{sections} {config.optimizer.name or config.optimizer.factory}"
