"""`ray-gossip status`, `why` and `checkpoints`, which inspect a run or a sweep by reading its folder or URI.

Exit codes: 0 if the run is healthy; 2 if there is no readable run; 3 if it has an active warning or a lost peer, or
ended without a model; 4 if its driver stopped writing before the run ended.
"""

from __future__ import annotations

import contextlib
import copy
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ray_gossip.api.stored_checkpoints import read_checkpoint_model, reading_checkpoints
from ray_gossip.checkpoints.export_path import check_export_path
from ray_gossip.checkpoints.manifest import (
    describe_checkpoint_damage,
    latest_committed_step,
)
from ray_gossip.checkpoints.parting import list_checkpoints
from ray_gossip.config.loading import dotted_items, load
from ray_gossip.config.masking import mask_secrets
from ray_gossip.driver.resume import checkpoint_place
from ray_gossip.errors import ConfigError, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.events.causes import Cause, Code, describe_causes, general_cause_texts, has_expected_cause
from ray_gossip.events.records import PeerLost, RoundReport, RoundSummary, RunResumed
from ray_gossip.system.folders import has_dead_driver
from ray_gossip.system.mirror import Mirror, location
from ray_gossip.system.ray_job import run_command
from ray_gossip.system.storage import is_uri, join_path, reraise_as_config_error
from ray_gossip.telemetry.outputs.console import open_console, peer_table, warning_lines
from ray_gossip.telemetry.outputs.status_text import (
    averaging_lines,
    format_events,
    format_round_outcomes,
    format_time_left,
    indirect_connection_lines,
    result_lines,
)
from ray_gossip.telemetry.replay import ReplayedRun, Replayer, read_records_backwards, read_summary, replay_run
from ray_gossip.telemetry.run_log import dump_json
from ray_gossip.telemetry.state.summary import describe_provenance, mean_metrics
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.telemetry.warnings.advice import advice_for_failed_rounds
from ray_gossip.text import format_count
from ray_gossip.tuning.names import format_value
from ray_gossip.tuning.sweep import LIVE_REPORT_FILE, REPORT_FILE, holds_sweep

HEALTHY = 0
UNHEALTHY = 3
ABANDONED = 4
_REFRESH_S = 1.0  # how often a watched run is read
_SWEEP_SILENT_S = 300.0  # without a new report, after which the driver of a sweep counts as gone
_READ_FILES = ("events.jsonl", "config.yaml", "summary.json", "state.json", "checkpoints.json", "lease.json")
_COMPARED = ("merged_accuracy", "merged_loss", "merged_metrics", "samples_trained", "wall_s", "bytes_sent", "rounds")
_FIRST_RESULTS = ("config-1.yaml", "summary-1.json")  # of a run that was lengthened
_MIN_PAIR_COUNT, _MIN_READY_SHARE = 100, 0.75  # reports that are on their way explain smaller differences
_MAX_PEERS = 16  # in the table of who averaged with whom
_MAX_LOST = 16  # peers that get a line each
_MAX_READ_ROUNDS = 2000  # the latest ones, from which `why` takes its advice
_MAX_SHOWN_ROUNDS = 10
_VERB = re.compile(r"(averages|came|could|did|does|gave|had|has|is|sees|sent|was) ")
_ROUND_NUMBERS = re.compile(rb'(?:"first_round": *(\d+), *)?"round": *(\d+)')


def latest_run_dir(folder: Path) -> Path:
    """Returns `folder` if it holds a run, and otherwise the most recently written run below it.

    Raises:
        ConfigError: there is none.
    """
    if (folder / "events.jsonl").is_file():
        return folder
    runs = sorted(folder.glob("*/events.jsonl"), key=lambda events: events.stat().st_mtime)
    if not runs:
        raise ConfigError(f"{folder} holds no run: no events.jsonl in it or its subfolders; name RUN_DIR")
    return runs[-1].parent


def latest_sweep(place: str) -> str | None:
    """Returns `place` if it holds a sweep, or the sweep below it if that was written after all runs there."""
    if holds_sweep(place):
        return place
    if is_uri(place) or Path(place, "events.jsonl").is_file():
        return None
    files = [file for name in ("events.jsonl", LIVE_REPORT_FILE, REPORT_FILE) for file in Path(place).glob(f"*/{name}")]
    latest = max(files, key=lambda file: file.stat().st_mtime, default=None)
    return str(latest.parent) if latest is not None and holds_sweep(str(latest.parent)) else None


