"""Keeps the answers of a peer's recent rounds, for members that have missed them.

An answer is dropped once all members of its round have come to the next, so a healthy group keeps one. For a member
that is absent, the log grows until a download of the reference would be cheaper than its answers.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence, Sized
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from ray_gossip.swarm.protocol.messages import AnswerInfo
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE

FEW_ANSWERS = 8  # so many are worth keeping whatever their size, because a download also costs copies and round trips

_Bytes = TypeVar("_Bytes", bound=Sized)


@dataclass
class _Chain(Generic[_Bytes]):
    """The answers of one lasting group. Each follows from the one before, and they are numbered in that order."""

    latest_id: int = NO_REFERENCE  # of the reference after the last answer
    members: Sequence[str] = ()  # of its round
    answers: deque[tuple[AnswerInfo, _Bytes]] = field(default_factory=deque)
    first_number: int = 0
    first_unshared: int = 0  # a transfer may still read an earlier answer after it is dropped
    num_bytes: int = 0
    needed_from: dict[str, int] = field(default_factory=dict)  # by peer id, the first answer that it may lack
    followers: set[str] = field(default_factory=set)  # the peers that are catching up

    def drop_first(self) -> None:
        self.num_bytes -= len(self.answers.popleft()[1])
        self.first_number += 1


class AnswerLog(Generic[_Bytes]):
    """The recent answers along each axis of the grid. It does no I/O.

    Args:
        download_bytes: what it keeps of one axis for a member that is absent.
        max_bytes: what it keeps of all axes while a peer catches up.
    """

    def __init__(self, *, download_bytes: int, max_bytes: int) -> None:
        self._download_bytes = download_bytes
        self._max_bytes = max_bytes
        self._chains = defaultdict[int, _Chain[_Bytes]](_Chain)
        self._spare: _Bytes | None = None

    @property
    def num_bytes(self) -> int:
        return sum([chain.num_bytes for chain in self._chains.values()])

    def take_spare(self) -> _Bytes | None:
        """Returns the memory of a dropped answer that nobody reads, for the next one."""
        spare, self._spare = self._spare, None
        return spare

    def add(self, axis: int, answer: AnswerInfo, content: _Bytes, *, members: Sequence[str]) -> None:
        """Keeps the answer of a round, whose `members` have shown that they hold all earlier ones."""
        chain = self._chains[axis]
        if chain.latest_id != answer.reference_id:
            self.restart(axis, answer.reference_id)

        chain.needed_from.update(dict.fromkeys(members, chain.first_number + len(chain.answers)))
        chain.followers.difference_update(members)
        chain.answers.append((answer, content))
        chain.num_bytes += len(content)
        chain.latest_id = answer.plan.reference_id
        chain.members = members
        self._trim(chain)

    def restart(self, axis: int, reference_id: int) -> None:
        """Records a reference to which the answers so far do not lead."""
        chain = self._chains[axis]
        while chain.answers:
            chain.drop_first()
        chain.latest_id = reference_id
        chain.members = ()
        chain.needed_from = dict.fromkeys(chain.followers, chain.first_number)

    def clear(self) -> None:
        self._chains.clear()
        self._spare = None

    def answers_since(self, axis: int, reference_id: int) -> list[tuple[AnswerInfo, _Bytes]] | None:
        """Returns the answers that lead from this reference to the latest, or None if they are not all here."""
        chain = self._chains[axis]
        if reference_id == NO_REFERENCE:
            return None
        if reference_id == chain.latest_id:
            return []
        for position, (answer, _) in enumerate(chain.answers):
            if answer.reference_id == reference_id:
                chain.first_unshared = chain.first_number + len(chain.answers)
                return [*chain.answers][position:]
        return None

    def keep_for(self, peer_id: str, axis: int, *, num_latest: int | None = None) -> None:
        """Keeps the coming answers for a peer that catches up, and so many of the present ones, by default all."""
        chain = self._chains[axis]
        num_unneeded = 0 if num_latest is None else len(chain.answers) - num_latest
        chain.needed_from[peer_id] = chain.first_number + num_unneeded
        chain.followers.add(peer_id)

    def latest_members(self, axis: int) -> Sequence[str]:
        return self._chains[axis].members

    def latest_round(self, axis: int) -> int:
        answers = self._chains[axis].answers
        return answers[-1][0].round if answers else -1

    def previous_id(self, reference_id: int) -> int:
        """Returns the id that a reference had before its latest answer, or NO_REFERENCE if that is not here."""
        for chain in self._chains.values():
            if chain.latest_id == reference_id and chain.answers:
                return chain.answers[-1][0].reference_id
        return NO_REFERENCE

    def _trim(self, chain: _Chain[_Bytes]) -> None:
        while len(chain.answers) > 1:
            waiting = [peer_id for peer_id, number in chain.needed_from.items() if number <= chain.first_number]
            if waiting and self.num_bytes <= self._max_bytes:
                is_cheap = chain.num_bytes <= self._download_bytes or len(chain.answers) <= FEW_ANSWERS
                if is_cheap or chain.followers.intersection(waiting):
                    return

            for peer_id in waiting:  # the later answers are of no use to it
                del chain.needed_from[peer_id]
                chain.followers.discard(peer_id)
            if chain.first_number >= chain.first_unshared:
                self._spare = chain.answers[0][1]
            chain.drop_first()
