"""`ray-gossip tune --dry-run`: lists the trials that a sweep would run. It writes nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any, TextIO

from ray_gossip.events.notifier import lines_to_print
from ray_gossip.system.storage import escape_uri, is_uri
from ray_gossip.telemetry.outputs.status_text import format_labelled_lines
from ray_gossip.text import format_count
from ray_gossip.tuning.fairness import describe_automatic_pace, describe_use_of_test_split, find_handicaps
from ray_gossip.tuning.names import format_trial
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.planning import describe_repeats, estimate_num_trials, first_points, untried_points
from ray_gossip.tuning.sweep import Sweep


def preview_sweep(sweep: Sweep, *, resumed_place: str | None, stream: TextIO) -> dict[str, Any]:
    """Prints the trials that are still to run, and returns them as JSON.

    Args:
        resumed_place: the folder or URI of the sweep, if it is resumed.
    """
    stored = _read_trials(sweep, resumed_place) if resumed_place else []
    sweep = sweep.with_masked_secrets()
    points, notices = sweep.sample_points([each.point for each in stored])
    unfinished = [each.point for each in stored if each.end == "unfinished"]
    untried = untried_points(sweep, points, stored)
    untried.sort(key=lambda point: not first_points(sweep, [point]))  # DDP runs last
    waiting = [*unfinished, *untried]

    num_trials = estimate_num_trials(sweep, points, stored) - len(stored) + len(unfinished)
    summary = f"about {format_count(num_trials, 'trial')}"
    if num_trials > len(waiting):
        summary += f": these {len(waiting)}, and {describe_repeats(sweep)}"
    if sweep.settings.tune.searcher == "optuna":
        chosen = (
            f"up to {format_count(sweep.settings.tune.num_samples * len(sweep.contests), 'trial')} that Optuna chooses"
        )
        summary = f"{summary}, and {chosen}" if num_trials else chosen
        if sweep.seeds and not num_trials:
            summary += f", and {describe_repeats(sweep)}"

    lines = []
    for point in waiting:
        config = sweep.config(point)
        length = "" if config.train.loop else f", {config.train.length_setting}"
        lines.append(("trial", f"{format_trial(sweep, point)}: {format_count(config.swarm.num_peers, 'peer')}{length}"))
    notes = [*lines_to_print(notices, sweep.base.silence), *find_handicaps(sweep, points)]
    notes += [*describe_automatic_pace(sweep, points), *describe_use_of_test_split(sweep)]
    stream.write(format_labelled_lines([*lines, *(("note", each) for each in notes), ("total", summary)]))
    return {"num_trials": num_trials, "points": waiting, "notes": notes}


def _read_trials(sweep: Sweep, place: str) -> list[Outcome]:
    from ray_gossip.tuning.results import read_earlier_attempts  # loads Ray

    place = escape_uri(place) if is_uri(place) else str(Path(place).absolute())
    return [*read_earlier_attempts(sweep, place).outcomes.values()]
