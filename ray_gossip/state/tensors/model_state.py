"""Decides which tensors of a model are averaged, and presents them as one flat vector.

The vector holds, in this order:
- the trainable parameters, which must be float32 or bfloat16;
- the running statistics of layers in training mode: the persistent float buffers `running_mean` and `running_var` of
  torch's norm layers, and of any other module that has them and a `momentum`;
- optionally, SGD's momentum of the trainable parameters.

The user can name *extra tensors*, such as an EMA, a codebook or layers that are unfrozen later. A parameter among them
is treated as if it were trainable, and a buffer as a statistic, so a peer that joins after unfreezing fits in.

Tied tensors count once. All other tensors are *the rest*: frozen parameters, masks, position tables, counters, the
vectors of spectral norm, integers and non-persistent buffers. A joining peer copies the rest; rounds do not touch it,
and `drift.py` warns if training does.

Tensors that the model tells DDP to ignore belong to each rank. They are neither averaged nor copied nor compared.

The selection is fixed when the state is created. A tensor that is frozen later is still averaged. One that becomes
trainable later is a UserError, unless it is an extra tensor.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import ConfigError, UserError
from ray_gossip.events.records import AveragedTensor, Kind
from ray_gossip.state.tensors.device import tensor_buckets_for_transfer
from ray_gossip.state.tensors.flat_tensors import FlatTensors
from ray_gossip.state.tensors.named_tensors import NamedTensor, iter_named_tensors, to_state_dict_key, unwrap_model
from ray_gossip.state.tensors.shard import Concatenation
from ray_gossip.state.tensors.tensor_memory import (
    MemoryRegion,
    first_overlapping_pair,
    have_same_bytes,
    is_dtensor,
    iter_tensor_bytes,
    local_tensor,
    narrow_expanded_dims,
    untracked,
)

HOW_TO_ADD = "name it or its module in join(extra_tensors=[...]) or in gossip.extra_tensors"
_PLAIN_CLASSES = (nn.Parameter, Tensor)


class _TensorSpec(NamedTuple):
    """One tensor of the vector."""

    kind: Kind
    name: str  # a momentum buffer has the name of its parameter
    shape: torch.Size
    dtype: torch.dtype

    @property
    def is_variance(self) -> bool:
        return self.kind == "statistic" and self.name.rpartition(".")[2] == "running_var"

    def __str__(self) -> str:
        return f"the momentum of {self.name}" if self.kind == "momentum" else self.name


class _Pause:
    """A context in which no code of the user runs, so that one check of the model holds until its end."""

    def __init__(self) -> None:
        self.is_active = False
        self.is_checked = False
        self.moment_views: dict[range, list[tuple[Tensor, float, int]]] = {}  # of `LoopState.second_moment_views`

    def __enter__(self) -> None:
        self.is_active = True

    def __exit__(self, *_: object) -> None:
        self.is_active = self.is_checked = False
        self.moment_views.clear()


class ModelState:
    """The averaged tensors of a model as a vector, [size] float32: parameters, statistics, momentum.

    The model may move to another device at any time, because its tensors are looked up and checked on every access. Any
    other change raises a UserError that names the tensor, before anything is modified.

    Args:
        extra_tensors: names of further tensors or of their modules, in which * matches any text.
        momentum_of: an SGD optimizer whose momentum is part of the state.

    Attributes:
        num_transfers: how often the rest was replaced by another peer's.
        between_steps: a context in which only the first access checks the model, which must not change meanwhile.

    Raises:
        UserError: no parameter is trainable, or one has an unsupported dtype, is lazy, or overlaps itself or another.
            Or a name in `extra_tensors` matches nothing that can be averaged.
    """

    def __init__(
        self, model: nn.Module, *, extra_tensors: Sequence[str] = (), momentum_of: Optimizer | None = None
    ) -> None:
        self.model = model = unwrap_model(model)
        self.num_transfers = 0
        self.keeps_copies_on_host = False  # see `FlatTensors`
        self._optimizer = momentum_of
        self._extra_patterns = extra_tensors
        self._extra_names = _select_extra_tensors(model, extra_tensors)
        parts: dict[MemoryRegion, _TensorSpec] = {}
        self._tied: dict[str, str] = {}  # other names of a tied tensor -> its first name
        for kind, name, tensor in _averaged_tensors(model, self._extra_names):
            first = parts.setdefault(
                MemoryRegion.from_tensor(tensor), _TensorSpec(kind, name, tensor.shape, tensor.dtype)
            )
            if first.name != name:
                self._tied[name] = first.name
        if not any(part.kind == "parameter" for part in parts.values()):
            raise UserError("there are no parameters to train")
        self._specs = [*parts.values(), *self._momentum_specs()]
        self._sizes = [part.shape.numel() for part in self._specs]
        self.positions = Concatenation(self._sizes)
        self.size = self.positions.size
        self._chunks = [*tensor_buckets_for_transfer(self._sizes)]
        self.num_parameters = sum(part.shape.numel() for part in self._specs if part.kind == "parameter")
        self._checked_identities: list[Any] = []  # the identities of the model's tensors at the last check
        self.checked_tensors: list[Tensor] = []  # the latest result of `current_tensors`
        self.between_steps = _Pause()
        self.checked_parameters: list[Tensor] = []
        self._with_momentum: list[Tensor] = []  # the parameters whose momentum ends the vector
        self._first_module = model  # that has parameters of its own
        self._flat = FlatTensors([])
        self._is_flat_checked = False
        self.current_tensors()  # validates the model

    @property
    def device(self) -> torch.device:
        """The device of the model's first parameter."""
        for parameter in self._first_module._parameters.values():  # `parameters()` takes several times as long
            if parameter is not None:
                return parameter.device
        return next(self.model.parameters()).device

    @property
    def layout_digest(self) -> str:
        """A digest of the names, shapes and dtypes of the averaged tensors. Groupmates must have the same."""
        lines = [f"{part.kind} {part.name} {list(part.shape)} {part.dtype}" for part in self._specs]
        return hashlib.blake2b("\n".join(lines).encode(), digest_size=8).hexdigest()

    def describe_tensors(self) -> tuple[AveragedTensor, ...]:
        """Describes each averaged tensor, for the summary of a run."""
        return tuple(
            AveragedTensor(name=part.name, shape=tuple(part.shape), kind=part.kind, num_bytes=4 * size)
            for part, size in zip(self._specs, self._sizes, strict=True)
        )

    def averaged_names(self) -> list[str]:
        """Returns the names of the averaged tensors, including all names of tied ones."""
        return [*(part.name for part in self._specs if part.kind != "momentum"), *self._tied]

    @torch.no_grad()
    def read_flat_state(self, out: Tensor) -> None:
        """Copies the state into `out`, [size] float32. Waits for the device unless `out` is on it."""
        tensors = self.current_tensors()
        for indices, span in self._chunks:
            device = tensors[indices.start].device
            pieces = [self.read_tensor(tensor).reshape(-1).to(device) for tensor in tensors[indices]]
            if device == out.device:
                torch.cat(pieces, out=out[span])
            else:
                out[span].copy_(torch.cat(pieces) if pieces[1:] else pieces[0])  # one transfer

    def read_tensor(self, tensor: Tensor) -> Tensor:
        """Returns the values of one of the state's tensors, or of this rank's part of it, in float32."""
        return self._flat.read_tensor(tensor)

    def drop_remainders(self) -> None:
        """Drops the float32 remainders of bfloat16 parameters. Call it when the parameters are replaced."""
        self._flat.drop_remainders()

    def add_remainders(self, flat: FlatTensors) -> None:
        """Keeps what rounding has left out of a change to some parameters, until the next round."""
        self._flat.add_remainders(flat)

    def flat_tensors(self) -> FlatTensors:
        """Returns the state's tensors, or this rank's parts of them. It is the same object while they are the same."""
        current = self.current_tensors()
        is_misplaced = self._flat.is_on_host != self.keeps_copies_on_host
        if is_misplaced or not self._is_flat_checked:
            if is_misplaced or not self._flat.is_valid_for([*map(local_tensor, current)]):
                flat = self.build_flat_tensors(is_on_host=self.keeps_copies_on_host)
                flat.add_remainders(self._flat)
                self._flat = flat
            self._is_flat_checked = True
        return self._flat

    def build_flat_tensors(self, *, is_on_host: bool) -> FlatTensors:
        """Returns new `flat_tensors` without remainders. They take no memory until they are read."""
        return FlatTensors(
            [*map(local_tensor, self.current_tensors())],
            num_parameters=len(self.checked_parameters),
            variances=[index for index, part in enumerate(self._specs) if part.is_variance],
            is_on_host=is_on_host,
        )

    @torch.no_grad()
    def write_flat_state(self, flat: Tensor) -> None:
        """Overwrites the state with `flat`, [size] float32."""
        tensors = self.current_tensors()
        self.drop_remainders()
        for own, pieces in self._copy_chunks_to_device(flat, tensors):
            torch._foreach_copy_([*map(untracked, own)], pieces)

    def unaveraged_tensors_by_name(self) -> dict[str, Tensor]:
        """Returns all other parameters and buffers by their first names. They are not copied, to save host memory."""
        return {found.name: found.tensor for found in self.iter_unaveraged_tensors()}

    @torch.no_grad()
    def load_unaveraged_tensors(self, rest: Mapping[str, Tensor]) -> list[str]:
        """Copies another peer's `rest` into the model.

        Skips tensors that only the other peer has, and non-persistent buffers of another shape or dtype.

        Returns:
            The names of the frozen parameters whose values changed.

        Raises:
            UserError: a frozen parameter or persistent buffer is missing or has another shape or dtype. Nothing is
                modified then.
        """
        self.current_tensors()  # validates the model
        pairs = []
        for found in self.iter_unaveraged_tensors():
            given, own = rest.get(found.name), found.tensor
            if given is not None and (given.shape, given.dtype) == (own.shape, own.dtype):
                pairs.append((found, given))
            elif found.is_persistent:
                check_same_shape_and_dtype(found.name, own, given)
        differing = []
        for found, given in pairs:
            own = found.tensor
            if given is own:  # the other ranks receive their tensors in place
                continue
            if isinstance(own, nn.Parameter) and not have_same_bytes(own, given):
                differing.append(found.name)
            narrow_expanded_dims(untracked(own)).copy_(narrow_expanded_dims(given, like=own))
        self.num_transfers += 1
        return differing

    @torch.no_grad()
    def digest(self, gather: Callable[[Tensor], Tensor] = local_tensor) -> str:
        """Returns a digest that is equal for peers that start from the same model.

        It covers all parameters and persistent buffers, except the running statistics and counters of layers in
        training mode. It takes 0.5 s for 100 million parameters.

        Args:
            gather: returns all of a DTensor.
        """
        digest = hashlib.blake2b(digest_size=8)
        for found in _shared_tensors(self.model, self._extra_names):
            if found.is_persistent and not found.is_updated_by_forward:
                digest.update(f"{found.name} {list(found.tensor.shape)} {found.tensor.dtype}".encode())
                for piece in iter_tensor_bytes(gather(found.tensor) if is_dtensor(found.tensor) else found.tensor):
                    digest.update(piece)
        return digest.hexdigest()

    def current_tensors(self) -> list[Tensor]:
        """Returns the current tensors of the vector. Raises UserError if the model has changed since the start."""
        pause = self.between_steps
        present = self._checked_identities if pause.is_checked else _tensor_identities(self.model)
        has_changed = present is not self._checked_identities and present != self._checked_identities
        if has_changed or (self._with_momentum and self._has_new_momentum()):
            self.checked_tensors = self._look_up_tensors()  # it takes longer than a small round
            self.checked_parameters = self.checked_tensors[: sum(part.kind == "parameter" for part in self._specs)]
            self._first_module = next(each for each in self.model.modules() if [*each.parameters(recurse=False)])
            self._checked_identities = present
            self._is_flat_checked = False
        pause.is_checked = pause.is_active
        return self.checked_tensors

    def current_parameters(self) -> list[Tensor]:
        """Returns the leading tensors of the vector, which hold its `num_parameters`. Do not change the list."""
        self.current_tensors()
        return self.checked_parameters

    def _has_new_momentum(self) -> bool:
        """Returns whether the optimizer's state was replaced, which a state transfer does also between steps."""
        known = self.checked_tensors[-len(self._with_momentum) :]
        return any(self._momentum_buffer(each) is not old for each, old in zip(self._with_momentum, known, strict=True))

    def _look_up_tensors(self) -> list[Tensor]:
        named = {found.name: found.tensor for found in iter_named_tensors(self.model)}
        tensors = []
        for part in self._specs:
            tensor = named.get(part.name)
            if tensor is not None and part.kind == "momentum":
                tensor = self._momentum_buffer(tensor)
            if tensor is None or (tensor.shape, tensor.dtype) != (part.shape, part.dtype):
                now = "gone" if tensor is None else f"{list(tensor.shape)} {tensor.dtype}"
                raise UserError(
                    f"{part} is {now}, but was {list(part.shape)} {part.dtype} when this peer joined: change the "
                    "model before join() or after peer.leave()"
                )
            tensors.append(tensor)
        memories = [MemoryRegion.from_tensor(tensor) for tensor in tensors]
        self._check_no_overlapping_tensors(memories)
        self._check_no_new_tensors(set(memories))
        self._with_momentum = [named[part.name] for part in self._specs if part.kind == "momentum"]
        return tensors

    def _check_no_overlapping_tensors(self, memories: list[MemoryRegion]) -> None:
        """Raises UserError if two parts, or two elements of one, share memory: a delta would be added twice."""
        for part, memory in zip(self._specs, memories, strict=True):
            if memory.has_internal_overlap:
                raise UserError(f"elements of {part} share memory, so it cannot be averaged: copy it with .clone()")
        if overlap := first_overlapping_pair(memories):
            first, second = (self._specs[index] for index in overlap)
            raise UserError(
                f"{first} and {second} overlap in memory: tie them fully, {second} = {first}, or not at all"
            )

    def _check_no_new_tensors(self, memories: set[MemoryRegion]) -> None:
        """Raises UserError if a tensor should be averaged now, but was not at the start."""
        for kind, name, tensor in _averaged_tensors(self.model, self._extra_names):
            if MemoryRegion.from_tensor(tensor) in memories:
                continue
            if name in self._tied:
                raise UserError(
                    f"{name} no longer shares memory with {self._tied[name]}: tie them by assigning the parameter "
                    "itself, which survives .to(), not its .data"
                )
            if self.is_extra_tensor(name):
                raise UserError(f"{name} is not averaged, because it is new: create it before join()")
            other_fix = "freeze it only after join()" if kind == "parameter" else "call model.train() before join()"
            raise UserError(
                f"{name} is not averaged, because it did not train when this peer joined: {HOW_TO_ADD}, or {other_fix}"
            )

    def is_extra_tensor(self, name: str) -> bool:
        """Returns whether `extra_tensors` covers this name."""
        return any(_matches_pattern(pattern, name) for pattern in self._extra_patterns)

    def iter_unaveraged_tensors(self) -> Iterator[NamedTensor]:
        """Yields the rest, tied tensors once."""
        tensors = _shared_tensors(self.model, self._extra_names)
        names = set(self.averaged_names())
        seen = {MemoryRegion.from_tensor(found.tensor) for found in tensors if found.name in names}
        for found in tensors:
            memory = MemoryRegion.from_tensor(found.tensor)
            if memory not in seen:
                seen.add(memory)
                yield found

    def _momentum_specs(self) -> list[_TensorSpec]:
        if self._optimizer is None:
            return []
        stepped = {id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]}
        return [
            _TensorSpec("momentum", to_state_dict_key(name), parameter.shape, parameter.dtype)
            for name, parameter in self.model.named_parameters()
            if parameter.requires_grad and parameter.numel() and id(parameter) in stepped
        ]

    def _momentum_buffer(self, parameter: Tensor) -> Tensor:
        """Returns SGD's momentum buffer. A missing one is created as zeros, which gives the same first step."""
        assert self._optimizer is not None
        state = self._optimizer.state[parameter]
        buffer: Tensor | None = state.get("momentum_buffer")
        if buffer is None:
            buffer = torch.zeros_like(parameter)
        elif (buffer.device, buffer.stride()) != (parameter.device, parameter.stride()):  # the model has moved since
            buffer = torch.empty_like(parameter).copy_(buffer)
        state["momentum_buffer"] = buffer
        return buffer

    def _copy_chunks_to_device(
        self, flat: Tensor, tensors: list[Tensor]
    ) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
        """Yields groups of `tensors` with the matching pieces of `flat`, on their device and in their shapes.

        The pieces stay float32, so that a sum is rounded only once. Each group has one dtype and one device: up to
        torch 2.10, CUDA's `_foreach_copy_` writes all tensors as if they had the dtype of the first.
        """
        for indices, span in self._chunks:
            own = tensors[indices]
            pieces = torch.split(flat[span].to(own[0].device), [tensor.numel() for tensor in own])
            groups: dict[tuple[torch.dtype, torch.device], tuple[list[Tensor], list[Tensor]]] = {}
            for tensor, piece in zip(own, pieces, strict=True):
                targets, sources = groups.setdefault((tensor.dtype, tensor.device), ([], []))
                targets.append(tensor)
                sources.append(piece.view(tensor.shape).to(tensor.device))
            yield from groups.values()


