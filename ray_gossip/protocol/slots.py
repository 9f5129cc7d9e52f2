"""Places the members in *slots*, to which the group schedules refer. A slot may be empty.

If schedules referred to positions in the member list, one member more or less would change every group. A member's slot
is its peer index wherever possible, so a lost peer or a stale view disturbs one group.
"""

from __future__ import annotations

from collections.abc import Sequence

from ray_gossip.protocol.members import Member

_MEMBERS_PER_EMPTY_SLOT = 8  # empty slots make groups smaller, so a swarm of fewer members has none


def num_slots(num_members: int, *, num_initial_peers: int) -> int:
    """Returns the number of slots. It changes, and all groups with it, when a swarm grows or shrinks by a tenth."""
    max_empty = num_members // _MEMBERS_PER_EMPTY_SLOT
    if 0 <= num_initial_peers - num_members <= max_empty:
        return num_initial_peers
    step = 1 << max(0, max_empty.bit_length() - 1)
    return -(-num_members // step) * step


def assign_slots(members: Sequence[Member], *, num_initial_peers: int) -> list[Member | None]:
    """Returns the member in each slot. One whose index is beyond the slots takes the next free one, as in a hash table.

    Args:
        members: sorted by peer index.
    """
    size = num_slots(len(members), num_initial_peers=num_initial_peers)
    slots: list[Member | None] = [None] * size
    for member in members:
        slot = member.peer_index % size
        while slots[slot] is not None:
            slot = (slot + 1) % size
        slots[slot] = member
    return slots
