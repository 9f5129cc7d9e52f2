"""Passes a peer's gradients to its network process and back."""

from __future__ import annotations

import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.gradients import GradientKind
from ray_gossip.state.tensors.device import profiled
from ray_gossip.state.training_state import StateShape, TrainingState
from ray_gossip.swarm.codec.gradient_codec import GradientCodec
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_memory import codec_memory_bytes, workspace_bytes
from ray_gossip.swarm.link.exchange import Exchange
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_MAX_FIRST_ROUNDS = 16  # a loop may update its parameters without an optimizer


class GradientExchange(Exchange):
    """Only rank 0 has one. Until an optimizer has allocated its state, rounds compute on the CPU."""

    def __init__(
        self, gossip: GossipConfig, state: TrainingState, shape: StateShape, memory: SharedBuffers, notifier: Notifier
    ) -> None:
        super().__init__(gossip, memory, notifier)
        self._state = state
        self.layout = BlockLayout.from_shape(shape)
        self.codec = GradientCodec(state.gradients, self.layout)
        self._num_first_rounds = 0

    @profiled("encode")
    def encode(self, format: MessageFormat) -> None:
        """Writes the message to shared memory, and waits until the device has done that."""
        may_move = bool(self._state.optimizer_steps.optimizers) or self._num_first_rounds == _MAX_FIRST_ROUNDS
        self._num_first_rounds += not may_move

        def encode() -> None:
            self.codec.encode(format, self._link_memory.message)

        if not self._compute(encode, begins_round=True, may_move=may_move):
            encode()
        self._link.mark_queued_work()()

    @profiled("apply")
    def decode(self, agreed: MessageFormat) -> list[GradientKind]:
        """Returns what each gradient is now."""
        if not self._compute(lambda: self.codec.decode(agreed, self._link_memory.answer), may_move=False):
            self.codec.decode(agreed, self._memory.answer)
        return self._state.gradients.kinds_in(self.layout.message(self._memory.answer, agreed).others)

    def _require_memory(self, device: torch.device, *, extra_bytes: int = 0) -> None:
        num_bytes = 4 * self.layout.num_parameters
        self.memory_check.require(
            device,
            lasting_bytes=extra_bytes + codec_memory_bytes(self._gossip, num_bytes, num_peers=1),
            passing_bytes=self._state.copy_memory_bytes()[1] + workspace_bytes(num_bytes),
        )

    def _move_codec(self) -> None:
        self.codec.move_to(self._link, self._load_kernels(self.layout))
