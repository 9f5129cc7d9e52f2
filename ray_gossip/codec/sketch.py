"""Estimates how far a round moves a peer, from a sample of the blocks of its message and of the answer."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.codec.quantization import BLOCK, BlockLayout, BlockSketch, decode_change, dequantize
from ray_gossip.protocol.messages import RoundPlan
from ray_gossip.training.device import CPU


class RoundChange(NamedTuple):
    """The way from a peer's parameters to its group's mean. Only a sampled round has sketches."""

    norm: float
    sketch: NDArray[np.float64] | None = None
    rescaling: NDArray[np.float32] | None = None  # a sketch of what this peer's factors have added to that mean


class ChangeMeter:
    """Measures one round at a time.

    Attributes:
        stride: every `stride`-th block is in the sample.
    """

    def __init__(self, layout: BlockLayout) -> None:
        self._layout = layout
        self._sketch = BlockSketch(layout, CPU)
        self.stride = self._sketch.stride

    def measure(
        self,
        sent: Tensor,
        plan: RoundPlan,
        answer: Tensor,
        agreed: RoundPlan,
        *,
        factors: NDArray[np.float32],
        first_factor: int,
    ) -> RoundChange:
        """Returns the change from the message `sent` to the message `answer`, both uint8.

        Args:
            factors: by which this peer has rescaled the sampled blocks of its own rows.
            first_factor: the position of the first of those blocks in the sample.
        """
        layout, num_sampled = self._layout, self._sketch.num_sampled
        rows, stripes = np.divmod(np.arange(num_sampled) * self.stride, layout.num_stripes)
        is_sent = (stripes - agreed.first_stripe) % layout.num_stripes < agreed.num_stripes

        def sample(memory: Tensor, plan: RoundPlan) -> Tensor:
            positions = (stripes[is_sent] - plan.first_stripe) % layout.num_stripes
            return torch.from_numpy(layout.message(memory, plan).blocks.numpy()[rows[is_sent], positions])

        change, rescaling = np.zeros((num_sampled, BLOCK), np.float32), None
        if is_sent.any():
            mean = dequantize(sample(answer, agreed), agreed.bits)
            if plan.is_sampled and agreed.is_rescaled and not agreed.spans_grid:  # it sends all stripes
                added_shares = np.zeros((num_sampled, 1), np.float32)
                added_shares[first_factor:][: len(factors), 0] = 1 - 1 / factors
                rescaling = self._sketch(mean * torch.from_numpy(added_shares))[1].numpy()
            change[is_sent] = decode_change(mean, agreed, sample(sent, plan), plan.bits).numpy()
        norm, sketch = self._sketch(torch.from_numpy(change))
        return RoundChange(float(norm), sketch.numpy().astype(np.float64) if plan.is_sampled else None, rescaling)
