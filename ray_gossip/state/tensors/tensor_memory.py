"""Compares and copies tensors by the memory they occupy, which matters for tied weights and expanded tensors."""

from __future__ import annotations

import contextlib
import mmap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.system.state_dicts import metadata_of, with_metadata

_CHUNK_ELEMENTS = 2**24  # elements, 64 MB
_PIECE_BYTES = 2**23  # hashed or compared at a time
_SPARSE_PARTS = {  # the methods that return the arguments of each layout's constructor
    torch.sparse_coo: ("indices", "values"),
    torch.sparse_csr: ("crow_indices", "col_indices", "values"),
    torch.sparse_bsr: ("crow_indices", "col_indices", "values"),
    torch.sparse_csc: ("ccol_indices", "row_indices", "values"),
    torch.sparse_bsc: ("ccol_indices", "row_indices", "values"),
}


class MemoryRegion(NamedTuple):
    """The addresses that a tensor occupies. Views of the same elements, such as a transpose, have equal ones."""

    device: torch.device
    start: int  # address of the first element; the object's id if it has no address, as for sparse tensors
    item_bytes: int
    strides_and_sizes: tuple[tuple[int, int], ...]  # in elements, by stride; contiguous dimensions are merged

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> MemoryRegion:
        """Returns the memory that a tensor occupies now. Does not synchronize with the device."""
        if is_dtensor(tensor) and local_tensor(tensor).numel():
            tensor = local_tensor(tensor)
        if tensor.layout is not torch.strided or not tensor.numel() or not tensor.data_ptr():
            return cls(tensor.device, id(tensor), 0, ())
        steps: list[tuple[int, int]] = []
        for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
            if size == 1:
                continue
            if steps and stride == steps[-1][0] * steps[-1][1]:
                steps[-1] = (steps[-1][0], steps[-1][1] * size)
            else:
                steps.append((stride, size))
        return cls(tensor.device, tensor.data_ptr(), tensor.element_size(), tuple(steps))

    @property
    def end(self) -> int:
        """The address after the last element."""
        return self.start + self.item_bytes * (1 + sum(stride * (size - 1) for stride, size in self.strides_and_sizes))

    @property
    def has_internal_overlap(self) -> bool:
        """Whether two of its elements may share an address, as in an expanded tensor."""
        reach = 0
        for stride, size in self.strides_and_sizes:
            if stride <= reach:
                return True
            reach += stride * (size - 1)
        return False

    def overlaps(self, other: MemoryRegion) -> bool:
        """Returns whether the two share an address."""
        if self.device != other.device or self.end <= other.start or other.end <= self.start:
            return False
        return bool(torch.isin(self._element_addresses(), other._element_addresses()).any())

    def _element_addresses(self) -> Tensor:
        offsets = torch.zeros(1, dtype=torch.int64, device="cpu")
        for stride, size in self.strides_and_sizes:
            offsets = (offsets[:, None] + torch.arange(size, device="cpu") * stride).flatten()
        return self.start + offsets * self.item_bytes


def first_overlapping_pair(memories: Sequence[MemoryRegion]) -> tuple[int, int] | None:
    """Returns the indices of two memories that overlap, or None. Fast in the usual case of disjoint ranges."""
    order = sorted(range(len(memories)), key=lambda index: (str(memories[index].device), memories[index].start))
    for position, first in enumerate(order):
        for second in order[position + 1 :]:
            if memories[second].device != memories[first].device or memories[second].start >= memories[first].end:
                break
            if memories[first].overlaps(memories[second]):
                return min(first, second), max(first, second)
    return None


def narrow_expanded_dims(tensor: Tensor, *, like: Tensor | None = None) -> Tensor:
    """Returns a writable view that narrows each expanded dimension of `like`, or of the tensor, to one element."""
    pattern = tensor if like is None else like
    if pattern.layout is not torch.strided:
        return tensor
    for dim, (stride, size) in enumerate(zip(pattern.stride(), pattern.shape, strict=True)):
        if stride == 0 and size > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def cpu_copy(tensor: Tensor) -> Tensor:
    """Returns a copy on the CPU. An expanded tensor stays expanded, and takes no more memory than before."""
    copy = narrow_expanded_dims(tensor.detach().as_subclass(Tensor)).to("cpu", copy=True)
    return copy if copy.shape == tensor.shape else copy.expand(tensor.shape)


