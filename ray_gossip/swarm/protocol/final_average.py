"""The final average: the mean of all members, as a tree of all-reduces. All end with the same bits.

Each member publishes in its record which *partial mean* it holds, at first its own model. The next step of every member
is a pure function of these records (`next_step`):

- **Up.** When each subcell of a cell has a member that holds its mean, these members compute the cell's weighted mean.
  Only the latest generation of the weights counts, and of that only the models that are not outdated.
- **Down.** When a member holds the mean of the whole swarm, it sends it to one member of each subcell that lacks it.
  Of two members that cannot reach each other, one adds nothing to the mean, and gets it last, from its contact.
- **End.** When all members hold that mean, each applies it and leaves.

Members with equal models send nothing. Members with the same reference send their differences from it in eight bits.
Those that have finished early first fetch the answers that they have missed since.

A step that fails changes nothing, so it is repeated, and a step that only some complete is complete. If the holders of
a mean die, their cell computes it again. So does one whose mean is outdated by the model of a member that returns.
If two groups with different views both compute the swarm's mean, and neither is outdated, the one with more models
wins. So two peers end with different models only if they hold each other dead, or one comes too late. Then only the
larger or the earlier part of the swarm reports `averaged`, and the other one reports `partial`.

A member *leaves early* if others go on with the run after it has waited for them. It leaves without a mean in its
record, so it is no part of the result.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from typing import Literal, NamedTuple

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.events.records import Outcome
from ray_gossip.mixing.worth import find_best
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.members import (
    NO_VERSION,
    FinalWorth,
    Member,
    MembershipView,
    PartialMean,
    ReferenceVersion,
    split_by_links,
)
from ray_gossip.swarm.protocol.membership import DEAD_S, Membership
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, FinalProposal, Message
from ray_gossip.swarm.protocol.tree import Cell, cell_containing, split_cell

ARITY = 16  # the largest group; a swarm of this size needs one all-reduce
DIFFERENCE_BITS = 8
OUTCOMES_WITH_MEAN = ("averaged", "partial")  # the peer applies the mean that it holds
_REPEAT_S = 0.5
_LATE_NEWS_S = 3.0
_MAX_FAILURES = 3  # of one group
_MAX_STEPS_APART = 8  # of peers that end their own data together


class Step(NamedTuple):
    """One all-reduce of the final average."""

    members: tuple[Member, ...]
    weights: tuple[int, ...]  # 0 for an earlier generation or an outdated model; on the way down, all but one are 0
    id: int  # it changes with the members' records, so a repeated step has a new one
    result: PartialMean
    sends: Literal["weights", "differences", "nothing"] = "weights"

    @property
    def group(self) -> Group:
        return Group(self.id.to_bytes(GROUP_ID_BYTES, "big"), tuple(member.peer_id for member in self.members))

    def weight_of(self, peer_id: str) -> int:
        return self.weights[self.group.members.index(peer_id)]

    @property
    def references(self) -> dict[str, ReferenceVersion]:
        """By peer id, if the members send differences. They cannot begin until all have the same."""
        return {each.peer_id: each.mean.reference for each in self.members if each.mean and self.sends == "differences"}


class WantedReference(NamedTuple):
    """The reference that a peer needs for its next step."""

    version: ReferenceVersion
    holders: list[str]  # peer ids


class FinalOutcome(NamedTuple):
    """How the final average has ended for one peer."""

    outcome: Outcome
    causes: Causes  # why it failed, or why members are missing
    had_others: bool  # there were other members, so a peer that is alone does not hold the swarm's model
    is_early: bool = False  # it leaves early


def next_step(own: Member, members: Cell) -> Step | None:
    """Returns the all-reduce in which `own` takes part now, if any."""
    linked, contacts = split_by_links(members)
    if own.peer_id not in contacts and (step := _next_step_in_tree(own, linked)):
        return step

    # A contact serves one member at a time, since these may not reach each other either.
    holder = _find_mean_holder(linked) if contacts else None
    contact = contacts.get(own.peer_id, own)
    if holder is None or contact is None:
        return None
    served = [each for each in members if contacts.get(each.peer_id) == contact]
    lacking = [each for each in served if each.mean not in (None, holder.mean)]
    step = _plan_step_down(holder, [contact], [lacking[:1]])
    return step if step is not None and own in step.members else None


def _next_step_in_tree(own: Member, members: Cell) -> Step | None:
    holder = _find_mean_holder(members)
    while len(members) > 1:
        level, cells = split_cell(members, arity=ARITY)
        step = _plan_step_up(level, cells) if holder is None else _plan_step_down(holder, members, cells)
        if step is not None and own in step.members:
            return step
        members = cell_containing(own, cells)
        if holder is None and _find_mean_holder(members) is not None:
            break
    return None


def _find_mean_holder(members: Cell) -> Member | None:
    """Returns the first member that holds the best mean of this cell, or None if there is none yet."""
    level = split_cell((members[0], members[-1]), arity=ARITY)[0] if len(members) > 1 else 0
    means = [member.mean for member in members if member.mean is not None]
    if not (complete := [mean for mean in means if mean.level >= level]):
        return None

    # A member that was held dead may return with a better model than any in that mean.
    latest = _find_best_mean(means)
    best = max((mean for mean in complete if not mean.is_outdated_by(latest)), default=None)
    return next(member for member in members if member.mean == best) if best else None


def _find_best_mean(means: list[PartialMean]) -> PartialMean:
    """Returns the one that has the model with the most training in the latest generation."""
    generation = max(mean.generation for mean in means)
    latest = [mean for mean in means if mean.generation == generation]
    worth = find_best([mean.best.worth for mean in latest])
    return max((mean for mean in latest if mean.best.worth == worth), key=lambda mean: mean.best)


def _spare_majority(means: list[PartialMean], best: PartialMean) -> PartialMean:
    """Returns the best mean, changed so that it cannot outdate a majority of at least its own age.

    Where groups mix slowly, as on a ring, the estimates of the worth drift apart even if all peers do the same work.
    """
    lenient = best._replace(best=best.best._replace(outdates_only_younger=True))
    num_kept = sum(mean.weight for mean in means if not mean.is_outdated_by(best))
    num_spared = sum(mean.weight for mean in means if not mean.is_outdated_by(lenient)) - num_kept
    return lenient if num_spared > num_kept else best


def _plan_step_up(level: int, cells: list[Cell]) -> Step | None:
    holders = tuple(holder for cell in cells if (holder := _find_mean_holder(cell)) is not None)
    if len(holders) < len(cells):
        return None
    means = [holder.mean for holder in holders if holder.mean is not None]
    latest = _spare_majority(means, _find_best_mean(means))
    weights = tuple(0 if mean.is_outdated_by(latest) else mean.weight for mean in means)
    step_id = _step_id(holders)
    result = PartialMean(level, sum(weights), step_id, latest.generation, latest.best)
    if _have_equal_models(holders):
        return Step(holders, weights, step_id, result._replace(digest=means[0].digest), "nothing")
    versions = {(mean.reference.id, mean.reference.checksum) for mean in means}
    have_references = all(mean.reference != NO_VERSION for mean in means) and len(dict(versions)) == len(versions)
    return Step(holders, weights, step_id, result, "differences" if have_references else "weights")


def _plan_step_down(holder: Member, members: Cell, cells: list[Cell]) -> Step | None:
    source = next((member for member in members if member.mean == holder.mean), None)
    lacking = [cell for cell in cells if all(member.mean != holder.mean for member in cell)]
    receivers = [first for cell in lacking if (first := next((each for each in cell if each.mean), None))]
    if source is None or source.mean is None or not receivers:
        return None
    group = (source, *receivers)
    weights = (1,) + (0,) * len(receivers)
    return Step(group, weights, _step_id(group), source.mean, "nothing" if _have_equal_models(group) else "weights")


def _have_equal_models(members: Cell) -> bool:
    digests = {member.mean.digest if member.mean else "" for member in members}
    return len(digests) == 1 and "" not in digests


def _step_id(members: Cell) -> int:
    versions = [(member.peer_id, member.version) for member in members]
    return 1 + int.from_bytes(hashlib.blake2b(str(versions).encode(), digest_size=7).digest(), "big")


class FinalAverage:
    """One peer's part in the final average. The host runs each `step`, and calls `end_step`, until there is a `result`.

    Args:
        model: describes this peer's own.
        wait_s: for members that still train.
        transfer_s: the longest time that other members' all-reduce may take.
        is_work_left: of the run. None if that is not known, as when each peer has its own data.
    """

    def __init__(
        self, membership: Membership, model: PartialMean, *, wait_s: float, transfer_s: float, is_work_left: bool | None
    ) -> None:
        self._membership = membership
        self._is_work_left = is_work_left
        self._round_at_begin = membership.progress.latest_round
        self._wait_s = wait_s
        self._patience_s = wait_s + 2 * DEAD_S + _MAX_FAILURES * transfer_s
        self._began_at = self._progressed_at = membership.clock()
        self._had_others = membership.is_isolated
        self._vanished = membership.vanished  # shortly before the final average
        self._members: dict[str, Member] = {}  # all that were present at some time
        self._worths: dict[int, FinalWorth] = {}  # of their own models, by peer index
        self._is_overdue = False
        self._is_in_mean = False  # its own model has gone into the mean that it holds, or may be given
        self._view: MembershipView | None = None  # from which `_planned` was computed
        self._planned: Step | None = None
        self._withdrawn_id = 0
        self._abandoned_id = 0  # a step from which another member has withdrawn; its failure does not count
        self._proposed_step_ids: dict[str, int] = {}  # the step that each peer has proposed last
        self._num_unanswered = Counter[str]()  # repeats, by member
        self._repeat_at = self._finish_at = math.inf
        self._failures = Counter[tuple[str, ...]]()

        self.step: Step | None = None  # set while all members of the planned step are ready, or run it
        self.result: FinalOutcome | None = None
        self.wanted: WantedReference | None = None  # the host tries to get it, and calls `set_reference`
        self._own_model = model
        num_cut_off = len(self._vanished_indices()) if membership.was_out_of_contact else 0
        membership.update(status="alive", is_done=True, is_overdue=False, mean=model, num_cut_off=num_cut_off)

    @property
    def is_step_abandoned(self) -> bool:
        """Whether a member of the running step has withdrawn from it, or is gone."""
        return self.step is not None and self.step.id == self._abandoned_id

    @property
    def outdated_peers(self) -> dict[int, int]:
        """By peer index, the steps by which the models that were left out lag behind the best one."""
        own = self._membership.own
        mean = own.mean or self._own_model
        left_out = {index: each for index, each in self._worths.items() if each.is_outdated_by(mean.best)}
        is_unchanged = mean.digest and mean.digest == self._own_model.digest
        if not (self._is_in_mean or is_unchanged) and mean.generation == own.generation:  # it was held dead
            left_out[own.peer_index] = self._own_model.best
        return {index: max(0, mean.best.worth.age - each.worth.age) for index, each in left_out.items()}

    def end_step(self, failure: Causes = ()) -> None:
        """Records that the all-reduce of `step` has completed, or why it has not."""
        assert self.step is not None
        step = self.step
        self.step = None
        self._progressed_at = self._membership.clock()
        self._record_own_share(step, has_failed=bool(failure))
        # `_plan` withdraws a failed step from its members, who may still wait for a connection.
        self._planned = step if failure else None
        self._failures[step.group.members] += bool(failure) and step.id != self._abandoned_id
        if self._failures[step.group.members] == _MAX_FAILURES:
            self.give_up(*failure)
        elif failure and step.sends == "weights" and self._membership.own.mean == self._own_model:
            self.set_reference(NO_VERSION)  # the step has used its memory
        else:
            self._membership.update(mean=self._membership.own.mean if failure else step.result)

    def set_reference(self, reference: ReferenceVersion) -> None:
        """Publishes the reference that this peer has now. If it has none, its group sends whole weights."""
        self.wanted = None
        self._own_model = self._own_model._replace(reference=reference)
        self._membership.update(mean=self._own_model)

    def give_up(self, *causes: Cause) -> None:
        """Leaves the others to finish without this peer."""
        self._end("failed", causes)

    def receive(self, sender: str, message: Message) -> None:
        del self._num_unanswered[sender]  # any message shows that the link works
        if not isinstance(message, FinalProposal) or not self._membership.is_present(sender):
            return
        self._proposed_step_ids[sender] = message.step_id
        if self.step is not None and message.withdrawn_id == self.step.id:
            self._abandon_step(self.step, sender)
        if message.wants_answer:
            self._propose_to(sender)

    def advance(self) -> float:
        """Does what is due, and returns the time at which to call this again."""
        if self.step is not None:
            for peer_id in self.step.group.members:
                if not self._membership.is_present(peer_id):  # nobody leaves with the result while this peer lacks it
                    self._abandon_step(self.step, peer_id)
        if self.result is not None or self.step is not None or self.wanted is not None:
            return math.inf
        now = self._membership.clock()
        overdue_at = math.inf if self._is_overdue else self._began_at + self._wait_s
        if self._membership.view.has_download:
            self._progressed_at = now
        if now >= overdue_at and any(member.mean is None for member in self._membership.view.present):
            self._membership.update(is_overdue=True)
        if self._view is not self._membership.view:
            self._plan(now)
        if self.result is not None:
            return math.inf
        if now >= self._finish_at:
            self._finish()
        elif now >= self._progressed_at + self._patience_s:
            self.give_up(Cause(Code.TOOK_LONGER, f"{now - self._began_at:.0f}"))
        elif self._planned is not None:
            self._wait_for_members(self._planned, now)
        return min(at for at in (self._repeat_at, self._finish_at, overdue_at, now + DEAD_S) if at > now)

    def _record_own_share(self, step: Step, *, has_failed: bool) -> None:
        own = self._membership.own
        held = own.mean or self._own_model
        if step.result.id == step.id:  # on the way up. Others may have completed it, even if this peer has not
            self._is_in_mean = step.weight_of(own.peer_id) > 0 and (held.level == 0 or self._is_in_mean)
        elif not has_failed and held != step.result and held.level >= step.result.level:
            self._is_in_mean = False

    def _abandon_step(self, step: Step, peer_id: str) -> None:
        """Ends an all-reduce that would wait in vain for a member."""
        self._abandoned_id = step.id
        self._membership.disconnects.append(peer_id)

    def _plan(self, now: float) -> None:
        self._view = view = self._membership.view
        own = self._membership.own
        for member in view.present:
            known = self._members.get(member.peer_id)
            if known is not None and known.mean != member.mean:
                self._progressed_at = now
            self._members[member.peer_id] = member
            if member.mean is not None and member.mean.level == 0:
                self._worths[member.peer_index] = member.mean.best
            self._is_overdue |= member.is_overdue
        members = [each for each in view.present if each.layout == own.layout and (each.mean or not self._is_overdue)]
        linked, contacts = split_by_links(members)
        awaited = [each for each in members if contacts.get(each.peer_id, each) is not None]
        if _find_mean_holder(linked) and all(member.mean == own.mean for member in awaited):
            self._finish()
            return
        # A member leaves with a mean only after it has seen that all hold it. This peer may have missed some of that.
        is_decided = own.mean and own.mean.level and any(each.left and each.mean == own.mean for each in view.members)
        self._finish_at = min(self._finish_at, now + _LATE_NEWS_S) if is_decided else math.inf
        step = self._hold_until_references_agree(next_step(own, members))
        if step is None or self._planned is None or step.id != self._planned.id:
            told = {member.peer_id for each in (step, self._planned) if each is not None for member in each.members}
            self._withdrawn_id = self._planned.id if self._planned is not None else self._withdrawn_id
            self._planned = step
            self._repeat_at = now + _REPEAT_S + self._membership.latency_s
            for peer_id in sorted(told - {own.peer_id}):
                self._propose_to(peer_id)

    def _hold_until_references_agree(self, step: Step | None) -> Step | None:
        if step is None or len({each.id for each in step.references.values()}) <= 1:
            return step

        latest = max(step.references.values())
        if latest.id != self._own_model.reference.id:
            holders = [peer_id for peer_id, each in step.references.items() if each.id == latest.id]
            self.wanted = WantedReference(latest, holders)
        return None

    def _wait_for_members(self, step: Step, now: float) -> None:
        others = [member for member in step.members if member.peer_id != self._membership.own.peer_id]
        pending = [member for member in others if self._proposed_step_ids.get(member.peer_id) != step.id]
        if not pending:
            self.step = step
        elif now >= self._repeat_at:
            self._repeat_at = now + _REPEAT_S + self._membership.latency_s
            for member in pending:
                self._num_unanswered[member.peer_id] += 1
                is_reached_by_others = self._membership.silent_s(member.peer_id) < DEAD_S / 2
                if is_reached_by_others and self._num_unanswered[member.peer_id] > DEAD_S / _REPEAT_S:
                    self.give_up(Cause(Code.UNREACHABLE, peer_index=member.peer_index))
                    return
                self._propose_to(member.peer_id, wants_answer=True)
                self._membership.expect_answer(member.peer_id)

    def _propose_to(self, peer_id: str, *, wants_answer: bool = False) -> None:
        step_id = self._planned.id if self._planned is not None else 0
        withdrawn_id = self._withdrawn_id if self._withdrawn_id != step_id else 0
        self._membership.send(peer_id, FinalProposal(step_id, withdrawn_id, wants_answer))

    def _causes_of_absence(self) -> Causes:
        """Returns why each member that was present does not end with this peer's model."""
        own = self._membership.own
        causes: dict[int, Cause] = {}
        for member in self._known_members():
            if member.status == "dead":
                causes[member.peer_index] = Cause(Code.UNREACHABLE)
            elif member.layout != own.layout:
                causes[member.peer_index] = Cause(Code.OTHER_MODEL)
            elif member.left and (member.mean != own.mean or own.mean == self._own_model):
                causes[member.peer_index] = Cause(Code.HAS_LEFT)
            elif member.mean is None:
                causes[member.peer_index] = Cause(Code.TOO_LATE, f"{round(self._wait_s, 1):g}")
            elif member.mean != own.mean:
                causes[member.peer_index] = Cause(Code.SILENT)
            else:
                causes.pop(member.peer_index, None)
        if not causes and own.mean and own.mean.level == 0:
            return (Cause(Code.CUT_OFF if self._membership.is_isolated else Code.NO_OTHERS),)
        return tuple(cause._replace(peer_index=index) for index, cause in sorted(causes.items()))

    def _finish(self) -> None:
        mean = self._membership.own.mean
        is_early = self._is_run_going_on()
        if mean is None or mean.level == 0:
            outcome: Outcome = "alone"
        else:
            outcome = "averaged" if self._has_majority() and not is_early else "partial"
        self._end(outcome, self._causes_of_absence(), is_early=is_early)

    def _is_run_going_on(self) -> bool:
        """Returns whether other members do work that this peer's model lacks. One that hangs or is late does none."""
        membership = self._membership
        if not membership.view.training or membership.progress.latest_round <= self._round_at_begin:
            return False
        if self._is_work_left is not None:
            return self._is_work_left
        return membership.progress.max_local_step > membership.local_step + _MAX_STEPS_APART

    def _has_majority(self) -> bool:
        """Returns whether more members end with this peer's model than may end with another. The first breaks ties."""
        if any(each.has_result and each.mean != self._membership.own.mean for each in self._known_members()):
            return False

        latest_round = max(0, self._membership.progress.latest_round)
        holders: list[int] = []
        # A member that has only heard of the deaths cannot tell a crash from a partition, so it relies on the others.
        may_have_split = self._membership.was_out_of_contact or any(each.num_cut_off for each in self._members.values())
        others = self._vanished_indices() if may_have_split else []
        for member in self._known_members():
            if member.status != "dead" and member.mean == self._membership.own.mean:
                if member.from_round <= latest_round:  # the other side may not know of one that has come after that
                    holders.append(member.peer_index)
            elif member.status == "dead" or member.mean is not None:  # these may be beyond a partition
                others.append(member.peer_index)
        if any(member.num_cut_off > len(holders) for member in self._members.values()):  # a new member knows of none
            return False
        return not others or (len(holders), -min(holders, default=0)) > (len(others), -min(others))

    def _vanished_indices(self) -> list[int]:
        """Returns the indices of the members that vanished shortly before the final average, and have not returned."""
        known = {member.peer_index for member in self._members.values()}
        return [member.peer_index for member in self._vanished if member.peer_index not in known]

    def _known_members(self) -> list[Member]:
        """Returns those that had finished before this peer began, and then those that were present since."""
        finished = {member.peer_id: member for member in self._membership.view.members if member.left and member.mean}
        return [*map(self._latest_record, (finished | self._members).values())]  # replacements come later

    def _latest_record(self, seen: Member) -> Member:
        return self._membership.record_of(seen.peer_id) or seen._replace(status="dead")

    def _end(self, outcome: Outcome, causes: Causes, *, is_early: bool = False) -> None:
        had_others = self._had_others or len(self._members) > 1
        self.result = FinalOutcome(outcome, causes, had_others, is_early)
        mean = None if outcome == "failed" or is_early else self._membership.own.mean
        self._membership.leave(mean=mean, has_result=outcome == "averaged")
