"""Prints the report of a sweep: the verdict, a table for each condition, and where its files are."""

from __future__ import annotations

import textwrap
import time
from collections.abc import Sequence
from typing import Any, TextIO

from rich.console import Console
from rich.table import Table
from rich.text import Text

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.system import storage
from ray_gossip.system.ray_job import is_remote, run_command, submit_command
from ray_gossip.telemetry.outputs.status_text import LINE_WIDTH, format_labelled_lines
from ray_gossip.text import format_count, shell_command
from ray_gossip.tuning.baselines import BASELINES
from ray_gossip.tuning.names import label_with_values
from ray_gossip.tuning.report import Report
from ray_gossip.tuning.settings import OBJECTIVES, objective_metric_name

_LABEL_WIDTH = 10
_HEADINGS = {  # of the built-in metrics
    **{name: name.replace("_", " ") for name in OBJECTIVES},
    **{"merged_test_accuracy": "test accuracy", "merged_test_loss": "test loss"},
    **{"bytes_sent": "total MB", "bytes_to_target": "MB to target", "train_s": "total seconds"},
}
_ROUND_COLUMNS = {  # the metric and the format of each heading
    "rounds": ("rounds_per_peer", ".0f"),
    "missed": ("rounds_missed_share", ".0%"),
    "rescaled": ("rounds_rescaled_share", ".0%"),
}


def print_report(report: Report, *, stream: TextIO, is_abandoned: bool = False) -> None:
    """Prints the results of a sweep, and where to find its files."""
    verdict = [("verdict" if not number else "", line) for number, line in enumerate(_wrap(report["verdict"]))]
    stream.write("\n" + format_labelled_lines(verdict))

    console = Console(file=stream, width=None if stream.isatty() else 200)
    for condition in report["conditions"]:
        console.print()
        if condition["label"]:
            console.print(_plain_text_cell(f"At {condition['label']}:"))
        console.print(_ranking_table(report, condition))

    stream.write(
        "\n" + format_labelled_lines([*_legend_lines(report), *_file_lines(report, is_abandoned=is_abandoned)])
    )
    stream.flush()


def _wrap(sentences: Sequence[str]) -> list[str]:
    wrapper = textwrap.TextWrapper(
        LINE_WIDTH - _LABEL_WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )
    return [line for each in sentences for line in wrapper.wrap(to_masked_printable_line(each))]


def _legend_lines(report: Report) -> list[tuple[str, str]]:
    counts = ", ".join(f"{count} {end.replace('_', ' ')}" for end, count in report["trials"].items() if count)
    legend = "; * best setting" if report["best"] is not None else ""
    if any(each["std"] is not None for each in report["settings"]):
        legend += "; ± standard deviation of the seeds"
    if report["pareto"]:
        legend += "; + on the Pareto front"
    if any(each["gap_to_ddp"] is not None for each in report["settings"]):
        legend += "; the difference from DDP is paired by seed"

    lines = [("trials", f"{counts or 'none'}{legend}"), *(("assumed", line) for line in report["assumptions"])]
    if warned := [each["trial"] for each in report["ranking"] if each["metrics"].get("active_warnings")]:
        lines.append(("warnings", run_command("status", storage.join_path(report["run_dir"], warned[0]))))
    if report["importance"]:
        lines.append(("impact", _describe_importance(report)))

    by_cause: dict[str, list[str]] = {}
    for each in report["ranking"]:
        by_cause.setdefault(each["cause"], []).append(each["trial"])
    return lines + [("failed", f"{', '.join(sorted(names))}: {cause}") for cause, names in by_cause.items() if cause]


def _describe_importance(report: Report) -> str:
    metric = report.get("importance_metric", report["objectives"][0])
    shares = ", ".join(f"{key} {share:.0%}" for key, share in report["importance"].items() if share)
    others = ", ".join(key for key, share in report["importance"].items() if not share)
    if not shares:
        return f"these trials cannot tell the effects of {others} on {metric} from noise"
    return f"{shares} of the variance of {metric}" + (f"; within the noise: {others}" if others else "")


def _file_lines(report: Report, *, is_abandoned: bool) -> list[tuple[str, str]]:
    folder = report["run_dir"]
    if "updated_at" in report:
        age = f"last update {max(0.0, time.time() - report['updated_at']):.0f} s ago"
        stopped = f"{age}; its driver has crashed or was suspended: continue it with --resume"
        lines = [("stopped", stopped) if is_abandoned else ("running", age)]
    else:
        lines = [("best", _train_command(folder, each["best_config"])) for each in report["conditions"] if each["best"]]
        lines += [("train on", _train_on_command(report, trial)) for trial in report.get("resumable", ())]
        files = [name for name in report.get("files", ()) if not name.endswith(".pdf")]
        pdfs = "; each picture also as a PDF" if len(files) < len(report.get("files", ())) else ""
        lines.append(("files", f"{folder}: {', '.join(files)}{pdfs}"))

    if is_remote(folder):
        return [*lines, ("download", run_command("fetch", folder))]
    return [*lines, ("curves", shell_command(["tensorboard", "--logdir", folder]))]


