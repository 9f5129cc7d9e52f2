"""Runs the kernels of `triton_kernels.py` on a round's message and its answer, which it keeps on the GPU."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.kernels import BLOCK, HEADROOM, MAX_RESIDUALS
from ray_gossip.swarm.codec.quantization import BlockLayout, BlockSketch
from ray_gossip.swarm.codec.tensor_table import Table
from ray_gossip.swarm.protocol.round_plan import MessageFormat


class DeviceKernels:
    """Queues kernels on the current stream. Call its methods inside `link.as_current_device()`.

    Args:
        message_bytes: the room for a message, and again for its answer.

    Attributes:
        sent, answer: uint8 on the device. Each holds a message as it lies in host memory.

    Raises:
        ImportError: Triton is not installed.
    """

    @torch.inference_mode(False)  # or rounds outside that mode could not copy to its tensors
    def __init__(self, layout: BlockLayout, link: HostLink, message_bytes: int) -> None:
        from ray_gossip.swarm.codec import triton_kernels  # not at the top: only a peer on a GPU needs Triton

        self._kernels = triton_kernels
        self.layout = layout
        self.link = link
        self.sent = torch.empty(message_bytes, dtype=torch.uint8, device=link.device)
        self.answer = torch.empty_like(self.sent)
        self._sketch = BlockSketch(layout, link.device)
        self._sample = torch.zeros_like(self._sketch.weights)
        self._has_diverged = torch.zeros(1, dtype=torch.int32, device=link.device)

        # Where the parts of a `Message` begin.
        self._others_offset = 4 * (1 + SKETCH_SIZE)
        self.blocks_offset = self._others_offset + 4 * (layout.size - layout.num_parameters)

    def covers(self, format: MessageFormat) -> bool:
        return not format.is_low_rank and self.layout.message_bytes(format) <= self.sent.numel()

    def encode(self, state: Table, reference: Tensor | None, format: MessageFormat) -> None:
        """Writes all of `sent` but the second moments."""
        sketch, sample, has_diverged = self._sketch, self._sample.data_ptr(), self._has_diverged.data_ptr()
        self._launch(
            self._kernels.encode,
            state,
            _address(reference),
            self.layout.num_stripes,
            *self._locate_fragment(self.sent, format),
            _scale_factor(format.bits),
            sample,
            sketch.stride if format.is_sampled else 0,
            has_diverged,
        )

        num_values = sketch.num_sampled * BLOCK if format.is_sampled else 0
        summary, weights = self.sent.data_ptr(), sketch.weights.data_ptr()
        self._run_programs(self._kernels.summarize, 1, summary, sample, weights, num_values, has_diverged)

    def apply(
        self, state: Table, reference: Tensor | None, own: MessageFormat, agreed: MessageFormat, alpha: float
    ) -> None:
        """Applies all of `answer` but the second moments."""
        self._launch(
            self._kernels.apply,
            state,
            _address(reference),
            self.layout.num_stripes,
            *self._locate_fragment(self.sent, own),
            *self._locate_fragment(self.answer, agreed),
            float(alpha),
        )

    def read_second_moments(self, moments: Table, format: MessageFormat) -> None:
        self._launch(self._kernels.read_second_moments, moments, self._locate_second_moments(self.sent, format))

    def update_second_moments(self, moments: Table, own: MessageFormat, agreed: MessageFormat) -> None:
        sent, mean = self._locate_second_moments(self.sent, own), self._locate_second_moments(self.answer, agreed)
        self._launch(self._kernels.update_second_moments, moments, sent, mean)

    def encode_gradients(self, gradients: Table, residual: Tensor | None, bits: int) -> None:
        """Writes the blocks of `sent`, and updates the residual."""
        blocks = self.sent.data_ptr() + self.blocks_offset
        arguments = _address(residual), blocks, bits, _scale_factor(bits), MAX_RESIDUALS[bits]
        self._launch(self._kernels.encode_gradients, gradients, *arguments)

    def decode_gradients(self, gradients: Table, bits: int) -> None:
        """Replaces the gradients by the blocks of `answer`."""
        self._launch(self._kernels.decode_gradients, gradients, self.answer.data_ptr() + self.blocks_offset, bits)

    def _launch(self, kernel: Any, table: Table, *arguments: float) -> None:
        self._run_programs(kernel, table.num_tiles, table.rows.data_ptr(), table.num_pieces, *arguments)

    def _run_programs(self, kernel: Any, num_programs: int, *arguments: float) -> None:
        kernel[(num_programs,)](*arguments, **self._kernels.OPTIONS)

    def _locate_fragment(self, message: Tensor, format: MessageFormat) -> tuple[int, ...]:
        others, blocks = message.data_ptr() + self._others_offset, message.data_ptr() + self.blocks_offset
        return others, blocks, format.bits, format.first_stripe, format.num_stripes

    def _locate_second_moments(self, message: Tensor, format: MessageFormat) -> int:
        return message.data_ptr() + self.blocks_offset + self.layout.blocks_bytes(format)


def _address(tensor: Tensor | None) -> int:
    return 0 if tensor is None else tensor.data_ptr()


def _scale_factor(bits: int) -> float:
    """Returns the scale of a block whose largest value is 1; see `quantize`."""
    return HEADROOM / (7.5 if bits == 4 else 2.0 ** (bits - 1) - 1)
