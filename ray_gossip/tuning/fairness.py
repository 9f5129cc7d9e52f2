"""Finds what may have decided a sweep besides its methods: how they were tuned, and how they were timed."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from statistics import median

from ray_gossip.config.schema import Config
from ray_gossip.tuning.baselines import VARIANT, Point, baseline_of, variant_of
from ray_gossip.tuning.hardware import timing_doubts
from ray_gossip.tuning.outcome import Outcome, Ranking, Setting, best_of_each_method, distinct_trials
from ray_gossip.tuning.settings import COST_OBJECTIVES, TARGET_OBJECTIVES
from ray_gossip.tuning.space import Choice
from ray_gossip.tuning.sweep import Sweep

_MAX_CORE_WAIT_SHARE = 0.1
_MAX_STEP_RATIO = 1.2


def doubt_times(rankings: Sequence[Ranking]) -> Iterator[str]:
    """Yields a sentence for each reason to doubt the seconds."""
    trials = distinct_trials(rankings)
    measured = [each for each in trials if not each.kind.is_calculated]
    swarms = [each for each in trials if each.kind.is_swarm]
    yield from timing_doubts([each.node_uses for each in trials], compared=[each.node_uses for each in swarms])

    if num := sum(not each.has_comparable_seconds for each in measured):
        yield f"the seconds of {num} of {len(measured)} trials include the evaluations, so they are not comparable"
    if shares := [share for each in measured if (share := _core_wait_share(each)) > _MAX_CORE_WAIT_SHARE]:
        yield (
            f"in {len(shares)} of {len(measured)} trials, steps waited for a core, for up to {max(shares):.0%} of the "
            "time: free the cores, or multiply emulate.slowdown and divide the link's rate by one factor"
        )
    alone = [each for each in measured if not each.kind.is_swarm]
    if (ratio := _median_compute_s(swarms) / _median_compute_s(alone)) > _MAX_STEP_RATIO:
        yield (
            f"a step computes {ratio:.1f} times as long in a swarm's slowest peer as on one machine; if that is "
            "because peers share a processor, the speedups are too low"
        )
    for ranking in rankings:
        if any(trial.metrics.get("link_missed_rate") for each in ranking.settings for trial in each.trials):
            yield f"at {ranking.label}, rounds stayed far below the link's rate, which favours DDP and one machine"


def find_handicaps(sweep: Sweep, points: Sequence[Point]) -> list[str]:
    """Returns what the configs of these points hold against their methods in a race to the target."""
    if sweep.settings.tune.objectives[0] not in TARGET_OBJECTIVES:
        return []
    swarms = [(point[VARIANT], sweep.config(point)) for point in points if VARIANT in point]
    swarms = [(name, each) for name, each in swarms if min(each.swarm.num_peers, each.gossip.group_size) > 1]

    lines = []
    compressed = {name for name, config in swarms if config.gossip.is_quantized}
    plain = {name: None for name, config in swarms if name not in compressed and config.engine == "gossip"}
    if compressed and plain:
        lines.append(f"{', '.join(plain)}: 32 bits are sent, while other methods compress; add gossip.compression=4bit")

    lines += [
        f"{name}: evaluations fall between its rounds, where it scores worse; make train.eval_every a multiple or a "
        f"divisor of gossip.steps={config.gossip.interval_steps_or_default}"
        for name, config in swarms
        if not _is_evaluated_after_rounds(config)
    ]
    lines += [
        f"optimizer.schedule={config.optimizer.schedule} makes all methods reach a target late, and the longest run "
        "latest; set optimizer.schedule=constant"
        for config in map(sweep.config, points)
        if config.train.loop is None and config.optimizer.schedule != "constant"
    ]
    return [*dict.fromkeys(lines)]


def describe_use_of_test_split(sweep: Sweep) -> list[str]:
    """Returns a sentence if the test split decides between settings."""
    settings = sweep.settings
    uses_scores = settings.tune.scheduler != "none" or not COST_OBJECTIVES.issuperset(settings.tune.objectives)
    if settings.train.loop is not None or settings.data.holdout or not uses_scores:
        return []
    return ["this sweep ranks by the test split, so its best score is too good; set data.holdout=0.1 to avoid that"]


def describe_automatic_pace(sweep: Sweep, points: Sequence[Point]) -> list[str]:
    """Returns a sentence if timing would decide how these points average. In a race, it is meant to."""
    if not TARGET_OBJECTIVES.isdisjoint(sweep.settings.tune.objectives):
        return []
    swarms = (sweep.config(point) for point in points if not baseline_of(point))
    if not any(map(_has_automatic_pace, swarms)):
        return []
    return [
        "timing will decide the pace of the trials, so their rounds may differ; to compare like with like, set numbers "
        "as in gossip.steps=1 gossip.delay=0 gossip.compression=4bit"
    ]


def _has_automatic_pace(config: Config) -> bool:
    gossip = config.gossip
    has_rounds = min(config.swarm.num_peers, gossip.group_size) > 1
    return has_rounds and config.engine == "gossip" and not (gossip.averages_gradients or gossip.has_fixed_pace)


def find_edges(sweep: Sweep, ranking: Ranking) -> list[str]:
    """Returns a sentence if methods do best at the edge of their grids."""
    objective = sweep.settings.tune.objectives[0]
    if sweep.settings.tune.scheduler == "pbt":
        return []

    parts = []
    for best in best_of_each_method(ranking.settings):
        tried = [each for each in ranking.settings if each.method == best.method]
        if best.values(objective) and (hints := " and ".join(_hints_beyond_grid(sweep, best, tried))):
            parts.append(f"{hints} for {best.kind.title or best.method}" if best.method else hints)
    return [f"a best value is at the edge of its grid: try {'; '.join(parts)}"] if parts else []


def _hints_beyond_grid(sweep: Sweep, best: Setting, tried: Sequence[Setting]) -> Iterator[str]:
    grids = [key for key, each in sweep.choices_of(variant_of(best.point)).items() if isinstance(each, Choice)]
    for key, value in sweep.effective_values_at(best.point, grids).items():
        values = [sweep.values_at(each.point, [key]).get(key) for each in tried]
        numbers = {each for each in values if isinstance(each, int | float) and not isinstance(each, bool)}
        if len(numbers) < 2 or value not in (min(numbers), max(numbers)):
            continue

        is_highest = value == max(numbers)
        step = 1 if isinstance(value, int) else abs(value) / 100
        beyond = best.point | {key: value + step if is_highest else value - step}
        turns_gossip_off = beyond[key] == 1 and key in ("gossip.group_size", "swarm.num_peers")
        if not turns_gossip_off and sweep.is_valid(beyond) and sweep.identity(beyond) != sweep.identity(best.point):
            yield f"{key} {'above' if is_highest else 'below'} {value:g}"


def _median_compute_s(trials: Sequence[Outcome]) -> float:
    return median([time_s for each in trials if (time_s := each.metrics.get("compute_s", 0.0)) > 0] or [math.nan])


def _core_wait_share(trial: Outcome) -> float:
    return trial.metrics.get("core_wait_share", 0.0)


def _is_evaluated_after_rounds(config: Config) -> bool:
    gossip, every = config.gossip, config.train.eval_every
    if config.train.loop is not None or gossip.has_auto_interval or gossip.seconds or gossip.averages_gradients:
        return True
    interval = gossip.interval_steps_or_default
    return every % interval == 0 or interval % every == 0
