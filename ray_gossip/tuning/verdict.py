"""Says whether the best setting of a sweep is better than its rivals and the baselines, or within the noise."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

from ray_gossip.errors import ConfigError
from ray_gossip.text import format_count
from ray_gossip.tuning.answer import answer, format_amount, format_ratio, method_rows
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.comparison import Comparison, compare
from ray_gossip.tuning.fairness import doubt_times, find_edges, find_handicaps
from ray_gossip.tuning.outcome import (
    Outcome,
    Ranking,
    Setting,
    best_of_each_method,
    closest_score,
    distinct_trials,
    is_cut_short,
)
from ray_gossip.tuning.settings import (
    TARGET_OBJECTIVES,
    TIME_OBJECTIVES,
    Objective,
)
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.work import describe_changed_work

# Trials have averaged unequally if their rounds differ by both of these. The start and the end of a run cost a few.
_ROUNDS_FACTOR, _ROUNDS_GAP = 1.25, 5
_BYTES_FACTOR = 1.5  # a verdict names the traffic of two settings if it differs by this much
_MAX_LOG_FACTOR = math.log(1e6)  # two noisy seeds can give a factor that overflows
_KEYS_WITHOUT_COST = (  # they change neither the time of a step nor that of a round
    "seed",
    "optimizer.lr",
    "optimizer.momentum",
    "optimizer.weight_decay",
    "optimizer.warmup_steps",
    "optimizer.schedule",
    "data.dirichlet_alpha",
)


@dataclass(frozen=True)
class Verdict:
    """The sentences about a sweep."""

    answers: list[list[str]]  # for each condition, with its rows; empty if the first comparison says it all
    doubts: list[str]  # why the answers may be wrong
    comparisons: list[list[str]]  # for each condition
    advice: list[str]

    @property
    def lines(self) -> list[str]:
        return [*chain(*self.answers), *self.doubts, *chain(*self.comparisons), *self.advice]

    def lines_of_condition(self, number: int) -> list[str]:
        return [*self.answers[number], *self.doubts, *self.comparisons[number], *self.advice]


def build_verdict(sweep: Sweep, rankings: Sequence[Ranking]) -> Verdict:
    objective = sweep.settings.tune.objectives[0]
    comparisons = [_compare_with_rivals(sweep, each) + find_edges(sweep, each) for each in rankings]
    if len(rankings) > 1:
        pairs = zip(rankings, comparisons, strict=True)
        comparisons = [[f"at {ranking.label}, {line}" for line in lines] for ranking, lines in pairs]

    needs_answers = objective in TARGET_OBJECTIVES or rankings[0].label or not comparisons[0]
    answers = [[answer(sweep, each), *method_rows(sweep, each)] if needs_answers else [] for each in rankings]
    advice = find_handicaps(sweep, [setting.point for each in rankings for setting in each.settings])
    advice += [line for each in rankings for line in _advise(sweep, each)]
    return Verdict(answers, _doubts(sweep, rankings), comparisons, [*dict.fromkeys(advice)])


def _doubts(sweep: Sweep, rankings: Sequence[Ranking]) -> list[str]:
    trials = distinct_trials(rankings)
    doubts = describe_changed_work({each.name: each.digests for each in trials})
    if is_cut_short(sweep, trials):
        budget_s = sweep.settings.tune.time_budget_s
        limit = f"; after tune.time_budget_s={budget_s:g}, --resume it with another budget" if budget_s else ""
        doubts.append(f"the sweep has not finished, so its ranking may change{limit}")
    if TIME_OBJECTIVES.intersection(sweep.settings.tune.objectives) or sweep.settings.target is not None:
        doubts += doubt_times(rankings)
    return doubts


def _compare_with_rivals(sweep: Sweep, ranking: Ranking) -> list[str]:
    """Compares the best setting with the default or the next setting, and with the best of each other method."""
    objective = sweep.settings.tune.objectives[0]
    settings, best = ranking.settings, ranking.best
    if best is None or not best.values(objective):
        return []

    if method_rows(sweep, ranking):
        return _name_close_methods(best, settings, objective)

    others = [each for each in settings if each is not best]
    rival = next((each for each in others if each.is_default), None)
    rival = rival or next((each for each in others if not each.baseline and each.values(objective)), None)
    rivals = [each for each in others if each is rival]
    rivals += [
        each for each in best_of_each_method(others) if each.method not in (None, best.method) and each is not rival
    ]
    if not rivals:
        return [f"{best.name} is the only setting with a result"]

    # DDP has the config's own values, so only its gap to the default is the cost of gossip in quality.
    default = next((each for each in settings if each.is_default and each.values(objective)), best)
    return [_describe(sweep, default if each.kind.is_calculated else best, each, settings) for each in rivals]


def _name_close_methods(best: Setting, settings: Sequence[Setting], objective: Objective) -> list[str]:
    """The rows have the figures, so this says only which gaps may be luck."""
    close: dict[int, dict[str, None]] = {}  # names, by the number of seeds that both settings have
    for each in (*best_of_each_method(settings), *(each for each in settings if each.is_default)):
        if each is not best and (found := compare(best, each, settings, objective)) and found.may_be_luck:
            close.setdefault(found.num_seeds, {})[each.kind.title or each.method or each.name] = None
    if close and len(best.values(objective)) == 1:
        return ["one seed cannot tell these gaps from noise"]
    return [
        f"with {format_count(num_seeds, 'seed')}, {best.name} is within the noise of {', '.join(names)}"
        for num_seeds, names in close.items()
    ]


def _advise(sweep: Sweep, ranking: Ranking) -> list[str]:
    tune, target = sweep.settings.tune, sweep.settings.target
    objective = tune.objectives[0]
    settings, best = ranking.settings, ranking.best
    if best is None:
        return []
    if not best.values(objective):
        if target is None or objective not in TARGET_OBJECTIVES:
            return []
        return [f"to rank the same trials by an easier target, add --resume {target.key}=VALUE"]

    lines = []
    if target and ranking.one_peer and ranking.one_peer.miss_share("seconds_to_target") == 1:
        fix = "your loop must let it train for longer" if sweep.base.train.loop else f"try --resume {target.key}=VALUE"
        lines.append(f"there is no speedup, because one machine has not reached the target: {fix}")
    if len(settings) > 1 and len(best.values(objective)) == 1 and not sweep.seeds and tune.scheduler != "pbt":
        fix = "write space.seed as a grid" if "seed" in sweep.space else "add --resume tune.seeds=3"
        lines.append(f"{fix} to repeat the leaders with other seeds")
    if sweep.seeds and not tune.variants and (key := sweep.key_without_default()) is not None:
        lines.append(f"there is no default to compare with: set {key} in the config to one of its swept values")
    lines += _side_effect_warnings(sweep, settings)
    if objective not in TIME_OBJECTIVES:  # for a time, the pace that a method chooses is a part of its result
        lines += _timing_warnings(sweep, settings)
    return lines


def _side_effect_warnings(sweep: Sweep, settings: Sequence[Setting]) -> list[str]:
    """Returns what some settings turn off and others do not, because the ranking then measures that too."""
    points = [each.point for each in settings if not each.baseline]
    notices_by_point = [sweep.side_effects([point]) for point in points]
    if len({len(notices) for notices in notices_by_point}) < 2:
        return []
    uneven = [notice for notice in sweep.side_effects(points) if not all(notice in each for each in notices_by_point)]
    return [f"the ranking includes a side effect: {notice}" for notice in uneven]


def _timing_warnings(sweep: Sweep, settings: Sequence[Setting]) -> list[str]:
    """Returns a warning for the best trials whose rounds differ although their settings ask for the same."""
    if sweep.settings.tune.scheduler == "pbt":  # a trial has had other values than its last ones
        return []
    alike: dict[str, list[Outcome]] = {}
    for setting in settings:
        finished = [trial for trial in setting.trials if trial.end == "finished"]
        alike.setdefault(_pace_identity(sweep, setting.point), []).extend(finished)
    for trials in alike.values():
        if differences := _round_differences(trials):
            config = sweep.config(trials[0].point)
            cause = "the timing of the faults" if config.faults.is_enabled else "the load of the machines"
            text = f"{cause} may have changed the ranking: trials that should average alike had {differences}"
            if config.gossip.has_auto_interval:
                text += "; for equal rounds, set gossip.steps=1 gossip.delay=0 gossip.compression=4bit"
            return [text]
    return []


def _pace_identity(sweep: Sweep, point: Point) -> str:
    """Returns a text that is equal for points whose rounds should be equally frequent and equally large."""
    values = {key: value for key, value in point.items() if key not in _KEYS_WITHOUT_COST}
    if values.get("gossip.alpha", 1) < 1:
        values["gossip.alpha"] = 0.5  # all values below 1 turn off the same features
    try:
        return sweep.identity(values)
    except ConfigError:  # the config's own value of a removed key does not fit this point
        return sweep.identity(point)


def _round_differences(trials: Sequence[Outcome]) -> str:
    """Returns how the rounds of these trials differ, such as `163 to 271 rounds and 2 to 4 bits`, or ""."""

    def extremes(name: str) -> tuple[float, float]:
        values = [value for trial in trials if math.isfinite(value := trial.metrics.get(name, math.nan))]
        return min(values, default=0), max(values, default=0)

    differences = []
    fewest, most = extremes("rounds_per_peer")
    if most > max(_ROUNDS_FACTOR * fewest, fewest + _ROUNDS_GAP):
        differences.append(f"{fewest:.0f} to {most:.0f} rounds")
    fewest, most = extremes("round_bits")
    if most > fewest:
        differences.append(f"{fewest:.0f} to {most:.0f} bits")
    return " and ".join(differences)


def _describe(sweep: Sweep, best: Setting, other: Setting, settings: Sequence[Setting]) -> str:
    objective = sweep.settings.tune.objectives[0]
    found = compare(best, other, settings, objective)
    num_failed = sum(trial.end == "failed" for trial in other.by_seed.values())
    num_short = other.num_misses(objective) - num_failed if objective in TARGET_OBJECTIVES else 0

    parts = []
    if found is not None:
        parts.append(_describe_gap(sweep, best, other, found))
    elif not (num_failed or num_short):
        metric = sweep.settings.metric_label(objective)
        parts.append(f"{best.name} cannot be compared with {other.name}, which has no {metric} for its seeds")
    if num_short and sweep.settings.target is not None:
        label = sweep.settings.target.score.label
        closest = f"its best {label} is {closest_score(sweep, other):.4g} on average"
        misses = f"{other.name} misses the target with {format_count(num_short, 'seed')}"
        parts.append(misses if other.values(objective) else f"{misses}; {closest}")
    if num_failed:
        parts.append(f"{other.name} has failed with {format_count(num_failed, 'seed')}")

    has_traffic = found is not None and objective not in TARGET_OBJECTIVES
    return "; ".join(parts) + (_describe_traffic(best, other) if has_traffic else "")


def _describe_gap(sweep: Sweep, best: Setting, other: Setting, found: Comparison) -> str:
    objective = sweep.settings.tune.objectives[0]
    one, two, metric = best.name, other.name, sweep.settings.metric_label(objective)
    if objective == "seconds_to_target":
        own_s, other_s = (format_amount(each.mean.metrics[metric]) for each in (best, other))
        position = clear_position = f"{one} takes {own_s} s and {two} {other_s} s"
        luck = f"a factor of {format_ratio(math.exp(min(found.noise, _MAX_LOG_FACTOR)))}"
        luck += f", and they differ by {format_ratio(math.exp(abs(found.gain)))}"
    else:
        gap = f"by {abs(found.gain):.3g} in {metric}"
        position = f"{one} is {'ahead of' if found.gain > 0 else 'behind'} {two} {gap}"
        position = position if found.gain else f"{one} equals {two} in {metric}"
        clear_position = f"{one} is {'better' if found.gain > 0 else 'worse'} than {two} {gap}"
        luck = f"{found.noise:.2g}"

    noise = f"(with {found.num_seeds} seeds, luck explains up to {luck})"
    if found.num_seeds == 1:
        return f"{position}, but one seed cannot tell that from noise"
    if found.may_be_luck:
        return f"{position}, which is within the noise {noise}"
    return f"{clear_position}, which is beyond the noise {noise}"


def _describe_traffic(best: Setting, other: Setting) -> str:
    """Returns the end of a sentence that compares two settings, or "" if their bytes are alike or unknown."""
    sent, sent_by_other = (each.mean.metrics.get("bytes_sent", math.nan) for each in (best, other))
    if not sent_by_other > 0:
        return ""

    ratio = sent / sent_by_other
    if other.kind.is_calculated:
        return f"; it sends {100 * ratio:.3g}% of DDP's bytes"
    if ratio >= _BYTES_FACTOR:
        return f"; it sends {ratio:.1f} times the bytes"
    if ratio <= 1 / _BYTES_FACTOR:
        return f"; it sends {100 * ratio:.3g}% of the bytes"
    return ""
