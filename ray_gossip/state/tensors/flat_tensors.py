"""Presents tensors of any dtype and memory format as float32 vectors, with few kernels however many they are.

A vector holds its tensor's values in row-major order, so messages and checkpoints do not depend on the memory format.
A contiguous float32 tensor is only viewed. The others are copied in *buckets* of one device and dtype.

A bfloat16 parameter has a *remainder* in float32: what rounding has left out of the changes so far. Its vector includes
the remainder. Without it, an update that only a few members of a group have would round to nothing in their mean.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from ray_gossip.state.tensors.device import CPU, tensor_buckets_for_transfer
from ray_gossip.state.tensors.shard import Concatenation

_CPU_BUCKET_SIZE = 2**18  # values, which the cache holds


class FlatTensors:
    """Reads and changes a fixed list of tensors. It is valid until one of them gets other memory or strides.

    Args:
        num_parameters: how many of the leading tensors keep a remainder if their dtype is narrower than float32.
        variances: the indices of running variances. One that would become negative keeps its value, because the layer
            would return NaN. That happens when it has dropped during a round.
        is_on_host: copies and remainders are in host memory, because the device has no room. Each copy waits for it.
    """

    def __init__(
        self,
        tensors: Sequence[Tensor],
        *,
        num_parameters: int = 0,
        variances: Sequence[int] = (),
        is_on_host: bool = False,
    ) -> None:
        self.is_on_host = is_on_host
        self.tensors = tensors
        self.variance_indices = frozenset(variances)
        self._identities = [*map(_identify, tensors)]
        self._variances = defaultdict[tuple[torch.device, bool], list[int]](list)
        for index in variances:
            self._variances[tensors[index].device, is_flat_float(tensors[index])].append(index)
        self._old_variances: list[Tensor] = []
        with torch.inference_mode(False):  # or rounds outside that mode could not write to the views
            detached = [each.detach() for each in tensors]
            self._views = [each.view(-1) if is_flat_float(each) else each for each in detached]
            groups = [*_group_copied_tensors(detached, num_parameters)]
            self._buckets = [
                _Bucket(detached, indices, is_parameter=indices[0] < num_parameters, is_on_host=is_on_host)
                for indices in ([[index] for each in groups for index in each] if is_on_host else groups)
            ]
        self._bucket_of = {id(tensors[index]): (each, index) for each in self._buckets for index in each.indices}

    @property
    def lasting_bytes(self) -> int:
        """The memory that remainders take."""
        return sum(bucket.lasting_bytes for bucket in self._buckets)

    @property
    def passing_bytes(self) -> int:
        """The memory of the copies that `read` returns."""
        return sum(4 * sum(bucket.sizes) for bucket in self._buckets)

    def is_valid_for(self, tensors: Sequence[Tensor]) -> bool:
        return self._identities == [*map(_identify, tensors)]

    def read(self, *, will_write: bool = False) -> list[Tensor]:
        """Returns a vector for each tensor. Unless some are copies, it is the same list each time."""
        vectors = [*self._views] if self._buckets else self._views
        for bucket in self._buckets:
            for index, vector in zip(bucket.indices, bucket.read(will_write=will_write), strict=True):
                vectors[index] = vector
        if will_write and self._variances:
            self._old_variances = [torch.cat([vectors[index] for index in each]) for each in self._variances.values()]
        return vectors

    def write(self, vectors: Sequence[Tensor]) -> None:
        """Stores the changes that were made in place to the result of `read(will_write=True)`."""
        for indices, old in zip(self._variances.values(), self._old_variances, strict=True):
            variances = [vectors[index] for index in indices]
            new = torch.cat(variances)
            guarded = torch.where(new < 0, old, new)
            torch._foreach_copy_(variances, guarded.split_with_sizes([each.numel() for each in variances]))
        for bucket in self._buckets:
            bucket.write()

    def read_tensor(self, tensor: Tensor) -> Tensor:
        """Returns the values of one of the tensors in float32, in its shape."""
        remainder = self.find_remainder(tensor)
        values = tensor.detach()
        return (
            values.float() if remainder is None else _add_remainder(values, remainder.to(values.device).view_as(values))
        )

    def allocate_remainders(self) -> list[int]:
        """Creates the missing remainders, for kernels that change them in place.

        Returns:
            Their addresses, which change with `write` and `drop_remainders`.
        """
        return [bucket.allocate_remainder().data_ptr() for bucket in self._buckets if bucket.has_remainder]

    def drop_remainders(self) -> None:
        for bucket in self._buckets:
            bucket.remainder = None

    def add_remainders(self, other: FlatTensors) -> None:
        """Adds the remainders of the tensors that `other` has too. They may have moved since."""
        for bucket in self._buckets:
            found = {index: other.find_remainder(self.tensors[index]) for index in bucket.indices}
            sources = {index: each.to(bucket.device) for index, each in found.items() if each is not None}
            if not sources:
                continue
            remainder = bucket.allocate_remainder()
            with torch.inference_mode(remainder.is_inference()):  # a round may have run in that mode
                torch._foreach_add_([remainder[bucket.spans[index]] for index in sources], [*sources.values()])

    def find_remainder(self, tensor: Tensor) -> Tensor | None:
        """Returns the remainder of one of the tensors as a view, in row-major order."""
        bucket, index = self._bucket_of.get(id(tensor), (None, 0))
        return None if bucket is None or bucket.remainder is None else bucket.remainder[bucket.spans[index]]


class JoinedVectors:
    """Presents several vectors as one, with zeros as padding between them.

    Each call takes the vectors anew, because they may be temporary copies that must not be kept alive.

    Args:
        begins: the position of each vector.
        device: of the values that it returns and takes.
        max_padding: the most zeros after a vector, or that `read` appends.
    """

    def __init__(
        self, like: Sequence[Tensor], begins: Sequence[int], device: torch.device, *, max_padding: int
    ) -> None:
        self._sizes: list[int] = []  # of each vector, and of the zeros after it
        for vector, begin, end in itertools.zip_longest(like, begins, begins[1:]):
            self._sizes += vector.numel(), max_padding if end is None else end - begin - vector.numel()
        self._positions = Concatenation(self._sizes)
        self._zeros = torch.zeros(max_padding, dtype=torch.float32, device=device)
        self._device = self._zeros.device
        self._overlaps: dict[range, list[tuple[int, Any]]] = {}

    def read(self, vectors: Sequence[Tensor], span: range, *, size: int = 0) -> Tensor:
        """Returns a copy of a range, padded with zeros to `size`."""
        parts = [each if each.device == self._device else each.to(self._device) for each in self._parts(vectors, span)]
        return torch.cat([*parts, self._zeros[: size - len(span)]] if size > len(span) else parts)

    def add(self, vectors: Sequence[Tensor], span: range, delta: Tensor) -> None:
        parts = self._parts(vectors, span)
        split = delta.view(-1)[: len(span)].split_with_sizes([each.numel() for each in parts])
        is_vector = [index >= 0 for index, _ in self._overlaps[span]]
        parts, pieces = [*itertools.compress(parts, is_vector)], [*itertools.compress(split, is_vector)]
        if {each.device for each in parts} != {self._device}:
            pieces = [piece.to(part.device) for piece, part in zip(pieces, parts, strict=True)]
        torch._foreach_add_(parts, pieces)

    def write(self, vectors: Sequence[Tensor | None], span: range, values: Tensor) -> None:
        """Overwrites a range. It skips the vectors that are None."""
        targets, sources = [], []
        for item, own, place in self._positions.overlaps(span.start, span.stop):
            if item % 2 == 0 and (vector := vectors[item // 2]) is not None:
                targets.append(vector[own])
                sources.append(values.view(-1)[place].to(vector.device))
        if targets:
            torch._foreach_copy_(targets, sources)

    def _parts(self, vectors: Sequence[Tensor], span: range) -> list[Tensor]:
        if span not in self._overlaps:
            self._overlaps[span] = [self._find(*each[:2]) for each in self._positions.overlaps(span.start, span.stop)]
        return [
            vectors[index] if own is None else own if index < 0 else vectors[index][own]
            for index, own in self._overlaps[span]
        ]

    def _find(self, item: int, own: slice) -> tuple[int, Any]:
        """Returns a vector's index and a slice of it (None: all of it). For padding, returns -1 and the zeros."""
        if item % 2:
            return -1, self._zeros[own]
        return item // 2, None if own.stop - own.start == self._sizes[item] else own


