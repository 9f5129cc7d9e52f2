"""All that turns a model's gradients into a step: its optimizers, their hyperparameters, and a GradScaler.

A peer that averages gradients must take over all of them with a model. A script tells DDP of none, and a peer may need
them before its first step. So they are looked up among the objects of the process, but only when a model changes hands.
"""

from __future__ import annotations

import gc
import json
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgpack
import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from ray_gossip.state.optimizers.optimizer_state import (
    NotTransferable,
    export_optimizer_state,
    import_optimizer_state,
    optimizer_state_bytes,
)
from ray_gossip.state.optimizers.registry import OptimizerRegistry
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes

_SCALER, _REASON = "scaler", "reason"  # the other keys of an exported state begin with the name of an optimizer
_PROXY_PACKAGES = ("accelerate", "lightning", "pytorch_lightning", "lightning_fabric")


class ScriptOptimizers:
    """Names each optimizer by its class and its parameters, so that peers can match theirs."""

    def __init__(self, averaged: ModelState, registry: OptimizerRegistry) -> None:
        self._averaged = averaged
        self._registry = registry

    def add(self, optimizer: Optimizer) -> None:
        """Records an optimizer that steps. It hides an earlier one with the same name."""
        if (entry := self._registry.entry(optimizer)).name is None:
            entry.name = self._make_name(optimizer)

    def hyperparameters(self) -> bytes:
        """Returns the numbers in the parameter groups, such as the learning rates."""
        groups = {name: [*map(_numbers_in, each.param_groups)] for name, each in self._by_name().items()}
        packed: bytes = msgpack.packb(groups)
        return packed

    def set_hyperparameters(self, packed: bytes, *, except_in: Collection[Optimizer] = ()) -> None:
        given = msgpack.unpackb(packed, use_list=False)
        for name, optimizer in self._by_name().items():
            groups = () if optimizer in except_in else given.get(name, ())
            for group, numbers in zip(optimizer.param_groups, groups, strict=False):
                for key in _numbers_in(group).keys() & numbers.keys():
                    if isinstance(group[key], Tensor):  # a compiled step holds on to this tensor
                        group[key].fill_(numbers[key])
                    else:
                        group[key] = numbers[key]

    def export(self, reserve_bytes: Callable[[int], bool] = lambda _: True) -> dict[str, Tensor]:
        """Returns a copy of the states on the CPU, or of the reason why there is none."""
        scaler = self._search()
        exported = {} if scaler is None else {_SCALER: _pack_text(json.dumps(scaler.state_dict()))}
        try:
            for name, optimizer in self._by_name().items():
                if not reserve_bytes(optimizer_state_bytes(optimizer)):
                    raise NotTransferable("the donor's machine has no memory left for a copy of it")
                exported |= {f"{name}/{key}": each for key, each in export_optimizer_state(optimizer).items()}
        except NotTransferable as error:
            return {_REASON: _pack_text(str(error))}
        return exported

    def load(self, exported: Mapping[str, Tensor]) -> None:
        """Loads a result of `export` into the optimizers that this peer has too. Raises NotTransferable."""
        if _REASON in exported:
            raise NotTransferable(tensor_to_bytes(exported[_REASON]).decode())
        if (scaler := self._search()) is not None and _SCALER in exported:
            scaler.load_state_dict(json.loads(tensor_to_bytes(exported[_SCALER])))

        states = defaultdict[str, dict[str, Tensor]](dict)
        for key, tensor in exported.items():
            name, _, rest = key.partition("/")
            states[name][rest] = tensor
        for name, optimizer in self._by_name().items():
            if name in states:
                import_optimizer_state(optimizer, states[name])

    def broadcast(self, ranks: RankGroup) -> None:
        """Gives all ranks the states of rank 0. A collective call."""
        if ranks.size == 1:
            return
        exported = self.export() if ranks.rank == 0 else {}
        outlines = ranks.broadcast_value_from_rank(0, {key: (each.shape, each.dtype) for key, each in exported.items()})
        if ranks.rank > 0:
            exported = {key: torch.empty(shape, dtype=dtype, device="cpu") for key, (shape, dtype) in outlines.items()}
        ranks.broadcast([*exported.values()])
        if ranks.rank > 0 and _REASON not in exported:
            self.load(exported)

    def _by_name(self) -> dict[str, Optimizer]:
        stepped_last = sorted(self._registry.items(), key=lambda item: item[1].hooks is not None)
        named = {entry.name: optimizer for optimizer, entry in stepped_last if entry.name}
        return {name: named[name] for name in sorted(named)}  # in the same order in all peers

    def _search(self) -> GradScaler | None:
        """Adds the optimizers that have not stepped yet. Returns the GradScaler, if the process has exactly one."""
        gc.collect()  # or those of an earlier run in a notebook would count
        found = [each for each in gc.get_objects() if issubclass(type(each), (Optimizer, GradScaler))]
        for optimizer in [*self._registry, *(each for each in found if isinstance(each, Optimizer))]:
            self._registry.entry(optimizer).name = self._make_name(optimizer)
        scalers = [each for each in found if isinstance(each, GradScaler) and each.is_enabled()]
        return scalers[0] if len(scalers) == 1 else None

    def _make_name(self, optimizer: Optimizer) -> str:
        if any(each.__module__.partition(".")[0] in _PROXY_PACKAGES for each in type(optimizer).__mro__):
            return ""  # it only passes its calls on
        held = {id(each) for group in getattr(optimizer, "param_groups", ()) for each in group["params"]}
        indices = [index for index, each in enumerate(self._averaged.checked_parameters) if id(each) in held]
        return f"{type(optimizer).__name__}.{zlib.crc32(str(indices).encode())}" if indices else ""


def _numbers_in(group: Mapping[str, Any]) -> dict[str, Any]:
    numbers: dict[str, Any] = {}
    for key, value in group.items():
        is_count = type(value) is int and abs(value) < 2**63  # a message takes no larger one
        if is_count or (type(value) is tuple and all(type(each) is float for each in value)):
            numbers[key] = value
        elif isinstance(value, float) or (type(value) is Tensor and value.numel() == 1):
            numbers[key] = float(value)
    return numbers


def _pack_text(text: str) -> Tensor:
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
