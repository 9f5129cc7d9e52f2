"""Formats a run as text: status lines, events, and the summary at its end."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from rich.cells import cell_len

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.events.notice_codes import is_silenced, warning_code, with_code
from ray_gossip.events.records import Fault, Notice, PeerLeft, PeerLost, PeerStarted
from ray_gossip.system.mirror import location
from ray_gossip.system.ray_job import is_remote, run_command
from ray_gossip.telemetry.outputs.curve_table import CURVES_FILE
from ray_gossip.telemetry.state.summary import main_metric_names
from ray_gossip.telemetry.state.swarm_state import News, PeerState, SwarmState
from ray_gossip.telemetry.state.symptom_tally import format_peers
from ray_gossip.text import format_count, shell_command

LINE_WIDTH = 120  # of a status line, in columns
_MAX_TIME_LEFT_S = 1e7  # a longer run is meant to be stopped by the user or by a timer
_METRIC_SIZES = ((3, 32), (2, 32), (2, 20), (2, 10), (1, 10))  # a status line takes the first number and width that fit
_HEALTHY_SHARE = 0.8  # of the rounds average; in any run, a few at its start and its end do not
_MAX_PAIRS = 8  # named in a line; the rest are counted
_MAX_REPORTED = 20  # reported metrics in the summary
_FAULTS = {
    "kill": "its process is killed",
    "stop": "its process is suspended",
    "slow": "its process is slowed to a third of its speed",
    "sidecar": "its network process is killed",
    "p2pd": "its libp2p daemon is killed",
    "drop": "all its network traffic is dropped",
}


def format_round_outcomes(state: SwarmState) -> str:
    """Returns the outcomes of the rounds, counted once per peer, and the bytes sent."""
    counts = ", ".join(f"{count} {outcome}" for outcome, count in state.rounds.items() if count)
    return f"rounds of all peers: {counts or 'none yet'}; {state.bytes_sent / 1e6:,.1f} MB sent"


def averaging_lines(state: SwarmState) -> list[str]:
    """Returns the lines below the table of the peers: the rounds, their pace, and their effect."""
    lines = [format_round_outcomes(state), _format_pace(state), _format_consensus_distance(state)]
    return [*filter(None, [*lines, _format_final_average(state)])]


def _format_pace(state: SwarmState) -> str:
    """Returns how often the latest rounds began and what they sent, or "" if that is unknown."""
    intervals = [peer.interval_steps for peer in state.peers.values() if peer.interval_steps is not None]
    if not intervals:
        return ""
    steps = round(statistics.median(intervals))
    pace = "a round every step" if steps == 1 else f"a round every {steps} steps"
    bits, fragment_share, rank = state.compression()
    return pace if bits is None else f"{pace}, with {format_compression(bits, fragment_share, rank)}"


def format_compression(bits: int, fragment_share: float | None, rank: int | None = None) -> str:
    """Returns what a round sends, such as "2 bits for each of 25% of the parameters"."""
    if rank and fragment_share:
        return f"rank {rank}, or {bits * fragment_share:.2g} bits for each parameter"
    if fragment_share in (None, 1):
        return f"{bits} bits for each parameter"
    return f"{bits} bits for each of {fragment_share:.0%} of the parameters"


def _format_consensus_distance(state: SwarmState) -> str:
    """Returns the consensus distance before and after the last complete round."""
    if state.last_round is None:
        return "consensus distance -"
    before = state.last_round.consensus_distance_before
    after = state.last_round.consensus_distance
    return f"consensus distance {before:.3g} before the last round, {after:.3g} after it"


def _format_final_average(state: SwarmState) -> str:
    """Returns for how many peers the final average succeeded, or "" until all have finished, and for a lone peer."""
    ends = [peer.finished for peer in state.live_peers() if peer.peer_index in state.initial_peers]
    outcomes = [end.final_outcome for end in ends if end]
    if len(outcomes) < len(ends) or outcomes in ([], ["alone"]):
        return ""
    num_averaged = outcomes.count("averaged")
    if num_averaged == len(ends):
        return "the final average succeeded"
    return f"the final average failed for {len(ends) - num_averaged} of {format_count(len(ends), 'peer')}"


def indirect_connection_lines(pairs: Sequence[Sequence[int]]) -> list[str]:
    """Returns a line about the pairs of peers that have no direct connection, if there are any."""
    if not pairs:
        return []
    named = ", ".join(f"{one}-{other}" for one, other in pairs[:_MAX_PAIRS])
    more = f" and {format_count(len(pairs) - _MAX_PAIRS, 'more pair')}" if len(pairs) > _MAX_PAIRS else ""
    return [
        f"peers {named}{more} have no direct connection and use a slower libp2p stream: "
        "open swarm.port_range between their machines, or widen it"
    ]


def format_status_line(state: SwarmState, *, width: int = LINE_WIDTH) -> str:
    """Returns the step, the metrics, the speed and the time left, and further details as far as `width` allows."""
    if all(peer.progress is None for peer in state.peers.values()):
        return _startup_status_line(state)
    active = [each for each in state.active_warnings() if not is_silenced(warning_code(each.kind), state.silence)]
    warnings = [format_count(len(active), "warning")] if active else []
    for num_metrics, name_width in _METRIC_SIZES:
        parts = [*_progress_status_parts(state, num_metrics=num_metrics, name_width=name_width), *warnings]
        if _display_width("; ".join(parts)) <= width:
            break
    for detail in _optional_status_parts(state):
        if _display_width("; ".join([*parts, detail])) <= width:
            parts.append(detail)
    return shorten("; ".join(parts), width)


def _startup_status_line(state: SwarmState) -> str:
    num_up = len(state.live_peers())
    num_peers = len(state.peers)
    if num_lost := sum(peer.lost is not None for peer in state.peers.values()):
        return f"waiting for the first step: {num_up} of {format_count(num_peers, 'peer')} up, {num_lost} lost"
    if num_up < num_peers:
        return f"waiting for the peers to start: {num_up} of {num_peers} up"
    if not all(peer.started and peer.started.num_parameters for peer in state.peers.values()):
        return "the training loop is starting: imports and setup, until it calls ray_gossip.join"
    return "waiting for the first step"


def _progress_status_parts(state: SwarmState, *, num_metrics: int, name_width: int) -> list[str]:
    live = state.live_peers()
    # A peer that is still starting would hold the step at 0.
    stepped = [peer for peer in live if peer.progress]
    step = min(peer.local_step for peer in stepped) if stepped else max(p.local_step for p in state.peers.values())
    step = step if state.swarm_step is None else state.swarm_step
    parts = [f"step {step}" if state.final_step is None else f"step {step} of {state.final_step}"]
    if state.share_done is not None:
        parts.insert(0, f"{int(100 * state.share_done)}% done")
    if phase := describe_non_training_phase(state):
        parts.append(phase)
    for measure in metric_columns_to_show(state)[:num_metrics]:
        if (value := mean_ignoring_none([measure.get_value(peer) for peer in live])) is not None:
            parts.append(f"{shorten(measure.name, name_width)} {format_metric(value)}")
    if speed := sum(peer.samples_per_s for peer in live):
        parts.append(f"{format_rate(speed)} samples/s")
    elif step_s := mean_ignoring_none(
        [_mean_step_s(peer) for peer in live if peer.status == "training" and not peer.idle_s]
    ):
        parts.append(f"{format_rate(1 / step_s)} steps/s")  # a user's loop may not count its samples
    return parts + format_time_left(state)


def _optional_status_parts(state: SwarmState) -> list[str]:
    """Returns the optional parts of a status line, the most important first."""
    details = []
    if len(state.live_peers()) < len(state.peers):
        details.append(f"{len(state.live_peers())} of {format_count(len(state.peers), 'peer')}")
    if num_rounds := sum(state.rounds.values()):
        details.append(f"{state.rounds['averaged'] * 100 // num_rounds}% of rounds averaged")
    return details


def describe_non_training_phase(state: SwarmState) -> str:
    """Returns what the peers do instead of training, with its progress, or "" if they train."""
    peers = [peer for peer in state.live_peers() if peer.is_unfinished]
    if evaluations := [peer.evaluating for peer in peers if peer.evaluating]:
        share_done = min(each.share_done for each in evaluations)
        is_merged = any(each.model == "merged" for each in evaluations)
        return f"evaluating {'the averaged model' if is_merged else 'each peer'}: {share_done:.0%}"
    return "final average of all peers" if peers and all(peer.is_done for peer in peers) else ""


def format_time_left(state: SwarmState) -> list[str]:
    """Returns the time until the work is done at the speed so far, or an empty list if that is unknown."""
    left = [state.shared_work_left_s or 0.0]
    for peer in state.live_peers():
        if state.total_steps is not None and (step_s := _mean_step_s(peer)) is not None:
            left.append(step_s * (state.total_steps - peer.local_step))
    return [f"{format_duration(max(left))} left"] if 1 <= max(left) < _MAX_TIME_LEFT_S else []


def _mean_step_s(peer: PeerState) -> float | None:
    """Returns the mean duration of a peer's local steps so far, or None if that is unknown."""
    first, latest = peer.first_progress, peer.progress
    if first is None or latest is None or latest.local_step <= first.local_step:
        return None
    return (latest.wall_time - first.wall_time) / (latest.local_step - first.local_step)


