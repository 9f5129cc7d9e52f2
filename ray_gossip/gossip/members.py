"""The members of a swarm as one peer sees them. Peers with the same view compute the same groups."""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Annotated, Any, NamedTuple

from pydantic import AfterValidator, ConfigDict, Field, ValidationError
from pydantic import dataclasses as checked

from ray_gossip.gossip.consensus_control import SUMMARY_BYTES, ConsensusDistance, relative_consensus_distance

MAX_ROUNDS_AHEAD = 2**20  # rounds (twelve days at one per second); a member that claims a larger lead is ignored
_MAX_ROUND = 2**52  # larger rounds are invalid, which leaves this peer room to count on
MAX_PEER_INDEX = 10**7  # more peers than any swarm has in its lifetime
MAX_NOTE_BYTES = 48 * 1024  # a DHT record is limited to 64 KB
_Number = Annotated[int, Field(ge=-1, lt=2**53)]
_Multiplier = Annotated[int, Field(ge=1, le=1000)]
_Text = Annotated[str, Field(max_length=300)]
MAX_ROUNDS_PER_S = 100.0  # the most that a swarm can run
# A younger view is not read again, unless a member is missing or new. Raising it delays a joining peer's first round.
REFRESH_S = 2.0


def _check_parameter_summary_length(summary: bytes) -> bytes:
    if len(summary) not in (0, SUMMARY_BYTES):
        raise ValueError("the summary has the wrong length")
    return summary


@checked.dataclass(frozen=True, kw_only=True, config=ConfigDict(strict=True, extra="forbid"))
class Member:
    """The declaration of one peer: the record that it stores in the DHT."""

    peer_id: Annotated[str, Field(min_length=1, max_length=100)]  # libp2p, base58
    peer_index: Annotated[int, Field(ge=0, le=MAX_PEER_INDEX)]
    incarnation: _Number = 0  # among peers with the same index, only the highest incarnation counts
    node: _Text = ""  # peers with the same node share a machine
    from_round: _Number = 0  # the first round in which it takes part
    round: _Number = -1  # the last round that it began
    local_step: _Number = 0  # at which it began that round
    rounds_per_s: Annotated[float, Field(ge=0.0, le=MAX_ROUNDS_PER_S)] = 0.0  # recently; 0: not known yet
    # consensus control: norm and sketch of its parameters at that round
    summary: Annotated[bytes, AfterValidator(_check_parameter_summary_length)] = b""
    stretch: _Multiplier = 1  # consensus control: the proposed interval multiplier; the name is part of the protocol
    is_done: bool = False  # it has finished training and takes part only in final rounds
    left: bool = False
    has_own_data: bool = False  # it gets no shard of the swarm's data
    began_as: _Text = ""  # a digest of its initial model
    data: _Text = ""  # a digest of its copy of the data set; empty if it brings its own data
    # the message of its samplers to those of other peers
    note: Annotated[bytes, Field(max_length=MAX_NOTE_BYTES)] = b""

    @property
    def name(self) -> str:
        return f"peer-{self.peer_index:02d}"

    @property
    def is_training(self) -> bool:
        return not (self.left or self.is_done)

    def to_wire(self) -> dict[str, Any]:
        """Returns the value to store in the DHT, without the peer id, which is the subkey."""
        fields = asdict(self)
        del fields["peer_id"]
        return fields

    @classmethod
    def from_wire(cls, peer_id: str, wire: Any) -> Member | None:
        """Parses a value from the DHT. Returns None if it is invalid, since any peer can store anything."""
        try:
            return cls(**{**wire, "peer_id": peer_id})
        except (TypeError, ValidationError):
            return None


@dataclass(frozen=True)
class MembershipView:
    """The members that one peer knows of at one moment, sorted so that all peers number them alike."""

    members: tuple[Member, ...] = ()

    def members_in_round(self, round: int, *, is_final: bool = False) -> tuple[Member, ...]:
        """Returns the members that take part in this round. A final round includes all present members."""
        return tuple(member for member in self.present if is_final or member.from_round <= round)

    @property
    def present(self) -> tuple[Member, ...]:
        """The members that have not left."""
        return tuple(member for member in self.members if not member.left)

    @property
    def latest_round(self) -> int:
        return max((member.round for member in self.present), default=-1)

    @property
    def max_local_step(self) -> int:
        """The highest local step of any present member."""
        return max((member.local_step for member in self.present), default=0)

    @property
    def rounds_per_s(self) -> float:
        """The median rate of the members that train and know theirs, or 0 if there are none."""
        rates = [member.rounds_per_s for member in self.members if member.is_training and member.rounds_per_s]
        return statistics.median_low(rates) if rates else 0.0

    @property
    def consensus_distance(self) -> ConsensusDistance | None:
        """The consensus distance at the latest round for which at least half of the members declared a summary."""
        for round in sorted({member.round for member in self.present if member.summary}, reverse=True):
            members = self.members_in_round(round)
            summaries = [member.summary for member in members if member.round == round and member.summary]
            if len(summaries) >= max(2, len(members) / 2):
                return ConsensusDistance(round, relative_consensus_distance(summaries, num_peers=len(members)))
        return None

    @property
    def interval_multiplier(self) -> int:
        """The median of the members' proposals, so that a few outliers have no effect."""
        values = sorted(member.stretch for member in self.present)
        return values[len(values) // 2] if values else 1


@dataclass(frozen=True)
class Neighbours:
    """The information that a restarted network process needs to find the other peers."""

    addresses: tuple[str, ...]  # multiaddrs of some of the connected peers
    members: tuple[Member, ...]
    refused: tuple[str, ...] = ()  # one message for each recently refused request


def median_round(members: Iterable[Member]) -> int:
    """Returns the median round of the present members that have begun one, or 0 if there are none."""
    rounds = sorted(member.round for member in members if member.round >= 0 and not member.left)
    return rounds[(len(rounds) - 1) // 2] if rounds else 0


def members_with_plausible_round(members: Iterable[Member], *, max_round: int) -> list[Member]:
    """Returns the members whose round is plausible. One that claims a later round would drag the swarm along.

    Args:
        max_round: the latest round that the swarm can have reached. It must not depend on the members' claims, because
            one peer can declare any number of members.
    """
    return [member for member in members if max(member.round, member.from_round) <= min(max_round, _MAX_ROUND)]


class Roster(NamedTuple):
    """The sorted peer indices of a round."""

    present: tuple[int, ...] = ()  # all members
    with_shard: tuple[int, ...] = ()  # the members that get a shard of the swarm's data

    @classmethod
    def from_members(cls, members: Iterable[Member]) -> Roster:
        members = list(members)
        return cls(
            present=tuple(sorted({member.peer_index for member in members})),
            with_shard=tuple(sorted({member.peer_index for member in members if not member.has_own_data})),
        )


def rank_model_donors(view: MembershipView, own: str) -> list[str]:
    """Returns the peer ids to ask for a model, in order.

    The more advanced half comes first, because a stalled peer may have only an old model. That half is shuffled, so
    that a peer that lies about its step is not always first.
    """
    others = [member for member in view.present if member.peer_id != own]
    random.shuffle(others)
    middle = sorted(member.local_step for member in others)[len(others) // 2] if others else 0
    return [member.peer_id for member in sorted(others, key=lambda member: -min(member.local_step, middle))]
