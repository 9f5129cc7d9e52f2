"""Formats a run as text: status lines, events, and the summary at its end."""

from __future__ import annotations

import json
import shlex
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from ray_gossip.causes import WHAT_ALONE_MEANS
from ray_gossip.records import Fault, Notice, PeerLeft, PeerLost, PeerStarted
from ray_gossip.telemetry import News, PeerState, SwarmState

_MAX_TIME_LEFT_S = 1e7  # a longer run is meant to be stopped by the user or by a timer
_MAX_COLUMNS = 2  # metrics in a status line or a table row
_MAX_REPORTED = 20  # reported metrics in the summary
_FAULTS = {
    "kill": "its process is killed",
    "stop": "its process is suspended",
    "slow": "its process is slowed to a third of its speed",
    "sidecar": "its network process is killed",
    "p2pd": "its libp2p daemon is killed",
    "drop": "all its network traffic is dropped",
}


def rounds_line(state: SwarmState) -> str:
    """Returns the outcomes of the rounds, counted once per peer, and the bytes sent."""
    counts = ", ".join(f"{count} {outcome}" for outcome, count in state.rounds.items() if count)
    latest = [peer.round for peer in state.peers.values() if peer.round is not None]
    intervals = [each.interval_steps for each in latest if each.interval_steps is not None]
    interval = ""
    if intervals:
        steps = round(statistics.median(intervals))
        interval = ", now one every step" if steps == 1 else f", now one every {steps} steps"
    return f"rounds of all peers: {counts or 'none yet'}{interval}; {state.bytes_sent / 1e6:,.1f} MB sent"


def distance_line(state: SwarmState) -> str:
    """Returns the consensus distance before and after the last complete round."""
    if state.last_round is None:
        return "consensus distance -"
    before, after = state.last_round.consensus_distance_before, state.last_round.consensus_distance
    return f"consensus distance {before:.3g} before the last round, {after:.3g} after it"


def status_line(state: SwarmState) -> str:
    """Returns the status of the swarm in one line."""
    peers = list(state.peers.values())
    live = [peer for peer in peers if peer.is_live]
    if all(peer.progress is None for peer in peers):
        return f"waiting for the peers to start: {len(live)} of {len(peers)} are up"
    steps = [peer.local_step for peer in live] or [0]
    total = f" of {state.final_step}" if state.final_step is not None else ""
    fastest = f" (fastest peer: {max(steps)})" if max(steps) > min(steps) else ""
    parts = [
        f"{len(live)} of {len(peers)} peers",
        f"step {min(steps)}{total}{fastest}",
        *([phase] if (phase := phase_without_steps(state)) else []),
        *(f"{each.name} {number(mean([each.of(peer) for peer in live]), '.3f')}" for each in measures(state)),
        *([f"{speed:,.0f} samples/s"] if (speed := sum(peer.samples_per_s for peer in live)) else []),
        rounds_line(state),
        distance_line(state),
        *(f"WARNING: {each.kind}" for each in state.active_warnings()),
        *time_left(state),
    ]
    return "; ".join(parts)


def phase_without_steps(state: SwarmState) -> str:
    """Returns what the peers do instead of training, with its progress, or "" if they train."""
    peers = [peer for peer in state.live_peers() if peer.is_unfinished]
    if evaluations := [peer.evaluating for peer in peers if peer.evaluating]:
        share_done = min(each.share_done for each in evaluations)
        is_merged = any(each.model == "merged" for each in evaluations)
        return f"evaluating {'the averaged model' if is_merged else 'each peer'}: {share_done:.0%}"
    return "final average of all peers" if peers and all(peer.is_done for peer in peers) else ""


