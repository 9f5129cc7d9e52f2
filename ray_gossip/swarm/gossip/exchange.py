"""Passes a peer's state to its network process for a round, and applies the result.

On an accelerator the training thread only queues work. The ranks of a sharded peer all map the shared memory, and each
reads and writes its own rows in it. Any other peer needs only rank 0.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.device import CPU, profiled
from ray_gossip.state.tensors.host_link import DeviceLink, HostLink
from ray_gossip.state.tensors.tensor_memory import local_tensor
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.device_rounds import DeviceRounds
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.host_vector import add_answer
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_memory import codec_memory_bytes, count_references, gain_memory_bytes, workspace_bytes
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.joining.averaging_state import AveragingState
from ray_gossip.swarm.link.exchange import Exchange
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from ray_gossip.system.usage import check_memory, check_memory_for_copy

_Method = TypeVar("_Method", bound=Callable[..., Any])


def _in_all_ranks(method: _Method) -> _Method:
    """Makes the other ranks of a sharded peer call a method with rank 0. They get only its positional arguments."""

    @functools.wraps(method)
    def call(self: RankExchange, *arguments: Any, **of_rank_zero: Any) -> Any:
        if self._sharded is not None and self._ranks.rank == 0:
            self._sharded.run_in_other_ranks(_call_in_other_rank, call, *arguments)
        return method(self, *arguments, **of_rank_zero)

    return cast(_Method, call)


def _call_in_other_rank(state: ShardedState, method: Callable[..., Any], *arguments: Any) -> None:
    method(state.rank_exchange, *arguments)


def _create_in_other_rank(state: ShardedState, gossip: GossipConfig, layout: BlockLayout) -> None:
    memory = SharedBuffers(layout.size, len(layout.tensors.sizes), file=state.ranks.share_file(None))
    state.rank_exchange = RankExchange(gossip, Codec(gossip, layout), memory, Notifier())
    state.rank_exchange.attach(state)


class RankExchange(Exchange):
    """Connects one rank's codec with its state and with the shared memory."""

    def __init__(self, gossip: GossipConfig, codec: Codec, memory: SharedBuffers, notifier: Notifier) -> None:
        super().__init__(gossip, memory, notifier)
        self._codec = codec
        self._sharded: ShardedState | None = None
        self._swarm_size = 1  # for which the device needs room

    def attach(self, state: TrainingState) -> None:
        self._state = state
        if isinstance(state, ShardedState):
            self._sharded, self._ranks = state, state.ranks
            if state.ranks.rank == 0:
                state.run_in_other_ranks(_create_in_other_rank, self._gossip, self._codec.layout)
                state.ranks.share_file(self._memory.file)
            self._codec.set_shard(state.split_into_shards(self._codec.layout.row_size, self._codec.layout.tensors))

    @_in_all_ranks
    def reset(self) -> None:
        """See `Codec.reset`."""
        self._codec.reset()

    def averaging_state(self) -> dict[str, list[Tensor]]:
        """Returns the pieces of each whole vector that `load_averaging_state` takes.

        Raises:
            ResourceError: there is no memory to gather those of a sharded peer, and to copy them.
        """
        own = self._codec.averaging_state()
        if self._sharded is None or not own:
            return own
        check_memory_for_copy(2 * len(own) * 4 * self._codec.layout.num_parameters)
        return {name: [self._gather(name)] for name in own}

    def load_averaging_state(self, saved: AveragingState) -> None:
        """See `Codec.load_averaging_state`. A sharded state must be attached first."""
        names = [name for name, each in saved.items() if each.shape == (self._codec.layout.num_parameters,)]
        self._load_averaging_state(names, saved=saved)

    def read_reference(self, axis: int, *, out: Tensor) -> None:
        """Copies the reference of a lasting group to the beginning of a vector in host memory."""
        if self._sharded is None:
            self._codec.read_blocks(self._find_blocks(axis), out=out)
        else:
            out[: self._codec.layout.num_parameters] = self._gather(axis)

    @_in_all_ranks
    def set_reference(self, axis: int, reference: Reference, *, state: Tensor | None = None) -> None:
        """See `Codec.set_reference`. Only rank 0 has the `state`."""
        self._codec.set_reference(axis, reference, self._share_parameters(state))

    @_in_all_ranks
    def _take_latest_mean(self, axis: int) -> None:
        self._codec.take_latest_mean(self._state, axis)

    def _find_blocks(self, key: int | str) -> Tensor:
        """Returns the reference of an axis, or an array of the averaging state."""
        blocks = self._codec.saved_arrays()[key] if isinstance(key, str) else self._codec.planner.references[key].values
        assert blocks is not None
        return blocks

    @_in_all_ranks
    def _gather(self, key: int | str) -> Tensor:
        shared = self._ranks.share_vector(self._codec.layout.num_parameters)
        self._codec.read_blocks(self._find_blocks(key), out=shared)
        self._ranks.wait_for_all()
        return shared

    @_in_all_ranks
    def _load_averaging_state(self, names: Sequence[str], saved: AveragingState | None = None) -> None:
        self._codec.load_averaging_state({name: self._share_parameters((saved or {}).get(name)) for name in names})

    def _share_parameters(self, of_rank_zero: Tensor | None) -> Tensor:
        """Returns the parameters with which a vector of rank 0 begins. In a sharded peer, it is a collective call."""
        num_parameters = self._codec.layout.num_parameters
        if self._sharded is None and of_rank_zero is not None:
            return of_rank_zero[:num_parameters]

        shared = self._ranks.share_vector(num_parameters)
        if of_rank_zero is not None:
            shared.copy_(of_rank_zero[:num_parameters])
        self._ranks.wait_for_all()
        return shared

    @_in_all_ranks
    def _start(self, num_axes: int, is_shared: bool) -> None:
        self._codec.start(self._memory.snapshot, num_axes=num_axes, is_shared=is_shared)
        self._ranks.wait_for_all()

    @_in_all_ranks
    def _encode(self, round: int, conditions: RoundConditions) -> None:
        self._codec.planner.choose(round, conditions)
        self._codec.encode(self._state, self._link_memory.message)

    @_in_all_ranks
    def _apply(self, result: RoundResult) -> None:
        self._codec.end_round(result, self._state, self._link_memory.answer if result.outcome == "averaged" else None)

    @_in_all_ranks
    def _apply_missed(self, rounds: Sequence[MissedRound]) -> None:
        for missed in rounds:
            self._codec.apply_missed_round(missed, self._link_memory.missed_answers)
        if any(each.result.is_fetched for each in rounds):  # further answers may overwrite these before the next step
            self._link.mark_queued_work()()

    @_in_all_ranks
    def _move_all_ranks(self, num_peers: int) -> str:
        """Moves the arithmetic to the state's device. Returns why a rank computes on the CPU instead, if one does."""
        self._swarm_size = num_peers
        ranks, why = self._ranks, self._try_device()
        return why if ranks.size == 1 else max(ranks.broadcast_value_from_rank(rank, why) for rank in range(ranks.size))

    @_in_all_ranks
    def leave_device(self) -> None:
        """Gives the device back to training, whose first step has yet to show how much memory is left."""
        if isinstance(self._link, DeviceLink):
            self._use_link(HostLink())
            self._state.keep_copies_on_host(False)
        self._device = None

    def _require_memory(self, device: torch.device, *, extra_bytes: int = 0) -> None:
        shard_bytes = 4 * self._codec.rows.shard.size
        lasting_bytes, passing_bytes = self._state.copy_memory_bytes()
        lasting_bytes += extra_bytes + codec_memory_bytes(self._gossip, shard_bytes, num_peers=self._swarm_size)
        passing_bytes += workspace_bytes(shard_bytes)
        self.memory_check.require(
            device, lasting_bytes=lasting_bytes, passing_bytes=passing_bytes, step_bytes=self._gain_bytes()
        )

    def _gain_bytes(self) -> int:
        parameters = self._state.parameters
        num_bytes = sum(local_tensor(each).nbytes for each in parameters)
        return gain_memory_bytes(self._gossip, num_bytes, has_adam=self._state.optimizer_steps.normalizes(parameters))

    def _move_codec(self) -> None:
        self._state.keep_copies_on_host(self._link.device.type != self._state.device.type)
        if isinstance(self._codec, FusedCodec):
            self._codec.device_rounds = None  # a device may have no room for both
            is_covered = self._sharded is None and self._gossip.outer == "none" and not self._codec.rows.has_masks
            if is_covered and (kernels := self._load_kernels(self._codec.layout)) is not None:
                self._codec.device_rounds = DeviceRounds(kernels)
        self._codec.move_to(self._link)


