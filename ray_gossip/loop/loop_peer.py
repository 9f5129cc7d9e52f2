"""The peer that a training loop holds: `step()` after each optimizer step, `report()` for metrics, and `leave()`."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sized
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from ray_gossip.errors import UserError
from ray_gossip.events.records import Outcome, RoundReport
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.work.loader import EvalLoader, PeerLoader
from ray_gossip.loop.work.rank_shards import RankSampler
from ray_gossip.loop.work.sampler import PeerSampler
from ray_gossip.loop.work.schedule_follower import ScheduleFollower
from ray_gossip.loop.work_factory import WorkFactory
from ray_gossip.state.tensors.device import standalone_device
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.system.loop_files import LOG_DIR_VARIABLE


class LoopPeer:
    """A member of a swarm, as `ray_gossip.join` returns it. As a context manager, it calls `leave` at the end.

    Example:
        with ray_gossip.join(model, optimizer=optimizer) as peer:
            for inputs, labels in peer.loader(dataset, batch_size=32).steps(1000):
                optimizer.zero_grad()
                loss_function(model(inputs), labels).backward()
                optimizer.step()  # also averages with the other peers

    In a peer of several processes each rank has its own LoopPeer, and all ranks call `step`, `loader` and `leave`.
    With a sharded model, all also call `checkpoint` and `state_dict`.

    Attributes:
        peer_index: the number of this peer in the swarm: 0, 1, 2, ...
        multiaddrs: the addresses of this peer, which others can pass to `join` as `initial_peers`.
        device: the device that the loop should use.
        earlier: the peers of this process that had not left when this one joined, as after rerunning a notebook cell.
    """

    def __init__(self, runtime: PeerRuntime) -> None:
        """Scripts call `ray_gossip.join` instead."""
        self.runtime = runtime
        runtime.loop_peer = self
        self._work = WorkFactory(runtime)

        self.peer_index = runtime.peer_index
        self.multiaddrs = runtime.multiaddrs
        self.device = standalone_device() if runtime.session is None else runtime.session.device
        self.earlier: Iterable[LoopPeer] = ()

    @property
    def model(self) -> torch.nn.Module:
        """The module that is averaged."""
        return self.runtime.model

    @model.setter
    def model(self, value: torch.nn.Module) -> None:
        self.runtime.model = value

    @property
    def rank(self) -> int:
        """The peer index. It is the same in all processes of a peer."""
        return self.peer_index

    @property
    def world_size(self) -> int:
        """The number of peers that are in the swarm, including this one."""
        return max(1, len(self.runtime.status.present))

    @property
    def is_leader(self) -> bool:
        """Whether this is rank 0 of the first live peer. Save there, so that a run saves even if a machine has died.

        The next peer takes over about ten seconds after a death. After `leave`, the answer is final.
        """
        return self.runtime.is_leader

    @property
    def local_step(self) -> int:
        """The optimizer steps so far. A peer that joins a running swarm begins at the step of the others."""
        return self.runtime.local_step

    @local_step.setter
    def local_step(self, value: int) -> None:
        self.runtime.local_step = value

    @property
    def samples(self) -> int:
        """The number of samples passed to `step` and `saw` so far, or else yielded by the loaders and samplers."""
        return self.runtime.samples

    @property
    def train_s(self) -> float:
        """Seconds from joining to the latest step."""
        return self.runtime.train_s

    @property
    def swarm_progress(self) -> float | None:
        """The share of `epochs(n)` or `steps(n)` that the swarm has done, from 0 to 1. None before that loop begins."""
        return self.runtime.swarm_progress

    @property
    def resumed(self) -> dict[str, Any] | None:
        """What the loop passed to `checkpoint` or `state_dict` before it was interrupted. None for a new run."""
        return self.runtime.saved.user_state

    @property
    def generation(self) -> int:
        """The number of the latest `start_generation`, or 0. A peer that joins or resumes gets it with the weights."""
        return self.runtime.status.generation

    @property
    def rounds(self) -> Counter[Outcome]:
        """The number of rounds that have ended, by outcome, as in `peer.rounds["averaged"]`."""
        return self.runtime.status.rounds

    @property
    def bytes_sent(self) -> int:
        """The bytes that this peer has sent in rounds."""
        return self.runtime.status.bytes_sent

    @property
    def has_left(self) -> bool:
        """Whether `leave` was called."""
        return self.runtime.has_left

    @property
    def final(self) -> FinalResult | None:
        """The result of the final average, or None before it."""
        return self.runtime.final

    def step(self, *, samples: int | None = None) -> list[RoundReport]:
        """Counts a local step, and averages with other peers if a round is due.

        Call it after `optimizer.step()`, unless you passed the optimizer to `join`. If several optimizers step on one
        batch, call it once after the last. On a fast link it waits for its round. On a slow link the round runs in the
        background, and a later call applies the result.

        Args:
            samples: the size of this process's batch, for `gossip.weight_by_samples` and the driver's figures. None:
                each step has the weight 1.

        Returns:
            The rounds that have ended. The parameters have changed if an `outcome` is "averaged".

        Raises:
            SwarmError: the network process of this peer keeps dying.
            UserError: this process was forked from the one that joined, or the optimizer counts the steps.
        """
        self.runtime.step_hooks.check_loop_counts_steps()
        if samples is not None:
            self.saw(samples)
        return self.runtime.step()

    def saw(self, samples: int) -> None:
        """Counts a batch of this many samples toward the next step. Call it before `optimizer.step()`.

        It replaces `step(samples=...)` if you passed the optimizer to `join`. You need neither with `loader`.
        """
        if samples < 0:
            raise UserError(f"{samples} samples: a batch has 0 or more")
        self.runtime.count_samples(samples)

    def no_sync(self) -> AbstractContextManager[None]:
        """Returns a context in which gradients only accumulate, like DDP's `no_sync`, which it also enters.

        With `gossip.average=gradients`, put all but the last forward and backward pass of a step into it. Otherwise
        each of them ends with a round.
        """
        return self.runtime.backward_hooks.no_sync()

    def loader(
        self,
        dataset: Any,
        batch_size: int | None = 1,
        shuffle: bool = True,
        *,
        drop_last: bool = False,
        accumulate: int = 1,
        weights: Any = None,
        sort_key: Callable[[int], Any] | None = None,
        device: torch.device | str | int | None = None,
        **options: Any,
    ) -> PeerLoader:
        """Returns a DataLoader that shares the training on a map-style data set with the other peers.

        All peers pass the same data set, and a fast peer gets more batches than a slow one. A loop with several loaders
        creates them in the same order in every peer.

        Args:
            batch_size: the samples in one batch of this process. Every batch is full.
            shuffle: use a new order in each epoch, determined by the swarm's `seed` and by `generator`. Each loader
                has its own orders.
            drop_last: drop the last step of an epoch if too few samples are left for it. By default, the first samples
                of the epoch fill it up.
            accumulate: the number of batches for each optimizer step.
            weights: a number for each sample. An epoch then draws `len(dataset)` samples with replacement, as
                `WeightedRandomSampler` does.
            sort_key: maps an index to a value, such as the sample's length. Batches then hold similar samples.
            device: the device to which each batch is moved.
            options: other arguments of `DataLoader`, such as `num_workers` and `collate_fn`.

        Raises:
            UserError: an argument is invalid.
        """
        return self._work.loader(
            dataset,
            batch_size=batch_size,
            shuffle=shuffle,
            drop_last=drop_last,
            accumulate=accumulate,
            weights=weights,
            sort_key=sort_key,
            device=device,
            options=options,
        )

    def eval_loader(
        self,
        dataset: Any,
        batch_size: int | None = 1,
        *,
        device: torch.device | str | int | None = None,
        **options: Any,
    ) -> EvalLoader:
        """Returns a DataLoader for evaluation: every n-th sample for each of n live peers, in order.

        Its batches do not count as training. They do count as signs of life, so a long evaluation is not taken for a
        hang.

        Raises:
            UserError: an argument is invalid.
        """
        return self._work.eval_loader(dataset, batch_size=batch_size, device=device, options=options)

    def sampler(self, dataset: Sized, *, shuffle: bool = True) -> PeerSampler | RankSampler:
        """Returns a sampler for this process's share of a map-style data set: `DataLoader(dataset, sampler=...)`.

        Prefer `loader`, unless the loop makes its own batches: a sampler cannot see which of its samples were trained
        on. All peers pass the same data set, and create several samplers in the same order.

        Args:
            shuffle: use a new order in each epoch, determined by the swarm's `seed`.

        Raises:
            UserError: the data set is empty, or the peers average gradients.
        """
        return self._work.sampler(dataset, shuffle=shuffle)

    def follow_progress(self, scheduler: LRScheduler, *, total_steps: float | None = None) -> ScheduleFollower:
        """Makes a scheduler follow the swarm: `scheduler = peer.follow_progress(scheduler)`.

        The schedule is stretched over the next `loader.epochs(n)` or `loader.steps(n)`, however many steps this peer
        takes. So a peer that is slow, joins late or resumes has the learning rate of the others, and the scheduler need
        not be saved. In a loop without these calls, the schedule advances at each local step, or at each call of
        `scheduler.step()` if the loop makes these less often.

        Args:
            total_steps: the number of the scheduler's steps that span the training, such as the number of epochs for
                milestones in epochs. None: that of a OneCycleLR or CosineAnnealingLR.

        Returns:
            A stand-in for the scheduler, whose `step` is optional.

        Raises:
            UserError: the scheduler does not count steps, or its length is unknown.
        """
        return self._work.follow_progress(scheduler, total_steps=total_steps)

    def shard_of(self, stream: Any) -> Any:
        """Returns this process's share of an iterable data set that is the same in every peer.

        Of n peers, each gets every n-th file of a Hugging Face stream, and every n-th item of other streams. A
        materialized Ray Dataset becomes a Dataset with this peer's rows.

        Raises:
            UserError: it is a Ray Dataset that is not materialized.
        """
        return self._work.shard_of(stream)

    def checkpoint(self, **own: Any) -> None:
        """Saves this peer if a checkpoint of the run is due. Call it wherever the loop could resume.

        When the run resumes, `join` restores the model, the optimizer, the random number generators and `local_step`,
        and each loader goes on at its position. Without a driver it does nothing: save `state_dict()` instead.

        Args:
            own: further state, which `resumed` returns: objects with a `state_dict()`, tensors, numbers, strings,
                lists and mappings.

        Raises:
            UserError: a value is of another type.
        """
        self.runtime.checkpoint(own)

    def state_dict(self, **own: Any) -> dict[str, Any]:
        """Returns a copy, in host memory, of all that `join(resumed=...)` needs. See `checkpoint` for `own`.

        With a sharded model all ranks call it, before `leave`. Rank 0 gets the whole state, and the others {}.
        """
        return self.runtime.state_dict(own)

    def start_generation(self, generation: int) -> None:
        """Declares that the loop has replaced its weights, as in a rollback. Call it in every peer and every rank.

        From now on this peer averages only with those that have passed the same number, so the earlier weights never
        come back. It waits for the round in flight, which it discards, but not for the other peers to get here.

        Args:
            generation: 1 for the first change, 2 for the second, and so on.

        Raises:
            UserError: the number is below 1 or below `peer.generation`, or the peer has left.
        """
        self.runtime.start_generation(generation)

    @property
    def log_dir(self) -> Path | None:
        """A folder for images, histograms and other logs, as in `SummaryWriter(peer.log_dir)`.

        The driver copies its files to `peer-NN/loop/` in the run's folder. Ranks above 0 get a subfolder each. None in
        a script that you have started yourself, for which SummaryWriter then chooses its default folder.
        """
        if LOG_DIR_VARIABLE not in os.environ:
            return None
        rank = self.runtime.ranks.rank
        folder = Path(os.environ[LOG_DIR_VARIABLE], f"rank-{rank}" if rank else "")
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Shows metrics as curves and in the live table. Does nothing without a driver, or in other ranks than 0.

        Args:
            metrics: by name, a number, or a tensor, array, list or mapping of at most 200 numbers, each of which gets
                a curve: `f1/0`, `f1/1`, ... Images and other values are skipped with a warning; see `log_dir`.
        """
        if self.runtime.session is not None:
            self.runtime.session.report_metrics(metrics, local_step=self.local_step)

    def leave(self, *, agree: bool = True) -> Outcome | None:
        """Leaves the swarm. Later calls do nothing.

        Args:
            agree: first average with all peers that finish too, so that all hold the same model. It waits for them
                as `swarm.final_s` says, and under a driver until all are done. False: leave at once. A peer of
                several processes also leaves at once while an exception is being handled.

        Returns:
            The outcome of the final round: "averaged"; "alone" if no other peer came; "partial" if most were lost
            meanwhile; or "failed". None without `agree`.
        """
        return self.runtime.leave(agree=agree)

    def __enter__(self) -> LoopPeer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.leave(agree=error is None)
