"""Forms a scheduled group without a leader, from those of its members that can take part.

Each member sends its groupmates a *proposal*: the members with which it is ready to average. It removes a member that
is gone, busy or too late, and any member that a groupmate has removed, and sends the smaller proposal. Proposals only
shrink, so they soon agree. The group has formed when all its members have proposed exactly that group. If nobody is
missing, that takes one message to each groupmate.

A peer that returns from a cut holds many members silent or dead, and its proposal would split the others. So a member
checks such *accusations* before it follows them, and removes the accuser instead if two are false.

A group *stands* if its previous all-reduce was complete. Its first proposals then travel in the headers of the next
all-reduce, so it forms without any packet. If a header differs or is late, the same rules go on with packets.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import math
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.swarm.protocol.members import Member, member_order
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import Proposal, Stage
from ray_gossip.swarm.protocol.round_plan import RoundPlan

FIRST_REPEAT_S = 0.25  # a proposal is repeated to missing members, which shows whether they are alive
_MAX_REPEAT_S = 5.0
_REPEAT_SHARE = 0.1  # in a long wait, the pause between repeats grows to this share of it
_ANSWER_S = 0.5  # a member that has not answered a repeat for this long is silent, rather than late
_SUSPECT_S = 1.0  # a member that has not answered for this long may be frozen or cut off
_AGREE_S = 2.0  # after the deadline, for the members that have come to agree on a smaller group
_PROMPT_PROPOSALS = 3  # of one stage, which go out at once
_BACK_SOON = (Code.OTHER_VIEW, Code.AHEAD, Code.HAS_MET, Code.GAVE_UP)  # causes of a live member's absence
_GROUP_ID = struct.Struct("<10sqH")  # a digest of the members, and the stage


class Group(NamedTuple):
    """The peers of one all-reduce."""

    id: bytes
    members: tuple[str, ...]  # peer ids, in the order of their slices
    plans: Mapping[str, RoundPlan] = {}  # by peer id, in the order of the peer indices; none in the final average
    num_back_soon: int = 0  # live members that it lacks, and that may have formed another group

    def keep_only(self, peer_ids: Sequence[str]) -> Group:
        """Returns a smaller group for the same stage."""
        smaller = _make_group(tuple(peer_ids), Stage(*_GROUP_ID.unpack(self.id)[1:]))
        return smaller._replace(plans={each: plan for each, plan in self.plans.items() if each in peer_ids})


class Lateness(enum.IntEnum):
    """What a missing member means for its group. Of several, the highest counts."""

    NONE = 0
    LATE = 1  # it is left out at the deadline
    PAUSED = 2  # the same, but no local step should wait for it
    AWAITED = 3  # it keeps equal steps, so the deadline does not apply
    NOT_KNOWN = 4  # the network process has not begun the round


class Missing(NamedTuple):
    """The member that a group lacks."""

    lateness: Lateness
    peer_index: int = -1


NOBODY, NOT_KNOWN_YET = Missing(Lateness.NONE), Missing(Lateness.NOT_KNOWN)


class GroupFormation:
    """One peer's part in forming the group of one stage.

    Args:
        scheduled: the group, including this peer.
        min_size: a group that lacks members needs at least this many.
        deadline: until when to wait for members that are alive.
        awaits_groupmates: see `Round`.
        excuse: set if this peer cannot take part, so that nobody waits for it.
        stands: the group stands, so the caller sends this peer's first proposal in the header of the all-reduce.
        absent: by peer id, why further members are left out from the start.
        is_impatient: a silent member is left out after `_SUSPECT_S`, before the deadline.
    """

    def __init__(
        self,
        membership: Membership,
        stage: Stage,
        scheduled: Sequence[Member],
        *,
        min_size: int,
        deadline: float,
        plan: RoundPlan,
        awaits_groupmates: Callable[[], bool] = lambda: False,
        excuse: Cause | None = None,
        stands: bool = False,
        absent: Mapping[str, Cause] | None = None,
        is_impatient: bool = False,
    ) -> None:
        self._membership = membership
        self._own = membership.own
        self.stage = stage
        self.min_size = min(min_size, len(scheduled) + len(absent or ()))
        self._deadline = deadline
        self._is_impatient = is_impatient
        self._awaits_groupmates = awaits_groupmates
        self._is_overdue = False  # the first deadline has passed
        self._plan = plan
        self._began_at = membership.clock()
        self._repeat_at = self._began_at + FIRST_REPEAT_S + membership.latency_s
        self._groupmates = {member.peer_id: member for member in scheduled if member.peer_id != self._own.peer_id}
        self._remaining = dict(self._groupmates)  # those in this peer's proposal
        self._proposals: dict[str, Proposal] = {}
        self._disputed: dict[str, Proposal] = {}  # proposals whose accusations this peer is still checking
        self._asked_at: dict[str, float] = {}  # members that have not answered a repeat
        self._pinged_at = -math.inf  # during the all-reduce
        self._absent = dict(absent or {})
        membership.groupmates.update(self._groupmates, self._absent)
        self._has_changed = not stands  # since this peer last sent its proposal
        self._sent: list[Proposal] = []  # in packets to all groupmates
        self._send_at = -math.inf  # the earliest time for the next
        self._is_in_header = stands  # this peer's proposal has gone out only in a header, not in packets
        self.stands = stands  # stays true while only the expected headers arrive
        peer_ids = (self._own.peer_id, *self._groupmates)
        self.scheduled = _make_group(peer_ids, stage)
        self._short_ids = _describe_members(peer_ids)[2]

        self.group: Group | None = None
        self.has_ended = False  # with or without a group
        self.withdrawn: list[Member] = []  # members that left the group after this peer had seen it complete
        self._is_excluded = False
        self._latest_absent_round = -1
        if excuse:
            self._absent[self._own.peer_id] = excuse._replace(peer_index=self._own.peer_index)
            self._withdraw()

    @property
    def absent(self) -> Causes:
        """Why members are missing, by peer index."""
        return tuple(sorted(self._absent.values(), key=lambda cause: cause.peer_index or 0))

    @property
    def causes_by_id(self) -> Mapping[str, Cause]:
        """The same by peer id."""
        return self._absent

    @property
    def later_round(self) -> int | None:
        """The swarm's next round, if no group has formed because this peer came too late."""
        if self._is_excluded or self._latest_absent_round >= self.stage.round:
            return max(self._latest_absent_round, self.stage.round + 1)
        return None

    @property
    def missing(self) -> Missing:
        """The missing member that matters most to a trainer that waits."""
        membership, found = self._membership, NOBODY
        if self.has_ended:
            return found
        now, silent_s = membership.clock(), _SUSPECT_S + 4 * membership.latency_s
        for peer_id in self._remaining:
            if self._has_come(peer_id) or (record := membership.record_of(peer_id)) is None:
                continue
            if record.is_awaited and now - self._asked_at.get(peer_id, now) < silent_s:
                return Missing(Lateness.AWAITED, record.peer_index)
            if record.is_paused:
                found = Missing(Lateness.PAUSED, record.peer_index)
            elif found is NOBODY:
                found = Missing(Lateness.LATE, record.peer_index)
        return found

    def proposal(self, *, wants_answer: bool = False) -> Proposal:
        members = tuple(map(short_id, (self._own.peer_id, *self._remaining)))
        return Proposal(self.stage, members, self.absent, wants_answer, self._plan, self._own.generation)

    def includes(self, peer_id: str) -> bool:
        return peer_id in self._remaining

    def receive(self, sender: str, proposal: Proposal) -> None:
        if sender not in self._remaining or self._remaining[sender].layout != self._own.layout:  # `advance` says why
            return
        if (asked_at := self._asked_at.pop(sender, None)) is not None:
            # On a slow link, answers queue behind other traffic. A longer wait was rather a freeze.
            self._membership.record_latency(min(self._membership.clock() - asked_at, _SUSPECT_S))
        if proposal.stage < self.stage:  # the sender is still at an earlier stage, and will come
            return
        earlier = self._disputed.pop(sender, proposal)
        if earlier.stage == proposal.stage and len(earlier.members) < len(proposal.members):  # it was overtaken
            proposal = earlier
        members = set(proposal.members)
        if self.stands and not self.has_ended:
            self.stands = False
            self._has_changed |= members != {*self._short_ids}  # then the sender cannot read this peer's header
        if self.has_ended:
            if proposal.stage == self.stage and not members.issuperset(self.proposal().members):
                self.withdrawn.append(self._remaining[sender])
                self._membership.disconnects.append(sender)  # or the all-reduce would wait for it
                if short_id(self._own.peer_id) in members:  # it waits for a smaller group
                    self.send_withdrawal(sender)
        elif proposal.stage > self.stage:
            self._latest_absent_round = max(self._latest_absent_round, proposal.stage.round)
            self._remove(sender, Cause(Code.AHEAD))
        elif self._has_other_generation(proposal):  # it removes this peer too, and each side may form a group
            self._remove(sender, Cause(Code.OTHER_GENERATION))
        elif self._is_doubtful(proposal):
            self._disputed[sender] = proposal
        else:
            self._follow(sender, proposal)

    def _follow(self, sender: str, proposal: Proposal) -> None:
        """Removes the members that a groupmate has removed."""
        members = set(proposal.members)
        if short_id(self._own.peer_id) in members:
            earlier = self._proposals.get(sender, proposal)
            self._proposals[sender] = min(proposal, earlier, key=lambda each: len(each.members))
            causes = {cause.peer_index: cause for cause in proposal.absent}
            for peer_id, member in list(self._remaining.items()):
                if short_id(peer_id) not in members:
                    self._remove(peer_id, causes.get(member.peer_index, Cause(Code.OTHER_VIEW)))
        elif len(members) > 1:  # another proposal from this peer could only break up the others' group
            self._is_excluded = True
            self._withdraw()
        else:
            self._receive_withdrawal(sender, {cause.peer_index: cause for cause in proposal.absent})

    def receive_header(self, sender: str, group_id: bytes, proposal: Proposal) -> None:
        """Handles the proposal in a header. If the group still `stands` afterwards, `advance` has nothing to do."""
        if sender not in self._remaining or proposal.stage < self.stage:
            return
        proposal = Proposal(proposal.stage, self._short_ids, plan=proposal.plan, generation=proposal.generation)
        if proposal.stage == self.stage and group_id != self.scheduled.id:
            # Only a packet names its members, and it sends none unasked if this peer's proposal suits it.
            self.fall_back()
            self._ask(sender)
        elif not self.stands or proposal.stage != self.stage or self._has_other_generation(proposal):
            self.receive(sender, proposal)
        else:
            self._asked_at.pop(sender, None)
            self._proposals[sender] = proposal
            if len(self._proposals) == len(self._remaining):
                self._form_group()

    def _has_other_generation(self, proposal: Proposal) -> bool:
        """In a round of gradients, the history decides instead."""
        return proposal.generation != self._own.generation and self._plan.format.kind != "gradients"

    def _is_doubtful(self, proposal: Proposal) -> bool:
        """Returns whether a proposal accuses too many members, of which this peer has no such evidence."""
        return len(self._find_accused(proposal)) >= self._max_accusations(proposal)

    def _max_accusations(self, proposal: Proposal) -> int:
        """One false accusation may come from a broken link. A peer that has missed rounds is not even allowed that."""
        has_other_reference = proposal.plan is not None and proposal.plan.reference_id != self._plan.reference_id
        return 1 if self._plan.is_lasting and has_other_reference else 2

    def _find_accused(self, proposal: Proposal) -> list[str]:
        """Returns the members that a proposal gives up for lost, but that may still bring this peer's reference."""
        if len(proposal.members) <= 1:  # a withdrawal
            return []

        # Lasting groups stay the same, so a member that is missing without a cause is held dead.
        accusations = (Code.SILENT, Code.UNREACHABLE, Code.OTHER_VIEW) if self._plan.is_lasting else (Code.SILENT,)
        codes = {cause.peer_index: cause.code for cause in proposal.absent}
        accused = []
        for member in [self._own, *self._remaining.values()]:
            is_omitted = short_id(member.peer_id) not in proposal.members
            if is_omitted and codes.get(member.peer_index, Code.OTHER_VIEW) in accusations:
                accused.append(member.peer_id)
        return [each for each in accused if self._may_hold_reference(each)]

    def _may_hold_reference(self, peer_id: str) -> bool:
        proposal = self._proposals.get(peer_id) or self._disputed.get(peer_id)
        if proposal is None:
            return not self._ignores_repeats(peer_id)
        return proposal.plan is None or proposal.plan.reference_id == self._plan.reference_id

    def _has_come(self, peer_id: str) -> bool:
        return peer_id in self._proposals or peer_id in self._disputed or peer_id == self._own.peer_id

    def _ignores_repeats(self, peer_id: str) -> bool:
        now = self._membership.clock()
        return now - self._asked_at.get(peer_id, now) >= _ANSWER_S + 4 * self._membership.latency_s

    def _settle_disputes(self) -> None:
        while any(self._settle_dispute(sender) for sender in list(self._disputed)):
            pass  # each removal may settle another dispute

    def _settle_dispute(self, sender: str) -> bool:
        """Removes an accuser once the accused have come, or follows it once they are gone. Returns whether it has."""
        proposal = self._disputed[sender]
        falsely_accused = [*filter(self._has_come, self._find_accused(proposal))]
        if len(falsely_accused) >= self._max_accusations(proposal):
            if self._own.peer_id in falsely_accused:  # if no group remains, this peer has come too late
                self._latest_absent_round = max(self._latest_absent_round, self.stage.round)
            self._remove(sender, Cause(Code.OTHER_VIEW))
        elif not self._is_doubtful(proposal):
            self._follow(sender, self._disputed.pop(sender))
        return sender not in self._disputed

    def fall_back(self) -> None:
        """Sends this peer's proposal in packets, because its header does not suffice."""
        self.stands = self._is_in_header = False
        self._has_changed = True

    def send_withdrawal(self, peer_id: str) -> None:
        """Tells a member that may still wait for this peer that it will not come."""
        members = (short_id(self._own.peer_id),)
        self._membership.send(peer_id, Proposal(self.stage, members, generation=self._own.generation))

    def _receive_withdrawal(self, sender: str, causes: Mapping[int | None, Cause]) -> None:
        """Handles a groupmate that cannot take part, or for which too few have come."""
        if self._own.peer_index in causes:  # it has waited for this peer in vain
            self._latest_absent_round = max(self._latest_absent_round, self.stage.round)
            self._remove(sender, Cause(Code.HAS_MET))
            return
        for peer_id, member in list(self._remaining.items()):
            if member.peer_index in causes:
                self._remove(peer_id, causes[member.peer_index])
        if sender in self._remaining and 1 + len(self._remaining) >= self.min_size:
            self._remove(sender, Cause(Code.GAVE_UP))

    def on_connection_lost(self, peer_id: str) -> None:
        """Forgets a member's proposal, since it may have died."""
        if not self.has_ended:
            self._proposals.pop(peer_id, None)
            self._disputed.pop(peer_id, None)
        if self._is_in_header and peer_id in self._remaining:  # the header may be lost too
            self.fall_back()

    def on_unreachable(self, peer_id: str) -> None:
        if not self.has_ended and peer_id in self._remaining:
            self._remove(peer_id, Cause(Code.UNREACHABLE))

    def on_stall(self, stalled_s: float, peer_ids: Iterable[str]) -> None:
        """Finds out which of these members hold up an all-reduce that has not advanced for so long."""
        membership, now = self._membership, self._membership.clock()
        is_new = now - stalled_s > self._pinged_at
        if is_new:
            self._pinged_at = now
        for peer_id in filter(self.includes, peer_ids):
            if not membership.view.unlinked.isdisjoint((peer_id, self._own.peer_id)):
                membership.disconnects.append(peer_id)
            elif is_new:
                membership.ping(peer_id)
            elif self._is_too_silent(peer_id, min(stalled_s, now - self._pinged_at + FIRST_REPEAT_S)):
                membership.record_silence(peer_id)
                membership.disconnects.append(peer_id)

    def postpone_deadline(self, deadline: float) -> None:
        self._deadline = max(self._deadline, deadline)

    def advance(self) -> float:
        """Does what is due, and returns the time at which to call this again."""
        now = self._membership.clock()
        if not self.has_ended:
            self._remove_absent_members(now)
            self._settle_disputes()
            if 1 + len(self._remaining) < self.min_size:
                self._withdraw()
        pending = [] if self.has_ended else self._members_that_disagree()
        if self._has_changed and (now >= self._send_at or not pending):
            self._send_to_all(now)
        if self.has_ended:
            return math.inf
        if not pending:
            self._form_group()
            return math.inf
        if now >= self._repeat_at:
            pause_s = max(FIRST_REPEAT_S, min(_ANSWER_S, now - self._began_at), _REPEAT_SHARE * (now - self._began_at))
            self._repeat_at = now + min(_MAX_REPEAT_S, pause_s) + self._membership.latency_s
            for peer_id in pending:
                self._ask(peer_id)
        return min(self._repeat_at, self._deadline, self._send_at if self._has_changed else math.inf)

    def _send_to_all(self, now: float) -> None:
        """Changes come in bursts. If each went to all groupmates, a large group would choke a slow link."""
        self._has_changed = False
        if (proposal := self.proposal()) in self._sent:
            return
        self._sent.append(proposal)
        if len(self._sent) >= _PROMPT_PROPOSALS:
            self._send_at = now + FIRST_REPEAT_S
        for peer_id in self._groupmates:
            self._membership.send(peer_id, proposal)

    def _ask(self, peer_id: str) -> None:
        self._asked_at.setdefault(peer_id, self._membership.clock())
        self._membership.send(peer_id, self.proposal(wants_answer=True))
        self._membership.expect_answer(peer_id)

    def _members_that_disagree(self) -> list[str]:
        own = set(self.proposal().members)
        proposals = {each: proposal for each, proposal in self._proposals.items() if each not in self._disputed}
        return [each for each in self._remaining if each not in proposals or set(proposals[each].members) != own]

    def _remove_absent_members(self, now: float) -> None:
        waited_s = now - self._began_at
        for peer_id in list(self._remaining):
            record = self._membership.record_of(peer_id)
            if record is None or record.status == "dead":
                self._remove(peer_id, Cause(Code.SILENT))
            elif self._is_too_silent(peer_id, now - self._asked_at.get(peer_id, now)):
                self._remove_silent_member(peer_id)
            elif peer_id in self._membership.view.unlinked:
                self._remove(peer_id, Cause(Code.UNREACHABLE))
            elif record.is_sitting_out:
                self._remove(peer_id, Cause(Code.CATCHING_UP))
            elif not record.is_training:
                self._remove(peer_id, Cause(Code.HAS_LEFT if record.left else Code.IS_DONE))
            elif record.layout != self._own.layout:
                self._remove(peer_id, Cause(Code.OTHER_MODEL))
        if self._awaits_groupmates() and self.missing.lateness == Lateness.AWAITED:
            self._deadline = max(self._deadline, now + _AGREE_S)
        if now >= self._deadline:
            self._deadline = now + _AGREE_S + 2 * self._membership.latency_s
            missing = [peer_id for peer_id in self._remaining if not self._has_come(peer_id)]
            # A groupmate may have removed the missing ones just now, so those that have come get time to agree.
            late = self._members_that_disagree() if self._is_overdue else missing
            self._is_overdue = True
            for peer_id in late:
                if self._ignores_repeats(peer_id):
                    self._remove_silent_member(peer_id)
                else:
                    self._remove(peer_id, Cause(Code.TOO_LATE, f"{waited_s:.2g}"))

    def _is_too_silent(self, peer_id: str, silent_s: float) -> bool:
        is_long = silent_s >= _SUSPECT_S + 4 * self._membership.latency_s
        return is_long and self._is_impatient and self._membership.owes_answer(peer_id)

    def _remove_silent_member(self, peer_id: str) -> None:
        self._remove(peer_id, Cause(Code.SILENT))
        self._membership.disconnects.append(peer_id)  # TCP would retry ever more rarely on the old one

    def _remove(self, peer_id: str, cause: Cause) -> None:
        self._absent[peer_id] = cause._replace(peer_index=self._remaining.pop(peer_id).peer_index)
        self._disputed.pop(peer_id, None)
        if cause.code is Code.SILENT and self._membership.owes_answer(peer_id):
            self._membership.record_silence(peer_id)
        self.fall_back()

    def _withdraw(self) -> None:
        self._remaining = {}
        self._disputed = {}
        self._has_changed = self.has_ended = True

    def _form_group(self) -> None:
        # Sums in the order of the peer ids, which are random, would round differently in each run.
        plans = {}
        for member in sorted([self._own, *self._remaining.values()], key=member_order):
            plan = self._plan if member is self._own else self._proposals[member.peer_id].plan
            if plan is not None:
                plans[member.peer_id] = plan
        group = _make_group((self._own.peer_id, *self._remaining), self.stage) if self._absent else self.scheduled

        # Members may know of different causes, but must come to the same decision.
        all_causes = [self.absent, *(self._proposals[peer_id].absent for peer_id in self._remaining)]
        self.group = Group(group.id, group.members, plans, min(map(count_back_soon, all_causes)))
        self.has_ended = True


def count_back_soon(absent: Causes) -> int:
    """Returns how many of the absent members are alive, and have only been out of step."""
    return sum([cause.code in _BACK_SOON for cause in absent])


def _make_group(peer_ids: tuple[str, ...], stage: Stage) -> Group:
    members, digest, _ = _describe_members(peer_ids)
    group_id = _GROUP_ID.pack(digest, *stage)
    first = zlib.crc32(group_id) % len(members)  # the slice that a peer averages changes from round to round
    return Group(group_id, members[first:] + members[:first])


@functools.lru_cache(64)
def _describe_members(peer_ids: tuple[str, ...]) -> tuple[tuple[str, ...], bytes, tuple[int, ...]]:
    """Returns the sorted ids, their digest, and their short ids."""
    members = tuple(sorted(peer_ids))
    return members, hashlib.blake2b(" ".join(members).encode()).digest(), tuple(map(short_id, members))


def short_id(peer_id: str) -> int:
    """Returns the 32 bits that stand for a peer in a proposal."""
    return zlib.crc32(peer_id.encode())
