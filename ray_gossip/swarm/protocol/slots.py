"""Places the members in *slots*, to which the group schedules refer. A slot may be empty.

If schedules referred to positions in the member list, one member more or less would change every group. So a member
keeps its slot, and a lost peer or a stale view disturbs only that peer's groups. At first the slot is the peer index. A
member that has got another one, or has seen the number of slots change, says so in its record.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from ray_gossip.swarm.protocol.members import Member, Slot

_MEMBERS_PER_EMPTY_SLOT = 8  # empty slots make groups smaller, so a swarm of fewer members has none


def claimed_slot(member: Member, *, num_initial_peers: int) -> Slot:
    return member.slot or Slot(member.peer_index, num_initial_peers)


def assign_slots(members: Sequence[Member], *, num_initial_peers: int) -> list[Member | None]:
    """Returns the member in each slot. The result stays the same when members record their slots.

    The number of slots is the one that most members claim. It changes, and all groups with it, only if the members do
    not fit or leave more than a ninth of the slots empty.

    Args:
        members: sorted by peer index.
    """
    claims = [(member, claimed_slot(member, num_initial_peers=num_initial_peers)) for member in members]
    size = _num_slots(len(members), statistics.mode(claim.num_slots for _, claim in claims), num_initial_peers)
    slots: list[Member | None] = [None] * size
    displaced: list[Member] = []
    # A peer that joins, or returns from a partition, has a claim for another size. It must not displace anybody.
    for member, claim in sorted(claims, key=lambda each: each[1].num_slots != size):
        if claim.position < size and slots[claim.position] is None:
            slots[claim.position] = member
        else:
            displaced.append(member)
    waiting = iter(displaced)
    return [member or next(waiting, None) for member in slots]


def _num_slots(num_members: int, *preferred: int) -> int:
    """Returns the first preferred number that suits the members, or else a round one, on which similar views agree."""
    max_empty = num_members // _MEMBERS_PER_EMPTY_SLOT
    step = 1 << max(0, max_empty.bit_length() - 1)
    return next((size for size in preferred if 0 <= size - num_members <= max_empty), -(-num_members // step) * step)
