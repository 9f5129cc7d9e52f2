"""Writes and prints the results of a sweep: a table, plots, `best.yaml` and `report.json`."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from rich.console import Console
from rich.table import Table
from rich.text import Text

from ray_gossip import config as configs
from ray_gossip.errors import mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.system import storage
from ray_gossip.system.storage import write_atomically
from ray_gossip.telemetry import dump_json
from ray_gossip.text import shell_command
from ray_gossip.tuning.outcome import ENDS, Outcome, pareto_front, rank_trials, read_outcomes
from ray_gossip.tuning.plots import draw_plots, hyperparameter_importance
from ray_gossip.tuning.progress import format_point, format_value
from ray_gossip.tuning.settings import OBJECTIVES, is_user_metric, objective_metric_name
from ray_gossip.tuning.sweep import PLOT_FILES, Sweep

Report = dict[str, Any]

_HEADINGS = {  # of the built-in metrics
    **{name: name.replace("_", " ") for name in OBJECTIVES},
    **{"bytes_sent": "MB sent", "bytes_to_target": "MB to target", "train_s": "seconds"},
}


def write_report(sweep: Sweep, *, place: str, folder: Path) -> Report:
    """Reads the trials' results from `place`, writes the report into `folder`, and returns it."""
    objectives = sweep.settings.tune.objectives
    # Sweeps of earlier versions have stored their points with the secrets.
    outcomes = [
        replace(each, point=sweep.mask_secrets_in_point(each.point)) for each in read_outcomes(place, objectives)
    ]
    sweep = sweep.with_masked_secrets()
    ranked = rank_trials(outcomes, objectives[0])
    best = next((each for each in ranked if each.has_trained_without_failing), None)
    front = pareto_front(outcomes, objectives) if len(objectives) > 1 else []
    text = dump_json(
        {
            "run_dir": mask_secrets_for_printing(place),
            "objectives": objectives,
            "trials": {end: sum(outcome.end == end for outcome in outcomes) for end in ENDS},
            "best": _outcome_as_json(best) if best else None,
            "pareto": [outcome.name for outcome in front],
            "importance": hyperparameter_importance(sweep, outcomes),
            "ranking": [_outcome_as_json(outcome) for outcome in ranked],
        },
        indent=2,
    )
    write_atomically(folder / "report.json", f"{text}\n".encode(errors="backslashreplace"))
    if best is not None:
        write_atomically(folder / "best.yaml", _best_config_yaml(sweep, best).encode())
    for name, png in draw_plots(sweep, outcomes, best=best, front=front).items():
        write_atomically(folder / name, png)
    report: Report = json.loads(text)
    return report


def _best_config_yaml(sweep: Sweep, best: Outcome) -> str:
    heading = (
        f"# ray-gossip train best.yaml (from {to_masked_printable_line(str(Path.cwd()))} "
        "if this config names your own modules)\n#\n"
        f"# {best.name} of the sweep: {format_point(best.point)}\n"
    )
    return heading + configs.dump(sweep.config(best.point))


def print_report(report: Report, *, stream: TextIO) -> None:
    """Prints the results of a sweep, and where to find its files."""
    console = Console(file=stream, width=None if stream.isatty() else 160)
    console.print()
    console.print(_ranking_table(report))
    counts = ", ".join(f"{count} {end.replace('_', ' ')}" for end, count in report["trials"].items() if count)
    legend = "; * best" if report["best"] is not None else ""
    if report["pareto"]:
        legend += "; + on the Pareto front"
    lines = [("trials", f"{counts or 'none'}{legend}")]
    if report["importance"]:
        shares = ", ".join(
            f"{to_masked_printable_line(key)} {share:.0%}" for key, share in report["importance"].items()
        )
        lines.append(("impact", f"{shares} of the variance of {report['objectives'][0]}"))
    lines += [("failed", f"{each['trial']}: {each['cause']}") for each in report["ranking"] if each["cause"]]
    folder = report["run_dir"]
    if report["best"] is not None:
        best = storage.join_path(folder, "best.yaml")
        is_local = not storage.is_uri(folder)
        lines.append(
            ("best", shell_command(["ray-gossip", "train", best]) if is_local else f"{best} (download it first)")
        )
    lines += [
        ("files", f"{folder}: report.json, {', '.join(PLOT_FILES)}"),
        ("curves", shell_command(["tensorboard", "--logdir", folder])),
    ]
    stream.write("\n" + "".join(f"{name:<9} {text}\n" for name, text in lines))
    stream.flush()


def _ranking_table(report: Report) -> Table:
    keys = list(dict.fromkeys(key for each in report["ranking"] for key in each["values"]))
    own = [] if any(map(is_user_metric, report["objectives"])) else ["peer_accuracy"]
    columns = list(dict.fromkeys([*map(objective_metric_name, report["objectives"]), *own, "bytes_sent", "train_s"]))
    table = Table(box=None, pad_edge=False)
    for name in ("trial", "end", *(key.removeprefix("gossip.") for key in keys)):
        table.add_column(_plain_text_cell(name), overflow="fold")
    for name in (*columns, "step"):
        table.add_column(_plain_text_cell(_HEADINGS.get(name, name)), justify="right", overflow="fold")
    for each in report["ranking"]:
        is_best = report["best"] is not None and each["trial"] == report["best"]["trial"]
        best_mark = "*" if is_best else ""
        pareto_mark = "+" if each["trial"] in report["pareto"] else ""
        table.add_row(
            each["trial"] + best_mark + pareto_mark,
            _format_end_state(each),
            *(_plain_text_cell(_format_cell(each["values"].get(key))) for key in keys),
            *(_format_metric(name, each["metrics"].get(name)) for name in columns),
            _format_metric("local_step", each["metrics"].get("local_step")),
            style="bold" if is_best else "red" if each["end"] == "failed" else None,
        )
    return table


def _plain_text_cell(text: str) -> Text:
    """Returns a cell in which rich reads no markup."""
    return Text(to_masked_printable_line(text))


def _format_end_state(each: dict[str, Any]) -> str:
    """Returns how a trial ended. Lost peers are noted, because they lower both the cost and the samples seen."""
    lost = each["metrics"].get("lost_peers")
    return each["end"].replace("_", " ") + (f", lost peers: {lost:.0f}" if lost else "")


def _format_metric(name: str, value: float | None) -> str:
    if value is not None and name in ("bytes_sent", "bytes_to_target"):
        return f"{value / 1e6:.1f}"
    return f"{value:.0f}" if value is not None and name == "local_step" else _format_cell(value)


def _format_cell(value: Any) -> str:
    return "-" if value is None else format_value(value)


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
