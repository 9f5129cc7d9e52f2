"""The members of a swarm as one peer sees them. Peers with the same view compute the same groups."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from ray_gossip.mixing.worth import NO_MAX_LAG, Worth

MAX_PEER_INDEX = 10**7  # more peers than any swarm has in its lifetime
MAX_ADDRESSES = 16  # of one peer
MAX_BROKEN_LINKS = 16  # that one peer reports
MAX_INTERVAL_MULTIPLIER = 8  # the most by which consensus control lengthens an interval
FIRST_STEP_S = 30.0  # by which the first steps of peers may differ, because they compile and capture
# Peers average only within a *generation* of the weights. From 1 on, the loop numbers them: `start_generation`.
BUILT_GENERATION = -1  # the swarm began with the weights that its scripts had built
LOADED_GENERATION = 0  # it began with saved weights, which replace the built ones

PeerId = Annotated[str, Field(min_length=1, max_length=100)]  # libp2p, base58
Count = Annotated[int, Field(ge=0, lt=2**53)]
Generation = Annotated[int, Field(ge=BUILT_GENERATION, lt=2**53)]
_Text = Annotated[str, Field(max_length=300)]


class FinalWorth(NamedTuple):
    """The worth of a model when its peer finishes."""

    worth: Worth = Worth()
    local_step: Count = 0
    max_lag_if_stopped_early: Count = NO_MAX_LAG
    outdates_only_younger: bool = False  # set in a mean if this model would otherwise outdate most of the swarm

    def is_outdated_by(self, best: FinalWorth) -> bool:
        allows_lag = self.worth.max_lag > 0  # averaged gradients allow none
        if best.outdates_only_younger and allows_lag and self.worth.age >= best.worth.age:
            return False
        lag = min(self.worth.lag_behind(best.worth), best.local_step - self.local_step)
        return self.worth.is_outdated_by(best.worth) or lag > self.max_lag_if_stopped_early


class ReferenceVersion(NamedTuple):
    """Identifies the reference of a lasting group."""

    round: Annotated[int, Field(ge=-1, lt=2**53)]  # of its latest answer
    id: int
    checksum: int = 0  # of its bits, which can differ between unlike devices after low-rank rounds


NO_VERSION = ReferenceVersion(-1, -1)  # there is no reference


class PartialMean(NamedTuple):
    """The model that a member holds during the final average."""

    level: Annotated[int, Field(ge=0, le=64)]  # of the cell of the tree whose mean it is; 0: the member's own model
    weight: Annotated[int, Field(ge=1, le=MAX_PEER_INDEX)]  # the number of models in it
    id: int  # above level 0, equal ids mean equal bits
    generation: Generation = BUILT_GENERATION  # of the models in it
    best: FinalWorth = FinalWorth()  # of the models in it
    digest: _Text = ""  # of its bits, while these are still those of a member's own model
    reference: ReferenceVersion = NO_VERSION  # from which its member can send differences, at level 0

    def is_outdated_by(self, other: PartialMean) -> bool:
        if self.generation != other.generation:
            return self.generation < other.generation
        return self.best.is_outdated_by(other.best)


class Slot(NamedTuple):
    """A member's place in the group schedules; see `swarm/protocol/slots.py`."""

    position: Count
    num_slots: Count


class Member(NamedTuple):
    """The record of one peer. Only that peer changes it, except that any member can declare it dead."""

    peer_id: PeerId
    peer_index: Annotated[int, Field(ge=0, le=MAX_PEER_INDEX)]
    incarnation: Count = 0  # among peers with the same index, only the highest incarnation counts
    version: Count = 0  # grows with each change that the peer makes
    status: Literal["alive", "dead", "left"] = "alive"
    addresses: Annotated[tuple[_Text, ...], Field(max_length=MAX_ADDRESSES)] = ()  # multiaddrs without the peer id
    node: _Text = ""  # peers with the same node share a machine
    layout: _Text = ""  # a digest of the tensors that it averages
    began_as: _Text = ""  # a digest of its initial model; empty if it joined a running swarm
    data: _Text = ""  # a digest of its copy of the data set; empty if it brings its own data
    from_round: Count = 0  # the first round in which it takes part
    interval_multiplier: Annotated[int, Field(ge=1, le=MAX_INTERVAL_MULTIPLIER)] = 1  # chosen by consensus control
    is_done: bool = False  # it has finished training, and takes no further part in rounds
    mean: PartialMean | None = None  # set once it has begun the final average
    has_result: bool = False  # it has left with that mean as the swarm's result, and has reported `averaged`
    is_overdue: bool = False  # it has waited `swarm.final_s` for members that still train
    generation: Generation = BUILT_GENERATION  # of its weights
    slot: Slot | None = None  # None: its peer index, among as many slots as there are initial peers
    max_pause_s: Annotated[float, Field(ge=0)] = 0.0  # for which others wait to keep their steps equal to its own
    is_paused: bool = False  # it hangs or waits for the others, so their steps must not wait for it
    last_round: Annotated[int, Field(ge=-1, lt=2**53)] = -1  # set when it has finished with equal steps
    has_first_model: bool = False  # it has begun with another model than the first peer, but needs no more download
    num_cut_off: Count = 0  # members that may be beyond a partition, when it began the final average
    is_sitting_out: bool = False  # its groups meet without it while it catches up
    is_donating: bool = False  # a long download from it advances, so no wait for that may end
    max_silence_s: Annotated[float, Field(ge=0)] = 0.0  # before it counts as dead, if that is longer than usual
    process: _Text = ""  # with gradients, equal for all models of its script. With `engine=hivemind`, its id there
    speed: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0  # samples per second of computing; 0: not known
    broken_links: Annotated[tuple[PeerId, ...], Field(max_length=MAX_BROKEN_LINKS)] = ()  # they answer only via others
    was_left_out: bool = False  # of its group, when it found the first of these

    @property
    def name(self) -> str:
        return f"peer-{self.peer_index:02d}"

    @property
    def left(self) -> bool:
        return self.status == "left"

    @property
    def has_equal_steps(self) -> bool:
        """Whether it keeps step with other such members; see `swarm/pacing/equal_steps.py`."""
        return self.max_pause_s > 0

    @property
    def is_awaited(self) -> bool:
        """Whether its groups wait for it beyond their deadline. It then neither listens nor refuses a round."""
        return self.max_pause_s > 0 and not self.is_paused

    @property
    def is_training(self) -> bool:
        return self.status == "alive" and not self.is_done

    def is_linked_to(self, other: Member) -> bool:
        return other.peer_id not in self.broken_links and self.peer_id not in other.broken_links


