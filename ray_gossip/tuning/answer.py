"""The first lines of a verdict: what to use under one condition, and a row for each method."""

from __future__ import annotations

import math
from statistics import fmean

from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.tuning.comparison import compare
from ray_gossip.tuning.outcome import Ranking, Setting, best_of_each_method, closest_score, has_run_out_of_time
from ray_gossip.tuning.settings import TARGET_OBJECTIVES, Objective
from ray_gossip.tuning.sweep import Sweep

_MAX_NAME_WIDTH = 50
_SECONDS_WIDTH = len("1,200 ± 0.012 s")


def answer(sweep: Sweep, ranking: Ranking) -> str:
    """Returns a sentence such as `At 100 Mbit/s, gossip reaches the target in 41 s, 5.2 times sooner than DDP.`"""
    objective = sweep.settings.tune.objectives[0]
    best = ranking.best
    pending = [each.mean.end == "unfinished" or has_run_out_of_time(sweep, each.mean) for each in ranking.measured]
    if all(pending) and not any(each.values(objective) for each in ranking.measured):
        text = "no setting has a result yet"
    elif all(each.mean.end == "failed" for each in ranking.measured):
        text = "every setting has failed"
    elif objective in TARGET_OBJECTIVES:
        text = _answer_for_target(sweep, ranking)
    elif best is None or not best.values(objective):
        text = f"no setting has finished with a value of {sweep.settings.metric_label(objective)}"
    else:
        text = f"{best.name} is best: its {sweep.settings.metric_label(objective)} is {best.spread(objective)}"
    return f"At {ranking.label}, {text}." if ranking.label else f"{text}."


def method_rows(sweep: Sweep, ranking: Ranking) -> list[str]:
    """Returns each method's best setting with its costs to the target, if several methods race to one."""
    methods = best_of_each_method(ranking.settings)
    if sweep.settings.tune.objectives[0] not in TARGET_OBJECTIVES or len(methods) < 2:
        return []

    names = [shorten(each.name, _MAX_NAME_WIDTH) for each in methods]
    width = max(map(len, names))
    return [
        f"- {name:<{width}}  {_format_costs(sweep, ranking, each)}" for name, each in zip(names, methods, strict=True)
    ]


def format_amount(value: float) -> str:
    """Returns two digits, or all before the point: 0.43, 5.2, 41, 1,200."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 2 else format_amount(ratio)


def _format_seconds(ranking: Ranking, setting: Setting) -> str:
    """Returns a cell such as `   41 ± 2.5 s`, which is equally wide in all rows."""
    spread = setting.spread("seconds_to_target")
    std = f" ± {format_amount(spread.std)}" if spread.num_seeds > 1 else ""
    has_several_seeds = any(len(each.by_seed) > 1 for each in ranking.settings)
    return f"{format_amount(spread.mean):>5}{std} s".ljust(_SECONDS_WIDTH if has_several_seeds else 0)


def _format_costs(sweep: Sweep, ranking: Ranking, setting: Setting) -> str:
    metrics = setting.mean.metrics
    num_reached, num_missed = len(setting.values("bytes_to_target")), setting.num_misses("bytes_to_target")
    if setting.mean.end == "failed":
        return "has failed"
    if not num_reached:
        score = closest_score(sweep, setting)
        best = f"; best score {score:.4g} in {metrics['local_step']:,.0f} steps" if math.isfinite(score) else ""
        return f"{'misses the target' if num_missed else 'has no result yet'}{best}"

    seconds, megabytes = _format_seconds(ranking, setting), format_amount(metrics["bytes_to_target"] / 1e6)
    cells = [f"{metrics['steps_to_target']:6,.0f} steps", seconds, f"{megabytes:>6} MB"]
    if math.isfinite(speedup := ranking.speedup(setting.mean)):
        cells.append(f" speedup {format_ratio(speedup):<4}")
    if num_missed:
        cells.append(f"{num_reached} of {num_reached + num_missed} seeds")
    return " ".join(cells).rstrip()


def _answer_for_target(sweep: Sweep, ranking: Ranking) -> str:
    objective = sweep.settings.tune.objectives[0]
    winner, runner_up = ranking.best, ranking.best_swarm
    if ranking.is_ddp_ahead:
        winner, runner_up = ranking.ddp, ranking.best
    if winner is None or not winner.values(objective):
        return f"no setting reaches the target{_describe_closest(sweep, winner)}"

    cost = _describe_cost(winner, objective)
    if winner.kind.is_swarm:  # the rows have DDP too, but one machine is the first alternative
        rival = ranking.one_peer or ranking.ddp
        return f"{winner.name} reaches the target {cost}{_describe_lead(winner, rival, ranking, objective)}"

    text = f"use {winner.name}: it reaches the target {cost}"
    if runner_up is None or not runner_up.values(objective):
        return f"{text}, and no swarm does{_describe_closest(sweep, runner_up)}"
    noise = _describe_noise(winner, runner_up, ranking, objective)
    return f"{text}, and {runner_up.name} {_describe_cost(runner_up, objective)}{noise}"


def _describe_lead(best: Setting, rival: Setting | None, ranking: Ranking, objective: Objective) -> str:
    if rival is None or not (rival.values(objective) or rival.num_misses(objective)):
        return ""
    name = rival.kind.title
    if not rival.values(objective):
        return f", and {name} {'has failed' if rival.mean.end == 'failed' else 'does not'}"

    noise = _describe_noise(best, rival, ranking, objective)
    own, other = _mean(best, objective), _mean(rival, objective)
    if rival.num_misses(objective) or objective != "seconds_to_target" or not 0 < own <= other:
        return f", and {name} {_describe_cost(rival, objective)}{noise}"
    return f", {format_ratio(other / own)} times sooner than {name}{noise}"


def _describe_noise(one: Setting, other: Setting, ranking: Ranking, objective: Objective) -> str:
    found = compare(one, other, ranking.settings, objective)
    return "; that gap is within the noise" if found and found.num_seeds > 1 and found.may_be_luck else ""


def _describe_cost(setting: Setting, objective: Objective) -> str:
    cost = _mean(setting, objective)
    text = f"in {format_amount(cost)} s" if objective == "seconds_to_target" else f"with {format_amount(cost / 1e6)} MB"
    if setting.kind.is_calculated:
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
