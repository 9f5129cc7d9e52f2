"""A model and its optimizer, as the engine reads and changes them."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.state.data_waits import DataWaitMeter
from ray_gossip.state.eval_mode import has_train_and_eval_modes, optimizer_eval_mode
from ray_gossip.state.gradients import ModelGradients
from ray_gossip.state.optimizers.optimizer_group import SecondMoment
from ray_gossip.state.optimizers.optimizer_state import (
    flatten_optimizer_state,
    has_state,
    load_flattened_state,
    reset_optimizer_state,
)
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from ray_gossip.state.optimizers.step_gain import StepGain
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.script_optimizers import ScriptOptimizers
from ray_gossip.state.tensors.flat_tensors import FlatTensors, is_flat_float
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import iter_named_tensors
from ray_gossip.state.tensors.shard import Piece
from ray_gossip.state.tensors.tensor_memory import (
    cpu_copy,
    is_plain,
    join_sparse_tensors,
    local_tensor,
    split_sparse_tensors,
)
from ray_gossip.state.training_state import MIN_SECOND_MOMENT
from ray_gossip.system.fair_lock import FairLock


class _Changed(NamedTuple):
    """What has changed in one rank besides the averaged tensors."""

    rest: bool = False
    optimizer: bool = False
    second_moments: tuple[tuple[int, str], ...] = ()  # the position of a parameter, and a field of `SecondMoment`


class _Outline(NamedTuple):
    """What a rank needs to know to receive a tensor."""

    shape: torch.Size
    dtype: torch.dtype
    is_cpu: bool

    @classmethod
    def of(cls, tensor: Tensor) -> _Outline:
        return cls(tensor.shape, tensor.dtype, tensor.is_cpu)


class _FlatViews:
    """The context of `flat_views` in its usual case. A generator would take several times as long."""

    def __init__(self, flat: FlatTensors, write: bool) -> None:
        self._flat = flat
        self._write = write

    def __enter__(self) -> list[Tensor]:
        self._vectors = self._flat.read(will_write=self._write)
        return self._vectors

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._write and error_type is None:
            self._flat.write(self._vectors)


class _MomentPieces:
    """Pieces of second moments on one device, whose bias is corrected in one way. A kernel handles all of them."""

    def __init__(self) -> None:
        self.values: list[Tensor] = []
        self.moments: list[SecondMoment] = []
        self.places: list[slice] = []  # in this rank's part of a round's range

    def split(self, joined: Tensor) -> tuple[Tensor, ...]:
        return joined.split_with_sizes([each.numel() for each in self.values])

    def select(self, whole: Tensor) -> Tensor:
        """Returns a float32 copy of their places in a vector."""
        return torch.cat([whole[each] for each in self.places]).to(self.values[0].device).float()

    def bias_corrections(self) -> Tensor:
        """Returns the divisor of each value, without waiting for the device."""
        first, sizes = self.moments[0], [each.numel() for each in self.values]
        if first.is_counted_on_host:
            corrections = self.values[0].new_ones(sum(sizes))
            torch._foreach_mul_(self.split(corrections), [each.bias_correction() for each in self.moments])
            return corrections
        steps = torch.stack([torch.as_tensor(each.step).view(()) for each in self.moments])
        of_pieces = 1 - first.beta2 ** steps.to(self.values[0].device, torch.float32).clamp_(min=1)
        return torch.cat([each.expand(size) for each, size in zip(of_pieces.unbind(), sizes, strict=True)])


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
        self.set_optimizer(optimizer)
        self.gradients = ModelGradients(averaged)
        self.step_gain = StepGain(averaged, self.ranks)
        self.optimizer_steps = OptimizerSteps(self.step_gain)  # the creator makes optimizers report to it
        self.script_optimizers = ScriptOptimizers(averaged, self.optimizer_steps.registry)
        # Changed by a round, and not yet sent to the other ranks.
        self._changed_moments: tuple[tuple[int, str], ...] = ()
        self.lock = FairLock()  # of the built-in loop, whose state other threads read between its steps
        self.data_waits = DataWaitMeter(lambda: averaged.device)
        self._num_counted = 0
        self._has_taken_rest = False  # another peer's unaveraged tensors were loaded, and the other ranks lack them
        self.ranks.on_notification = self._broadcast_averaged_tensors

    def set_optimizer(self, optimizer: Optimizer | None) -> None:
        self.optimizer: Any = optimizer  # engine=hivemind replaces it by a wrapper
        self.own_optimizer = optimizer
        self._has_optimizer_modes = has_train_and_eval_modes(optimizer)

    @property
    def samples(self) -> int:
        """The number of samples seen so far."""
        return self._num_counted

    def count_samples(self, samples: int) -> None:
        self._num_counted += samples

    def prepare_final_average(self) -> None:
        """Is called after the last checkpoint. The built-in loop then puts its EMA into the model."""

    @contextlib.contextmanager
    def optimizer_eval_mode(self) -> Iterator[None]:
        """Returns a context in which the model holds the parameters to evaluate, average and save."""
        with optimizer_eval_mode(self.own_optimizer):
            if self._has_optimizer_modes:  # it may have given the parameters other memory
                self.averaged.between_steps.is_checked = False
            yield

    @property
    def device(self) -> torch.device:
        return self.averaged.device

    @property
    def parameters(self) -> list[Tensor]:
        return self.averaged.current_parameters()

    @property
    def parameter_names(self) -> list[str]:
        return self.averaged.averaged_names()[: len(self.averaged.checked_parameters)]

    @property
    def is_sharded(self) -> bool:
        return False

    def read_state(self, out: Tensor) -> None:
        with self.optimizer_eval_mode():
            self.averaged.read_flat_state(out)

    def read_paused_state(self, out: Tensor) -> None:
        self.averaged.read_flat_state(out)

    def flat_views(self, *, write: bool = False) -> contextlib.AbstractContextManager[list[Tensor]]:
        if self._has_optimizer_modes or self.ranks.is_connected:
            return self._flat_views_in_general(write=write)
        return _FlatViews(self.averaged.flat_tensors(), write)

    @contextlib.contextmanager
    def _flat_views_in_general(self, *, write: bool) -> Iterator[list[Tensor]]:
        with self.stored_tensors(write=write) as flat, _FlatViews(flat, write) as vectors:
            yield vectors

    @contextlib.contextmanager
    def stored_tensors(self, *, write: bool = False) -> Iterator[FlatTensors]:
        """Is like `flat_views`, but copies nothing. It serves kernels that work on the tensors where they lie."""
        self._changed_moments = ()
        with self.optimizer_eval_mode() if self._has_optimizer_modes else contextlib.nullcontext():
            yield self.averaged.flat_tensors()
        if write and not self.is_sharded:
            self._broadcast_change_to_ranks(_Changed(second_moments=self._changed_moments))

    def stored_second_moments(self, span: range, *, write: bool) -> list[tuple[SecondMoment | None, slice, slice]]:
        """Returns the second moment of each parameter in a range, and their overlap in the parameter and in the range.

        Call it inside `stored_tensors`, in a peer that is not sharded.
        """
        parameters, found = self.averaged.checked_parameters, {}
        for index, own, place in self.averaged.positions.overlaps(span.start, span.stop):
            found[index] = self.optimizer_steps.second_moment(parameters, index), own, place
        if write:
            self._changed_moments = tuple((index, "values") for index, each in found.items() if each[0] is not None)
        return [*found.values()]

    def copy_memory_bytes(self) -> tuple[int, int]:
        flat = self.averaged.build_flat_tensors(is_on_host=False)
        return flat.lasting_bytes, flat.passing_bytes

    def keep_copies_on_host(self, is_on_host: bool) -> None:
        self.averaged.keeps_copies_on_host = is_on_host

    def second_moment_views(self, span: range) -> list[tuple[Tensor, float, int]] | None:
        if self.is_sharded or self.ranks.is_connected:
            return None
        pause = self.averaged.between_steps
        if span in pause.moment_views:
            return pause.moment_views[span]
        parameters, views = self.averaged.checked_parameters, []
        for index, own, place in self.averaged.positions.overlaps(span.start, span.stop):
            if (moment := self.optimizer_steps.second_moment(parameters, index)) is not None:
                values = moment.values
                if type(values) is not Tensor or not values.is_cpu or not is_flat_float(values) or values.requires_grad:
                    return None
                if moment.maximum is not None:
                    return None
                view = values.as_strided((own.stop - own.start,), (1,), values.storage_offset() + own.start)
                views.append((view, moment.bias_correction(), place.start))
        if pause.is_active:
            pause.moment_views[span] = views
        return views

    def read_second_moments(self, span: range, out: Tensor) -> None:
        out.zero_()
        with self._second_moments(span, write=False) as groups:
            for pieces in groups:
                unbiased = torch.cat(pieces.values).div_(pieces.bias_corrections()).clamp_(min=MIN_SECOND_MOMENT)
                unbiased = unbiased.to(out.dtype).to(out.device)
                torch._foreach_copy_([out[each] for each in pieces.places], pieces.split(unbiased))
        out.nan_to_num_(posinf=0.0)  # Adam trains on after a square has overflowed, but the round would fail

    def update_second_moments(self, span: range, mean: Tensor, sent: Tensor) -> None:
        with self._following_maxima(span), self._second_moments(span, write=True) as groups:
            for pieces in groups:
                target, corrections = pieces.select(mean), pieces.bias_corrections()
                # Add the change instead of assigning the mean, which keeps later steps. That sum may fall below zero.
                moved = (target - pieces.select(sent)).mul_(corrections).add_(torch.cat(pieces.values))
                torch.maximum(moved, target.mul_(corrections.div_(2)), out=moved)
                torch._foreach_copy_(pieces.values, pieces.split(moved))

    @contextlib.contextmanager
    def _following_maxima(self, span: range) -> Iterator[None]:
        """Lowers a maximum of amsgrad with its second moment, if only this peer's own gradients have raised it."""
        found = []
        for index, _, _ in self.averaged.positions.overlaps(span.start, span.stop):
            moment = self.optimizer_steps.second_moment(self.averaged.checked_parameters, index)
            if moment is not None and moment.maximum is not None:
                values = local_tensor(moment.values)
                found.append((local_tensor(moment.maximum), values, values.clone()))
        yield
        for maximum, values, before in found:
            drop = before - values
            maximum.sub_(drop.where(maximum - before <= drop, 0))

    @contextlib.contextmanager
    def _second_moments(self, span: range, *, write: bool) -> Iterator[list[_MomentPieces]]:
        """Yields this rank's pieces of a range."""
        parameters, moments, tensors = self.averaged.checked_parameters, {}, {}
        for index, _, _ in self.averaged.positions.overlaps(span.start, span.stop):
            if (moment := self.optimizer_steps.second_moment(parameters, index)) is not None:
                moments[index] = moment
                tensors[index] = local_tensor(moment.values)
            elif self.is_sharded:  # all ranks must pass on the same pieces
                tensors[index] = torch.zeros_like(local_tensor(parameters[index]))
        flat = FlatTensors([*tensors.values()], is_on_host=self.averaged.keeps_copies_on_host)
        with (
            _FlatViews(flat, write) as vectors,
            self._own_pieces(dict(zip(tensors, vectors, strict=True)), write=write) as pieces,
        ):
            groups, offset = defaultdict[Any, _MomentPieces](_MomentPieces), self._count_own_before(span.start)
            for index, begin, values in pieces:
                values = values[max(0, span.start - begin) : max(0, span.stop - begin)]
                first = self._count_own_before(max(begin, span.start)) - offset
                if values.numel() and (moment := moments.get(index)) is not None:
                    group = groups[values.device, None if moment.is_counted_on_host else moment.beta2]
                    group.values.append(values)
                    group.moments.append(moment)
                    group.places.append(slice(first, first + values.numel()))
            yield [*groups.values()]
        if write:
            maxima = [(index, "maximum") for index, each in moments.items() if each.maximum is not None]
            self._changed_moments = (*((index, "values") for index in tensors), *maxima)

    def _own_pieces(
        self, tensors: Mapping[int, Tensor], *, write: bool
    ) -> contextlib.AbstractContextManager[list[Piece]]:
        """Yields what this rank quantizes of vectors, which are like the state's tensors at these indices."""
        begins = self.averaged.positions.begins
        return contextlib.nullcontext([Piece(index, begins[index], each) for index, each in tensors.items()])

    def _count_own_before(self, position: int) -> int:
        return position

    def _second_moment_of(self, position: int, field: str) -> Tensor:
        """Returns a second moment, or a stand-in if this rank has none: it must join all transfers of rank 0."""
        parameters = self.averaged.checked_parameters
        found = self.optimizer_steps.second_moment(parameters, position)
        return torch.zeros_like(parameters[position]) if found is None else getattr(found, field)

    def write_state(self, flat: Tensor) -> None:
        self.averaged.between_steps.moment_views.clear()  # a state transfer replaces the optimizer's state too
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
        moments = [self._second_moment_of(*each) for each in changed.second_moments]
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
        """Sends the optimizer's state of rank `source` to the others.

        If it cannot be sent, as when it is sharded, each rank keeps its own, unless `source` has reset its state.
        """
        optimizer = self.own_optimizer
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