@contextlib.contextmanager
def open_run(place: str, *, also: Callable[[str], bool] = lambda _: False) -> Iterator[tuple[Path, Callable[[], None]]]:
    """Yields the folder of a run, which for a URI is a copy, and a function that waits for its next state.

    Args:
        also: whether a copy needs the file with this relative path, besides those of the run's status.
    """
    if not is_uri(place):
        run_dir = latest_run_dir(Path(place))
        if holds_sweep(place):
            print(to_masked_printable_line(f"{run_dir}, the latest trial of this sweep:"), file=sys.stderr)
        yield run_dir, _wait
        return
    with Mirror(place, lambda name: name in _READ_FILES or also(name)) as mirror:

        def refresh() -> None:
            time.sleep(5 * _REFRESH_S)
            mirror.download()

        mirror.download()
        if holds_sweep(place):
            raise ConfigError(f"{place} holds a sweep: name a trial, such as {join_path(place, 'trial-001')}")
        yield latest_run_dir(mirror.folder), refresh


def _wait() -> None:
    time.sleep(_REFRESH_S)


def show_status(run_dir: Path, stream: TextIO, *, watch: bool = False, refresh: Callable[[], None] = _wait) -> int:
    """Prints the table and the status of a run, and returns the exit code.

    Args:
        watch: call `refresh` and read again, until the run has ended.
    """
    replayer = Replayer(run_dir)
    run, console = replayer.read(), open_console(stream)
    if not watch or run.summary is not None or (run.is_abandoned and not run.grace_left_s):
        for part in _render_status(run):
            console.print(part, soft_wrap=True)
        return status_exit_code(run)
    with Live(Group(*_render_status(run)), console=console, auto_refresh=False) as live:
        while run.summary is None and (run.grace_left_s or not run.is_abandoned):
            refresh()
            run = replayer.read()
            live.update(Group(*_render_status(run)), refresh=True)
    return status_exit_code(run)


def show_status_as_json(run_dir: Path, stream: TextIO) -> int:
    run = replay_run(run_dir)
    print(dump_json(status_as_json(run), ensure_ascii=True), file=stream)
    return status_exit_code(run)


def compare_runs(places: Sequence[str], stream: TextIO, *, as_json: bool) -> int:
    """Prints the results of runs side by side, and the keys, code and devices in which they differ.

    Returns:
        The highest exit code.
    """
    statuses, results, inputs = [], [], []
    code = HEALTHY
    for place in places:
        chosen = _run_to_compare(place)
        with open_run(chosen, also=lambda name: name in _FIRST_RESULTS) as (run_dir, _):
            run = replay_run(run_dir)
            if chosen != place and all((run_dir / name).exists() for name in _FIRST_RESULTS):
                run = _before_training_on(run)
            statuses.append(status_as_json(run))
        code = max(code, status_exit_code(run))
        results.append(_compared_results(run, status=statuses[-1]["stands"]))
        inputs.append(_compared_inputs(run))
    if as_json:
        print(dump_json({"runs": statuses}, ensure_ascii=True), file=stream)
        return code

    rows = {"run": [status["run_dir"] for status in statuses]} | _side_by_side(results)
    rows |= {key: values for key, values in _side_by_side(inputs).items() if len(set(values)) > 1}
    table = Table.grid(padding=(0, 2))
    for key, values in rows.items():
        table.add_row(*(Text(to_masked_printable_line(cell), overflow="fold") for cell in (key, *values)))
    open_console(stream).print(table)
    return code


def _before_training_on(run: ReplayedRun) -> ReplayedRun:
    """Returns a trial with the config and the results of its sweep. It omits the state that is later."""
    config, summary = (run.run_dir / name for name in _FIRST_RESULTS)
    state = copy.copy(run.state)
    state.peers, state.commits = {}, ()
    return replace(run, config=load(config), summary=read_summary(summary), state=state)


def _compared_results(run: ReplayedRun, *, status: str) -> dict[str, str]:
    summary = {key: value for key, value in (run.summary or {}).items() if key in _COMPARED and value is not None}
    peers = mean_metrics(peer.latest_metrics for peer in run.state.peers.values() if not peer.lost)
    split = {} if run.config.train.loop else {"evaluated_split": run.config.data.evaluated_split}
    results = {"status": status, **split, **summary, "peers": peers}
    return {key: format_value(value) for key, value in dotted_items(results)}


