"""The interface through which an engine reads and changes a model."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from ray_gossip.state.gradients import ModelGradients
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from ray_gossip.state.optimizers.step_gain import StepGain
from ray_gossip.state.script_optimizers import ScriptOptimizers
from ray_gossip.state.tensors.model_state import ModelState

MIN_SECOND_MOMENT = 2.0**-110  # a smaller one is sent as this value, because 0 means that a member has none


@dataclass(frozen=True, kw_only=True)
class StateShape:
    """The properties that must be equal for two states to be averaged."""

    size: int  # elements
    num_parameters: int  # the leading elements that are trainable parameters
    layout: str = ""  # a digest of names, shapes and types
    tensor_sizes: tuple[int, ...] = ()  # of the parameters, if they are several tensors
    tensor_shapes: tuple[tuple[int, ...], ...] = ()  # the same
    num_flags: int = 0  # that a message holds besides the state; see `ModelGradients`

    @classmethod
    def from_model_state(cls, averaged: ModelState, *, has_gradients: bool = False) -> StateShape:
        """Returns the shape of the averaged part of a model."""
        sizes = tuple(each.numel() for each in averaged.checked_parameters)
        return cls(
            size=averaged.size,
            num_parameters=averaged.num_parameters,
            layout=averaged.layout_digest,
            tensor_sizes=sizes,
            tensor_shapes=tuple(tuple(each.shape) for each in averaged.checked_parameters),
            num_flags=ModelGradients(averaged).num_flags if has_gradients else 0,
        )


class TrainingState(Protocol):
    """A model, split into the averaged part (a flat float32 vector [size]) and the rest."""

    optimizer: Any  # None if the engine has no access to it
    optimizer_steps: OptimizerSteps
    step_gain: StepGain
    gradients: ModelGradients
    script_optimizers: ScriptOptimizers

    @property
    def samples(self) -> int:
        """The number of samples trained on so far."""

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The tensors that the vector begins with, and that optimizers may train."""

    @property
    def parameter_names(self) -> list[str]:
        """Their names, for messages."""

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

        If the list is the same object as before, so is the memory of its vectors. That is the rule while the tensors
        stay the same, unless they are sharded, or some must be copied because they are not contiguous float32.

        Args:
            write: changes to them are changes to the state.
        """

    def copy_memory_bytes(self) -> tuple[int, int]:
        """Returns the device memory that `flat_views` needs at all times, and how much more while it is open."""

    def keep_copies_on_host(self, is_on_host: bool) -> None:
        """Sets whether `flat_views` keeps its copies in host memory. If so, it waits for the device."""

    def second_moment_views(self, span: range) -> list[tuple[torch.Tensor, float, int]] | None:
        """Returns Adam's second moments of a range, for kernels that change them in place. Call it inside `flat_views`.

        Returns:
            For each parameter that has them: a float32 vector in host memory, the divisor that removes its bias, and
            its offset in the range. None if the next two methods must be used: with another device, dtype or memory
            format, or with several ranks.
        """

    def read_second_moments(self, span: range, out: torch.Tensor) -> None:
        """Copies Adam's second moments of a range of the state, without their bias. Only missing ones are 0.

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
        """Loads another peer's unaveraged tensors, and returns the names of the frozen parameters that have changed.

        `rest` has the form that `split_sparse_tensors` returns.
        """

    def digest(self) -> str:
        """Returns a digest that is equal on peers that start from the same model."""
