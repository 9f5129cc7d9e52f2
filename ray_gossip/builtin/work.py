"""Chooses the samples of the built-in loop, as `peer.loader` does for a user's, but leaves them on the device."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial

from ray_gossip.builtin.trainer import Trainer, select_shard
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import Session
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.work.batch_queue import BatchQueue, Delivery, batch_layout
from ray_gossip.loop.work.lockstep_queue import LockstepQueue
from ray_gossip.loop.work.step_counter import StepCounter
from ray_gossip.text import format_count

_ROUNDING = 1e-6  # of a step; a progress of exactly k steps must not round down to k - 1


class BuiltinWork:
    """The work of `train.epochs` or `train.steps`, which the peers share, or each peer's `train.local_steps`.

    Attributes:
        num_steps: its length, in swarm steps or in local steps.
    """

    def __init__(self, trainer: Trainer, peer: LoopPeer, session: Session) -> None:
        self._trainer = trainer
        self._peer = peer
        self._session = session
        self._config = session.config
        self._queue: BatchQueue  # in rank 0, if the work is shared
        self.num_steps: float = self._config.train.local_steps or peer.runtime.call_on_rank_zero(
            self._begin_shared_work
        )
        self.last_step = math.ceil(self.num_steps)

    def steps(self) -> Iterator[int]:
        """Sets the trainer's samples for each step in turn, and yields the number of steps that are done before it."""
        for step in self._shared_steps() if self._config.train.local_steps is None else self._local_steps():
            self._session.raise_if_stopping(may_save=False)
            self._reshard_if_members_changed()
            yield step

    def _local_steps(self) -> Iterator[int]:
        while self._peer.local_step < self.num_steps:
            yield self._peer.local_step

    def _shared_steps(self) -> Iterator[int]:
        depth = 1 + self._trainer.batches.num_prefetched * self._config.shares_samples
        upcoming: list[list[int]] = []
        while (delivery := self._peer.runtime.call_on_rank_zero(lambda _: self._next_batch(depth))) is not None:
            upcoming = [*upcoming[1 + delivery.num_lost :], *delivery.upcoming]
            if self._config.shares_samples:
                self._trainer.batches.set_next_samples(*upcoming)
            step = int((self._peer.runtime.status.progress or 0.0) * self.num_steps + _ROUNDING)
            yield min(self._align_with_rounds(step), self.last_step - 1)

    def _align_with_rounds(self, swarm_step: int) -> int:
        """Returns the local step if peers with equal steps share their work, unless members have come or gone.

        A peer's view of the swarm's step is off by a few, so it would often evaluate just before a round of Local SGD.
        """
        gossip, local_step = self._config.gossip, self._peer.local_step
        has_fixed_rounds = gossip.equal_steps is True and not gossip.has_auto_interval
        is_near = abs(swarm_step - local_step) <= gossip.interval_steps_or_default
        return local_step if has_fixed_rounds and is_near else swarm_step

    def _next_batch(self, depth: int) -> Delivery | None:
        if not isinstance(self._queue, StepCounter):
            return self._queue.next_batch(depth)
        num_peers = len(self._peer.runtime.status.peers_with_data_shard or ()) or self._config.swarm.num_peers
        return Delivery([], num_lost=0, is_last=False) if self._queue.begin_step(num_peers) else None

    def _begin_shared_work(self, client: SwarmClient) -> float:
        """Returns the length of the work, in steps of the peers with which the run began."""
        config, resumed, num_train = self._config, self._session.resume_source, self._trainer.dataset.num_train
        step_size = config.samples_per_swarm_step // config.swarm.num_peers
        num_peers = self._session.identity.swarm_settings.num_peers  # the config of a joining peer need not name them
        layout = batch_layout(num_train, seed=config.seed, shuffle=True, step_size=step_size, num_peers=num_peers)
        began_with_local_steps = not client.work.state_dicts()
        kind: Callable[..., BatchQueue] = BatchQueue
        if config.gossip.averages_gradients:
            kind = partial(LockstepQueue, step_size=step_size)
        elif not config.shares_samples and client.pacer is not None and client.pacer.equal_steps.is_enabled:
            kind = StepCounter
        self._queue = queue = client.work.add(layout, partial(kind, batch_size=step_size))

        swarm_step_size = queue.share.layout.step_size or layout.step_size
        steps = config.train.steps
        num_samples = config.train.num_samples(num_train) if steps is None else steps * swarm_step_size
        queue.begin(num_samples, num_done=resumed.swarm_samples if resumed and began_with_local_steps else 0)
        queue.begin_single_pass()
        if isinstance(queue, StepCounter):  # the ledger may hold the first steps of faster peers already
            if resumed:
                queue.count_from(resumed.swarm_samples)
            else:
                queue.count_from(None if self._peer.local_step else 0)
        return num_samples / swarm_step_size

    def _reshard_if_members_changed(self) -> None:
        """Takes another shard if the swarm has grown or shrunk, so that every sample is still seen."""
        trainer, own, peers = self._trainer, self._peer.peer_index, self._peer.runtime.status.peers_with_data_shard
        if self._config.shares_samples or peers is None or peers == trainer.sharded_among or own not in peers:
            return
        with trainer.lock.hold():
            trainer.set_shard(select_shard(self._config, trainer.dataset, own, among=peers), among=peers)
        if own == peers[0]:  # one peer says it for all
            among = format_count(len(peers), "peer")
            self._session.notifier.say(
                "resharded", f"the data is now sharded among {among}: {trainer.batches.num_samples:,} here"
            )
