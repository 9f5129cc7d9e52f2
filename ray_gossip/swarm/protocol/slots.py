"""Places the members in *slots*, to which the group schedules refer. A slot may be empty.

If schedules referred to positions in the member list, one member more or less would change every group. So a member
keeps its slot, and a lost peer or a stale view disturbs only that peer's groups. At first the slot is the peer index. A
member that has got another one, or has seen the number of slots change, says so in its record.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from ray_gossip.mixing.schedule import grid_shape, padded_grid_size
from ray_gossip.swarm.protocol.members import Member, Slot

_CELLS_PER_EXTRA_MEMBER = 4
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
    return _fill_slots(claims, size, num_claimable=size, num_places=size)


def keep_grid(
    members: Sequence[Member], *, num_initial_peers: int, group_size: int
) -> tuple[list[Member | None], int] | None:
    """Returns the member in each slot and the claimed number of slots, if the members can keep their grid.

    Quantized rounds need that, because a peer in a new group must download its reference. So the grid may always have
    one empty cell, and a quarter more members than cells. Their slots follow those of the cells.
    """
    claims = [(member, claimed_slot(member, num_initial_peers=num_initial_peers)) for member in members]
    size = statistics.mode(claim.num_slots for _, claim in claims)
    fewest = size - max(1, len(members) // _MEMBERS_PER_EMPTY_SLOT)
    if size <= group_size or len(members) < fewest:
        return None
    num_cells = padded_grid_size(size, group_size)
    num_places = num_cells + num_cells // _CELLS_PER_EXTRA_MEMBER
    if len(members) > num_places or not grid_shape(num_cells, group_size):
        return None

    # A new member takes an empty cell first. One that is settled beyond the cells stays there while few are empty.
    claims = [
        (member, claim if member.slot or claim.position < size else Slot(num_places, 0)) for member, claim in claims
    ]
    is_filled = sum(claim.position < num_cells for _, claim in claims) >= fewest
    return _fill_slots(claims, size, num_claimable=num_places if is_filled else num_cells, num_places=num_places), size


def _fill_slots(
    claims: Sequence[tuple[Member, Slot]], size: int, *, num_claimable: int, num_places: int
) -> list[Member | None]:
    slots: list[Member | None] = [None] * num_places
    displaced: list[Member] = []
    # A peer that joins, or returns from a partition, has a claim for another size. It must not displace anybody.
    for member, claim in sorted(claims, key=lambda each: each[1].num_slots != size):
        if claim.position < num_claimable and slots[claim.position] is None:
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
