"""The states of a round that carries gradients. Unlike a round of weights, it is repeated until the peer has a mean.

A model is the result of its *history*, the means that it has received. Only peers with the same history form a group.

                 ┌─ the all-reduce fails, or a groupmate begins a later attempt
                 ▼                      │
    begin ──► FORMING an attempt ──► FORMED: the host runs the all-reduce, and the history grows by its mean
                 ▲ │ a member has a better history
     it has died │ ▼
              CALLING all members ──► one holds the next mean: the host downloads that
                                  └─► they wait for this peer: the trainer downloads a model, and begins again

A group consists of the previous one and of the peers that have *called* since. So a dead peer costs one wait, and a
new one is awaited only when its first gradient is ready. Each group also calls the members outside it, which is how
the two sides of a partition find each other again. A side below `GossipConfig.quorum` only calls. So does an *unlinked*
member, which cannot reach another: it follows the group by downloading each mean.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.protocol.group_formation import FIRST_REPEAT_S, GroupFormation, short_id
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.membership import DEAD_S
from ray_gossip.swarm.protocol.messages import Proposal, Stage
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted, Rounds

_CALL_S = DEAD_S  # a call counts for this long, so that all members have heard it in the same round
_CALL_OUTSIDERS_S = 1.0
_SUSPENDED_S = 2.0  # a timer that is this late shows that this peer was suspended, and not its groupmates
_STILL_ALIVE = (Code.OTHER_VIEW, Code.GAVE_UP, Code.HAS_MET)  # causes of an absence that say nothing about that member
_SIGN_OF_LIFE = Proposal(Stage(-1))


class Donors(NamedTuple):
    """Members with a better history."""

    peer_ids: tuple[str, ...]
    may_hold_mean: bool  # that follows this peer's history. Otherwise they wait until this peer has taken their model


class GradientRounds(Rounds):
    """Takes one peer through its rounds. The position of a `Stage` counts the attempts.

    Attributes:
        donors: set if an attempt is aborted because this peer is behind.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.history = History(digest=-1)
        self.donors: Donors | None = None
        self._plan: RoundPlan | None = None  # the latest, which carries the history between rounds
        self._attempt = -1

        self._histories: dict[str, History] = {}  # the latest of each other peer
        self._called_at: dict[str, float] = {}
        self._previous_group = frozenset[str]()  # empty if this peer was not in it
        self._call_at = self._ping_at = self._due_at = -math.inf

        # Of the current round:
        self._scheduled_ids = set[str]()  # in any attempt
        self._left_out: dict[str, Cause] = {}
        self._asked_for_mean = set[str]()
        self._disconnected = set[str]()

    # ---- what the host does ---------------------------------------------------------------------------------------

    def begin(self, round: Round) -> None:
        if round.plan.gradients.history != self.history:
            self.skip_to(round.plan.gradients.history)
        self._round, self._plan = round, round.plan
        self._membership.announces_rounds = False
        self._membership.record_progress(round=round.number)
        self.retry()

    def retry(self) -> None:
        """Begins the next attempt."""
        assert self._round is not None
        self._record_absent_members()
        self._round.aborted = self._formation = self.donors = None
        self._round.stages, self._round.stands = [[self._membership.own]], False
        self._attempt += 1
        self._due_at = math.inf
        if self._find_members_ahead() or self._may_only_call(self._round):
            self._call_at = -math.inf
        else:
            self._begin_forming(self._round)
        self._call_outsiders()

    def complete(self, history: History) -> tuple[Cause, ...]:
        """Records that the group's all-reduce was complete. Returns why members were left out in any attempt."""
        assert self._formation is not None
        assert self._formation.group is not None
        self._record_absent_members()
        group, causes = frozenset(self._formation.group.members), tuple(self._left_out.values())
        self.skip_to(history)
        self._previous_group = group
        return causes

    def skip_to(self, history: History) -> None:
        """Ends the round, because this peer has downloaded a mean or a model."""
        self.history = history
        self._attempt = -1
        self._round = self._formation = None
        self._previous_group = frozenset()
        for of_round in (self._scheduled_ids, self._left_out, self._asked_for_mean, self._disconnected):
            of_round.clear()

    def give_up(self, cut_off: object) -> None:
        """Does nothing, because the proposal of the next attempt ends the all-reduce in the other members."""

    def has_called(self, peer_id: str) -> bool:
        return self._membership.clock() < self._called_at.get(peer_id, -math.inf) + _CALL_S

    @property
    def calls(self) -> list[Proposal]:
        return []  # nobody listens

    # ---- events ---------------------------------------------------------------------------------------------------

    def receive(self, sender: str, proposal: Proposal) -> None:
        history = self._record_history(sender, proposal)
        is_named = short_id(self._membership.own.peer_id) in proposal.members
        can_enter = history == self.history or (proposal.plan is not None and proposal.plan.gradients.begins_iteration)
        if history is not None and can_enter and (is_named or proposal.wants_answer):
            self._called_at[sender] = self._membership.clock()
            if self._formation is None:  # this peer may need it for its quorum
                self._left_out.pop(sender, None)

        # Keep the latest proposal, which may be for a later attempt or round.
        if history is not None:
            earlier = self._early_proposals.get(sender, proposal)
            self._early_proposals[sender] = max(proposal, earlier, key=_order_in_time)
        if (formation := self._formation) is not None:
            is_current = history == self.history and proposal.stage == formation.stage and proposal.members
            formation.receive(sender, proposal if is_current else _SIGN_OF_LIFE)

        is_calling = self._round is not None and formation is None
        if is_calling and is_named and proposal.wants_answer and history is not None and history > self.history:
            self._choose_donors(waiting_id=sender)  # only a repeated proposal shows that its group really waits
        is_outdated = history is not None and (history, proposal.stage.position) < (self.history, self._attempt)
        if proposal.wants_answer or (is_named and is_outdated):
            is_groupmate = history == self.history and formation is not None and formation.includes(sender)
            self._membership.send(sender, formation.proposal() if formation and is_groupmate else self._status())

    def receive_header(self, sender: str, group_id: bytes, proposal: Proposal) -> None:
        if (history := self._record_history(sender, proposal)) is not None:
            self._early_headers[sender] = group_id, proposal
        if history == self.history and self._formation is not None and not self._formation.has_ended:
            self._formation.receive_header(sender, group_id, proposal)

    def on_connection_lost(self, peer_id: str) -> None:
        self._disconnected.add(peer_id)
        super().on_connection_lost(peer_id)

    def on_unreachable(self, peer_id: str) -> None:
        for table in (self._histories, self._called_at, self._early_proposals, self._early_headers):
            table.pop(peer_id, None)
        super().on_unreachable(peer_id)
        if self._formation is not None and self._formation.group and self._formation.includes(peer_id):
            self._membership.disconnects.append(peer_id)  # or the host would wait for its connection

    def advance(self) -> float:
        round, formation, own = self._round, self._formation, self._membership.own
        if round is None or round.aborted is not None:
            return math.inf
        self._call_outsiders()
        if formation is not None and formation.group is not None:
            return self._watch_groupmates(formation)
        if not own.is_training:
            round.aborted = RoundAborted("alone", Cause(Code.IS_DONE))
            return math.inf

        if formation is None and self._find_members_ahead():
            self._choose_donors()
            return self._call_at
        if formation is None and self._may_only_call(round):
            return self._call_at
        if formation is not None and not self._is_overtaken(formation):
            if self._membership.view.has_download:
                formation.postpone_deadline(self._membership.clock() + round.wait_s)
            self._due_at = formation.advance()
            if not formation.has_ended:
                return min(self._due_at, self._call_at)
            if _may_average(formation, min_size=self._min_size):
                return self._watch_groupmates(formation)
            if self._gossip.quorum > 1:
                self._readmit_callers()
        self.retry()
        return self.advance()

    # ---- forming a group ------------------------------------------------------------------------------------------

    def _begin_forming(self, round: Round) -> None:
        membership = self._membership
        scheduled = [member for member in membership.view.training if self._is_scheduled(member, round)]
        scheduled_ids = {member.peer_id for member in scheduled}
        self._scheduled_ids |= scheduled_ids
        proposals = {sender: each for sender, each in self._current_proposals().items() if sender in scheduled_ids}
        self._attempt = max([self._attempt, *(each.stage.position for each in proposals.values())])

        stage = Stage(round.number, self._attempt)
        round.stands = self._attempt == 0 and scheduled_ids == self._previous_group and len(scheduled) > 1
        self._ping_at = membership.clock() + FIRST_REPEAT_S
        self._formation = GroupFormation(
            membership,
            stage,
            scheduled,
            min_size=1,
            deadline=membership.clock() + round.wait_s,
            plan=round.plan,
            stands=round.stands,
        )
        for sender, proposal in proposals.items():
            if proposal.stage == stage and proposal.members:
                self._formation.receive(sender, proposal)
        for sender, (group_id, proposal) in self._early_headers.items():
            if proposal.stage == stage and self._histories.get(sender) == self.history:
                self._formation.receive_header(sender, group_id, proposal)

    def _is_scheduled(self, member: Member, round: Round) -> bool:
        peer_id = member.peer_id
        if peer_id in self._left_out or peer_id in self._membership.view.unlinked:
            return False
        if peer_id in self._previous_group or peer_id in self._scheduled_ids or not self._previous_group:
            return True
        if round.plan.gradients.begins_iteration:
            return self.has_called(peer_id) or peer_id in round.invited
        return self.has_called(peer_id) and self._histories.get(peer_id) == self.history

    @property
    def _min_size(self) -> int:
        """The quorum, less the members that have finished. They will not train on elsewhere."""
        return self._gossip.quorum - sum(member.is_done for member in self._membership.view.members)

    @property
    def _is_unlinked(self) -> bool:
        return self._membership.own.peer_id in self._membership.view.unlinked

    def _may_only_call(self, round: Round) -> bool:
        return self._is_unlinked or self._lacks_quorum(round)

    def _lacks_quorum(self, round: Round) -> bool:
        if self._gossip.quorum == 1:
            return False
        return sum(self._is_scheduled(member, round) for member in self._membership.view.training) < self._min_size

    def _readmit_callers(self) -> None:
        """Schedules the members again that have called since they were left out.

        After a partition, each member may have left out a different one, so that no group would reach the quorum.
        """
        for peer_id in [*filter(self.has_called, self._left_out)]:
            del self._left_out[peer_id]

    def _is_overtaken(self, formation: GroupFormation) -> bool:
        """Returns whether an attempt that still forms must make way for the next."""
        if self._find_members_ahead() or self._is_unlinked or self._membership.clock() > self._due_at + _SUSPENDED_S:
            return True
        assert self._round is not None
        for sender, proposal in self._current_proposals().items():
            if formation.includes(sender) and proposal.stage > formation.stage:
                return True
            member = self._membership.record_of(sender)
            is_new = member is not None and member.is_training and sender not in self._scheduled_ids
            if member is not None and is_new and self._is_scheduled(member, self._round):
                return True
        return False

    def _watch_groupmates(self, formation: GroupFormation) -> float:
        """Ends an all-reduce that would wait in vain. Returns when to look again."""
        assert formation.group is not None
        membership = self._membership
        for sender, proposal in self._current_proposals().items():
            is_known = any(member.peer_id == sender for member in formation.withdrawn)
            if proposal.stage > formation.stage and not is_known:
                formation.receive(sender, Proposal(formation.stage, (short_id(sender),)))

        # The death of a member without a connection would go unnoticed.
        if membership.clock() >= self._ping_at:
            self._ping_at = membership.clock() + 2 * FIRST_REPEAT_S + membership.latency_s
            for peer_id in filter(formation.includes, formation.group.members):
                if peer_id in self._disconnected or peer_id not in self._previous_group:
                    membership.ping(peer_id)
        return self._ping_at

    def _record_absent_members(self) -> None:
        for peer_id, cause in self._formation.causes_by_id.items() if self._formation is not None else ():
            if cause.code not in _STILL_ALIVE:
                self._left_out[peer_id] = cause
                self._called_at.pop(peer_id, None)

    # ---- other histories ------------------------------------------------------------------------------------------

    def _record_history(self, sender: str, proposal: Proposal) -> History | None:
        """Returns the sender's history, or None if the proposal is outdated, or of no member with the same model."""
        member = self._membership.record_of(sender)
        if proposal.plan is None or member is None or member.layout != self._membership.own.layout:
            return None

        history = proposal.plan.gradients.history
        known = self._histories.get(sender, history)
        if history < known:
            return None
        if history > known:
            self._early_proposals.pop(sender, None)
            self._early_headers.pop(sender, None)
        self._histories[sender] = history
        return history

    def _current_proposals(self) -> dict[str, Proposal]:
        proposals = self._early_proposals.items()
        return {sender: each for sender, each in proposals if self._histories.get(sender) == self.history}

    def _find_members_ahead(self) -> list[str]:
        """Returns those with a better history that can still share it."""
        found = []
        for peer_id, history in self._histories.items():
            member = self._membership.record_of(peer_id) if history > self.history else None
            if member is None or not member.is_linked_to(self._membership.own):
                continue
            if member.is_training or self._may_hold_mean(peer_id):
                found.append(peer_id)
        return found

    def _may_hold_mean(self, peer_id: str) -> bool:
        is_later = self._histories[peer_id].round > self.history.round
        return is_later and peer_id not in self._asked_for_mean and self._membership.is_present(peer_id)

    def _choose_donors(self, *, waiting_id: str = "") -> None:
        assert self._round is not None
        if self._round.aborted is not None:
            return

        ahead = sorted(self._find_members_ahead(), key=self._histories.__getitem__, reverse=True)
        if holders := tuple(filter(self._may_hold_mean, ahead)):
            self._asked_for_mean.update(holders)
            self.donors = Donors(holders, may_hold_mean=True)
        elif self._is_unlinked:  # the group would pause for each download of its model
            return
        elif waiting_id:
            alike = [
                each for each in ahead if each != waiting_id and self._histories[each] == self._histories[waiting_id]
            ]
            self.donors = Donors((waiting_id, *alike), may_hold_mean=False)
        elif (
            ahead and not self._round.plan.gradients.begins_iteration
        ):  # nobody will wait, so the trainer must go on to the next
            self.donors = Donors(tuple(ahead), may_hold_mean=False)
        if self.donors is not None:
            self._round.aborted = RoundAborted("alone", Cause(Code.AHEAD))

    def _call_outsiders(self) -> None:
        """Calls the members that are not in this peer's group, or all if it has none."""
        membership, formation = self._membership, self._formation
        if membership.clock() < self._call_at:
            return
        self._call_at = membership.clock() + membership.latency_s + (_CALL_OUTSIDERS_S if formation else FIRST_REPEAT_S)
        for member in membership.view.training:
            if member.peer_id != membership.own.peer_id and not (formation and formation.includes(member.peer_id)):
                membership.send(member.peer_id, self._status()._replace(wants_answer=True))
                membership.expect_answer(member.peer_id)

    def _status(self) -> Proposal:
        """Returns a proposal without members, which tells this peer's history and attempt."""
        if self._plan is None:
            return _SIGN_OF_LIFE
        plan = self._plan._replace(gradients=self._plan.gradients._replace(history=self.history))
        return Proposal(Stage(self.history.round, max(0, self._attempt)), plan=plan)


def _order_in_time(proposal: Proposal) -> tuple[Stage, bool, int]:
    return proposal.stage, bool(proposal.members), -len(proposal.members)


def _may_average(formation: GroupFormation, *, min_size: int) -> bool:
    """Returns whether a formation has ended with a group. A peer goes on alone only if all others are really gone."""
    if formation.group is None or len(formation.group.members) < min_size:
        return False
    return len(formation.group.members) > 1 or not any(cause.code in _STILL_ALIVE for cause in formation.absent)