def time_left(state: SwarmState) -> list[str]:
    """Returns the time until the slowest peer finishes at its speed so far, or an empty list if that is unknown."""
    left = [0.0]
    for peer in state.live_peers():
        first, latest = peer.first_progress, peer.progress
        if state.total_steps is None or first is None or latest is None or latest.local_step <= first.local_step:
            continue
        step_s = (latest.wall_time - first.wall_time) / (latest.local_step - first.local_step)
        left.append(step_s * (state.total_steps - latest.local_step))
    return [f"{duration(max(left))} left"] if 1 <= max(left) < _MAX_TIME_LEFT_S else []


def duration(seconds: float) -> str:
    """Formats a duration like 8 s, 12 min or 3 h 5 min."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60} min"


class Measure(NamedTuple):
    """A metric that the status line and the table show for each peer."""

    name: str
    of: Callable[[PeerState], float | None]


def measures(state: SwarmState) -> Sequence[Measure]:
    """Returns the metrics to show: training loss, and accuracy or else test loss.

    For a user's loop, returns the first metrics that it reported.
    """
    peers = [peer for _, peer in sorted(state.peers.items())]
    if state.total_steps is None:
        names = dict.fromkeys(name for peer in peers for name in peer.reported)
        return [Measure(name, partial(_reported, name)) for name in [*names][:_MAX_COLUMNS]]
    loss = Measure("loss", lambda peer: peer.loss)
    if any(peer.evaluation and peer.evaluation.accuracy is None for peer in peers):
        return [loss, Measure("test loss", lambda peer: peer.evaluation.loss if peer.evaluation else None)]
    return [loss, Measure("accuracy", lambda peer: peer.accuracy)]


def _reported(name: str, peer: PeerState) -> float | None:
    return peer.reported.get(name)


def headline(news: News) -> str:
    """Returns an event as one line."""
    match news:
        case PeerStarted():
            if news.incarnation:
                verb = "is back" if news.samples else "joins"
                return f"peer {news.peer_index} {verb} on {news.node}, at local step {news.local_step}"
            if not news.num_parameters:
                return f"peer {news.peer_index} is up on {news.node}: {news.device}; starting its loop"
            model = f"{news.num_parameters:,} parameters, {news.averaged_bytes / 1e6:.3g} MB to average"
            if not news.num_samples:  # a user's loop, which has called `join`
                return f"peer {news.peer_index} has joined on {news.node}: {news.device}, {model}"
            return f"peer {news.peer_index} is up on {news.node}: {news.device}, {model}, {news.num_samples:,} samples"
        case PeerLost():
            suffix = "; it will be replaced" if news.is_replaced else ""
            return f"peer {news.peer_index} is lost: {_first_line(news.cause)}{suffix}"
        case PeerLeft():
            suffix = "; it continues on another node" if news.is_replaced else ""
            return f"peer {news.peer_index} has left at local step {news.local_step}{suffix}"
        case Fault():
            lasts = f" for {news.for_s:g} s" if news.for_s else ""
            return f"peer {news.peer_index}: injected fault: {_FAULTS[news.kind]}{lasts}"
        case Notice():
            who = f"peer {news.peer_index}: " if news.peer_index >= 0 else ""
            return who + _first_line(news.text)


def print_summary(summary: Mapping[str, Any], run_dir: Path, *, stream: TextIO) -> None:
    """Prints the results of a run, and where to find its files.

    Args:
        summary: the content of summary.json.
    """
    accuracies, losses = (_known(summary[key]) for key in ("peer_accuracy", "peer_loss"))
    name, own = ("accuracy", accuracies) if accuracies or not losses else ("loss", losses)
    merged = number(summary[f"merged_{name}"], ".4f")
    peers = f"peers {min(own):.3f} to {max(own):.3f}" if own else "no peer was evaluated"
    values = [f"{each} {number(value, '.4g')}" for each, value in summary["reported"].items()]
    more = [f"{len(values) - _MAX_REPORTED} more in summary.json"] if len(values) > _MAX_REPORTED else []
    reported = ", ".join([*values[:_MAX_REPORTED], *more])
    merged_metrics = "".join(f", {each} {number(value, '.4g')}" for each, value in summary["merged_metrics"].items())
    rounds = ", ".join(f"{count} {outcome}" for outcome, count in summary["rounds"].items())
    if summary["rounds"].get("alone"):
        rounds += f" ({WHAT_ALONE_MEANS})"
    distance = number(summary["consensus_distance"], ".3g")
    averaged_mb = (summary["averaged_bytes"] or 0) / 1e6
    speed = f"{number(summary['samples_per_s'], ',.0f')} samples/s, " * (summary["samples_per_s"] != 0)  # 0: not known
    all_runs = run_dir.parent if run_dir.parent.name == "runs" else run_dir
    lines = [
        *([("reported", f"{reported}: mean over the peers")] if reported else []),
        *([] if reported else [(name, f"averaged model {merged}{merged_metrics}, {peers}")]),
        ("rounds", rounds),
        *(("warning", each["text"] + "; resolved" * each["is_over"]) for each in summary["troubles"]),
        ("distance", f"consensus distance {distance} at the end"),
        ("size", f"{summary['averaged_tensors'] or '-'} tensors, {averaged_mb:.3g} MB, in each average"),
        ("speed", f"{speed}{summary['bytes_sent'] / 1e6:,.1f} MB sent, {summary['wall_s']:.1f} s in total"),
        *(("lost", _lost_line(lost)) for lost in summary["peers_lost"]),
        *(("faults", text) for text in _recovery_lines(summary.get("recovery"))),
        ("files", f"{run_dir}: summary.json, events.jsonl, config.yaml"),
        ("curves", shlex.join(["tensorboard", "--logdir", str(all_runs)])),
    ]
    if summary["model"]:
        lines.append(("model", f"torch.load({json.dumps(summary['model'], ensure_ascii=False)}, weights_only=True)"))
    stream.write("\n" + "".join(f"{name:<9} {text}\n" for name, text in lines))
    stream.flush()


def _recovery_lines(recovery: Mapping[str, Any] | None) -> list[str]:
    """Returns lines that describe how the run recovered from injected faults."""
    if recovery is None:
        return []
    throughput, participation = (number(recovery[key], ".3f") for key in ("throughput", "participation"))
    return [
        *(f"{kind}: {_fault_statistics(figures)}" for kind, figures in recovery["by_kind"].items()),
        f"total: {_fault_statistics(recovery)} (at most {recovery['most_rounds_lost']} per fault)",
        f"throughput {throughput} of that without faults; {participation} of the rounds averaged",
    ]


def _fault_statistics(figures: Mapping[str, Any]) -> str:
    seconds = {name: number(figures[f"{name}_s"], ".1f") for name in ("noticed_median", "back_median", "back_p90")}
    noticed = "" if figures["noticed_median_s"] is None else f"noticed after {seconds['noticed_median']} s, "
    back = f"{noticed}back after {seconds['back_median']} s (median), {seconds['back_p90']} s (90 %); "
    return (
        f"{figures['back']} of {figures['faults']} back; {back if figures['back'] else ''}"
        f"{figures['samples_lost']:,} samples and {figures['rounds_lost']} rounds of other peers lost"
    )


def mean(values: Sequence[float | None]) -> float | None:
    """Returns the mean of the values that are not None, or None if there are none."""
    known = _known(values)
    return sum(known) / len(known) if known else None


def _known(values: Sequence[float | None]) -> list[float]:
    return [value for value in values if value is not None]


def number(value: float | None, spec: str) -> str:
    """Formats a number, or returns a dash for None."""
    return "-" if value is None else format(value, spec)


def _lost_line(lost: Mapping[str, Any]) -> str:
    suffix = "; replaced" if lost.get("is_replaced") else ""
    return f"peer {lost['peer_index']}: {_first_line(lost['cause'])}{suffix}"


def _first_line(text: str) -> str:
    first, *more = text.strip().splitlines() or [""]
    return f"{first} (the full text is in events.jsonl)" if more else first
