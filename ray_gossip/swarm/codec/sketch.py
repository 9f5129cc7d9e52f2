"""Estimates how far a round moves a peer, from a sample of the blocks of its message and of the answer."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.state.tensors.device import CPU
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, BlockSketch, dequantize
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_BLOCKS_FOR_NORM = 64  # the sample of a round without sketches


class RoundChange(NamedTuple):
    """The group's mean minus a peer's parameters.

    Only a round that is reported in full has a sketch of it. Only stripes give one.
    """

    norm: float
    sketch: NDArray[np.float64] | None = None


class ChangeMeter:
    """Measures one round at a time."""

    def __init__(self, layout: BlockLayout) -> None:
        self._layout = layout
        self._sketch = BlockSketch(layout, CPU)
        self._small_sketch = BlockSketch(layout, CPU, max_blocks=max(_BLOCKS_FOR_NORM, 2 * layout.num_stripes))
        self._sums = np.empty(SKETCH_SIZE, np.float32)
        self._sums_address = self._sums.ctypes.data

    def measure(self, sent: Tensor, format: MessageFormat, answer: Tensor, agreed: MessageFormat) -> RoundChange:
        """Returns the change from the message `sent` to the message `answer`, both uint8."""
        if agreed.is_low_rank:
            return self._measure_coefficients(sent, format, answer, agreed)
        layout, sketch = self._layout, self._sketch if format.is_sampled else self._small_sketch
        if (kernels := CACHE.get()) is None:
            return self._measure_with_torch(sketch, sent, format, answer, agreed)
        own = layout.pack_fragment(layout.message(sent, format), format)
        received = layout.pack_fragment(layout.message(answer, agreed), agreed)
        sample, out = sketch.pack(sketch.stride), self._sums_address
        norm = kernels.sketch_change(own, received, sample, sketch.num_sampled, out)
        return RoundChange(norm, self._sums.astype(np.float64) if format.is_sampled else None)

    def _measure_coefficients(
        self, sent: Tensor, format: MessageFormat, answer: Tensor, agreed: MessageFormat
    ) -> RoundChange:
        """Low rank keeps lengths, so the change is as long as that of the message's values."""
        received, own = self._layout.message(answer, agreed).blocks, self._layout.message(sent, format).blocks
        stride = 1 + len(received) // _BLOCKS_FOR_NORM
        mean = dequantize(received[::stride], agreed.bits)
        change = mean - dequantize(own[::stride, : agreed.num_stripes], format.bits)
        return RoundChange(float(torch.linalg.vector_norm(change)) * (len(received) / len(change)) ** 0.5)

    def _measure_with_torch(
        self, sketch: BlockSketch, sent: Tensor, format: MessageFormat, answer: Tensor, agreed: MessageFormat
    ) -> RoundChange:
        layout, num_sampled = self._layout, sketch.num_sampled
        rows, stripes = np.divmod(np.arange(num_sampled) * sketch.stride, layout.num_stripes)
        is_sent = (stripes - agreed.first_stripe) % layout.num_stripes < agreed.num_stripes

        def sample(memory: Tensor, format: MessageFormat) -> Tensor:
            positions = (stripes[is_sent] - format.first_stripe) % layout.num_stripes
            return torch.from_numpy(layout.message(memory, format).blocks.numpy()[rows[is_sent], positions])

        change = np.zeros((num_sampled, BLOCK), np.float32)
        if is_sent.any():
            mean = dequantize(sample(answer, agreed), agreed.bits)
            change[is_sent] = (mean - dequantize(sample(sent, format), format.bits)).numpy()
        norm, sums = sketch(torch.from_numpy(change))
        return RoundChange(float(norm), sums.numpy().astype(np.float64) if format.is_sampled else None)
