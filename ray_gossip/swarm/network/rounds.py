"""The data thread of the network process: it runs this peer's rounds, one at a time, and its final average."""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NoReturn, TypeVar

import numpy as np
import torch
from hivemind.averaging.matchmaking import Matchmaking
from torch import Tensor

from ray_gossip.config.gossip import MIN_ROBUST_GROUP, GossipConfig
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Causes, Code, attach_peer_indices_to_causes, cause_codes
from ray_gossip.mixing.schedule import axis_of_round
from ray_gossip.mixing.spread import SKETCH_SIZE, Sketch
from ray_gossip.mixing.update_samples import Comparison, SampleExchange
from ray_gossip.swarm.codec.final_values import FinalValues
from ray_gossip.swarm.codec.formats import can_hold
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult, MissedRound, RoundResult
from ray_gossip.swarm.codec.sketch import ChangeMeter
from ray_gossip.swarm.codec.slices import MessageSlicer, Slices
from ray_gossip.swarm.link.round_link import RoundLink, RoundRequest, ViewUpdate
from ray_gossip.swarm.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce, send_proposal
from ray_gossip.swarm.network.catching_up import CatchUp
from ray_gossip.swarm.network.connections import CONNECT_S, ConnectionPool
from ray_gossip.swarm.network.donor import Donor
from ray_gossip.swarm.network.downloader import TRANSFER_ERRORS
from ray_gossip.swarm.network.hivemind_matchmaking import find_group_with_hivemind
from ray_gossip.swarm.network.messenger import ANSWER_S, Messenger
from ray_gossip.swarm.network.poller import Connection
from ray_gossip.swarm.protocol.consensus_control import parameter_summary
from ray_gossip.swarm.protocol.final_average import OUTCOMES_WITH_MEAN, Step, WantedReference
from ray_gossip.swarm.protocol.group_formation import FIRST_REPEAT_S, NOBODY, Group
from ray_gossip.swarm.protocol.members import BUILT_GENERATION, NO_VERSION, FinalWorth, PartialMean, ReferenceVersion
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, Header, header_to_wire
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.swarm.protocol.round_decision import RoundDecision, decide_round
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, MessageFormat, RoundPlan
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_SMALL_STATE = 2**21  # elements; up to this size, the data thread does the arithmetic itself, in milliseconds
_MAX_COMPARISONS = 8  # that wait for the trainer; older ones would hardly count

_Result = TypeVar("_Result")


