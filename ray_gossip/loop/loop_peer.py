"""The peer that a training loop holds: `step()` after each optimizer step, `report()` for metrics, and `leave()`."""

from __future__ import annotations

import atexit
import contextlib
import itertools
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ray_gossip.builtin.evaluation import training_batch_norm_layers
from ray_gossip.checkpoints.writer import WITHOUT_FILE
from ray_gossip.errors import UserError
from ray_gossip.events.records import Outcome, Progress, RoundReport, SampleCounts
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.collectives import count_job_collectives
from ray_gossip.loop.found_optimizers import FoundOptimizers
from ray_gossip.loop.session import Session, check_not_a_shard, note_sign_of_life
from ray_gossip.loop.stderr_reporter import NO_STEPS
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.uneven_inputs import UnevenInputs
from ray_gossip.loop.work.accelerate_loaders import exempt_from_accelerate
from ray_gossip.loop.work.loader import EvalLoader, PeerLoader, check_dataset
from ray_gossip.loop.work.rank_shards import RankSampler
from ray_gossip.loop.work.sampler import PeerSampler, sampler_layout
from ray_gossip.loop.work.schedule_follower import ScheduleFollower
from ray_gossip.loop.work.streams import PeerStream, StreamOrders, is_instance_of, split_ray_dataset
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.overflows import OverflowFilter
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.device import is_capturing_graph, standalone_device, without_cpu_autocast
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.weight_loads import EmptyStepFilter, WeightLoads
from ray_gossip.swarm.codec.round_result import FinalResult

_Result = TypeVar("_Result")

