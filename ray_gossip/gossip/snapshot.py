"""Copies of a peer's model, taken between two local steps for rounds and for joining peers."""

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
from ray_gossip.tensor_memory import bytes_of, cpu_copy, is_finite
from ray_gossip.training.optimizer_state import (
    export_optimizer_state,
    import_optimizer_state,
    optimizer_state_bytes,
    reset_if_not_finite,
)


@dataclass(frozen=True, kw_only=True)
class StateTransfer:
    """A copy of a peer's model, as a joining peer receives it."""

    local_step: int
    state: Tensor  # [state_size] float32
    # The tensors that are not averaged. None if the receiver has the same, or the donor has no memory to copy them.
    rest: Mapping[str, Tensor] | None = field(default_factory=dict)
    rest_id: str = ""  # see `digest_of`
    memory: Mapping[str, Tensor] = field(default_factory=dict)  # the optimizer's state; see `training.optimizer_state`
    # float32: reference parameters and outer momentum
    kept: Tensor = field(default_factory=lambda: torch.empty(0, device="cpu"))
    layout: str = ""  # of the state
    is_current: bool = True  # False if the donor's trainer has stalled and this is its last snapshot


def digest_of(rest: Mapping[str, Tensor]) -> str:
    """Returns a digest of the non-averaged tensors, such as the frozen base of a LoRA.

    A joining peer with the same digest skips their download. BatchNorm's batch counters are left out, because they
    differ between any two peers.
    """
    digest = hashlib.blake2b(digest_size=16)
    for name, tensor in sorted(rest.items()):
        if name.rpartition(".")[2] == "num_batches_tracked":
            continue
        digest.update(f"{name} {list(tensor.shape)} {tensor.dtype}".encode())
        digest.update(bytes_of(tensor))
    return digest.hexdigest()


class BadTransfer(Exception):
    """A downloaded model is corrupt or unusable."""


class StaleModel(Exception):
    """The donor has only an old model. Another peer may have a current one."""


class Sharing:
    """Passes requests for the model from serving threads to the training thread."""

    def __init__(self) -> None:
        self.lock = threading.Lock()  # guards the snapshot, so that no reader sees a half-written one
        self._requests, self._wakeup = deque[Future[StateTransfer]](), threading.Event()

    def is_asked_for(self, *, within_s: float = 0.0) -> bool:
        """Returns whether a request is pending, or arrives within `within_s`."""
        return bool(self._requests) or (within_s > 0 and self._wakeup.wait(within_s))

    def answer(self, copy: Callable[[], StateTransfer]) -> None:
        """Answers all pending requests with one copy. Call it in the training thread, between two local steps."""
        self._wakeup.clear()
        asked = [self._requests.popleft() for _ in range(len(self._requests))]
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
        """Returns the model after the current local step, or None if no step ends in time. Copying may take longer."""
        model = Future[StateTransfer]()
        self._requests.append(model)
        self._wakeup.set()
        try:
            return model.result(within_s)
        except (FutureTimeoutError, TimeoutError):
            return None if model.cancel() else model.result()


_SHARE_S = 2.0  # a joining peer waits this long for the donor's current step, and then gets the last snapshot


class Snapshot:
    """A copy of the averaged part of the model, taken when a round begins.

    Args:
        values: float32 [size], in the memory that is shared with the network process.
        kept: returns the averaging state that belongs to the current model.
        usual_step_s: returns the usual duration of a local step.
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
        """The live state that is copied. Available after `attach`."""
        assert self._state is not None
        return self._state

    @property
    def is_finite(self) -> bool:
        """Whether all values are finite."""
        return is_finite(self.values)

    def attach(self, state: TrainingState) -> None:
        """Sets the live state and takes a first snapshot."""
        self._state = state
        self.take(local_step=0)

    def take(self, local_step: int) -> None:
        """Copies the live state into the snapshot, which serves rounds, and joining peers while training is paused."""
        with self._sharing.lock:
            self.state.read_state(self.values)
            self._local_step = local_step

    def take_over(self, state_transfer: StateTransfer) -> list[str]:
        """Loads another peer's model. Returns the names of frozen parameters that differed."""
        frozen = [] if state_transfer.rest is None else self.state.take_rest(state_transfer.rest)
        if self.state.optimizer is not None:
            import_optimizer_state(self.state.optimizer, state_transfer.memory)
            reset_if_not_finite(self.state.optimizer)
        self.state.write_state(state_transfer.state)
        self.take(state_transfer.local_step)
        return frozen

    def share(self, local_step: int, *, within_s: float = 0.0) -> None:
        """Copies the model for joining peers that are waiting or ask within `within_s`.

        Call it in the training thread, between two local steps.
        """
        if self._sharing.is_asked_for(within_s=within_s):
            self._sharing.answer(lambda: self._copy(local_step))

    def copy_for_transfer(self) -> StateTransfer:
        """Returns a copy of the model for a joining peer. Call it outside the training thread.

        The copy is taken after the current local step. If none ends soon, it is the last snapshot, without the
        optimizer's state.

        Raises:
            SwarmError: the parameters are not finite, or there is no memory for a copy.
        """
        if (
            budget := _MemoryBudget(self.values)
        ).num_bytes < 0:  # running out of memory would kill one donor after another
            raise SwarmError("its machine has no memory left for a copy of its model")
        state_transfer = self._sharing.ask(within_s=max(_SHARE_S, 2 * self._usual_step_s()))
        if state_transfer is None:
            rest = self._rest(budget)
            with self._sharing.lock:
                state = self.values.clone()
                state_transfer = StateTransfer(local_step=self._local_step, state=state, rest=rest, is_current=False)
        if not is_finite(state_transfer.state):
            raise SwarmError("its parameters are not finite")
        return replace(
            state_transfer, rest_id=digest_of(self.state.rest() if state_transfer.rest is None else state_transfer.rest)
        )

    def rest_id(self) -> str:
        """Returns the digest of this peer's non-averaged tensors."""
        return digest_of(self.state.rest())

    def _copy(self, local_step: int) -> StateTransfer:
        budget, kept, optimizer = _MemoryBudget(self.values), self._kept(), self.state.optimizer
        fresh = torch.empty_like(self.values)
        self.state.read_state(fresh)
        return StateTransfer(
            local_step=local_step,
            state=fresh,
            rest=self._rest(budget),
            kept=kept.clone() if budget.reserve(kept.nbytes) else torch.empty(0, device="cpu"),
            memory=export_optimizer_state(optimizer)
            if optimizer is not None and budget.reserve(optimizer_state_bytes(optimizer))
            else {},
        )

    def _rest(self, budget: _MemoryBudget) -> dict[str, torch.Tensor] | None:
        """Returns a copy of the non-averaged tensors, or None if memory is short. Most joining peers have them."""
        rest = self.state.rest()
        has_room = budget.reserve(sum(tensor.numel() * tensor.element_size() for tensor in rest.values()))
        return {name: cpu_copy(tensor) for name, tensor in rest.items()} if has_room else None


class _MemoryBudget:
    """The memory available for the optional parts of a state transfer.

    Each part exists twice, as a copy and in transit to the network process. The size of the state stays free.
    """

    def __init__(self, state: torch.Tensor) -> None:
        self.num_bytes = (usage.memory()[0] - state.nbytes) // 2 - state.nbytes

    def reserve(self, num_bytes: int) -> bool:
        """Reserves `num_bytes` if they are available, and returns whether they were."""
        has_room = num_bytes <= self.num_bytes
        self.num_bytes -= num_bytes if has_room else 0
        return has_room