def map_file(file: int) -> Tensor:
    """Returns the bytes of an open file, uint8, which other processes may change too. The tensor keeps it mapped."""
    return torch.frombuffer(mmap.mmap(file, 0), dtype=torch.uint8)


def concatenate_on_cpu(parts: Sequence[Tensor]) -> Tensor:
    """Returns the vectors `parts`, float32 on any device, as one. It makes no second copy of them."""
    whole = torch.empty(sum(map(len, parts)), dtype=torch.float32, device="cpu")
    for target, part in zip(whole.split_with_sizes([*map(len, parts)]), parts, strict=True):
        target.copy_(part)
    return whole


def is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor is a dense array of numbers, which its dtype, shape and bytes describe."""
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    is_special = is_wrapper or tensor.is_quantized or tensor.is_meta or tensor.is_nested
    return tensor.layout is torch.strided and not is_special


def is_dtensor(value: Any) -> bool:
    """Compares the name of the class, because importing it takes a second."""
    return type(value).__name__ == "DTensor"


def local_tensor(tensor: Any) -> Tensor:
    """Returns this rank's part of a DTensor, and any other tensor itself."""
    local: Tensor = tensor._local_tensor if is_dtensor(tensor) else tensor  # `to_local` would go through autograd
    return local


def sparse_parts(tensor: Tensor) -> dict[str, Tensor]:
    """Returns the indices and the values of a sparse tensor by name, and nothing for any other tensor."""
    tensor = tensor.detach().coalesce() if tensor.is_sparse else tensor
    return {name: getattr(tensor, name)().detach() for name in _SPARSE_PARTS.get(tensor.layout, ())}


def from_sparse_parts(parts: Sequence[Tensor], *, layout: torch.layout, shape: tuple[int, ...]) -> Tensor:
    """Reverses `sparse_parts`. Raises RuntimeError if an index is invalid, because torch would later crash on it."""
    if layout is torch.sparse_coo:
        indices, values = parts
        return torch.sparse_coo_tensor(indices, values, shape, device=values.device, check_invariants=True)
    compressed, indices, values = parts
    return torch.sparse_compressed_tensor(
        compressed, indices, values, shape, layout=layout, device=values.device, check_invariants=True
    )


def split_sparse_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the tensors with each sparse one replaced by its parts, such as `name/indices` and `name/values`."""
    split: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        split |= {f"{name}/{part}": value for part, value in sparse_parts(tensor).items()} or {name: tensor}
    return split


def join_sparse_tensors(split: Mapping[str, Tensor], *, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Reverses `split_sparse_tensors` for the sparse tensors of `like`. Leaves out those whose parts do not fit."""
    joined = dict(split)
    for name, own in like.items():
        keys = [f"{name}/{part}" for part in _SPARSE_PARTS.get(own.layout, ())]
        if keys and all(key in split for key in keys):
            with contextlib.suppress(RuntimeError):
                joined[name] = from_sparse_parts([joined.pop(key) for key in keys], layout=own.layout, shape=own.shape)
    return joined


def copy_state_to_cpu(
    value: Any, *, check: Callable[[int], None] = lambda _: None, gather: Callable[[Tensor], Tensor] | None = None
) -> Any:
    """Returns a deep copy of a state on the CPU. Tied tensors stay tied, and a state_dict keeps its metadata.

    Mappings become dicts, except for the Counter of a scheduler. Sequences become lists, and numpy scalars Python's.

    Args:
        check: called with the bytes of each tensor before it is copied. It may raise.
        gather: returns all of a DTensor on the CPU.
    """

    def copy(tensor: Tensor) -> Tensor:
        check(tensor.numel() * tensor.element_size() if tensor.layout is torch.strided else 0)
        return gather(tensor) if gather is not None and is_dtensor(tensor) else tensor.detach().to("cpu", copy=True)

    return _copy_recursively(value, {}, copy)


