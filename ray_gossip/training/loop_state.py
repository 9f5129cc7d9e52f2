"""A model and its optimizer, as the engine reads and changes them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.system.tensor_memory import cpu_copy, is_plain, join_sparse_tensors, local_tensor, split_sparse_tensors
from ray_gossip.training.eval_mode import optimizer_eval_mode
from ray_gossip.training.model_state import ModelState
from ray_gossip.training.named_tensors import iter_named_tensors
from ray_gossip.training.optimizer_state import (
    flatten_optimizer_state,
    has_state,
    load_flattened_state,
    reset_optimizer_state,
)
from ray_gossip.training.optimizer_steps import OptimizerSteps
from ray_gossip.training.ranks import RankGroup


class Piece(NamedTuple):
    """Consecutive values of one of the state's tensors."""

    tensor_index: int
    begin: int  # in the whole vector
    values: Tensor


class _Changed(NamedTuple):
    """What has changed in one rank besides the averaged tensors."""

    rest: bool = False
    optimizer: bool = False
    second_moments: tuple[int, ...] = ()  # the positions of their parameters


class _Outline(NamedTuple):
    """What a rank needs to know to receive a tensor."""

    shape: torch.Size
    dtype: torch.dtype
    is_cpu: bool

    @classmethod
    def of(cls, tensor: Tensor) -> _Outline:
        return cls(tensor.shape, tensor.dtype, tensor.is_cpu)


