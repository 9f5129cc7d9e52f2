"""Describes tensors to the kernels of `triton_kernels.py`, which read and change them where they lie."""

from __future__ import annotations

import array
import itertools
import math
import struct
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ray_gossip.state.optimizers.optimizer_group import SecondMoment
from ray_gossip.state.tensors.flat_tensors import FlatTensors
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.kernels import TINY
from ray_gossip.swarm.codec.quantization import BlockLayout

TILE = 1024  # values of one program
_MAX_SIZE = 2**31 - 2**20  # the kernels count within a tensor and its padding in int32


class Piece(NamedTuple):
    """Consecutive values of a tensor, in row-major order. A piece without a tensor reads as zeros."""

    place: int  # where it begins among the padded parameters, the rest of the state, or a round's second moments
    length: int  # that it takes there, with the padding
    address: int = 0  # of the tensor
    start: int = 0  # in the tensor
    size: int = 0
    channels: int = 1  # with `channels_last`, a tensor [n, channels, area] is stored as [n, area, channels]
    area: int = 1
    is_bfloat16: bool = False
    remainder: int = 0  # the address of a bfloat16 parameter's remainder
    is_statistic: bool = False  # it belongs to the rest of the state
    is_variance: bool = False
    step: int = 0  # the address of a second moment's step, if the device counts it
    bias: int = 0  # the bits of a float32: log2(beta2) if there is a `step`, and otherwise the bias correction


class Table(NamedTuple):
    """Pieces in the memory of their device."""

    rows: Tensor  # int64: the first tile of each piece, and its fields
    num_pieces: int
    num_tiles: int

    @classmethod
    def upload(cls, pieces: Sequence[Piece], link: HostLink) -> Table:
        """Copies pieces to the link's device, without waiting for it."""
        values, num_tiles = array.array("q"), 0
        for piece in pieces:
            values.extend((num_tiles, *piece))
            num_tiles += -(-piece.length // TILE)
        return cls(link.copy_private(torch.frombuffer(values, dtype=torch.int64)), len(pieces), num_tiles)


class NotCoveredError(Exception):
    """The kernels cannot read a tensor, because of its device, its dtype or its strides."""


def describe_parameters(tensors: Sequence[Tensor | None], layout: BlockLayout, device: torch.device) -> list[Piece]:
    """Returns the pieces of all parameters, or of their gradients. The last one includes the padding of the rows."""
    bounds = [*layout.tensors.padded.begins[:-1], layout.num_rows * layout.row_size]
    return [
        Piece(begin, end - begin) if tensor is None else _describe(tensor, begin, end - begin, device)
        for tensor, (begin, end) in zip(tensors, itertools.pairwise(bounds), strict=True)
    ]


def describe_state(flat: FlatTensors, layout: BlockLayout, device: torch.device) -> list[Piece]:
    """Returns the pieces of the parameters, and of the rest of the state."""
    num_parameters = len(layout.tensors.sizes)
    pieces = describe_parameters(flat.tensors[:num_parameters], layout, device)
    for index, tensor in enumerate(flat.tensors[:num_parameters]):
        if (remainder := flat.find_remainder(tensor)) is not None:
            pieces[index] = pieces[index]._replace(remainder=remainder.data_ptr())

    place = 0
    for index, tensor in enumerate(flat.tensors[num_parameters:], num_parameters):
        piece = _describe(tensor, place, tensor.numel(), device)
        pieces.append(piece._replace(is_statistic=True, is_variance=index in flat.variance_indices))
        place += tensor.numel()
    return pieces


def describe_second_moment(moment: SecondMoment | None, own: slice, place: slice, device: torch.device) -> Piece:
    """Returns the piece for the range `own` of a parameter's second moment, which has this place in a message."""
    length = place.stop - place.start
    if moment is None:
        return Piece(place.start, length)
    if moment.maximum is not None:
        raise NotCoveredError

    if moment.is_counted_on_host:
        step, bias = 0, moment.bias_correction()
    elif isinstance(moment.beta2, Tensor) or moment.step.dtype is not torch.float32 or moment.step.device != device:
        raise NotCoveredError
    else:
        step, bias = moment.step.data_ptr(), math.log2(max(moment.beta2, TINY))
    (bits,) = struct.unpack("i", struct.pack("f", bias))
    piece = _describe(moment.values, place.start, length, device)
    return piece._replace(start=own.start, size=length, step=step, bias=bits)


def _describe(tensor: Tensor, place: int, length: int, device: torch.device) -> Piece:
    size = tensor.numel()
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.dtype in (torch.float32, torch.bfloat16)
    if not is_plain or tensor.device != device or size > _MAX_SIZE:
        raise NotCoveredError

    if tensor.is_contiguous():
        channels = area = 1
    elif any(tensor.is_contiguous(memory_format=each) for each in (torch.channels_last, torch.channels_last_3d)):
        channels, area = tensor.shape[1], math.prod(tensor.shape[2:])
    else:
        raise NotCoveredError
    return Piece(place, length, tensor.data_ptr(), 0, size, channels, area, tensor.dtype is torch.bfloat16)