def _format_byte_size(num_bytes: int) -> str:
    if num_bytes < 1000:
        return format_count(num_bytes, "byte")
    return f"{num_bytes / 1e6:.3g} MB" if num_bytes < 999e6 else f"{num_bytes / 1e9:,.1f} GB"


def format_duration(seconds: float) -> str:
    """Formats a duration like 8 s, 12 min or 3 h 5 min."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60} min"


class MetricColumn(NamedTuple):
    """A metric that the status line and the table show for each peer."""

    name: str
    get_value: Callable[[PeerState], float | None]


def metric_columns_to_show(state: SwarmState) -> Sequence[MetricColumn]:
    """Returns the metrics to show: training loss, test loss, and test accuracy if the task has one.

    For a user's loop, returns a loss and an accuracy if it reports them, and else its first metrics.
    """
    peers = [peer for _, peer in sorted(state.peers.items())]
    if state.is_user_loop:
        shown = main_metric_names(dict.fromkeys(name for peer in peers for name in peer.reported))
        return [MetricColumn(name, partial(_reported_metric, name)) for name in shown]
    split = state.evaluated_split
    losses = [
        MetricColumn("train loss", lambda peer: peer.loss),
        MetricColumn(f"{split} loss", lambda peer: peer.evaluation.loss if peer.evaluation else None),
    ]
    if any(peer.evaluation and peer.evaluation.accuracy is None for peer in peers):
        return losses
    return [*losses, MetricColumn(f"{split} accuracy", lambda peer: peer.accuracy)]


def _reported_metric(name: str, peer: PeerState) -> float | None:
    return peer.reported.get(name)


def format_events(events: Sequence[News], *, previous: News | None = None) -> list[str]:
    """Returns a printable line for each event. Peers that are lost to the same error in a row do not repeat it."""
    lines = []
    for before, news in zip([previous, *events], events, strict=False):
        if isinstance(news, PeerLost) and isinstance(before, PeerLost) and _loss_cause(news) == _loss_cause(before):
            lines.append(f"peer {news.peer_index} is lost for the same reason")
        else:
            lines.append(to_masked_printable_line(_describe_event(news)))
    return lines


def _loss_cause(lost: PeerLost) -> str:
    return _abridge_to_first_line(lost.cause) + ("; it will be replaced" if lost.is_replaced else "")


def _describe_event(news: News) -> str:
    match news:
        case PeerStarted():
            if news.incarnation:
                verb = "is back" if news.samples else "joins"
                return f"peer {news.peer_index} {verb} on {news.node}, at local step {news.local_step}"
            if not news.num_parameters:
                return f"peer {news.peer_index} is up on {news.node}: {news.device}; starting its loop"
            model = (
                f"{format_count(news.num_parameters, 'parameter')}, {_format_byte_size(news.averaged_bytes)} to average"
            )
            if not news.num_samples:  # a user's loop, which has called `join`
                return f"peer {news.peer_index} has joined on {news.node}: {news.device}, {model}"
            samples = format_count(news.num_samples, "sample")
            return f"peer {news.peer_index} is up on {news.node}: {news.device}, {model}, {samples}"
        case PeerLost():
            return f"peer {news.peer_index} is lost: {_loss_cause(news)}"
        case PeerLeft():
            suffix = "; it continues on another node" if news.is_replaced else ""
            return f"peer {news.peer_index} has left at local step {news.local_step}{suffix}"
        case Fault():
            lasts = f" for {news.for_s:g} s" if news.for_s else ""
            return f"peer {news.peer_index}: injected fault: {_FAULTS[news.kind]}{lasts}"
        case Notice():
            who = f"peer {news.peer_index}: " if news.peer_index >= 0 else ""
            return with_code(news.full_code, who + _abridge_to_first_line(news.text))


def print_summary(summary: Mapping[str, Any], run_dir: Path, *, stream: TextIO, silence: Collection[str] = ()) -> None:
    """Prints the results of a run, and where to find its files. Prints nothing for a run that never began to train.

    Args:
        summary: the content of summary.json.
        silence: the codes of the notices to leave out.
    """
    if not summary["model"] and not summary["reported"] and summary["time_to_first_step_s"] is None:
        return
    rounds = ", ".join(f"{count} {outcome}" for outcome, count in summary["rounds"].items())
    lines = result_lines(summary)
    if summary["samples_asked"]:
        counts = "{samples_trained:,} trained on, of {samples_asked:,} asked for"
        counts += "; {samples_repeated:,} repeated, {samples_skipped:,} " + ("skipped" if summary["model"] else "left")
        lines.append(("samples", counts.format_map(summary)))
    lines.append(("rounds", rounds))
    has_many_misses = summary["rounds"]["averaged"] < _HEALTHY_SHARE * sum(summary["rounds"].values())
    warnings = [each for each in summary["troubles"] if not is_silenced(warning_code(each["kind"]), silence)]
    has_problem = has_many_misses or warnings or summary["peers_lost"]
    if has_problem and summary["most_frequent_cause"]:
        lines.append(("cause", summary["most_frequent_cause"]))
    lines += [("warning", each["text"] + ("; resolved" if each["is_over"] else "")) for each in warnings]
    lines += [("network", text) for text in indirect_connection_lines(summary["indirect_connections"])]
    if summary["consensus_distance"] is not None:
        lines.append(("distance", f"consensus distance {summary['consensus_distance']:.3g} at the end"))
    if summary["averaged_tensors"]:
        tensors = format_count(summary["averaged_tensors"], "tensor")
        lines.append(("size", f"{tensors}, {_format_byte_size(summary['averaged_bytes'])}, in each average"))
    if summary["bits"]:
        sent = format_compression(summary["bits"], summary["fragment_share"], summary["low_rank"])
        lines.append(("sent", f"{sent}, in the last rounds"))
    if summary["dropped_s"]:
        lines.append(("dropped", f"{summary['dropped_s']:,.0f} s of training, in models that were outdated"))
    start_s = summary["time_to_first_step_s"]
    start = "" if start_s is None else f", {start_s:.1f} s of them before the first step"
    speed = f"{format_rate(summary['samples_per_s'])} samples/s, " if summary["samples_per_s"] else ""
    lines += [
        ("speed", f"{speed}{summary['bytes_sent'] / 1e6:,.1f} MB sent, {summary['wall_s']:.1f} s in total{start}"),
        *(("emulated", text) for text in filter(None, [summary["emulated"]])),
        *(("lost", text) for text in _lost_peer_lines(summary["peers_lost"])),
        *(("faults", text) for text in _fault_recovery_lines(summary["recovery"])),
        *(("mean", text) for text in filter(None, [summary["plain_mean"]]) if not is_silenced("plain_mean", silence)),
        *(("slow", text) for text in summary["slow_peers"] if not is_silenced("slow_peer", silence)),
        *file_lines(location(run_dir), has_model=bool(summary["model"]), has_table=(run_dir / CURVES_FILE).exists()),
    ]
    stream.write("\n" + format_labelled_lines(lines))
    stream.flush()


def format_labelled_lines(lines: Sequence[tuple[str, str]]) -> str:
    return "".join(f"{name:<9} {to_masked_printable_line(text)}\n" for name, text in lines)


def file_lines(place: str, *, has_model: bool, has_table: bool = False) -> list[tuple[str, str]]:
    """Returns the label and text of lines that say where the files of a run are, and how to open them."""
    is_present = {"model.pt": has_model, CURVES_FILE: has_table}
    names = ("model.pt", "summary.json", CURVES_FILE, "events.jsonl", "config.yaml")
    lines = [("files", f"{place}: {', '.join(name for name in names if is_present.get(name, True))}")]
    if is_remote(place):
        return [*lines, ("download", run_command("fetch", place))]
    run_dir = Path(place)
    all_runs = run_dir.parent if run_dir.parent.name == "runs" else run_dir
    model = f"torch.load({json.dumps(str(run_dir / 'model.pt'), ensure_ascii=False)}, weights_only=True)"
    if (run_dir / "model.json").exists():
        model = f"ray_gossip.load_model({json.dumps(place, ensure_ascii=False)})"
    lines.append(("curves", shell_command(["tensorboard", "--logdir", str(all_runs)])))
    return [*lines, ("model", model)] if has_model else lines


def result_lines(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns the label and text of the reported metrics, or else of the evaluation, if there is either."""
    if values := [f"{name} {format_number(value, '.4g')}" for name, value in summary["reported"].items()]:
        more = [f"{len(values) - _MAX_REPORTED} more in summary.json"] if len(values) > _MAX_REPORTED else []
        return [("reported", f"{', '.join([*values[:_MAX_REPORTED], *more])}: mean over the peers")]
    for name in ("accuracy", "loss"):
        merged = summary[f"merged_{name}"]
        own = _drop_none(summary[f"peer_{name}"])
        parts = [] if merged is None else [f"averaged model {merged:.4f}"]
        if parts and name == "accuracy":  # a language model is judged by its loss
            parts[0] += f" (loss {format_number(summary['merged_loss'], '.4f')})"
        if parts:
            parts += [f"{each} {format_number(value, '.4g')}" for each, value in summary["merged_metrics"].items()]
        if own:
            sampled = f" (on {count:,} samples)" if (count := summary["peer_eval_samples"]) else ""
            parts.append(f"peers {min(own):.3f} to {max(own):.3f}{sampled}")
        if parts:
            split = summary["evaluated_split"] or "test"
            return [(name, f"{', '.join(parts)}, on the {split} split"), *_test_split_lines(summary)]
    return []


