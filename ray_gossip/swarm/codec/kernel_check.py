"""Compares the Triton kernels with torch before the first round on a GPU, which also compiles them.

They are compiled on the user's machine, by any version of Triton. One wrong bit in a reference would spread to all
later rounds of its group.
"""

from __future__ import annotations

import torch
from torch import Tensor

from ray_gossip.errors import error_message_as_one_line
from ray_gossip.mixing.bit_budget import BIT_WIDTHS
from ray_gossip.state.optimizers.optimizer_group import SecondMoment
from ray_gossip.state.tensors.device import CPU, without_cpu_autocast
from ray_gossip.state.tensors.flat_tensors import FlatTensors
from ray_gossip.state.tensors.host_link import HostLink, HostLinkError
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.quantization import (
    BlockLayout,
    dequantize,
    dequantize_gradients,
    quantize,
    quantize_gradients,
)
from ray_gossip.swarm.codec.rank_rows import RankRows
from ray_gossip.swarm.codec.tensor_table import TILE, Table, describe_second_moment, describe_state

_NUM_MOMENTS = 50


def load_kernels(layout: BlockLayout, link: HostLink, message_bytes: int, *, has_gradients: bool) -> DeviceKernels:
    """Returns kernels that have computed what torch does. It waits for the device, and for seconds for the compiler.

    Raises:
        HostLinkError: they cannot be compiled or run, or their results differ.
    """
    try:
        with link.as_current_device(), torch.inference_mode(False), torch.no_grad(), without_cpu_autocast():
            trial = _Trial(link)
            for bits in BIT_WIDTHS:
                if has_gradients:
                    trial.compare_gradients(bits)
                else:
                    trial.compare_weights(bits)
            if not has_gradients:
                trial.compare_second_moments()
            return DeviceKernels(layout, link, message_bytes)
    except Exception as error:  # Triton's errors have no common class, and include those of a C compiler
        raise HostLinkError(error_message_as_one_line(error)) from error


class _Trial:
    """A small model on the device, with a tensor for each branch of the kernels."""

    def __init__(self, link: HostLink) -> None:
        self._link = link
        self._noise = torch.Generator(CPU).manual_seed(0)
        tensors = [
            self._draw(TILE + 5),
            self._draw(4, 5, 3, 3).contiguous(memory_format=torch.channels_last),
            self._draw(70).bfloat16(),
        ]
        sizes = [each.numel() for each in tensors]
        self._layout = layout = BlockLayout(sum(sizes), sum(sizes), tensor_sizes=sizes)
        self._rows = RankRows(layout)
        self._flat = FlatTensors([each.to(link.device) for each in tensors], num_parameters=len(tensors))
        self._flat.allocate_remainders()
        self._table = Table.upload(describe_state(self._flat, layout, link.device), link)
        self._kernels = DeviceKernels(layout, link, layout.max_message_bytes(32) + 2 * _NUM_MOMENTS)

    def compare_weights(self, bits: int) -> None:
        format, kernels = self._layout.whole_format(bits), self._kernels
        weights, before = self._read_model(), self._draw(*self._rows.shape)
        reference = before.to(self._link.device, copy=True)
        kernels.encode(self._table, reference, format)
        sent = self._layout.split_message(kernels.sent.cpu(), format)
        expected = torch.empty_like(sent.blocks)
        quantize(weights - before, bits, out=expected)
        _require(_are_nearly_equal(sent.blocks, expected), f"encoding {bits} bits")
        norm, sketch = self._rows.sketch(weights.flatten(end_dim=1))
        _require(torch.allclose(sent.summary, torch.cat([norm[None], sketch]), 1e-3, 1e-3), "the sketch")

        mean = dequantize(self._write_answer(bits), bits)
        kernels.apply(self._table, reference, format, format, 0.5)
        _require(torch.equal(reference.cpu(), before + mean), f"a reference after {bits} bits")
        moved = weights + 0.5 * (mean - dequantize(sent.blocks, bits))
        _require(all(map(torch.equal, *map(self._rows.split, (self._read_model(), moved)))), f"applying {bits} bits")

    def compare_second_moments(self) -> None:
        format = self._layout.whole_format(32)._replace(second_moments=(0, _NUM_MOMENTS))
        before, device, whole = self._draw(_NUM_MOMENTS).square(), self._link.device, slice(0, _NUM_MOMENTS)
        moment = SecondMoment(before.to(device, copy=True), 0.5, before.new_ones(()).to(device), None)
        table = Table.upload([describe_second_moment(moment, whole, whole, device)], self._link)

        self._kernels.read_second_moments(table, format)
        sent = self._layout.split_message(self._kernels.sent.cpu(), format).second_moments.float()
        _require(torch.allclose(sent, 2 * before, 0.01), "reading second moments")

        self._layout.split_message(self._kernels.answer, format).second_moments.copy_(3 * sent)
        self._kernels.update_second_moments(table, format, format)
        _require(torch.allclose(moment.values.cpu(), 3 * before, 0.02), "updating second moments")

    def compare_gradients(self, bits: int) -> None:
        gradients, kernels = self._read_model(), self._kernels
        residual = torch.zeros_like(gradients, device=self._link.device)
        kernels.encode_gradients(self._table, residual, bits)
        sent = self._layout.split_message(kernels.sent.cpu(), self._layout.whole_format(bits)).blocks
        expected = torch.empty_like(sent)
        quantize_gradients(gradients, bits, out=expected)
        _require(_are_nearly_equal(sent, expected), f"encoding {bits} bits")
        _require(torch.equal(residual.cpu(), gradients - dequantize_gradients(sent, bits)), "the residual")

        mean = dequantize_gradients(self._write_answer(bits), bits)
        kernels.decode_gradients(self._table, bits)
        _require(all(map(torch.equal, *map(self._rows.split, (self._read_model(), mean)))), f"decoding {bits} bits")

    def _draw(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._noise, dtype=torch.float32, device=CPU)

    def _read_model(self) -> Tensor:
        return self._rows.read([each.cpu() for each in self._flat.read()], self._rows.chunks[0])

    def _write_answer(self, bits: int) -> Tensor:
        """Gives the kernels an answer with random values, and returns its blocks."""
        answer = torch.zeros_like(self._kernels.answer, device=CPU)
        blocks = self._layout.split_message(answer, self._layout.whole_format(bits)).blocks
        quantize(self._draw(*self._rows.shape), bits, out=blocks)
        self._kernels.answer.copy_(answer)
        return blocks


def _are_nearly_equal(found: Tensor, expected: Tensor) -> bool:
    """Allows for values at a threshold."""
    return int((found != expected).sum()) <= found.numel() // 100


def _require(is_same: bool, what: str) -> None:
    if not is_same:
        raise HostLinkError(f"they differ from torch in {what}")
