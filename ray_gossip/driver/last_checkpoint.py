"""Saves a checkpoint of peers whose driver has not come back, before their lease ends them.

It needs only the place of the checkpoints, because the run's folder may have gone with the driver's machine.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import ray

from ray_gossip.checkpoints.coordinator import CheckpointCoordinator
from ray_gossip.config.schema import Config
from ray_gossip.driver.actor import PeerDescription, get_or_none, ready_object_refs
from ray_gossip.events.records import Notice, PeerLost, Progress, Record

_ANSWER_S = 10.0


def save_last_checkpoint(
    config: Config, actors: list[Any], *, place: str, run_id: str, resumed_step: int
) -> list[Notice]:
    """Returns what went wrong. The checkpoint counts with the peers that save within `swarm.final_s`.

    Raises:
        OSError: this node cannot read `place`.
    """
    peers = _describe_running_peers(actors)

    def request_save(step: int) -> None:
        for actor, _ in peers:
            actor.request_checkpoint.remote(step)

    coordinator = CheckpointCoordinator(config, place=place, run_id=run_id, request_save=request_save, get_metrics=dict)
    coordinator.take_over(resumed_step)
    latest = [record for _, peer in peers for _, record in peer.latest.numbered_records()]
    progress = [record for record in latest if isinstance(record, Progress)]
    if not progress:
        return []

    # Their earlier saves may belong to any step, so all save anew, for a step that none has used.
    starts = [replace(peer.started, local_step=0) for _, peer in peers]
    notices = [notice for record in (*starts, *progress) for notice in coordinator.observe(record)]
    request_save(coordinator.checkpoint_step_for_stop(max(record.local_step for record in progress)))

    for record in _read_new_records(peers, within_s=_save_s(config)):
        notices += coordinator.observe(record)
        if coordinator.is_requested_checkpoint_complete:
            break
    return [*notices, *coordinator.close()]


def last_checkpoint_s(config: Config) -> float:
    """Returns how long `save_last_checkpoint` may wait for the peers."""
    return _ANSWER_S + _save_s(config)


def _save_s(config: Config) -> float:
    return max(config.swarm.final_s, config.swarm.stop_s)


def _describe_running_peers(actors: list[Any]) -> list[tuple[Any, PeerDescription]]:
    answers = {actor.describe.remote(): actor for actor in actors}
    described = [(answers[each], get_or_none(each)) for each in ready_object_refs([*answers], timeout_s=_ANSWER_S)]
    return [(actor, peer) for actor, peer in described if peer is not None and peer.is_running]


def _read_new_records(peers: list[tuple[Any, PeerDescription]], *, within_s: float) -> Iterator[Record]:
    """Yields what the peers report after their description, and a PeerLost for each that has ended."""
    deadline = time.monotonic() + within_s
    streams: dict[Any, tuple[Any, int, int]] = {}

    def read_after(actor: Any, peer_index: int, number: int) -> None:
        streams[actor.read_reports.remote(number + 1, num_confirmed=0)] = actor, peer_index, number

    for actor, peer in peers:
        read_after(actor, peer.started.peer_index, max((number for number, _ in peer.latest.entries), default=-1))

    while streams and (left_s := deadline - time.monotonic()) > 0:
        for stream in ray.wait([*streams], timeout=left_s)[0]:
            actor, peer_index, last_number = streams.pop(stream)
            reports, _ = get_or_none(stream) or (None, None)
            for number, record in reports.numbered_records() if reports else ():
                last_number = number
                yield record
            if reports is None or reports.is_last:
                yield PeerLost(peer_index=peer_index, wall_time=time.time(), cause="it has ended")
            else:
                read_after(actor, peer_index, last_number)