def _copy_recursively(value: Any, memo: dict[Any, tuple[Tensor, Tensor]], copy: Callable[[Tensor], Tensor]) -> Any:
    """`memo` holds each original beside its copy, so that no other tensor can reuse its address meanwhile."""
    if isinstance(value, Tensor):
        strides = value.stride() if value.layout is torch.strided else None
        key_of_tensor = (
            MemoryRegion.from_tensor(value),
            value.dtype,
            value.shape,
            strides,
            value.is_conj(),
            value.is_neg(),
        )
        if key_of_tensor not in memo:
            memo[key_of_tensor] = value, copy(value)
        return memo[key_of_tensor][1]
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Counter):
        return Counter(value)
    if isinstance(value, Mapping):
        copies = {key: _copy_recursively(each, memo, copy) for key, each in value.items()}
        return with_metadata(copies, metadata_of(value))
    if isinstance(value, (list, tuple)):
        return [_copy_recursively(each, memo, copy) for each in value]
    return value


def tensor_to_bytes(tensor: Tensor) -> bytes:
    """Returns all of `iter_tensor_bytes` at once, for a small tensor."""
    return b"".join(iter_tensor_bytes(tensor))


def view_as_bytes(tensor: Tensor) -> Tensor:
    """Returns the elements of a plain tensor in row-major order, as uint8 on its device. It copies only if it must."""
    flat = tensor.resolve_conj().resolve_neg().reshape(-1)
    is_dense = flat.stride() == (1,)  # `contiguous` would keep any stride of a single element
    return (flat if is_dense else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def iter_tensor_bytes(tensor: Tensor) -> Iterator[bytes]:
    """Yields the bytes of the elements in row-major order, or of the tensors that a sparse one or a wrapper holds.

    The pieces are small, and their sizes depend only on shapes and dtypes.
    """
    tensor = local_tensor(tensor)
    if tensor.is_meta:
        return
    if parts := sparse_parts(tensor):  # a dense copy may not fit into any memory
        for part in parts.values():
            yield from iter_tensor_bytes(part)
    elif hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            yield from iter_tensor_bytes(getattr(tensor, name))
    else:
        plain = tensor.detach()
        plain = plain.to("cpu").dequantize() if plain.is_quantized else plain.to_dense()
        for piece in split_into_pieces(plain, max_bytes=_PIECE_BYTES):
            # Always a copy: `numpy()` would forbid resizing the user's tensor, which quantization observers do.
            flat = torch.empty(piece.numel(), dtype=piece.dtype, device="cpu")
            flat.view(piece.shape).copy_(piece.to("cpu"))
            yield flat.view(torch.uint8).numpy().tobytes()


def have_same_bytes(first: Tensor, second: Tensor) -> bool:
    """Returns whether two tensors of one shape and dtype are equal bit for bit. Unlike `torch.equal`, NaN is."""
    return all(own == other for own, other in zip_longest(iter_tensor_bytes(first), iter_tensor_bytes(second)))


def split_into_pieces(tensor: Tensor, *, max_bytes: int) -> Iterator[Tensor]:
    """Yields views that cover a tensor in row-major order. They depend on its shape, but not on its strides."""
    num_bytes = tensor.numel() * tensor.element_size()
    if num_bytes > max_bytes:
        for rows in torch.split(tensor, max(1, max_bytes // (num_bytes // len(tensor)))):
            yield from split_into_pieces(rows.squeeze(0), max_bytes=max_bytes)
    elif num_bytes:
        yield tensor


def is_finite(values: Tensor) -> bool:
    """Returns whether all `values`, [size], are finite. Works in chunks, because isfinite allocates copies."""
    return all(bool(chunk.isfinite().all()) for chunk in torch.split(values, _CHUNK_ELEMENTS))


def untracked(tensor: Tensor) -> Tensor:
    """Returns a view whose changes autograd does not notice.

    A peer may take over a model while its loop still holds a graph, as between the two backward passes of a GAN.
    """
    return tensor.data if tensor.layout == torch.strided and type(tensor) in (Tensor, torch.nn.Parameter) else tensor