def check_same_shape_and_dtype(name: str, own: Tensor, given: Tensor | None) -> None:
    """Raises UserError unless the swarm's tensor fits this peer's."""
    if given is None or (given.shape, given.dtype) != (own.shape, own.dtype):
        there = "is missing" if given is None else f"is {list(given.shape)} {given.dtype}"
        raise UserError(f"{name} is {list(own.shape)} {own.dtype} here and {there} in the swarm: use the same model")


def _tensor_identities(model: nn.Module) -> list[Any]:
    """Returns values that change when a tensor is replaced, frozen or unfrozen, or a module changes its mode."""
    modules, seen, found = [model], {model}, list[Any]()
    for module in modules:  # `model.modules()` also builds their names, which takes longer than the rest
        parameters, buffers, children = module._parameters, module._buffers, module._modules
        if parameters or buffers:
            found.append(module.training)
            for tensor in (*parameters.values(), *buffers.values()) if buffers else parameters.values():
                if type(tensor) not in _PLAIN_CLASSES and tensor is not None:
                    found += id(tensor), tensor.requires_grad
                    tensor = None if is_lazy(tensor) else local_tensor(tensor)
                if tensor is not None:
                    found += id(tensor), tensor.shape, tensor.requires_grad
                    if tensor.layout is torch.strided:
                        found += tensor.data_ptr(), tensor.stride()
        if children:
            for child in children.values():
                if child is not None and child not in seen:
                    seen.add(child)
                    modules.append(child)
    return found