member_order = operator.attrgetter("peer_index", "peer_id")  # the key by which all peers sort the members


def split_by_links(members: Sequence[Member]) -> tuple[Sequence[Member], dict[str, Member | None]]:
    """Chooses one end of each broken link to sit out. Peers with the same records choose the same.

    Returns:
        The members that all reach each other. For each of the *unlinked* ones, by peer id, the first of those that it
        reaches, which is its *contact*.
    """
    reports = [(member.peer_id, other_id) for member in members for other_id in member.broken_links]
    if not reports:
        return members, {}

    linked = {member.peer_id: member for member in members}
    links = {frozenset(report) for report in reports}
    while links := {link for link in links if link <= linked.keys()}:
        counts = Counter(peer_id for link in links for peer_id in link)
        most = max(counts.values())
        candidates = [member for member in reversed(linked.values()) if counts[member.peer_id] == most]
        del linked[min(candidates, key=_rank_at_end).peer_id]

    unlinked = [member for member in members if member.peer_id not in linked]
    contacts = {member.peer_id: next(filter(member.is_linked_to, linked.values()), None) for member in unlinked}
    return tuple(linked.values()), contacts


def _rank_at_end(member: Member) -> tuple[bool, int, int]:
    """The better model of a pair stays. In training, that is the one with which the group has gone on."""
    mean = member.mean
    was_left_out = member.was_left_out and bool(member.broken_links)
    return (True, -was_left_out, 0) if mean is None else (False, mean.generation, mean.best.worth.trained_ms)


@dataclass(frozen=True)
class MembershipView:
    """The members that one peer knows of at one moment, sorted by peer index. The dead are left out."""

    members: tuple[Member, ...] = ()

    @cached_property
    def present(self) -> tuple[Member, ...]:
        """The members that have not left."""
        return tuple(member for member in self.members if member.status == "alive")

    @cached_property
    def training(self) -> tuple[Member, ...]:
        """The members that have neither left nor finished their local steps, without the unlinked ones."""
        return tuple(member for member in self.present if not member.is_done and member.peer_id not in self.unlinked)

    @cached_property
    def unlinked(self) -> frozenset[str]:
        """The peer ids of the members that sit out all rounds, because they cannot reach another one that trains."""
        return frozenset(split_by_links([member for member in self.present if not member.is_done])[1])

    @cached_property
    def _training_by_index(self) -> dict[int, Member]:
        return {member.peer_index: member for member in self.training}

    def find_training(self, peer_index: int) -> Member | None:
        return self._training_by_index.get(peer_index)

    def training_in_round(self, round: int) -> tuple[Member, ...]:
        """Returns the members that train, and those with equal steps that have finished after this round.

        So the groups and gains of a slow peer's last rounds do not depend on when the others finish.
        """
        if len(self.training) == len(self.members):
            return self.training
        linked = [member for member in self.members if member.peer_id not in self.unlinked]
        return tuple(member for member in linked if member.is_training or 0 <= round <= member.last_round)

    @cached_property
    def has_equal_steps(self) -> bool:
        return any(member.has_equal_steps for member in self.training)

    @cached_property
    def has_download(self) -> bool:
        return any(member.is_donating for member in self.present)

    @cached_property
    def num_sitting_out(self) -> int:
        return sum(member.is_sitting_out for member in self.training)

    @cached_property
    def final_mean(self) -> PartialMean | None:
        """The swarm's result, or else the best mean of several models with which a member has left."""
        means = [(each.has_result, each.mean) for each in self.members if each.left and each.mean and each.mean.level]
        return max(means)[1] if means else None

    @cached_property
    def has_loaded_weights(self) -> bool:
        return any(member.generation == LOADED_GENERATION for member in self.present)


class SwarmProgress(NamedTuple):
    """How far the most advanced members have come. Each message carries it, and the maximum spreads."""

    latest_round: Annotated[int, Field(ge=-1, lt=2**53)] = -1  # that any member has begun
    max_local_step: Count = 0  # at which any member has begun a round or finished


class Roster(NamedTuple):
    """The sorted peer indices of a round."""

    present: tuple[int, ...] = ()  # all members
    with_shard: tuple[int, ...] = ()  # the members that get a shard of the swarm's data

    @classmethod
    def from_members(cls, members: Iterable[Member]) -> Roster:
        members = list(members)
        return cls(
            present=tuple(sorted({member.peer_index for member in members})),
            with_shard=tuple(sorted({member.peer_index for member in members if member.data})),
        )
