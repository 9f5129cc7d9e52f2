"""Encodes and applies a round of weights on a GPU, in three to five kernels and one copy in each direction.

    training stream   encode    the next step ...    apply
    side stream             download          upload

The sent message stays on the device until the answer is applied.
"""

from __future__ import annotations

import weakref

from torch import Tensor

from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.flat_tensors import FlatTensors
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.tensor_table import NotCoveredError, Piece, Table, describe_second_moment, describe_state
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_MAX_MOMENT_TABLES = 128  # the ranges of second moments take turns, and a fused optimizer's tables stay the same


class DeviceRounds:
    """Does what `Codec` does with stripes, for a peer that is not sharded. No method waits for the device."""

    def __init__(self, kernels: DeviceKernels) -> None:
        self._kernels = kernels
        self._layout = kernels.layout
        self._link = kernels.link
        self._sent_format: MessageFormat | None = None  # of the round in flight, if its message is on the device
        self._table: Table | None = None
        self._table_key: object = None
        self._moment_tables: dict[tuple[Piece, ...], Table] = {}

    def forget_message(self) -> None:
        """Call it before each round, because torch may encode that."""
        self._sent_format = None

    def encode(self, state: LoopState, reference: Tensor | None, format: MessageFormat, out: Tensor) -> bool:
        """Writes a message to `out`. Returns False, and writes nothing, if the kernels do not cover it."""
        kernels = self._kernels
        if not kernels.covers(format):
            return False

        with self._link.as_current_device():
            with state.stored_tensors() as flat:
                if (table := self._locate_state(flat)) is None:
                    return False
                kernels.encode(table, reference, format)
                if span := range(*format.second_moments):
                    self._read_second_moments(state, span, format)
            num_bytes = self._layout.message_bytes(format)
            self._link.download(kernels.sent[:num_bytes], out[:num_bytes])
        self._sent_format = format
        return True

    def apply(
        self, state: LoopState, reference: Tensor | None, agreed: MessageFormat, answer: Tensor, *, alpha: float
    ) -> bool:
        """Applies `answer`. Returns False, and changes nothing, if the kernels do not cover it."""
        kernels, own = self._kernels, self._sent_format
        if own is None or not kernels.covers(agreed):
            return False

        with self._link.as_current_device(), state.stored_tensors(write=True) as flat:
            if (table := self._locate_state(flat)) is None:
                return False
            num_bytes = self._layout.message_bytes(agreed)
            self._link.upload(answer[:num_bytes], kernels.answer[:num_bytes])
            kernels.apply(table, reference, own, agreed, alpha)
            if span := range(*agreed.second_moments):
                assert agreed.second_moments == own.second_moments
                self._update_second_moments(state, span, own, agreed)
        return True

    def _read_second_moments(self, state: LoopState, span: range, format: MessageFormat) -> None:
        if (table := self._locate_second_moments(state, span, write=False)) is not None:
            self._kernels.read_second_moments(table, format)
        else:
            state.read_second_moments(span, self._layout.split_message(self._kernels.sent, format).second_moments)

    def _update_second_moments(self, state: LoopState, span: range, own: MessageFormat, agreed: MessageFormat) -> None:
        if (table := self._locate_second_moments(state, span, write=True)) is not None:
            self._kernels.update_second_moments(table, own, agreed)
        else:
            mean = self._layout.split_message(self._kernels.answer, agreed).second_moments
            sent = self._layout.split_message(self._kernels.sent, own).second_moments
            state.update_second_moments(span, mean, sent)

    def _locate_state(self, flat: FlatTensors) -> Table | None:
        """Returns None if the kernels cannot read a tensor. It keeps no tensor alive, since the model may move."""
        key = weakref.ref(flat), flat.allocate_remainders()
        if key != self._table_key:
            try:
                self._table = Table.upload(describe_state(flat, self._layout, self._link.device), self._link)
            except NotCoveredError:
                self._table = None
            self._table_key = key
        return self._table

    def _locate_second_moments(self, state: LoopState, span: range, *, write: bool) -> Table | None:
        moments = state.stored_second_moments(span, write=write)
        try:
            pieces = tuple(describe_second_moment(*each, self._link.device) for each in moments)
        except NotCoveredError:
            return None

        if pieces not in self._moment_tables:
            if len(self._moment_tables) >= _MAX_MOMENT_TABLES:
                self._moment_tables.clear()
            self._moment_tables[pieces] = Table.upload(pieces, self._link)
        return self._moment_tables[pieces]