class _Bucket:
    """Tensors that are copied together. A tensor that is not contiguous has a bucket of its own."""

    def __init__(self, among: list[Tensor], indices: list[int], *, is_parameter: bool, is_on_host: bool) -> None:
        tensors = [among[index] for index in indices]
        self.device = CPU if is_on_host else tensors[0].device
        self.indices = indices
        self.sizes = [each.numel() for each in tensors]
        bounds = itertools.pairwise(Concatenation(self.sizes).begins)
        self.spans = dict(zip(indices, itertools.starmap(slice, bounds), strict=True))
        self.remainder: Tensor | None = None
        self._tensors = tensors
        self._dtype = tensors[0].dtype
        self.has_remainder = is_parameter and self._dtype.itemsize < 4
        self._memories = [each.view(-1) for each in tensors] if len(tensors) > 1 else []
        self._values: Tensor | None = None  # from `read` until `write`

    @property
    def lasting_bytes(self) -> int:
        return 4 * sum(self.sizes) if self.has_remainder else 0

    def allocate_remainder(self) -> Tensor:
        if self.remainder is None:
            self.remainder = torch.zeros(sum(self.sizes), dtype=torch.float32, device=self.device)
        return self.remainder

    def read(self, *, will_write: bool) -> Sequence[Tensor]:
        stored = self._gather()
        values = stored.float() if self.remainder is None else _add_remainder(stored, self.remainder)
        self._values = values if will_write else None
        return values.split_with_sizes(self.sizes)

    def write(self) -> None:
        values, self._values = self._values, None
        assert values is not None
        if self._dtype.itemsize > 4:  # it keeps the digits that float32 lacks
            old = self._gather()
            stored = old + values.sub_(old.float())
        else:
            stored = values.to(self._dtype)
        self._scatter(stored)
        if self.has_remainder:
            self.remainder = values.sub_(stored)

    def _gather(self) -> Tensor:
        if not self._memories:
            return self._tensors[0].to(self.device).contiguous().view(-1)
        return torch.cat(self._memories)

    def _scatter(self, stored: Tensor) -> None:
        if not self._memories:
            self._tensors[0].copy_(stored.view(self._tensors[0].shape))
            return
        torch._foreach_copy_(self._memories, stored.split_with_sizes(self.sizes))


