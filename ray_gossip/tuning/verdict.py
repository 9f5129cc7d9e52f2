"""Says whether the best setting of a sweep is better than the default and the baselines, or within the noise."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from ray_gossip.errors import ConfigError
from ray_gossip.text import format_count
from ray_gossip.tuning.outcome import Outcome, Setting
from ray_gossip.tuning.settings import Objective, is_maximized, objective_metric_name
from ray_gossip.tuning.sweep import Point, Sweep

_SIGNIFICANCE = 0.05  # the chance that a sweep whose settings do not differ names a better one
# Trials have averaged unequally if their rounds differ by both of these. The start and the end of a run cost a few.
_ROUNDS_FACTOR, _ROUNDS_GAP = 1.25, 5
_BYTES_FACTOR = 1.5  # a verdict names the traffic of two settings if it differs by this much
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
class Comparison:
    """Two settings on the seeds that both have finished."""

    gain: float  # of the first, in the direction of the objective
    noise: float  # a gain up to this may be luck; infinite with one seed
    num_seeds: int


def compare(one: Setting, other: Setting, settings: Sequence[Setting], objective: Objective) -> Comparison | None:
    """Compares two of a sweep's settings by a paired t-test. Returns None if they have no seed in common.

    The best of many settings is partly the luckiest, so the level is divided by their number (Bonferroni). Two settings
    with three seeds say little about the noise, so all repeated settings estimate it, unless this pair is noisier.
    """
    from scipy.special import stdtrit

    seeds = sorted(one.values(objective).keys() & other.values(objective).keys())
    if not seeds:
        return None
    pair = [one.values(objective), other.values(objective)]
    gain = fmean(pair[0][seed] - pair[1][seed] for seed in seeds) * (1 if is_maximized(objective) else -1)
    if len(seeds) == 1:
        return Comparison(gain, math.inf, 1)
    others = [each.values(objective) for each in settings if not (each.baseline or each is one or each is other)]
    pooled = pair + [values for values in others if values.keys() >= {*seeds}]
    variance = max(_residual_variance([[values[seed] for seed in seeds] for values in rows]) for rows in (pair, pooled))
    threshold = stdtrit((len(pooled) - 1) * (len(seeds) - 1), 1 - _SIGNIFICANCE / 2 / (len(settings) - 1))
    return Comparison(gain, float(threshold * math.sqrt(2 * variance / len(seeds))), len(seeds))


def _residual_variance(rows: list[list[float]]) -> float:
    """Returns the variance of a table, [settings, seeds], that neither the setting nor the seed explains."""
    table = np.array(rows)
    residuals = table - table.mean(axis=0) - table.mean(axis=1, keepdims=True) + table.mean()
    return float(np.square(residuals).sum()) / ((table.shape[0] - 1) * (table.shape[1] - 1))


def verdict(sweep: Sweep, settings: Sequence[Setting]) -> list[str]:
    """Returns sentences about the first of the ranked settings: against the default or the next, and the baselines."""
    objective = sweep.settings.tune.objectives[0]
    if not settings or settings[0].baseline == "ddp" or not settings[0].values(objective):
        return [f"no setting has finished with a value of {objective_metric_name(objective)}"]
    best, *others = settings
    lines = []
    if any(trial.end == "unfinished" for each in settings for trial in each.trials):
        lines.append("the sweep has not finished, so its ranking may change")
    rival = next((each for each in others if each.is_default), None)
    rival = rival or next((each for each in others if not each.baseline and each.values(objective)), None)
    rivals = [each for each in others if each is rival]
    rivals += [each for each in others if each.baseline and each is not rival]
    # DDP has the config's own values, so only its gap to the default is the cost of gossip.
    default = next((each for each in settings if each.is_default and each.values(objective)), best)
    lines += [_describe(default if each.baseline == "ddp" else best, each, settings, objective) for each in rivals]
    if not rivals:
        lines.append(f"{_name(best)} is the only setting that has finished")
    elif len(best.values(objective)) == 1 and not sweep.seeds and sweep.settings.tune.scheduler != "pbt":
        fix = "write space.seed as a grid" if "seed" in sweep.space else "set tune.seeds=3"
        lines.append(f"{fix} to repeat the leaders with other seeds")
    if sweep.seeds and (key := sweep.key_without_default()) is not None:
        lines.append(f"there is no default to compare with: set {key} in the config to one of its swept values")
    return [*lines, *_side_effect_warnings(sweep, settings), *_timing_warnings(sweep, settings)]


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


def _describe(best: Setting, other: Setting, settings: Sequence[Setting], objective: Objective) -> str:
    one, two, metric = _name(best), _name(other), objective_metric_name(objective)
    if (found := compare(best, other, settings, objective)) is None:
        return f"{one} cannot be compared with {two}, which has no {metric} for its seeds"
    gap = f"by {abs(found.gain):.3g} in {metric}"
    position = f"{one} is {'ahead of' if found.gain > 0 else 'behind'} {two} {gap}"
    position = position if found.gain else f"{one} equals {two} in {metric}"
    noise = f"(with {found.num_seeds} seeds, luck explains up to {found.noise:.2g})"
    if found.num_seeds == 1:
        text = f"{position}, but one seed cannot tell that from noise"
    elif abs(found.gain) <= found.noise:
        text = f"{position}, which is within the noise {noise}"
    else:
        text = f"{one} is {'better' if found.gain > 0 else 'worse'} than {two} {gap}, which is beyond the noise {noise}"
    if num_failed := sum(trial.end == "failed" for trial in other.by_seed.values()):
        text += f"; {two} has failed with {format_count(num_failed, 'seed')}"
    return text + _describe_traffic(best, other)


def _describe_traffic(best: Setting, other: Setting) -> str:
    """Returns the end of a sentence that compares two settings, or "" if their bytes are alike or unknown."""
    sent, sent_by_other = (each.mean.metrics.get("bytes_sent", math.nan) for each in (best, other))
    if not sent_by_other > 0:
        return ""

    ratio = sent / sent_by_other
    if other.baseline == "ddp":
        return f"; it sends {100 * ratio:.3g}% of DDP's bytes"
    if ratio >= _BYTES_FACTOR:
        return f"; it sends {ratio:.1f} times the bytes"
    if ratio <= 1 / _BYTES_FACTOR:
        return f"; it sends {100 * ratio:.3g}% of the bytes"
    return ""


def _name(setting: Setting) -> str:
    return {"default": "the default", "baseline ddp": "DDP"}.get(setting.label, setting.label)
