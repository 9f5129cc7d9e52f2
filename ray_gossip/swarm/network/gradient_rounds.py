"""Runs the rounds of `gossip.average=gradients` in the data thread."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.slices import Slices
from ray_gossip.swarm.link.round_link import RoundRequest
from ray_gossip.swarm.network.allreduce import AllReduce
from ray_gossip.swarm.network.downloader import TRANSFER_ERRORS
from ray_gossip.swarm.network.rounds import RoundRunner
from ray_gossip.swarm.protocol.gradient_rounds import GradientRounds
from ray_gossip.swarm.protocol.group_formation import NOBODY
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, Header
from ray_gossip.swarm.protocol.round_decision import decide_round
from ray_gossip.swarm.protocol.round_plan import MessageFormat
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_POLL_S = 0.02
_MAX_FAILURES = 16  # all-reduces of one round. A death costs one or two


class GradientRoundRunner(RoundRunner):
    """Hosts `GradientRounds`."""

    _step_states: tuple[bytes, ...] = ()

    @property
    def _rounds(self) -> GradientRounds:
        assert isinstance(self._protocol.rounds, GradientRounds)
        return self._protocol.rounds

    def run_round(self, request: RoundRequest) -> RoundResult:
        """Returns a result with a `plan` if the history has grown, or with `donors` if the trainer needs a model."""
        round = Round(
            number=request.round,
            wait_s=request.wait_s,
            plan=request.plan,
            invited=request.invited,
            replays=request.replays,
        )
        result = RoundResult(round=round.number, outcome="failed")
        if request.plan.gradients.begins_iteration:
            self._wait_for_downloads()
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

    def _repeat_attempts(self, round: Round, request: RoundRequest, result: RoundResult) -> AnswerInfo | None:
        rounds, num_failures = self._rounds, 0
        while num_failures < _MAX_FAILURES and self._membership.own.is_training:
            try:
                return self._run_attempt(round, request, result)
            except RoundAborted as ended:
                logger.info("an attempt at round %d has ended: %s", round.number, ended)
                result.causes = ended.causes
            self._signals.is_in_allreduce = False

            if (donors := rounds.donors) is None:
                num_failures += 1
            elif not donors.may_hold_mean:
                result.donors = donors.peer_ids
                return None
            elif (mean := self._run_in_event_loop(self._fetch_mean(round, donors.peer_ids))) is not None:
                result.causes, result.is_fetched = (), True
                history = self._record_answer(mean, (self._poller.own, *donors.peer_ids))
                with self._lock:
                    rounds.skip_to(history)
                return mean

            self._poller.stop_expecting()  # it closes the connections of the failed attempt
            with self._lock:
                self._poller.is_expecting = True
                rounds.retry()
        return None

    def _run_attempt(self, round: Round, request: RoundRequest, result: RoundResult) -> AnswerInfo:
        """Forms a group, and averages with it. Raises RoundAborted."""
        sent, started = self._memory.message, time.monotonic()
        proposed_id, proposed_to = self._propose_standing_group(round, sent, request.weight, request.attachment)
        group = self._wait_for_group(round)
        formed_at = time.monotonic()
        result.matchmaking_s += formed_at - started

        decision = decide_round(group, can_hold=self._can_hold)
        agreed = decision.plan
        if decision.obstacle is not None or not self._is_whole(agreed.format):
            raise RoundAborted("failed", Cause(Code.BAD_PART))
        indices = tuple(sorted(self._peer_indices(group.members).values()))
        if len(indices) < len(group.members):  # it has just been replaced
            raise RoundAborted("failed", Cause(Code.LOST))

        self._step_states = ()
        if len(group.members) > 1:
            if self._rounds.needs_packets:  # groupmates may have closed their connections
                self._poller.poll(0)
            self._signals.is_in_allreduce, self._signals.missing = True, NOBODY
            slices = self._slicer.split(sent, decision, round=round.number)
            header = Header(group.id, request.weight, attachment=request.attachment)
            self._allreduce(slices, header, proposed_to if group.id == proposed_id else {}, agreed)
            self._slicer.finish(agreed.format, num_axes=1)
            self._add_allreduce_time(result, formed_at, early_from=started if proposed_to and slices.early else None)

        mean = AnswerInfo(
            round.plan.reference_id, round.number, agreed, indices, (request.attachment, *self._step_states)
        )
        history = self._record_answer(mean, group.members)
        with self._lock:
            result.causes = self._rounds.complete(history)
        return mean

    def _accept_mean(self, allreduce: AllReduce, slices: Slices, header: Header) -> Causes:
        """Accepts gradients that are not finite, because a GradScaler must see them in all peers."""
        if not header.attachment:  # the final average
            return super()._accept_mean(allreduce, slices, header)
        self._step_states = tuple(allreduce.attachments)
        return ()

    def _is_whole(self, format: MessageFormat) -> bool:
        has_all_stripes = format.num_stripes == self._layout.num_stripes
        return format.kind == "gradients" and has_all_stripes and format.second_moments == (0, 0)

    def _wait_for_downloads(self) -> None:
        """Holds up the swarm while a joining peer downloads this model.

        Replaying the rounds since would take as long: that peer can apply a mean only with a backward pass of its own.
        """
        while self._membership.own.is_training and not all(map(self._rounds.has_called, self._donor.awaited_peers)):
            self._poller.poll(_POLL_S)
        self._donor.stop_awaiting()

    async def _fetch_mean(self, round: Round, donors: Sequence[str]) -> AnswerInfo | None:
        """Puts the mean that follows this peer's history into shared memory, if a donor still has it."""
        answers = await self._downloader.list_answers(donors, AnswersRequest(0, round.plan.reference_id))
        if not answers or answers[0].round != round.number or not self._is_whole(answers[0].plan.format):
            return None
        if not round.replays and self._membership.own.peer_index not in answers[0].group:
            return None

        with suppress_and_log(logger, "download a mean", *TRANSFER_ERRORS):  # it then takes a model
            async for _, content in self._downloader.fetch_answers(donors, 0, answers[:1]):
                await asyncio.to_thread(self._memory.answer[: len(content)].copy_, content)
            return answers[0]
        return None

    def _record_answer(self, answer: AnswerInfo, members: Sequence[str]) -> History:
        """Keeps an answer for the others, and returns the history that it leads to."""
        if len(answer.group) > 1:
            self._log_answer(0, answer, members)
        else:  # no other peer can repeat a step on this peer's own gradient
            with self._lock:
                self._answers.restart(0, answer.plan.reference_id)
        return self._rounds.history.extend(answer.plan.reference_id, trained_ms=answer.plan.gradients.trained_ms)
