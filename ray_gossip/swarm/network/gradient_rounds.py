"""Runs the rounds of `gossip.average=gradients` in the data thread, and shares their latest mean."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator
from typing import NamedTuple

from hivemind.proto.averaging_pb2 import DownloadData, JoinRequest

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.swarm.codec.planning import agree_on_plan
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.slices import Slices
from ray_gossip.swarm.link.round_link import RoundRequest
from ray_gossip.swarm.network.allreduce import AllReduce
from ray_gossip.swarm.network.messenger import GONE
from ray_gossip.swarm.network.rounds import RoundRunner
from ray_gossip.swarm.protocol.gradient_rounds import GradientRounds, History
from ray_gossip.swarm.protocol.group_formation import NOBODY
from ray_gossip.swarm.protocol.membership import DEAD_S
from ray_gossip.swarm.protocol.messages import Header, RoundPlan, from_wire, to_wire
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_CHUNK_BYTES = 2**18
_MAX_FAILURES = 16  # all-reduces of one round. A death costs one or two


class _Mean(NamedTuple):
    """Describes the answer in shared memory."""

    before: History
    plan: RoundPlan
    group: tuple[int, ...]  # peer indices
    step_states: tuple[bytes, ...]  # see `RoundResult`

    @property
    def after(self) -> History:
        return self.before.extend(self.plan, group_size=len(self.group))


class GradientRoundRunner(RoundRunner):
    """Hosts `GradientRounds`. It shares the mean by itself, because the trainer may wait in a barrier by then."""

    _mean: _Mean | None = None  # None while the answer is being written
    _step_states: tuple[bytes, ...] = ()

    @property
    def _rounds(self) -> GradientRounds:
        assert isinstance(self._protocol.rounds, GradientRounds)
        return self._protocol.rounds

    def run_round(self, request: RoundRequest) -> RoundResult:
        """Returns a result with a `plan` if the history has grown, or with a `donor` if the trainer needs a model."""
        round = Round(number=request.round, wait_s=request.wait_s, plan=request.plan, begins_step=request.begins_step)
        result = RoundResult(round=round.number, outcome="failed")
        with self._lock:
            self._membership.record_progress(local_step=request.local_step)
            self._begin_round(round, self._memory.answer)

        if (mean := self._repeat_attempts(round, request, result)) is not None:
            result.plan, result.group, result.step_states = mean.plan, mean.group, mean.step_states
            if len(mean.group) > 1:
                result.outcome, result.fragment_share = "averaged", 1.0
            else:
                result.outcome, result.causes = "alone", result.causes or (Cause(Code.NO_OTHERS),)

        with self._lock:
            self._end_round()
            result.is_isolated = self._membership.is_isolated
        self._add_costs(result)
        return result

    def _repeat_attempts(self, round: Round, request: RoundRequest, result: RoundResult) -> _Mean | None:
        rounds, num_failures = self._rounds, 0
        while num_failures < _MAX_FAILURES and self._membership.own.is_training:
            try:
                return self._run_attempt(round, request, result)
            except RoundAborted as ended:
                logger.info("an attempt at round %d has ended: %s", round.number, ended)
                result.causes = ended.causes
            self._signals.is_in_allreduce = False

            if rounds.donor is None:
                num_failures += 1
            elif not rounds.donor.may_hold_mean:
                result.donor = rounds.donor.peer_id
                return None
            elif (mean := self._run_in_event_loop(self._download_mean(rounds.donor.peer_id))) is not None:
                result.causes = ()
                with self._lock:
                    rounds.skip_to(mean.after)
                return mean

            self._poller.stop_expecting()  # it closes the connections of the failed attempt
            with self._lock:
                self._poller.is_expecting = True
                rounds.retry()
        return None

    def _run_attempt(self, round: Round, request: RoundRequest, result: RoundResult) -> _Mean:
        """Forms a group, and averages with it. Raises RoundAborted."""
        sent, started = self._memory.message, time.monotonic()
        proposed_id, proposed_to = self._propose_standing_group(round, sent, request.weight, request.update_sample)
        group = self._wait_for_group(round)
        formed_at = time.monotonic()
        result.matchmaking_s += formed_at - started

        agreed, fits = agree_on_plan(group, self._layout.num_stripes)
        if not fits or not self._is_whole(agreed):
            raise RoundAborted("failed", Cause(Code.BAD_PART))
        indices = tuple(sorted(self._peer_indices(group.members).values()))
        if len(indices) < len(group.members):  # it has just been replaced
            raise RoundAborted("failed", Cause(Code.LOST))

        self._mean, self._step_states = None, ()
        if len(group.members) > 1:
            if self._rounds.needs_packets:  # groupmates may have closed their connections
                self._poller.poll(0)
            self._signals.is_in_allreduce, self._signals.missing = True, NOBODY
            slices = self._slicer.split(sent, group, agreed, round=round.number)
            header = Header(group.id, request.weight, update_sample=request.update_sample)
            self._allreduce(slices, header, proposed_to if group.id == proposed_id else {}, agreed)
            self._slicer.finish(slices, agreed, num_axes=1)
            self._add_allreduce_time(result, formed_at, early_from=started if proposed_to and slices.early else None)

        mean = _Mean(self._rounds.history, agreed, indices, (request.update_sample, *self._step_states))
        self._mean = mean if len(indices) > 1 else None
        with self._lock:
            result.causes = self._rounds.complete(mean.after)
        return mean

    def _accept_mean(self, allreduce: AllReduce, slices: Slices, header: Header) -> Causes:
        """Accepts gradients that are not finite, because a GradScaler must see them in all peers."""
        if not header.update_sample:  # the final average
            return super()._accept_mean(allreduce, slices, header)
        self._step_states = tuple(allreduce.update_samples)
        return ()

    def _is_whole(self, plan: RoundPlan) -> bool:
        return plan.is_lasting and plan.num_stripes == self._layout.num_stripes and plan.second_moments == (0, 0)

    def _expect_final_steps(self) -> None:
        self._mean = None
        super()._expect_final_steps()

    # ---- the mean of a split round, in the event loop ---------------------------------------------------------------

    async def stream_mean(self, request: JoinRequest) -> AsyncIterator[DownloadData]:
        """Yields the mean that follows the caller's history. It ends early if this peer no longer holds that."""
        mean = self._mean
        if mean is None or mean.before != from_wire(History, request.gather):
            return
        yield DownloadData(metadata=to_wire(mean))
        for chunk in self._split_answer(mean.plan):
            message = DownloadData(metadata=bytes(chunk))
            if self._mean is not mean:
                return
            yield message

    async def _download_mean(self, peer_id: str) -> _Mean | None:
        self._mean, history = None, self._rounds.history
        errors = (*GONE, asyncio.TimeoutError, StopAsyncIteration, EOFError, ValueError)
        with suppress_and_log(logger, f"download a mean from {peer_id}", *errors):  # the next attempt asks others
            request = self._connections.stub(peer_id).rpc_download_mean(JoinRequest(gather=to_wire(history)))
            async with contextlib.aclosing(await asyncio.wait_for(request, DEAD_S)) as stream:
                mean = from_wire(_Mean, (await asyncio.wait_for(anext(stream), DEAD_S)).metadata)
                if mean.before != history or not self._is_whole(mean.plan):
                    raise ValueError("it is the mean of another round")
                for chunk in self._split_answer(mean.plan):
                    chunk[:] = (await asyncio.wait_for(anext(stream), DEAD_S)).metadata
            self._mean = mean
        return self._mean

    def _split_answer(self, plan: RoundPlan) -> list[memoryview]:
        answer = self._memory.answer.numpy().data[: self._layout.message_bytes(plan)]
        return [answer[begin : begin + _CHUNK_BYTES] for begin in range(0, len(answer), _CHUNK_BYTES)]
