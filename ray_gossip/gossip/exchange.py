"""Passes a peer's state to its network process for a round, and applies the result.

On an accelerator the training thread only queues work. Another thread waits for the message to reach shared memory, and
starts the round. The ranks of a sharded peer all map that memory, and each reads and writes its own rows in it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ray_gossip.codec.codec import Codec
from ray_gossip.codec.planning import RoundConditions
from ray_gossip.codec.round_memory import codec_memory_bytes, count_references
from ray_gossip.codec.round_result import MissedMean, RoundResult
from ray_gossip.config import Config
from ray_gossip.events.records import Notice
from ray_gossip.gossip.rank_exchange import RankExchange
from ray_gossip.joining.snapshot import Snapshot
from ray_gossip.link.network_client import NetworkClient
from ray_gossip.system.usage import check_memory, check_memory_for_copy
from ray_gossip.training.host_link import DeviceLink
from ray_gossip.training.sharded_state import ShardedState
from ray_gossip.training.training_state import TrainingState


class StateExchange:
    """Carries the tensors of one round at a time. It lives in rank 0.

    Attributes:
        rank: does the work of this rank, once a state is attached.
    """

    def __init__(self, config: Config, network: NetworkClient, snapshot: Snapshot, codec: Codec) -> None:
        self._gossip = config.gossip
        self._num_peers = config.swarm.num_peers
        self._network, self._memory = network, network.memory
        self._snapshot = snapshot
        self._codec = codec
        self._sharded: ShardedState | None = None
        self._device: torch.device | None = None  # of the model at the latest round
        self._has_warned_of_copies = False

    def attach(self, state: TrainingState) -> None:
        if isinstance(state, ShardedState):
            self._sharded = state
            state.run_in_other_ranks(RankExchange.create_in_other_rank, self._gossip, self._codec.layout)
            state.ranks.share_file(self._memory.file)
        self.rank = RankExchange(self._gossip, state, self._codec, self._memory)

    def start(self, *, is_shared: bool = False) -> None:
        """Starts averaging from the snapshot; see `Codec.start`."""
        self._in_all_ranks(RankExchange.start, count_references(self._gossip, self._count_peers()), is_shared)

    def reset(self) -> None:
        """See `Codec.reset`."""
        self._in_all_ranks(RankExchange.reset)

    def averaging_state(self) -> list[Tensor]:
        """Returns the parts of the whole vector that `load_averaging_state` takes.

        Raises:
            ResourceError: there is no memory to gather that of a sharded peer, and to copy it.
        """
        own = self._codec.averaging_state()
        if self._sharded is None or not own:
            return own
        check_memory_for_copy(2 * len(own[1:]) * 4 * self._codec.layout.num_parameters)
        return [own[0], self._in_all_ranks(RankExchange.gather_averaging_state)]

    def load_averaging_state(self, saved: Tensor) -> None:
        """See `Codec.load_averaging_state`. A sharded state must be attached first."""
        if self._sharded is None:
            self._codec.load_averaging_state(saved)
        else:
            self._in_all_ranks(RankExchange.load_averaging_state, len(saved), saved=saved)

    def encode(self, round: int, conditions: RoundConditions) -> Callable[[], None] | None:
        """Plans a round, and writes its message to shared memory.

        Returns:
            A function, for any thread, that waits until the device has written the message. None if it is complete.
        """
        if (device := self._snapshot.live_state.device) != self._device:
            self._prepare_for_device(device)
        self._snapshot.invalidate()
        self._in_all_ranks(RankExchange.encode, round, conditions)
        link = self.rank.link
        if not link.is_pinned and not self._has_warned_of_copies:
            self._has_warned_of_copies = True
            self._notify(f"its steps wait for the copies of each round, because {device} cannot pin shared memory")
        return link.mark_queued_work() if isinstance(link, DeviceLink) else None

    def end_round(self, result: RoundResult) -> None:
        """Changes the state if the round has averaged."""
        self._in_all_ranks(RankExchange.end_round, result)

    def apply_missed_means(self, missed: Sequence[MissedMean]) -> None:
        self._in_all_ranks(RankExchange.apply_missed_means, missed)

    def _in_all_ranks(self, method: Callable[..., Any], *arguments: Any, **of_rank_zero: Any) -> Any:
        if self._sharded is not None:
            self._sharded.run_in_other_ranks(RankExchange.call_in_other_rank, method, *arguments)
        return method(self.rank, *arguments, **of_rank_zero)

    def _notify(self, text: str) -> None:
        self._network.notices.append(Notice.create(text))

    def _count_peers(self) -> int:
        return max(self._num_peers, len(self._network.view.present))

    def _prepare_for_device(self, device: torch.device) -> None:
        """Runs at a round and not before, because only a local step shows how much device memory training needs."""
        self._device = device
        gossip, state_bytes, num_peers = self._gossip, self._memory.snapshot.nbytes, self._count_peers()
        if why := self._in_all_ranks(RankExchange.prepare_for_device, num_peers):
            self._notify(f"its rounds compute on the CPU and pause the local steps, because {why}")
        if not isinstance(self.rank.link, DeviceLink):
            num_bytes = codec_memory_bytes(gossip, 4 * self._codec.shard.size, num_peers=num_peers)
            check_memory(num_bytes - self._codec.host_bytes, what=f"quantizing {state_bytes / 1e6:,.0f} MB")
