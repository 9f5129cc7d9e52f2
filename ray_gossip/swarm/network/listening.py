"""Decides when a peer *listens*: its network process takes part in a round for which its trainer is not ready.

The others then need not wait. The mean is that of the members that send. Before its next round, the trainer adds the
missed means to its references, and leaves its weights alone. That keeps the swarm's mean, for any axis and any alpha.

A peer listens to rounds in their order, and skips none. Otherwise a group would go on without it, and it would have
to catch up. The answers that it fetches for that reach the trainer in the same way.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.own_groups import MAX_LISTED_ROUNDS
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.mixing.bit_budget import BIT_WIDTHS
from ray_gossip.mixing.schedule import axis_of_round
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.link.shared_memory import SharedSignals
from ray_gossip.swarm.pacing.round_timing import MIN_WAIT_S, QUANTIZED_WAIT_STEPS
from ray_gossip.swarm.protocol.messages import AnswerInfo, Proposal
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, PacePlan, RoundPlan
from ray_gossip.swarm.protocol.rounds import Round

# A wait costs every member its time, and listening costs one member about a step. So a group waits for this share of
# its interval, plus these seconds.
_PATIENCE, _PATIENCE_S = 0.3, 0.005
_CORE_WAIT_FACTOR = 2.0  # peers that share cores finish their steps at uneven times, and use each other's waits
_TURNS_UNTIL_PATIENT, _TURNS_UNTIL_AWAITED = 2, 6  # missed on an axis, until its group waits longer, or a whole step
_ALONE = -2  # in place of a reference id: this peer has no groupmate on that axis. No plan of another peer fits it


class Listener:
    """Follows the references of this peer's groups, and holds what its trainer has missed. It does no I/O.

    Args:
        num_bytes: of the memory for the answers. New answers go into one half while the trainer may still read the
            other. When a half is full, the peer stops listening.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout, num_bytes: int) -> None:
        self._gossip = gossip
        self._may_listen = gossip.allows_listening
        self._layout = layout
        half = num_bytes // 16 * 8
        self._half, self._other_half = range(half), range(half, 2 * half)
        self.free_bytes = self._half  # where the next answer goes
        self._reference_ids: list[int] = []  # by axis; empty while this peer does not listen
        self.pace = PacePlan()  # of the trainer's latest plan
        self._next_round = 0
        self._usual_bits = BIT_WIDTHS[-1]
        self._lone_axes = set[int]()
        self._num_own_rounds = 0
        self._sent_at = Counter[int]()  # by axis: that number, when the trainer has last sent along it
        self._matchmaking_s = 0.0  # of the latest round
        self._ended_at_s = -math.inf  # the same
        self._missed: list[MissedRound] = []

    def can_reach(self, round: int) -> bool:
        """Returns whether this peer can listen to all rounds up to this one."""
        if not self._may_listen or not self._reference_ids:
            return False

        cycle = len(self._reference_ids)  # rounds, within which a faster peer may be the first to call
        if self._gossip.schedule == "local":
            cycle = max(cycle, min(self._gossip.cross_every, MAX_LISTED_ROUNDS))
        if not 0 <= round - self._next_round < cycle or not self._has_room(self._usual_bits):
            return False
        rounds = range(self._next_round, round + 1)
        return all(
            self._reference_id(each) != NO_REFERENCE and not self._gossip.is_exact_round(each) for each in rounds
        )

    def choose_round(self, calls: Sequence[Proposal], trainer: SharedSignals) -> Round | float:
        """Returns the round to listen to now, or else the seconds after which to ask again, which may be infinite.

        A call to a later round counts too: all members of the next round's group may be late, so that none calls.
        """
        called = {call.stage.round for call in calls}
        reachable = {*filter(self.can_reach, called)}
        intervals_s = [call.plan.pace.interval_s for call in calls if call.plan and call.stage.round in reachable]
        if not intervals_s:
            return math.inf
        interval_s = min(intervals_s)
        # The trainer must apply each missed mean. If they came faster than its own rounds can, it would never train.
        pause_s = self._ended_at_s + trainer.usual_work_s - time.monotonic()
        if (wait_s := max(pause_s, self._wait_for_trainer_s(interval_s, trainer))) > 0:
            return wait_s

        plan = RoundPlan(
            self._layout.whole_format(next(filter(self._has_room, BIT_WIDTHS))),
            self._reference_id(self._next_round),
            role="listener",
            pace=self.pace._replace(interval_s=interval_s),
        )
        return Round(number=self._next_round, wait_s=max(MIN_WAIT_S, QUANTIZED_WAIT_STEPS * interval_s), plan=plan)

    def record_own_round(self, reference_ids: Sequence[int], result: RoundResult) -> None:
        """Records a round of the trainer, and the `RoundPlanner.reference_ids` from before that round."""
        self._reference_ids = [*reference_ids] if result.num_axes in (None, len(reference_ids)) else []
        if self._reference_ids:
            self._num_own_rounds += 1
            self._sent_at[self._axis(result.round)] = self._num_own_rounds
            self._follow(result)

    def record_missed_round(self, result: RoundResult) -> None:
        """Records a round in which this peer has listened. If it has averaged, its answer is in `free_bytes`."""
        axis = self._axis(result.round)
        self._store(axis, self._reference_ids[axis], result)
        self._follow(result)

    def record_fetched_answer(self, axis: int, answer: AnswerInfo, basis: BasisSource | None = None) -> None:
        """Records that an answer from another member is in `free_bytes`."""
        result = RoundResult(round=answer.round, outcome="averaged", is_fetched=True, plan=answer.plan)
        self._store(axis, answer.reference_id, result, basis)

    def stop(self) -> list[int]:
        """Stops listening until the trainer's next round. Returns the ids of the references after the missed rounds."""
        reference_ids, self._reference_ids = self._reference_ids, []
        return reference_ids

    def take_missed(self) -> list[MissedRound]:
        """Returns the missed rounds, and stops listening until the trainer's next round."""
        missed, self._missed = self._missed, []
        self.stop()
        self._half, self._other_half = self._other_half, self._half
        self.free_bytes = self._half
        return missed

    def _store(self, axis: int, reference_id: int, result: RoundResult, basis: BasisSource | None = None) -> None:
        self._missed.append(MissedRound(axis, reference_id, result, self.free_bytes.start, basis))
        if result.outcome == "averaged" and result.plan is not None:
            num_bytes = self._layout.message_bytes(result.plan.format)
            self.free_bytes = self.free_bytes[num_bytes + -num_bytes % 8 :]  # a message begins with float32

    def _wait_for_trainer_s(self, interval_s: float, trainer: SharedSignals) -> float:
        """Returns how much longer the group should wait for this peer's trainer."""
        patience_s = _PATIENCE * interval_s + _PATIENCE_S
        is_slow = trainer.running_step_s > interval_s + patience_s
        # A slow peer could always be ready for the same axis, so that its training never reaches the faster peers.
        axis, num_axes = self._axis(self._next_round), len(self._reference_ids)
        num_turns_missed = 0.0 if axis in self._lone_axes else (self._num_own_rounds - self._sent_at[axis]) / num_axes
        if num_turns_missed >= _TURNS_UNTIL_PATIENT:
            patience_s += (num_axes - 1) * interval_s

        # If a slower groupmate holds it up in each turn, listening would cut both off from the rest of a chain.
        is_awaited = num_turns_missed >= _TURNS_UNTIL_AWAITED or self._matchmaking_s > trainer.usual_step_s
        left_s = trainer.usual_step_s - trainer.trainer_pause_s
        if is_slow and left_s > patience_s and not is_awaited:
            return patience_s if trainer.is_between_steps else 0.0
        return left_s + patience_s + _CORE_WAIT_FACTOR * (trainer.usual_step_s - trainer.running_step_s)

    def _follow(self, result: RoundResult) -> None:
        """Changes the id of a reference as the trainer will."""
        self._next_round, self._matchmaking_s = result.round + 1, result.matchmaking_s
        self._ended_at_s = time.monotonic()
        axis, agreed = self._axis(result.round), result.plan
        self._lone_axes.discard(axis)
        if result.causes and Code.SCHEDULED_ALONE in cause_codes(result.causes):
            self._lone_axes.add(axis)
        if result.needs_new_reference:
            self._reference_ids[axis] = NO_REFERENCE
        has_moved = result.outcome == "averaged" and self._reference_ids[axis] != NO_REFERENCE
        if has_moved and agreed is not None and agreed.is_lasting:
            self._reference_ids[axis] = agreed.reference_id
            self._usual_bits = agreed.format.bits

    def _reference_id(self, round: int) -> int:
        axis = self._axis(round)
        return _ALONE if axis in self._lone_axes else self._reference_ids[axis]

    def _axis(self, round: int) -> int:
        return axis_of_round(self._gossip, round, len(self._reference_ids))

    def _has_room(self, bits: int) -> bool:
        return self._layout.max_message_bytes(bits) <= len(self.free_bytes)
