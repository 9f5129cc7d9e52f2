"""The mean of a group that has met: what travels how, for how long, and why there is none if there is none."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from concurrent.futures import Executor

from torch import Tensor

from ray_gossip.causes import Cause, Causes, Code, codes_of, of_peers
from ray_gossip.config import GossipConfig
from ray_gossip.config.gossip import SMALLER
from ray_gossip.gossip.meeting import Gathering
from ray_gossip.gossip.round import NoRound
from ray_gossip.hive.allreduce import AllReduce
from ray_gossip.hive.connections import Connections
from ray_gossip.hive.mixer import Mixer

_LEAST_S = 5.0  # a machine may stand still for a second or two
_SLACK = 4.0  # times the slowest of the recent ones
_ENOUGH = 3  # of which a deadline is learned
_KEPT = 16


class Deadline:
    """Of one peer's all-reduces.

    Args:
        cap_s: the longest, and the one that counts until enough all-reduces have ended.
    """

    def __init__(self, cap_s: float) -> None:
        self._cap_s = cap_s
        self._recent: deque[tuple[float, int]] = deque(maxlen=_KEPT)  # seconds, bytes

    def of(self, num_bytes: int) -> float:
        """In seconds, for an all-reduce of so many bytes: more bytes than before take longer."""
        if len(self._recent) < _ENOUGH:
            return self._cap_s
        slowest_s = max(seconds * max(1.0, num_bytes / before) for seconds, before in self._recent)
        return min(self._cap_s, max(_LEAST_S, _SLACK * slowest_s))

    def met(self, seconds: float, num_bytes: int) -> None:
        """An all-reduce of so many bytes has ended after so long."""
        self._recent.append((seconds, max(1, num_bytes)))

    def missed(self) -> None:
        """The deadline has passed: what was learned is no longer true, it may be the network that became slower."""
        self._recent.clear()


class GroupMean:
    """Computes it for one peer, one group after another. In the network process.

    Args:
        own: this peer's id.
        gossip: `robust`, `weight_by_samples`, and the longest that an all-reduce may take.
        threads: for the all-reduce, two for each groupmate.
    """

    def __init__(
        self, connections: Connections, *, own: str, mixer: Mixer, gossip: GossipConfig, threads: Executor
    ) -> None:
        self._connections, self._own, self._mixer, self._threads = connections, own, mixer, threads
        self._gossip, self._deadline = gossip, Deadline(gossip.allreduce_s)
        self.bytes_sent = 0  # in all rounds so far

    async def difference(
        self,
        gathering: Gathering,
        state: Tensor,
        weight: float,
        indices: Mapping[str, int],
        *,
        out: Tensor,
        exact: bool,
        begin: int = 0,
    ) -> Causes:
        """Write the difference between the group's mean and `state` into `out`. Returns the groupmates whose
        states are far from the others. Raises NoRound.

        Args:
            state: [size], or a piece of it, which begins at `begin`.
            indices: peer id -> peer index.
            exact: nothing is compressed.
        """
        segments = self._mixer.outgoing(state, exact=exact, anchors=gathering.anchors, begin=begin)
        num_bytes = sum(len(values) * codec.bytes_each for values, codec in segments)
        started, members = time.monotonic(), gathering.present
        others = [member for member in members if member != self._own]
        channels = await self._connections.take(others, gathering.group_id)
        allreduce = AllReduce(
            group_id=gathering.group_id,
            members=members,
            own=self._own,
            channels=channels,
            segments=segments,
            difference=out.numpy(),
            weight=weight,
            all_alike=exact or not self._gossip.weight_by_samples,
            robust=self._gossip.robust,
        )
        try:
            await allreduce.run(
                self._threads,
                silent_s=self._deadline.of(num_bytes),
                longest_s=self._longest_s(2 * num_bytes * (len(members) - 1) / len(members), exact=exact),
            )
        finally:
            self.bytes_sent += allreduce.bytes_sent
            for member, channel in channels.items():
                if allreduce.is_complete:
                    self._connections.give_back(member, channel)
                else:
                    channel.close()
        took_s = time.monotonic() - started
        if allreduce.is_complete:
            self._deadline.met(took_s, num_bytes)
            return of_peers(dict.fromkeys(allreduce.far, Cause(Code.FAR_OUT)), indices)
        causes = of_peers(allreduce.failures, indices)
        if Code.NO_ANSWER in codes_of(causes):
            self._deadline.missed()
            raise NoRound("failed", Cause(Code.TOOK_LONGER, f"{took_s:.1f}"), *causes)
        share = allreduce.received_share
        raise NoRound("partial" if share > 0 else "failed", Cause(Code.INCOMPLETE, f"{share:.0%}"), *causes)

    def _longest_s(self, sent_bytes: float, *, exact: bool) -> float:
        longest_s = self._gossip.longest_s(sent_bytes)
        if exact:  # the whole state, uncompressed; and in a group of all each sends up to twice as much as in a pair
            times = 2 * self._gossip.fragments * SMALLER[self._gossip.compression]
            longest_s = max(longest_s, times * self._gossip.allreduce_s)
        return longest_s
