"""A model under FSDP2's `fully_shard`.

In a round, each rank quantizes its own shard (`shard_pieces.py`). For all else, the rest of the package sees a whole
model in rank 0's host memory: each rank sends and receives its own part of one tensor at a time, over gloo. So no
device holds more than its shards, and rounds, state transfers and checkpoints do not depend on the number of ranks.

All ranks call the methods for rounds. Only rank 0 calls the other methods, inside `RankGroup.call_on_rank_zero`. The
exception is `unaveraged_tensors`, which needs no other rank.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

import torch
from torch import Tensor, distributed, nn
from torch.optim import Optimizer

from ray_gossip.errors import ResourceError, UserError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.ranks.shard_pieces import ShardPieces
from ray_gossip.state.tensors.model_state import ModelState, check_same_shape_and_dtype
from ray_gossip.state.tensors.named_tensors import to_state_dict_key
from ray_gossip.state.tensors.shard import PaddedTensors, Piece, Shard, count_shards, indices_of_shard
from ray_gossip.state.tensors.tensor_memory import have_same_bytes, is_dtensor, local_tensor
from ray_gossip.system import usage


class ShardedState(LoopState):
    """Implements the engine's `TrainingState` for a sharded model. Creating it is a collective call.

    Args:
        averaging_bytes: the host memory that rounds will take.

    Attributes:
        rank_exchange, weight_loads: the objects of the other ranks that rank 0 calls through `run_in_other_ranks`.

    Raises:
        ResourceError: the machine has too little memory for that and for a copy of the model.
    """

    def __init__(
        self,
        model: nn.Module,
        averaged: ModelState,
        optimizer: Optimizer | None,
        ranks: RankGroup,
        *,
        averaging_bytes: int,
    ) -> None:
        super().__init__(model, averaged, optimizer, ranks)
        self._sharded_parameters = [*filter(is_dtensor, model.parameters())]
        self._rest = averaged.unaveraged_tensors_by_name()
        self._frozen = {name: own for name, own in self._rest.items() if is_dtensor(own)}
        self._frozen_copies: dict[str, Tensor] = {}  # whole, for the thread that serves joining peers
        self.rank_exchange: Any = None
        self.weight_loads: Any = None
        ranks.before_call = functools.partial(reshard, model)
        ranks.on_notification = lambda call: getattr(self, call[0])(None, *call[1:])
        ranks.call_on_rank_zero(averaging_bytes if ranks.rank == 0 else None, self._check_memory_and_copy_frozen)

    @property
    def is_sharded(self) -> bool:
        return True

    def read_state(self, out: Tensor) -> None:
        self.averaged.current_tensors()  # raises now, while the other ranks can still be told
        self._run_in_all_ranks(self._read, out)

    @contextmanager
    def flat_views(self, *, write: bool = False) -> Iterator[list[Tensor]]:
        with (
            super().flat_views(write=write) as vectors,
            self._own_pieces(dict(enumerate(vectors)), write=write) as pieces,
        ):
            yield [piece.values for piece in pieces]

    def run_in_other_ranks(self, function: Callable[..., None], *arguments: Any) -> None:
        """Makes the other ranks call `function(state, *arguments)`. The function and the arguments are pickled."""
        self.averaged.current_tensors()
        self.ranks.notify_other_ranks((self._call.__name__, function, *arguments))

    def split_into_shards(self, row_size: int, tensors: PaddedTensors) -> Shard:
        """Returns this rank's rows of the parameters. Call it before `flat_views`."""
        self._pieces = ShardPieces(self.averaged, self.ranks, row_size, tensors)
        self._shard = Shard(self._pieces.own_ranges, is_first=self.ranks.rank == 0, sum_over_ranks=self._sum_over_ranks)
        return self._shard

    def write_state(self, flat: Tensor) -> None:
        """Replaces the state in all ranks, and passes on whatever else a state transfer has loaded into rank 0."""
        self.averaged.current_tensors()
        if self._has_taken_rest and self.ranks.is_connected:
            self._run_in_all_ranks(self._broadcast_buffers, None)
        self._has_taken_rest = False
        if not any(is_dtensor(value) for *_, value in self._optimizer_tensors()):
            self._run_in_all_ranks(self._scatter_optimizer_state, None)
        self._run_in_all_ranks(self._write, flat)

    def unaveraged_tensors(self) -> dict[str, Tensor]:
        """Returns the unaveraged tensors. It reads no sharded parameter, whose memory a forward pass may free."""
        buffers = {to_state_dict_key(name): buffer for name, buffer in self.model.named_buffers()}
        buffers = {name: buffer for name, buffer in buffers.items() if name in self._rest}
        return self._rest | buffers | self._frozen_copies

    def load_unaveraged_tensors(self, rest: Mapping[str, Tensor]) -> list[str]:
        for name, own in self._frozen.items():
            check_same_shape_and_dtype(name, own, rest.get(name))
        differing = super().load_unaveraged_tensors(rest)
        for name, own in self._frozen_copies.items():
            if not have_same_bytes(own, rest[name]):
                differing.append(name)
                self._run_in_all_ranks(self._write_frozen, own.copy_(rest[name]), name)
        return differing

    def copy_to_host(self, tensor: Tensor) -> Tensor:
        """Gathers a whole tensor. Raises UserError for a DTensor other than a parameter or its optimizer state."""
        if not is_dtensor(tensor):
            return super().copy_to_host(tensor)
        address = local_tensor(tensor).data_ptr()
        for index, known in enumerate(self._sharded_tensors()):
            if local_tensor(known).data_ptr() == address and known.shape == tensor.shape:
                whole = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
                self._run_in_all_ranks(self._read_tensor, whole, index)
                return whole
        raise UserError(
            f"a DTensor of the shape {list(tensor.shape)} cannot be saved or sent: only the model's parameters can, "
            "and optimizer state that is sharded like them"
        )

    def _own_pieces(self, tensors: Mapping[int, Tensor], *, write: bool) -> AbstractContextManager[list[Piece]]:
        return self._pieces.collect(tensors, write=write)

    def _count_own_before(self, position: int) -> int:
        return self._shard.count_before(position)

    def _sum_over_ranks(self, values: Tensor) -> Tensor:
        return self.ranks.all_reduce_sum(values.to(self.device)).to(values.device)

    def _check_memory_and_copy_frozen(self, averaging_bytes: int) -> None:
        copies = [*self.model.parameters(), *self._frozen.values()]  # a final model or a checkpoint, and the frozen
        needed = averaging_bytes + sum(tensor.numel() * tensor.element_size() for tensor in copies)
        if needed > (free := usage.free_and_total_memory()[0]):
            raise ResourceError(
                f"rank 0 gathers the whole sharded model, which takes {needed / 1e9:.1f} GB of this machine's memory, "
                f"and {free / 1e9:.1f} GB are left: train fewer parameters, or take a machine with more memory"
            )
        self._frozen_copies = {name: self.copy_to_host(own) for name, own in self._frozen.items()}

    def _run_in_all_ranks(self, method: Callable[..., None], whole: Tensor | None, *arguments: Any) -> None:
        """Calls one of the methods below. The other ranks get None in place of `whole`."""
        self.ranks.notify_other_ranks((method.__name__, *arguments))
        method(whole, *arguments)

    # In all ranks

    def _call(self, _: None, function: Callable[..., None], *arguments: Any) -> None:
        function(self, *arguments)

    def _read(self, flat: Tensor | None) -> None:
        with self.optimizer_eval_mode():
            for tensor, whole in self._pair_tensors_with_views(flat):
                self._gather(tensor, self.averaged.read_tensor(local_tensor(tensor)), whole)

    @torch.no_grad()
    def _write(self, flat: Tensor | None) -> None:
        self.averaged.drop_remainders()
        with self.optimizer_eval_mode():
            for tensor, whole in self._pair_tensors_with_views(flat):
                local_tensor(tensor).copy_(self._scatter(tensor, whole, torch.float32))

    def _read_tensor(self, whole: Tensor | None, index: int) -> None:
        tensor = self._sharded_tensors()[index]
        self._gather(tensor, local_tensor(tensor), whole)

    @torch.no_grad()
    def _write_frozen(self, whole: Tensor | None, name: str) -> None:
        own = self._frozen[name]
        local_tensor(own).copy_(self._scatter(own, whole, own.dtype))

    def _broadcast_buffers(self, _: None) -> None:
        self._broadcast_unaveraged_tensors(source=0)

    def _scatter_optimizer_state(self, _: None) -> None:
        """Distributes a state that rank 0 has reset, or has imported as whole tensors in host memory."""
        states = {} if self.own_optimizer is None else self.own_optimizer.state
        found = [*self._optimizer_tensors()] if self.ranks.rank == 0 else []
        wholes = {(index, name): states[self._sharded_parameters[index]].pop(name) for index, name, _ in found}
        dtypes = {key: whole.dtype for key, whole in wholes.items()}
        if self.ranks.is_connected:
            self._broadcast_optimizer_state(source=0)  # all that is not sharded, such as the counts of steps
            dtypes = self.ranks.broadcast_value_from_rank(0, dtypes)
        for (index, name), dtype in dtypes.items():
            parameter = self._sharded_parameters[index]
            part = self._scatter(parameter, wholes.get((index, name)), dtype)
            states[parameter][name] = _to_dtensor(part, like=parameter)

    def _gather(self, tensor: Tensor, own: Tensor, whole: Tensor | None) -> None:
        """Copies the parts of all ranks into rank 0's `whole`. `own` holds the values of this rank's."""
        own = own.detach()
        if whole is None:
            if self.ranks.rank < count_shards(tensor):
                self.ranks.send(own, to=0)
            return
        for rank in range(count_shards(tensor)):
            part = _part_of_rank(whole, rank, like=tensor)
            part.copy_(self.ranks.receive(part.shape, own.dtype, source=rank) if rank else own)

    def _scatter(self, tensor: Tensor, whole: Tensor | None, dtype: torch.dtype) -> Tensor:
        """Returns this rank's part of rank 0's `whole`, on the device of `tensor`."""
        own = local_tensor(tensor)
        if whole is None:
            return self.ranks.receive(own.shape, dtype, source=0).to(own.device)
        for rank in range(1, self.ranks.size):
            self.ranks.send(_part_of_rank(whole, rank, like=tensor), to=rank)
        return _part_of_rank(whole, 0, like=tensor).to(own.device)

    def _pair_tensors_with_views(self, flat: Tensor | None) -> Iterator[tuple[Tensor, Tensor | None]]:
        begin = 0
        for tensor in self.averaged.current_tensors():
            yield tensor, None if flat is None else flat[begin : begin + tensor.numel()].view(tensor.shape)
            begin += tensor.numel()

    def _optimizer_tensors(self) -> Iterator[tuple[int, str, Tensor]]:
        """Yields the state of the sharded parameters but for scalars, with the parameter's index and its own name."""
        states = {} if self.own_optimizer is None else self.own_optimizer.state
        for index, parameter in enumerate(self._sharded_parameters):
            for name, value in states.get(parameter, {}).items():
                if isinstance(value, Tensor) and value.dim():
                    yield index, name, value

    def _sharded_tensors(self) -> list[Tensor]:
        """Returns the tensors that can be gathered, in the same order in all ranks."""
        parameters = self._sharded_parameters
        states = [value for index, _, value in self._optimizer_tensors() if _is_sharded_like(value, parameters[index])]
        return [*parameters, *states]