class RoundRunner:
    """Runs rounds. Create it in the event loop, and call `serve` in the data thread. Both lock the protocol."""

    def __init__(
        self,
        gossip: GossipConfig,
        *,
        memory: SharedBuffers,
        layout: BlockLayout,
        protocol: PeerProtocol,
        messenger: Messenger,
        connections: ConnectionPool,
        donor: Donor,
        catch_up: CatchUp,
        matchmaking: Matchmaking,
    ) -> None:
        self._gossip = gossip
        self._layout = layout
        self._can_hold = functools.lru_cache(functools.partial(can_hold, layout))
        self._memory = memory
        self._summary = memory.message.numpy()[: 4 * (1 + SKETCH_SIZE)].view(np.float32)  # see `Message`
        self._signals = SharedSignals(memory.signals)
        self._protocol = protocol
        self._membership = protocol.membership
        self._lock = protocol.membership.lock
        self._messenger = messenger
        self._connections = connections
        self._poller = poller = connections.poller
        self._donor = donor
        self._answers = donor.answers  # the lock guards it
        self._catch_up = catch_up
        self._downloader = catch_up.downloader
        self._matchmaking = matchmaking  # for `gossip.schedule=hivemind`
        self._loop = asyncio.get_running_loop()
        self._slicer = MessageSlicer(gossip, layout, poller.own, memory.answer)
        self._deadline = AdaptiveTimeout(gossip.allreduce_s)
        self._meter = ChangeMeter(layout)
        self.listener = catch_up.listener  # the lock guards it
        self._samples = SampleExchange(
            num_tensors=len(layout.tensors.sizes),
            num_parameters=layout.num_parameters,
            is_robust=gossip.robust != "none",
        )
        self._comparisons = deque[Comparison](maxlen=_MAX_COMPARISONS)
        self._jobs = deque[Callable[[], None]]()
        self._is_forming_group = False
        self._sent_view = self._membership.view
        self._bytes_sent = 0  # since the latest result
        self._late_members: list[str] = []  # of the latest all-reduce since then
        self._heartbeat_event = os.eventfd(0)
        poller.watch(self._heartbeat_event, self._record_heartbeat)
        poller.on_header = self._on_header
        poller.on_packet = lambda sender, wire: self._loop.call_soon_threadsafe(messenger.receive, sender, wire)
        poller.on_lost = lambda peer_id: self._loop.call_soon_threadsafe(messenger.on_connection_lost, peer_id)

    def serve(self, link: RoundLink) -> NoReturn:
        """Runs the trainer's rounds, and listens to those for which it is not ready."""
        requests = deque[RoundRequest](maxlen=1)  # after a Ctrl-C, the trainer may have replaced one
        self._poller.watch(link.request_event, lambda: requests.append(link.take_request()))
        while True:
            self._signals.is_in_allreduce = False  # not before the reply, or the trainer could stop waiting for it
            if requests:
                request = requests.popleft()
                result = _replaced_error() if self._membership.is_replaced else self.run_round(request)
                view, known = self._membership.view, self._sent_view
                self._sent_view = view
                link.reply(request.round, result, None if view is known else ViewUpdate.of(self._membership))
            elif self._jobs:
                self._jobs.popleft()()
            elif isinstance(choice := self._choose_round_to_listen(), Round):
                self._listen_to_round(choice)
            else:
                self._poller.poll(None if choice == math.inf else choice)

    def run_round(self, request: RoundRequest) -> RoundResult:
        """Runs one round on the message in shared memory. If the outcome is `averaged`, the answer is there too."""
        membership, control, plan = self._membership, self._protocol.consensus_control, request.plan
        self._samples.unsent = request.attachment or self._samples.unsent
        if self._signals.has_listened:
            return RoundResult(round=request.round, outcome="alone", is_overtaken=True)

        norm = self._summary.item(0)  # finite only if the whole state is
        round = Round(
            number=request.round,
            wait_s=request.wait_s,
            plan=plan,
            awaits_groupmates=lambda: bool(self._signals.awaits_groupmates),
            excuse=lambda: self._reason_to_skip_round(is_finite=math.isfinite(norm)),
        )
        result = RoundResult(round=round.number, outcome="averaged", group=(membership.own.peer_index,))
        result.is_absent = plan.is_absent
        if plan.format.is_sampled:  # the sketch is NaN if the norm is
            result.sketch_before = result.sketch_after = tuple((self._summary[1:] + 0 * norm).tolist())
        with self._lock:
            membership.record_progress(local_step=request.local_step)
            self._begin_round(round, self._memory.answer)
            if control is not None:
                control.begin_round(round.number, parameter_summary(norm, np.array(result.sketch_before)))

        try:
            agreed = self._run_stages(round, request.weight, result)
            self._describe_mean(plan.format, agreed, result)
        except RoundAborted as ended:
            result.outcome, result.causes = ended.outcome, (*ended.causes, *result.causes)

        result.num_axes = round.num_axes
        with self._lock:
            self._end_round()
            self.listener.pace = plan.pace
            self.listener.record_own_round(request.reference_ids, result)
            self._catch_up_if_behind(round)
            result.interval_multiplier = 1 if control is None else control.end_round()
            result.is_isolated, result.is_diverged = membership.is_isolated, not math.isfinite(norm)
        if control is not None:  # it may have changed this peer's record
            self._messenger.advance_soon(only_if_needed=True)
        result.comparisons = tuple(self._comparisons)
        self._comparisons.clear()
        self._add_costs(result)
        return result

    def _add_costs(self, result: RoundResult) -> None:
        if indirect := self._connections.indirect_peers:
            present = filter(self._membership.is_present, indirect)
            result.indirect_peers = tuple(sorted(self._peer_indices(present).values()))
        if self._late_members:
            result.slow_links = tuple(sorted(self._peer_indices(self._late_members).values()))
            self._late_members = []
        result.bytes_sent, self._bytes_sent = self._bytes_sent, 0

    def _run_stages(self, round: Round, weight: float, result: RoundResult) -> RoundPlan:
        """Runs each stage on the mean of the previous one. Raises RoundAborted if no stage completes.

        If a later stage fails, the round keeps the completed ones, as the groupmates do: undoing them would move the
        swarm's mean.
        """
        agreed = self._run_stage(round, self._memory.message, weight, result)
        while round.position + 1 < len(round.stages):
            answer, averaged_with = self._memory.answer[: self._layout.message_bytes(agreed.format)], result.group
            sent = self._compute(self._spare[: len(answer)].copy_, answer)
            with self._lock:
                round.plan = agreed._replace(worth=agreed.worth._replace(max_lag=round.plan.worth.max_lag))
                self._protocol.rounds.begin_next_stage()
            try:
                agreed = self._run_stage(round, sent, 1.0, result)
            except RoundAborted as ended:
                self._compute(answer.copy_, sent)  # the stage may have written a part of its answer
                not_exact = Cause(Code.NOT_EXACT, f"{round.position} of {len(round.stages)}")
                result.group, result.causes = averaged_with, (not_exact, *ended.causes, *result.causes)
                return agreed
            result.group = tuple(sorted({*averaged_with, *result.group}))
        return agreed

    def _run_stage(self, round: Round, sent: Tensor, weight: float, result: RoundResult) -> RoundPlan:
        """Averages the message `sent` with the group of the current stage. Raises RoundAborted."""
        rounds, started = self._protocol.rounds, time.monotonic()
        group_size = len(round.stages[0]) if round.stages else self._gossip.group_size
        bits = round.plan.format.bits_per_parameter
        sample = self._samples.take_for_round(round.number, group_size=group_size, bits_per_parameter=bits)
        try:
            proposed_id, proposed_to = self._propose_standing_group(round, sent, weight, sample)
            formed = self._wait_for_group(round)
        finally:
            result.matchmaking_s += (formed_at := time.monotonic()) - started

        if self._gossip.robust != "none" and len(formed.members) < MIN_ROBUST_GROUP:
            raise RoundAborted("alone", Cause(Code.TOO_FEW, str(len(formed.members))), *rounds.absent)

        decision = self._decide(round, formed, result)
        group, agreed = decision.group, decision.plan
        result.group = tuple(sorted(self._peer_indices(group.members).values()))
        result.causes += rounds.absent
        if rounds.needs_packets:  # groupmates may have closed their connections, while this peer was suspended
            self._poller.poll(0)
        self._signals.is_in_allreduce = True
        self._signals.missing = NOBODY
        slices = self._slicer.split(sent, decision, round=round.number)
        result.is_only_sender = len(slices.part_bits) == 1
        header = Header(group.id, round.weight_of(weight), attachment=sample)
        try:
            result.causes += self._allreduce(slices, header, proposed_to if group.id == proposed_id else {}, agreed)
        except RoundAborted:
            if causes := [Cause(Code.GAVE_UP, peer_index=member.peer_index) for member in rounds.withdrawn]:
                raise RoundAborted("failed", *dict.fromkeys(causes)) from None
            raise
        finally:
            self._add_allreduce_time(result, formed_at, early_from=started if proposed_to and slices.early else None)
        rounds.keep_group()
        self._slicer.finish(agreed.format, num_axes=round.num_axes or 0)
        result.is_behind |= self._poller.own in decision.outdated
        if agreed.is_lasting and round.num_axes:
            self._record_mean(round, group, AnswerInfo(round.plan.reference_id, round.number, agreed, result.group))
        return agreed

    def _decide(self, round: Round, formed: Group, result: RoundResult) -> RoundDecision:
        """Returns the decision of a group. Raises RoundAborted unless this peer takes part in an all-reduce."""
        rounds, min_size = self._protocol.rounds, self._gossip.resolved_min_group_size
        if self._gossip.robust != "none":
            min_size = max(min_size, MIN_ROBUST_GROUP)
        decision = decide_round(formed, can_hold=self._can_hold, min_size=min_size, absent=rounds.absent)
        result.plan = decision.plan
        if decision.catching_up:
            result.causes += self._name_members(dict.fromkeys(decision.catching_up, Cause(Code.CATCHING_UP)))
        if absent := [member for member, plan in formed.plans.items() if plan.is_absent]:
            result.causes += self._name_members(dict.fromkeys(absent, Cause(Code.ABSENT)))

        if self._poller.own in decision.catching_up:
            round.holders = decision.group.members
            raise RoundAborted("alone")
        if decision.obstacle is not None:
            raise RoundAborted("alone", *decision.obstacle)
        if self._layout.message_bytes(decision.plan.format) > self._slicer.answer.numel():
            raise RoundAborted("alone", Cause(Code.NEW_REFERENCE))
        if decision.plan.is_listening:  # nobody has sent anything, so the reference stays
            rounds.keep_group()
            raise RoundAborted("alone")
        return decision

    def _record_mean(self, round: Round, group: Group, answer: AnswerInfo) -> None:
        axis, members = axis_of_round(self._gossip, round.number, round.num_axes or 0), group.members
        self._catch_up.record_mean(axis, members)
        if round.plan.is_listening:  # its trainer may give the reference from before this round to another peer
            members = tuple(each for each in members if each != self._poller.own)
        if answer.reference_id != NO_REFERENCE:
            self._log_answer(axis, answer, members)

    def _log_answer(self, axis: int, answer: AnswerInfo, members: Sequence[str]) -> None:
        num_bytes = self._layout.message_bytes(answer.plan.format)
        with self._lock:
            content = self._answers.take_spare()  # page faults in new memory take several times as long as the copy
        if content is None or len(content) != num_bytes:
            content = np.empty(num_bytes, np.uint8)

        self._compute(np.copyto, content, self._slicer.answer.numpy()[:num_bytes])
        with self._lock:
            self._answers.add(axis, answer, content, members=members)

    def _add_allreduce_time(self, result: RoundResult, formed_at: float, *, early_from: float | None) -> None:
        took_s = time.monotonic() - formed_at
        # Parts that came with the headers have taken as long as the means. The choice of the bits must count both.
        early_s = 0.0 if early_from is None else min(took_s, formed_at - early_from)
        result.allreduce_s += took_s + early_s
        result.matchmaking_s -= early_s

    # ---- the group ------------------------------------------------------------------------------------------------

    def _propose_standing_group(
        self, round: Round, sent: Tensor, weight: float, attachment: bytes
    ) -> tuple[bytes, dict[str, Connection]]:
        """Sends this peer's header if its group stands. Returns the group's id, and the connections that it took."""
        with self._lock:
            found = self._protocol.rounds.header(weight)
        if found is None:
            return b"", {}
        (header, group), taken = found, {}
        wire = header_to_wire(header._replace(attachment=attachment))
        parts = self._slicer.early_parts(sent, round.plan, group.members, round=round.number)
        for member in group.members:
            if (connection := self._poller.connections.get(member)) is not None:
                self._bytes_sent += send_proposal(self._poller, connection, wire, parts.get(member))
                taken[member] = connection
            elif member != self._poller.own:
                self._poller.on_lost(member)
        return group.id, taken

    def _wait_for_group(self, round: Round) -> Group:
        """Returns the group of the current stage. Raises RoundAborted."""
        self._messenger.advance_soon(only_if_needed=True)
        late_at = time.monotonic() + min(FIRST_REPEAT_S, round.wait_s)
        while True:
            with self._lock:
                self._is_forming_group = False
                if (group := self._protocol.rounds.group()) is not None:
                    return group
                self._is_forming_group = bool(round.stages)
                self._signals.missing = self._protocol.rounds.missing
            if not round.stages:
                return self._run_in_event_loop(
                    find_group_with_hivemind(self._matchmaking, self._membership.own.generation, round.plan)
                )
            if (left_s := late_at - time.monotonic()) <= 0:
                self._messenger.advance_soon()  # from now on, its timers watch the group
                late_at = left_s = math.inf
            self._poller.poll(None if left_s == math.inf else left_s)

    def _on_header(self, sender: str, header: Header) -> None:
        with self._lock:
            self._protocol.receive_header(sender, header)
            self._signals.record_groupmate_round_start(self._membership.progress.latest_round)
        if self._membership.outbox or (self._is_forming_group and self._protocol.rounds.needs_packets):
            self._messenger.advance_soon()

    def on_protocol_change(self) -> None:
        """Wakes the data thread if the change may concern it. Call it in the event loop."""
        with self._lock:
            is_called = any(self.listener.can_reach(call.stage.round) for call in self._protocol.rounds.calls)
            has_news = self._is_forming_group and self._has_news_of_group()
        if has_news or is_called:
            self._poller.wake()

    def _has_news_of_group(self) -> bool:
        """Most packets during a long wait, such as the notes on shared work, change nothing for the group."""
        rounds = self._protocol.rounds
        try:
            return rounds.group() is not None or rounds.missing != self._signals.missing
        except RoundAborted:
            return True

    def _begin_round(self, round: Round, answer: Tensor) -> None:
        if round.plan.is_lasting:
            recovery = self._catch_up.describe(self._answers.previous_id(round.plan.reference_id))
            round.plan = round.plan._replace(recovery=recovery)
        self._slicer.answer = answer
        self._poller.is_expecting = True
        self._protocol.rounds.begin(round)

    def _end_round(self) -> None:
        self._protocol.rounds.end()
        self._poller.stop_expecting()

    def _reason_to_skip_round(self, *, is_finite: bool) -> Cause | None:
        """Returns why this peer cannot take part in a round, if it cannot."""
        if self._membership.own.generation == BUILT_GENERATION and self._membership.view.has_loaded_weights:
            return Cause(Code.NOT_LOADED)
        return None if is_finite else Cause(Code.NOT_FINITE)

    # ---- the all-reduce -------------------------------------------------------------------------------------------

    def _allreduce(
        self, slices: Slices, header: Header, proposed_to: Mapping[str, Connection], agreed: RoundPlan | None
    ) -> Causes:
        """Runs an all-reduce, and returns its outliers. Raises RoundAborted if it fails, or its mean is not finite.

        Args:
            agreed: None in the final average. That allows any weights, and waits as long as `gossip.allreduce_s`
                allows: a failure starts all connections anew, and failure detection ends the wait for a dead member.
        """
        gossip, started = self._gossip, time.monotonic()
        is_exact = agreed is None or agreed.format.kind == "exact"
        connections = proposed_to = {member: each for member, each in proposed_to.items() if each.channel.fileno() >= 0}
        if len(connections) + 1 < len(slices.chunks):
            connections = self._connect(slices.chunks.keys() - {self._poller.own}, header, agreed) | proposed_to
        equal_weights = agreed is not None and (is_exact or not (gossip.weight_by_samples or gossip.averages_gradients))
        allreduce = AllReduce(
            self._poller,
            slices,
            header,
            connections,
            proposed_to=proposed_to,
            equal_weights=equal_weights,
            is_final=agreed is None,
        )
        timeout = self._deadline if agreed else AdaptiveTimeout(gossip.allreduce_s)
        allreduce.run(timeout, on_stall=self._on_stall)
        self._bytes_sent += allreduce.bytes_sent
        if allreduce.is_complete:
            self._late_members = allreduce.late_members
            return self._accept_mean(allreduce, slices, header)
        if agreed is not None:
            with self._lock:
                self._protocol.rounds.give_up(allreduce.cut_off)
            self._messenger.advance_soon()
        causes, share = self._name_members(allreduce.failures), allreduce.received_share
        if Code.NO_ANSWER in cause_codes(causes):
            self._deadline.reset()
            raise RoundAborted("failed", Cause(Code.TOOK_LONGER, f"{time.monotonic() - started:.1f}"), *causes)
        raise RoundAborted("partial" if share > 0 else "failed", Cause(Code.INCOMPLETE, f"{share:.0%}"), *causes)

    def _on_stall(self, stalled_s: float, awaited: list[str]) -> None:
        with self._lock:
            self._protocol.rounds.on_stall(stalled_s, awaited)
        self._messenger.advance_soon()

    def _accept_mean(self, allreduce: AllReduce, slices: Slices, header: Header) -> Causes:
        """Returns the outliers of a complete all-reduce. Raises RoundAborted if its mean is not finite."""
        outliers = self._name_members(dict.fromkeys(slices.outliers, Cause(Code.FAR_OUT))) if slices.outliers else ()
        if not slices.is_finite:
            raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE), *outliers)
        if comparison := self._samples.compare(header.attachment, allreduce.attachments):
            self._comparisons.append(comparison)
        return outliers

    def _connect(self, members: set[str], header: Header, agreed: RoundPlan | None) -> dict[str, Connection]:
        """Returns connections to those of these members that can be reached."""

        async def connect() -> None:
            final = self._protocol.final_average
            has_lost_member = self._protocol.rounds.withdrawn if final is None else final.is_step_abandoned
            if not has_lost_member:  # which would never connect
                within_s = CONNECT_S if agreed else max(CONNECT_S, self._gossip.allreduce_s)
                await self._connections.connect(members, within_s=within_s)

        for member in members:
            self._poller.refuse(member, unless_group=header.group_id)
        if any(member not in self._poller.connections for member in members):
            self._poller.limit_connections(needed=members)
            self._run_in_event_loop(connect())
        return {member: found for member in members if (found := self._poller.connections.get(member))}

    def _describe_mean(self, sent: MessageFormat, agreed: RoundPlan, result: RoundResult) -> None:
        result.plan = agreed
        if agreed.is_lasting or (self._gossip.is_quantized and agreed.format.kind != "exact"):
            result.fragment_share = agreed.format.share
        alpha = result.alpha(self._gossip)
        change = self._meter.measure(self._memory.message, sent, self._memory.answer, agreed.format)
        result.delta_norm = alpha * change.norm
        if change.sketch is not None:
            result.sketch_after = tuple((self._summary[1:] + alpha * change.sketch).tolist())

    def _peer_indices(self, members: Iterable[str]) -> dict[str, int]:
        return {each.peer_id: each.peer_index for each in map(self._membership.record_of, members) if each is not None}

    def _name_members(self, causes: Mapping[str, Cause]) -> Causes:
        return attach_peer_indices_to_causes(causes, self._peer_indices(causes))

    # ---- listening and catching up --------------------------------------------------------------------------------

    async def take_missed_rounds(self, *, is_ready: bool = True) -> list[MissedRound]:
        """See `Commands.take_missed_rounds`."""
        async with self._catch_up.storing:
            if is_ready and self._catch_up.is_active and self._catch_up.is_current:
                await self._catch_up.stop()
            return await self.call(self._take_missed_rounds)

    async def restart_averaging(self) -> list[MissedRound]:
        """See `Commands.restart_averaging`."""
        missed = await self._drop_missed_rounds()
        await self.call(self._slicer.drop_residuals)
        return missed

    async def follow_download(self, reference_id: int, donors: Sequence[str]) -> None:
        """See `Commands.follow_download`."""
        await self._drop_missed_rounds()
        self._signals.has_listened = True
        self._catch_up.start(self._catch_up.after_download(0, reference_id, donors))

    async def _drop_missed_rounds(self) -> list[MissedRound]:
        async with self._catch_up.storing:
            await self.call(self.listener.stop)  # or a listener's round could begin to catch up again
            await self._catch_up.stop()
            return await self.call(self._take_missed_rounds)

    def _take_missed_rounds(self) -> list[MissedRound]:
        self._signals.has_listened = self._catch_up.is_active
        with self._lock:
            return self.listener.take_missed()

    def _catch_up_if_behind(self, round: Round) -> None:
        """Begins to catch up if a round has left this peer out. If the grid has just changed, the next one decides."""
        if round.holders and len(reference_ids := self.listener.stop()) == round.num_axes and reference_ids:
            axis = axis_of_round(self._gossip, round.number, len(reference_ids))
            self._signals.has_listened = True
            self._catch_up.start(self._catch_up.after_round(round.number, axis, round.holders, reference_ids))

    def _choose_round_to_listen(self) -> Round | float:
        own = self._membership.own
        with self._lock:
            if not own.is_training or own.is_awaited or not (calls := self._protocol.rounds.calls):
                return math.inf
            return self.listener.choose_round(calls, self._signals)

    def _listen_to_round(self, round: Round) -> None:
        """Takes part in a round without an update."""
        self._signals.has_listened = True
        free = self.listener.free_bytes
        answer = self._memory.missed_answers[free.start : free.stop]
        with self._lock:
            self._begin_round(round, answer)

        result = RoundResult(round=round.number, outcome="averaged")
        try:
            self._run_stage(round, answer, 1.0, result)
        except RoundAborted as ended:
            result.outcome, result.causes = ended.outcome, ended.causes
        with self._lock:
            self._end_round()
            self.listener.record_missed_round(result)
            self._catch_up_if_behind(round)

    # ---- the final average ----------------------------------------------------------------------------------------

    async def run_final_average(
        self,
        *,
        wait_s: float,
        is_work_left: bool | None,
        worth: FinalWorth,
        reference: ReferenceVersion,
        basis: BasisSource,
    ) -> FinalResult:
        """Averages the snapshot with all members. If the result `has_mean`, shared memory holds the mean.

        Args:
            reference: describes the values that are in the place of the mean.
            basis: belongs to that reference.
        """
        if self._membership.is_replaced:
            raise _replaced_error()

        snapshot, robust = self._memory.snapshot, self._gossip.robust
        values = FinalValues(self._layout, snapshot, self._memory.mean, robust=robust, spare=lambda: self._spare)
        is_finite, digest = await asyncio.gather(asyncio.to_thread(values.is_finite), asyncio.to_thread(values.digest))
        if reference != NO_VERSION and await asyncio.to_thread(values.is_pruned):
            reference = NO_VERSION
        if reference != NO_VERSION:
            values.basis = basis
            reference = reference._replace(checksum=await asyncio.to_thread(values.reference_checksum))
        await self._drop_missed_rounds()
        await self.call(self._expect_final_steps)

        with self._lock:
            transfer_s = self._gossip.allreduce_timeout_s(2 * snapshot.nbytes)
            model = PartialMean(0, 1, 0, self._membership.own.generation, worth, digest, reference)
            final = self._protocol.begin_final_average(
                model, wait_s=wait_s, transfer_s=transfer_s, is_work_left=is_work_left
            )
            if not is_finite:
                final.give_up(Cause(Code.NOT_SENT), Cause(Code.NOT_FINITE))

        outliers: list[Cause] = []
        while final.result is None:
            task = await self._messenger.wait_for(lambda: final.result or final.step or final.wanted)
            if isinstance(task, Step):
                found, failures = await self.call(self._run_final_step, values, task)
                outliers += found
                with self._lock:
                    final.end_step(failures)
            elif isinstance(task, WantedReference):
                reference = await self._update_final_reference(values, reference, task)
                with self._lock:
                    final.set_reference(reference)
        await self.call(self._poller.stop_expecting)
        await self._messenger.flush(within_s=ANSWER_S / 2)  # the others wait for the news of this peer's departure
        outcome, causes, had_others, is_early = final.result
        has_mean = outcome in OUTCOMES_WITH_MEAN
        # Running statistics are left out because their scale is arbitrary, and momentum because it stays noisy.
        parameters = (self._memory.mean if has_mean else snapshot)[: self._layout.num_parameters].numpy()
        sketch = await asyncio.to_thread(lambda: Sketch(len(parameters))(parameters))
        return FinalResult(
            outcome=outcome,
            causes=(*causes, *outliers),
            agreed=has_mean or (outcome == "alone" and not had_others),
            is_early=is_early,
            vanished_peers=tuple(member.name for member in self._membership.vanished),
            outdated_peers=final.outdated_peers if has_mean else {},
            bytes_sent=self._bytes_sent,
            sketch=tuple(sketch.tolist()),
        )

    def _expect_final_steps(self) -> None:
        self._poller.is_expecting = True

    async def _update_final_reference(
        self, values: FinalValues, own: ReferenceVersion, wanted: WantedReference
    ) -> ReferenceVersion:
        """Replays the answers since this peer's last round. Returns the reference that it has then."""
        request = AnswersRequest(0, own.id, last_id=wanted.version.id)
        answers = await self._downloader.list_answers(wanted.holders, request)
        if answers and answers[-1].plan.reference_id == wanted.version.id:
            with suppress_and_log(logger, "download the last means", *TRANSFER_ERRORS):  # then all send whole weights
                async for answer, content in self._downloader.fetch_answers(wanted.holders, 0, answers):
                    await asyncio.to_thread(values.move_reference, answer.plan.format, content)
                return wanted.version._replace(checksum=await asyncio.to_thread(values.reference_checksum))
        return NO_VERSION

    def _run_final_step(self, values: FinalValues, step: Step) -> tuple[Causes, Causes]:
        """Runs one all-reduce, and keeps its mean in shared memory. Returns the outliers, and why it has failed."""
        with self._lock:
            self._answers.clear()  # the step needs their memory
        slices = self._compute(values.begin_step, step, self._poller.own)
        self._signals.is_in_allreduce = True
        try:
            outliers = self._allreduce(slices, Header(step.group.id, step.weight_of(self._poller.own)), {}, None)
        except RoundAborted as failed:
            return (), failed.causes
        finally:
            self._signals.is_in_allreduce = False
        self._compute(values.complete_step, step)
        return outliers, ()

    # ---- threads --------------------------------------------------------------------------------------------------

    def request_heartbeat(self) -> None:
        """Asks the data thread for a heartbeat."""
        os.eventfd_write(self._heartbeat_event, 1)

    def _record_heartbeat(self) -> None:
        os.eventfd_read(self._heartbeat_event)
        self._signals.has_heartbeat = True

    async def call(self, work: Callable[..., _Result], *arguments: Any) -> _Result:
        """Lets the event loop run work in the data thread, between two rounds."""
        future = Future[_Result]()
        future.set_running_or_notify_cancel()  # so that it cannot be cancelled
        self._jobs.append(lambda: future.set_result(work(*arguments)))
        self._poller.wake()
        return await asyncio.wrap_future(future)

    def _run_in_event_loop(self, coroutine: Coroutine[None, None, _Result]) -> _Result:
        return self._poller.wait(asyncio.run_coroutine_threadsafe(coroutine, self._loop))

    def _compute(self, work: Callable[..., _Result], *arguments: Any) -> _Result:
        """Runs work in another thread if the model is large: a peer that reads no packets for 10 s counts as dead."""
        if self._layout.size <= _SMALL_STATE:
            return work(*arguments)
        return self._poller.wait(self._poller.threads.submit(work, *arguments))

    @functools.cached_property
    def _spare(self) -> Tensor:
        """Room for a second answer. It is kept, because freeing gigabytes would block all threads."""
        return torch.empty_like(self._memory.answer)


def _replaced_error() -> SwarmError:
    return SwarmError("the swarm considered this peer dead, and has replaced it")
