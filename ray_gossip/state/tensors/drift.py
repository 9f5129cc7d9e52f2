"""Finds the tensors that training changes although they are not averaged, so that they drift apart between peers."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.state.tensors.device import HostCopy
from ray_gossip.state.tensors.model_state import HOW_TO_ADD, ModelState
from ray_gossip.state.tensors.named_tensors import NamedTensor, iter_named_tensors
from ray_gossip.state.tensors.tensor_memory import (
    MemoryRegion,
    is_plain,
    iter_tensor_bytes,
    narrow_expanded_dims,
    view_as_bytes,
)

_TIME_SHARE = 0.002  # of training, for checks: each reads all frozen tensors
_MIN_INTERVAL_S = 1.0
_ROW_WORDS = 1021  # odd, or a row of equal floats could sum to zero
_MAX_NAMES = 8

_Fix = Literal["name", "register", "convert", "join"]
_FIXES: dict[_Fix, str] = {
    "name": f"to average one, {HOW_TO_ADD}",
    "register": f"to average one, make it a buffer with register_buffer, and {HOW_TO_ADD}",
    "convert": f"to average one, make it a dense floating-point tensor, and {HOW_TO_ADD}",
    "join": "to average one, make it part of the model, as in join(nn.ModuleList([model, other]))",
}


class _Fingerprint(NamedTuple):
    shape: torch.Size
    dtype: torch.dtype
    digest: bytes


class _Reading(NamedTuple):
    """A watched tensor, and the summary of its values that is on its way to the host."""

    found: NamedTensor
    is_registered: bool  # as a parameter or buffer
    shape: torch.Size
    dtype: torch.dtype
    summary: HostCopy

    def fingerprint(self) -> _Fingerprint:
        return _Fingerprint(self.shape, self.dtype, _digest(self.summary.result()))


class DriftCheck:
    """Compares all tensors that are not averaged with their values when this peer got its model.

    Args:
        optimizer: its parameters must be part of the model. None if the loop keeps it to itself.
        broadcast: the names of tensors that all peers take from their leader.
    """

    def __init__(self, averaged: ModelState, optimizer: Optimizer | None = None, broadcast: Iterable[str] = ()) -> None:
        self._averaged = averaged
        self._optimizer = optimizer
        self._reported = {*broadcast}
        self._readings: list[_Reading] | None = None  # of the check that has begun
        self._reset()

    def find_drift_if_due(self) -> list[str]:
        """Begins a check if the last one was long enough ago. Returns its warnings once the device has done it."""
        if self._num_transfers != self._averaged.num_transfers:
            self._reset()
        if self._readings is None and time.monotonic() >= self._due_at:
            self._read_tensors()
        if self._readings is None or not all(reading.summary.has_arrived for reading in reversed(self._readings)):
            return []
        return self._new_warnings()

    def find_drift(self) -> list[str]:
        """Returns warnings about the tensors that have changed. Each is reported once. Waits for the device."""
        if self._num_transfers != self._averaged.num_transfers:
            self._reset()
        self._read_tensors()
        return self._new_warnings()

    def _new_warnings(self) -> list[str]:
        changed: dict[_Fix, list[str]] = {}
        for name, fix in [*self._changed_tensors(), *self._parameters_outside_model()]:
            if name not in self._reported:
                self._reported.add(name)
                changed.setdefault(fix, []).append(name)
        return [
            f"tensors that change in training are not averaged, so each peer has its own: {_abbreviate_names(names)}; "
            f"{_FIXES[fix]}"
            for fix, names in changed.items()
        ]

    def _reset(self) -> None:
        """Starts from the current values: another peer's model has replaced this one."""
        self._num_transfers = self._averaged.num_transfers
        self._fingerprints: dict[str, _Fingerprint] = {}
        self._read_tensors()
        self._changed_tensors()

    def _read_tensors(self) -> None:
        began_at = time.monotonic()
        self._readings = [
            _Reading(
                found, is_registered, found.tensor.shape, found.tensor.dtype, HostCopy(summarize_tensor(found.tensor))
            )
            for found, is_registered in self._watched_tensors()
        ]
        ended_at = time.monotonic()
        self._due_at = ended_at + max(_MIN_INTERVAL_S, (ended_at - began_at) / _TIME_SHARE)

    def _changed_tensors(self) -> list[tuple[str, _Fix]]:
        """Ends the check that `_read_tensors` has begun."""
        readings = self._readings or []
        self._readings = None
        changed: list[tuple[str, _Fix]] = []
        for reading in readings:
            found = reading.found
            before = self._fingerprints.get(found.name)
            now = self._fingerprints[found.name] = reading.fingerprint()
            if before is None or before.shape != now.shape:
                has_changed = found.is_persistent  # a tensor outside the state_dict that appears or grows is a cache
            elif before.dtype != now.dtype:  # an update promotes a buffer's dtype; any other change of it is a cast
                has_changed = not isinstance(found.tensor, nn.Parameter) and now.dtype.itemsize > before.dtype.itemsize
            else:
                has_changed = before.digest != now.digest
            if has_changed:
                fix: _Fix = "name" if found.can_be_averaged else "convert"
                changed.append((found.name, fix if reading.is_registered else "register"))
        return changed

    def _watched_tensors(self) -> Iterator[tuple[NamedTensor, bool]]:
        """Yields the tensors that are not averaged, and whether each is a parameter or buffer."""
        model = self._averaged.model
        registered = {MemoryRegion.from_tensor(found.tensor) for found in iter_named_tensors(model)}
        averaged = set(self._averaged.averaged_names())
        for found in self._averaged.iter_unaveraged_tensors():
            is_counter = found.tensor.numel() == 1 and not found.tensor.is_floating_point()
            counts_statistics = found.name.replace("num_batches_tracked", "running_mean") in averaged  # in any mode
            is_expected = is_counter and (
                counts_statistics or found.is_updated_by_forward or self._averaged.is_extra_tensor(found.name)
            )
            if not is_expected and not _is_derived_tensor(found):
                yield found, True
        for path, module in model.named_modules():
            for attribute, value in vars(module).items():
                if (
                    isinstance(value, Tensor)
                    and not value.requires_grad
                    and MemoryRegion.from_tensor(value) not in registered
                ):
                    found = NamedTensor(f"{path}.{attribute}".lstrip("."), value, module, is_persistent=False)
                    if not _is_derived_tensor(found):
                        yield found, False

    def _parameters_outside_model(self) -> list[tuple[str, _Fix]]:
        groups = [] if self._optimizer is None else self._optimizer.param_groups
        of_model = set(map(MemoryRegion.from_tensor, self._averaged.model.parameters()))
        return [
            (f"optimizer.param_groups[{group_index}]['params'][{index}]", "join")
            for group_index, group in enumerate(groups)
            for index, parameter in enumerate(group["params"])
            if parameter.requires_grad and MemoryRegion.from_tensor(parameter) not in of_model
        ]


