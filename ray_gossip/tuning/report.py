"""Builds and writes the results of a sweep: `report.json`, the tables, `best.yaml` and the pictures."""

from __future__ import annotations

import json
import math
import re
import textwrap
import time
import zlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

from ray_gossip.checkpoints.manifest import latest_committed_step
from ray_gossip.config.loading import dump_changes, replace_values
from ray_gossip.driver.resume import CHECKPOINTS
from ray_gossip.errors import ConfigError, first_line, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.migrations.sweeps import trials_of_outdated_report
from ray_gossip.system import storage
from ray_gossip.system.storage import write_atomically
from ray_gossip.telemetry.run_log import dump_json
from ray_gossip.tuning.answer import answer
from ray_gossip.tuning.baselines import BASELINES, Point
from ray_gossip.tuning.comparison import compare
from ray_gossip.tuning.conditions import RATE_KEY, format_condition
from ray_gossip.tuning.importance import hyperparameter_importance, scores_at_equal_steps
from ray_gossip.tuning.names import format_point
from ray_gossip.tuning.outcome import ENDS, Outcome, Ranking, Setting, distinct_trials, pareto_front, rank_conditions
from ray_gossip.tuning.settings import is_maximized, objective_metric_name
from ray_gossip.tuning.sweep import (
    BEST_FILE,
    CURVES_FILE,
    LIVE_REPORT_FILE,
    REPORT_FILE,
    REPORT_FILES,
    RESULTS_FILE,
    SWEEP_FILE,
    Sweep,
    load_saved_sweep,
)
from ray_gossip.tuning.tables import write_curves_csv, write_results_csv
from ray_gossip.tuning.verdict import Verdict, build_verdict

Report = dict[str, Any]

_MAX_NAME_LENGTH = 100  # a condition may list hundreds of peers
_REAL_RUN: Point = {"emulate": {}, "faults": {}}  # a winner trains without what the sweep has injected


def build_report(sweep: Sweep, outcomes: Sequence[Outcome], *, place: str) -> Report:
    """Returns the rankings and the verdict for a sweep whose secrets are masked."""
    rankings = rank_conditions(sweep, outcomes)
    return _report_of(sweep, rankings, build_verdict(sweep, rankings), place)


def _report_of(sweep: Sweep, rankings: Sequence[Ranking], verdict: Verdict, place: str) -> Report:
    objectives = sweep.settings.tune.objectives
    trials = distinct_trials(rankings)
    conditions = [_condition_as_json(sweep, each, rankings) for each in rankings]
    fronts = [pareto_front([setting.mean for setting in each.measured], objectives) for each in rankings]
    return {
        "run_dir": mask_secrets_for_printing(place),
        "objectives": objectives,
        "evaluated_split": sweep.base.data.evaluated_split,
        "trials": {end: sum(trial.end == end for trial in trials) for end in ENDS},
        "verdict": verdict.lines,
        "assumptions": _assumptions(sweep, rankings),
        "best": next((each["best"] for each in conditions if each["best"]), None),
        "conditions": conditions,
        "pareto": [each.name for front in fronts for each in front] if len(objectives) > 1 else [],
        "importance": {},
        "gap_metric": objective_metric_name(sweep.settings.scheduler_objective),
        "settings": [_setting_as_json(sweep, setting, each) for each in rankings for setting in each.settings],
        "ranking": [_outcome_as_json(each) for each in trials],
    }


def write_report(sweep: Sweep, outcomes: Sequence[Outcome], *, place: str, folder: Path) -> Report:
    """Writes the report of the sweep in `place` into `folder`, and returns it."""
    from ray_gossip.tuning.hparams import write_final_runs, write_first_screen  # loads Ray
    from ray_gossip.tuning.plots import draw_cards, draw_plots  # loads matplotlib

    sweep = sweep.with_masked_secrets()
    rankings = rank_conditions(sweep, outcomes)
    verdict = build_verdict(sweep, rankings)
    write_results_csv(sweep, rankings, folder / RESULTS_FILE)
    write_curves_csv(sweep, rankings, folder / CURVES_FILE)
    for name, text in _best_config_files(sweep, rankings, verdict).items():
        write_atomically(folder / name, text.encode(errors="backslashreplace"))

    pictures = draw_plots(sweep, rankings)
    for name, content in pictures.items():
        write_atomically(folder / name, content)

    trials = [trial for setting in rankings[0].settings for trial in setting.trials]
    resumable = {
        trial: each.best.point for each in rankings if each.best and (trial := _resumable_trial(each.best, place))
    }
    report = _report_of(sweep, rankings, verdict, place)
    report |= {
        "importance": hyperparameter_importance(sweep, trials),
        "importance_metric": scores_at_equal_steps(sweep, trials).name,
        "resumable": [*resumable],
        "train_on_overrides": {trial: _train_on_overrides(sweep, point) for trial, point in resumable.items()},
        "files": [REPORT_FILE, RESULTS_FILE, CURVES_FILE, *pictures],
    }
    report_json = dump_json(report, indent=2)
    write_atomically(folder / REPORT_FILE, f"{report_json}\n".encode(errors="backslashreplace"))

    sentences = [*(answer(sweep, each) for each in rankings), *replace(verdict, answers=[]).lines]
    cards = draw_cards(sweep, rankings, sentences)
    write_first_screen(cards, [*verdict.lines, *report["assumptions"]], place=place, folder=folder)
    write_final_runs(sweep, rankings, place=place, folder=folder)
    return dict(json.loads(report_json))


