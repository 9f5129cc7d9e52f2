"""Copies of a peer's model, taken between two local steps for joining peers and the final average."""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import replace

import torch
from torch import Tensor

from ray_gossip.errors import ResourceError, SwarmError, to_masked_printable_line
from ray_gossip.mixing.worth import Worth
from ray_gossip.state.optimizers.optimizer_state import (
    NotTransferable,
    export_optimizer_state,
    export_untransferable_marker,
    import_optimizer_state,
    optimizer_state_bytes,
)
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.tensor_memory import (
    concatenate_on_cpu,
    cpu_copy,
    is_finite,
    is_plain,
    iter_tensor_bytes,
    split_sparse_tensors,
)
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.link.ipc import ModelRequest, StateTransfer
from ray_gossip.swarm.protocol.members import BUILT_GENERATION
from ray_gossip.swarm.protocol.messages import ModelOrigin
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from ray_gossip.system import usage

SharedReference = tuple[ModelOrigin, BasisSource]

_WHOLE_MODEL = ModelRequest()
_MAX_NAMES = 5  # tensors in a warning
_STEP_WAIT_S = 2.0  # a joining peer waits this long for the donor's current step, and then gets the last snapshot


def unaveraged_tensors_digest(unaveraged: Mapping[str, Tensor]) -> str:
    """Returns a digest of the non-averaged tensors, such as the frozen base of a LoRA.

    A joining peer with the same digest skips their download. BatchNorm's batch counters are left out, because they
    differ between any two peers.
    """
    digest = hashlib.blake2b(digest_size=16)
    for name, tensor in sorted(unaveraged.items()):
        if name.rpartition(".")[2] == "num_batches_tracked":
            continue
        digest.update(f"{name} {list(tensor.shape)} {tensor.dtype}".encode())
        for piece in iter_tensor_bytes(tensor):
            digest.update(piece)
    return digest.hexdigest()


