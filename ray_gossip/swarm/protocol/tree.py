"""A tree over peer indices, which carries news and the final average.

With arity k, a *cell* of level l holds the members whose indices agree after division by k^l, and its first member is
its *head*. A member that comes or goes changes only the cells that contain it.
"""

from __future__ import annotations

import bisect
import operator
from collections.abc import Sequence

from ray_gossip.swarm.protocol.members import Member, member_order

Cell = Sequence[Member]  # sorted by `member_order`
_peer_index = operator.attrgetter("peer_index")


def split_cell(members: Cell, *, arity: int) -> tuple[int, list[Cell]]:
    """Returns the level of the smallest cell that holds these two or more members, and its occupied subcells."""
    level, width = 1, 1
    while members[0].peer_index // (width * arity) != members[-1].peer_index // (width * arity):
        level += 1
        width *= arity
    if level == 1:  # two external peers may have claimed the same index
        return level, [[member] for member in members]
    cells: list[Cell] = []
    while members:
        size = bisect.bisect_left(members, (members[0].peer_index // width + 1) * width, key=_peer_index)
        cells.append(members[:size])
        members = members[size:]
    return level, cells


def cell_containing(own: Member, cells: Sequence[Cell]) -> Cell:
    return next(cell for cell in cells if member_order(cell[0]) <= member_order(own) <= member_order(cell[-1]))


def tree_neighbours(own: Member, members: Cell, *, arity: int) -> list[Member]:
    """Returns the parent and the children of a member. The head of a cell is the parent of its subcells' heads."""
    neighbours: list[Member] = []
    while len(members) > 1:
        _, cells = split_cell(members, arity=arity)
        head, *others = (cell[0] for cell in cells)
        if own == head:
            neighbours += others
        elif own in others:
            neighbours.append(head)
        members = cell_containing(own, cells)
    return neighbours
