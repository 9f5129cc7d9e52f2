"""Builds `summary.json`: the results of a run as one flat JSON object."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from ray_gossip.errors import mask_secrets_for_printing
from ray_gossip.migrations import FORMAT
from ray_gossip.system.mirror import location
from ray_gossip.system.storage import is_uri, join_path
from ray_gossip.telemetry.state.swarm_state import SwarmState

Summary = dict[str, Any]


def summarize(
    state: SwarmState,
    *,
    run_id: str,
    engine: str,
    started_at: float,
    ended_at: float,
    run_dir: Path,
    model: Path | None,
    recovery: Mapping[str, Any] | None = None,
    samples_per_step: int = 0,
    emulated: str = "",
) -> Summary:
    """Returns the summary of a run, however it ended. Values that were never measured are None.

    Args:
        started_at, ended_at: Unix times. For a resumed run, those of its last part.
        model: where the averaged model was saved, if it was.
        recovery: the report on injected faults.
        samples_per_step: of one peer of the built-in loop.
        emulated: the settings of `emulate` that have an effect.
    """
    peers = [peer for _, peer in sorted(state.peers.items())]
    merged = state.saved_model_evaluation()
    is_over = not state.live_peers()  # then a peer that left still counts, because it may have been the only one
    gone = {peer.peer_index for peer in peers if peer.lost or (peer.left and not is_over)}
    averaged = [part for peer in peers if peer.started for part in peer.started.averaged]
    bits, fragment_share, rank = state.compression()
    return {
        "format": FORMAT,
        "run_id": run_id,
        "engine": engine,
        "emulated": emulated or None,
        "num_peers": len(state.initial_peers),
        "merged_accuracy": merged.accuracy if merged else None,
        "merged_loss": merged.loss if merged else None,
        "merged_test_accuracy": merged.test_accuracy if merged else None,
        "merged_test_loss": merged.test_loss if merged else None,
        "evaluated_split": None if state.is_user_loop else state.evaluated_split,
        "reported": mean_metrics(peer.reported for peer in peers if peer.peer_index not in gone),
        "peer_reported": [dict(peer.reported) for peer in peers],
        "merged_metrics": dict(merged.metrics) if merged else {},
        "merged_batch_norm": merged.batch_norm if merged else None,
        "peer_accuracy": [None if peer.peer_index in gone else peer.accuracy for peer in peers],
        "peer_loss": [
            None if peer.peer_index in gone or not peer.evaluation else peer.evaluation.loss for peer in peers
        ],
        "peer_eval_samples": next((peer.evaluation.num_samples for peer in peers if peer.evaluation), None),
        "rounds": dict(state.rounds),
        "causes": dict(state.causes.most_common()),
        "most_frequent_cause": state.most_frequent_cause(),
        "final_outcome": [peer.finished.final_outcome if peer.finished else None for peer in peers],
        "troubles": [dataclasses.asdict(warning) for warning in state.warnings.values()],
        "consensus_distance": state.consensus_distance,
        **_sample_counts(state, samples_per_step),
        "samples_per_s": _samples_per_s(state),
        "bytes_sent": state.bytes_sent,
        "pace": state.pace_notice or None,
        "bits": bits,
        "fragment_share": fragment_share,
        "low_rank": rank,
        "indirect_connections": state.indirect_connections(),
        "averaged_tensors": len(averaged) or None,
        "averaged_bytes": sum(part.num_bytes for part in averaged) or None,
        "averaged": [dataclasses.asdict(part) | {"shape": list(part.shape)} for part in averaged],
        "wall_s": state.wall_s_before_resume + ended_at - started_at,
        "time_to_first_step_s": None if state.first_step_time is None else state.first_step_time - started_at,
        "peers_lost": [dataclasses.asdict(loss) for loss in state.losses],
        "dropped_s": state.dropped_s,
        "peers_joined": sum(peer.peer_index not in state.initial_peers for peer in peers),
        "recovery": recovery,
        "plain_mean": "".join(state.plain_mean_lines()) or None,
        "slow_peers": state.slow_peer_lines(),
        **describe_provenance(state),
        **result_paths(run_dir, has_model=model is not None),
    }


def describe_provenance(state: SwarmState) -> dict[str, Any]:
    """Returns the keys of a summary that say what has produced the run. Peers that differ give several versions."""
    peers = [peer.started for peer in state.peers.values() if peer.started]
    versions: dict[str, set[str]] = {}
    for peer in peers:
        for name, version in peer.versions.items():
            versions.setdefault(name, set()).add(version)
    return {
        "commits": [*state.commits],
        "devices": sorted({peer.device_model for peer in peers} - {""}),
        "versions": {name: " and ".join(sorted(each)) for name, each in versions.items()},
    }


def result_paths(run_dir: Path, *, has_model: bool) -> dict[str, str | None]:
    """Returns the keys of a summary that say where the run's files are."""
    if is_uri(place := location(run_dir)):
        place = mask_secrets_for_printing(place)
        return {"run_dir": place, "model": join_path(place, "model.pt") if has_model else None}
    return {"run_dir": place, "model": str(run_dir / "model.pt") if has_model else None}


def mean_metrics(measures: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Returns the mean of each metric over the mappings that contain it."""
    by_name: dict[str, list[float]] = {}
    for measure in measures:
        for name, value in measure.items():
            by_name.setdefault(name, []).append(value)
    return {name: sum(values) / len(values) for name, values in by_name.items()}


def main_metric_names(names: Collection[str]) -> list[str]:
    """Returns two of a loop's metrics: a loss and an accuracy if there are such names, and else the first."""
    preferred = [name for word in ("loss", "acc") for name in [each for each in names if word in each.lower()][:1]]
    return [*dict.fromkeys([*preferred, *names])][:2]


def _sample_counts(state: SwarmState, samples_per_step: int) -> dict[str, int | None]:
    """Returns counts for which trained = asked - skipped + repeated. Only `trained` is known of every loop."""
    trained = sum(latest.samples for peer in state.peers.values() if (latest := peer.progress or peer.started))
    if state.work is not None and state.work.asked:
        asked, once = state.work.asked, max(0, state.work.done - state.work.skipped)
        trained = max(once, state.work.trained)  # the log lacks a killed peer's last steps, or an earlier run
    elif state.final_step is not None:
        asked = state.final_step * len(state.initial_peers) * samples_per_step
        once = min(asked, trained)
    else:
        return {"samples_asked": None, "samples_trained": trained, "samples_repeated": None, "samples_skipped": None}
    return {
        "samples_asked": asked,
        "samples_trained": trained,
        "samples_repeated": trained - once,
        "samples_skipped": asked - once,
    }


def _samples_per_s(state: SwarmState) -> float:
    """Returns the swarm's throughput until its last initial peer finished, or else the sum of the reported speeds."""
    latest = [peer.progress for peer in state.peers.values() if peer.progress]
    last = max((each.wall_time for each in latest if each.peer_index in state.initial_peers), default=-math.inf)
    if state.samples and state.first_step_time is not None and last > state.first_step_time:
        return state.samples / (last - state.first_step_time)
    return sum(each.samples_per_s for each in latest)
