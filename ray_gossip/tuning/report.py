"""Builds, writes and prints the results of a sweep: its ranking and verdict, plots, `best.yaml` and `report.json`."""

from __future__ import annotations

import contextlib
import json
import math
import textwrap
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from rich.console import Console
from rich.table import Table
from rich.text import Text

from ray_gossip import config as configs
from ray_gossip.errors import ConfigError, first_line, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.system import storage
from ray_gossip.system.ray_job import is_remote, run_command, submit_command
from ray_gossip.system.storage import write_atomically
from ray_gossip.telemetry import dump_json
from ray_gossip.telemetry.outputs.event_file import EventFile, image_value
from ray_gossip.telemetry.outputs.status_text import format_labelled_lines
from ray_gossip.text import shell_command
from ray_gossip.tuning.outcome import (
    ENDS,
    Outcome,
    Setting,
    format_point,
    label_with_values,
    pareto_front,
    rank_settings,
)
from ray_gossip.tuning.settings import OBJECTIVES, is_maximized, objective_metric_name
from ray_gossip.tuning.space import list_to_tuple
from ray_gossip.tuning.sweep import (
    LIVE_REPORT_FILE,
    PLOT_FILES,
    RANKING_PLOT,
    REPORT_FILE,
    Sweep,
    load_saved_sweep,
)
from ray_gossip.tuning.verdict import compare, verdict

Report = dict[str, Any]

OVERVIEW = "0. sweep"  # the group of tags that TensorBoard shows first
_HEADINGS = {  # of the built-in metrics
    **{name: name.replace("_", " ") for name in OBJECTIVES},
    **{"bytes_sent": "MB sent", "bytes_to_target": "MB to target", "train_s": "seconds"},
}
_ROUND_COLUMNS = {  # the metric and the format of each heading
    "rounds": ("rounds_per_peer", ".0f"),
    "missed": ("rounds_missed_share", ".0%"),
    "rescaled": ("rounds_rescaled_share", ".0%"),
}


def build_report(sweep: Sweep, outcomes: Sequence[Outcome], *, place: str) -> Report:
    """Returns the ranking and the verdict for a sweep whose secrets are masked."""
    objectives = sweep.settings.tune.objectives
    settings = rank_settings(sweep, outcomes)
    best = _best_setting(settings)
    swarms = [each.mean for each in settings if each.baseline != "ddp"]
    ranking = [trial for each in settings for trial in sorted(each.trials, key=lambda one: one.name != each.mean.name)]
    return {
        "run_dir": mask_secrets_for_printing(place),
        "objectives": objectives,
        "trials": {end: sum(outcome.end == end for outcome in outcomes) for end in ENDS},
        "verdict": verdict(sweep, settings),
        "best": next((_outcome_as_json(each) for each in ranking if best and each.name == best.mean.name), None),
        "pareto": [each.name for each in pareto_front(swarms, objectives)] if len(objectives) > 1 else [],
        "importance": {},
        "gap_metric": objective_metric_name(sweep.settings.scheduler_objective),
        "settings": [_setting_as_json(sweep, each, settings) for each in settings],
        "ranking": [_outcome_as_json(each) for each in ranking],
    }


def write_report(sweep: Sweep, outcomes: Sequence[Outcome], *, place: str, folder: Path) -> Report:
    """Writes the report of the sweep in `place` into `folder`, and returns it."""
    from ray_gossip.tuning.plots import draw_plots, draw_verdict, hyperparameter_importance  # loads matplotlib

    # Sweeps of earlier versions have stored their points with the secrets.
    outcomes = [replace(each, point=sweep.mask_secrets_in_point(each.point)) for each in outcomes]
    sweep = sweep.with_masked_secrets()
    importance = hyperparameter_importance(sweep, outcomes)
    text = dump_json(build_report(sweep, outcomes, place=place) | {"importance": importance}, indent=2)
    write_atomically(folder / REPORT_FILE, f"{text}\n".encode(errors="backslashreplace"))
    report: Report = json.loads(text)
    settings = rank_settings(sweep, outcomes)
    if (best := _best_setting(settings)) is not None:
        write_atomically(folder / "best.yaml", _best_config_yaml(sweep, best, report["verdict"]).encode())
        with contextlib.closing(EventFile(folder)) as file:
            card = image_value(f"{OVERVIEW}/best setting", draw_verdict(best, report["verdict"]))
            file.add(card, step=len(outcomes), wall_time=time.time())
    for name, png in draw_plots(sweep, settings, front=report["pareto"], verdict=report["verdict"]).items():
        write_atomically(folder / name, png)
    return report