def is_sharded(model: nn.Module) -> bool:
    """Returns whether `fully_shard` was applied to the model or to a part of it."""
    return bool(_fsdp_modules(model))


def reshard(model: nn.Module) -> None:
    """Frees the whole parameters that a forward pass without a backward pass has left in the model.

    Call it in all ranks or in none, because only the ranks that have called it gather them again.
    """
    for module in _fsdp_modules(model):
        module.reshard()


def select_process_group(model: nn.Module, given: distributed.ProcessGroup | None) -> distributed.ProcessGroup | None:
    """Returns the group of the ranks that hold the model's shards, or `given` if it is not sharded.

    Raises:
        UserError: it is sharded by other means than `fully_shard`, or among other ranks than the given ones.
    """
    classes = {type(module).__name__ for module in model.modules()}  # importing these classes takes a second
    if "FullyShardedDataParallel" in classes:
        raise UserError("the model uses FSDP1 (FullyShardedDataParallel), which a peer cannot: use fully_shard (FSDP2)")
    if "DeepSpeedEngine" in classes or any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
        raise UserError("the model uses DeepSpeed, which a peer cannot: use fully_shard (FSDP2)")
    managed = {id(parameter) for module in _fsdp_modules(model) for parameter in module.parameters()}
    sharded: dict[str, Any] = {name: each for name, each in model.named_parameters() if is_dtensor(each)}
    for name, parameter in sharded.items():
        *outer, inner = (type(placement).__name__ for placement in parameter.placements)
        if id(parameter) not in managed or inner != "Shard" or outer not in ([], ["Replicate"]):
            raise UserError(f"{name} uses tensor parallelism, which a peer cannot: shard it with fully_shard only")
    for name, parameter in sharded.items():
        mesh = parameter.device_mesh
        given = given or (mesh.get_group() if mesh.ndim == 1 else cast(Any, distributed.group.WORLD))
        ranks = mesh.mesh.flatten().tolist()
        if ranks != (members := distributed.get_process_group_ranks(given)):
            raise UserError(
                f"{name} is sharded among the ranks {ranks}, but this peer has the ranks {members}: give fully_shard a "
                "mesh of the peer's ranks"
            )
    return given


