"""The interfaces between a peer, its averaging engine and the model that it trains."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from ray_gossip.events.causes import Causes, describe_causes
from ray_gossip.events.records import Notice, Outcome, Record, RoundReport
from ray_gossip.protocol.final_average import OUTCOMES_WITH_MEAN
from ray_gossip.training.model_state import ModelState
from ray_gossip.training.optimizer_steps import OptimizerSteps


@dataclass(frozen=True, kw_only=True)
class StateShape:
    """The properties that must be equal for two states to be averaged."""

    size: int  # elements
    num_parameters: int  # the leading elements that are trainable parameters
    layout: str = ""  # a digest of names, shapes and types

    @classmethod
    def from_model_state(cls, averaged: ModelState) -> StateShape:
        """Returns the shape of the averaged part of a model."""
        return cls(size=averaged.size, num_parameters=averaged.num_parameters, layout=averaged.layout_digest)


class TrainingState(Protocol):
    """A model, split into the averaged part (a flat float32 vector [size]) and the rest."""

    optimizer: Any  # None if the engine has no access to it
    optimizer_steps: OptimizerSteps

    @property
    def samples(self) -> int:
        """The number of samples trained on so far."""

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The tensors that the vector begins with, and that optimizers may train."""

    @property
    def device(self) -> torch.device:
        """The device on which local steps run."""

    @property
    def is_sharded(self) -> bool:
        """Whether this rank holds only a part of the state."""

    def read_state(self, out: torch.Tensor) -> None:
        """Copies the state into `out`, float32 [size]. It waits for the device unless `out` is on the device."""

    def read_paused_state(self, out: torch.Tensor) -> None:
        """Is like `read_state`, but changes neither the model nor the optimizer. Safe in any thread unless sharded."""

    def flat_views(self, *, write: bool = False) -> AbstractContextManager[list[torch.Tensor]]:
        """Yields float32 vectors that form the state, or this rank's `Shard` of it. It does not wait for the device.

        Args:
            write: changes to them are changes to the state.
        """

    def read_second_moments(self, span: range, out: torch.Tensor) -> None:
        """Copies Adam's second moments of a range of the state, without their bias. They are 0 where it has none.

        Call this and the next method inside `flat_views`.

        Args:
            out: for the part of the range that is in this rank's `Shard`.
        """

    def update_second_moments(self, span: range, mean: torch.Tensor, sent: torch.Tensor) -> None:
        """Moves these second moments from what `read_second_moments` has returned to the mean of a group."""

    def write_state(self, flat: torch.Tensor) -> None:
        """Replaces the state by `flat`, float32 [size] in host memory."""

    def unaveraged_tensors(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that are not averaged, without copying them. Safe in any thread."""

    def load_unaveraged_tensors(self, rest: Mapping[str, torch.Tensor]) -> list[str]:
        """Loads another peer's, split by `split_sparse_tensors`. Returns the names of changed frozen parameters."""

    def digest(self) -> str:
        """Returns a digest that is equal on peers that start from the same model."""


@dataclass(frozen=True, kw_only=True)
class FinalResult:
    """The result of the final average, and the reports of rounds that were still in flight before it."""

    reports: Sequence[RoundReport] = ()
    outcome: Outcome
    causes: Causes
    agreed: bool  # all present peers now hold the same parameters
    vanished_peers: tuple[str, ...]  # names of peers that vanished recently without leaving; the mean lacks them
    bytes_sent: int
    sketch: tuple[float, ...]

    @property
    def has_mean(self) -> bool:
        """Whether the peer has applied a mean. It is `partial` if most of the swarm was lost in the final round."""
        return self.outcome in OUTCOMES_WITH_MEAN

    @property
    def cause(self) -> str:
        """`causes` as one line of text."""
        return describe_causes(self.causes)

    @property
    def vanished_peers_warning(self) -> str:
        """A sentence about the `vanished_peers` peers, which may be dead or about to return."""
        return f"the final average lacks {', '.join(self.vanished_peers)}, which vanished shortly before it"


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