def read_report(place: str) -> Report:
    """Returns the report of a sweep that runs or has ended. Raises ConfigError if it cannot be read."""
    try:
        names = [name for name in (LIVE_REPORT_FILE, REPORT_FILE) if storage.exists(place, name)]
        report: Report = json.loads(storage.read(place, names[0])) if names else {"ranking": []}
        if "settings" not in report:  # it has just begun, or an earlier version has ranked only its trials
            report |= build_report(load_saved_sweep(place), [*map(_outcome_from_json, report["ranking"])], place=place)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"the report in {place} cannot be read: {first_line(error)}") from None
    return {**json.loads(dump_json(report)), "run_dir": mask_secrets_for_printing(place)}  # it may have been moved


def _best_setting(settings: Sequence[Setting]) -> Setting | None:
    return next((each for each in settings if each.baseline != "ddp" and each.mean.has_trained_without_failing), None)


def _best_config_yaml(sweep: Sweep, best: Setting, verdict: Sequence[str]) -> str:
    lines = ["The verdict of the sweep:"]
    for sentence in verdict:
        lines += textwrap.wrap(to_masked_printable_line(sentence), 118, initial_indent="- ", subsequent_indent="  ")
    lines.append(f"This is its first setting: {format_point(best.point)}")
    lines.append("Train or submit it from the folder in which the sweep was started.")

    heading = "".join(f"# {line}\n" for line in lines)
    return heading + configs.dump(sweep.config(best.point))


def print_report(report: Report, *, stream: TextIO) -> None:
    """Prints the results of a sweep, and where to find its files."""
    console = Console(file=stream, width=None if stream.isatty() else 200)
    console.print()
    console.print(_ranking_table(report))
    counts = ", ".join(f"{count} {end.replace('_', ' ')}" for end, count in report["trials"].items() if count)
    legend = "; * best" if report["best"] is not None else ""
    if any(each["std"] is not None for each in report["settings"]):
        legend += "; ± standard deviation of the seeds"
    if report["pareto"]:
        legend += "; + on the Pareto front"
    lines = [*(("verdict", line) for line in report["verdict"]), ("trials", f"{counts or 'none'}{legend}")]
    if any(each["baseline"] == "ddp" for each in report["settings"]):
        note = "DDP has the default's learning rate; its bytes are calculated, and its seconds are unknown"
        gap = f"the gap is a setting's {report['gap_metric']} minus DDP's, paired by seed"
        lines.append(("DDP", f"{gap}, so only the seeds of both count; {note}"))
    if report["importance"]:
        shares = ", ".join(f"{key} {share:.0%}" for key, share in report["importance"].items())
        lines.append(("impact", f"{shares} of the variance of {report['objectives'][0]}"))
    lines += [("failed", f"{each['trial']}: {each['cause']}") for each in report["ranking"] if each["cause"]]
    folder = report["run_dir"]
    if "updated_at" in report:
        lines.append(("running", f"last update {max(0.0, time.time() - report['updated_at']):.0f} s ago"))
    else:
        config = storage.join_path(folder, "best.yaml")
        best = shell_command(["ray-gossip", "train", config])
        if storage.is_ray_job():
            best = submit_command(config, "--run-dir", storage.join_path(folder, "best"))
        lines += [] if report["best"] is None else [("best", best)]
        lines.append(("files", f"{folder}: {', '.join((REPORT_FILE, RANKING_PLOT, *PLOT_FILES))}"))
    if is_remote(folder):
        lines.append(("download", run_command("fetch", folder)))
    else:
        lines.append(("curves", shell_command(["tensorboard", "--logdir", folder])))
        lines.append(("by trial", shell_command(["tensorboard", "--logdir", storage.join_path(folder, "curves")])))
    stream.write("\n" + format_labelled_lines(lines))
    stream.flush()


