"""The network process's side of quantized rounds: it averages quantized blocks, and quantizes their mean again.

`gossip/quantizer.py` describes the method. This process decodes only its own rows and the sample of the sketch.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.gossip.quantization import (
    BLOCK,
    BlockLayout,
    BlockSketch,
    block_bytes,
    dequantize,
    has_finite_values,
    quantize,
    split_rows,
)
from ray_gossip.gossip.shared_memory import SharedBuffers
from ray_gossip.hive.allreduce import Block
from ray_gossip.mixing.bit_budget import MIN_BITS_WITHOUT_REFERENCE
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.messages import NO_REFERENCE, Encoding

_CHUNK = 2**17  # values at a time, 512 KB in float32: a core's cache holds them
_BITS_PER_MESSAGE = 2**21  # 256 KB and the scales: each message has a fixed cost, and a channel takes 1 MB


def agree_on_encoding(group: Group, layout: BlockLayout) -> tuple[Encoding, bool]:
    """Returns the format of a group's mean, and whether the messages of all its members fit together.

    The mean has the fewest bits and the smallest fragment of any member. Its reference id is that of the next round.
    """
    encodings = [*group.encodings.values()]
    smallest = min(encodings, key=lambda each: each.num_stripes)
    fits = len(encodings) == len(group.members) and all(
        each.reference_id == smallest.reference_id
        and each.first_stripe < layout.num_stripes >= each.num_stripes
        and each.first_stripe == (0 if each.num_stripes == layout.num_stripes else smallest.first_stripe)
        for each in encodings
    )
    history = hashlib.blake2b(f"{smallest.reference_id} {group.id.hex()}".encode(), digest_size=7).digest()
    agreed = smallest._replace(
        bits=min(each.bits for each in encodings),
        reference_id=int.from_bytes(history, "big"),
        bit_budget=min(each.bit_budget for each in encodings),
    )
    return agreed, fits


class QuantizedAverager:
    """Creates the mean of each round, and keeps what the rounding of this peer's rows has left over.

    These residuals are a fraction of one step's update. They are dropped when a round fails or the group changes.
    """

    def __init__(self, layout: BlockLayout, memory: SharedBuffers) -> None:
        self.layout = layout
        self.memory = memory
        self.sketch = BlockSketch(layout, torch.device("cpu"))
        self._residuals: dict[tuple[int, frozenset[str]], Tensor] = {}  # by reference id and members, oldest first

    def decode_norm_and_sketch(self, encoding: Encoding) -> tuple[float, NDArray[np.float64]]:
        """Returns the norm and the sketch of this peer's parameters. They are finite only if the whole state is."""
        message = self.layout.message(self.memory.message, encoding)
        norm, sketch = float(message.norm), message.sketch.numpy().astype(np.float64)
        is_finite = np.isfinite(norm) and np.isfinite(message.others.numpy()).all()
        return norm, sketch if is_finite else np.full_like(sketch, np.nan)

    def begin(self, group: Group, own: str, agreed: Encoding) -> QuantizedMean:
        residual = self._residuals.pop((group.encodings[own].reference_id, frozenset(group.members)), None)
        return QuantizedMean(self, group, own, agreed, residual)

    def keep_residual(self, mean: QuantizedMean, *, num_axes: int) -> None:
        """Keeps the residual of a complete round for the next one of its group."""
        if mean.residual is not None and mean.agreed.bit_budget < MIN_BITS_WITHOUT_REFERENCE:
            self._residuals[mean.agreed.reference_id, frozenset(mean.members)] = mean.residual
        while len(self._residuals) > num_axes:
            del self._residuals[next(iter(self._residuals))]


