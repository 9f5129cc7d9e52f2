"""The model of a peer, copied out between two local steps: for a round, and for joining peers."""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from ray_gossip import usage
from ray_gossip.errors import SwarmError
from ray_gossip.gossip.protocols import TrainingState
from ray_gossip.tensor_memory import bytes_of, copy_of, is_finite
from ray_gossip.training.optimizer_state import forget_divergence, memory_of, num_bytes_of, take_memory


@dataclass(frozen=True, kw_only=True)
class StateTransfer:
    """The model of a peer at one moment."""

    local_step: int
    state: Tensor  # [state_size] float32
    # of the model, which no round touches; None: the joining peer has the same, or the donor no memory for a copy
    rest: Mapping[str, Tensor] | None = field(default_factory=dict)
    rest_id: str = ""  # see `digest_of`
    memory: Mapping[str, Tensor] = field(default_factory=dict)  # of the optimizer, see `training.optimizer_state`
    kept: Tensor = field(
        default_factory=lambda: torch.empty(0, device="cpu")
    )  # float32, by averaging: anchors and outer momentum
    layout: str = ""  # of the state
    is_current: bool = True  # False: its trainer stands still, and this is what it was at the last round


def digest_of(rest: Mapping[str, Tensor]) -> str:
    """By which a joining peer sees that it has the same, such as the frozen base of a LoRA, and need not download it.
    The batches that BatchNorm layers have counted are left out: they differ between any two peers."""
    digest = hashlib.blake2b(digest_size=16)
    for name, tensor in sorted(rest.items()):
        if name.rpartition(".")[2] == "num_batches_tracked":
            continue
        digest.update(f"{name} {list(tensor.shape)} {tensor.dtype}".encode())
        digest.update(bytes_of(tensor))
    return digest.hexdigest()


class Damaged(Exception):
    """What came is not what the donor sent."""


class StandsStill(Exception):
    """This donor has an old model only; another may have a current one."""


class Sharing:
    """Between the threads that serve joining peers and the training thread."""

    def __init__(self) -> None:
        self.lock = threading.Lock()  # around the snapshot: a reader must not see half of a new one
        self._asked, self._news = deque[Future[StateTransfer]](), threading.Event()

    def is_asked_for(self, *, within_s: float = 0.0) -> bool:
        """Whether somebody waits for the model, now or before this time is over."""
        return bool(self._asked) or (within_s > 0 and self._news.wait(within_s))

    def answer(self, copy: Callable[[], StateTransfer]) -> None:
        """To all that still wait; without any, nothing is copied. In the training thread, between two local steps."""
        self._news.clear()
        asked = [self._asked.popleft() for _ in range(len(self._asked))]
        if waiting := [each for each in asked if each.set_running_or_notify_cancel()]:
            try:
                state_transfer = copy()
            except BaseException as error:
                for each in waiting:
                    each.set_exception(error)
                raise
            for each in waiting:
                each.set_result(state_transfer)

    def ask(self, *, within_s: float) -> StateTransfer | None:
        """The model after the present local step, however long it takes to copy; None: no step has ended in time."""
        model = Future[StateTransfer]()
        self._asked.append(model)
        self._news.set()
        try:
            return model.result(within_s)
        except (FutureTimeoutError, TimeoutError):
            return None if model.cancel() else model.result()


_SHARE_S = 2.0  # a joining peer waits this long for the end of the donor's local step; else it gets the last snapshot


