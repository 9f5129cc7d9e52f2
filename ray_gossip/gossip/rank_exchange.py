"""What each rank does for a round. All ranks of a sharded peer get the same calls; any other peer needs only rank 0."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ray_gossip.codec.codec import Codec
from ray_gossip.codec.planning import RoundConditions
from ray_gossip.codec.quantization import BlockLayout
from ray_gossip.codec.round_memory import codec_memory_bytes, workspace_bytes
from ray_gossip.codec.round_result import MissedMean, RoundResult
from ray_gossip.config import GossipConfig
from ray_gossip.link.shared_memory import SharedBuffers
from ray_gossip.system.tensor_memory import local_tensor
from ray_gossip.training.host_link import DeviceLink, HostLink, HostLinkError
from ray_gossip.training.ranks import RankGroup
from ray_gossip.training.sharded_state import ShardedState
from ray_gossip.training.training_state import TrainingState


class RankExchange:
    """Connects one rank's codec with its state and with the shared memory.

    Attributes:
        memory: the mapping of that memory which `link` may use.
    """

    def __init__(self, gossip: GossipConfig, state: TrainingState, codec: Codec, memory: SharedBuffers) -> None:
        self._gossip = gossip
        self._state = state
        self._codec = codec
        self._snapshot = memory.snapshot
        self._ranks = RankGroup()
        self.memory, self.link = memory, HostLink()
        if isinstance(state, ShardedState):
            self._ranks = state.ranks
            codec.set_shard(state.split_into_shards(codec.layout.row_size))

    @classmethod
    def create_in_other_rank(cls, state: ShardedState, gossip: GossipConfig, layout: BlockLayout) -> None:
        memory = SharedBuffers(layout.size, file=state.ranks.share_file(None))
        state.rank_exchange = cls(gossip, state, Codec(gossip, layout), memory)

    @staticmethod
    def call_in_other_rank(state: ShardedState, method: Callable[..., Any], *arguments: Any) -> None:
        method(state.rank_exchange, *arguments)

    def start(self, num_axes: int, is_shared: bool) -> None:
        self._codec.start(self._snapshot, num_axes=num_axes, is_shared=is_shared)
        self._ranks.wait_for_all()

    def reset(self) -> None:
        self._codec.reset()

    def gather_averaging_state(self) -> Tensor:
        """Returns the arrays of `Codec.averaging_state`, each for all parameters."""
        arrays, ranges = self._codec.averaging_state()[1:], self._codec.shard.ranges
        shared = self._ranks.share_vector(len(arrays) * self._codec.layout.num_parameters)
        for whole, own in zip(shared.view(len(arrays), -1), arrays, strict=True):
            for span, values in zip(ranges, own.split_with_sizes([*map(len, ranges)]), strict=True):
                whole[span.start : span.stop].copy_(values)
        self._ranks.wait_for_all()
        return shared

    def load_averaging_state(self, size: int, saved: Tensor | None = None) -> None:
        """Only rank 0 gets the vector."""
        shared = self._ranks.share_vector(size)
        if saved is not None:
            shared.copy_(saved)
        self._ranks.wait_for_all()
        self._codec.load_averaging_state(shared)

    def prepare_for_device(self, num_peers: int) -> str:
        """Moves the arithmetic to the state's device. Returns why a rank computes on the CPU instead, if one does."""
        self.link, why = HostLink(), ""
        if self._state.device.type != "cpu":
            self.memory = SharedBuffers(self.memory.size, file=os.dup(self.memory.file))
            try:
                self.link = self._open_link(num_peers)
            except HostLinkError as error:
                why = str(error)
        self._codec.move_to(self.link)
        if self._ranks.size == 1:
            return why
        return max(self._ranks.broadcast_value_from_rank(rank, why) for rank in range(self._ranks.size))

    def encode(self, round: int, conditions: RoundConditions) -> None:
        self._codec.planner.choose(round, conditions)
        self._codec.encode(self._state, self.memory.message, conditions.update)

    def end_round(self, result: RoundResult) -> None:
        self.apply_missed_means(result.missed)
        self._codec.end_round(result, self._state, self.memory.answer if result.outcome == "averaged" else None)

    def apply_missed_means(self, missed: Sequence[MissedMean]) -> None:
        if missed:
            means = [(each.plan, self.memory.missed_answers[each.offset :]) for each in missed]
            self._codec.apply_missed_means(self._state, means)

    def _open_link(self, num_peers: int) -> DeviceLink:
        shard_bytes = 4 * self._codec.shard.size
        tensors = [*map(local_tensor, self._state.parameters)]
        remainder_bytes = sum(4 * each.numel() for each in tensors if each.dtype != torch.float32)
        copied_bytes = sum(
            4 * each.numel() for each in tensors if each.dtype != torch.float32 or not each.is_contiguous()
        )
        return DeviceLink(
            self._state.device,
            self.memory.whole,
            trial=self.memory.trial.chunk(self._ranks.size)[self._ranks.rank],
            lasting_bytes=codec_memory_bytes(self._gossip, shard_bytes, num_peers=num_peers) + remainder_bytes,
            passing_bytes=copied_bytes + workspace_bytes(shard_bytes),
        )