class QuantizedMean:
    """The blocks of one all-reduce. They read this peer's message, and write the answer.

    Attributes:
        blocks: by the member that averages them.
        residual: float32 [own rows, stripes, BLOCK]. None without a reference, because 16 bits leave next to nothing.
    """

    def __init__(self, averager: QuantizedAverager, group: Group, own: str, agreed: Encoding, residual: Tensor | None):
        self.layout = layout = averager.layout
        self.members = sorted(group.members)  # so that each keeps the rows of its residual
        self.bits = {member: encoding.bits for member, encoding in group.encodings.items()}
        self.own = own
        self.agreed = agreed
        self._sketch = averager.sketch
        self.message = layout.message(averager.memory.message, group.encodings[own])
        self.answer = layout.message(averager.memory.answer, agreed)
        self.sent = layout.select_fragment(self.message.blocks, agreed).contiguous()
        cuts = [layout.num_rows * index // len(self.members) for index in range(len(self.members) + 1)]
        rows = {member: range(cuts[index], cuts[index + 1]) for index, member in enumerate(self.members)}
        self.first_row = rows[own].start
        if residual is None and group.encodings[own].reference_id != NO_REFERENCE:
            residual = torch.zeros(len(rows[own]), layout.num_stripes, BLOCK)
        self.residual = residual
        max_values = _BITS_PER_MESSAGE // min(16, max(self.bits.values()))
        self.blocks: dict[str, list[Block]] = {
            member: [_QuantizedBlock(self, each) for each in split_rows(rows[member], agreed, max_values=max_values)]
            for member in self.members
        }

    @property
    def is_finite(self) -> bool:
        """Whether the answer of a complete all-reduce is."""
        others = self.answer.others.numpy()
        return has_finite_values(self.answer.blocks, self.agreed.bits) and bool(np.isfinite(others).all())

    def measure_change(self) -> tuple[float, NDArray[np.float64]]:
        """Returns the norm and the sketch of the mean minus this peer's message, estimated from the sketch's sample."""
        rows, stripes = np.divmod(np.arange(self._sketch.num_sampled) * self._sketch.stride, self.layout.num_stripes)
        positions = (stripes - self.agreed.first_stripe) % self.layout.num_stripes
        (sent,) = np.nonzero(positions < self.agreed.num_stripes)
        change = torch.zeros(len(rows), BLOCK)
        if len(sent):
            mean, own = (each.numpy()[rows[sent], positions[sent]] for each in (self.answer.blocks, self.sent))
            difference = dequantize(torch.from_numpy(mean), self.agreed.bits)
            change.numpy()[sent] = difference.sub_(dequantize(torch.from_numpy(own), self.bits[self.own])).numpy()
        norm = float(torch.linalg.vector_norm(change)) * self._sketch.scale
        return norm, self._sketch(change).numpy().astype(np.float64)


class _QuantizedBlock:
    """A `Block` of the all-reduce: the rows of a fragment that one message carries."""

    def __init__(self, mean: QuantizedMean, rows: slice) -> None:
        self._mean = mean
        self._rows = rows
        self._shape = (rows.stop - rows.start, mean.agreed.num_stripes)
        self._own = mean.sent.numpy()[rows]
        self._answer = mean.answer.blocks.numpy()[rows]
        self._parts: dict[str, Tensor] = {}
        self.size = self._shape[0] * self._shape[1] * BLOCK
        self.num_bytes = self._own.nbytes

    def encode_part(self) -> Any:
        return self._own

    def store_mean(self, payload: bytes) -> None:
        self._answer[:] = np.frombuffer(payload, np.uint8).reshape(self._answer.shape)

    def add_part(self, member: str, payload: bytes, weights: Mapping[str, float]) -> None:
        part = np.frombuffer(payload, np.uint8).reshape(*self._shape, block_bytes(self._mean.bits[member]))
        self._parts[member] = torch.from_numpy(part.copy())

    def finish_mean(self, weights: Mapping[str, float]) -> list[str]:
        self._parts[self._mean.own] = torch.from_numpy(self._own)
        for rows in split_rows(range(self._shape[0]), self._mean.agreed, max_values=_CHUNK):
            self._average(rows, weights)
        self._parts.clear()
        return []

    def _average(self, rows: slice, weights: Mapping[str, float]) -> None:
        mean, agreed, total_weight = self._mean, self._mean.agreed, sum(weights.values())
        total = None
        for member, part in self._parts.items():
            values, share = dequantize(part[rows], mean.bits[member]), weights[member] / total_weight
            total = values.mul_(share) if total is None else total.add_(values, alpha=share)
        assert total is not None
        answer = torch.from_numpy(self._answer[rows])
        if mean.residual is None:
            quantize(total, agreed.bits, out=answer)
            return
        residual = mean.residual[self._rows.start - mean.first_row :][rows]
        quantize(total.add_(mean.layout.select_fragment(residual, agreed)), agreed.bits, out=answer)
        rounded = dequantize(answer, agreed.bits)
        for stripes, positions in mean.layout.stripe_ranges(agreed):
            torch.sub(total[:, positions], rounded[:, positions], out=residual[:, stripes])

    def encode_mean(self, member: str) -> Any:
        return self._answer

    def store_own_mean(self) -> None:
        """Does nothing, because the mean is already in the answer."""
