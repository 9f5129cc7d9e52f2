"""`engine=hivemind`: runs an unmodified `hivemind.Optimizer(use_local_updates=True)` and observes its rounds.

The subclasses here only record what each round received, which hivemind merely logs. The start barrier and the final
round come from the `gossip` engine, because hivemind has neither. An averager that is killed during an all-reduce
leaves a lock held, which blocks its peer.

The options follow hivemind's documentation and tests for small swarms on a fast network, except that
`delay_state_averaging` is off. A local update waits for a background round anyway, and the progress tracker mistakes
that wait for progress of the others, which makes a round due after every local step.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import math
import multiprocessing
import time
from multiprocessing.context import ForkProcess
from multiprocessing.process import BaseProcess
from typing import Any, AsyncIterator, ClassVar  # noqa: UP035 - hivemind recognizes streaming RPCs by this type

import hivemind
from hivemind.averaging.control import StepControl
from hivemind.averaging.group_info import GroupInfo
from hivemind.optim.state_averager import TrainingStateAverager
from hivemind.p2p import P2P, P2PContext, P2PDaemonError, PeerID
from hivemind.proto import averaging_pb2
from hivemind.utils import MPFuture

from ray_gossip.config.gossip import WorkShare
from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError, UserError, first_line
from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Code
from ray_gossip.events.records import RoundReport
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.link.commands import SwarmEntry
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.network.dht import configure_hivemind_logs, install_fork_hooks, stop_dht
from ray_gossip.swarm.network.transport import Transport
from ray_gossip.swarm.protocol.members import MembershipView
from ray_gossip.system.addresses import PortReserver
from ray_gossip.system.linux import create_memfd

_MATCHMAKING_S = 3.0  # as in hivemind's quickstart
_BYTES_PER_S = 100e6 / 8  # network speed, as in hivemind's example
# hivemind's defaults suit intervals of minutes: it reads the swarm's progress every 0.5 to 10 s, first after 3 s. These
# values come from its own tests of short runs.
_REFRESH_S = {"min_refresh_period": 0.1, "default_refresh_period": 0.2, "max_refresh_period": 0.5}


async def _count_message_bytes(
    messages: AsyncIterator[averaging_pb2.AveragingData],
) -> AsyncIterator[averaging_pb2.AveragingData]:
    async for message in messages:
        _InstrumentedAverager.bytes_sent += message.ByteSize()
        yield message


class _InstrumentedAverager(TrainingStateAverager):
    """hivemind's averager, extended to report what each round received and sent."""

    _rpc_handlers = None
    _stub_type = None
    # It forks, whatever start method the program has chosen: its futures and tensors cannot be pickled.
    _Popen = staticmethod(ForkProcess._Popen)
    _after_fork = staticmethod(BaseProcess._after_fork)  # type: ignore[attr-defined]
    bytes_sent: ClassVar = 0  # since the previous round; each process has one averager

    @classmethod
    def get_stub(cls, p2p: P2P, peer: PeerID, *, namespace: str | None = None) -> Any:
        """Returns a new stub of a groupmate, which counts the bytes of the parts sent to it."""
        stub = super().get_stub(p2p, peer, namespace=namespace)
        send_parts = stub.rpc_aggregate_part
        stub.rpc_aggregate_part = lambda parts: send_parts(_count_message_bytes(parts))
        return stub

    def __init__(self, **options: Any) -> None:
        # Each round's result, the peer ids of its group, and when it ended.
        self.observed: multiprocessing.SimpleQueue[tuple[RoundResult, list[str], float]] = multiprocessing.SimpleQueue()
        self._round_numbers = itertools.count()
        super().__init__(**options)

    def run_in_background(self, await_ready: bool = True, timeout: float | None = None) -> None:
        """Starts the process like hivemind's method, but without making the parent ignore Ctrl-C."""
        self.start()
        if await_ready:
            self.wait_until_ready(timeout)

    async def _step(self, *, step: StepControl, future_for_init: MPFuture[Any]) -> None:
        started = self._began = time.monotonic()
        self._group: GroupInfo | None = None
        self._share = 0.0
        await super()._step(step=step, future_for_init=future_for_init)
        error = None if step.cancelled() else step.exception()
        if step.weight == 0 or (step.cancelled() and self._group is None):
            return  # a pre-scheduled round that hivemind cancelled or joined only to assist others
        peer_ids = self._group.peer_ids if self._group is not None else (self.peer_id,)
        why = first_line(error)[:MAX_DETAIL_CHARS] if error else ""
        result = RoundResult(round=next(self._round_numbers), outcome="averaged", bytes_sent=self.bytes_sent)
        _InstrumentedAverager.bytes_sent = 0
        is_alone = len(peer_ids) == 1
        if is_alone or why or self._share != 1.0:
            result.outcome = "alone" if is_alone else "failed" if why else "partial"
            result.causes = (Cause(Code.OTHER, why) if why else Cause(Code.INCOMPLETE, f"{self._share:.0%}"),)
        result.matchmaking_s = self._began - started if self._group else time.monotonic() - started
        result.allreduce_s = time.monotonic() - self._began if self._group else 0.0
        self.observed.put((result, [peer_id.to_base58() for peer_id in peer_ids], time.time()))

    async def _run_allreduce_inplace_(self, tensors: Any, group_info: GroupInfo, *args: Any, **kwargs: Any) -> None:
        self._group = group_info
        self._began = time.monotonic()
        await super()._run_allreduce_inplace_(tensors, group_info, *args, **kwargs)
        container = (await asyncio.shield(self._running_groups[group_info.group_id])).tensor_part_container
        self._share = 1.0 - container.failed_size / container.total_size

    async def rpc_aggregate_part(
        self, stream: AsyncIterator[averaging_pb2.AveragingData], context: P2PContext
    ) -> AsyncIterator[averaging_pb2.AveragingData]:
        async for message in _count_message_bytes(super().rpc_aggregate_part(stream, context)):
            yield message

    async def _shutdown(self, timeout: float | None) -> None:
        """Cancels running all-reduces. hivemind's method mistakes their futures for them, and ends with a traceback."""
        for future in list(self._running_groups.values()):
            if future.done() and not future.cancelled():
                future.result().finalize(cancel=True)
        with contextlib.suppress(OSError, P2PDaemonError, asyncio.TimeoutError):  # the daemon may be dead
            await asyncio.wait_for(self.remove_p2p_handlers(self._p2p, namespace=self.prefix), timeout)