class Snapshot:
    """The averaged part as it was when a round began.

    Args:
        values: float32 [size], in memory that the network process shares.
        kept: what averaging keeps from round to round, as it belongs to the model now.
        usual_step_s: how long a local step usually takes.
    """

    def __init__(
        self, values: torch.Tensor, *, kept: Callable[[], torch.Tensor], usual_step_s: Callable[[], float]
    ) -> None:
        self.values, self._kept = values, kept
        self._usual_step_s, self._sharing = usual_step_s, Sharing()
        self._state: TrainingState | None = None
        self._local_step = 0

    @property
    def state(self) -> TrainingState:
        """What is copied. Not before `of`."""
        assert self._state is not None
        return self._state

    @property
    def is_finite(self) -> bool:
        """All of its values are."""
        return is_finite(self.values)

    def of(self, state: TrainingState) -> None:
        """From now on, of this one."""
        self._state = state
        self.take(local_step=0)

    def take(self, local_step: int) -> None:
        """Copy the state out, for a round and for joining peers that come while this peer takes no local steps."""
        with self._sharing.lock:
            self.state.read_state(self.values)
            self._local_step = local_step

    def take_over(self, state_transfer: StateTransfer) -> list[str]:
        """Go on from another peer's model; returns the frozen parameters that were others here."""
        frozen = [] if state_transfer.rest is None else self.state.take_rest(state_transfer.rest)
        if self.state.optimizer is not None:
            take_memory(self.state.optimizer, state_transfer.memory)
            forget_divergence(self.state.optimizer)
        self.state.write_state(state_transfer.state)
        self.take(state_transfer.local_step)
        return frozen

    def share(self, local_step: int, *, within_s: float = 0.0) -> None:
        """Give this peer's model to a joining peer that waits for it, or comes within this time. In the training
        thread, between two local steps."""
        if self._sharing.is_asked_for(within_s=within_s):
            self._sharing.answer(lambda: self._copy(local_step))

    def hand_over(self) -> StateTransfer:
        """This peer's model, for a joining peer: as it is after the present local step; when none ends soon, as it was
        at the last snapshot, without what its optimizer remembers by now. In any other thread.

        Raises:
            SwarmError: it is of no use to others, or there is no memory for a copy.
        """
        if (room := _Room(self.values)).num_bytes < 0:  # it would die, and the joining peer ask the next one
            raise SwarmError("its machine has no memory left for a copy of its model")
        state_transfer = self._sharing.ask(within_s=max(_SHARE_S, 2 * self._usual_step_s()))
        if state_transfer is None:
            rest = self._rest(room)
            with self._sharing.lock:
                state = self.values.clone()
                state_transfer = StateTransfer(local_step=self._local_step, state=state, rest=rest, is_current=False)
        if not is_finite(state_transfer.state):
            raise SwarmError("its parameters are not finite")
        return replace(
            state_transfer, rest_id=digest_of(self.state.rest() if state_transfer.rest is None else state_transfer.rest)
        )

    def rest_id(self) -> str:
        """Of what of this peer's model no round touches."""
        return digest_of(self.state.rest())

    def _copy(self, local_step: int) -> StateTransfer:
        room, kept, optimizer = _Room(self.values), self._kept(), self.state.optimizer
        fresh = torch.empty_like(self.values)
        self.state.read_state(fresh)
        return StateTransfer(
            local_step=local_step,
            state=fresh,
            rest=self._rest(room),
            kept=kept.clone() if room.has(kept.nbytes) else torch.empty(0, device="cpu"),
            memory=memory_of(optimizer) if optimizer is not None and room.has(num_bytes_of(optimizer)) else {},
        )

    def _rest(self, room: _Room) -> dict[str, torch.Tensor] | None:
        """A copy, where there is room for that. Most joining peers have the same, as the frozen base of a LoRA."""
        rest = self.state.rest()
        has_room = room.has(sum(tensor.numel() * tensor.element_size() for tensor in rest.values()))
        return {name: copy_of(tensor) for name, tensor in rest.items()} if has_room else None


class _Room:
    """In this machine's memory, for what a joining peer gets beside the state. All is there twice: as a copy, and on
    its way to the network process. As much as the state takes is left free."""

    def __init__(self, state: torch.Tensor) -> None:
        self.num_bytes = (usage.memory()[0] - state.nbytes) // 2 - state.nbytes

    def has(self, num_bytes: int) -> bool:
        """Whether there is room for so much more; then it is taken."""
        has_room = num_bytes <= self.num_bytes
        self.num_bytes -= num_bytes if has_room else 0
        return has_room
