"""Presents a model's gradients as dense tensors, and as flags that say which of them are missing or sparse."""

from __future__ import annotations

import enum
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import iter_named_tensors
from ray_gossip.state.tensors.tensor_memory import is_plain


class GradientKind(enum.IntEnum):
    MISSING = 0
    DENSE = 1
    SPARSE = 2


class ModelGradients:
    """The gradients of the averaged parameters, and the running statistics.

    A flag is a float, and its mean over the peers is above 0 if any of them has set it. Each parameter has two: its
    gradient is dense, or it is sparse. Each row of a sparse embedding has one too, because an optimizer treats a row
    with a gradient of 0 differently from a row without any. The flag of a statistic says that the peer sends it.

    Attributes:
        is_leader: the other peers take this one's buffers.
        broadcast_names: of the buffers that a DDP wrapper broadcasts.
    """

    def __init__(self, averaged: ModelState) -> None:
        self.averaged = averaged
        embeddings = [each for each in averaged.model.modules() if isinstance(each, (nn.Embedding, nn.EmbeddingBag))]
        sparse_ids = {id(each.weight) for each in embeddings if each.sparse}
        parameters = averaged.checked_parameters
        self._num_rows = {index: len(each) for index, each in enumerate(parameters) if id(each) in sparse_ids}
        self._statistic_names = averaged.averaged_names()[len(parameters) : len(averaged.checked_tensors)]
        self.num_flags = 2 * len(parameters) + sum(self._num_rows.values()) + len(self._statistic_names)
        self.is_leader = False
        self.broadcast_names = set[str]()
        self._own_names = set[str]()  # of the buffers that each rank keeps

    def follow_wrapper(self, buffers: Sequence[Tensor], *, are_broadcast: bool) -> None:
        """Stops averaging the buffers of a DDP wrapper, except those that the user has named as extra tensors."""
        ids, averaged = {*map(id, buffers)}, self.averaged
        names = (each.name for each in iter_named_tensors(averaged.model) if id(each.tensor) in ids)
        found = self.broadcast_names if are_broadcast else self._own_names
        found.update(name for name in names if not averaged.is_extra_tensor(name))

    def select_broadcast(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Returns those of a wrapper's buffers that rounds do not average."""
        statistics = self.averaged.current_tensors()[len(self.averaged.checked_parameters) :]
        pairs = zip(self._statistic_names, statistics, strict=True)
        averaged_ids = {id(each) for name, each in pairs if name not in self.broadcast_names}
        return [each for each in buffers if id(each) not in averaged_ids and each.numel() and is_plain(each)]

    def statistic_flags(self, flags: Tensor) -> Tensor:
        return flags[self.num_flags - len(self._statistic_names) : self.num_flags]

    @property
    def statistics(self) -> list[Tensor]:
        """Autograd does not see changes to these, because a graph that awaits its backward pass may hold them."""
        return [each.data for each in self.averaged.checked_tensors[len(self.averaged.checked_parameters) :]]

    def read(self, flags: Tensor) -> list[Tensor | None]:
        """Returns dense gradients, and writes `flags`, float32 on the host. Only sparse ones wait for the device."""
        gradients = [each.grad for each in self.averaged.current_parameters()]
        values = flags.numpy()
        values[:] = 0
        self.statistic_flags(flags).numpy()[:] = [
            self.is_leader if name in self.broadcast_names else name not in self._own_names
            for name in self._statistic_names
        ]
        for index, gradient in enumerate(gradients):
            if gradient is None:
                continue
            values[2 * index + gradient.is_sparse] = 1
            if gradient.is_sparse:
                gradients[index] = gradient.to_dense()
                if index in self._num_rows:
                    self._row_flags(flags, index)[gradient.coalesce().indices()[0].cpu()] = 1
        return gradients

    def kinds_in(self, flags: Tensor) -> list[GradientKind]:
        """Returns what the mean of each gradient is."""
        missing, dense, sparse = GradientKind
        pairs = flags.numpy()[: 2 * len(self.averaged.checked_parameters)].reshape(-1, 2).tolist()
        return [dense if is_dense else sparse if is_sparse else missing for is_dense, is_sparse in pairs]

    def allocate(self, kinds: Sequence[GradientKind]) -> list[Tensor | None]:
        """Gives each parameter a dense gradient to overwrite, or none if it is missing. Returns them."""
        gradients = []
        for parameter, kind in zip(self.averaged.checked_parameters, kinds, strict=True):
            gradient = parameter.grad
            if not kind:
                parameter.grad = gradient = None
            elif gradient is None or gradient.is_sparse:
                parameter.grad = gradient = torch.empty_like(parameter)
            gradients.append(gradient)
        return gradients

    def make_sparse(self, index: int, flags: Tensor) -> None:
        """Replaces a dense gradient by those of its rows that any peer has had."""
        parameter = self.averaged.checked_parameters[index]
        assert parameter.grad is not None
        if index in self._num_rows:
            rows = self._row_flags(flags, index).nonzero().view(-1).to(parameter.device)
            self._set_sparse(index, rows[None], parameter.grad[rows])
        else:
            parameter.grad = parameter.grad.to_sparse(1)

    def broadcast(self, ranks: RankGroup, kinds: Sequence[GradientKind]) -> None:
        """Gives all ranks the gradients and the running statistics of rank 0. A collective call."""
        parameters = self.averaged.current_parameters()
        if ranks.rank > 0:
            self.allocate([GradientKind.MISSING if kind == GradientKind.SPARSE else kind for kind in kinds])
        dense = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
        pairs = zip(self._statistic_names, self.statistics, strict=True)
        ranks.broadcast([*dense, *(each for name, each in pairs if name not in self._own_names)])

        for index, kind in enumerate(kinds):
            if kind == GradientKind.SPARSE:
                own = parameters[index].grad
                parts = () if own is None else (own.indices().cpu(), own.values().cpu())
                self._set_sparse(index, *ranks.broadcast_value_from_rank(0, parts))

    def _set_sparse(self, index: int, indices: Tensor, values: Tensor) -> None:
        parameter = self.averaged.checked_parameters[index]
        parameter.grad = torch.sparse_coo_tensor(
            indices, values, parameter.shape, device=parameter.device, check_invariants=False, is_coalesced=True
        )

    def _row_flags(self, flags: Tensor, index: int) -> Tensor:
        num_earlier = sum(size for earlier, size in self._num_rows.items() if earlier < index)
        return flags[2 * len(self.averaged.checked_parameters) + num_earlier :][: self._num_rows[index]]