def _test_split_lines(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    scores = {name: summary[f"merged_test_{name}"] for name in ("accuracy", "loss")}
    parts = [f"{name} {format_number(value, '.4f')}" for name, value in scores.items() if value is not None]
    return [("test", f"averaged model: {', '.join(parts)}, on the test split")] if parts else []


def _fault_recovery_lines(recovery: Mapping[str, Any] | None) -> list[str]:
    """Returns lines that describe how the run recovered from injected faults."""
    if recovery is None:
        return []
    throughput, participation = (format_number(recovery[key], ".3f") for key in ("throughput", "participation"))
    return [
        *(f"{kind}: {_format_fault_statistics(figures)}" for kind, figures in recovery["by_kind"].items()),
        f"total: {_format_fault_statistics(recovery)} (at most {recovery['most_rounds_lost']} per fault)",
        f"throughput {throughput} of that without faults; {participation} of the rounds averaged",
    ]


def _format_fault_statistics(figures: Mapping[str, Any]) -> str:
    seconds = {
        name: format_number(figures[f"{name}_s"], ".1f") for name in ("noticed_median", "back_median", "back_p90")
    }
    noticed = "" if figures["noticed_median_s"] is None else f"noticed after {seconds['noticed_median']} s, "
    back = f"{noticed}back after {seconds['back_median']} s (median), {seconds['back_p90']} s (90 %); "
    return (
        f"{figures['back']} of {figures['faults']} back; {back if figures['back'] else ''}"
        f"{format_count(figures['samples_lost'], 'sample')} and "
        f"{format_count(figures['rounds_lost'], 'round')} of other peers lost"
    )


def mean_ignoring_none(values: Sequence[float | None]) -> float | None:
    """Returns the mean of the values that are not None, or None if there are none."""
    known = _drop_none(values)
    return sum(known) / len(known) if known else None


def _drop_none(values: Sequence[float | None]) -> list[float]:
    return [value for value in values if value is not None]


def format_number(value: float | None, spec: str) -> str:
    """Formats a number, or returns a dash for None."""
    return "-" if value is None else format(value, spec)


def format_metric(value: float | None) -> str:
    """Formats a metric of any magnitude in at most 10 characters."""
    is_plain = value is None or value == 0 or 0.001 <= abs(value) < 1e5
    return format_number(value, ".3f" if is_plain else ".2e")


def format_rate(speed: float | None) -> str:
    """Formats a speed, with decimals if it is low."""
    return format_number(speed, ".2g" if speed is not None and speed < 10 else ",.0f")


def shorten(text: str, width: int) -> str:
    """Returns the text as one printable line of at most `width` columns, without its middle if it is wider."""
    text = to_masked_printable_line(text)
    shortened, num_kept = text, min(len(text), width)
    while _display_width(shortened) > width:
        num_kept -= 1
        shortened = f"{text[: num_kept // 2]}..{text[len(text) - (num_kept + 1) // 2 :]}"
    return shortened


def _display_width(text: str) -> int:
    """Returns the columns on a terminal, or the characters if those are more."""
    return max(cell_len(text), len(text))


def _lost_peer_lines(losses: Sequence[Mapping[str, Any]]) -> list[str]:
    """Returns one line for each cause."""
    peers_by_cause: dict[str, list[int]] = {}
    for lost in losses:
        cause = _abridge_to_first_line(lost["cause"]) + ("; replaced" if lost.get("is_replaced") else "")
        peers_by_cause.setdefault(cause, []).append(lost["peer_index"])
    return [
        f"{format_peers({*peers})}{f' ({len(peers)} times)' if len(peers) > len({*peers}) else ''}: {cause}"
        for cause, peers in peers_by_cause.items()
    ]


def _abridge_to_first_line(text: str) -> str:
    first, *more = text.strip().splitlines() or [""]
    return f"{first} (more in `ray-gossip logs` and events.jsonl)" if more else first