def _train_command(folder: str, name: str) -> str:
    config = storage.join_path(folder, name)
    if storage.is_ray_job():
        return submit_command(config, "--run-dir", storage.join_path(folder, name.removesuffix(".yaml")))
    return shell_command(["ray-gossip", "train", config])


def _train_on_command(report: Report, trial: str) -> str:
    overrides = report.get("train_on_overrides", {}).get(trial, ())
    options = ["--run-dir", storage.join_path(report["run_dir"], trial), "--resume", *overrides]
    command = submit_command(*options) if storage.is_ray_job() else shell_command(["ray-gossip", "train", *options])
    has_length = any(each.startswith("train.") for each in overrides)
    return command if has_length else f"{command}   # add a greater length, as in train.loop_args"


def _ranking_table(report: Report, condition: dict[str, Any]) -> Table:
    settings = [each for each in report["settings"] if each["condition"] == condition["label"]]
    metrics_by_trial = {each["trial"]: each["metrics"] for each in report["ranking"]}
    round_columns = {  # a column of zeros would only take room
        heading: (name, spec)
        for heading, (name, spec) in _ROUND_COLUMNS.items()
        if any(metrics.get(name) for metrics in metrics_by_trial.values())
    }

    winner = condition["best"] and condition["best"]["trial"]
    if condition.get("is_ddp_ahead"):
        winner = next(each["trials"][0] for each in settings if BASELINES[each["baseline"]].is_calculated)

    table = Table(box=None, pad_edge=False)
    for each in settings:
        name = each["trials"][0]
        is_best = name == winner
        trials = [metrics_by_trial[trial] for trial in each["trials"]]
        trials = [metrics for metrics in trials if metrics.get("finished")] or [each["mean"]]
        trials = trials if BASELINES[each["baseline"]].is_swarm else []  # its rounds, if it has any, are not DDP's
        cells = [
            ("trial", name + "*" * is_best + "+" * (name in report["pareto"])),
            ("setting", label_with_values(each["label"], each["values"])),
            ("seeds", _format_seeds(each)),
            *_metric_cells(report, each, has_ddp=any(other["gap_to_ddp"] is not None for other in settings)),
            *((heading, _format_range(trials, *column)) for heading, column in round_columns.items()),
            ("bits", _format_bits(trials)),
        ]

        for number, (heading, _) in enumerate([] if table.columns else cells):
            table.add_column(_plain_text_cell(heading), justify="left" if number < 3 else "right", overflow="fold")
        style = "bold" if is_best else "red" if each["end"] == "failed" else None
        table.add_row(*(_plain_text_cell(text) for _, text in cells), style=style)
    return table


def _metric_cells(report: Report, setting: dict[str, Any], *, has_ddp: bool) -> list[tuple[str, str]]:
    """Returns the heading and the text of the objectives, the score with its difference from DDP, and the costs."""
    objectives = [*map(objective_metric_name, report["objectives"])]
    cells = []
    scores = [report["gap_metric"], report["gap_metric"].replace("merged_", "merged_test_", 1)]
    scores = [name for name in scores if any(each["mean"].get(name) is not None for each in report["settings"])]
    for name in dict.fromkeys([*objectives, *scores, "bytes_sent", "train_s"]):
        text = _format_metric(name, setting["mean"].get(name))
        if name == objectives[0] and setting["std"] is not None:
            text += f" ± {_format_metric(name, setting['std'], digits=2)}"
        if name == objectives[0] and setting["num_misses"] and text != "-":
            text += f" (without {format_count(setting['num_misses'], 'seed')})"
        heading = _HEADINGS.get(name, name)
        if report.get("evaluated_split") == "validation" and name in ("merged_accuracy", "merged_loss"):
            heading = name.replace("merged_", "validation ")
        cells.append((heading, text))

        if name == report["gap_metric"] and has_ddp:
            gap = setting["gap_to_ddp"]
            cells.append((f"{name.removeprefix('merged_')} - DDP's", "-" if gap is None else f"{gap:+.3g}"))
    return cells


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
    if (rank := _format_range(trials, "round_low_rank", ".0f")) != "-":
        return f"{bits}, rank {rank}"
    return bits if share in ("-", "100%") else f"{bits} of {share}"


def _format_metric(name: str, value: float | None, *, digits: int = 4) -> str:
    if value is None:
        return "-"
    return f"{value / 1e6:.1f}" if name in ("bytes_sent", "bytes_to_target") else f"{value:.{digits}g}"