def _compared_inputs(run: ReplayedRun) -> dict[str, str]:
    provenance = {
        key: value or (run.summary or {}).get(key, value) for key, value in describe_provenance(run.state).items()
    }
    inputs = {key: str(value) for key, value in dotted_items(mask_secrets(run.config.model_dump(mode="json")))}
    inputs |= {key: ", ".join(provenance[key]) for key in ("commits", "devices") if provenance[key]}
    return inputs | {f"versions.{name}": version for name, version in provenance["versions"].items()}


def _side_by_side(columns: Sequence[dict[str, str]]) -> dict[str, list[str]]:
    return {key: [each.get(key, "-") for each in columns] for column in columns for key in column}


def _run_to_compare(place: str) -> str:
    """Returns the place of a sweep's best trial, and any other place as it is."""
    if (sweep := latest_sweep(place)) is None:
        return place
    from ray_gossip.tuning.report import read_report

    if (best := read_report(sweep)["best"]) is None:
        raise ConfigError(f"the sweep in {sweep} has no trial with a score: name one of its trials")
    return join_path(sweep, best["trial"])


def show_sweep(place: str, stream: TextIO, *, as_json: bool, watch: bool) -> int:
    """Prints the ranking of a sweep, with `watch` whenever a trial has ended, and returns the exit code."""
    from ray_gossip.tuning.report import read_report
    from ray_gossip.tuning.report_text import print_report

    shown = None
    while True:
        report = read_report(place)
        is_live = "updated_at" in report
        is_abandoned = is_live and (time.time() - report["updated_at"] > _SWEEP_SILENT_S or has_dead_driver(place))
        if as_json:
            print(dump_json(report, ensure_ascii=True), file=stream)
        elif shown != (shown := (report["trials"], is_live, is_abandoned)):
            print_report(report, stream=stream, is_abandoned=is_abandoned)
        if is_abandoned or as_json or not (watch and is_live):
            has_problem = report["trials"]["failed"] or (not is_live and report["ranking"] and report["best"] is None)
            return ABANDONED if is_abandoned else UNHEALTHY if has_problem else HEALTHY
        time.sleep(5 * _REFRESH_S)


def show_checkpoints(run_dir: Path, stream: TextIO) -> int:
    """Prints a line for each checkpoint, latest first, and returns the exit code."""
    notices: list[str] = []
    with reading_checkpoints(run_dir) as place:
        # a newer one may appear while these are read
        latest = latest_committed_step(place) if place is not None else None
        manifests = list_checkpoints(place, notices=notices) if place is not None else []
    if manifests:
        stream.write(f"{'checkpoint':>10}  {'saved':19}  {'peers':>5}  {'samples':>13}  {'MB':>9}  metrics\n")
    problems = list[str]()
    for manifest in manifests:
        # reads all of its files, which may take minutes
        problems.append(problem := describe_checkpoint_damage(place or "", manifest))
        saved = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(manifest.wall_time))
        num_bytes = sum(peer.num_bytes for peer in manifest.peers)
        measured = ", ".join(f"{name} {value:.4g}" for name, value in manifest.metrics.items())
        stream.write(
            f"{manifest.mark:>10}  {saved}  {len(manifest.peers):>5}  {manifest.samples:>13,}  "
            f"{num_bytes / 1e6:>9,.1f}  {to_masked_printable_line(problem or measured)}\n"
        )
        stream.flush()
    if not manifests:
        notices = notices or [f"{location(run_dir)} has no checkpoint"]
    stream.write("".join(f"{to_masked_printable_line(notice)}\n" for notice in notices))
    is_valid = bool(manifests) and not problems[0] and manifests[0].mark >= (latest or 0)
    return HEALTHY if is_valid else UNHEALTHY


def export_checkpoint(run_dir: Path, path: Path, *, step: int | None) -> str:
    """Saves the averaged model of a checkpoint to a new file, and returns a description of it.

    Args:
        step: the step of the checkpoint. If None, uses the latest valid one.

    Raises:
        UserError: there is no such checkpoint, or the file cannot be written.
    """
    from ray_gossip.checkpoints.export import write_export  # loads torch

    check_export_path(path)
    state, manifest = read_checkpoint_model(run_dir, step)
    with reraise_as_config_error(f"--export {path}"):
        write_export(state, path)
    return f"the model of checkpoint {manifest.mark}, the mean of {format_count(len(manifest.peers), 'peer')}"


