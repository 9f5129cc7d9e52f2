"""The two kinds of `PeerRuntime`: that of rank 0, which talks to the swarm, and that of the other ranks."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from ray_gossip.checkpoints.writer import WITHOUT_FILE
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Progress, SampleCounts
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.session import Session
from ray_gossip.loop.stderr_reporter import NO_STEPS
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.streams import StreamOrders
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.weight_loads import WeightLoads

_Result = TypeVar("_Result")


def create_runtime(
    state: LoopState, client: SwarmClient | None, saved: LoopCheckpointState, **options: Any
) -> PeerRuntime:
    """Returns the runtime of this rank. Only rank 0 has a client. See `PeerRuntime` for the options."""
    if client is None:
        return FollowerRuntime(state, saved, **options)
    return RankZeroRuntime(state, client, saved, **options)


class _ReportedProgress(NamedTuple):
    """What the driver has been told last."""

    at: float  # by `time.monotonic`
    local_step: int = 0
    samples: int = 0
    work: SampleCounts | None = None


class RankZeroRuntime(PeerRuntime):
    """The runtime of rank 0, which is the only rank of most peers."""

    swarm_client: SwarmClient

    def __init__(self, state: LoopState, client: SwarmClient, saved: LoopCheckpointState, **options: Any) -> None:
        self.swarm_client = client
        self.stream_orders = client.stream_orders
        self._reported = _ReportedProgress(time.monotonic())
        super().__init__(state, saved, **options)

    @property
    def is_leader(self) -> bool:
        return self.swarm_client.is_leader

    @property
    def samples(self) -> int:
        if self.ranks.size > 1:  # all ranks must see the same value
            return super().samples
        return self.samples_seen or self.swarm_client.status().num_sampled

    @property
    def swarm_progress(self) -> float | None:
        if self.ranks.size > 1:  # all ranks must see the same value
            return super().swarm_progress
        return self.swarm_client.swarm_progress

    @property
    def sample_counts(self) -> SampleCounts | None:
        return self.swarm_client.work.counts if self.has_begun else None

    @property
    def swarm_step(self) -> int | None:
        return self.swarm_client.work.swarm_step(self.num_peers) if self.has_begun else None

    @property
    def _total_samples(self) -> int:
        """Includes the samples of this peer's earlier incarnations."""
        return self.samples + (self.session.earlier_samples if self.session is not None else 0)

    @property
    def notifier(self) -> Notifier:
        return self.swarm_client.output.notifier

    def take_progress(self) -> Sequence[Progress]:
        before = self._reported
        now = _ReportedProgress(time.monotonic(), self.local_step, self.samples, self.sample_counts)
        if now.local_step == before.local_step and now.work == before.work:
            return []
        self._reported = now

        is_last = self.has_finished_steps or self.swarm_progress == 1
        groups = [] if self.optimizer is None else self.optimizer.param_groups
        progress = Progress(
            peer_index=self.peer_index,
            wall_time=time.time(),
            local_step=now.local_step,
            samples=self._total_samples,
            data_epoch=math.nan,
            lr=float(groups[0]["lr"]) if groups else None,
            samples_per_s=(now.samples - before.samples) / max(now.at - before.at, 1e-9),
            share_done=self.swarm_progress,
            work=now.work,
            swarm_step=self.swarm_step,
            data_wait_share=self.state.data_waits.take_share(),
            compute_s=self.swarm_client.compute_timer.mean_s(may_wait=is_last),
            first_steps_s=self.swarm_client.compute_timer.take_first_steps_s(),
            clock=self.swarm_client.training_clock.reading,
        )
        return [progress]

    def share_work(self, add: Callable[[PeerWork], _Result]) -> _Result:
        with self.ranks.forward_errors_to_other_ranks():
            return add(self.swarm_client.work)

    def watch_weight_loads(self) -> None:
        sharded = self.state if isinstance(self.state, ShardedState) else None
        self._weight_loads = WeightLoads(self.averaged, self.optimizer, sharded)
        self.swarm_client.engine.weight_loads = self._weight_loads

    def copy_state(self, own: Mapping[str, Any], *, is_checkpoint: bool = False) -> dict[str, Any]:
        client = self.swarm_client
        positions = client.work.state_dicts() if self.has_begun else next(iter(self.saved.positions), ())
        if is_checkpoint and self.session is not None and not self.session.stores_model:
            return {
                "local_step": self.local_step,
                "samples": self._total_samples,
                "samplers": positions,
                WITHOUT_FILE: True,
            }

        state = self.saved.state_dict(
            own,
            local_step=self.local_step,
            samples=self._total_samples,
            positions=positions,
            averaging_state=client.engine.copy_averaging_state(),
            averaged=self.averaged.averaged_names(),
            on_optimizer_error=self._warn_of_unsaved_optimizer if is_checkpoint else None,
        )
        state["round"] = client.network.last_started_round
        state["generation"] = self.status.generation
        state["worth"] = tuple(client.engine.final_worth(self.local_step).worth)
        state["rescale"] = client.engine.gossip.rescale
        state["equal_steps"] = client.engine.gossip.equal_steps
        state["low_rank"] = client.engine.gossip.low_rank
        return state

    def leave_at_exit(self) -> None:
        client = self.swarm_client
        if not self.has_left and not self.is_forked and self._is_safe_to_read_model():
            client.engine.wait_for_round()
            if not self.has_stepped_or_left.is_set():
                self.notifier.say("no_steps", NO_STEPS)
            if not isinstance(client.output, Session):
                client.output.report_end(None, self.status.rounds)
        super().leave_at_exit()

    def _on_begin(self, **work: Any) -> None:
        self._reported = self._reported._replace(at=time.monotonic(), local_step=self.local_step)
        client = self.swarm_client
        client.announce_emulation()
        client.forward_reports()
        client.drift_check = DriftCheck(self.averaged, self.optimizer, self.state.gradients.broadcast_names)
        client.start_sharing(
            saved=self.saved.positions, on_wait=self._serve_while_waiting, notifier=self.notifier, **work
        )

    def _on_step(self) -> None:
        if self.swarm_client.work.has_samples_in_step:
            self.swarm_client.engine.set_share("shared")
        self.swarm_client.work.count_step(is_reported=self._counts_samples)
        self._warn_of_restarted_schedule()
        if self.swarm_client.speed_meter.count_step():
            self.swarm_client.speed_meter.measure(self.samples, compute_s=self.swarm_client.compute_timer.recent_s)

        data_wait = self.state.data_waits.take_record(self.peer_index)
        if data_wait is not None:
            self.swarm_client.output.queue_records(data_wait)

    @contextlib.contextmanager
    def _leaving_swarm(self, *, agree: bool) -> Iterator[None]:
        try:
            self.swarm_client.stop_sampling()
            yield
            if not agree and not self.state.is_sharded and self._is_safe_to_read_model():
                self.swarm_client.warn_of_drift()
        finally:
            self._disconnect()
            self.swarm_client.shutdown()

        # The copy is made only now, because the network process has released its memory.
        if agree and self.session is not None and not self.state.is_sharded:
            with self.state.optimizer_eval_mode():
                self.session.store_final_model(self.model, self.status.present)

    def _serve_while_waiting(self) -> None:
        with self.state.lock.hold():
            self.swarm_client.serve_while_waiting(self.local_step)

    def _warn_of_unsaved_optimizer(self, why: str) -> None:
        self.notifier.say_once(
            "checkpoint_lacks_optimizer",
            f"its checkpoints lack the optimizer's state, so a resumed run resets it: {why}",
        )

    def _warn_of_restarted_schedule(self) -> None:
        joined_at = self.late_join_step
        self.late_join_step = None
        if joined_at is None or self.optimizer is None or self.averages_gradients:
            return
        if any("initial_lr" in group for group in self.optimizer.param_groups):  # every scheduler of torch adds it
            self.notifier.say(
                "schedule_restarted",
                f"it joined at local step {joined_at}, but its scheduler does not know that, so its learning rate may "
                "differ from the swarm's: add scheduler = peer.follow_progress(scheduler)",
            )


