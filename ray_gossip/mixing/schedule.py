"""Group schedules: pure functions from which every peer computes the same groups, without any message.

A schedule splits the slots 0..num_members-1 (`swarm/protocol/slots.py`) into disjoint groups. How well random groups
mix depends only on their number, not on their sizes. So groups are as few as `group_size` allows, and then as equal as
possible: 5 members with group_size 4 meet as 3+2, not as 4+1.

Peers on different machines and Python versions must agree. The algorithms of `random.shuffle` and
`Generator.permutation` may change between versions, so shuffling sorts the raw 64-bit words of PCG64, which numpy
guarantees for a fixed seed.

To add a schedule, write its function, add it to `_SCHEDULES`, and add its name to `config/gossip.py`.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.own_groups import Groups as Groups
from ray_gossip.config.own_groups import OwnGroups
from ray_gossip.mixing.own_groups import fit_own_groups

Schedule = str | OwnGroups  # one of SCHEDULES, or the value of `gossip.groups`
_Order = NDArray[np.intp]  # [num_members], positions

NO_AXIS = -1  # of a round whose groups do not last
_DEALS = 64  # a ragged grid repeats after this many rounds, which bounds the work per round


@dataclass(frozen=True, kw_only=True)
class _ScheduleInput:
    """The input of a schedule; see `groups_for_round`."""

    round: int
    num_members: int
    group_size: int
    seed: int
    nodes: Sequence[Hashable] | None
    cross_every: int


def groups_for_round(
    schedule: Schedule,
    *,
    round: int,
    num_members: int,
    group_size: int,
    seed: int = 0,
    nodes: Sequence[Hashable] | None = None,
    cross_every: int = 4,
) -> Groups:
    """Returns all groups of a round: a partition of range(num_members) into sorted groups of at most `group_size`.

    Args:
        round: 0 or more.
        group_size: `all` and own groups ignore it.
        seed: shared by the swarm.
        nodes: the node of each member; `local` needs it, the others ignore it.
        cross_every: `local` forms groups across nodes once in this many rounds.

    Raises:
        ValueError: unknown schedule, a number out of range, or `local` without the node of each member.
    """
    if isinstance(schedule, str) and schedule not in _SCHEDULES:
        raise ValueError(f"unknown schedule {schedule!r}; known: {', '.join(SCHEDULES)}")
    if min(round, num_members, seed) < 0 or min(group_size, cross_every) < 1:
        raise ValueError(
            f"{round=}, {num_members=}, {seed=} must be 0 or more; {group_size=}, {cross_every=} 1 or more"
        )
    if num_members == 0:
        return ()
    if not isinstance(schedule, str):
        return fit_own_groups(schedule, tuple(range(num_members)))[round % len(schedule)]

    request = _ScheduleInput(
        round=round,
        num_members=num_members,
        group_size=group_size,
        seed=seed,
        nodes=nodes,
        cross_every=cross_every,
    )
    return tuple(sorted(tuple(sorted(group.tolist())) for group in _SCHEDULES[schedule](request)))


def is_slow_mixing(schedule: str) -> bool:
    """Returns whether the schedule mixes ever more slowly as the swarm grows."""
    return schedule == "ring"


def padded_grid_size(num_members: int, group_size: int) -> int:
    """Returns the size of the smallest full grid with room for the members, unless over a fifth of it would be empty.

    A grid with empty cells mixes more slowly than a ragged one, but its groups last, which quantized rounds need.
    """
    sizes = range(num_members, num_members * 5 // 4 + 1)
    return next((size for size in sizes if grid_shape(size, group_size)), num_members)


def num_lasting_groups(schedule: Schedule, num_members: int, group_size: int, *, cross_every: int = 4) -> int:
    """Returns the number of groups in which a member meets in turn, its *axes*, or 0 if its groups keep changing."""
    if not isinstance(schedule, str):
        return len(schedule)
    if schedule == "local":
        num_across = num_lasting_groups("ring", num_members, group_size)
        return num_across if cross_every == 1 else 1 + num_across
    if schedule == "all" or num_members <= group_size:
        return 1
    if schedule == "ring":  # two turns of pairs would leave a gap in a ring of an odd number
        return 3 if group_size == 2 and num_members % 2 else 2
    return len(grid_shape(num_members, group_size) or ()) if schedule == "grid" else 0


def axis_of_round(gossip: GossipConfig, round: int, num_axes: int) -> int:
    """Returns which of a member's lasting groups meets in a round, or NO_AXIS if it has none."""
    if not num_axes:
        return NO_AXIS
    turn = round // gossip.fragments
    if not _has_node_axis(gossip, num_axes):
        return turn % num_axes

    num_crossings, position = divmod(turn, gossip.cross_every)
    is_across = position == gossip.cross_every - 1
    return 1 + num_crossings % (num_axes - 1) if is_across else 0


