"""The states of a peer's round, from its number to the group of each all-reduce.

begin ──► FORMING ──────────────────────────────► ABORTED
             ▲ │          too few have come, or this peer has come too late or cannot take part
  next stage │ ▼ all have proposed the same group
           FORMED: the host runs the all-reduce
"""

from __future__ import annotations

import functools
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

from ray_gossip.config.gossip import MIN_ROBUST_GROUP, GossipConfig
from ray_gossip.config.own_groups import OwnGroups
from ray_gossip.events.causes import Cause, Causes, Code, describe_causes
from ray_gossip.events.records import Outcome
from ray_gossip.mixing.own_groups import fit_own_groups
from ray_gossip.mixing.schedule import (
    axis_of_round,
    grid_shape,
    groups_for_round,
    num_lasting_groups,
    padded_grid_size,
)
from ray_gossip.swarm.protocol.group_formation import NOBODY, Group, GroupFormation, Missing, short_id
from ray_gossip.swarm.protocol.members import FIRST_STEP_S, Member, Slot, member_order
from ray_gossip.swarm.protocol.membership import DEAD_S, Membership
from ray_gossip.swarm.protocol.messages import MAX_AXES, Header, Proposal, Stage
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from ray_gossip.swarm.protocol.slots import assign_slots, claimed_slot, keep_grid

_NEW_GRID_TURNS = 4  # of all axes, within which each new group has surely met
_MAX_NAMED = 16  # finished members that the causes of a round name


class RoundAborted(Exception):
    """The round has ended without averaging."""

    def __init__(self, outcome: Outcome, *causes: Cause) -> None:
        super().__init__(describe_causes(causes))
        self.outcome = outcome
        self.causes = causes


@dataclass(kw_only=True)
class Round:
    """The round in flight."""

    number: int
    wait_s: float  # for groupmates that are late
    plan: RoundPlan
    # Returns whether it still waits beyond `wait_s` for members with equal steps. The trainer's deadline ends that.
    awaits_groupmates: Callable[[], bool] = lambda: False
    # Returns why this peer cannot take part in a round.
    excuse: Callable[[], Cause | None] = lambda: None
    invited: Sequence[str] = ()  # peer ids that a round of gradients awaits without their call; see `ScriptModels`
    replays: bool = True  # a peer that is behind may get the mean of gradients in which it had no part

    stages: Sequence[Sequence[Member]] = ()  # the scheduled group of each; none for hivemind's matchmaking
    num_axes: int | None = None  # see `num_lasting_groups`; None in an exact round
    position: int = 0  # of the current stage
    stands: bool = False  # the group of that stage stood when the stage began
    aborted: RoundAborted | None = None
    holders: Sequence[str] = ()  # of the reference that the group keeps, if this peer lacks it

    def weight_of(self, samples: float) -> float:
        """Returns this peer's weight in the mean. Exact rounds use 1: later stages lack the weights of whole groups."""
        return 1.0 if self.plan.format.kind == "exact" else samples


