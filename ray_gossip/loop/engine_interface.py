"""What a peer needs from its averaging engine."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Protocol

from ray_gossip.events.records import Notice, Record, RoundReport
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.round_result import FinalResult


class Engine(Protocol):
    """Averages a model with other peers."""

    def attach(self, state: TrainingState) -> None:
        """Sets the state to average, once the model is on its device. `engine=hivemind` needs the main thread."""

    notices: list[Notice]  # for the user; the caller removes those that it has shown

    @property
    def peers_with_data_shard(self) -> tuple[int, ...] | None:
        """The indices of the peers that currently get a shard of the data, or None if unknown."""

    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> object:
        """Joins a swarm that starts at `local_step`, and waits for the other initial peers, with a deadline."""

    def join_running_swarm(self, *, own_step: int | None = None) -> int:
        """Joins a running swarm and returns its local step. Downloads its model unless `own_step` is given."""

    def after_step(self, local_step: int) -> list[RoundReport]:
        """Advances averaging; call it after every local step. Returns reports of the rounds that have ended."""

    def finish_round(self, local_step: int, *, within_s: float) -> list[RoundReport]:
        """Returns the report of the round in flight, if that ends within `within_s`."""

    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        """Replaces this peer's diverged model by another peer's."""

    def wait_for_driver_peers(self, local_step: int, over: threading.Event) -> Iterator[None]:
        """Waits for `over` after the last local step, without taking part in regular rounds.

        Only peers that a driver started wait. The generator yields periodically, and the state does not change.
        """

    def run_final_round(self, local_step: int) -> FinalResult:
        """Averages with all peers until they agree, with a deadline."""

    def send_to_driver(self, records: Sequence[Record], *, wait_s: float = 0.0) -> None:
        """Forwards the records of an external peer to the driver, if the swarm has one."""

    def take_external_records(self) -> list[Record]:
        """Returns the records that external peers have sent to this peer for the driver."""

    def shutdown(self) -> None:
        """Leaves the swarm and ends the engine's processes."""