def count_meetings(gossip: GossipConfig, round: int, num_axes: int) -> int:
    """Returns about how many earlier rounds had the same axis as this one."""
    if not _has_node_axis(gossip, num_axes):
        return round // max(1, num_axes)

    turn, fragment = divmod(round, gossip.fragments)
    num_crossings = turn // gossip.cross_every
    is_across = axis_of_round(gossip, round, num_axes) > 0
    num_turns = num_crossings // (num_axes - 1) if is_across else turn - num_crossings
    return num_turns * gossip.fragments + fragment


def _has_node_axis(gossip: GossipConfig, num_axes: int) -> bool:
    """Returns whether axis 0 lies within a node. It then takes all rounds but those across nodes."""
    return gossip.schedule == "local" and gossip.cross_every > 1 and num_axes > 1


@functools.cache
def grid_shape(num_members: int, group_size: int) -> tuple[int, ...] | None:
    """Returns the sides, each at most `group_size`, of a grid with exactly `num_members` cells, or None.

    The sides are as few as possible, then as equal as possible, largest first: 8 by 2 is (2, 2, 2), 6 by 4 is (3, 2).
    No grid exists if num_members has a prime factor above group_size, and then no schedule at all is exact. After any
    number of rounds, one member's weight in another is a fraction whose denominator divides a product of group sizes.
    That prime divides none of them, so the weight cannot be 1/num_members.
    """
    if num_members <= group_size:
        return (num_members,)
    found: list[tuple[int, ...]] = []
    for side in range(2, group_size + 1):
        if num_members % side == 0:
            others = grid_shape(num_members // side, group_size)
            if others is not None:
                found.append(tuple(sorted((side, *others), reverse=True)))
    return min(found, key=lambda sides: (len(sides), sum(sides)), default=None)


def _random_groups(request: _ScheduleInput) -> Iterable[_Order]:
    """Fresh random groups each round: best under churn, since nothing depends on who was there before.

    If one member must stay alone (an odd number in pairs), that role rotates, so nobody is left out twice in a row.
    """
    order = _seeded_permutation(request.num_members, request.seed, request.round)
    num_groups = _num_groups(request)
    if request.num_members // num_groups == 1:
        lone = request.round % request.num_members
        order = np.append(order[order != lone], lone)
    return np.array_split(order, num_groups)  # the smaller groups come last


def _grid_groups(request: _ScheduleInput) -> Iterable[_Order]:
    """A mixed-radix hypercube: round r averages along axis r mod d, so any d consecutive rounds are exact.

    An axis of at most half of group_size would make needlessly many groups, and mix worse than `random` in
    the meantime: neighbouring lines along the next axis are then joined up to group_size. Averaging over
    joined lines commutes with averaging along every axis, so d rounds stay exact. Without a full grid (see
    `grid_shape`) the groups are those of `_ragged_grid_groups`.

    References:
        Ryabinin et al., Moshpit SGD, https://arxiv.org/abs/2103.03239: grids whose sides are all M.
    """
    sides = grid_shape(request.num_members, request.group_size)
    if sides is None:
        return _ragged_grid_groups(request)
    cells = np.arange(request.num_members).reshape(sides)
    if len(sides) == 1:
        return [cells]
    axis = request.round % len(sides)
    neighbour = (axis + 1) % len(sides)
    lines = np.moveaxis(cells, (neighbour, axis), (-2, -1))
    num_blocks = math.ceil(sides[neighbour] / (request.group_size // sides[axis]))
    blocks = np.array_split(lines, num_blocks, axis=-2)
    return [group for block in blocks for group in block.reshape(-1, block.shape[-2] * block.shape[-1])]


def _ragged_grid_groups(request: _ScheduleInput) -> Iterable[_Order]:
    """Approximates a grid for a number of members that has none, by dealing each round's groups out like cards.

    Groups are cut from a row of all members. The next row is this one dealt out, last card first, to as many hands as
    there are groups, so groupmates are separated in the next round. With M^d members this is the full grid. With other
    numbers it comes close, and unlike a grid with empty cells it never makes needlessly small groups.

    Measured without failures on 1,002 pairs N < 264, M <= 32 that have no full grid: the logarithm of the
    squared spread falls 1.76 times as fast as with `random` (mean), and slower for two pairs only, 7 by 3
    (0.95) and 3 by 2 (0.99). The first ceil(log_M N) rounds leave 0.16 times as much (mean, N < 72). Factor
    per round for 31 by 8: a grid of side 8 with empty cells 0.27, `random` 0.08, this 0.013.
    """
    num_groups = _num_groups(request)
    return np.array_split(
        _ragged_grid_member_order(request.num_members, num_groups, request.round % _DEALS), num_groups
    )


@functools.lru_cache(2 * _DEALS)  # each round builds on the previous one
def _ragged_grid_member_order(num_members: int, num_groups: int, times: int) -> _Order:
    if times == 0:
        return np.arange(num_members)
    return np.concatenate(
        _split_round_robin(_ragged_grid_member_order(num_members, num_groups, times - 1)[::-1], num_groups)
    )


def _ring_groups(request: _ScheduleInput) -> Iterable[_Order]:
    """Groups of neighbours on a ring.

    It serves as a baseline: unlike random groups, it mixes more slowly as the swarm grows.
    """
    return _cut_ring(np.arange(request.num_members), request, turn=request.round)


def _cut_ring(ring: _Order, request: _ScheduleInput, *, turn: int) -> list[_Order]:
    """The cuts move by half a group, and then return. A group links two of the previous turn, so all are connected."""
    num_groups = _num_groups(request)
    largest = math.ceil(len(ring) / num_groups)  # may be much less than group_size
    shift = turn % num_lasting_groups("ring", len(ring), request.group_size) * (largest // 2)
    return np.array_split(np.roll(ring, -shift), num_groups)


def _single_group(request: _ScheduleInput) -> Iterable[_Order]:
    """One group: local SGD with an all-reduce."""
    return [np.arange(request.num_members)]


def _node_local_groups(request: _ScheduleInput) -> Iterable[_Order]:
    """Groups within each node, where the network is fast; every `cross_every`-th round, groups across nodes.

    The rounds across nodes are those of a ring, because a single partition could leave the swarm in pieces.
    """
    if request.nodes is None or len(request.nodes) != request.num_members:
        raise ValueError(f"schedule 'local' needs the node of each of the {request.num_members} members")
    by_node: dict[Hashable, list[int]] = {}
    for position, node in enumerate(request.nodes):
        by_node.setdefault(node, []).append(position)
    nodes = list(by_node.values())

    num_crossings, position = divmod(request.round, request.cross_every)
    if position == request.cross_every - 1:
        return _cut_ring(_interleave_nodes(nodes, request), request, turn=num_crossings)
    return [group for node in nodes for group in np.array_split(node, math.ceil(len(node) / request.group_size))]


def _interleave_nodes(nodes: Sequence[Sequence[int]], request: _ScheduleInput) -> _Order:
    """Returns the first member of each node, then the second of each, and so on. Neighbours are on different nodes.

    If a group has no room for all nodes, each pass takes them in another order. The members of one node then meet
    different nodes, and many nodes mix as fast as in random groups.
    """
    passes = []
    for rank in range(max(map(len, nodes))):
        members = np.array([node[rank] for node in nodes if rank < len(node)])
        if len(members) > request.group_size:
            members = members[_seeded_permutation(len(members), request.seed, rank)]
        passes.append(members)
    return np.concatenate(passes)


def _num_groups(request: _ScheduleInput) -> int:
    return math.ceil(request.num_members / request.group_size)


def _split_round_robin(order: _Order, num_groups: int) -> list[_Order]:
    """Deals the members out like cards. Hand j has the size of group j of `np.array_split`."""
    return [order[hand::num_groups] for hand in range(num_groups)]


def _seeded_permutation(num_members: int, *seed: int) -> _Order:
    """Returns range(num_members) in an order that depends only on the seed; see the module docstring."""
    words = np.random.PCG64(seed).random_raw(num_members)
    return np.argsort(words, kind="stable")


# A schedule returns every slot once, in groups of at most `group_size`, which may be 1; only "all" ignores that size.
# If all slots fit into one group, it returns that group. Only the groups that `num_lasting_groups` counts keep a
# reference, and can send fewer than 32 bits. See also `axis_of_round` and `is_slow_mixing`.
_SCHEDULES: dict[str, Callable[[_ScheduleInput], Iterable[_Order]]] = {
    "random": _random_groups,
    "grid": _grid_groups,
    "ring": _ring_groups,
    "all": _single_group,
    "local": _node_local_groups,
}
SCHEDULES: tuple[str, ...] = tuple(_SCHEDULES)
