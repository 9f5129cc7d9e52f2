"""The tensors of a round and of the final average: from the groups that the protocol forms to the new parameters."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor
from typing import NoReturn, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.codec.planning import agree_on_plan
from ray_gossip.codec.quantization import BlockLayout, has_finite_values
from ray_gossip.codec.round_result import FinalResult, MissedMean, RoundResult
from ray_gossip.config import GossipConfig
from ray_gossip.config.gossip import MIN_ROBUST_GROUP
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Causes, Code, attach_peer_indices_to_causes, cause_codes
from ray_gossip.gossip.round_timing import MIN_WAIT_S, QUANTIZED_WAIT_STEPS
from ray_gossip.hive.absence_detection import AbsenceDetector
from ray_gossip.hive.allreduce import AllReduce
from ray_gossip.hive.connections import CONNECT_S, ConnectionPool
from ray_gossip.hive.listening import Listener
from ray_gossip.hive.messenger import ANSWER_S, Messenger
from ray_gossip.hive.quantized_mean import Block, MeanRule, QuantizedAverager, split_floats
from ray_gossip.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.mixing import Sketch
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.protocol.consensus_control import parameter_summary
from ray_gossip.protocol.final_average import OUTCOMES_WITH_MEAN, FinalAverage, Step
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.members import BUILT_GENERATION
from ray_gossip.protocol.membership import Membership
from ray_gossip.protocol.messages import Proposal, RoundPlan
from ray_gossip.protocol.peer import PeerProtocol
from ray_gossip.protocol.rounds import Round, RoundAborted

_MIN_DEADLINE_S = 5.0  # a machine may stall for a second or two
_DEADLINE_FACTOR = 4.0  # times the slowest recent all-reduce
_MIN_SAMPLES = 3  # all-reduces needed to learn a deadline
_RECENT_SAMPLES = 16
_SMALL_STATE = 2**21  # elements, whose arithmetic takes milliseconds

_Result = TypeVar("_Result")


class RoundRunner:
    """Runs this peer's averaging rounds, one at a time, and its final average.

    Args:
        match: hivemind's own matchmaking, for `gossip.schedule=hivemind`. It gets this peer's generation and plan.
    """

    def __init__(
        self,
        gossip: GossipConfig,
        *,
        memory: SharedBuffers,
        layout: BlockLayout,
        protocol: PeerProtocol,
        messenger: Messenger,
        connections: ConnectionPool,
        absence: AbsenceDetector,
        threads: Executor,
        match: Callable[[int, RoundPlan], Awaitable[Group]],
    ) -> None:
        self._gossip = gossip
        self._layout = layout
        self._memory = memory
        self._signals = SharedSignals(memory.signals)
        self._protocol = protocol
        self._membership = protocol.membership
        self._messenger = messenger
        self._connections = connections
        self._absence = absence
        self._averager = GroupAverager(
            connections, protocol.membership, gossip=gossip, size=layout.size, threads=threads, inboxes=memory.inboxes
        )
        self._find_group_with_hivemind = match
        self._quantized = QuantizedAverager(gossip, layout, memory.answer)
        self.listener = Listener(layout, memory.missed_answers, self._signals)
        self._listening = asyncio.Lock()
        self._is_trainer_here = False  # it waits for its own round to begin
        self._cpu_s = time.process_time()

    async def listen(self) -> NoReturn:
        """Takes part in rounds for a trainer that is slow, for as long as this process runs."""
        while True:
            call = await self._messenger.wait_for(self._call_to_listen)
            assert call is not None
            async with self._listening:
                await self._listen_to_round(call)

    async def take_missed_means(self, reference_id: int) -> tuple[MissedMean, ...]:
        """Returns what the trainer has missed since it got this reference. The peer then listens no more."""
        self._is_trainer_here = True
        async with self._listening:
            self._is_trainer_here = False
            return tuple(self.listener.take_missed(reference_id))

    async def run(
        self,
        number: int,
        *,
        plan: RoundPlan,
        local_step: int,
        wait_s: float,
        weight: float = 1.0,
        interval_s: float = 0.0,
        update: OptimizerUpdate | None = None,
    ) -> RoundResult:
        """Runs one round on the message in shared memory. If the outcome is `averaged`, the answer is there too.

        Args:
            wait_s, interval_s: see `Round`.
        """
        membership, control = self._membership, self._protocol.consensus_control
        self._raise_if_replaced()
        if missed := await self.take_missed_means(plan.reference_id):
            # They move the parameters and the reference alike, so the message stays valid.
            plan = plan._replace(reference_id=missed[-1].plan.reference_id)
        if plan.is_lasting:
            number = max(number, self._signals.last_listened_round + 1)
        self._quantized.answer, self._quantized.update = self._memory.answer, update or self._quantized.update
        sent_before = self._averager.bytes_sent - sum(each.bytes_sent for each in missed)
        summary = self._layout.message(self._memory.message, plan).summary.numpy().astype(np.float64)
        norm = float(summary[0])
        after = before = summary[1:] + 0 * norm  # finite only if the whole state is
        is_finite = bool(np.isfinite(before).all())
        round = Round(
            number=number,
            wait_s=wait_s,
            interval_s=interval_s,
            plan=plan,
            excuse=lambda number: self._reason_to_skip_round(number, is_finite=is_finite),
        )
        membership.record_progress(local_step=local_step)
        self._connections.set_expecting_allreduce(True)
        self._protocol.rounds.begin(round)
        if control is not None:
            control.begin_round(round.number, parameter_summary(norm, before))
        result = RoundResult(round=number, outcome="averaged", group=(membership.own.peer_index,), missed=missed)
        try:
            after = before + await self._average(round, plan, weight, result)
            self._absence.reset(round.number, membership)
        except RoundAborted as ended:
            result.outcome, result.causes = ended.outcome, (*ended.causes, *result.causes)
        finally:
            self._end_round()
        indirect = map(membership.record_of, self._connections.indirect_peers)
        result.indirect_peers = tuple(sorted(each.peer_index for each in indirect if each and each.status == "alive"))
        result.round, result.is_early, result.num_axes = round.number, round.is_early, round.num_axes
        result.sketch_before, result.sketch_after = tuple(before.tolist()), tuple(after.tolist())
        result.bytes_sent = self._averager.bytes_sent - sent_before
        result.interval_multiplier = 1 if control is None else control.end_round()
        result.is_isolated, result.is_diverged = membership.is_isolated, not is_finite
        result.cpu_s, self._cpu_s = time.process_time() - self._cpu_s, time.process_time()
        self.listener.record_own_round(result.plan if result.outcome == "averaged" else None)
        self._messenger.advance()  # a groupmate may have begun the next round
        return result

    async def run_final_average(self, *, local_step: int, wait_s: float) -> FinalResult:
        """Averages the snapshot with all members. If the result `has_mean`, shared memory holds the mean."""
        self._raise_if_replaced()
        sent_before = self._averager.bytes_sent
        self._membership.record_progress(local_step=local_step)
        snapshot, compute = self._memory.snapshot, self._averager.compute
        is_finite = await compute(lambda: has_finite_values(snapshot[:, None].view(torch.uint8).numpy()))
        transfer_s = self._gossip.allreduce_timeout_s(2 * snapshot.nbytes)
        final = self._protocol.begin_final_average(wait_s=wait_s, transfer_s=transfer_s)
        if not is_finite:
            final.give_up(Cause(Code.NOT_SENT), Cause(Code.NOT_FINITE))
        outliers: list[Cause] = []
        self._connections.set_expecting_allreduce(True)
        while isinstance(step := await self._messenger.wait_for(lambda: final.result or final.step), Step):
            outliers += await self._run_final_step(final, step)
        self._connections.set_expecting_allreduce(False)
        await self._messenger.flush(within_s=ANSWER_S / 2)  # the others wait for the news of this peer's departure
        assert final.result is not None
        outcome, causes, had_others = final.result
        has_mean = outcome in OUTCOMES_WITH_MEAN
        # Running statistics are left out because their scale is arbitrary, and momentum because it stays noisy.
        parameters = (self._memory.mean if has_mean else snapshot)[: self._layout.num_parameters].numpy()
        sketch = await compute(lambda: Sketch(len(parameters))(parameters))
        return FinalResult(
            outcome=outcome,
            causes=(*causes, *outliers),
            agreed=has_mean or (outcome == "alone" and not had_others),
            vanished_peers=tuple(member.name for member in self._membership.vanished),
            bytes_sent=self._averager.bytes_sent - sent_before,
            sketch=tuple(sketch.tolist()),
        )

    def _call_to_listen(self) -> Proposal | None:
        if self._is_trainer_here or not self._membership.own.is_training:
            return None
        return self.listener.choose_call(self._protocol.rounds.calls)

    async def _listen_to_round(self, call: Proposal) -> None:
        """A round that does not average leaves nothing to do: the trainer's next one finds out what has changed."""
        assert call.plan is not None
        wait_s = max(MIN_WAIT_S, QUANTIZED_WAIT_STEPS * call.plan.step_s)
        round = Round(number=call.stage.round, wait_s=wait_s, plan=call.plan._replace(step_s=0, is_listening=True))
        sent_before = self._averager.bytes_sent
        self._quantized.answer = answer = self.listener.free_memory
        self._signals.record_listening(round.number)
        self._connections.set_expecting_allreduce(True)
        self._protocol.rounds.begin(round)
        try:
            with contextlib.suppress(RoundAborted):
                _, agreed = await self._run_stage(round, answer, 1.0, RoundResult(round=round.number, outcome="alone"))
                self.listener.record_missed_round(agreed, bytes_sent=self._averager.bytes_sent - sent_before)
        finally:
            self._end_round()

    def _end_round(self) -> None:
        self._protocol.rounds.end()
        self._signals.set_in_allreduce(is_running=False)
        self._connections.set_expecting_allreduce(False)

    async def _run_final_step(self, final: FinalAverage, step: Step) -> Causes:
        """Runs one all-reduce of the final average, and keeps its mean in shared memory. Returns the outliers."""
        own, mean, compute = self._membership.own, self._memory.mean, self._averager.compute
        holds_mean = own.mean is not None and own.mean.level > 0
        # A step that fails must change nothing.
        values, out = (
            (mean, self._spare.view(torch.float32)[: len(mean)]) if holds_mean else (self._memory.snapshot, mean)
        )
        is_robust = len(step.members) >= MIN_ROBUST_GROUP and len({*step.weights}) == 1  # it takes no weights
        rule = MeanRule(own.peer_id, self._gossip.robust if is_robust else "none")
        try:
            outliers = await self._averager.allreduce(
                step.group,
                lambda: split_floats(rule, step.group.members, values, out=out),
                weight=float(step.weight_of(own.peer_id)),
                exact=True,
                is_final=True,
            )
        except RoundAborted as failed:
            final.end_step(failed.causes)
            return ()
        if holds_mean:
            await compute(lambda: mean.copy_(out))
        final.end_step()
        return outliers

    @functools.cached_property
    def _spare(self) -> torch.Tensor:
        """Room for a second answer. It is kept, because freeing gigabytes would block the event loop."""
        return torch.empty_like(self._memory.answer)

    def _raise_if_replaced(self) -> None:
        if self._membership.is_replaced:
            raise SwarmError("the swarm considered this peer dead, and has replaced it")

    def _reason_to_skip_round(self, round: int, *, is_finite: bool) -> Cause | None:
        """Returns why this peer cannot take part in a round, if it cannot."""
        if self._absence.is_stale(round, self._membership, step_s=self._signals.usual_step_s):
            return Cause(Code.WAS_AWAY)
        if self._membership.own.generation == BUILT_GENERATION and self._membership.view.has_loaded_weights:
            return Cause(Code.NOT_LOADED)
        return None if is_finite else Cause(Code.NOT_FINITE)

    async def _average(self, round: Round, plan: RoundPlan, weight: float, result: RoundResult) -> NDArray[np.float64]:
        """Writes the answer to this peer's message, and returns a sketch of the change. Raises RoundAborted."""
        gossip, memory = self._gossip, self._memory
        if round.spans_grid:
            agreed, is_swarm_mean = await self._run_all_axes(round, weight, result), False
        else:
            group, agreed = await self._run_stage(round, memory.message, weight, result)
            is_swarm_mean = len(group.members) == len(self._membership.view.training)
        is_exact = gossip.is_exact_round(round.number)  # only now, because the peer may have skipped to a later round
        if is_exact:
            is_swarm_mean = await self._run_later_stages(round, result)
        if is_swarm_mean and gossip.is_compressed:
            agreed = await self._averager.compute(lambda: self._quantized.name_common_reference(plan, agreed))
        result.plan = agreed
        if gossip.is_quantized and not is_exact:
            result.fragment_share = agreed.num_stripes / self._layout.num_stripes
        alpha = 1.0 if is_exact else gossip.alpha
        change = self._quantized.measure_change(memory.message, plan._replace(is_sampled=True), agreed)
        assert change.sketch is not None
        if change.rescaling is not None:
            result.sketch_rescaling = tuple((len(result.group) * change.rescaling).tolist())
        result.delta_norm = alpha * change.norm
        return alpha * change.sketch

    async def _run_all_axes(self, round: Round, weight: float, result: RoundResult) -> RoundPlan:
        """Averages along each axis what the previous one has left, and passes over those that fail.

        Raises:
            RoundAborted: all have failed.
        """
        answer, compute = self._memory.answer, self._averager.compute
        sent, agreed, failures = self._memory.message, None, list[RoundAborted]()
        for position in range(max(1, len(round.stages))):
            if position:
                self._protocol.rounds.begin_next_stage()
            try:
                _, agreed = await self._run_stage(round, sent, 1.0 if agreed else weight, result)
            except RoundAborted as ended:
                failures.append(ended)
                continue
            round.plan, num_bytes = agreed, self._layout.message_bytes(agreed)
            sent = await compute(functools.partial(self._spare[:num_bytes].copy_, answer[:num_bytes]))
        if agreed is None:
            raise failures[0]
        if failures:  # the last may have written a part of its answer
            await compute(lambda: answer[: len(sent)].copy_(sent))
            result.causes += tuple(cause for each in failures for cause in each.causes)
        return agreed

    async def _run_later_stages(self, round: Round, result: RoundResult) -> bool:
        """Averages the answer in the further stages of an exact round. Returns whether all have completed."""
        answer, compute = self._memory.answer, self._averager.compute
        for position in range(1, len(round.stages)):
            earlier_group = result.group
            await compute(lambda: self._spare.copy_(answer))
            self._protocol.rounds.begin_next_stage()
            try:
                await self._run_stage(round, self._spare, 1.0, result)
            except RoundAborted as ended:
                # The groupmates of the completed stages keep them. Taking them back here would move the swarm's mean.
                await compute(lambda: answer.copy_(self._spare))
                not_exact = Cause(Code.NOT_EXACT, f"{position} of {len(round.stages)}")
                result.causes, result.group = (not_exact, *ended.causes, *result.causes), earlier_group
                return False
        return True

    async def _run_stage(
        self, round: Round, sent: torch.Tensor, weight: float, result: RoundResult
    ) -> tuple[Group, RoundPlan]:
        """Averages the message `sent` with the group of the current stage. Raises RoundAborted."""
        rounds, own = self._protocol.rounds, self._membership.own.peer_id
        group = await self._form_group(round, result)
        if self._gossip.robust != "none" and len(group.members) < MIN_ROBUST_GROUP:
            raise RoundAborted("alone", Cause(Code.TOO_FEW, str(len(group.members))), *rounds.absent)
        agreed, fits = agree_on_plan(group, self._layout.num_stripes)
        result.plan = agreed
        if not fits:
            raise RoundAborted("alone", Cause(Code.NEW_REFERENCE))
        result.group = tuple(sorted({*result.group, *self._averager.peer_indices(group).values()}))
        result.causes += rounds.absent
        is_exact = self._gossip.is_exact_round(round.number)
        started = time.monotonic()
        self._signals.set_in_allreduce(is_running=True)
        try:
            result.causes += await self._averager.allreduce(
                group,
                lambda: self._quantized.split(sent, group, own, agreed, round=round.number),
                weight=1.0 if is_exact else weight,  # later stages would need the weights of whole groups
                exact=is_exact,
            )
        except RoundAborted:
            if causes := [Cause(Code.GAVE_UP, peer_index=member.peer_index) for member in rounds.withdrawn]:
                raise RoundAborted("failed", *dict.fromkeys(causes)) from None
            raise
        finally:
            result.allreduce_s += time.monotonic() - started
        self._quantized.keep_residual(group, agreed, num_axes=round.num_axes or 0)
        if agreed.is_rescaled:
            result.rescale_factor = (result.rescale_factor or 1.0) * self._quantized.rescale_factor
        return group, agreed

    async def _form_group(self, round: Round, result: RoundResult) -> Group:
        """Waits for the group of the current stage. Raises RoundAborted."""
        started = time.monotonic()
        try:
            if round.stages or round.aborted:
                group = await self._messenger.wait_for(self._protocol.rounds.group)
                assert group is not None
                return group
            self._messenger.advance()  # calls the others to this round
            assert round.plan is not None
            return await self._find_group_with_hivemind(self._membership.own.generation, round.plan)
        finally:
            result.matchmaking_s += time.monotonic() - started