class StateExchange(RankExchange):
    """The exchange of rank 0. It carries one round at a time, and decides where rounds compute."""

    def __init__(self, config: Config, network: NetworkClient, codec: Codec) -> None:
        super().__init__(config.gossip, codec, network.memory, Notifier(network.notices.append))
        self._num_peers = config.swarm.num_peers
        self._network = network

    def start(self, *, is_shared: bool = False) -> None:
        """Starts averaging from the snapshot; see `Codec.start`."""
        self._start(count_references(self._gossip, self._count_peers()), is_shared)

    @profiled("encode")
    def encode(self, round: int, conditions: RoundConditions) -> Callable[[], None] | None:
        """Plans a round, and writes its message to shared memory.

        Returns:
            A function, for any thread, that waits until the device has written the message. None if it is complete.
        """
        if not self._compute(lambda: self._encode(round, conditions), begins_round=True):
            self._encode(round, conditions)
        if not isinstance(self._link, DeviceLink):
            return None
        if not self._link.is_pinned:
            self._notifier.say_once(
                "unpinned_memory",
                f"its steps wait for the copies of each round, because {self._device} cannot pin shared memory",
            )
        return self._link.mark_queued_work()

    @profiled("apply")
    def apply(self, result: RoundResult) -> None:
        """Ends the round in flight, which changes the state if it has averaged."""
        self._apply_or_fall_back(self._apply, result, may_move=False)

    @profiled("catch_up")
    def apply_missed(self, rounds: Sequence[MissedRound]) -> None:
        """Brings the references up to date."""
        has_low_rank = any(each.result.plan and each.result.plan.format.is_low_rank for each in rounds)
        if self._sharded is None or not has_low_rank:
            self._apply_or_fall_back(self._apply_missed, rounds)
            return

        for missed in rounds:
            if missed.result.outcome == "averaged" and missed.result.plan and missed.result.plan.format.is_low_rank:
                self._apply_to_gathered_reference(missed, missed.result.plan)
            else:
                self._apply_missed([missed])

    def _apply_to_gathered_reference(self, missed: MissedRound, agreed: RoundPlan) -> None:
        """Lets a sharded peer catch up with a group of others, which may use low rank until it has arrived."""
        own = self._codec.planner.references.get(missed.axis)
        if own is not None and own.id == missed.reference_id:
            values, answer = self._gather(missed.axis), self._memory.missed_answers[missed.offset :]
            basis = add_answer(self._codec.layout, values, own.basis.to(CPU), agreed.format, answer)
            moved = replace(own, values=None, basis=basis)
            moved.record_answer(agreed, missed.result.round)
            self.set_reference(missed.axis, moved, state=values)

    def take_latest_mean(self, axis: int) -> None:
        """See `Codec.take_latest_mean`."""
        self._apply_or_fall_back(self._take_latest_mean, axis)

    def _apply_or_fall_back(self, apply: Callable[..., None], *arguments: Any, may_move: bool = True) -> None:
        if not self._compute(lambda: apply(*arguments), may_move=may_move):
            # Only some rows have got the mean. The model tolerates that, but a partly updated reference is wrong.
            self._codec.planner.references = {}

    @property
    def _may_fall_back(self) -> bool:
        """Other ranks would wait in a collective of the work that has failed."""
        return not isinstance(self._state, LoopState) or self._state.ranks.size == 1

    def _count_peers(self) -> int:
        return max(self._num_peers, len(self._network.view.present))

    def _move_to_device(self) -> str:
        why = self._move_all_ranks(self._count_peers())
        if not isinstance(self._link, DeviceLink):
            num_bytes = codec_memory_bytes(self._gossip, 4 * self._codec.rows.shard.size, num_peers=self._count_peers())
            num_bytes += self._gain_bytes()
            check_memory(num_bytes - self._codec.host_bytes, what=f"quantizing {4 * self._memory.size / 1e6:,.0f} MB")
        return why
