"""The tensors of a round and of the final average: from the groups that the protocol forms to the new parameters."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.config import GossipConfig
from ray_gossip.config.gossip import MIN_ROBUST_GROUP
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Causes, Code, attach_peer_indices_to_causes, cause_codes
from ray_gossip.events.records import Outcome
from ray_gossip.gossip.absence_detection import AbsenceDetector
from ray_gossip.gossip.interfaces import FinalResult
from ray_gossip.gossip.quantization import BlockLayout
from ray_gossip.gossip.round_result import RoundResult
from ray_gossip.gossip.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.hive.allreduce import AllReduce, Block
from ray_gossip.hive.connections import CONNECT_S, ConnectionPool
from ray_gossip.hive.messenger import ANSWER_S, Messenger
from ray_gossip.hive.mixer import Mixer
from ray_gossip.hive.quantized_mean import QuantizedAverager, agree_on_encoding
from ray_gossip.mixing import Sketch
from ray_gossip.protocol.consensus_control import parameter_summary
from ray_gossip.protocol.final_average import OUTCOMES_WITH_MEAN, FinalAverage, Step
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.members import BUILT_GENERATION
from ray_gossip.protocol.membership import Membership
from ray_gossip.protocol.messages import Encoding
from ray_gossip.protocol.peer import PeerProtocol
from ray_gossip.protocol.rounds import Round, RoundAborted

_MIN_DEADLINE_S = 5.0  # a machine may stall for a second or two
_DEADLINE_FACTOR = 4.0  # times the slowest recent all-reduce
_MIN_SAMPLES = 3  # all-reduces needed to learn a deadline
_RECENT_SAMPLES = 16


@dataclass
class _Measurements:
    """What the report of a round says."""

    group: set[int]  # peer indices
    causes: list[Cause] = field(default_factory=list)  # includes groupmates without which the round went on
    matchmaking_s: float = 0.0
    allreduce_s: float = 0.0
    moved: float = 0.0  # the norm of the change
    encoding: Encoding | None = None  # of the mean
    fragment_share: float | None = None


class RoundRunner:
    """Runs this peer's averaging rounds, one at a time, and its final average.

    Args:
        num_parameters: the leading elements of the state that are parameters.
        match: hivemind's own matchmaking, for `gossip.schedule=hivemind`. It gets this peer's generation.
    """

    def __init__(
        self,
        gossip: GossipConfig,
        *,
        memory: SharedBuffers,
        num_parameters: int,
        protocol: PeerProtocol,
        messenger: Messenger,
        connections: ConnectionPool,
        mixer: Mixer,
        absence: AbsenceDetector,
        threads: Executor,
        match: Callable[[int], Awaitable[Group]],
    ) -> None:
        self._gossip = gossip
        self._num_parameters = num_parameters
        self._snapshot = memory.snapshot
        self._delta = memory.delta
        self._signals = SharedSignals(memory.signals)
        self._protocol = protocol
        self._membership = protocol.membership
        self._messenger = messenger
        self._connections = connections
        self._mixer = mixer
        self._absence = absence
        self._averager = GroupAverager(connections, protocol.membership, mixer=mixer, gossip=gossip, threads=threads)
        self._find_group_with_hivemind = match
        self._num_fragments = min(gossip.fragments, len(self._snapshot))
        self._sketch = Sketch(num_parameters)
        self._quantized = QuantizedAverager(BlockLayout(len(self._snapshot), num_parameters), memory)

    async def run(
        self,
        number: int,
        *,
        local_step: int,
        wait_s: float,
        weight: float = 1.0,
        interval_s: float = 0.0,
        encoding: Encoding | None = None,
    ) -> RoundResult:
        """Runs one round on the snapshot. If the outcome is `averaged`, the delta holds what to add to the model.

        Args:
            wait_s, interval_s: see `Round`.
            encoding: of a quantized round, whose message and answer take the place of snapshot and delta.
        """
        membership, control = self._membership, self._protocol.consensus_control
        self._raise_if_replaced()
        sent_before = self._averager.bytes_sent
        if encoding is None:
            norm, before = self._summarize_snapshot()
        else:
            norm, before = self._quantized.decode_norm_and_sketch(encoding)
        after = before
        is_finite = bool(np.isfinite(before).all())
        round = Round(
            number=number,
            wait_s=wait_s,
            interval_s=interval_s,
            reference_id=self._mixer.reference_id,
            encoding=encoding,
            excuse=lambda number: self._reason_to_skip_round(number, is_finite=is_finite),
        )
        membership.record_progress(local_step=local_step)
        self._connections.set_expecting_allreduce(True)
        self._protocol.rounds.begin(round)
        if control is not None:
            control.begin_round(round.number, parameter_summary(norm, before))
        measured = _Measurements({membership.own.peer_index})
        outcome: Outcome = "averaged"
        try:
            average = self._run_allreduce_stages if encoding is None else self._run_quantized_allreduce
            after = before + await average(round, weight, measured)
            self._absence.reset(round.number, membership)
        except RoundAborted as ended:
            outcome = ended.outcome
            measured.causes[:0] = ended.causes
        finally:
            self._protocol.rounds.end()
            self._signals.set_in_allreduce(is_running=False)
            self._connections.set_expecting_allreduce(False)
        indirect = map(membership.record_of, self._connections.indirect_peers)
        return RoundResult(
            round=round.number,
            outcome=outcome,
            causes=tuple(measured.causes),
            group=tuple(sorted(measured.group)),
            matchmaking_s=measured.matchmaking_s,
            allreduce_s=measured.allreduce_s,
            bytes_sent=self._averager.bytes_sent - sent_before,
            delta_norm=measured.moved,
            sketch_before=tuple(before.tolist()),
            sketch_after=tuple(after.tolist()),
            interval_multiplier=1 if control is None else control.end_round(),
            is_early=round.is_early,
            is_isolated=membership.is_isolated,
            is_diverged=not is_finite,
            indirect_peers=tuple(sorted(each.peer_index for each in indirect if each and each.status == "alive")),
            encoding=measured.encoding,
            fragment_share=measured.fragment_share,
            num_axes=round.num_axes,
        )

    async def run_final_average(self, *, local_step: int, wait_s: float) -> FinalResult:
        """Averages the snapshot with all members. If the result `has_mean`, the delta holds the mean itself."""
        self._raise_if_replaced()
        sent_before = self._averager.bytes_sent
        self._membership.record_progress(local_step=local_step)
        transfer_s = self._gossip.allreduce_timeout_s(2 * self._snapshot.nbytes)
        final = self._protocol.begin_final_average(wait_s=wait_s, transfer_s=transfer_s)
        if not np.isfinite(self._sketch_parameters(self._snapshot)).all():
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
        return FinalResult(
            outcome=outcome,
            causes=(*causes, *outliers),
            agreed=has_mean or (outcome == "alone" and not had_others),
            vanished_peers=tuple(member.name for member in self._membership.vanished),
            bytes_sent=self._averager.bytes_sent - sent_before,
            sketch=tuple(self._sketch_parameters(self._delta if has_mean else self._snapshot).tolist()),
        )

    async def _run_final_step(self, final: FinalAverage, step: Step) -> Causes:
        """Runs one all-reduce of the final average, and keeps its mean in the delta. Returns the outliers."""
        own = self._membership.own
        holds_mean = own.mean is not None and own.mean.level > 0
        out = torch.empty_like(self._delta) if holds_mean else self._delta  # a step that fails must change nothing
        try:
            outliers = await self._averager.allreduce(
                step.group,
                self._delta if holds_mean else self._snapshot,
                out=out,
                weight=float(step.weight_of(own.peer_id)),
                exact=True,
                is_final=True,
                is_robust=len(step.members) >= MIN_ROBUST_GROUP and len({*step.weights}) == 1,  # it takes no weights
            )
            if not np.isfinite(self._sketch_parameters(out)).all():
                raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
        except RoundAborted as failed:
            final.end_step(failed.causes)
            return ()
        if holds_mean:
            self._delta.copy_(out)
        final.end_step()
        return outliers

    def _raise_if_replaced(self) -> None:
        if self._membership.is_replaced:
            raise SwarmError("the swarm considered this peer dead, and has replaced it")

    def _reason_to_skip_round(self, round: int, *, is_finite: bool) -> Cause | None:
        """Returns why this peer cannot take part in a round, if it cannot."""
        if self._absence.is_stale(round, self._membership, step_s=self._signals.usual_step_s):
            return Cause(Code.WAS_AWAY)
        if self._membership.own.generation == BUILT_GENERATION and self._membership.view.has_loaded_weights:
            return Cause(Code.NOT_LOADED)
        if not is_finite:
            return Cause(Code.NOT_FINITE)
        return None if self._gossip.is_exact_round(round) else self._mixer.fp16_overflow_cause(self._snapshot)

    async def _run_quantized_allreduce(
        self, round: Round, weight: float, measured: _Measurements
    ) -> NDArray[np.float64]:
        """Writes the answer to this peer's message, and returns a sketch of the change. Raises RoundAborted."""
        group = await self._form_group(round, measured)
        agreed, fits = agree_on_encoding(group, self._quantized.layout)
        measured.encoding = agreed
        if not fits:
            raise RoundAborted("alone", Cause(Code.NEW_REFERENCE))
        mean = self._quantized.begin(group, self._membership.own.peer_id, agreed)
        await self._run_allreduce(
            group, mean.message.others, measured, out=mean.answer.others, weight=weight, extra_blocks=mean.blocks
        )
        if not mean.is_finite:
            raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
        self._quantized.keep_residual(mean, num_axes=round.num_axes or 0)
        norm, change = mean.measure_change()
        measured.moved = self._gossip.alpha * norm
        measured.fragment_share = agreed.num_stripes / mean.layout.num_stripes
        return self._gossip.alpha * change

    async def _run_allreduce_stages(self, round: Round, weight: float, measured: _Measurements) -> NDArray[np.float64]:
        """Runs the stages of a round, writes the change of the state into the delta, and returns a sketch of it.

        If a later stage of an exact round fails, the change is that of the completed stages.

        Raises:
            RoundAborted: no stage was completed.
        """
        group = await self._form_group(round, measured)  # first, because the peer may skip to a later round
        is_exact = self._gossip.is_exact_round(round.number)
        begin, end = (0, len(self._snapshot)) if is_exact else self._fragment_bounds(round.number)
        own = self._snapshot[begin:end]
        total = self._delta[begin:end]
        if self._num_fragments > 1:
            self._delta[:begin] = self._delta[end:] = 0.0
        # Exact rounds are unweighted: later stages would need the weights of whole groups.
        await self._run_allreduce(
            group, own, measured, out=total, weight=1.0 if is_exact else weight, exact=is_exact, begin=begin
        )
        is_complete = await self._run_later_stages(round, measured)
        self._mixer.convert_difference_to_update(
            own, total, alpha=1.0 if is_exact else self._gossip.alpha, plain=is_exact, begin=begin
        )
        change = self._sketch_parameters(self._delta)
        if not np.isfinite(change).all():
            raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
        if is_exact and self._mixer.uses_reference_parameters:
            if is_complete:
                self._mixer.set_reference_parameters(own + total)
            else:
                self._mixer.restart_outer_momentum(own + total)
        measured.moved = float(torch.linalg.vector_norm(self._delta))
        return change

    async def _run_later_stages(self, round: Round, measured: _Measurements) -> bool:
        """Adds the further stages of an exact round to the delta. Returns whether all have completed."""
        for position in range(1, len(round.stages)):
            if not np.isfinite(self._delta.numpy()).all():
                raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
            earlier_group = set(measured.group)
            out = torch.empty_like(self._delta)
            self._protocol.rounds.begin_next_stage()
            try:
                group = await self._form_group(round, measured)
                await self._run_allreduce(group, self._snapshot + self._delta, measured, out=out, exact=True)
                if not np.isfinite(out.numpy()).all():
                    raise RoundAborted("failed", Cause(Code.MEAN_NOT_FINITE))
            except RoundAborted as ended:
                # The groupmates of the completed stages keep them. Taking them back here would move the swarm's mean.
                measured.causes[:0] = [Cause(Code.NOT_EXACT, f"{position} of {len(round.stages)}"), *ended.causes]
                measured.group = earlier_group
                return False
            self._delta += out
        return True

    async def _form_group(self, round: Round, measured: _Measurements) -> Group:
        """Waits for the group of the current stage. Raises RoundAborted."""
        started = time.monotonic()
        try:
            if round.stages or round.aborted:
                group = await self._messenger.wait_for(self._protocol.rounds.group)
                assert group is not None
                return group
            self._messenger.advance()  # calls the others to this round
            return await self._find_group_with_hivemind(self._membership.own.generation)
        finally:
            measured.matchmaking_s += time.monotonic() - started

    async def _run_allreduce(
        self,
        group: Group,
        state: torch.Tensor,
        measured: _Measurements,
        *,
        out: torch.Tensor,
        exact: bool = False,
        weight: float = 1.0,
        **arguments: Any,
    ) -> None:
        """Runs `GroupAverager.allreduce`, and measures it. Raises RoundAborted."""
        rounds = self._protocol.rounds
        if self._gossip.robust != "none" and len(group.members) < MIN_ROBUST_GROUP:
            raise RoundAborted("alone", Cause(Code.TOO_FEW, str(len(group.members))), *rounds.absent)
        measured.group |= {*self._averager.peer_indices(group).values()}
        measured.causes += rounds.absent
        started = time.monotonic()
        self._signals.set_in_allreduce(is_running=True)
        try:
            measured.causes += await self._averager.allreduce(
                group, state, out=out, weight=weight, exact=exact, **arguments
            )
        except RoundAborted:
            if causes := [Cause(Code.GAVE_UP, peer_index=member.peer_index) for member in rounds.withdrawn]:
                raise RoundAborted("failed", *dict.fromkeys(causes)) from None
            raise
        finally:
            measured.allreduce_s += time.monotonic() - started

    def _summarize_snapshot(self) -> tuple[float, NDArray[np.float64]]:
        """Returns the norm of the parameters, if consensus control needs it, and their sketch."""
        parameters = self._snapshot[: self._num_parameters]
        norm = float(torch.linalg.vector_norm(parameters)) if self._protocol.consensus_control else 0.0
        return norm, self._sketch_parameters(self._snapshot)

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