class GroupAverager:
    """Runs the all-reduce of a group that has formed, and turns its failures into causes.

    Args:
        gossip: provides `weight_by_samples` and the time limits.
        size: elements of the state.
        threads, inboxes: see `AllReduce`.
    """

    def __init__(
        self,
        connections: ConnectionPool,
        membership: Membership,
        *,
        gossip: GossipConfig,
        size: int,
        threads: Executor,
        inboxes: Sequence[torch.Tensor],
    ) -> None:
        self._inboxes = [each.numpy() for each in inboxes]
        self._is_small = size <= _SMALL_STATE
        self._connections = connections
        self._membership = membership
        self._threads = threads
        self._gossip = gossip
        self._deadline = AdaptiveTimeout(gossip.allreduce_s)
        self.bytes_sent = 0  # in all rounds so far

    def peer_indices(self, group: Group) -> dict[str, int]:
        """Returns the peer index of each member by peer id."""
        records = map(self._membership.record_of, group.members)
        return {record.peer_id: record.peer_index for record in records if record is not None}

    async def compute(self, work: Callable[[], _Result]) -> _Result:
        """Runs work that grows with the model. A peer whose event loop is blocked for 10 s is declared dead."""
        return work() if self._is_small else await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def allreduce(
        self,
        group: Group,
        split: Callable[[], Mapping[str, Sequence[Block]]],
        *,
        weight: float,
        exact: bool,
        is_final: bool = False,
    ) -> Causes:
        """Averages the blocks that `split` returns. Returns a cause for each outlier in the group.

        Args:
            exact: the whole state travels uncompressed.
            is_final: allows any weights. It waits as long as `gossip.allreduce_s` allows, since a failure
                starts all connections anew, and failure detection ends the wait for a dead member.

        Raises:
            RoundAborted: the all-reduce did not complete, or its mean is not finite.
        """
        started, members = time.monotonic(), group.members
        own = self._membership.own.peer_id
        indices = self.peer_indices(group)
        channels = await self._connections.acquire_channels(
            [each for each in members if each != own],
            group.id,
            within_s=max(CONNECT_S, self._gossip.allreduce_s) if is_final else CONNECT_S,
        )
        allreduce = await self.compute(
            lambda: AllReduce(
                group_id=group.id,
                own=own,
                channels=channels,
                blocks=split(),
                inboxes=self._inboxes,
                listeners=group.listeners,
                weight=weight,
                equal_weights=not is_final and (exact or not self._gossip.weight_by_samples),
                on_packet=self._connections.deliver_packet_soon,
            )
        )
        num_bytes = allreduce.num_bytes
        try:
            await allreduce.run(
                self._threads,
                silent_s=self._gossip.allreduce_s if is_final else self._deadline.timeout_s(num_bytes),
                longest_s=self._total_timeout_s(2 * num_bytes * (len(members) - 1) / len(members), exact=exact),
            )
        finally:
            self.bytes_sent += allreduce.bytes_sent
            for member, channel in channels.items():
                if allreduce.is_complete:
                    self._connections.release_channel(member, channel)
                else:
                    channel.close()
        took_s = time.monotonic() - started
        if allreduce.is_complete:
            self._deadline.record(took_s, num_bytes)
            outliers = attach_peer_indices_to_causes(dict.fromkeys(allreduce.outliers, Cause(Code.FAR_OUT)), indices)
            if not allreduce.is_finite:
                raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE), *outliers)
            return outliers
        causes = attach_peer_indices_to_causes(allreduce.failures, indices)
        if Code.NO_ANSWER in cause_codes(causes):
            self._deadline.reset()
            raise RoundAborted("failed", Cause(Code.TOOK_LONGER, f"{took_s:.1f}"), *causes)
        share = allreduce.received_share
        raise RoundAborted("partial" if share > 0 else "failed", Cause(Code.INCOMPLETE, f"{share:.0%}"), *causes)

    def _total_timeout_s(self, sent_bytes: float, *, exact: bool) -> float:
        longest_s = self._gossip.allreduce_timeout_s(sent_bytes)
        if exact:  # the whole state travels uncompressed, and a large group sends up to twice as much as a pair
            times = 2 * self._gossip.fragments * 32 // self._gossip.bits
            longest_s = max(longest_s, times * self._gossip.allreduce_s)
        return longest_s


class AdaptiveTimeout:
    """Learns from recent all-reduces how long one may go without progress.

    Args:
        cap_s: the upper limit, which also applies until enough all-reduces have finished.
    """

    def __init__(self, cap_s: float) -> None:
        self._cap_s = cap_s
        self._recent: deque[tuple[float, int]] = deque(maxlen=_RECENT_SAMPLES)  # seconds, bytes

    def timeout_s(self, num_bytes: int) -> float:
        """Returns the deadline in seconds for an all-reduce of `num_bytes`."""
        if len(self._recent) < _MIN_SAMPLES:
            return self._cap_s
        slowest_s = max(seconds * max(1.0, num_bytes / before) for seconds, before in self._recent)
        return min(self._cap_s, max(_MIN_DEADLINE_S, _DEADLINE_FACTOR * slowest_s))

    def record(self, seconds: float, num_bytes: int) -> None:
        """Records a finished all-reduce."""
        self._recent.append((seconds, max(1, num_bytes)))

    def reset(self) -> None:
        """Forgets the recent durations after a timeout, because the network may have become slower."""
        self._recent.clear()