def _resumable_trial(setting: Setting, place: str) -> str | None:
    """Returns the trial of a setting that has kept its checkpoints, if there is one."""
    for trial in setting.in_order:
        checkpoints = storage.join_path(storage.join_path(place, trial.name), CHECKPOINTS)
        if trial.has_trained_without_failing and latest_committed_step(checkpoints) is not None:
            return trial.name
    return None


def _train_on_overrides(sweep: Sweep, point: Point) -> list[str]:
    """Returns the overrides that end a trial's emulation and faults, and double the built-in loop's length."""
    config = sweep.config(point)
    real = replace_values(config, _REAL_RUN)
    overrides = [f"{section}=null" for section in _REAL_RUN if getattr(config, section) != getattr(real, section)]
    if config.train.loop is None:
        key = config.train.length_key
        overrides.append(f"train.{key}={2 * getattr(config.train, key):.10g}")
    return overrides


def write_live_report(sweep: Sweep, outcomes: Sequence[Outcome], *, place: str) -> None:
    """Writes the report so far of a sweep whose secrets are masked. Raises OSError."""
    report = build_report(sweep, outcomes, place=place) | {"updated_at": time.time()}
    storage.write(place, LIVE_REPORT_FILE, dump_json(report).encode(errors="backslashreplace"))


def set_report_aside(saved: Sweep, place: str) -> None:
    """Moves the report of a sweep that goes on to `report-1/`, or the next such folder, with a copy of its config.

    Args:
        saved: the sweep for which the report was written.

    Raises:
        OSError: a file cannot be moved.
    """
    from ray_gossip.tuning.hparams import remove_first_screen  # loads Ray

    rankings, entries = rank_conditions(saved, []), storage.list_entries(place)
    best_files = [_best_file_name(each, rankings) for each in rankings]
    names = [name for name in entries if name in (*REPORT_FILES, *best_files)]
    folder = next(name for name in (f"report-{number}" for number in count(1)) if name not in entries)

    copied = [*names, SWEEP_FILE] if names and SWEEP_FILE in entries else names
    for name in copied:  # a URI cannot rename
        storage.write(storage.join_path(place, folder), name, storage.read(place, name))
    for name in names:
        storage.remove_or_raise(place, name)
    remove_first_screen(place)


def read_report(place: str) -> Report:
    """Returns the report of a sweep that runs or has ended. Raises ConfigError if it cannot be read."""
    try:
        names = [name for name in (LIVE_REPORT_FILE, REPORT_FILE) if storage.exists(place, name)]
        report: Report = json.loads(storage.read(place, names[0])) if names else {}
        trials = trials_of_outdated_report(report) if names else []  # without a report, it has just begun
        if trials is not None:
            sweep = load_saved_sweep(place)
            rebuilt = build_report(sweep, [_outcome_from_json(sweep, each) for each in trials], place=place)
            files = [name for name in REPORT_FILES if storage.exists(place, name)]
            report |= rebuilt | {"importance": report.get("importance", {}), "files": files}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"the report in {place} cannot be read: {first_line(error)}") from None
    return {**json.loads(dump_json(report)), "run_dir": mask_secrets_for_printing(place)}  # it may have been moved


def _assumptions(sweep: Sweep, rankings: Sequence[Ranking]) -> list[str]:
    lines = []
    if rankings[0].label:
        fixed = f"; all trials have {format_condition(sweep.fixed_condition)}" if sweep.fixed_condition else ""
        lines.append(f"the conditions are emulated{fixed}")
    if not any(BASELINES[name].is_calculated for name in sweep.settings.tune.baselines):
        return lines

    lines.append(
        "DDP's bytes and seconds are calculated: each step waits for its slowest peer, and for a ring all-reduce at "
        "the full rate of the link, but never for a CPU core"
    )
    if any(dict((*sweep.fixed_condition, *each.condition)).get(RATE_KEY) is None for each in rankings):
        lines.append("without emulate.mbit_per_s, DDP sends for free; set it to the rate of your link")
    if not sweep.settings.tune.variants or sweep.settings.tune.searcher == "optuna":
        lines.append("DDP has the config's own values of the swept keys, such as its learning rate")
    return lines