class GroupAverager:
    """Runs the all-reduce of a group that has formed, and turns its failures into causes.

    Args:
        gossip: provides `robust`, `weight_by_samples` and the time limits.
        threads: for the all-reduce, two for each groupmate.
    """

    def __init__(
        self,
        connections: ConnectionPool,
        membership: Membership,
        *,
        mixer: Mixer,
        gossip: GossipConfig,
        threads: Executor,
    ) -> None:
        self._connections = connections
        self._membership = membership
        self._mixer = mixer
        self._threads = threads
        self._gossip = gossip
        self._deadline = AdaptiveTimeout(gossip.allreduce_s)
        self.bytes_sent = 0  # in all rounds so far

    def peer_indices(self, group: Group) -> dict[str, int]:
        """Returns the peer index of each member by peer id."""
        records = map(self._membership.record_of, group.members)
        return {record.peer_id: record.peer_index for record in records if record is not None}

    async def allreduce(
        self,
        group: Group,
        state: torch.Tensor,
        *,
        out: torch.Tensor,
        weight: float,
        exact: bool,
        begin: int = 0,
        extra_blocks: Mapping[str, Sequence[Block]] | None = None,
        is_final: bool = False,
        is_robust: bool = True,
    ) -> Causes:
        """Writes the group's mean minus `state` into `out`. Returns a cause for each outlier in the group.

        Args:
            state: [size], or the fragment of it that starts at `begin`.
            exact: disables compression.
            extra_blocks: see `AllReduce`.
            is_final: writes the mean itself, and allows any weights. It waits as long as `gossip.allreduce_s` allows,
                since a failure starts all connections anew, and failure detection ends the wait for a dead member.
            is_robust: applies `gossip.robust`.

        Raises:
            RoundAborted: the all-reduce did not complete.
        """
        segments = self._mixer.segments_to_send(state, exact=exact, reference_ids=group.reference_ids, begin=begin)
        started, members = time.monotonic(), group.members
        own = self._membership.own.peer_id
        indices = self.peer_indices(group)
        channels = await self._connections.acquire_channels(
            [each for each in members if each != own],
            group.id,
            within_s=max(CONNECT_S, self._gossip.allreduce_s) if is_final else CONNECT_S,
        )
        allreduce = AllReduce(
            group_id=group.id,
            members=members,
            own=own,
            channels=channels,
            segments=segments,
            difference=out.numpy(),
            extra_blocks=extra_blocks,
            weight=weight,
            equal_weights=not is_final and (exact or not self._gossip.weight_by_samples),
            robust=self._gossip.robust if is_robust else "none",
            subtracts_state=not is_final,
            on_packet=self._connections.deliver_packet_soon,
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