def is_flat_float(tensor: Tensor) -> bool:
    """Returns whether a float32 vector can be a view of this tensor."""
    return tensor.dtype is torch.float32 and tensor.is_contiguous()


def _group_copied_tensors(tensors: Sequence[Tensor], num_parameters: int) -> Iterator[list[int]]:
    """Yields the indices of the tensors of each bucket."""
    groups = defaultdict[tuple[Any, ...], list[int]](list)
    for index, tensor in enumerate(tensors):
        if is_flat_float(tensor):
            continue
        if tensor.is_contiguous():
            groups[tensor.device, tensor.dtype, index < num_parameters].append(index)
        else:
            yield [index]
    for indices in groups.values():
        max_size = _CPU_BUCKET_SIZE if tensors[indices[0]].is_cpu else None
        for members, _ in tensor_buckets_for_transfer([tensors[index].numel() for index in indices], max_size=max_size):
            yield indices[members]


def _add_remainder(stored: Tensor, remainder: Tensor) -> Tensor:
    # Drop a remainder that exceeds the weight's precision: the loop has replaced that weight, as pruning does.
    return remainder.where(remainder.abs() <= stored.abs().mul_(torch.finfo(stored.dtype).eps), 0).add_(stored)


def _identify(tensor: Tensor) -> tuple[Any, ...]:
    return id(tensor), tensor.data_ptr(), tensor.stride()
