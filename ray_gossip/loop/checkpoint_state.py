"""Saves and restores the state of any loop: model, optimizer, random number generators and position."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, distributed, nn
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.checkpoints.writer import load_peer_file
from ray_gossip.errors import ResourceError, UserError, error_message_as_one_line
from ray_gossip.migrations import FORMAT
from ray_gossip.migrations.checkpoints import upgrade_averaging_state, upgrade_saved_state
from ray_gossip.state.checkpoint_state import random_states, set_random_states
from ray_gossip.state.optimizers.optimizer_state import (
    match_parameter_strides,
    move_state_to_parameter_device,
    optimizer_signature,
)
from ray_gossip.state.sharded_state import is_sharded, shard_like
from ray_gossip.state.tensors.named_tensors import load_saved_state, strip_wrapper_prefix
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from ray_gossip.swarm.joining.averaging_state import AveragingState
from ray_gossip.swarm.joining.peer_engine import PeerEngine
from ray_gossip.system.state_dicts import metadata_of, with_metadata

_PLAIN_TYPES = (bool, int, float, str, bytes, type(None))
# Raised by loading another model's state.
_MISMATCH_ERRORS = (RuntimeError, ValueError, KeyError, TypeError, AttributeError)


class SavedTrainer(Protocol):
    """A trainer that saves and loads everything but its model by itself."""

    model: nn.Module

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, found: Mapping[str, Any]) -> None: ...

    def optimizer_eval_mode(self) -> contextlib.AbstractContextManager[None]: ...


class LoopCheckpointState:
    """The saved state of a loop. Creating it loads the model and the optimizer.

    Args:
        state: a result of the method `state_dict`, or None for a new run.
        positions: see `PeerWork`.
        trainer: of the built-in loop. It saves the optimizer itself, because its settings come from the config.

    Attributes:
        local_step: the step at which the state was saved.
        user_state: what the loop added to the state. None for a new run.
        averaging_state: see `averaging_state.py`.
        round: the latest round that had begun.
        generation: of the weights. None for the built-in loop, which never changes them by itself.
        check_memory: called with a number of bytes before they are copied. It may raise if memory is short.
        gather: returns all of a DTensor in host memory.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | None,
        *,
        state: Mapping[str, Any] | None = None,
        positions: Sequence[Sequence[Mapping[str, Any]]] = (),
        trainer: SavedTrainer | None = None,
    ) -> None:
        self._model = model
        self._optimizer = optimizer
        self._trainer = trainer
        self.positions = positions
        self._checked_values = set[tuple[str, type]]()
        self.local_step = 0
        self.round = -1
        self.generation: int | None = None
        self.user_state: dict[str, Any] | None = None
        self.averaging_state: AveragingState | Tensor | None = None
        self.check_memory: Callable[[int], None] = lambda _: None
        self.gather: Callable[[Tensor], Tensor] | None = None
        self._random: Mapping[str, Any] | None = None
        if state is not None:
            self._load(state)
            if trainer is not None:
                trainer.load_state_dict(state)

    @classmethod
    def from_state_dict(
        cls, model: nn.Module, optimizer: Optimizer | None, state: Mapping[str, Any], *, rank: int = 0
    ) -> LoopCheckpointState:
        """Loads the argument of `join(resumed=...)`. Its random number generators are those of rank 0.

        Raises:
            UserError: it is no such state, or belongs to another model or optimizer.
        """
        try:
            state = upgrade_saved_state(state, called="join(resumed=...)")
            if rank > 0:
                state["random"] = None
            return cls(model, optimizer, state=state, positions=[state["samplers"]])
        except _MISMATCH_ERRORS as error:
            raise UserError(
                f"join(resumed=...) was saved from a different model or optimizer: {error_message_as_one_line(error)}"
            ) from error

    @classmethod
    def from_checkpoint(
        cls, model: nn.Module, optimizer: Optimizer | None, resumed: ResumeSource, *, rank: int = 0, **options: Any
    ) -> LoopCheckpointState:
        """Loads a checkpoint.

        Raises:
            UserError: it belongs to another model or optimizer.
            SwarmError: it cannot be read.
        """
        state = load_peer_file(resumed.place, resumed.checkpoint_step, resumed.name, is_sharded=is_sharded(model))
        positions = load_positions(resumed) if rank == 0 else []
        try:
            if rank > 0 or not resumed.is_same_shard:  # processes that load one file need different random numbers
                state["random"] = None
            state["samples"] = resumed.samples
            if not resumed.is_same_shard:
                state["position"] = 0
            return cls(model, optimizer, state=state, positions=positions, **options)
        except _MISMATCH_ERRORS as error:
            raise UserError(
                f"checkpoint {resumed.checkpoint_step} was saved from a different "
                f"model or optimizer: {error_message_as_one_line(error)}"
            ) from error

    @classmethod
    def from_snapshot(cls, trainer: SavedTrainer, state: Mapping[str, Any], *, is_own: bool) -> LoopCheckpointState:
        """Loads the state of a peer of the built-in loop: this one's before it moved, or one of another swarm."""
        common = upgrade_saved_state(state, called="the snapshot") | {"random": None, "data_digest": None}
        saved = cls(trainer.model, None, state=common, positions=[common["samplers"]], trainer=trainer)
        if not is_own:
            saved.averaging_state = None
        return saved

    def restore_averaging_state(self, engine: PeerEngine) -> None:
        if self.averaging_state is not None:
            num_parameters = engine.network.shape.num_parameters
            engine.load_averaging_state(upgrade_averaging_state(self.averaging_state, num_parameters=num_parameters))
            engine.network.first_round = self.round + 1

    def restore_rng_and_hook_optimizer(self) -> None:
        """Restores the random number generators. The optimizer's state moves to the model's device at its next step."""
        if self._random is not None:
            set_random_states(self._random)
        if self._optimizer is not None:
            self._optimizer.register_step_pre_hook(torch.compiler.disable(_make_hook_to_move_optimizer_state()))

    def state_dict(
        self,
        own: Mapping[str, Any],
        *,
        local_step: int,
        samples: int,
        positions: Sequence[Mapping[str, Any]] = (),
        averaging_state: AveragingState,
        averaged: Sequence[str],
        on_optimizer_error: Callable[[str], None] | None = None,
    ) -> dict[str, Any]:
        """Returns a copy of the whole state in host memory.

        Args:
            own: what the loop adds: objects with a `state_dict()`, and plain values.
            positions: of its loaders and samplers.
            averaged: the names of the model's averaged tensors.
            on_optimizer_error: gets the reason if the optimizer cannot be saved, which is then left out. An error of
                the model then becomes a ResourceError, which skips a checkpoint. None: raise both.

        Raises:
            UserError: a value cannot be loaded again with `weights_only=True`.
        """
        trainer = self._trainer
        with contextlib.nullcontext() if trainer is None else trainer.optimizer_eval_mode():
            model = self._model_state(may_skip=on_optimizer_error is not None)
            of_trainer = {} if trainer is None else copy_state_to_cpu(trainer.state_dict(), check=self.check_memory)
        return {
            "format": FORMAT,
            "local_step": local_step,
            "samples": samples,
            "model": model,
            "optimizer": self._optimizer_state(on_optimizer_error),
            "optimizer_kind": None if self._optimizer is None else optimizer_signature(self._optimizer),
            "random": random_states(),
            "kept": copy_state_to_cpu(averaging_state, check=self.check_memory),
            "averaged": [*averaged],
            "samplers": [*positions],
            "own": self._copy_own_state(own),
            **of_trainer,
        }

    def check_own_state(self, own: Mapping[str, Any]) -> None:
        """Raises UserError for a value that cannot be stored. Looks at each name once for each type of its value."""
        for name, value in own.items():
            if (name, type(value)) not in self._checked_values:
                self._checked_values.add((name, type(value)))
                with contextlib.suppress(ResourceError):  # a save skips its checkpoint then, and says so
                    self._copy_own_state({name: value})

    def _copy_own_state(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a copy of what the loop adds to its state. Raises UserError if that cannot be stored."""
        return {name: self._copy_serializable_state(value, f"checkpoint({name}=...)") for name, value in own.items()}

    def _model_state(self, *, may_skip: bool) -> Any:
        try:
            return self._copy_serializable_state(self._model, "the model")
        except Exception as error:  # a user's model may raise anything
            if not may_skip:
                raise
            raise ResourceError(error_message_as_one_line(error)) from error

    def _optimizer_state(self, on_error: Callable[[str], None] | None) -> Any:
        if self._optimizer is None:
            return None
        try:
            return self._copy_serializable_state(self._optimizer, "the optimizer")
        except Exception as error:  # a user's optimizer may raise anything, as ZeroRedundancyOptimizer does
            if on_error is None or isinstance(error, ResourceError):
                raise
            on_error(error_message_as_one_line(error))
            return None

    def _copy_serializable_state(self, value: Any, description: str) -> Any:
        """Returns a copy that loads without running code. Raises UserError if there is none."""
        has_state = hasattr(value, "state_dict") and not isinstance(value, type)
        try:
            with _RefuseCollectives(description) if distributed.is_initialized() else contextlib.nullcontext():
                state = value.state_dict() if has_state else value
            found = copy_state_to_cpu(state, check=self.check_memory, gather=self.gather)
        except RecursionError:
            raise UserError(f"{description} holds itself") from None
        _check_serializable(found, description)
        return found

    def _load(self, state: Mapping[str, Any]) -> None:
        kept = state["kept"]
        random = state.get("random")
        local_step = state["local_step"]
        vectors = kept.values() if isinstance(kept, Mapping) else [kept]
        if not all(isinstance(each, Tensor) for each in vectors) or type(local_step) is not int or local_step < 0:
            raise ValueError(f"local step {local_step}, and kept a {type(kept).__name__}")
        if random is not None and random.keys() != random_states().keys():
            raise ValueError(f"random numbers of {', '.join(random) or 'nothing'}")
        if is_sharded(self._model):
            state = self._select_own_shards(state)
        load_saved_state(self._model, state["model"])
        if self._optimizer is not None and state["optimizer"] is not None:
            _check_same_optimizer(self._optimizer, state["optimizer_kind"], state["optimizer"])
            self._optimizer.load_state_dict(state["optimizer"])
        self._random = random
        self.local_step = local_step
        self.user_state = dict(state["own"])
        self.averaging_state = kept
        self.round = int(state["round"])
        self.generation = int(state["generation"]) if self._trainer is None else None

    def _select_own_shards(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the state with this rank's parts of the whole tensors that it holds."""
        live = self._model.state_dict()
        model = strip_wrapper_prefix(state["model"], self._model)
        tensors = {name: shard_like(value, live.get(name)) for name, value in model.items()}
        own = {**state, "model": with_metadata(tensors, metadata_of(model))}
        own["own"] = copy_state_to_cpu(state["own"])  # the loop keeps it, and the mapped file will be deleted
        if self._optimizer is not None and state["optimizer"] is not None:
            _check_same_optimizer(self._optimizer, state["optimizer_kind"], state["optimizer"])
            parameters = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
            shards = {
                index: {name: shard_like(value, parameters[index]) for name, value in values.items()}
                for index, values in state["optimizer"]["state"].items()
            }
            own["optimizer"] = {**state["optimizer"], "state": shards}
        return own


def load_positions(resumed: ResumeSource) -> list[Sequence[Mapping[str, Any]]]:
    """Returns the `saved` of `PeerWork`. Without the swarm's position, each peer's file has a part of it."""
    if resumed.positions is not None:
        return [resumed.positions]
    files = (
        load_peer_file(resumed.place, resumed.checkpoint_step, name, only="samplers") for name in resumed.sampler_files
    )
    return [file["samplers"] for file in files]


class _RefuseCollectives(TorchDispatchMode):
    """Raises instead of starting a collective. Only rank 0 saves, so it would wait forever."""

    def __init__(self, description: str) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._description = description

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in function.namespace:
            raise UserError(f"the state_dict() of {self._description} needs all ranks, but only rank 0 saves")
        return function(*args, **(kwargs or {}))


def _check_same_optimizer(optimizer: Optimizer, signature: str | None, state: Mapping[str, Any]) -> None:
    """Raises ValueError with the first difference between an optimizer and a saved one."""
    if signature is None:
        return
    name = type(optimizer).__name__
    saved_name = signature.partition(".")[0]
    if saved_name != name:
        raise ValueError(f"its optimizer is {saved_name}, and this one {name}")
    sizes = [len(group["params"]) for group in optimizer.param_groups]
    saved_sizes = [len(group["params"]) for group in state.get("param_groups", optimizer.param_groups)]
    if saved_sizes != sizes:
        raise ValueError(
            f"the parameter groups of its {name} hold {saved_sizes} tensors, and those of this one {sizes}: "
            "build the same groups"
        )
    if signature != optimizer_signature(optimizer):
        raise ValueError(
            f"the parameter groups of its {name} hold other parameters, or in another order: build the same groups"
        )


def _make_hook_to_move_optimizer_state() -> Callable[..., None]:
    """Returns a hook that acts once. It cannot remove itself, because torch iterates over the hooks."""
    is_first = True

    def hook(optimizer: Optimizer, *_: Any) -> None:
        nonlocal is_first
        if is_first:
            is_first = False
            move_state_to_parameter_device(optimizer)
            match_parameter_strides(optimizer)

    return hook


def _check_serializable(value: Any, description: str) -> None:
    if isinstance(value, (Mapping, list)):
        for each in [*value, *value.values()] if isinstance(value, Mapping) else value:
            _check_serializable(each, description)
    elif type(value) not in (*_PLAIN_TYPES, Tensor):
        raise UserError(
            f"{description} holds a {type(value).__name__}, which a checkpoint cannot store: pass objects with a "
            "state_dict(), tensors, numbers, strings, lists or mappings"
        )