def status_exit_code(run: ReplayedRun) -> int:
    """Returns the exit code for the status of a run."""
    if run.is_abandoned:
        return ABANDONED
    has_no_model = run.summary is not None and run.summary["model"] is None
    return UNHEALTHY if run.state.active_warnings() or _lost_peers(run.state) or has_no_model else HEALTHY


def status_as_json(run: ReplayedRun) -> dict[str, Any]:
    """Returns the output of `ray-gossip status --json`."""
    state = run.state
    bits, fragment_share, rank = state.compression()
    return {
        "run_dir": mask_secrets_for_printing(location(run.run_dir)),
        "stands": _describe_status(run),
        "is_well": status_exit_code(run) == HEALTHY,
        "silent_s": run.silent_s,
        "grace_left_s": run.grace_left_s if run.is_abandoned else None,
        "num_unread": run.num_unreadable_lines,
        "share_done": state.share_done,
        **{key: (run.summary or {}).get(key) for key in ("merged_accuracy", "merged_loss")},
        "rounds": dict(state.rounds),
        "causes": dict(state.causes.most_common()),
        "consensus_distance": run.summary["consensus_distance"] if run.summary else state.consensus_distance,
        "bits": bits,
        "fragment_share": fragment_share,
        "low_rank": rank,
        "troubles": [warning.text for warning in state.active_warnings()],
        "lost": {str(lost.peer_index): lost.cause for lost in _lost_peers(state)},
        "plain_mean": "".join(state.plain_mean_lines()) or None,
        "slow_peers": state.slow_peer_lines(),
        "indirect_connections": state.indirect_connections(),
        **describe_provenance(state),
        "peers": [
            {
                "peer_index": peer.peer_index,
                "status": peer.status,
                "local_step": peer.local_step,
                "loss": peer.loss,
                "accuracy": peer.accuracy,
                "samples_per_s": peer.samples_per_s,
                "reported": dict(peer.reported),
                "final_outcome": peer.finished.final_outcome if peer.finished else None,
            }
            for _, peer in sorted(state.peers.items())
        ],
    }


def explain_rounds(run_dir: Path, stream: TextIO, *, peer: int | None, round: int | None) -> int:
    """Prints why rounds did not average, who averaged with whom, and what to change. Returns the exit code.

    Args:
        peer: show only this peer.
        round: show only this round, even if it averaged.
    """
    run = replay_run(run_dir)
    state = run.state
    if peer is not None and peer not in state.peers:
        indices = [*map(str, sorted(state.peers))]
        listed = indices if len(indices) <= _MAX_PEERS else [indices[0], "...", indices[-1]]
        raise ConfigError(f"--peer {peer}: no such peer; the run has {', '.join(listed)}")
    is_flawless = not state.causes and state.rounds["averaged"] == sum(state.rounds.values())
    chosen, resumptions = ([], []) if is_flawless and round is None else _find_rounds(run_dir, peer=peer, round=round)
    has_rounds = any(state.rounds.values()) if peer is None else state.peers[peer].round >= 0
    if round is not None and not chosen:
        raise ConfigError(f"--round {round}: no such round{f' for peer {peer}' if peer is not None else ''}")
    lines = [format_round_outcomes(state)]
    lines += [
        f"{format_count(count, 'time')}: {_describe_code(Code(name))}" for name, count in state.causes.most_common()
    ]
    for warning in state.warnings.values():
        suffix = "; resolved" if warning.is_over else ""
        lines.append(f"warning: {warning.text}{suffix}")
    lines += [*state.plain_mean_lines(), *state.slow_peer_lines(), *_lost_peer_lines(state)]
    lines += _listening_lines(state)
    lines += indirect_connection_lines(state.indirect_connections())
    lines += _unreadable_events_warning(run)
    if run.is_abandoned or (run.summary is not None and run.summary["model"] is None):
        lines.append(f"the run {_describe_status(run)}")
    if round is None:
        lines += _advice_lines([report for report in chosen if report.outcome != "averaged"], run)
    described = [_describe_round(report, resumptions) for report in chosen[-_MAX_SHOWN_ROUNDS:]]
    lines += ["", *(described or [_no_failed_rounds_message(peer, has_rounds=has_rounds)])]
    console = open_console(stream)
    console.print("\n".join(map(to_masked_printable_line, lines)), soft_wrap=True)
    if peer is None and round is None and state.pair_counts:
        console.print("\nrounds averaged together", _pair_count_table(state), sep="\n")
    return status_exit_code(run)