def _is_derived_tensor(found: NamedTensor) -> bool:
    """Returns whether a tensor is no state of the model: it follows from the weights, or belongs to a metric."""
    classes = {kind.__name__ for kind in type(found.module).__mro__}
    if not classes.isdisjoint({"_SpectralNorm", "Metric"}):  # of torch's parametrizations, and of torchmetrics
        return True
    # The older spectral_norm, weight_norm and prune compute `weight` from `weight_orig` or `weight_g`.
    weight = found.attribute_name.removesuffix("_u").removesuffix("_v")
    is_computed = hasattr(found.module, f"{weight}_orig") or hasattr(found.module, f"{weight}_g")
    return is_computed and not isinstance(found.tensor, nn.Parameter)


@torch.no_grad()
def summarize_tensor(tensor: Tensor) -> Tensor:
    """Returns a few bytes that depend on all values: of a large tensor, the sums of its rows and columns.

    It waits for the device only if the tensor is sparse, quantized or of a subclass.
    """
    values = narrow_expanded_dims(tensor.detach())
    if type(values) is not Tensor or not is_plain(values):
        return torch.tensor(list(_digest(values)), dtype=torch.uint8, device="cpu")
    raw = view_as_bytes(values)
    if values.numel() <= 4 * _ROW_WORDS:
        return raw
    raw = raw.clone() if raw.storage_offset() % 4 else raw  # an int32 must be aligned
    end = len(raw) - len(raw) % (4 * _ROW_WORDS)
    rows = raw[:end].view(torch.int32).view(-1, _ROW_WORDS)
    sums = [rows.sum(dim, dtype=torch.int32) for dim in (0, 1)]  # exact in any order, unlike sums of floats
    return torch.cat([*(each.view(torch.uint8) for each in sums), raw[end:]])


def _digest(tensor: Tensor) -> bytes:
    digest = hashlib.blake2b(digest_size=8)
    for piece in iter_tensor_bytes(tensor):
        digest.update(piece)
    return digest.digest()


def _abbreviate_names(names: list[str]) -> str:
    if len(names) > _MAX_NAMES + 1:
        names = [*names[:_MAX_NAMES], f"{len(names) - _MAX_NAMES} more"]
    return ", ".join(names)
