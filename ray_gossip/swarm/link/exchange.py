"""Decides where the arithmetic of rounds runs: on the model's device if that has room, and otherwise on the CPU."""

from __future__ import annotations

import os
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable

import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.errors import error_message_as_one_line
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.host_link import DeviceLink, HostLink, HostLinkError, MemoryCheck, OutOfMemoryError
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.kernel_check import load_kernels
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_memory import message_room_bytes
from ray_gossip.swarm.link.shared_memory import SharedBuffers

_RECHECK_ROUNDS = 16  # until a device that had no room for rounds is checked again; later pauses about double
_ON_CPU = "its rounds compute on the CPU and pause the local steps, because "


class Exchange(ABC):
    """Connects a codec of weights or of gradients with the memory that the network process shares."""

    _state: TrainingState

    def __init__(self, gossip: GossipConfig, memory: SharedBuffers, notifier: Notifier) -> None:
        self._gossip = gossip
        self._memory = self._link_memory = memory  # a `DeviceLink` gets a mapping of its own
        self._notifier = notifier
        self._link = HostLink()
        self._ranks = RankGroup()  # that share the arithmetic
        self.memory_check = MemoryCheck()
        self._device: torch.device | None = None  # of the model at the latest choice
        self._num_rounds = 0
        self._recheck_at: int | None = None  # the round in which to try the device again, if it was refused

    @abstractmethod
    def _require_memory(self, device: torch.device, *, extra_bytes: int = 0) -> None:
        """Raises HostLinkError unless the device has room for rounds, and for `extra_bytes` at all times."""

    @abstractmethod
    def _move_codec(self) -> None:
        """Makes the codec use the current link."""

    def _move_to_device(self) -> str:
        """Runs `_try_device` in all ranks that compute."""
        return self._try_device()

    @property
    def _may_fall_back(self) -> bool:
        return True

    def _compute(self, work: Callable[[], object], *, begins_round: bool = False, may_move: bool = True) -> bool:
        """Runs arithmetic on the model. Returns False if the device has failed, after which all runs on the CPU.

        Args:
            may_move: it first chooses the device, if that is due. That needs local steps, which show how much memory
                training takes.
        """
        try:
            if may_move:
                self._num_rounds += begins_round
                self._choose_device_if_due()
            work()
        except RuntimeError as error:  # out of memory, an error of a library such as cuSOLVER, or a missing kernel
            if not self._may_fall_back or not isinstance(self._link, DeviceLink):
                raise
            self._fall_back(self._link, error)
            return False
        return True

    def _choose_device_if_due(self) -> None:
        if self._state.device == self._device and self._num_rounds != self._recheck_at:
            return

        self._device = self._state.device
        why = self._move_to_device()
        if bool(why) != (self._recheck_at is not None):
            self._notifier.say("round_device", _ON_CPU + why if why else f"its rounds now compute on {self._device}")
        self._recheck_at = 2 * self._num_rounds + _RECHECK_ROUNDS if why else None

    def _try_device(self) -> str:
        """Moves the arithmetic to the state's device. Returns why it runs on the CPU instead, if it does."""
        device = self._state.device
        if device != self._link.device:
            try:
                self._use_link(HostLink() if device.type == "cpu" else self._open_link(device))
            except HostLinkError as error:
                self._use_link(HostLink())
                return str(error)
        return ""

    def _load_kernels(self, layout: BlockLayout) -> DeviceKernels | None:
        """Returns the kernels of a GPU, if it can run them. Call it before the codec takes its memory there."""
        device = self._link.device
        if device.type != "cuda":
            return None

        num_bytes = min(layout.max_message_bytes(32), message_room_bytes(self._gossip, 4 * layout.size))
        try:
            self._require_memory(device, extra_bytes=2 * num_bytes)
            return load_kernels(layout, self._link, num_bytes, has_gradients=self._gossip.averages_gradients)
        except HostLinkError as error:
            text = f"its rounds use torch instead of the faster Triton kernels: {error}"
            self._notifier.say_once("no_kernels", text, about=device)
            return None

    def _fall_back(self, link: DeviceLink, error: RuntimeError) -> None:
        traceback.clear_frames(error.__traceback__)  # they hold the round's tensors
        link.wait_for_queued_work()  # or a late copy could overwrite the next message. It raises if CUDA is broken
        self._use_link(HostLink())
        self._recheck_at = None

        why = "ran out of memory in a round"
        if not isinstance(error, OutOfMemoryError):
            why = f"has failed in a round: {error_message_as_one_line(error)}"
        self._notifier.say("round_device", f"{_ON_CPU}{self._device} {why}")

    def _open_link(self, device: torch.device) -> DeviceLink:
        self._require_memory(device)
        shared = self._memory
        self._link_memory = own = SharedBuffers(
            shared.size, shared.num_tensors, num_flags=shared.num_flags, file=os.dup(shared.file)
        )
        return DeviceLink(device, own.whole, trial=own.trial.chunk(self._ranks.size)[self._ranks.rank])

    def _use_link(self, link: HostLink) -> None:
        self._link.follow_download()  # before the codec frees the message
        self._link = link
        if not isinstance(link, DeviceLink):  # the other mapping may be pinned in part
            self._link_memory = self._memory
        self._move_codec()