def _describe_code(code: Code) -> str:
    """Returns the text of a cause without its details, and with a subject in place of the peer that it concerns."""
    text = str(code) if code is Code.OTHER else describe_causes([Cause(code, "...")])
    return f"a peer {text}" if _VERB.match(text) else re.sub(r"^its ", "a peer's ", text)


def _find_rounds(run_dir: Path, *, peer: int | None, round: int | None) -> tuple[list[RoundReport], list[RunResumed]]:
    """Returns the latest reports of a round, or else of incomplete rounds, and the resumptions since; oldest first."""
    of_peer = b"" if peer is None else b'"peer_index": %d,' % peer

    def is_wanted(line: bytes) -> bool:  # parsing every line of a long run would take ten times as long
        if b'"Round' not in line or of_peer not in line:
            return b'"RunResumed"' in line
        if round is None:
            return b'"incomplete"' in line or b'"RoundReport"' in line
        numbers = _ROUND_NUMBERS.search(line)
        return numbers is not None and int(numbers[1] or numbers[2]) <= round <= int(numbers[2])

    found: list[RoundReport] = []
    resumptions: list[RunResumed] = []
    for record in read_records_backwards(run_dir, is_wanted=is_wanted):
        if isinstance(record, RunResumed):
            resumptions.insert(0, record)
        elif isinstance(record, RoundSummary):
            reports = [report for report in record.incomplete_rounds() if round in (None, report.round)]
            reports = reports or ([] if round is None else [record.report_of(round)])
            found += sorted(reports, key=lambda report: -report.round)
        elif isinstance(record, RoundReport) and (round is not None or record.outcome != "averaged" or record.cause):
            last = found[-1] if found else None
            if last and not last.group and (last.peer_index, last.round) == (record.peer_index, record.round):
                found.pop()  # the summary that follows this report only spans its round
            found.append(record)
        if len(found) >= _MAX_READ_ROUNDS:
            break
    return found[::-1], resumptions


def _advice_lines(unaveraged: Sequence[RoundReport], run: ReplayedRun) -> list[str]:
    to_fix = [report for report in unaveraged if not has_expected_cause(report.causes)]
    if to_fix:
        return [f"most common avoidable cause: {advice_for_failed_rounds(to_fix, run.config.gossip, run.state)}"]
    state = run.state
    if unaveraged and not (state.active_warnings() or state.slow_peer_lines() or state.plain_mean_lines()):
        causes = Counter(text for report in unaveraged for text in general_cause_texts(report.causes))
        return [f"nothing to fix: all causes are expected; the most frequent: {causes.most_common(1)[0][0]}"]
    return []


def _render_status(run: ReplayedRun) -> Sequence[Table | Text]:
    state = run.state
    lost = [Text(line, style="red") for line in _lost_peer_lines(state)]
    return [
        peer_table(state),
        *map(Text, averaging_lines(state)),
        *(Text(to_masked_printable_line(line)) for line in _result_or_invitation_lines(run)),
        *map(Text, _unreadable_events_warning(run)),
        *map(Text, indirect_connection_lines(state.indirect_connections())),
        *lost,
        *warning_lines(state),
        *(
            [Text("healthy: no warning, and no peer is missing", style="green")]
            if status_exit_code(run) == HEALTHY
            else []
        ),
        Text(to_masked_printable_line(f"{location(run.run_dir)}: {_describe_status(run)}")),
    ]


def _result_or_invitation_lines(run: ReplayedRun) -> list[str]:
    if run.summary is not None:
        return [f"{name}: {text}" for name, text in result_lines(run.summary)] if run.summary["model"] else []
    return [run.state.invitation] if run.state.invitation and not run.is_abandoned else []


def _unreadable_events_warning(run: ReplayedRun) -> list[str]:
    count = run.num_unreadable_lines
    return [f"skipped {format_count(count, 'unreadable line')} of events.jsonl"] if count else []


