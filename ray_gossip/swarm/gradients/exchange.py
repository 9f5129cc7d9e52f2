"""Passes a peer's gradients to its network process and back, and decides where that arithmetic runs."""

from __future__ import annotations

import os

import torch

from ray_gossip.config import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.gradients import GradientKind
from ray_gossip.state.tensors.device import CPU
from ray_gossip.state.tensors.host_link import DeviceLink, HostLink, HostLinkError, MemoryCheck
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.gradient_codec import GradientCodec
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_memory import codec_memory_bytes, workspace_bytes
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.protocol.messages import RoundPlan

_RECHECK_ROUNDS = 16  # until a device that had no room is checked again; later pauses about double
_STATE_COPIES = 2  # of the parameters, that an optimizer may allocate at its first step, as Adam does


class GradientExchange:
    """Computes on the model's device if that has room for the residual, and otherwise on the CPU."""

    def __init__(self, gossip: GossipConfig, network: NetworkClient, state: TrainingState) -> None:
        self._gossip = gossip
        self._network = network
        self._state = state
        self.layout = BlockLayout.from_shape(network.shape)
        self._codec = GradientCodec(state.gradients, self.layout)
        self._memory = network.memory
        self._memory_check = MemoryCheck()
        self._notifier = Notifier(network.notices.append)
        self._device = CPU
        self._num_rounds = 0
        self._recheck_at: int | None = None

    def encode(self, plan: RoundPlan) -> None:
        """Writes the message to shared memory, and waits until the device has done that."""
        self._num_rounds += 1
        if self._state.device != self._device or self._num_rounds == self._recheck_at:
            self._move_to(self._state.device)
        self._codec.encode(plan, self._memory.message)
        self._codec.link.mark_queued_work()()

    def decode(self, agreed: RoundPlan) -> list[GradientKind]:
        return self._codec.decode(agreed, self._memory.answer)

    def _move_to(self, device: torch.device) -> None:
        self._device, was_refused = device, self._recheck_at is not None
        try:
            link = HostLink() if device.type == "cpu" else self._open_link(device)
        except HostLinkError as error:
            link, self._recheck_at = HostLink(), 2 * self._num_rounds + _RECHECK_ROUNDS
            self._notifier.say_once("round_device", f"its rounds compute on the CPU, because {error}")
        else:
            self._recheck_at = None
            if was_refused:
                self._notifier.say("round_device", f"its rounds now compute on {device}")
        self._codec.move_to(link)

    def _open_link(self, device: torch.device) -> DeviceLink:
        num_bytes = 4 * self.layout.num_parameters
        lasting_bytes = codec_memory_bytes(self._gossip, num_bytes, num_peers=1)
        if self._num_rounds == 1:  # no step has shown yet how much memory training needs
            lasting_bytes += _STATE_COPIES * num_bytes
        passing_bytes = self._state.copy_memory_bytes()[1] + workspace_bytes(num_bytes)
        self._memory_check.require(device, lasting_bytes=lasting_bytes, passing_bytes=passing_bytes)

        self._memory = SharedBuffers.from_shape(self._network.shape, file=os.dup(self._network.memory.file))
        return DeviceLink(device, self._memory.whole, trial=self._memory.trial)