class _InstrumentedOptimizer(hivemind.Optimizer):
    """hivemind's optimizer with the observed averager. It also measures how long a round blocks local steps."""

    blocked_s = 0.0  # in the last round

    def _update_global_epoch(self, grad_scaler: Any) -> None:
        started = time.monotonic()
        super()._update_global_epoch(grad_scaler)
        self.blocked_s = time.monotonic() - started

    def _make_state_averager(self, **options: Any) -> _InstrumentedAverager:
        return _InstrumentedAverager(
            dht=self.dht,
            prefix=f"{self.run_id}_state_averager",
            min_matchmaking_time=self.matchmaking_time,
            allreduce_timeout=self.allreduce_timeout,
            shutdown_timeout=self.shutdown_timeout,
            offload_optimizer=self.offload_optimizer,
            custom_gradients=self.offload_optimizer,
            status_loglevel=self.status_loglevel,
            next_chunk_timeout=self.next_chunk_timeout,
            client_mode=self.client_mode,
            auxiliary=self.auxiliary,
            start=True,
            **options,
        )


class HivemindEngine(GossipEngine):
    """Replaces the rounds of `GossipEngine` by hivemind's own local updates. Joining and the final average stay."""

    def __init__(self, config: Config, network: NetworkClient) -> None:
        super().__init__(config, network)
        identity = network.identity
        self.config = config
        install_fork_hooks()
        configure_hivemind_logs()
        self._ports = PortReserver(config.swarm.port_range)
        listen = ListenOptions(
            (f"{identity.multiaddrs[0].partition('/tcp/')[0]}/tcp/0",), secret=identity.secret
        ).with_port_in_range(self._ports)
        self._transport, entry = Transport(), SwarmEntry(identity.multiaddrs, None, (), config.swarm.start_s)
        self.dht = self._transport.start(create_memfd("ray_gossip identity"), listen, entry)
        self.run_id = identity.swarm_settings.run_id
        self._averaged_bytes = 4 * network.memory.snapshot.numel()
        network.update_record(process=self.dht.peer_id.to_base58())
        self._optimizer: _InstrumentedOptimizer | None = None

    @property
    def peers_with_data_shard(self) -> None:
        """hivemind does not expose them."""

    def attach(self, state: TrainingState) -> None:
        """Wraps the trainer's optimizer. hivemind runs one optimizer step with zero gradients here."""
        gossip = self.config.gossip
        batch_size = self.config.data.batch_size * self.config.train.accumulate
        matchmaking_s = gossip.matchmaking_s or _MATCHMAKING_S
        round_s = matchmaking_s + 2 * self._averaged_bytes / _BYTES_PER_S  # hivemind advises a timeout of twice this
        if gossip.group_size > 1:
            self._optimizer = state.optimizer = _InstrumentedOptimizer(
                dht=self.dht,
                run_id=f"{self.run_id}-hivemind",
                optimizer=state.optimizer,
                use_local_updates=True,
                delay_state_averaging=False,
                batch_size_per_step=batch_size,
                # hivemind counts the swarm's samples: this is `steps` local steps of every peer
                target_batch_size=batch_size * gossip.interval_steps_or_default * self.config.swarm.num_peers,
                matchmaking_time=matchmaking_s,
                # This also limits how long the last peer blocks in a round after all others have left.
                averaging_timeout=min(gossip.allreduce_s, 2 * round_s),
                shutdown_timeout=1.0,
                tracker_opts=_REFRESH_S,
                averager_opts={
                    # Otherwise a peer that is one round late stays late, and finds a round due after every step.
                    "sync_epoch_when_averaging": True,
                    "target_group_size": gossip.group_size,
                    "min_group_size": gossip.resolved_min_group_size,
                    "averaging_alpha": gossip.alpha,
                    "request_timeout": min(3.0, matchmaking_s / 2),
                },
            )
        super().attach(state)

    def join(self, *, num_initial_peers: int, local_step: int = 0, has_swarm_model: bool = False) -> MembershipView:
        """Joins like `GossipEngine.join`. hivemind's own rounds always count from 0."""
        view = super().join(num_initial_peers=num_initial_peers, local_step=local_step, has_swarm_model=has_swarm_model)
        if self._optimizer is not None:  # restart its clock, so that the wait for others is not taken for a slow step
            self._optimizer.tracker.report_local_progress(self._optimizer.local_epoch, samples_accumulated=0)
        return view

    def join_running_swarm(self, *, own_step: int | None = None) -> int:
        """Raises UserError: hivemind joins through its progress tracker, which has no round numbers."""
        raise UserError("engine=hivemind cannot join a running swarm here; use engine=gossip")

    def set_share(self, share: WorkShare, *, is_starting: bool = False) -> None:
        """Does nothing, because hivemind decides who waits."""

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        """Shuts hivemind's optimizer down and returns its last reports. Its rounds end within a local step."""
        return [*self.after_step(local_step), *self._shutdown_optimizer(local_step, cancels=within_s < math.inf)]

    def restore_from_peer(self, local_step: int, why: str) -> list[RoundReport]:
        """Raises UserError: hivemind downloads models only through its progress tracker."""
        raise UserError("engine=hivemind cannot restore a diverged peer; use engine=gossip")

    def after_step(self, local_step: int) -> list[RoundReport]:
        """Returns reports of the rounds that hivemind has ended since the last call."""
        self.network.signals.record_step(0.0)
        self.network.restart_if_dead_or_hung()
        if death := self._transport.wait_for_exit(within_s=0.0):
            raise SwarmError(death)
        if self._optimizer is None:
            return []
        if not self._optimizer.is_alive():
            raise SwarmError("the averager process of this peer died")
        return self._take_round_reports(self._optimizer, local_step)

    def shutdown(self) -> None:
        """Leaves the swarm and ends the processes of both engines."""
        self._shutdown_optimizer(0, cancels=True)
        super().shutdown()
        stop_dht(self.dht)
        self._ports.release()

    def _shutdown_optimizer(self, local_step: int, *, cancels: bool) -> list[RoundReport]:
        optimizer = self._optimizer
        self._optimizer = None
        if optimizer is None or not optimizer.is_alive():
            return []
        if cancels and optimizer.scheduled_state is not None:
            optimizer.scheduled_state.cancel()  # otherwise the shutdown waits up to averaging_timeout for the round
            optimizer.scheduled_state = None
        optimizer.shutdown()
        return self._take_round_reports(optimizer, local_step)

    def _take_round_reports(self, optimizer: _InstrumentedOptimizer, local_step: int) -> list[RoundReport]:
        observed = optimizer.state_averager.observed
        reports: list[RoundReport] = []
        while not observed.empty():
            result, peer_ids, wall_time = observed.get()
            result.group = tuple(each.peer_index for each in self.network.view.members if each.process in peer_ids)
            report = result.to_report(
                peer_index=self.peer_index,
                began_at=local_step,
                ended_at=local_step,
                interval_steps=None,
                blocked_s=optimizer.blocked_s,
            )
            reports.append(dataclasses.replace(report, wall_time=wall_time, moved=None))  # it is not measured
        return reports
