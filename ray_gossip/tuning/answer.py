"""The first sentence of a verdict: what to use under one condition."""

from __future__ import annotations

import math
from statistics import fmean

from ray_gossip.tuning.comparison import compare
from ray_gossip.tuning.outcome import Ranking, Setting, closest_score
from ray_gossip.tuning.settings import TARGET_OBJECTIVES, Objective, objective_metric_name
from ray_gossip.tuning.sweep import Sweep


def answer(sweep: Sweep, ranking: Ranking) -> str:
    """Returns a sentence such as `At 100 Mbit/s, gossip reaches the target in 41 s, 5.2 times sooner than DDP.`"""
    objective = sweep.settings.tune.objectives[0]
    best = ranking.best
    if not any(each.mean.end != "unfinished" or each.values(objective) for each in ranking.swarms):
        text = "no setting has a result yet"
    elif all(each.mean.end == "failed" for each in ranking.swarms):
        text = "every setting has failed"
    elif objective in TARGET_OBJECTIVES:
        text = _answer_for_target(sweep, ranking) + _describe_noise_beside_ddp(ranking, objective)
    elif best is None or not best.values(objective):
        text = f"no setting has finished with a value of {objective_metric_name(objective)}"
    else:
        text = f"{best.name} is best, with a {objective_metric_name(objective)} of {_mean(best, objective):.4g}"
    return f"At {ranking.label}, {text}." if ranking.label else f"{text}."


def is_ddp_ahead(ranking: Ranking, objective: Objective) -> bool:
    """Returns whether DDP reaches the target more often than the best setting, or as often at no higher cost."""
    best, ddp = ranking.best, ranking.ddp
    if objective not in TARGET_OBJECTIVES or ddp is None or not ddp.values(objective):
        return False
    if best is None or not best.values(objective):
        return True
    return (ddp.miss_share(objective), _mean(ddp, objective)) <= (best.miss_share(objective), _mean(best, objective))


def format_amount(value: float) -> str:
    """Returns two digits, or all before the point: 0.43, 5.2, 41, 1,200."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 2 else format_amount(ratio)


def _answer_for_target(sweep: Sweep, ranking: Ranking) -> str:
    objective = sweep.settings.tune.objectives[0]
    best, ddp = ranking.best, ranking.ddp
    if ddp is not None and is_ddp_ahead(ranking, objective):
        text = f"use {ddp.name}: it reaches the target {_describe_cost(ddp, objective)}"
        if best is not None and best.values(objective):
            return f"{text}, and {best.name} {_describe_cost(best, objective)}"
        return f"{text}, and no setting does{_describe_closest(sweep, best)}"
    if best is None or not best.values(objective):
        return f"no setting reaches the target{_describe_closest(sweep, best)}"

    text = f"{best.name} reaches the target {_describe_cost(best, objective)}"
    if ddp is None or not (ddp.values(objective) or ddp.num_misses(objective)):
        return text
    if not ddp.values(objective):
        return f"{text}, and {ddp.name} {'has failed' if ddp.mean.end == 'failed' else 'does not'}"
    if ddp.num_misses(objective) or objective != "seconds_to_target" or not _mean(best, objective):
        return f"{text}, and {ddp.name} {_describe_cost(ddp, objective)}"
    return f"{text}, {format_ratio(_mean(ddp, objective) / _mean(best, objective))} times sooner than {ddp.name}"


def _describe_noise_beside_ddp(ranking: Ranking, objective: Objective) -> str:
    if ranking.best is None or ranking.ddp is None:
        return ""
    found = compare(ranking.best, ranking.ddp, ranking.settings, objective)
    is_noise = found is not None and found.num_seeds > 1 and abs(found.gain) <= found.noise
    return "; that gap is within the noise" if is_noise else ""


def _describe_cost(setting: Setting, objective: Objective) -> str:
    cost = _mean(setting, objective)
    text = f"in {format_amount(cost)} s" if objective == "seconds_to_target" else f"with {format_amount(cost / 1e6)} MB"
    if setting.baseline == "ddp":
        text += " (calculated)"
    num_reached, num_missed = len(setting.values(objective)), setting.num_misses(objective)
    return f"{text} (only {num_reached} of {num_reached + num_missed} seeds)" if num_missed else text


def _describe_closest(sweep: Sweep, best: Setting | None) -> str:
    target = sweep.settings.target
    if best is None or target is None or math.isnan(score := closest_score(sweep, best)):
        return ""
    return f"; {best.name} comes closest, with {target.score.label} {score:.4g} against {target.value:g}"


def _mean(setting: Setting, objective: Objective) -> float:
    return fmean(setting.values(objective).values())