class Rounds:
    """Takes one peer through its rounds, one at a time.

    Args:
        seed: of the schedule.
        busy_s: returns for how long the trainer has taken no step, if it cannot come to this round soon. Otherwise 0.
    """

    def __init__(
        self,
        membership: Membership,
        gossip: GossipConfig,
        *,
        num_initial_peers: int,
        seed: int,
        busy_s: Callable[[int], float],
    ) -> None:
        self._membership = membership
        self._gossip = gossip
        self._num_initial_peers = num_initial_peers
        self._seed = seed
        self._busy_s = busy_s
        self._round: Round | None = None
        self._formation: GroupFormation | None = None  # of the latest stage; it answers late peers
        self._early_proposals: dict[str, Proposal] = {}  # the latest proposal of each peer that is at a later stage
        self._slots: tuple[tuple[Member, ...], int, list[Member | None], int] | None = None  # a cache
        self._num_claimed = 0  # of those slots; see `keep_grid`
        self._schedule: dict[int, tuple[list[list[Member]], int]] = {}  # of lasting groups, by axis
        self._num_axes = 1  # of that cache
        self._early_headers: dict[str, tuple[bytes, Proposal]] = {}  # like the early proposals, with their group's id
        self._standing = deque[frozenset[str]](maxlen=MAX_AXES)  # the members of the groups that stand
        self._resized_at = -math.inf  # when the number of slots last changed
        self._regrouped_in = -math.inf  # the round in which that last gave another grid

    def begin(self, round: Round) -> None:
        """Begins a round, and calls the others to it."""
        membership = self._membership
        self._round = round
        membership.record_progress(round=round.number)
        if membership.own.left:  # it left just as this round began
            round.aborted = RoundAborted("alone", Cause(Code.HAS_LEFT, peer_index=membership.own.peer_index))
            return

        round.stages, round.num_axes = self._scheduled_groups(round.number)
        if round.number < self._regrouped_in + _NEW_GRID_TURNS * (round.num_axes or 0) * self._gossip.fragments:
            round.plan = round.plan._replace(recovery=round.plan.recovery._replace(has_new_grid=True))
        membership.announces_rounds = not round.stages or len(round.stages[0]) < len(membership.view.training)
        if round.stages:
            self._begin_stage(round)
        else:
            self._formation = None
            if excuse := round.excuse():
                round.aborted = _error_for_excuse(excuse)

    def begin_next_stage(self) -> None:
        assert self._round is not None
        self._round.position += 1
        self._round.aborted = None
        self._begin_stage(self._round)

    def header(self, weight: float) -> tuple[Header, Group] | None:
        """Returns this peer's header and its recipients, if the stage that has just begun has a standing group."""
        round, formation = self._round, self._formation
        if round is None or formation is None or not round.stands:
            return None
        proposal = Proposal(formation.stage, plan=round.plan, generation=self._membership.own.generation)
        header = Header(formation.scheduled.id, round.weight_of(weight), self._membership.to_packet(proposal))
        return header, formation.scheduled

    def keep_group(self) -> None:
        """Records that the all-reduce was complete. A lasting group stands from now on, unless it lacked a member."""
        round, formation = self._round, self._formation
        if round and round.num_axes and formation and formation.group and formation.group.id == formation.scheduled.id:
            self._standing.append(frozenset(formation.group.members))

    def give_up(self, cut_off: Iterable[str]) -> None:
        """Tells members without a connection that the all-reduce has failed, or they would wait for a new one."""
        if self._formation is not None:
            for peer_id in cut_off:
                self._formation.send_withdrawal(peer_id)

    def end(self) -> None:
        self._round = None

    def is_running(self, round: int) -> bool:
        current = self._round  # read it once: another thread may end it
        return current is not None and current.number == round

    def group(self) -> Group | None:
        """Returns the group of the current stage, or None while it forms. Raises RoundAborted."""
        assert self._round is not None
        if self._round.aborted is not None:
            raise self._round.aborted
        return self._formation.group if self._formation is not None else None

    @property
    def calls(self) -> list[Proposal]:
        """The proposals of those that wait for this peer in a round that it has not begun."""
        packets = [
            each for each in self._early_proposals.values() if short_id(self._membership.own.peer_id) in each.members
        ]
        return packets + [proposal for _, proposal in self._early_headers.values()]

    @property
    def needs_packets(self) -> bool:
        """Whether the host must advance the protocol now. A standing group needs that only when a header is late."""
        return self._round is not None and not (self._round.stands and self._formation and self._formation.stands)

    @property
    def missing(self) -> Missing:
        """See `GroupFormation.missing`."""
        return self._formation.missing if self._formation is not None else NOBODY

    @property
    def absent(self) -> Causes:
        """Why members of the current stage's scheduled group are missing."""
        return self._formation.absent if self._formation is not None else ()

    @property
    def withdrawn(self) -> Sequence[Member]:
        """The members that left the group of the current stage after it had formed."""
        return self._formation.withdrawn if self._formation is not None else ()

    # ---- events ---------------------------------------------------------------------------------------------------

    def receive(self, sender: str, proposal: Proposal) -> None:
        formation, own = self._formation, self._membership.own
        stage = formation.stage if formation is not None else Stage(-1)
        if formation is not None:
            formation.receive(sender, proposal)
        if (
            sender in self._early_headers
            and proposal.members
            and proposal.stage >= self._early_headers[sender][1].stage
        ):
            del self._early_headers[sender]  # the packet is newer
        if short_id(own.peer_id) not in proposal.members:  # the sender does not wait for this peer
            self._store_if_early(sender, proposal, stage)
        elif proposal.stage > stage:
            if self._refuse_if_busy(sender, proposal):
                return
            self._store_if_early(sender, proposal, stage)
            if proposal.wants_answer:
                self._membership.send(sender, Proposal(stage))
        elif formation and (proposal.wants_answer or proposal.stage < stage or not formation.includes(sender)):
            self._membership.send(sender, formation.proposal())

    def receive_header(self, sender: str, group_id: bytes, proposal: Proposal) -> None:
        formation = self._formation
        if formation is not None and not formation.has_ended:
            formation.receive_header(sender, group_id, proposal)
        is_early = formation is None or proposal.stage > formation.stage
        if is_early and self._membership.is_present(sender) and not self._refuse_if_busy(sender, proposal):
            self._early_headers[sender] = group_id, proposal

    def _refuse_if_busy(self, sender: str, proposal: Proposal) -> bool:
        """Tells the sender of an early proposal if this peer will not come. Returns whether it has done so."""
        own = self._membership.own
        is_called = proposal.stage.round <= self._membership.progress.latest_round
        is_awaited = own.is_awaited or (self._gossip.delay is not None and not own.is_paused)
        busy_s = self._busy_s(proposal.stage.round) if is_called and self._round is None else 0.0
        if is_awaited and not self._is_first_step_overdue(sender, busy_s):
            busy_s = 0.0
        if busy_s or not own.is_training:
            cause = Cause(Code.BUSY, f"{busy_s:.0f}") if own.is_training else Cause(Code.IS_DONE)
            absent = (cause._replace(peer_index=own.peer_index),)
            refusal = Proposal(proposal.stage, (short_id(own.peer_id),), absent, generation=own.generation)
            self._membership.send(sender, refusal)
            return True
        return False

    def _is_first_step_overdue(self, sender: str, busy_s: float) -> bool:
        """A founder keeps equal steps until its first step shows that it shares the work, as the sender's has."""
        if self._formation is not None or busy_s < FIRST_STEP_S or self._gossip.delay is not None:
            return False
        record = self._membership.record_of(sender)
        return record is not None and not record.has_equal_steps

    def _store_if_early(self, sender: str, proposal: Proposal, stage: Stage) -> None:
        if proposal.stage > stage and proposal.members and self._membership.is_present(sender):
            earlier = self._early_proposals.get(sender, proposal)
            self._early_proposals[sender] = max(proposal, earlier, key=lambda each: (each.stage, -len(each.members)))

    def on_connection_lost(self, peer_id: str) -> None:
        self._early_proposals.pop(peer_id, None)
        self._early_headers.pop(peer_id, None)
        if self._formation is not None:
            self._formation.on_connection_lost(peer_id)

    def on_unreachable(self, peer_id: str) -> None:
        if self._formation is not None:
            self._formation.on_unreachable(peer_id)

    def on_stall(self, stalled_s: float, peer_ids: Iterable[str]) -> None:
        """Call it a few times a second while the all-reduce with these members does not advance."""
        if self._round is not None and self._formation is not None:
            self._formation.on_stall(stalled_s, peer_ids)

    def advance(self) -> float:
        """Does what is due, and returns the time at which to call this again."""
        round, formation = self._round, self._formation
        if round is None or formation is None or round.aborted is not None:
            return math.inf
        next_at = formation.advance()
        if formation.has_ended:
            self._membership.is_left_out = formation.group is None
        if formation.has_ended and formation.group is None:
            round.aborted = RoundAborted("alone", *self._causes_of_no_group(round, formation))
        return next_at

    # ---- transitions ----------------------------------------------------------------------------------------------

    def _begin_stage(self, round: Round) -> None:
        scheduled = round.stages[round.position]
        stage = Stage(round.number, round.position)
        excuse = round.excuse()
        absent = {member.peer_id: cause for member in scheduled if (cause := self._cause_to_leave_out(member))}
        expected = [member for member in scheduled if member.peer_id not in absent]
        members = frozenset([member.peer_id for member in expected])
        if has_stood := members in self._standing:
            self._standing.remove(members)
        is_enough = not absent or (
            round.plan.format.kind != "exact" and len(expected) >= self._gossip.resolved_min_group_size
        )
        round.stands = has_stood and is_enough and not excuse
        self._formation = formation = GroupFormation(
            self._membership,
            stage,
            expected,
            # An incomplete stage would weigh its members more than those of other groups: the mean would move.
            min_size=len(scheduled)
            if self._gossip.is_exact_round(round.number)
            else self._gossip.resolved_min_group_size,
            deadline=self._membership.clock() + round.wait_s,
            plan=round.plan,
            awaits_groupmates=round.awaits_groupmates,
            excuse=excuse,
            stands=round.stands,
            absent=absent,
            is_impatient=round.plan.is_lasting and self._gossip.allows_listening and not self._gossip.matchmaking_s,
        )
        for sender, proposal in self._early_proposals.items():
            formation.receive(sender, proposal)
        self._early_proposals = {
            sender: proposal for sender, proposal in self._early_proposals.items() if proposal.stage > stage
        }
        headers, self._early_headers = self._early_headers, {}
        for sender, header in headers.items():
            self.receive_header(sender, *header)
        if excuse and (len(scheduled) > 1 or excuse.code is Code.NOT_LOADED):
            round.aborted = _error_for_excuse(excuse)
            formation.advance()  # tells the groupmates
        elif len(scheduled) == 1:
            round.aborted = RoundAborted("alone", *self._causes_of_being_alone(round.number))

    def _cause_to_leave_out(self, member: Member) -> Cause | None:
        """Returns why the group should not even wait for a member."""
        membership = self._membership
        if member.is_sitting_out and member.peer_id != membership.own.peer_id:
            return Cause(Code.CATCHING_UP, peer_index=member.peer_index)
        if membership.is_silent(member.peer_id):
            code = Code.UNREACHABLE if membership.is_unreachable(member.peer_id) else Code.SILENT
            return Cause(code, peer_index=member.peer_index)
        return None

    def _causes_of_no_group(self, round: Round, formation: GroupFormation) -> list[Cause]:
        if formation.later_round is None or round.position > 0:
            return [Cause(Code.NO_GROUP, str(formation.min_size)), *formation.absent]

        # The news that a peer has caught up needs a moment to spread.
        returning = Cause(Code.CATCHING_UP, peer_index=self._membership.own.peer_index)
        return [Cause(Code.CAME_LATE, str(formation.later_round)), *[returning] * round.plan.recovery.is_returning]

    def _causes_of_being_alone(self, round: int) -> list[Cause]:
        view, own_id = self._membership.view, self._membership.own.peer_id
        if any(member.peer_id != own_id and member.from_round <= round for member in view.training_in_round(round)):
            return [Cause(Code.SCHEDULED_ALONE)]

        others = [member for member in view.present if member.peer_id != own_id]
        finished = [Cause(Code.IS_DONE, peer_index=member.peer_index) for member in others if member.is_done]
        return finished[:_MAX_NAMED] or [Cause(Code.CUT_OFF if self._membership.is_isolated else Code.NO_OTHERS)]

    # ---- the schedule ---------------------------------------------------------------------------------------------

    def _scheduled_groups(self, round: int) -> tuple[list[list[Member]], int | None]:
        """Returns this peer's group for each stage of a round, and `Round.num_axes`."""
        gossip = self._gossip
        is_exact = gossip.is_exact_round(round)
        slots, own_slot = self._slots_of_round(round)
        if gossip.schedule == "hivemind" and not is_exact:
            return [], 0
        if gossip.groups and not is_exact:
            return self._listed_group(gossip.groups, round)
        is_single_group = len(slots) - slots.count(None) <= gossip.group_size
        if not is_single_group:
            self._claim_slot(Slot(own_slot, self._num_claimed))
        if not is_exact and (known := self._schedule.get(axis_of_round(gossip, round, self._num_axes))):
            return known
        turns = [(gossip.schedule, round // gossip.fragments)]
        # Empty slots would make a grid inexact, cut a ring into pieces, and split a swarm that fits into one group.
        if is_exact or gossip.schedule in ("ring", "local") or is_single_group:
            own_slot = sum(member is not None for member in slots[:own_slot])
            slots = [member for member in slots if member is not None]
        num_cells = len(slots)
        if is_exact:
            sides = grid_shape(len(slots), gossip.group_size)
            has_grid = sides and (gossip.robust == "none" or min(sides) >= MIN_ROBUST_GROUP)
            turns = [("grid", turn) for turn in range(len(sides))] if sides and has_grid else [("all", 0)]
        elif gossip.is_quantized and gossip.schedule == "grid" and not is_single_group:
            num_cells = padded_grid_size(self._num_claimed, gossip.group_size)
            slots = [*slots, *[None] * (num_cells - len(slots))]
        num_axes = None
        if not is_exact:
            num_axes = num_lasting_groups(gossip.schedule, num_cells, gossip.group_size, cross_every=gossip.cross_every)
        nodes = tuple(member and member.node for member in slots) if gossip.schedule == "local" else None
        groups = [
            _groups_by_slot(
                schedule, turn, num_cells, len(slots), gossip.group_size, self._seed, nodes, gossip.cross_every
            )
            for schedule, turn in turns
        ]
        stages = [[member for slot in each[own_slot] if (member := slots[slot]) is not None] for each in groups]
        if num_axes:  # lasting groups repeat, so they come from the cache
            self._num_axes = num_axes
            self._schedule[axis_of_round(gossip, round, num_axes)] = stages, num_axes
        return stages, num_axes

    def _listed_group(self, listed: OwnGroups, round: int) -> tuple[list[list[Member]], int]:
        """Does the same for `gossip.groups`, which refers to peer indices and not to slots."""
        slots, own_slot = self._slots_of_round(round)
        if not self._schedule:
            members = sorted(filter(None, slots), key=member_order)
            for axis, groups in enumerate(fit_own_groups(listed, tuple(member.peer_index for member in members))):
                of_members = ([members[position] for position in group] for group in groups)
                self._schedule[axis] = [group for group in of_members if slots[own_slot] in group], len(listed)
        return self._schedule[axis_of_round(self._gossip, round, len(listed))]

    def _slots_of_round(self, round: int) -> tuple[list[Member | None], int]:
        """Returns the member in each slot, and this peer's slot. They stay the same while nobody comes or goes."""
        own, training = self._membership.own, self._membership.view.training
        if self._slots is None or self._slots[0] is not training or round >= self._slots[1]:
            known = self._membership.view.training_in_round(round)
            takes_part = own.is_training and own.peer_id not in self._membership.view.unlinked
            members = [member for member in known if member.from_round <= round] if takes_part else [own]
            slots, num_claimed = self._assign_slots(members)
            changes = [change for member in known for change in (member.from_round, member.last_round + 1)]
            next_change = min((change for change in changes if change > round), default=2**63)
            if self._slots is not None and num_claimed != self._num_claimed:
                self._resized_at = self._membership.clock()
                if self._count_cells(num_claimed) != self._count_cells(self._num_claimed):
                    self._regrouped_in = round
            self._num_claimed = num_claimed
            self._slots = (training, next_change, slots, slots.index(own))
            self._schedule = {}
        return self._slots[2:]

    def _assign_slots(self, members: Sequence[Member]) -> tuple[list[Member | None], int]:
        """Returns the member in each slot, and the number of slots that the members claim."""
        gossip, num_initial_peers = self._gossip, self._num_initial_peers
        keeps_grid = gossip.is_quantized and gossip.schedule == "grid"
        if keeps_grid and (
            kept := keep_grid(members, num_initial_peers=num_initial_peers, group_size=gossip.group_size)
        ):
            return kept
        slots = assign_slots(members, num_initial_peers=num_initial_peers)
        return slots, len(slots)

    def _count_cells(self, num_slots: int) -> int:
        """Returns the size of the grid for so many slots, or 0 if the groups do not depend on that."""
        gossip = self._gossip
        is_grid = gossip.resolved_schedule == "grid" and num_slots > gossip.group_size
        return padded_grid_size(num_slots, gossip.group_size) if is_grid else 0

    def predict_groupmates(self) -> list[Member]:
        """Returns the members that a joining peer will probably meet along the first axis of a grid."""
        gossip, membership, own = self._gossip, self._membership, self._membership.own
        others = [each for each in membership.view.training if each.peer_index != own.peer_index]
        others = [each for each in others if not membership.is_unreachable(each.peer_id)]
        if gossip.resolved_schedule != "grid" or not gossip.is_quantized or len(others) < gossip.group_size:
            return []

        slots, num_claimed = self._assign_slots(sorted([own, *others], key=member_order))
        num_cells = padded_grid_size(num_claimed, gossip.group_size)
        slots += [None] * (num_cells - len(slots))
        groups = _groups_by_slot(
            "grid", 0, num_cells, len(slots), gossip.group_size, self._seed, None, gossip.cross_every
        )
        return [member for slot in groups[slots.index(own)] if (member := slots[slot]) and member is not own]

    def _claim_slot(self, slot: Slot) -> None:
        """Publishes this peer's slot once a wave of deaths is over, so the swarm does not keep an interim size."""
        is_new = slot != claimed_slot(self._membership.own, num_initial_peers=self._num_initial_peers)
        if is_new and self._membership.clock() >= self._resized_at + DEAD_S:
            self._membership.update(slot=slot)


def _error_for_excuse(excuse: Cause) -> RoundAborted:
    if excuse.code is Code.NOT_LOADED:
        return RoundAborted("alone", excuse)
    return RoundAborted("failed", Cause(Code.NOT_SENT), excuse)


@functools.lru_cache(16)
def _groups_by_slot(
    schedule: str,
    turn: int,
    num_cells: int,
    num_slots: int,
    group_size: int,
    seed: int,
    nodes: tuple[Hashable, ...] | None,
    cross_every: int,
) -> dict[int, tuple[int, ...]]:
    groups = groups_for_round(
        schedule,
        round=turn,
        num_members=num_cells,
        group_size=group_size,
        seed=seed,
        nodes=nodes,
        cross_every=cross_every,
    )
    # The slots beyond the cells are dealt out to the groups.
    larger = [(*group, *range(num_cells + number, num_slots, len(groups))) for number, group in enumerate(groups)]
    return {slot: group for group in larger for slot in group}