def _describe_status(run: ReplayedRun) -> str:
    if run.summary is None and not run.is_abandoned:
        if run.state.queue_notice:
            return f"is {run.state.queue_notice}"
        share = run.state.share_done
        progress = [] if share is None else [f"{int(100 * share)}% done", *format_time_left(run.state)]
        return "; ".join(["is running", *progress, f"last update {run.silent_s:.0f} s ago"])
    if run.grace_left_s:
        stop = run_command("stop", location(run.run_dir))
        return (
            f"has had no driver for {run.silent_s:.0f} s, so the state of its peers is unknown; they may train for "
            f"{run.grace_left_s:.0f} s more: take them over with --resume, or end them with {stop}"
        )
    if run.summary is None:
        how = f"has not ended; no sign of the driver for {run.silent_s:.0f} s: it crashed or was suspended"
    elif run.summary["model"]:
        return "has ended"
    elif (run.run_dir / "params.json").exists():
        return "has ended without a model: its sweep has stopped it, or it failed"
    else:
        how = "has ended without a model: it was interrupted, or failed"
    is_remote = is_uri(run.config.checkpoint.place or "")  # it may be slow, or need a secret that is not saved
    place = None if is_remote else checkpoint_place(run.config, run.run_dir)
    step = None if place is None else next((each.mark for each in list_checkpoints(place)), None)
    return how if step is None else f"{how}; checkpoint {step} is saved: continue it with --resume"


def _describe_round(report: RoundReport, resumptions: Sequence[RunResumed]) -> str:
    mates = [index for index in report.group if index != report.peer_index]
    with_whom = f" with {', '.join(map(str, mates))}" if report.outcome == "averaged" and mates else ""
    took_s = report.matchmaking_s + report.allreduce_s
    cause = f": {report.cause}" if report.cause else ""
    resumed = next((each for each in resumptions if each.wall_time > report.wall_time), None)
    when = f", before the run was resumed from local step {resumed.local_step}" if resumed else ""
    what = f"{report.outcome}{with_whom} after {took_s:.2f} s"
    if not report.group and not took_s:  # from a summary
        what = report.outcome if report.outcome != "averaged" or cause else "averaged, unless the peer skipped it"
    return f"round {report.round}, peer {report.peer_index}{when}: {what}{cause}"


def _no_failed_rounds_message(peer: int | None, *, has_rounds: bool) -> str:
    whose = "" if peer is None else f" of peer {peer}"
    if has_rounds:
        return f"all rounds{whose} have averaged with a full group so far"
    return f"there has been no round{whose} so far"


def _listening_lines(state: SwarmState) -> list[str]:
    """Names the peers that often listen. Such a round counts for the groupmates, but not for the listener."""
    own, of_groupmates = Counter[int](), Counter[int]()
    for (peer, groupmate), count in state.pair_counts.items():
        own[peer] += count
        of_groupmates[groupmate] += count
    return [
        f"peer {peer} was not ready for about {1 - own[peer] / count:.0%} of its rounds, and only listened to them"
        for peer, count in sorted(of_groupmates.items())
        if count >= _MIN_PAIR_COUNT and 0 < own[peer] < _MIN_READY_SHARE * count
    ][:_MAX_PEERS]


def _pair_count_table(state: SwarmState) -> Table:
    """Returns a table of how many rounds each pair of peers averaged together."""
    peers = sorted({index for pair in state.pair_counts for index in pair})
    shown = peers[:_MAX_PEERS]
    grid = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for name in ("", *map(str, shown)):
        grid.add_column(name, justify="right")
    for row in shown:
        grid.add_row(str(row), *(str(state.pair_counts[row, column] or ".") for column in shown))
    if len(shown) < len(peers):
        grid.caption = f"and {format_count(len(state.peers) - len(shown), 'more peer')}"
    return grid


def _lost_peer_lines(state: SwarmState) -> list[str]:
    lost = _lost_peers(state)
    more = [f"and {format_count(len(lost) - _MAX_LOST, 'more lost peer')}"] if len(lost) > _MAX_LOST else []
    return [*format_events(lost[:_MAX_LOST]), *more]


def _lost_peers(state: SwarmState) -> Sequence[PeerLost]:
    return [peer.lost for _, peer in sorted(state.peers.items()) if peer.lost]
