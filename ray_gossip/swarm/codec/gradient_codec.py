"""A peer's side of a round that carries gradients. Its messages have the same format as those with weights.

    q_i = round(g_i + e_i)     e_i = g_i + e_i - q_i
    g_i = round(mean(q) + e)   from `slice_mean.py`; the same bits in all members

The *residual* e_i makes up later for what rounding has left out (Seide et al., 1-bit stochastic gradient descent,
2014). `add_residual` says when it is dropped.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from ray_gossip.state.gradients import GradientKind, ModelGradients
from ray_gossip.state.tensors.flat_tensors import FlatTensors, is_flat_float
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.kernel_cache import CACHE, Kernels
from ray_gossip.swarm.codec.kernels import PIECE
from ray_gossip.swarm.codec.quantization import (
    BlockLayout,
    add_residual,
    dequantize_gradients,
    quantize_gradients,
)
from ray_gossip.swarm.codec.rank_rows import RankRows
from ray_gossip.swarm.codec.tensor_table import NotCoveredError, Table, describe_parameters
from ray_gossip.swarm.protocol.round_plan import MessageFormat


class GradientCodec:
    """Encodes the gradients, and replaces them by their mean. Neither waits for the device. Call both in `no_grad`."""

    def __init__(self, gradients: ModelGradients, layout: BlockLayout) -> None:
        self._gradients = gradients
        self._layout = layout
        self._rows = RankRows(layout)
        self._finite_statistics: tuple[Tensor, list[bool]] | None = None
        self.move_to(HostLink())
        CACHE.get(may_compile=True)  # also for a model on a GPU, whose network process computes the mean

    def move_to(self, link: HostLink, kernels: DeviceKernels | None = None) -> None:
        """Makes the link's device that of the arithmetic, and drops the residual. A GPU may bring its `kernels`."""
        self.link = link
        self._device_kernels = kernels
        self._table: Table | None = None
        self._table_key: object = None
        self._residual: Tensor | None = None
        self._is_residual_applied = True
        self._zero = zero = torch.zeros(1, dtype=torch.float32, device=link.device)
        self._zeros = [zero.expand(size) for size in self._layout.tensors.sizes]  # for the missing gradients
        self._rows.move_to(link)

    def keep_residual(self) -> None:
        """Call it if the latest message has counted in a mean. Otherwise no later gradient makes up for its errors."""
        self._is_residual_applied = True

    def encode(self, format: MessageFormat, out: Tensor) -> None:
        """Writes the message to `out`, uint8. It is complete when the device has finished its queued work."""
        layout, link, num_flags = self._layout, self.link, self._gradients.num_flags
        message = layout.message(out, format)
        gradients = self._gradients.read(message.others[:num_flags])
        if statistics := self._gradients.statistics:
            pairs = zip(statistics, self._gradients.statistic_flags(message.others).tolist(), strict=True)
            sent = [each.reshape(-1) if flag else self._zero.expand(each.numel()) for each, flag in pairs]
            link.to_host(
                torch.cat([each.to(link.device, torch.float32) for each in sent]), [message.others[num_flags:]]
            )

        if self._residual is not None and not self._is_residual_applied:
            self._residual.zero_()
        self._is_residual_applied = False
        if self._residual is None and format.bits < 32:
            self._residual = torch.zeros(self._rows.shape, dtype=torch.float32, device=link.device)

        if self._encode_on_device(gradients, format, message.blocks):
            return
        if (kernels := self._usable_kernels(gradients)) is not None:
            residual = None if self._residual is None else self._residual.data_ptr()
            kernels.encode_gradients(*self._locate(gradients), residual, layout.pack_fragment(message, format))
            return

        read = iter(self._flatten(gradients).read())
        vectors = [zeros if each is None else next(read) for each, zeros in zip(gradients, self._zeros, strict=True)]
        for chunk in self._rows.chunks:
            rows, values = chunk.rows, self._rows.read(vectors, chunk)
            if self._residual is not None:
                add_residual(values, self._residual[rows], format.bits)
            encoded = values.new_empty(message.blocks[rows].shape, dtype=torch.uint8)
            quantize_gradients(values, format.bits, out=encoded)
            link.to_host(encoded, [message.blocks[rows]])
            if self._residual is not None:
                torch.sub(values, dequantize_gradients(encoded, format.bits), out=self._residual[rows])

    def decode(self, agreed: MessageFormat, answer: Tensor) -> None:
        """Replaces the gradients and the running statistics by those of `answer`, uint8."""
        message, num_flags = self._layout.message(answer, agreed), self._gradients.num_flags
        kinds = self._gradients.kinds_in(message.others)
        gradients = self._gradients.allocate(kinds)
        if (kernels := self._usable_kernels(gradients)) is not None:
            kernels.decode_gradients(*self._locate(gradients), self._layout.pack_fragment(message, agreed))
        elif not self._decode_on_device(gradients, agreed, message.blocks):
            flat = self._flatten(gradients)
            present = flat.read(will_write=True)
            remaining = iter(present)
            vectors = [None if each is None else next(remaining) for each in gradients]
            for chunk in self._rows.chunks:
                mean = dequantize_gradients(self.link.to_device([message.blocks[chunk.rows]]), agreed.bits)
                self._rows.join(self._zeros).write(vectors, chunk.values, mean)
            flat.write(present)

        if GradientKind.SPARSE in kinds:
            for index, kind in enumerate(kinds):
                if kind == GradientKind.SPARSE:
                    self._gradients.make_sparse(index, message.others)
        if len(message.others) > num_flags:
            self._write_statistics(message.others[num_flags:], self._gradients.statistic_flags(message.others))

    def _encode_on_device(self, gradients: Sequence[Tensor | None], format: MessageFormat, out: Tensor) -> bool:
        """Writes the blocks with a GPU's kernels. Returns False, and writes nothing, if these do not cover them."""
        kernels = self._device_kernels
        if kernels is None or not kernels.covers(format):
            return False

        with self.link.as_current_device():
            if (table := self._locate_on_device(gradients)) is None:
                return False
            kernels.encode_gradients(table, self._residual, format.bits)
            self.link.download(kernels.sent[kernels.blocks_offset :][: out.numel()], out.view(-1))
            self.link.follow_download()  # the step waits for the mean anyway
        return True

    def _decode_on_device(self, gradients: Sequence[Tensor | None], agreed: MessageFormat, blocks: Tensor) -> bool:
        """Is the reverse of `_encode_on_device`."""
        kernels = self._device_kernels
        if kernels is None or not kernels.covers(agreed):
            return False

        with self.link.as_current_device():
            if (table := self._locate_on_device(gradients)) is None:
                return False
            self.link.upload(blocks.view(-1), kernels.answer[kernels.blocks_offset :][: blocks.numel()])
            kernels.decode_gradients(table, agreed.bits)
        return True

    def _locate_on_device(self, gradients: Sequence[Tensor | None]) -> Table | None:
        """Returns None if the kernels cannot read a gradient. The allocator often gives each step the same memory."""
        key = [None if each is None else (each.data_ptr(), each.dtype, each.stride()) for each in gradients]
        if key != self._table_key:
            try:
                self._table = Table.upload(describe_parameters(gradients, self._layout, self.link.device), self.link)
            except NotCoveredError:
                self._table = None
            self._table_key = key
        return self._table

    def _write_statistics(self, total: Tensor, shares: Tensor) -> None:
        """Writes the mean of the members that have sent a statistic, who have this share of the group's weight.

        After an overflow in one peer's forward pass, all go back to the previous mean, which heals that peer.
        """
        statistics = self._gradients.statistics
        sizes = [each.numel() for each in statistics]
        if total.isfinite().all():
            self._finite_statistics = total / torch.from_numpy(shares.numpy().repeat(sizes)), (shares > 0).tolist()
        if self._finite_statistics is None or not any(self._finite_statistics[1]):
            return

        mean, are_sent = self._finite_statistics
        pieces = itertools.compress(mean.to(self.link.device, non_blocking=True).split_with_sizes(sizes), are_sent)
        flat = FlatTensors([*itertools.compress(statistics, are_sent)])
        vectors = flat.read(will_write=True)
        torch._foreach_copy_(vectors, [piece.to(each.device) for piece, each in zip(pieces, vectors, strict=True)])
        flat.write(vectors)

    def _flatten(self, gradients: Sequence[Tensor | None]) -> FlatTensors:
        is_on_host = self.link.device != self._gradients.averaged.device
        return FlatTensors([each for each in gradients if each is not None], is_on_host=is_on_host)

    def _usable_kernels(self, gradients: Sequence[Tensor | None]) -> Kernels | None:
        are_readable = all(each is None or (each.is_cpu and is_flat_float(each)) for each in gradients)
        return CACHE.get(may_compile=True) if are_readable and self.link.device.type == "cpu" else None

    def _locate(self, gradients: Sequence[Tensor | None]) -> tuple[bytes, int]:
        """Returns a table for the kernels, and its length. The padding is like a missing gradient."""
        layout, tensors = self._layout, self._layout.tensors
        rows = [
            PIECE.pack(0 if each is None else each.data_ptr(), begin, begin + size, -1, 1)
            for each, begin, size in zip(gradients, tensors.padded.begins, tensors.sizes, strict=False)
        ]
        rows.append(PIECE.pack(0, tensors.padded.size, layout.num_rows * layout.row_size, -1, 1))
        return b"".join(rows), len(rows)