def _best_file_name(ranking: Ranking, rankings: Sequence[Ranking]) -> str:
    """Returns a name such as `best-100-Mbit-s.yaml`, which stays if conditions are added."""
    if len(rankings) == 1:
        return BEST_FILE
    words = "-".join(re.findall(r"[\w.]+", ranking.label.replace(",", "")))
    if len(words) > _MAX_NAME_LENGTH:
        words = f"{words[:_MAX_NAME_LENGTH]}-{zlib.crc32(words.encode()):08x}"
    return f"best-{words}.yaml"


def _best_config_files(sweep: Sweep, rankings: Sequence[Ranking], verdict: Verdict) -> dict[str, str]:
    """Returns a config for each condition. `best.yaml` is that of the first."""
    files: dict[str, str] = {}
    for number, ranking in enumerate(rankings):
        if ranking.best is not None:
            lines = [*verdict.lines_of_condition(number), *_assumptions(sweep, rankings)]
            text = _best_config_yaml(sweep, ranking.best, lines, is_ddp_ahead=ranking.is_ddp_ahead)
            files[_best_file_name(ranking, rankings)] = text
            files.setdefault(BEST_FILE, text)
    return files


def _best_config_yaml(sweep: Sweep, best: Setting, verdict: Sequence[str], *, is_ddp_ahead: bool = False) -> str:
    config = replace_values(sweep.config(best.point), _REAL_RUN)
    chosen = {key: value for key, value in best.point.items() if key not in dict(sweep.condition(best.point))}

    lines = ["The verdict of the sweep:"]
    for sentence in verdict:
        lines += textwrap.wrap(
            to_masked_printable_line(sentence).removeprefix("- "), 118, initial_indent="- ", subsequent_indent="  "
        )
    lines.append(f"This is the best setting{' after DDP' * is_ddp_ahead}: {format_point(sweep, chosen)}")
    lines.append(
        "It has the keys that differ from their defaults, and runs on the real network, without injected faults."
    )
    lines.append("Train or submit it from the folder in which the sweep was started.")
    return "".join(f"# {line}\n" for line in lines) + dump_changes(config)


def _condition_as_json(sweep: Sweep, ranking: Ranking, rankings: Sequence[Ranking]) -> dict[str, Any]:
    best = ranking.best
    return {
        "label": ranking.label,
        "values": dict((*ranking.condition, *sweep.fixed_condition)),
        "answer": answer(sweep, ranking),
        "is_ddp_ahead": ranking.is_ddp_ahead,
        "best": None if best is None else _outcome_as_json(best.in_order[0]),
        "best_config": None if best is None else _best_file_name(ranking, rankings),
    }


def _setting_as_json(sweep: Sweep, setting: Setting, ranking: Ranking) -> dict[str, Any]:
    objective, quality = sweep.settings.tune.objectives[0], sweep.settings.scheduler_objective
    spread = setting.spread(objective)
    ddp = None if setting.kind.is_calculated else ranking.ddp
    found = None if ddp is None else compare(setting, ddp, [setting, ddp], quality)
    return {
        "label": setting.label,
        "condition": ranking.label,
        "variant": setting.method,
        "values": setting.point,
        "baseline": setting.baseline,
        "is_default": setting.is_default,
        "end": setting.mean.end,
        "trials": [each.name for each in setting.in_order],
        "seeds": sorted(seed for seed, each in setting.by_seed.items() if each.end == "finished"),
        "num_misses": setting.num_misses(objective),
        "mean": setting.mean.metrics,
        "speedup": ranking.speedup(setting.mean),
        "std": spread.std if spread.num_seeds > 1 else None,
        "gap_to_ddp": None if found is None else found.gain * (1 if is_maximized(quality) else -1),
    }


def _outcome_as_json(outcome: Outcome) -> dict[str, Any]:
    return {
        "trial": outcome.name,
        "end": outcome.end,
        "baseline": outcome.baseline,
        "values": outcome.point,
        "metrics": outcome.metrics,
        "num_failures": outcome.num_failures,
        "cause": outcome.cause,
    }


def _outcome_from_json(sweep: Sweep, stored: dict[str, Any]) -> Outcome:
    point = sweep.parse_stored_point(stored["values"])
    metrics = {name: math.nan if value is None else value for name, value in stored["metrics"].items()}
    return Outcome(stored["trial"], point, stored["end"], metrics, [], stored["cause"], stored["num_failures"])
