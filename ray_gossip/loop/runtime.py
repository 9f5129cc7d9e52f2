"""The runtime behind a `LoopPeer`. Hosts, the built-in trainer and the integrations use it by its public members.

Each rank of a peer has one. `PeerRuntime` has what all ranks do in the same order, because it is collective. Rank 0
alone talks to the swarm (`RankZeroRuntime`), and the other ranks receive its results (`FollowerRuntime`).
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Outcome, Progress, RoundReport, SampleCounts
from ray_gossip.loop.backward_hooks import BackwardHooks
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.collectives import count_job_collectives
from ray_gossip.loop.ddp_hooks import has_reducer
from ray_gossip.loop.session import Session
from ray_gossip.loop.stderr_reporter import NO_STEPS
from ray_gossip.loop.step_hooks import StepHooks
from ray_gossip.loop.swarm_client import SwarmClient, SwarmStatus
from ray_gossip.loop.uneven_inputs import UnevenInputs
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.schedule_follower import ScheduleFollower
from ray_gossip.loop.work.streams import StreamOrders
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.master_copies import MasterCopyCheck
from ray_gossip.state.tensors.device import is_capturing_graph, without_cpu_autocast
from ray_gossip.state.torch_names import can_count_collectives, describe_lost_features
from ray_gossip.state.weight_loads import WeightLoads
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.system.current_exception import current_exception

_Result = TypeVar("_Result")

_MAX_PENDING_REPORTS = 1000
_NUM_SAMPLED_WEIGHTS = 256
_ROUNDS_WITHOUT_STEP = 100  # more than a loop accumulates
_OTHER_RANKS_S = 120.0  # rank 0 of a sharded model waits this long for the others to call `checkpoint` too


class PeerRuntime(ABC):
    """Counts the steps of one rank, and takes it through the life of its peer: begin, step, save and leave.

    Creating it is a collective call. Members that `LoopPeer` also has are documented there.

    Args:
        saved: the state from which the loop resumes, if any.
        optimizer: the optimizer whose steps are counted. None: the loop calls `step`.
        session: the connection to the driver. None for a script that has called `join` by itself.
        seed: the seed of the swarm.
        ddp_models: the wrappers of the model, which the loop may pass to torch's `Join`.

    Attributes:
        swarm_client: the connection to the swarm, which only rank 0 has.
        status: what rank 0 knew at the latest `call_on_rank_zero`. It is the same in all ranks.
        num_peers: the size of the swarm when this peer began.
        late_join_step: set if the peer joined a running swarm, until its first step has checked the scheduler.
        loop_peer: keeps the script's object alive for `LoopPeer.earlier`, even if the script has dropped it.
    """

    swarm_client: SwarmClient | None
    stream_orders: StreamOrders
    status: SwarmStatus
    loop_peer: object

    def __init__(
        self,
        state: LoopState,
        saved: LoopCheckpointState,
        *,
        optimizer: Optimizer | None = None,
        session: Session | None = None,
        seed: int = 0,
        ddp_models: Sequence[DistributedDataParallel] = (),
    ) -> None:
        self.state = state
        self.model = state.model
        self.averaged = state.averaged
        self.ranks = state.ranks
        self.optimizer = optimizer
        self.session = session
        self.seed = seed
        self.saved = saved
        saved.gather = state.copy_to_host if state.is_sharded else None

        # The stage of its life.
        self.num_peers = 1
        self.late_join_step: int | None = None
        self.has_begun = False
        self.has_stepped_or_left = threading.Event()
        self.has_finished_steps = False
        self.has_left = False
        self.final: FinalResult | None = None
        self._pid = os.getpid()
        self._all_ranks_save = False  # all ranks are known to call `checkpoint` and `state_dict`
        self._sample_at_checkpoint: Tensor | None = None  # see `has_swapped_weights`

        # Steps and samples.
        self.local_step = 0
        self.samples_seen = 0
        self._counts_samples = False  # the loop has called `saw` or `step(samples=...)`
        self._samples_at_last_step = 0
        self._last_common_step = 0  # the latest local step that all ranks took together
        self._pending_reports: list[RoundReport] = []  # of a backward pass or a `Join` block, for the next `step`
        self._began_at = self._stepped_at = time.monotonic()

        self.peer_index, self.multiaddrs = self.call_on_rank_zero(self._attach_engine)
        gossip = self.call_on_rank_zero(lambda client: client.engine.gossip)
        state.optimizer_steps.declare(gossip.normalized_optimizers)

        # Hooks into the loop.
        self.averages_gradients = gossip.averages_gradients
        self.are_rounds_paused = False  # DDP itself averages the gradients, until the end of a `Join` block
        self.backward_hooks = BackwardHooks(
            state.averaged, ddp_models, on_backward=self._average_gradients, before_broadcast=self._broadcast_buffers
        )
        for wrapper in filter(has_reducer, ddp_models) if self.averages_gradients else ():
            state.gradients.follow_wrapper(wrapper.modules_buffers, are_broadcast=wrapper.broadcast_buffers)
        self.schedule_followers: list[ScheduleFollower] = []
        self._uneven_inputs = UnevenInputs(
            ddp_models if self.ranks.size > 1 else (), self.ranks, catch_up=self._sync_ranks_after_uneven_steps
        )
        self._weight_loads: WeightLoads | None = None
        self._master_copies = MasterCopyCheck(state.averaged, state.optimizer_steps)
        self.step_hooks = StepHooks(state, optimizer, on_local_step=self.step)
        atexit.register(self.leave_at_exit)  # else the others would wait for a loop that has failed

    @property
    def is_forked(self) -> bool:
        """Whether this process is a child of the one that joined. It has inherited this object, but is no peer."""
        return os.getpid() != self._pid

    @property
    def samples(self) -> int:
        return self.samples_seen or self.status.num_sampled

    @property
    def swarm_progress(self) -> float | None:
        return self.status.progress

    @property
    def train_s(self) -> float:
        return self._stepped_at - self._began_at

    def call_on_rank_zero(self, action: Callable[[SwarmClient], _Result], *, name: str = "") -> _Result:
        """Runs an action in rank 0, and gives all ranks its result and its changes to the model. All ranks call it."""
        with without_cpu_autocast():
            result, self.status = self.ranks.call_on_rank_zero(
                self.swarm_client, lambda client: (action(client), client.status()), name=name
            )
        return result

    def refresh_status(self) -> None:
        self.call_on_rank_zero(lambda _: None)

    # Beginning

    def begin_at(self, local_step: int, *, num_peers: int = 1, is_first_start: bool = False, **work: Any) -> None:
        """Starts counting at this local step, once the peer is in the swarm.

        Args:
            num_peers: the number of peers that it starts with.
            is_first_start: it is an initial peer, and has no saved position that the others lack.
            work: arguments of `PeerWork`.
        """
        self.num_peers = self.call_on_rank_zero(lambda _: num_peers)
        if local_step > self.saved.local_step:
            self.late_join_step = local_step
        self.local_step = local_step
        self._last_common_step = local_step
        self._began_at = self._stepped_at = time.monotonic()

        self._on_begin(is_first_start=is_first_start, **work)
        self.saved.restore_rng_and_hook_optimizer()
        if self.averages_gradients:
            self.backward_hooks.install()
        self.has_begun = True

    def _attach_engine(self, client: SwarmClient) -> tuple[int, tuple[str, ...]]:
        client.engine.attach(self.state)
        if can_count_collectives():
            client.engine.count_collectives = partial(count_job_collectives, num_peer_ranks=self.ranks.size)
        for text in describe_lost_features():
            client.output.notifier.say("torch_release", text)
        return client.network.identity.peer_index, client.network.identity.multiaddrs

    # Steps

    def count_samples(self, samples: int) -> None:
        """Counts a batch of this rank toward the next step. The other ranks are taken to have one of the same size."""
        self._counts_samples = True
        self.samples_seen += samples * self.ranks.size

    def step(self) -> list[RoundReport]:
        if self.is_forked:
            raise UserError(f"process {self._pid} has joined, not this one, which was forked from it: join here")
        if self.has_left:
            if self.session is not None:
                self.session.raise_if_stopping()
            self.notifier.say_once(
                "steps_after_leave", "the loop trains on after leave(), so its steps are no longer averaged"
            )
            return []
        if is_capturing_graph():
            raise UserError(
                "a CUDA graph is capturing this step, but its replays run no Python, so nothing would be averaged: "
                "join without optimizer=, and call peer.step() after each replay"
            )

        if not self.has_stepped_or_left.is_set():
            self.has_stepped_or_left.set()
        self.local_step += 1
        if self.are_rounds_paused or not self._uneven_inputs.is_step_taken_by_all_ranks():
            return []
        return self._pass_steps_to_engine(1)

    def start_generation(self, generation: int) -> None:
        if self.has_left:
            raise UserError("this peer has left its swarm: call start_generation before leave()")
        lowest = max(1, self.status.generation)
        if type(generation) is not int or not lowest <= generation < 2**53:
            raise UserError(f"start_generation({generation!r}): give a whole number from {lowest} on")

        self.call_on_rank_zero(
            lambda client: client.forward_reports(client.engine.start_generation(self.local_step, generation))
        )

    def _broadcast_buffers(self, buffers: list[Tensor]) -> None:
        """Gives rank 0 the buffers of the swarm's leader. DDP then passes them on to the other ranks."""
        if self.swarm_client is None or self.is_forked or self.are_rounds_paused or is_capturing_graph():
            return
        if shared := self.state.gradients.select_broadcast(buffers):
            self.swarm_client.broadcast_buffers(shared, self.local_step)

    def _average_gradients(self) -> None:
        """Ends a backward pass with a round, and gives all ranks its mean."""
        if self.is_forked or self.are_rounds_paused:
            return
        if not self._uneven_inputs.is_step_taken_by_all_ranks():
            raise UserError(
                "a rank of this peer has run out of batches, so it cannot take part in rounds with gradients: give "
                "all ranks the same number of batches, as peer.loader does"
            )
        self.backward_hooks.check_can_average(num_ranks=self.ranks.size)
        self.has_stepped_or_left.set()  # rounds run also for a loop whose steps nobody counts

        averaged = self.call_on_rank_zero(
            lambda client: client.average_gradients(self.local_step, num_ranks=self.ranks.size), name="a backward pass"
        )
        self._pending_reports = [*self._pending_reports[-_MAX_PENDING_REPORTS:], *averaged.reports]
        needs_steps = self.status.progress is not None or self.schedule_followers
        if needs_steps and self.local_step == 0 and len(self._pending_reports) >= _ROUNDS_WITHOUT_STEP:
            self.notifier.say_once("no_steps", NO_STEPS)
        if averaged.kinds and self.ranks.size > 1:
            self.state.gradients.broadcast(self.ranks, averaged.kinds)

        # A loop that has missed steps would compute the learning rate of an earlier one.
        if averaged.taken_step is not None:
            self.local_step = self._last_common_step = averaged.taken_step
            self.state.script_optimizers.broadcast(self.ranks)
            for follower in self.schedule_followers:
                follower.jump_to_swarm()
        if averaged.hyperparameters:
            followed = [follower.optimizer for follower in self.schedule_followers]
            self.state.script_optimizers.set_hyperparameters(averaged.hyperparameters, except_in=followed)

    def _pass_steps_to_engine(self, num_steps: int) -> list[RoundReport]:
        """Returns the rounds that have ended."""
        num_samples = self.samples_seen - self._samples_at_last_step
        self.state.count_samples(num_samples if self._counts_samples else num_steps)
        self._samples_at_last_step = self.samples_seen
        self._on_step()

        if not self.averages_gradients:
            self._master_copies.before_rounds()
        self.local_step, reports, gains = self.call_on_rank_zero(
            lambda client: (*client.after_step(self.local_step), self.state.step_gain.gains)
        )
        if any(report.outcome == "averaged" for report in reports):
            self._master_copies.after_mean()
        self.state.step_gain.begin_local_step(gains)  # the ranks must take the same steps
        self._last_common_step = self.local_step
        self._stepped_at = time.monotonic()

        reports = [*self._pending_reports, *reports]
        self._pending_reports = []
        return reports

    def _sync_ranks_after_uneven_steps(self, is_last_joiner: bool) -> None:
        """Counts the steps that only some ranks took, and gives all ranks the state of one that took them all."""
        own_samples = (self.samples_seen - self._samples_at_last_step) // self.ranks.size
        gathered = self.ranks.start_all_gather(is_last_joiner, self.local_step, own_samples)()
        are_last, steps, samples = zip(*gathered, strict=True)

        self.state.copy_from_rank(are_last.index(True))
        self.local_step = max(steps)
        self.samples_seen = self._samples_at_last_step + sum(samples)

        num_steps = self.local_step - self._last_common_step
        if num_steps:
            self.notifier.say_once(
                "uneven_inputs",
                f"a rank ran out of batches after local step {self._last_common_step}, and others went on to "
                f"{self.local_step}: rounds pause from then until the join block ends",
            )
            self._pending_reports = self._pass_steps_to_engine(num_steps)

    # Saving

    def checkpoint(self, own: Mapping[str, Any]) -> None:
        session = self.session
        if session is None or self.has_left:
            return

        def save() -> None:
            # A value that cannot be stored must not end the run at its first save, ten minutes later.
            if session.checkpoint_saver is not None:
                self.saved.check_own_state(own)
                if session.config.train.loop is not None and not self.state.is_sharded:
                    self._sample_at_checkpoint = self._sample_weights().clone()
            session.checkpoint_if_due(self.local_step, lambda: self.copy_state(own, is_checkpoint=True))

        self._run_save_action("checkpoint", save)

    def has_swapped_weights(self) -> bool:
        """Returns whether the weights may have changed since `checkpoint`, as for the evaluation of an EMA."""
        return self._sample_at_checkpoint is None or not self._sample_at_checkpoint.equal(self._sample_weights())

    def _sample_weights(self) -> Tensor:
        """Returns some values of the last parameter that trains."""
        parameters = self.state.parameters
        last = next((each for each in reversed(parameters) if each.requires_grad), parameters[-1])
        return last.detach().flatten()[:_NUM_SAMPLED_WEIGHTS]

    def state_dict(self, own: Mapping[str, Any]) -> dict[str, Any]:
        state: dict[str, Any] = {}
        self._run_save_action("state_dict", lambda: state.update(self.copy_state(own)))
        return state

    def _run_save_action(self, method: str, action: Callable[[], None]) -> None:
        """Runs an action that may copy the model. If that is sharded, rank 0 runs it while the others send shards."""
        if not self.state.is_sharded:
            action()
            return

        if self.has_left:
            raise UserError(f"peer.{method}() gathers the sharded model from all ranks: call it before leave()")
        self._all_ranks_save = self._all_ranks_save or self.ranks.do_all_ranks_arrive(within_s=_OTHER_RANKS_S)
        if not self._all_ranks_save:
            raise UserError(f"peer.{method}() gathers the sharded model from all ranks: call it in every rank")

        self.ranks.call_on_rank_zero(self.swarm_client, lambda _: action())

    # Leaving

    def leave(self, *, agree: bool = True) -> Outcome | None:
        if self.has_left:
            return None
        self.has_left = True
        self.has_stepped_or_left.set()

        atexit.unregister(self.leave_at_exit)
        self.backward_hooks.close()
        self.step_hooks.close()
        self._master_copies.reset()
        self._uneven_inputs.close()
        if self.is_forked:
            return None

        if agree and self.ranks.size > 1 and sys.exc_info()[1] is not None:
            agree = False  # in a `finally`, the other ranks may never come: they wait for this one's gradients
            self.notifier.say("final_average", "leave() skips the final round, because an exception is being handled")

        with self._leaving_swarm(agree=agree):
            if agree:
                if self.local_step == 0 and not self.status.rounds:
                    self.notifier.say("no_steps", NO_STEPS)
                self.finish_round()
                self.take_final_average()
            if self.state.is_sharded and (agree or self._is_safe_to_read_model()):
                self._gather_final_model()
        return self.final.outcome if self.final is not None else None

    def leave_at_exit(self) -> None:
        """Leaves without the final average: nobody could use it, and the script may be exiting with an error."""
        self.leave(agree=False)

    def finish_round(self) -> None:
        """Applies the round in flight, after the last step. It is the first part of `leave`."""
        self.has_finished_steps = True
        with self.state.lock.hold():
            self.call_on_rank_zero(lambda client: client.finish_round(self.local_step))

    def take_final_average(self) -> None:
        """Waits for the other peers, and averages with them. It is the second part of `leave`."""
        self.call_on_rank_zero(lambda client: client.wait_for_driver_peers(self.local_step))
        with self.state.lock.hold():
            self.state.prepare_final_average()
            self.final = self.call_on_rank_zero(self._run_final_round)

    def _run_final_round(self, client: SwarmClient) -> FinalResult:
        final = client.run_final_round(self.local_step)
        if not isinstance(client.output, Session):  # a driver prints a summary
            client.output.report_end(final, client.status().rounds)
        return final

    def _gather_final_model(self) -> None:
        if (session := self.session) is not None:
            with self.state.optimizer_eval_mode():
                gather = self.state.copy_to_host
                self.call_on_rank_zero(lambda _: session.store_final_model(self.model, self.status.present, gather))

    def _is_safe_to_read_model(self) -> bool:
        """Returns whether the device surely answers: after an error it may be broken, or wait for a dead rank."""
        is_stopped = self.session is not None and self.session.stopping.is_set()
        return not is_stopped and current_exception() is None

    def _disconnect(self) -> None:
        self.ranks.disconnect()
        if self._weight_loads is not None:
            self._weight_loads.close()

    # What differs between rank 0 and the other ranks

    @property
    @abstractmethod
    def is_leader(self) -> bool: ...

    @property
    @abstractmethod
    def sample_counts(self) -> SampleCounts | None:
        """The numbers of asked, done and skipped samples, for the driver. None unless the peers share their work."""

    @property
    @abstractmethod
    def swarm_step(self) -> int | None:
        """How many steps the swarm has taken, counted from the samples that it has trained on."""

    @property
    @abstractmethod
    def notifier(self) -> Notifier:
        """Shows notices to the user. Only that of rank 0 does, so that a peer says nothing twice."""

    @abstractmethod
    def take_progress(self) -> Sequence[Progress]:
        """Returns the driver's record of the steps since the last call, if any."""

    @abstractmethod
    def share_work(self, add: Callable[[PeerWork], _Result]) -> _Result | None:
        """Lets `add` put a loader or sampler into the work that the peers share. Only rank 0 calls `add`."""

    @abstractmethod
    def watch_weight_loads(self) -> None:
        """Makes the engine notice from now on when the loop loads weights."""

    @abstractmethod
    def copy_state(self, own: Mapping[str, Any], *, is_checkpoint: bool = False) -> dict[str, Any]:
        """Returns a copy of the peer's state in host memory. Only rank 0 has that state.

        Args:
            is_checkpoint: it is for a checkpoint of the run, whose failure must not end the training. It then leaves
                out an optimizer that cannot be saved, and says so once. If other peers store the model, it holds only
                the counters and the position.

        Raises:
            ResourceError: the model cannot be saved, so this checkpoint is skipped.
        """

    @abstractmethod
    def _on_begin(self, **work: Any) -> None:
        """Called once the peer has the swarm's model and its first local step."""

    @abstractmethod
    def _on_step(self) -> None:
        """Called before the engine sees a local step."""

    @abstractmethod
    def _leaving_swarm(self, *, agree: bool) -> contextlib.AbstractContextManager[None]:
        """Surrounds the last collective calls, and disconnects afterwards, even if one raises."""