def _matches_pattern(pattern: str, name: str) -> bool:
    """Returns whether a pattern covers a tensor or one of its modules. The names of wrappers do not matter."""
    pattern, name = (to_state_dict_key(f"{text}.").replace("_orig_mod.", "") for text in (pattern, name))
    return fnmatchcase(name, f"{pattern.replace('[', '[[]')}*")


def _select_extra_tensors(model: nn.Module, patterns: Sequence[str]) -> set[str]:
    """Returns the names of the tensors that the patterns select. A non-persistent buffer needs its full name."""
    tensors = list(iter_named_tensors(model))
    selected = set()
    for pattern in patterns:
        matched = [found for found in tensors if _matches_pattern(pattern, found.name)]
        if not matched:
            names = {found.name for found in tensors} | {found.name.rpartition(".")[0] for found in tensors} - {""}
            raise UserError(
                f"extra_tensors: the model has no tensor or module {pattern!r}; {suggest_names(pattern, names)}"
            )
        key = to_state_dict_key(pattern)
        usable = [found for found in matched if found.can_be_averaged and (found.is_persistent or found.name == key)]
        if not usable:
            raise UserError(
                f"extra_tensors: {pattern!r} matches no dense floating-point tensor of the state_dict: leave it out"
            )
        for found in usable:
            if found.tensor.is_inference():
                raise UserError(f"extra_tensors: {found.name} cannot change: create it outside of inference_mode")
            if not is_lazy(found.tensor) and not local_tensor(found.tensor).isfinite().all():  # as if it had diverged
                raise UserError(f"extra_tensors: {found.name} is not finite, so it cannot be averaged: leave it out")
        selected |= {found.name for found in usable}
    return selected


