"""A codec that runs the usual rounds with kernels: those of `kernels.py`, or on a GPU those of `triton_kernels.py`."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.device import CPU
from ray_gossip.state.tensors.flat_tensors import is_flat_float
from ray_gossip.state.tensors.shard import Concatenation
from ray_gossip.state.training_state import MIN_SECOND_MOMENT, TrainingState
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.device_rounds import DeviceRounds
from ray_gossip.swarm.codec.kernel_cache import CACHE, Kernels
from ray_gossip.swarm.codec.kernels import PIECE
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_Table = tuple[bytes, int]  # rows of `PIECE`, and their number


class _Tables(NamedTuple):
    parameters: _Table  # with the padding
    statistics: _Table


class FusedCodec(Codec):
    """Uses kernels where it can. It falls back to `Codec` for other rounds, and while the CPU's are compiled.

    They cover stripes without masks or outer momentum, in a peer that is not sharded. The CPU's also need a reference.
    Unlike torch, they do not advance autograd's version counters. The optimizer's step before a round does.

    Attributes:
        device_rounds: the kernels of the link's GPU, if it has any. The exchange sets them.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        super().__init__(gossip, layout)
        num_padded = layout.num_rows * layout.row_size - layout.tensors.padded.size
        self._padding = torch.zeros(num_padded, dtype=torch.float32, device=CPU)
        self._tables: _Tables | None = None
        self._tables_key: object = None
        self.device_rounds: DeviceRounds | None = None
        CACHE.get(may_compile=True)  # also for a model on a GPU, whose network process computes the mean

    def encode(self, state: TrainingState, out: Tensor) -> None:
        self._link.follow_download()  # of a round that was abandoned
        if not (self._encode_on_device(state, out) or self._encode_fused(state, out)):
            super().encode(state, out)

    def end_round(self, result: RoundResult, state: TrainingState, answer: Tensor | None) -> None:
        super().end_round(result, state, answer)
        self._link.follow_download()  # a round may fail before its message has arrived, and a snapshot may follow

    def _apply(self, state: TrainingState, answer: Tensor, reference: Reference | None, result: RoundResult) -> None:
        if self._apply_on_device(state, answer, reference, result):
            return
        values = None if reference is None else reference.values
        if values is None or not self._apply_fused(state, answer, values, result):
            super()._apply(state, answer, reference, result)

    # ---- on a GPU -------------------------------------------------------------------------------------------------

    def _encode_on_device(self, state: TrainingState, out: Tensor) -> bool:
        """Returns False, and writes nothing, if the kernels do not cover this round."""
        rounds, reference = self.device_rounds, self.planner.reference
        if rounds is None:
            return False
        rounds.forget_message()
        if not isinstance(state, LoopState) or self._outer or self.rows.has_masks:
            return False

        if not rounds.encode(state, None if reference is None else reference.values, self.planner.plan.format, out):
            return False
        self._sent = out
        return True

    def _apply_on_device(
        self, state: TrainingState, answer: Tensor, reference: Reference | None, result: RoundResult
    ) -> bool:
        """Returns False, and changes no value, if the kernels do not cover this round."""
        assert result.plan is not None
        if self.device_rounds is None or not isinstance(state, LoopState):
            return False

        if reference is not None and reference.values is None:
            reference.values = self.rows.new_blocks()
        values = None if reference is None else reference.values
        return self.device_rounds.apply(state, values, result.plan.format, answer, alpha=result.alpha(self._gossip))

    # ---- on the CPU -----------------------------------------------------------------------------------------------

    def _usable_kernels(self, state: TrainingState, format: MessageFormat) -> Kernels | None:
        kernels = CACHE.get(may_compile=True)
        is_covered = self._device == CPU and not self._outer and not state.is_sharded and state.device == CPU
        return kernels if is_covered and not format.is_low_rank else None

    def _encode_fused(self, state: TrainingState, out: Tensor) -> bool:
        """Returns False, and writes nothing, if the kernels do not cover this round."""
        format = self.planner.plan.format
        reference = None if self.planner.reference is None else self.planner.reference.values
        if (kernels := self._usable_kernels(state, format)) is None or reference is None or self.rows.has_masks:
            return False

        message = self.layout.message(out, format)
        fragment, summary = self.layout.pack_fragment(message, format), message.summary.data_ptr()
        sample = self.rows.sketch.pack(self.rows.sketch.stride if format.is_sampled else 0)
        with state.flat_views() as views:
            if (tables := self._locate(views)) is None:
                return False
            kernels.encode(*tables.parameters, reference.data_ptr(), fragment, summary, sample)
            if self.layout.size > self.layout.num_parameters:
                kernels.read_statistics(*tables.statistics, message.others.data_ptr(), summary)
            if span := range(*format.second_moments):
                if (moments := state.second_moment_views(span)) is None:
                    state.read_second_moments(span, message.second_moments)
                else:
                    ctypes.memset(address := message.second_moments.data_ptr(), 0, 2 * len(span))
                    kernels.read_second_moments(*_locate_moments(moments), address, MIN_SECOND_MOMENT)
        self._sent = out
        return True

    def _apply_fused(self, state: TrainingState, answer: Tensor, reference: Tensor, result: RoundResult) -> bool:
        """Returns False, and changes nothing, if the kernels do not cover this round."""
        assert self._sent is not None
        assert result.plan is not None
        layout, own, agreed = self.layout, self.planner.plan.format, result.plan.format
        if (kernels := self._usable_kernels(state, agreed)) is None or agreed.kind == "exact":
            return False

        alpha = result.alpha(self._gossip)
        sent, received = layout.message(self._sent, own), layout.message(answer, agreed)
        fragments = layout.pack_fragment(sent, own), layout.pack_fragment(received, agreed)
        with state.flat_views(write=True) as views:
            if (tables := self._locate(views)) is None:
                return False
            kernels.apply(*tables.parameters, reference.data_ptr(), *fragments, alpha)
            if layout.size > layout.num_parameters:
                kernels.update_statistics(*tables.statistics, sent.others.data_ptr(), received.others.data_ptr(), alpha)
            if span := range(*agreed.second_moments):
                assert agreed.second_moments == own.second_moments
                if (moments := state.second_moment_views(span)) is None:
                    state.update_second_moments(span, received.second_moments, sent.second_moments)
                else:
                    addresses = sent.second_moments.data_ptr(), received.second_moments.data_ptr()
                    kernels.update_second_moments(*_locate_moments(moments), *addresses)
        return True

    def _locate(self, views: Sequence[Tensor]) -> _Tables | None:
        """Returns the tensors' addresses for the kernels. It keeps no views: those of a bfloat16 model are copies."""
        key = [*map(Tensor.data_ptr, views)]
        if key != self._tables_key:
            is_readable = all(each.is_cpu and is_flat_float(each) for each in views)
            self._tables = self._build_tables(views) if is_readable else None
            self._tables_key = key
        return self._tables

    def _build_tables(self, views: Sequence[Tensor]) -> _Tables:
        num_parameters, positions = self.layout.num_parameters, Concatenation(each.numel() for each in views)
        tensors, end = self.rows.tensors, self.rows.tensors.padded.size
        assert (positions.begins[: len(tensors.sizes) + 1], positions.size) == (tensors.packed.begins, self.layout.size)
        parameters = [
            PIECE.pack(views[index].data_ptr(), begin, begin + tensors.sizes[index], index, 1)
            for index, begin in enumerate(tensors.padded.begins[:-1])
        ]
        padding = PIECE.pack(self._padding.data_ptr(), end, end + len(self._padding), -1, 1)
        statistics = [
            PIECE.pack(views[index].data_ptr() + 4 * own.start, place.start, place.stop, -1, 1)
            for index, own, place in positions.overlaps(num_parameters, positions.size)
        ]
        return _Tables(_join([*parameters, padding]), _join(statistics))


def _locate_moments(moments: Sequence[tuple[Tensor, float, int]]) -> _Table:
    return _join([PIECE.pack(view.data_ptr(), begin, begin + view.numel(), -1, bias) for view, bias, begin in moments])


def _join(rows: Sequence[bytes]) -> _Table:
    return b"".join(rows), len(rows)