class FollowerRuntime(PeerRuntime):
    """The runtime of the other ranks. They take part in the collective calls, and report nothing."""

    swarm_client = None
    is_leader = False
    sample_counts = None
    swarm_step = None

    def __init__(self, state: LoopState, saved: LoopCheckpointState, **options: Any) -> None:
        super().__init__(state, saved, **options)
        self.stream_orders = StreamOrders() if self.session is None else self.session.stream_orders

    @property
    def notifier(self) -> Notifier:
        return Notifier(lambda _: None)

    def take_progress(self) -> Sequence[Progress]:
        return []

    def share_work(self, add: Callable[[PeerWork], object]) -> None:
        pass

    def watch_weight_loads(self) -> None:
        if isinstance(self.state, ShardedState):  # otherwise rank 0 sees all weights
            self._weight_loads = WeightLoads(self.averaged, self.optimizer, self.state)

    def copy_state(self, own: Mapping[str, Any], *, is_checkpoint: bool = False) -> dict[str, Any]:
        raise UserError("peer.state_dict() holds the state of the whole peer: call it in rank 0 only")

    def _on_begin(self, **work: Any) -> None:
        pass

    def _on_step(self) -> None:
        pass

    @contextlib.contextmanager
    def _leaving_swarm(self, *, agree: bool) -> Iterator[None]:
        try:
            yield
        finally:
            self._disconnect()
