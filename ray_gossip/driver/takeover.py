"""Finds the peers that have outlived their driver, and how many of their records are in the run's log."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import ray

from ray_gossip.driver.actor import PeerDescription, ready_object_refs
from ray_gossip.errors import SwarmError, last_traceback_line
from ray_gossip.events.records import Record
from ray_gossip.telemetry.replay import count_logged_records


class LivePeer(NamedTuple):
    actor: Any
    description: PeerDescription
    num_logged: int  # of its records

    def logged_records(self) -> list[Record]:
        """Returns those of its latest records that the log has, including the fields that the log leaves out."""
        return [record for number, record in self.description.latest.numbered_records() if number < self.num_logged]


def find_live_peers(actors: Iterable[Any], run_dir: Path, *, timeout_s: float) -> dict[int, LivePeer]:
    """Returns the peers by their index, or none if none has begun to train. Kills those that do not answer in time."""
    answers = {actor.describe.remote(): actor for actor in actors}
    described: list[tuple[Any, PeerDescription]] = []
    for answer in ready_object_refs([*answers], timeout_s=timeout_s):
        try:
            if (description := ray.get(answer)) is not None:
                described.append((answers.pop(answer), description))
        except ray.exceptions.RayActorError:  # it has just died
            continue
        except ray.exceptions.RayError as error:
            fix = "run ray-gossip stop with the version that started them"
            raise SwarmError(f"cannot take over the live peers: {last_traceback_line(error)}; {fix}") from error
    for actor in answers.values():
        ray.kill(actor)
    if not any(each.is_running for _, each in described):
        return {}
    counts = count_logged_records(run_dir, [each.latest.outbox_id for _, each in described])
    return {each.started.peer_index: LivePeer(actor, each, counts[each.latest.outbox_id]) for actor, each in described}