def _ranking_table(report: Report) -> Table:
    columns = list(dict.fromkeys([*map(objective_metric_name, report["objectives"]), "bytes_sent", "train_s"]))
    has_ddp = any(each["baseline"] == "ddp" for each in report["settings"])
    headings = [_HEADINGS.get(name, name) for name in columns]
    metrics_by_trial = {each["trial"]: each["metrics"] for each in report["ranking"]}
    round_columns = {  # a column of zeros would only take room
        heading: (name, spec)
        for heading, (name, spec) in _ROUND_COLUMNS.items()
        if any(metrics.get(name) for metrics in metrics_by_trial.values())
    }
    headings += round_columns
    table = Table(box=None, pad_edge=False)
    for name in ("trial", "setting", "seeds", headings[0], *["gap to DDP"] * has_ddp, *headings[1:], "bits"):
        table.add_column(_plain_text_cell(name), justify="left" if len(table.columns) < 3 else "right", overflow="fold")
    for each in report["settings"]:
        name = each["trials"][0]
        is_best = report["best"] is not None and name == report["best"]["trial"]
        first, *others = (_format_metric(column, each["mean"].get(column)) for column in columns)
        spread = "" if each["std"] is None else f" ± {_format_metric(columns[0], each['std'], digits=2)}"
        gap = "-" if each["gap_to_ddp"] is None else f"{each['gap_to_ddp']:+.3g}"
        trials = [metrics_by_trial[trial] for trial in each["trials"]]
        trials = [metrics for metrics in trials if metrics.get("finished")] or [each["mean"]]
        trials = [] if each["baseline"] == "ddp" else trials  # its single peer has nobody to average with
        table.add_row(
            name + "*" * is_best + "+" * (name in report["pareto"]),
            _plain_text_cell(label_with_values(each["label"], each["values"])),
            _format_seeds(each),
            first + spread,
            *[gap] * has_ddp,
            *others,
            *(_format_range(trials, *column) for column in round_columns.values()),
            _format_bits(trials),
            style="bold" if is_best else "red" if each["end"] == "failed" else None,
        )
    return table


def _plain_text_cell(text: str) -> Text:
    """Returns a cell in which rich reads no markup."""
    return Text(to_masked_printable_line(text))


def _format_seeds(each: dict[str, Any]) -> str:
    """Returns the number of finished seeds, or else how the trial ended, and what may have changed the result."""
    mean = each["mean"]
    end = each["end"].replace("_", " ") + (f" at step {step:.0f}" if (step := mean.get("local_step")) else "")
    notes = [note for name, note in (("lost_peers", "lost peers"), ("active_warnings", "warnings")) if mean.get(name)]
    return ", ".join([str(len(each["seeds"])) if each["end"] == "finished" else end, *notes])


def _format_range(trials: Sequence[dict[str, Any]], name: str, spec: str) -> str:
    """Returns the lowest and the highest value of a metric, such as `2-4`. A mean would hide that trials differ."""
    values = sorted(metrics[name] for metrics in trials if metrics.get(name) is not None)
    return "-".join(dict.fromkeys(format(value, spec) for value in values[:1] + values[-1:])) or "-"


def _format_bits(trials: Sequence[dict[str, Any]]) -> str:
    """Returns what the rounds have sent, which may differ from the setting."""
    bits = _format_range(trials, "round_bits", ".2g")
    share = _format_range(trials, "round_fragment_share", ".0%")
    return bits if share in ("-", "100%") else f"{bits} of {share}"


def _format_metric(name: str, value: float | None, *, digits: int = 4) -> str:
    if value is None:
        return "-"
    return f"{value / 1e6:.1f}" if name in ("bytes_sent", "bytes_to_target") else f"{value:.{digits}g}"


def _setting_as_json(sweep: Sweep, setting: Setting, settings: Sequence[Setting]) -> dict[str, Any]:
    objective, quality = sweep.settings.tune.objectives[0], sweep.settings.scheduler_objective
    ddp = settings[-1] if settings[-1].baseline == "ddp" and setting is not settings[-1] else None
    found = None if ddp is None else compare(setting, ddp, [setting, ddp], quality)
    return {
        "label": setting.label,
        "values": setting.point,
        "baseline": setting.baseline,
        "is_default": setting.is_default,
        "end": setting.mean.end,
        "trials": sorted((each.name for each in setting.trials), key=lambda name: (name != setting.mean.name, name)),
        "seeds": sorted(seed for seed, each in setting.by_seed.items() if each.end == "finished"),
        "mean": setting.mean.metrics,
        "std": setting.standard_deviation(objective),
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


def _outcome_from_json(stored: dict[str, Any]) -> Outcome:
    point = {key: list_to_tuple(value) for key, value in stored["values"].items()}
    metrics = {name: math.nan if value is None else value for name, value in stored["metrics"].items()}
    return Outcome(stored["trial"], point, stored["end"], metrics, [], stored["cause"], stored["num_failures"])