def _shared_tensors(model: nn.Module, extra_names: set[str]) -> list[NamedTensor]:
    """Returns all tensors but those that DDP is told to ignore, unless they are extra tensors."""
    names = getattr(model, "_ddp_params_and_buffers_to_ignore", ())
    ignored = {to_state_dict_key(name).removeprefix("_orig_mod.") for name in names} - extra_names
    return [found for found in iter_named_tensors(model) if found.name not in ignored]


def _averaged_tensors(model: nn.Module, extra_names: set[str]) -> Iterator[tuple[Kind, str, Tensor]]:
    """Yields the parameters, then the statistics, under every name. Raises UserError for unsupported ones."""
    statistics: list[tuple[Kind, str, Tensor]] = []
    for found in _shared_tensors(model, extra_names):
        name, tensor = found.name, found.tensor
        if is_lazy(tensor):
            raise UserError(f"{name} has no shape yet: run a forward pass first")
        if tensor.is_meta and tensor.requires_grad:
            raise UserError(f"{name} is on the meta device: call model.to_empty() and initialize it first")
        if not tensor.numel():
            continue
        if isinstance(tensor, nn.Parameter):
            if tensor.requires_grad and tensor.layout is not torch.strided:
                raise UserError(f"{name} is sparse, but only dense parameters can be averaged: make it dense")
            if tensor.requires_grad and tensor.dtype not in (torch.float32, torch.bfloat16):
                fix = "load the model with dtype=torch.float32, and use autocast (by config: train.precision=bf16)"
                raise UserError(f"{name} is {tensor.dtype}, but only float32 and bfloat16 can be averaged: {fix}")
            if tensor.requires_grad or name in extra_names:
                yield "parameter", name, tensor
        elif found.is_active_running_statistic or name in extra_names:
            statistics.append(("statistic", name, tensor))
    yield from statistics


def check_model_can_be_averaged(model: nn.Module, *, called: str) -> None:
    """Raises ConfigError, prefixed with `called`, if the model cannot be averaged."""
    try:
        ModelState(model)
    except UserError as error:
        raise ConfigError(f"{called}: {error}") from None