class Snapshot:
    """A copy of the averaged part of the model, which is valid until a round begins.

    Args:
        values: float32 [size], in the memory that is shared with the network process.
        averaging_state: returns the pieces of each vector of the averaging state.
        usual_step_s: returns the usual duration of a local step.
        worth: returns the worth of the model at a local step, in any thread.
        share_reference: gets a request for a reference, the local step and a copy of the state. If this peer has one
            to give, it writes that over the parameters of the copy, and returns its origin and its basis.
    """

    live_state: TrainingState  # the state that is copied; `attach` sets it

    def __init__(
        self,
        values: torch.Tensor,
        *,
        averaging_state: Callable[[], dict[str, list[Tensor]]],
        usual_step_s: Callable[[], float],
        worth: Callable[[int], Worth] = lambda local_step: Worth(),
        share_reference: Callable[[ModelRequest, int, Tensor], SharedReference | None] = lambda *_: None,
    ) -> None:
        self.values = values
        self.generation = BUILT_GENERATION  # of the weights; set it after the snapshot holds them
        self._get_averaging_state = averaging_state
        self._usual_step_s = usual_step_s
        self._worth = worth
        self._share_reference = share_reference
        self._lock = threading.Lock()  # guards the snapshot, so that no reader sees a half-written one
        self._requests = deque[tuple[ModelRequest, Future[StateTransfer]]]()  # from other threads
        self._wakeup = threading.Event()
        self._local_step = 0
        self._is_valid = False
        self._live_step = 0  # the latest local step

    def attach(self, state: TrainingState) -> None:
        """Sets the live state and takes a first snapshot."""
        self.live_state = state
        self.capture(local_step=0)

    def capture(self, local_step: int) -> None:
        """Copies the live state into the snapshot, which serves joining peers while training is paused."""
        with self._lock:
            self.live_state.read_state(self.values)
            self._local_step = self._live_step = local_step
            self._is_valid = True

    def invalidate(self) -> None:
        """Records that a round uses the memory of the snapshot in another way."""
        with self._lock:
            self._is_valid = False

    def record_step(self, local_step: int) -> None:
        """Records a local step after which the model is not served."""
        self._live_step = local_step

    def load_transferred_model(self, state_transfer: StateTransfer) -> list[str]:
        """Loads another peer's model. Returns warnings about what was overwritten, or did not arrive."""
        unaveraged = state_transfer.unaveraged_tensors
        warnings = [] if unaveraged is None else self._load_unaveraged_tensors(unaveraged)
        try:
            self._import_optimizer_state(state_transfer.optimizer_state)
        except Exception as error:  # the model is worth having without the optimizer's state
            if state_transfer.local_step > 0:  # before the first step there is none to miss
                warnings.append(
                    f"this peer got the swarm's model, but no optimizer state: {describe_transfer_error(error)}"
                )
        self.live_state.write_state(state_transfer.state)
        self.capture(state_transfer.local_step)
        self.generation = state_transfer.generation
        return warnings

    def serve_model_requests(self, local_step: int, *, within_s: float = 0.0) -> None:
        """Copies the model for joining peers that are waiting or ask within `within_s`.

        Call it in the training thread, between two local steps. If the copy fails, only the request gets the error: no
        other peer may end this peer's training.
        """
        self._live_step = local_step
        if within_s > 0 and self._wakeup.wait(within_s):
            self._wakeup.clear()
        while self._requests:
            wanted, request = self._requests.popleft()
            if request.set_running_or_notify_cancel():
                try:
                    state_transfer = self._copy_live_state(local_step, wanted)
                except BaseException as error:
                    request.set_exception(error)
                    if not isinstance(error, Exception):  # Ctrl-C
                        raise
                else:
                    request.set_result(state_transfer)

    def copy_for_transfer(self, wanted: ModelRequest = _WHOLE_MODEL) -> StateTransfer:
        """Returns a copy of the model for a joining peer. Call it outside the training thread.

        The copy is taken after the current local step. If none ends soon, it is the last snapshot, or else the paused
        model, without the optimizer's state.

        Raises:
            SwarmError: the parameters are not finite, or there is no memory for a copy.
        """
        budget = MemoryBudget(self.values)
        if budget.num_bytes < 0:  # running out of memory would kill one donor after another
            raise SwarmError("its machine has no memory left for a copy of its model")
        state_transfer = self._request_live_state(wanted, within_s=max(_STEP_WAIT_S, 2 * self._usual_step_s()))
        if not wanted.is_whole:
            if state_transfer is None:
                raise SwarmError("it has not finished a local step in time")
            return state_transfer

        if state_transfer is None:
            unaveraged = self._copy_unaveraged_tensors(budget)
            marker = export_untransferable_marker("the donor did not finish a local step in time")
            generation = self.generation  # first, so that earlier weights never pass for a later generation
            local_step, state = self._copy_without_training_thread()
            state_transfer = StateTransfer(
                local_step=local_step,
                state=state,
                unaveraged_tensors=unaveraged,
                optimizer_state=marker,
                is_current=False,
                generation=generation,
                origin=ModelOrigin(self._worth(local_step)),
            )
        if not is_finite(state_transfer.state):
            raise SwarmError("its parameters are not finite")
        unaveraged = {**self._unaveraged_tensors(), **(state_transfer.unaveraged_tensors or {})}
        return replace(state_transfer, unaveraged_digest=unaveraged_tensors_digest(unaveraged))

    def unaveraged_digest(self) -> str:
        return unaveraged_tensors_digest(self._unaveraged_tensors())

    def _unaveraged_tensors(self) -> Mapping[str, Tensor]:
        return split_sparse_tensors(self.live_state.unaveraged_tensors())

    def _load_unaveraged_tensors(self, unaveraged: Mapping[str, Tensor]) -> list[str]:
        """Loads another peer's non-averaged tensors, and returns warnings."""
        warnings = []
        if frozen := self.live_state.load_unaveraged_tensors(unaveraged):
            warnings.append(
                f"frozen parameters differed from the swarm's and were overwritten: {_format_name_list(frozen)}"
            )
        if unsent := [name for name, tensor in self._unaveraged_tensors().items() if not is_plain(tensor)]:
            warnings.append(
                f"quantized tensors and tensor subclasses keep this peer's own values: {_format_name_list(unsent)}"
            )
        return warnings

    def _request_live_state(self, wanted: ModelRequest, *, within_s: float) -> StateTransfer | None:
        """Returns the model after the current local step, or None if no step ends in time. Copying may take longer."""
        request = Future[StateTransfer]()
        self._requests.append((wanted, request))
        self._wakeup.set()
        try:
            return request.result(within_s)
        except (FutureTimeoutError, TimeoutError):
            return None if request.cancel() else request.result()

    def _copy_without_training_thread(self) -> tuple[int, Tensor]:
        """Returns a local step and its state. If a step runs meanwhile, the copy may mix old and new values."""
        with self._lock:
            if self._is_valid:
                return self._local_step, self.values.clone()
        if self.live_state.is_sharded:
            raise SwarmError("it has not finished a local step in time")
        state = torch.empty_like(self.values)
        self.live_state.read_paused_state(state)
        return self._live_step, state

    def _copy_live_state(self, local_step: int, wanted: ModelRequest = _WHOLE_MODEL) -> StateTransfer:
        budget, fresh = MemoryBudget(self.values), torch.empty_like(self.values)
        self.live_state.read_state(fresh)
        shared = None if wanted.axis is None else self._share_reference(wanted, local_step, fresh)
        if shared is None and not wanted.is_whole:
            raise SwarmError("it has no reference parameters to give")
        origin, basis = shared or (ModelOrigin(self._worth(local_step)), BasisSource())
        model = StateTransfer(
            local_step=local_step, state=fresh, generation=self.generation, origin=origin, basis=basis.pack()
        )
        if not wanted.is_whole:
            return model

        return replace(
            model,
            averaging_state=self._copy_averaging_state(budget),
            unaveraged_tensors=self._copy_unaveraged_tensors(budget),
            optimizer_state=self._export_optimizer_state(budget, is_compact=origin.reference_id != NO_REFERENCE),
        )

    def _copy_averaging_state(self, budget: MemoryBudget) -> dict[str, Tensor]:
        """Returns nothing if memory is short, because the model is worth sending without it."""
        try:
            current = self._get_averaging_state()
        except ResourceError:
            return {}
        if not budget.reserve(sum(each.nbytes for pieces in current.values() for each in pieces)):
            return {}
        return {name: concatenate_on_cpu(pieces) for name, pieces in current.items()}

    def _import_optimizer_state(self, exported: Mapping[str, Tensor]) -> None:
        if self.live_state.optimizer is not None:
            import_optimizer_state(self.live_state.optimizer, exported)

    def _export_optimizer_state(self, budget: MemoryBudget, *, is_compact: bool) -> dict[str, Tensor]:
        """Returns a copy of the optimizer's state, or the reason why there is none."""
        if (optimizer := self.live_state.optimizer) is None:
            return export_untransferable_marker("the donor did not pass its optimizer to join")
        try:
            if budget.reserve(optimizer_state_bytes(optimizer, is_compact=is_compact)):
                state = self.live_state
                return export_optimizer_state(
                    optimizer,
                    state.copy_to_host if isinstance(state, ShardedState) else cpu_copy,
                    is_compact=is_compact,
                )
        except Exception as error:  # a user's optimizer may raise anything, and the model is worth sending without it
            return export_untransferable_marker(describe_transfer_error(error))
        return export_untransferable_marker("the donor's machine has no memory left for a copy of it")

    def _copy_unaveraged_tensors(self, budget: MemoryBudget) -> dict[str, torch.Tensor] | None:
        """Returns a copy of the non-averaged tensors, or None if memory is short. Most joining peers have them."""
        unaveraged = {name: tensor for name, tensor in self._unaveraged_tensors().items() if is_plain(tensor)}
        has_room = budget.reserve(sum(tensor.numel() * tensor.element_size() for tensor in unaveraged.values()))
        return {name: cpu_copy(tensor) for name, tensor in unaveraged.items()} if has_room else None


def describe_transfer_error(error: Exception) -> str:
    return to_masked_printable_line(
        str(error) if isinstance(error, NotTransferable) else f"{type(error).__name__}: {error}"
    )


def _format_name_list(names: Sequence[str]) -> str:
    return ", ".join([*names[:_MAX_NAMES], "..."] if len(names) > _MAX_NAMES else names)


class MemoryBudget:
    """The memory available for the optional parts of a state transfer.

    Each part exists twice, as a copy and in transit to the network process. The size of the state stays free.
    """

    def __init__(self, state: torch.Tensor) -> None:
        self.num_bytes = (usage.free_and_total_memory()[0] - state.nbytes) // 2 - state.nbytes

    def reserve(self, num_bytes: int) -> bool:
        """Reserves `num_bytes` if they are available, and returns whether they were."""
        has_room = num_bytes <= self.num_bytes
        self.num_bytes -= num_bytes if has_room else 0
        return has_room