class LoopState:
    """Implements the engine's `TrainingState` for a torch model, and repeats each change in the peer's other ranks.

    Args:
        averaged: the tensors of the model that are averaged.
        optimizer: None if the loop keeps it to itself.
    """

    def __init__(
        self, model: nn.Module, averaged: ModelState, optimizer: Optimizer | None = None, ranks: RankGroup | None = None
    ) -> None:
        self.model = model
        self.averaged = averaged
        self.ranks = ranks or RankGroup()
        self.optimizer: Any = optimizer  # engine=hivemind replaces it by a wrapper
        self._own_optimizer = optimizer
        self.optimizer_steps = OptimizerSteps()  # the creator makes optimizers report to it
        self._changed_moments: list[int] = []  # until the other ranks have them
        self._num_counted = 0
        self._has_taken_rest = False  # until the other ranks have it
        self.ranks.on_notification = self._broadcast_averaged_tensors

    @property
    def samples(self) -> int:
        """The number of samples seen so far."""
        return self._num_counted

    def count_samples(self, samples: int) -> None:
        self._num_counted += samples

    def optimizer_eval_mode(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the model holds the parameters to evaluate, average and save."""
        return optimizer_eval_mode(self._own_optimizer)

    @property
    def device(self) -> torch.device:
        return next(self.model.parameters()).device

    @property
    def parameters(self) -> list[Tensor]:
        return self.averaged.current_parameters()

    @property
    def is_sharded(self) -> bool:
        return False

    def read_state(self, out: Tensor) -> None:
        with self.optimizer_eval_mode():
            self.averaged.read_flat_state(out)

    def read_paused_state(self, out: Tensor) -> None:
        self.averaged.read_flat_state(out)

    @contextlib.contextmanager
    def flat_views(self, *, write: bool = False) -> Iterator[list[Tensor]]:
        with (
            self.optimizer_eval_mode(),
            self.averaged.float_tensors(write=write) as tensors,
            self._own_pieces(dict(enumerate(tensors)), write=write) as pieces,
        ):
            yield [piece.values for piece in pieces]
        if write and not self.is_sharded:
            self._broadcast_change_to_ranks(_Changed(second_moments=tuple(self._changed_moments)))
        self._changed_moments.clear()

    def read_second_moments(self, span: range, out: Tensor) -> None:
        out.zero_()
        with self._second_moments(span, write=False) as found:
            for values, correction, part in found:
                out[part].copy_(values / correction)
        out.nan_to_num_(posinf=0.0)  # Adam trains on after a square has overflowed, but the round would fail

    def update_second_moments(self, span: range, mean: Tensor, sent: Tensor) -> None:
        with self._second_moments(span, write=True) as found:
            for values, correction, part in found:
                target, before = (each[part].to(values.device).float() for each in (mean, sent))
                # Adding keeps what rounding and later steps have left out, but alone it could end below zero.
                change = (target - before).mul_(correction)
                torch.maximum(change.add_(values), target.mul_(correction / 2), out=values)

    @contextlib.contextmanager
    def _second_moments(self, span: range, *, write: bool) -> Iterator[list[tuple[Tensor, Tensor, slice]]]:
        """Yields this rank's pieces of a range: their moments, bias correction, and place in its part of the range."""
        parameters, moments, corrections = self.averaged.checked_tensors, {}, {}
        indices = [index for index, _, _ in self.averaged.positions.overlaps(span.start, span.stop)]
        found = self.optimizer_steps.second_moments([parameters[index] for index in indices])
        for index, each in zip(indices, found, strict=True):
            if each is not None:
                moments[index], corrections[index] = local_tensor(each[0]), each[1]
            elif self.is_sharded:  # all ranks must pass on the same pieces
                moments[index] = torch.zeros_like(local_tensor(parameters[index]))
        with torch.no_grad():
            tensors = {index: moment.float().contiguous() for index, moment in moments.items()}
            with self._own_pieces(tensors, write=write) as pieces:
                clipped, offset = [], self._count_own_before(span.start)
                for index, begin, values in pieces:
                    values = values[max(0, span.start - begin) : max(0, span.stop - begin)]
                    first = self._count_own_before(max(begin, span.start)) - offset
                    if len(values) and index in corrections:
                        clipped.append((values, corrections[index], slice(first, first + len(values))))
                yield clipped
            for index, moment in moments.items() if write else ():
                self._changed_moments.append(index)
                if tensors[index] is not moment:
                    moment.copy_(tensors[index])

    def _own_pieces(
        self, tensors: Mapping[int, Tensor], *, write: bool
    ) -> contextlib.AbstractContextManager[list[Piece]]:
        """Yields what this rank quantizes of contiguous tensors, which are like those of the state at these indices."""
        begins = self.averaged.positions.begins
        return contextlib.nullcontext([Piece(index, begins[index], each.view(-1)) for index, each in tensors.items()])

    def _count_own_before(self, position: int) -> int:
        return position

    def _second_moment_of(self, position: int) -> Tensor:
        """Returns a stand-in if this rank has none, because it must take part in the same transfers as rank 0."""
        parameter = self.parameters[position]
        (found,) = self.optimizer_steps.second_moments([parameter])
        return torch.zeros_like(parameter) if found is None else found[0]

    def write_state(self, flat: Tensor) -> None:
        with self.optimizer_eval_mode():
            self.averaged.write_flat_state(flat)
        # A state transfer sets these two first.
        self._broadcast_change_to_ranks(_Changed(rest=self._has_taken_rest, optimizer=True))
        self._has_taken_rest = False

    def unaveraged_tensors(self) -> dict[str, Tensor]:
        return self.averaged.unaveraged_tensors_by_name()

    def load_unaveraged_tensors(self, rest: Mapping[str, Tensor]) -> list[str]:
        self._has_taken_rest = True
        return self._load_unaveraged_in_this_rank(rest)

    def digest(self) -> str:
        return self.averaged.digest(self.copy_to_host)

    def copy_to_host(self, tensor: Tensor) -> Tensor:
        """Returns a whole copy of a tensor of the model or the optimizer."""
        return cpu_copy(tensor)

    def copy_from_rank(self, source: int) -> None:
        """Gives all ranks the averaged tensors and the optimizer's state of one. A collective call."""
        self._broadcast_averaged_tensors(_Changed(optimizer=True), source)

    def _load_unaveraged_in_this_rank(self, rest: Mapping[str, Tensor]) -> list[str]:
        own = self.averaged.unaveraged_tensors_by_name()
        unsent = {name: tensor for name, tensor in split_sparse_tensors(own).items() if not is_plain(tensor)}
        given = join_sparse_tensors(rest, like=own)
        for found in iter_named_tensors(self.model):
            new, old = given.get(found.name), found.tensor
            is_compressed = old.layout not in (torch.strided, torch.sparse_coo) and not isinstance(old, nn.Parameter)
            if is_compressed and new is not None and new.dtype == old.dtype:  # copy_ cannot change its number of values
                setattr(found.module, found.name.rpartition(".")[2], new.to(old.device))
        return self.averaged.load_unaveraged_tensors(given | unsent)

    def _broadcast_change_to_ranks(self, changed: _Changed) -> None:
        """Sends the changed tensors themselves, not the change, so that all ranks hold the same bits."""
        if self.ranks.is_connected:
            self.ranks.notify_other_ranks(changed)
            self._broadcast_averaged_tensors(changed)

    def _broadcast_averaged_tensors(self, changed: _Changed, source: int = 0) -> None:
        if changed.rest:
            self._broadcast_unaveraged_tensors(source)
        if changed.optimizer:
            self._broadcast_optimizer_state(source)
        moments = map(self._second_moment_of, changed.second_moments)
        self.ranks.broadcast([*self.averaged.current_tensors(), *moments], source=source)

    def _broadcast_unaveraged_tensors(self, source: int) -> None:
        """Receives each tensor in place, unless it has another shape here, as a cache or a sparse tensor may."""
        live = self.averaged.unaveraged_tensors_by_name()
        own = {name: tensor for name, tensor in split_sparse_tensors(live).items() if is_plain(tensor)}
        outlines = self.ranks.broadcast_value_from_rank(
            source, {name: _Outline.of(tensor) for name, tensor in own.items()}
        )
        rest = {}
        for name, outline in outlines.items():
            fits = name in live and (live[name].shape, live[name].dtype) == (outline.shape, outline.dtype)
            rest[name] = own[name] if fits or self.ranks.rank == source else self._allocate_empty_tensor(outline)
        self.ranks.broadcast([*rest.values()], source=source)
        if self.ranks.rank != source:
            self._load_unaveraged_in_this_rank(rest)

    def _broadcast_optimizer_state(self, source: int) -> None:
        """A state that cannot be sent, such as a sharded one, stays in each rank unless `source` has reset its own."""
        optimizer = self._own_optimizer
        is_source = self.ranks.rank == source
        description, tensors = "", list[Tensor]()
        if is_source and optimizer is not None:
            # A user's optimizer may raise anything, and `load_transferred_model` has said why.
            with contextlib.suppress(Exception):
                description, tensors = flatten_optimizer_state(optimizer)
        is_reset = optimizer is not None and not has_state(optimizer)
        description, outlines, is_reset = self.ranks.broadcast_value_from_rank(
            source, (description, [*map(_Outline.of, tensors)], is_reset)
        )
        if not is_source:
            if optimizer is not None and (description or is_reset):
                reset_optimizer_state(optimizer)  # first, so that the device never holds two states
            tensors = [*map(self._allocate_empty_tensor, outlines)]
        self.ranks.broadcast(tensors, source=source)
        if optimizer is not None and description:  # also in `source`, because flattening coalesces sparse tensors
            load_flattened_state(optimizer, description, tensors)

    def _allocate_empty_tensor(self, outline: _Outline) -> Tensor:
        device = "cpu" if outline.is_cpu else self.device
        return torch.empty(outline.shape, dtype=outline.dtype, device=device)