_OTHER_RANKS_S = 120.0  # rank 0 of a sharded model waits this long for the others to call `checkpoint` too
# These are not meant for scripts, but existing scripts may use them. So they keep their names, and `dir` omits them.
_UNLISTED = {
    *("begin_at", "on_speaker", "progress"),
    *("averaged", "has_begun", "has_stepped_or_left", "status", "swarm_client"),
}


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
        model: the module that is averaged.
        device: the device that the loop should use.
        local_step: optimizer steps so far. A peer that joins a running swarm begins at the step of the others.
        rounds: the number of rounds that have ended, by outcome, as in `peer.rounds["averaged"]`.
        bytes_sent: the bytes that this peer has sent in rounds.
        has_left: whether `leave` was called.
        final: the result of the final average, or None before it.
        earlier: the peers of this process that had not left when this one joined, as after rerunning a notebook cell.
    """

    # An underscore means "not for scripts", as in torch: `loop/`, `host/` and `integrations/` do call such methods.

    def __init__(
        self,
        state: LoopState,
        client: SwarmClient | None,
        saved: LoopCheckpointState,
        *,
        optimizer: Optimizer | None = None,
        session: Session | None = None,
        seed: int = 0,
        ddp_models: Sequence[DistributedDataParallel] = (),
    ) -> None:
        """Scripts call `ray_gossip.join` instead.

        Args:
            client: the connection to the swarm. None in ranks other than 0.
            saved: the state from which the loop resumes, if any.
            optimizer: the optimizer whose steps are counted. None: the loop calls `step`.
            session: the connection to the driver. None for a script that has called `join` by itself.
            seed: the seed of the swarm.
            ddp_models: the wrappers of the model, which the loop may pass to torch's `Join`.
        """
        self.model = state.model
        self.averaged = state.averaged
        self.swarm_client = client
        self._state = state
        self._ranks = state.ranks
        self._checkpoint_state = saved
        saved.gather = state.copy_to_host if state.is_sharded else None
        self._all_ranks_save = False  # all ranks are known to call `checkpoint` and `state_dict`
        self._optimizer = optimizer
        self._session = session
        self._seed = seed
        self._orders = itertools.count()  # one for each loader or sampler that shuffles
        owner = session or client
        self._stream_orders = StreamOrders() if owner is None else owner.stream_orders
        self.device = session.device if session is not None else standalone_device()
        self.local_step = 0
        self.final: FinalResult | None = None
        self.earlier: Iterable[LoopPeer] = ()
        self.has_begun = False
        self._has_finished_steps = False
        self.has_left = False
        self._has_warned_after_leaving = False
        self.has_stepped_or_left = threading.Event()
        self._pid = os.getpid()  # a forked child inherits this object, but is no peer
        self._counts_samples = False  # the loop has called `saw` or `step(samples=...)`
        self._samples_seen = self._samples_at_last_step = 0
        self._began_at = self._stepped_at = self._reported_at = time.monotonic()
        self._reported_step = self._reported_samples = 0
        self._reported_work: SampleCounts | None = None
        self._followers: list[ScheduleFollower] = []
        self._work_loops: list[PeerLoader] = []  # the loaders whose `epochs` or `steps` the loop is inside
        self._num_peers = 1  # the size of the swarm when this peer started
        # Set if it joined a running swarm, until its first step checks the scheduler.
        self._late_join_step: int | None = None
        self.peer_index, self.multiaddrs = self._call_on_rank_zero(self._attach_engine)
        state.optimizer_steps.declare(
            self._call_on_rank_zero(lambda client: client.gossip_engine.gossip.normalized_optimizers)
        )
        self._uneven_inputs = UnevenInputs(
            ddp_models if self._ranks.size > 1 else (), self._ranks, catch_up=self._sync_ranks_after_uneven_steps
        )
        self._last_common_step = 0  # the latest local step that all ranks took together
        self._pending_reports: list[RoundReport] = []  # rounds that ended with a `Join` block, for the next `step`
        self._has_warned_of_uneven_inputs = self._has_warned_of_optimizer = False
        self._empty_steps = EmptyStepFilter(self._ranks if state.is_sharded else None)
        self._overflows = OverflowFilter()
        self._weight_loads: WeightLoads | None = None
        self._found_optimizers: FoundOptimizers | None = None  # set if the steps of any optimizer count
        self._step_hook = None
        if optimizer is not None:  # torch.compile(optimizer.step) would trace through the hook, and all of the engine
            self._step_hook = optimizer.register_step_post_hook(torch.compiler.disable(self._on_optimizer_step))
        atexit.register(self._leave_at_exit)  # else the others would wait for a loop that has failed

    @property
    def rank(self) -> int:
        """The peer index. It is the same in all processes of a peer."""
        return self.peer_index

    @property
    def world_size(self) -> int:
        """The number of peers that are in the swarm, including this one."""
        return max(1, len(self.status.present))

    @property
    def is_leader(self) -> bool:
        """Whether this is rank 0 of the first live peer. Save there, so that a run saves even if a machine has died.

        The next peer takes over about ten seconds after a death. After `leave`, the answer is final.
        """
        return self.swarm_client is not None and self.swarm_client.is_leader

    @property
    def samples(self) -> int:
        """The number of samples passed to `step` and `saw` so far, or else yielded by the loaders and samplers."""
        if self._ranks.size == 1 and self.swarm_client is not None:
            return self._samples_seen or self.swarm_client.status().num_sampled
        return self._samples_seen or self.status.num_sampled  # the same in all ranks

    @property
    def train_s(self) -> float:
        """Seconds from joining to the latest step."""
        return self._stepped_at - self._began_at

    @property
    def resumed(self) -> dict[str, Any] | None:
        """What the loop passed to `checkpoint` or `state_dict` before it was interrupted. None for a new run."""
        return self._checkpoint_state.user_state

    @property
    def swarm_progress(self) -> float | None:
        """The share of `epochs(n)` or `steps(n)` that the swarm has done, from 0 to 1. None before that loop begins."""
        if self._ranks.size == 1 and self.swarm_client is not None:
            return self.swarm_client.swarm_progress
        return self.status.progress  # the same in all ranks

    @property
    def _sample_counts(self) -> SampleCounts | None:
        """The numbers of asked, done and skipped samples, for the driver. None unless the peers share their work."""
        return self.swarm_client.work.counts if self.has_begun and self.swarm_client is not None else None

    @property
    def _swarm_step(self) -> int | None:
        """How many steps the swarm has taken, counted from the samples that it has trained on."""
        client = self.swarm_client
        return client.work.swarm_step(self._num_peers) if self.has_begun and client is not None else None

    def begin_at(self, local_step: int, *, num_peers: int = 1, is_first_start: bool = False, **work: Any) -> None:
        """Starts counting at this local step. Scripts do not call it: `join` does, once the peer is in the swarm.

        Args:
            num_peers: the number of peers that it starts with.
            is_first_start: it is an initial peer, and has no saved position that the others lack.
            work: arguments of `PeerWork`.
        """
        self._num_peers = self._call_on_rank_zero(lambda _: num_peers)
        if local_step > self._checkpoint_state.local_step:
            self._late_join_step = local_step
        self.local_step = local_step
        self._reported_step = local_step
        self._last_common_step = local_step
        self._began_at = self._stepped_at = self._reported_at = time.monotonic()
        if self.swarm_client is not None:
            self.swarm_client.forward_reports()
            self.swarm_client.drift_check = DriftCheck(self.averaged, self._optimizer)
            work |= {"saved": self._checkpoint_state.positions, "on_wait": self._serve_while_waiting}
            self.swarm_client.start_sharing(is_first_start=is_first_start, notify=self._notify, **work)
        self._checkpoint_state.restore_rng_and_hook_optimizer()
        self.has_begun = True

    def _watch_weight_loads(self) -> None:
        """Makes the engine notice from now on when the loop loads weights."""
        sharded = self._state if isinstance(self._state, ShardedState) else None
        if self.swarm_client is not None or sharded is not None:
            self._weight_loads = WeightLoads(self.averaged, self._optimizer, sharded)
        if self.swarm_client is not None:
            self.swarm_client.gossip_engine.weight_loads = self._weight_loads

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
        if self._found_optimizers is not None and self._found_optimizers.has_any:
            raise UserError("GossipDataParallel counts the optimizer's steps: leave peer.step() out")
        if self._step_hook is not None:
            raise UserError("join(optimizer=...) counts the optimizer's steps: leave peer.step() out, or the optimizer")
        if samples is not None:
            self.saw(samples)
        return self._advance_step()

    def saw(self, samples: int) -> None:
        """Counts a batch of this many samples toward the next step. Call it before `optimizer.step()`.

        It replaces `step(samples=...)` if you passed the optimizer to `join`. You need neither with `loader`.
        """
        if samples < 0:
            raise UserError(f"{samples} samples: a batch has 0 or more")
        self._counts_samples = True
        self._samples_seen += samples * self._ranks.size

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
        if sort_key is not None and not callable(sort_key):
            raise UserError("peer.loader(sort_key=...): give a function of the index, such as lengths.__getitem__")
        check_not_a_shard("peer.loader", dataset)
        loader = PeerLoader(
            dataset,
            batch_size=batch_size,
            accumulate=accumulate,
            drop_last=drop_last,
            shuffle=bool(shuffle),
            seed=self._seed,
            order=next(self._orders) if shuffle else 0,
            weights=weights,
            sort_key=sort_key,
            device=device,
            options=options,
            num_peers=self._num_peers,
            ranks=self._ranks,
            call=lambda name, action: self._call_on_rank_zero(lambda _: action(), name=name),
            while_working=self._follow_work,
            while_loading=self._state.data_waits.measure,
        )
        if self.swarm_client is not None:
            with self._ranks.forward_errors_to_other_ranks():
                loader.join_work(self.swarm_client.work)
            self.swarm_client.choose_equal_steps(has_fixed_share=False)
        return exempt_from_accelerate(loader)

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
        loader = EvalLoader(
            dataset,
            batch_size=batch_size,
            device=device,
            options=options,
            ranks=self._ranks,
            own_place=self._place_among_live_peers,
            on_batch=note_sign_of_life,
        )
        return exempt_from_accelerate(loader)

    def sampler(self, dataset: Sized, *, shuffle: bool = True) -> PeerSampler | RankSampler:
        """Returns a sampler for this process's share of a map-style data set: `DataLoader(dataset, sampler=...)`.

        Prefer `loader`, unless the loop makes its own batches: a sampler cannot see which of its samples were trained
        on. All peers pass the same data set, and create several samplers in the same order.

        Args:
            shuffle: use a new order in each epoch, determined by the swarm's `seed`.

        Raises:
            UserError: the data set is empty.
        """
        if self.swarm_client is None:
            return exempt_from_accelerate(RankSampler(None, self._ranks, on_epoch=self._refresh_status))
        with self._ranks.forward_errors_to_other_ranks():
            sampler = self._new_sampler(self.swarm_client, dataset, shuffle=shuffle)
        self.swarm_client.choose_equal_steps(has_fixed_share=False)
        if self._ranks.size == 1:
            return exempt_from_accelerate(sampler)
        return exempt_from_accelerate(RankSampler(sampler, self._ranks, on_epoch=self._refresh_status))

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
        self._late_join_step = None
        follower: ScheduleFollower = ScheduleFollower(
            scheduler,
            total_steps,
            progress=lambda: self._schedule_progress(follower.total_steps),
            local_step=lambda: self.local_step,
            warn=self._notify,
        )
        for earlier in self._followers:
            earlier.is_replaced |= earlier.has_ended and earlier.optimizer is follower.optimizer
        self._followers.append(follower)
        return follower

    def shard_of(self, stream: Any) -> Any:
        """Returns this process's share of an iterable data set that is the same in every peer.

        Of n peers, each gets every n-th file of a Hugging Face stream, and every n-th item of other streams. A
        materialized Ray Dataset becomes a Dataset with this peer's rows.

        Raises:
            UserError: it is a Ray Dataset that is not materialized.
        """
        if is_instance_of(stream, "ray.data", "Dataset"):
            index, num_peers = self._place_among_live_peers()
            return split_ray_dataset(stream, index=index, num_parts=num_peers)
        share = PeerStream(
            stream,
            own=self.peer_index,
            members=lambda: self.status.present,
            order=self._stream_orders.add(stream, seed=self._seed),
            rank=self._ranks.rank,
            num_ranks=self._ranks.size,
        )
        return exempt_from_accelerate(share)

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
        if (session := self._session) is None or self.has_left:
            return

        def save() -> None:
            # A value that cannot be stored must not end the run at its first save, ten minutes later.
            if session.checkpoint_saver is not None:
                self._checkpoint_state.check_own_state(own)
            session.checkpoint_if_due(self.local_step, lambda: self._state_for_checkpoint(own))

        self._run_save_action("checkpoint", save)

    def state_dict(self, **own: Any) -> dict[str, Any]:
        """Returns a copy, in host memory, of all that `join(resumed=...)` needs. See `checkpoint` for `own`.

        With a sharded model all ranks call it, before `leave`. Rank 0 gets the whole state, and the others {}.
        """
        if self.swarm_client is None and not self._state.is_sharded:
            raise UserError("peer.state_dict() holds the state of the whole peer: call it in rank 0 only")
        state: dict[str, Any] = {}
        self._run_save_action("state_dict", lambda: state.update(self._copy_state(own, on_optimizer_error=None)))
        return state

    def _run_save_action(self, method: str, action: Callable[[], None]) -> None:
        """Runs an action that may copy the model. If that is sharded, rank 0 runs it while the others send shards."""
        if not self._state.is_sharded:
            action()
            return
        if self.has_left:
            raise UserError(f"peer.{method}() gathers the sharded model from all ranks: call it before leave()")
        self._all_ranks_save = self._all_ranks_save or self._ranks.do_all_ranks_arrive(within_s=_OTHER_RANKS_S)
        if not self._all_ranks_save:
            raise UserError(f"peer.{method}() gathers the sharded model from all ranks: call it in every rank")
        self._ranks.call_on_rank_zero(self.swarm_client, lambda _: action())

    def _state_for_checkpoint(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """Returns `state_dict` for a checkpoint of the run. A failure to save must not end the training.

        It leaves out an optimizer that cannot be saved, and says so once. If other peers store the model, it holds only
        the counters and the position.

        Raises:
            ResourceError: the model cannot be saved, so this checkpoint is skipped.
        """
        if self._session is not None and self.swarm_client is not None and not self._session.stores_model:
            positions = self.swarm_client.work.state_dicts()
            return {
                "local_step": self.local_step,
                "samples": self._total_samples,
                "samplers": positions,
                WITHOUT_FILE: True,
            }
        return self._copy_state(own, on_optimizer_error=self._warn_of_unsaved_optimizer)

    def _warn_of_unsaved_optimizer(self, why: str) -> None:
        if self.swarm_client is not None and not self._has_warned_of_optimizer:
            self._has_warned_of_optimizer = True
            self.swarm_client.output.notify(
                f"its checkpoints lack the optimizer's state, so a resumed run resets it: {why}"
            )

    def _copy_state(
        self, own: Mapping[str, Any], *, on_optimizer_error: Callable[[str], None] | None
    ) -> dict[str, Any]:
        assert self.swarm_client is not None
        network, engine = self.swarm_client.network, self.swarm_client.gossip_engine
        saved_positions = next(iter(self._checkpoint_state.positions), ())
        return self._checkpoint_state.state_dict(
            own,
            local_step=self.local_step,
            samples=self._total_samples,
            positions=self.swarm_client.work.state_dicts() if self.has_begun else saved_positions,
            averaging_state=engine.copy_averaging_state(),
            averaged=self.averaged.averaged_names(),
            on_optimizer_error=on_optimizer_error,
        ) | {"round": network.last_started_round, "generation": self.generation, "rescale": engine.gossip.rescale}

    @property
    def generation(self) -> int:
        """The number of the latest `start_generation`, or 0. A peer that joins or resumes gets it with the weights."""
        return self.status.generation

    def start_generation(self, generation: int) -> None:
        """Declares that the loop has replaced its weights, as in a rollback. Call it in every peer and every rank.

        From now on this peer averages only with those that have passed the same number, so the earlier weights never
        come back. It waits for the round in flight, which it discards, but not for the other peers to get here.

        Args:
            generation: 1 for the first change, 2 for the second, and so on.

        Raises:
            UserError: the number is below 1 or below `peer.generation`, or the peer has left.
        """
        if self.has_left:
            raise UserError("this peer has left its swarm: call start_generation before leave()")
        if type(generation) is not int or not max(1, self.generation) <= generation < 2**53:
            raise UserError(f"start_generation({generation!r}): give a whole number from {max(1, self.generation)} on")
        self._call_on_rank_zero(
            lambda client: client.forward_reports(client.gossip_engine.start_generation(self.local_step, generation))
        )

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Shows metrics as curves and in the live table. Does nothing without a driver, or in other ranks than 0.

        Args:
            metrics: by name, a number, or a tensor, array, list or mapping of at most 200 numbers, each of which gets
                a curve: `f1/0`, `f1/1`, ... Other values are skipped with a warning.
        """
        if self._session is not None:
            self._session.report_metrics(metrics, local_step=self.local_step)

    def leave(self, *, agree: bool = True) -> Outcome | None:
        """Leaves the swarm. Later calls do nothing.

        Args:
            agree: first average with all peers that finish too, so that all hold the same model. It waits for them
                for at most `swarm.final_s`, and under a driver until all are done. False: leave at once. A peer of
                several processes also leaves at once while an exception is being handled.

        Returns:
            The outcome of the final round: "averaged"; "alone" if no other peer came; "partial" if most were lost
            meanwhile; or "failed". None without `agree`.
        """
        if self.has_left:
            return None
        self.has_left = True
        self.has_stepped_or_left.set()
        atexit.unregister(self._leave_at_exit)
        if self._step_hook is not None:
            self._step_hook.remove()
        self._state.optimizer_steps.forget_optimizers()
        self._state.step_gain.begin_local_step(None)
        self._uneven_inputs.close()
        if os.getpid() != self._pid:
            return None
        if agree and self._ranks.size > 1 and sys.exc_info()[1] is not None:
            agree = False  # in a `finally`, the other ranks may never come: they wait for this one's gradients
            if self.swarm_client is not None:
                self.swarm_client.output.notify("leave() skips the final round, because an exception is being handled")
        try:
            if self.swarm_client is not None:
                self.swarm_client.stop_sampling()
            if agree:
                if self.local_step == 0:
                    self._notify(NO_STEPS)
                self._finish_round()
                self._take_final_average()
            if self._state.is_sharded:
                if agree or self._is_safe_to_read_model():
                    self._gather_final_model()
            elif not agree and self.swarm_client is not None and self._is_safe_to_read_model():
                self.swarm_client.warn_of_drift()
        finally:
            self._ranks.disconnect()
            if self._weight_loads is not None:
                self._weight_loads.close()
            if self.swarm_client is not None:
                self.swarm_client.shutdown()
        if agree and self._session is not None and self.swarm_client is not None and not self._state.is_sharded:
            with self._state.optimizer_eval_mode():  # only now, because the network process has released its memory
                self._session.store_final_model(self.model, self.status.present)
        return self.final.outcome if self.final is not None else None

    def _leave_at_exit(self) -> None:
        """Leaves without the final average: nobody could use it, and the script may be exiting with an error."""
        client = self.swarm_client
        if client is not None and not self.has_left and os.getpid() == self._pid and self._is_safe_to_read_model():
            client.gossip_engine.wait_for_round()
            if not self.has_stepped_or_left.is_set():
                self._notify(NO_STEPS)
            if not isinstance(client.output, Session):
                client.output.report_end(None, self.rounds)
        self.leave(agree=False)

    def _finish_round(self) -> None:
        """Applies the round in flight, after the last step. It is the first part of `leave`."""
        self._has_finished_steps = True
        with self._state.lock.hold():
            self._call_on_rank_zero(lambda client: client.finish_round(self.local_step))

    def _take_final_average(self) -> None:
        """Waits for the other peers, and averages with them. It is the second part of `leave`."""
        self._call_on_rank_zero(lambda client: client.wait_for_driver_peers(self.local_step))
        with self._state.lock.hold():
            self._state.prepare_final_average()
            self.final = self._call_on_rank_zero(self._run_final_round)

    def progress(self) -> Sequence[Progress]:
        """Returns the driver's record of the steps since the last call, if any. Scripts read `swarm_progress`."""
        work = self._sample_counts
        if self.local_step == self._reported_step and work == self._reported_work:
            return []
        self._reported_work = work
        now, samples = time.monotonic(), self.samples
        samples_per_s = (samples - self._reported_samples) / max(now - self._reported_at, 1e-9)
        self._reported_at = now
        self._reported_samples = samples
        self._reported_step = self.local_step
        groups = [] if self._optimizer is None else self._optimizer.param_groups
        return [
            Progress(
                peer_index=self.peer_index,
                wall_time=time.time(),
                local_step=self.local_step,
                samples=self._total_samples,
                data_epoch=math.nan,
                lr=float(groups[0]["lr"]) if groups else None,
                samples_per_s=samples_per_s,
                share_done=self.swarm_progress,
                work=work,
                swarm_step=self._swarm_step,
                data_wait_share=self._state.data_waits.take_share(),
            )
        ]

    def _call_on_rank_zero(self, action: Callable[[SwarmClient], _Result], *, name: str = "") -> _Result:
        """Runs an action in rank 0, and gives all ranks its result and its changes to the model. Not for scripts."""
        with without_cpu_autocast():
            result, self.status = self._ranks.call_on_rank_zero(
                self.swarm_client, lambda client: (action(client), client.status()), name=name
            )
        self.rounds = self.status.rounds
        self.bytes_sent = self.status.bytes_sent
        return result

    on_speaker = _call_on_rank_zero  # kept for scripts that call it by this name

    def __dir__(self) -> list[str]:
        """Lists the members that a notebook or a shell offers for completion."""
        return [name for name in super().__dir__() if name not in _UNLISTED]

    def __enter__(self) -> LoopPeer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.leave(agree=error is None)

    @property
    def _total_samples(self) -> int:
        """Includes the samples of this peer's earlier incarnations."""
        return self.samples + (self._session.earlier_samples if self._session is not None else 0)

    def _is_safe_to_read_model(self) -> bool:
        """Returns whether the device surely answers: after an error it may be broken, or wait for a dead rank."""
        is_stopped = self._session is not None and self._session.stopping.is_set()
        has_crashed = sys.exc_info()[1] is not None or hasattr(sys, "last_value")  # the latter at exit
        return not is_stopped and not has_crashed

    def _gather_final_model(self) -> None:
        if (session := self._session) is not None:
            with self._state.optimizer_eval_mode():
                gather = self._state.copy_to_host
                self._call_on_rank_zero(lambda _: session.store_final_model(self.model, self.status.present, gather))

    def _attach_engine(self, client: SwarmClient) -> tuple[int, tuple[str, ...]]:
        client.engine.attach(self._state)
        equal_steps = client.gossip_engine.equal_steps
        equal_steps.count_collectives = partial(count_job_collectives, num_peer_ranks=self._ranks.size)
        return client.network.identity.peer_index, client.network.identity.multiaddrs

    def _new_sampler(self, client: SwarmClient, dataset: Sized, *, shuffle: bool) -> PeerSampler:
        layers = training_batch_norm_layers(self.model)
        layout = sampler_layout(check_dataset("peer.sampler", dataset), seed=self._seed, shuffle=shuffle)
        return client.work.add(
            layout._replace(order=next(self._orders) if shuffle else 0),
            partial(
                PeerSampler,
                num_peers=self._num_peers,
                num_reported=lambda: self._samples_seen,
                is_only_source=lambda: len(client.work.sources) == 1,
                needs_full_batches=bool(layers),
                warn=self._notify,
            ),
        )

    def _schedule_progress(self, total_steps: float) -> float | None:
        """Returns the progress for a schedule. One with a step for each epoch advances only between epochs."""
        in_epochs = self._work_loops[0].progress_in_epochs(total_steps) if self._work_loops else None
        return self.swarm_progress if in_epochs is None else in_epochs

    @contextlib.contextmanager
    def _follow_work(self, loader: PeerLoader) -> Iterator[None]:
        """Ends the schedules with the outermost loop over a loader's work."""
        self._work_loops.append(loader)
        try:
            yield
        finally:
            self._work_loops.remove(loader)
            for follower in self._followers if not self._work_loops else ():
                follower.has_ended = True

    def _place_among_live_peers(self) -> tuple[int, int]:
        peers = sorted({self.peer_index, *self.status.present})
        return peers.index(self.peer_index), len(peers)

    def _serve_while_waiting(self) -> None:
        assert self.swarm_client is not None
        with self._state.lock.hold():
            self.swarm_client.serve_while_waiting(self.local_step)

    def _notify(self, text: str) -> None:
        """Shows the user a notice. It does nothing in ranks other than 0."""
        if self.swarm_client is not None:
            self.swarm_client.output.notify(text)

    def _refresh_status(self) -> None:
        self._call_on_rank_zero(lambda _: None)

    def _on_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        has_updated = not self._empty_steps.is_empty(optimizer) and not self._overflows.is_skipped(optimizer)
        if has_updated and self._record_optimizer_step(optimizer):
            self._advance_step()

    def _on_other_optimizer_step(self, optimizer: Optimizer) -> None:
        """Handles a step of an optimizer that the loop has not passed to `join`."""
        found = self._found_optimizers
        if found is None or not found.trains_model(optimizer):
            self._record_optimizer_step(optimizer)
        elif found.has_updated(optimizer) and self._record_optimizer_step(optimizer) and found.ends_step(optimizer):
            self._state.set_optimizer(optimizer)
            self._advance_step()

    def _record_optimizer_step(self, optimizer: Optimizer) -> bool:
        """Records an optimizer's step. Returns False if torch has already called the hook for the same step."""
        return bool(self._state.optimizer_steps.record(optimizer))

    def _advance_step(self) -> list[RoundReport]:
        if os.getpid() != self._pid:
            raise UserError(f"process {self._pid} has joined, not this one, which was forked from it: join here")
        if self.has_left:
            self._warn_of_step_after_leaving()
            return []
        if is_capturing_graph():
            raise UserError(
                "a CUDA graph is capturing this step, but its replays run no Python, so nothing would be averaged: "
                "join without optimizer=, and call peer.step() after each replay"
            )
        if not self.has_stepped_or_left.is_set():
            self.has_stepped_or_left.set()
        self.local_step += 1
        return self._report_steps_to_swarm_client(1) if self._uneven_inputs.is_step_taken_by_all_ranks() else []

    def _sync_ranks_after_uneven_steps(self, is_last_joiner: bool) -> None:
        """Counts the steps that only some ranks took, and gives all ranks the state of one that took them all."""
        own_samples = (self._samples_seen - self._samples_at_last_step) // self._ranks.size
        gathered = self._ranks.start_all_gather(is_last_joiner, self.local_step, own_samples)()
        are_last, steps, samples = zip(*gathered, strict=True)
        self._state.copy_from_rank(are_last.index(True))
        self.local_step = max(steps)
        self._samples_seen = self._samples_at_last_step + sum(samples)
        if not (num_steps := self.local_step - self._last_common_step):
            return
        if self.swarm_client is not None and not self._has_warned_of_uneven_inputs:
            self._has_warned_of_uneven_inputs = True
            self.swarm_client.output.notify(
                f"a rank ran out of batches after local step {self._last_common_step}, and others went on to "
                f"{self.local_step}: rounds pause from then until the join block ends"
            )
        self._pending_reports = self._report_steps_to_swarm_client(num_steps)

    def _report_steps_to_swarm_client(self, num_steps: int) -> list[RoundReport]:
        self._state.count_samples(
            self._samples_seen - self._samples_at_last_step if self._counts_samples else num_steps
        )
        self._samples_at_last_step = self._samples_seen
        if self.swarm_client is not None:
            self.swarm_client.work.count_step(is_reported=self._counts_samples)
            self._warn_of_restarted_schedule(self.swarm_client)
            if (data_wait := self._state.data_waits.take_record(self.peer_index)) is not None:
                self.swarm_client.output.queue_records(data_wait)
        self.local_step, reports, gains = self._call_on_rank_zero(
            lambda client: (*client.after_step(self.local_step), self._state.step_gain.gains)
        )
        self._state.step_gain.begin_local_step(gains)  # the ranks must take the same steps
        self._last_common_step = self.local_step
        self._stepped_at = time.monotonic()
        reports = [*self._pending_reports, *reports]
        self._pending_reports = []
        return reports

    def _warn_of_restarted_schedule(self, client: SwarmClient) -> None:
        joined_at = self._late_join_step
        self._late_join_step = None
        if joined_at is None or self._optimizer is None:
            return
        if any("initial_lr" in group for group in self._optimizer.param_groups):  # every scheduler of torch adds it
            client.output.notify(
                f"it joined at local step {joined_at}, but its scheduler does not know that, so its learning rate may "
                "differ from the swarm's: add scheduler = peer.follow_progress(scheduler)"
            )

    def _warn_of_step_after_leaving(self) -> None:
        if self._session is not None:
            self._session.raise_if_stopping()
        if self.swarm_client is not None and not self._has_warned_after_leaving:
            self._has_warned_after_leaving = True
            self.swarm_client.output.notify("the loop trains on after leave(), so its steps are no longer averaged")

    def _run_final_round(self, client: SwarmClient) -> FinalResult:
        final = client.run_final_round(self.local_step)
        if not isinstance(client.output, Session):  # a driver prints a summary
            client.output.report_end(final, client.status().rounds)
        return final
