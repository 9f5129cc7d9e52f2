"""Creates the loaders, samplers, streams and schedule followers of `work/` for one peer."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Sized
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from ray_gossip.errors import UserError
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.session import check_not_a_shard, note_sign_of_life
from ray_gossip.loop.work.accelerate_loaders import exempt_from_accelerate
from ray_gossip.loop.work.loader import EvalLoader, PeerLoader, check_dataset
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.rank_shards import RankSampler
from ray_gossip.loop.work.ray_datasets import split_ray_dataset
from ray_gossip.loop.work.sampler import PeerSampler, sampler_layout
from ray_gossip.loop.work.schedule_follower import ScheduleFollower
from ray_gossip.loop.work.streams import PeerStream, is_instance_of
from ray_gossip.state.eval_mode import training_batch_norm_layers


class WorkFactory:
    """Implements the methods of `LoopPeer` that have the same names. Their arguments are documented there."""

    def __init__(self, runtime: PeerRuntime) -> None:
        self._runtime = runtime
        self._orders = itertools.count()  # one for each loader or sampler that shuffles
        self._followers = runtime.schedule_followers
        self._work_loops: list[PeerLoader] = []  # the loaders whose `epochs` or `steps` the loop is inside

    def loader(
        self, dataset: Any, *, shuffle: bool, sort_key: Callable[[int], Any] | None, **arguments: Any
    ) -> PeerLoader:
        if sort_key is not None and not callable(sort_key):
            raise UserError("peer.loader(sort_key=...): give a function of the index, such as lengths.__getitem__")
        check_not_a_shard("peer.loader", dataset)

        runtime = self._runtime
        loader = PeerLoader(
            dataset,
            shuffle=bool(shuffle),
            seed=runtime.seed,
            order=next(self._orders) if shuffle else 0,
            sort_key=sort_key,
            num_peers=runtime.num_peers,
            ranks=runtime.ranks,
            call=lambda name, action: runtime.call_on_rank_zero(lambda _: action(), name=name),
            while_working=self._follow_work,
            while_loading=runtime.state.data_waits.measure,
            **arguments,
        )
        runtime.share_work(partial(loader.join_work, is_lockstep=runtime.averages_gradients))
        return exempt_from_accelerate(loader)

    def eval_loader(self, dataset: Any, **arguments: Any) -> EvalLoader:
        loader = EvalLoader(
            dataset,
            ranks=self._runtime.ranks,
            own_place=self._place_among_live_peers,
            on_batch=note_sign_of_life,
            **arguments,
        )
        return exempt_from_accelerate(loader)

    def sampler(self, dataset: Sized, *, shuffle: bool) -> PeerSampler | RankSampler:
        runtime = self._runtime
        if runtime.averages_gradients:
            raise UserError(
                "peer.sampler gives fast peers more samples, but with gossip.average=gradients, which the baseline ddp "
                "of a sweep also uses, all take the same "
                "steps: use peer.loader(dataset, ...)"
            )
        sampler = runtime.share_work(partial(self._add_sampler, dataset=dataset, shuffle=shuffle))
        if sampler is not None and runtime.ranks.size == 1:
            return exempt_from_accelerate(sampler)
        return exempt_from_accelerate(RankSampler(sampler, runtime.ranks, on_epoch=runtime.refresh_status))

    def shard_of(self, stream: Any) -> Any:
        if is_instance_of(stream, "ray.data", "Dataset"):
            index, num_peers = self._place_among_live_peers()
            return split_ray_dataset(
                stream, index=index, num_parts=num_peers, has_equal_parts=self._runtime.averages_gradients
            )

        runtime = self._runtime
        share = PeerStream(
            stream,
            own=runtime.peer_index,
            members=lambda: runtime.status.present,
            order=runtime.stream_orders.add(stream, seed=runtime.seed),
            rank=runtime.ranks.rank,
            num_ranks=runtime.ranks.size,
        )
        return exempt_from_accelerate(share)

    def follow_progress(self, scheduler: LRScheduler, *, total_steps: float | None) -> ScheduleFollower:
        runtime = self._runtime
        runtime.late_join_step = None  # this schedule needs no warning
        follower: ScheduleFollower = ScheduleFollower(
            scheduler,
            total_steps,
            progress=lambda: self._schedule_progress(follower.total_steps),
            local_step=lambda: runtime.local_step,
            notifier=runtime.notifier,
        )

        for earlier in self._followers:
            earlier.is_replaced |= earlier.has_ended and earlier.optimizer is follower.optimizer
        self._followers.append(follower)
        return follower

    def _add_sampler(self, work: PeerWork, *, dataset: Sized, shuffle: bool) -> PeerSampler:
        runtime = self._runtime
        layout = sampler_layout(check_dataset("peer.sampler", dataset), seed=runtime.seed, shuffle=shuffle)
        create_sampler = partial(
            PeerSampler,
            num_peers=runtime.num_peers,
            num_reported=lambda: runtime.samples_seen,
            is_only_source=lambda: len(work.sources) == 1,
            needs_full_batches=bool(training_batch_norm_layers(runtime.model)),
            notifier=runtime.notifier,
        )
        return work.add(layout._replace(order=next(self._orders) if shuffle else 0), create_sampler)

    def _schedule_progress(self, total_steps: float) -> float | None:
        """Returns the progress for a schedule. One with a step for each epoch advances only between epochs."""
        in_epochs = self._work_loops[0].progress_in_epochs(total_steps) if self._work_loops else None
        if in_epochs is not None and self._runtime.averages_gradients:  # a peer that catches up is in an old epoch
            return math.floor(round((self._runtime.swarm_progress or 0.0) * total_steps, 9)) / total_steps
        return self._runtime.swarm_progress if in_epochs is None else in_epochs

    @contextlib.contextmanager
    def _follow_work(self, loader: PeerLoader) -> Iterator[None]:
        """Ends the schedules with the outermost loop over a loader's work."""
        self._work_loops.append(loader)
        try:
            yield
        finally:
            self._work_loops.remove(loader)
            if not self._work_loops:
                for follower in self._followers:
                    follower.has_ended = True

    def _place_among_live_peers(self) -> tuple[int, int]:
        peers = sorted({self._runtime.peer_index, *self._runtime.status.present})
        return peers.index(self._runtime.peer_index), len(peers)