def shard_like(whole: Any, like: Any) -> Any:
    """Returns this rank's part of a saved tensor if `like` is a DTensor. Scalars and other values stay as they are.

    Raises:
        ValueError: the shapes differ.
    """
    if not (is_dtensor(like) and isinstance(whole, Tensor) and whole.dim()):
        return whole
    if whole.shape != like.shape:
        raise ValueError(f"a tensor of the shape {list(whole.shape)} cannot be sharded like one of {list(like.shape)}")
    return _to_dtensor(_part_of_rank(whole, like.device_mesh.get_coordinate()[-1], like=like), like=like)


def _fsdp_modules(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if "FSDPModule" in (kind.__name__ for kind in type(module).__mro__)]


def _part_of_rank(whole: Tensor, rank: int, *, like: Any) -> Tensor:
    """Returns the view of `whole` that a rank holds of `like`. The last ranks may hold less, or nothing."""
    if not is_dtensor(like):
        return whole
    dim = like.placements[-1].dim
    held = indices_of_shard(whole.shape[dim], rank % count_shards(like), count_shards(like))
    return whole.narrow(dim, held.start, len(held))


def _is_sharded_like(tensor: Any, like: Any) -> bool:
    return is_dtensor(tensor) and (tensor.shape, tensor.placements) == (like.shape, like.placements)


def _to_dtensor(part: Tensor, *, like: Tensor) -> Tensor:
    tensor = torch.empty_like(like, dtype=part.dtype)
    local_tensor(tensor).copy_(part)
    return tensor
