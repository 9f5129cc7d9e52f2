"""One round in the network process, from the member list to the change of the parameters."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.config import GossipConfig
from ray_gossip.config.gossip import COMPRESSION_RATIOS, MIN_ROBUST_GROUP
from ray_gossip.events.causes import Cause, Causes, Code, attach_peer_indices_to_causes, cause_codes
from ray_gossip.events.records import Outcome
from ray_gossip.gossip.absence_detection import AbsenceDetector
from ray_gossip.gossip.consensus_control import parameter_summary
from ray_gossip.gossip.group_meeting import Arrival, MeetingResult, check_quorum
from ray_gossip.gossip.members import Member, MembershipView, Roster
from ray_gossip.gossip.round_types import BehindSwarm, RoundAborted, RoundResult, RoundState, Stage
from ray_gossip.gossip.shared_memory import SharedSignals
from ray_gossip.hive.allreduce import AllReduce
from ray_gossip.hive.connections import ConnectionPool
from ray_gossip.hive.membership import Membership
from ray_gossip.hive.mixer import Mixer
from ray_gossip.hive.rendezvous import MeetingFailed, Rendezvous
from ray_gossip.mixing import Sketch
from ray_gossip.mixing.schedule import grid_shape, group_of_member

_MIN_DEADLINE_S = 5.0  # a machine may stall for a second or two
_DEADLINE_FACTOR = 4.0  # times the slowest recent all-reduce
_MIN_SAMPLES = 3  # all-reduces needed to learn a deadline
_RECENT_SAMPLES = 16


class RoundRunner:
    """Runs this peer's averaging rounds, one at a time.

    Args:
        snapshot: float32 [size], the state before a round.
        delta: float32 [size], receives the change that a round computes.
        num_parameters: the leading elements that are parameters.
        match: hivemind's own matchmaking, for `gossip.schedule=hivemind`.
    """

    def __init__(
        self,
        gossip: GossipConfig,
        *,
        snapshot: torch.Tensor,
        delta: torch.Tensor,
        num_parameters: int,
        seed: int,
        signals: SharedSignals,
        membership: Membership,
        rendezvous: Rendezvous,
        connections: ConnectionPool,
        mixer: Mixer,
        group_mean: GroupAverager,
        match: Callable[[Stage, Cause | None], Awaitable[MeetingResult]],
    ) -> None:
        self._gossip = gossip
        self._seed = seed
        self._num_parameters = num_parameters
        self._snapshot = snapshot
        self._delta = delta
        self._signals = signals
        self._membership = membership
        self._rendezvous = rendezvous
        self._mixer = mixer
        self._connections = connections
        self._group_mean = group_mean
        self._find_group_with_hivemind = match
        self._num_fragments = min(gossip.fragments, len(snapshot))
        self._sketch = Sketch(num_parameters)
        self._absence = AbsenceDetector(membership.swarm_settings)

    async def run(
        self,
        round: int,
        *,
        local_step: int,
        wait_s: float,
        is_final: bool,
        weight: float = 1.0,
        interval_s: float = 0.0,
    ) -> RoundResult:
        """Runs one round on the snapshot. If the outcome is `averaged`, `delta` holds what to add to the model.

        Args:
            round: final rounds count from 0 again.
            wait_s: how long to wait for groupmates that are late.
            interval_s: the time until this peer's next round is due. If this round is already over, the peer waits that
                long in the swarm's next round before it calls the others.
        """
        sent_before = self._group_mean.bytes_sent
        processor_s = time.process_time()
        snapshot = self._snapshot
        before = self._sketch_parameters(snapshot)
        declared = b""
        if self._gossip.consensus_target is not None:
            declared = parameter_summary(snapshot[: self._num_parameters].numpy(), before)
        run = RoundState(self._membership.own.peer_index, round=round, wait_s=wait_s, is_final=is_final)
        outcome: Outcome = "averaged"
        change: NDArray[np.float64] | None = None  # a sketch of the delta
        try:
            while change is None:
                try:
                    view = await self._view_for_round(run, local_step, declared)
                    own = self._membership.own
                    step_s = self._signals.usual_step_s
                    if not run.is_final and self._absence.is_stale(run.round, own, step_s=step_s):
                        raise RoundAborted("alone", Cause(Code.WAS_AWAY))
                    change = await self._run_stages(view, snapshot, before, weight, run)
                except BehindSwarm as behind:
                    if behind.round > self._membership.max_round:
                        raise RoundAborted("alone", behind.cause) from None
                    run.skip_to_later_round(behind, interval_s=interval_s, overlap=self._gossip.overlap)
        except RoundAborted as ended:
            outcome = ended.outcome
            run.causes[:0] = ended.causes
        finally:
            self._signals.set_in_allreduce(begins=False)
            self._connections.set_expecting_allreduce(False)
        self._membership.is_view_suspect |= bool(run.causes)
        if not run.is_final:
            self._membership.update_interval_proposal()
        moved, after = 0.0, before
        if change is not None:
            self._absence.reset(run.round, self._membership.own)
            moved = float(torch.linalg.vector_norm(self._delta))
            after = before + change
        members = view.members_in_round(run.round, is_final=is_final)
        indirect_peers = [
            member.peer_index for member in members if self._connections.is_connection_indirect(member.peer_id)
        ]
        return RoundResult(
            round=run.round,
            outcome=outcome,
            causes=tuple(run.causes),
            group=tuple(sorted(run.group)),
            matchmaking_s=run.matchmaking_s,
            allreduce_s=run.allreduce_s,
            bytes_sent=self._group_mean.bytes_sent - sent_before,
            delta_norm=moved,
            sketch_before=tuple(before.tolist()),
            sketch_after=tuple(after.tolist()),
            interval_multiplier=self._membership.interval_multiplier,
            is_early=run.has_skipped_ahead_to_solo_round,
            is_isolated=self._membership.is_isolated,
            is_diverged=not np.isfinite(before).all(),
            roster=Roster.from_members(members),
            vanished_peers=self._membership.vanished_peers,
            indirect_peers=tuple(sorted(indirect_peers)),
            cpu_time_s=time.process_time() - processor_s,
        )

    async def _view_for_round(self, run: RoundState, local_step: int, summary: bytes) -> MembershipView:
        """Returns the members for this round. A peer that is several rounds behind skips to the swarm's round."""
        if run.is_final:
            return self._membership.view
        view = await self._membership.view_for_round(run.round, local_step=local_step, summary=summary)
        if view.latest_round > run.round + 1:
            run.round = view.latest_round
            view = await self._membership.view_for_round(run.round, local_step=local_step, summary=summary)
        return view

    async def _run_stages(
        self, view: MembershipView, snapshot: torch.Tensor, sketch: NDArray[np.float64], weight: float, run: RoundState
    ) -> NDArray[np.float64]:
        """Runs the stages of a round, writes the change of the state into `delta`, and returns a sketch of it.

        If a later stage of an exact round fails, the change is that of the completed stages.

        Args:
            sketch: of the snapshot.

        Raises:
            RoundAborted: no stage was completed.
            BehindSwarm: this peer came too late.
        """
        # the others do not see this peer, but would follow its calls
        if self._membership.has_declaration_expired and not run.is_final:
            raise RoundAborted("alone", Cause(Code.EXPIRED))
        members = [
            each for each in view.members_in_round(run.round, is_final=run.is_final) if run.is_final or not each.is_done
        ]
        resting = [each for each in view.members_in_round(run.round) if each.is_done and not run.is_final]
        run.finished_peer_causes = [Cause(Code.IS_DONE, peer_index=each.peer_index) for each in resting]
        if self._membership.own.left:  # it left just as this round began
            raise RoundAborted("alone", Cause(Code.HAS_LEFT, peer_index=self._membership.own.peer_index))
        is_exact = run.is_final or self._is_exact_round(run.round)
        excuse = None if is_exact else self._mixer.fp16_overflow_cause(snapshot)
        if not np.isfinite(sketch).all():
            excuse = Cause(Code.NOT_FINITE)
        begin, end = (0, len(snapshot)) if is_exact else self._fragment_bounds(run.round)
        own = state = snapshot[begin:end]
        total = self._delta[begin:end]
        if self._num_fragments > 1:
            self._delta[:begin] = self._delta[end:] = 0.0
        stages = self._stage_schedules(run, len(members))
        needs_state = len(stages) > 1 or (is_exact and self._mixer.uses_reference_parameters)
        is_complete = True
        for index, (schedule, turn) in enumerate(stages):
            out = total if index == 0 else torch.empty_like(total)
            earlier_group = set(run.group)
            try:
                result = await self._form_group(
                    Stage(run.is_final, run.round, index), members, schedule, turn, excuse, run
                )
                await self._run_allreduce_for_stage(
                    result, members, state, run, out=out, weight=weight, is_exact=is_exact, begin=begin
                )
                if len(stages) > 1 and not np.isfinite(out.numpy()).all():
                    raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
            except RoundAborted as ended:
                if index == 0:
                    raise
                # The groupmates of the completed stages keep them. Taking them back here would move the swarm's mean.
                run.causes[:0] = [Cause(Code.NOT_EXACT, f"{index} of {len(stages)}"), *ended.causes]
                run.group = earlier_group
                is_complete = False
                break
            if index > 0:
                total += out
            if needs_state:  # avoids a needless copy of a large model
                state = own + total
        self._mixer.convert_difference_to_update(
            own, total, alpha=1.0 if is_exact else self._gossip.alpha, plain=is_exact, begin=begin
        )
        change = self._sketch_parameters(self._delta)
        if not np.isfinite(change).all():
            raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
        if is_exact and needs_state:
            if is_complete:
                self._mixer.set_reference_parameters(state)
            else:
                self._mixer.restart_outer_momentum(state)
        return change

    async def _run_allreduce_for_stage(
        self,
        result: MeetingResult,
        members: Sequence[Member],
        state: torch.Tensor,
        run: RoundState,
        *,
        out: torch.Tensor,
        weight: float,
        is_exact: bool,
        begin: int,
    ) -> None:
        """All-reduces one stage, and writes the group's mean minus `state` into `out`. Raises RoundAborted."""
        indices = {member.peer_id: member.peer_index for member in members}
        absent = attach_peer_indices_to_causes(result.absent, indices)
        if self._gossip.robust != "none" and len(result.present) < MIN_ROBUST_GROUP:
            raise RoundAborted(
                "alone", Cause(Code.TOO_FEW, str(len(result.present))), *absent, *run.finished_peer_causes
            )
        run.group |= {member.peer_index for member in members if member.peer_id in result.present}
        run.causes += absent
        started = time.monotonic()
        self._signals.set_in_allreduce(begins=True)
        try:
            # Exact rounds are unweighted: later stages would need the weights of whole groups.
            run.causes += await self._group_mean.allreduce_difference(
                result, state, 1.0 if is_exact else weight, indices, out=out, exact=is_exact, begin=begin
            )
        finally:
            run.allreduce_s += time.monotonic() - started

    def _sketch_parameters(self, state: torch.Tensor) -> NDArray[np.float64]:
        """Returns a sketch of the parameters, which is finite only if the whole state is.

        Running statistics are left out because their scale is arbitrary, and momentum because it stays noisy even when
        peers agree.
        """
        values = state.numpy()  # numpy's calls cost a fraction of torch's, which matters for small models
        found = self._sketch(values[: self._num_parameters])
        return found if np.isfinite(values[self._num_parameters :]).all() else np.full_like(found, np.nan)

    def _fragment_bounds(self, round: int) -> tuple[int, int]:
        """Returns where the fragment of this round begins and ends."""
        size, at = len(self._snapshot), round % self._num_fragments
        return at * size // self._num_fragments, (at + 1) * size // self._num_fragments

    def _is_exact_round(self, round: int) -> bool:
        return self._gossip.exact_every > 0 and (round + 1) % self._gossip.exact_every == 0

    def _stage_schedules(self, run: RoundState, num_members: int) -> list[tuple[str, int]]:
        """Returns the schedule of each stage, and the round number to pass to it."""
        if run.is_final:
            return [("all", run.round)]
        if self._is_exact_round(run.round):
            sides = grid_shape(num_members, self._gossip.group_size)
            if sides and (self._gossip.robust == "none" or min(sides) >= MIN_ROBUST_GROUP):
                return [("grid", turn) for turn in range(len(sides))]
            return [("all", run.round)]
        return [(self._gossip.schedule, run.round // self._num_fragments)]

    async def _form_group(
        self,
        stage: Stage,
        members: Sequence[Member],
        schedule: str,
        turn: int,
        excuse: Cause | None,
        run: RoundState,
    ) -> MeetingResult:
        """Forms the group of one stage. Raises RoundAborted or BehindSwarm."""
        started = time.monotonic()
        self._connections.set_expecting_allreduce(True)
        try:
            if schedule == "hivemind":
                return await self._find_group_with_hivemind(stage, excuse)
            return await self._form_scheduled_group(
                stage, members, self._scheduled_group_peer_ids(members, schedule, turn), excuse, run
            )
        finally:
            run.matchmaking_s += time.monotonic() - started

    async def _form_scheduled_group(
        self, stage: Stage, members: Sequence[Member], group: Sequence[str], excuse: Cause | None, run: RoundState
    ) -> MeetingResult:
        self._rendezvous.set_stage(stage, group)
        run.is_scheduled_alone = len(group) == 1
        if run.is_scheduled_alone:
            if len(members) > 1:
                raise RoundAborted("alone", Cause(Code.SCHEDULED_ALONE))
            nobody = Cause(Code.CUT_OFF if self._membership.is_isolated else Code.NO_OTHERS)
            raise RoundAborted("alone", *(run.finished_peer_causes or [nobody]))
        indices = {member.peer_id: member.peer_index for member in members}
        arrival = Arrival(
            skip_cause=excuse, reference_id=self._mixer.reference_id, due_in_s=run.due_in_s, wait_s=run.wait_s
        )
        try:
            result = await self._rendezvous.form_group(stage, group, arrival)
        except MeetingFailed as error:
            raise RoundAborted("failed", *attach_peer_indices_to_causes(error.causes, indices)) from None
        if excuse:
            raise RoundAborted("failed", Cause(Code.NOT_SENT), excuse)
        # An incomplete stage would weigh its members more than those of other groups: the mean would move.
        smallest = 2 if run.is_final else len(group) if self._is_exact_round(run.round) else self._gossip.min_group_size
        check_quorum(result, stage, own=self._membership.own.peer_id, smallest=smallest, indices=indices)
        return result

    def _scheduled_group_peer_ids(self, members: Sequence[Member], schedule: str, turn: int) -> list[str]:
        """Returns the peer ids of this stage's group, in the order in which they serve as its leader."""
        position = [member.peer_id for member in members].index(self._membership.own.peer_id)
        chosen = group_of_member(
            position,
            schedule,
            round=turn,
            num_members=len(members),
            group_size=self._gossip.group_size,
            seed=self._seed,
            nodes=[member.node for member in members],
            cross_every=self._gossip.cross_every,
        )
        group = [members[i].peer_id for i in chosen]
        first = turn % len(group)  # the leader rotates
        return group[first:] + group[:first]


class GroupAverager:
    """Runs the all-reduce of a group that has met, and turns its failures into causes.

    Args:
        own: this peer's id.
        gossip: provides `robust`, `weight_by_samples` and the time limits.
        threads: for the all-reduce, two for each groupmate.
    """

    def __init__(
        self, connections: ConnectionPool, *, own: str, mixer: Mixer, gossip: GossipConfig, threads: Executor
    ) -> None:
        self._connections = connections
        self._own = own
        self._mixer = mixer
        self._threads = threads
        self._gossip = gossip
        self._deadline = AdaptiveTimeout(gossip.allreduce_s)
        self.bytes_sent = 0  # in all rounds so far

    async def allreduce_difference(
        self,
        result: MeetingResult,
        state: torch.Tensor,
        weight: float,
        indices: Mapping[str, int],
        *,
        out: torch.Tensor,
        exact: bool,
        begin: int = 0,
    ) -> Causes:
        """Writes the group's mean minus `state` into `out`. Returns a cause for each outlier in the group.

        Args:
            state: [size], or the fragment of it that starts at `begin`.
            indices: peer id -> peer index.
            exact: disables compression.

        Raises:
            RoundAborted: the all-reduce did not complete.
        """
        segments = self._mixer.segments_to_send(state, exact=exact, reference_ids=result.reference_ids, begin=begin)
        num_bytes = sum(len(values) * codec.bytes_per_value for values, codec in segments)
        started, members = time.monotonic(), result.present
        others = [member for member in members if member != self._own]
        channels = await self._connections.acquire_channels(others, result.group_id)
        allreduce = AllReduce(
            group_id=result.group_id,
            members=members,
            own=self._own,
            channels=channels,
            segments=segments,
            difference=out.numpy(),
            weight=weight,
            equal_weights=exact or not self._gossip.weight_by_samples,
            robust=self._gossip.robust,
        )
        try:
            await allreduce.run(
                self._threads,
                silent_s=self._deadline.timeout_s(num_bytes),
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
            return attach_peer_indices_to_causes(dict.fromkeys(allreduce.outliers, Cause(Code.FAR_OUT)), indices)
        causes = attach_peer_indices_to_causes(allreduce.failures, indices)
        if Code.NO_ANSWER in cause_codes(causes):
            self._deadline.reset()
            raise RoundAborted("failed", Cause(Code.TOOK_LONGER, f"{took_s:.1f}"), *causes)
        share = allreduce.received_share
        raise RoundAborted("partial" if share > 0 else "failed", Cause(Code.INCOMPLETE, f"{share:.0%}"), *causes)

    def _total_timeout_s(self, sent_bytes: float, *, exact: bool) -> float:
        longest_s = self._gossip.allreduce_timeout_s(sent_bytes)
        if exact:  # the whole state travels uncompressed, and a large group sends up to twice as much as a pair
            times = 2 * self._gossip.fragments * COMPRESSION_RATIOS[self._gossip.compression]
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
