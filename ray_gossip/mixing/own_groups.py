"""Fits the groups of `gossip.groups` to the members that a swarm has now.

Each listed index is a *place*. The result depends only on the members, so peers with the same view agree on it:

1. A listed peer has its own place. Its groups go on without it while it is gone.
2. Other peers take the vacant places in order. Those that are left share the place `index mod places` with its holder.
3. If vacant places cut the swarm into components, one group of each component is merged into a *bridge*.

The number of rounds in the cycle never changes, so a group whose members stay keeps its reference.
"""

from __future__ import annotations

import functools
import itertools

from ray_gossip.config.own_groups import Groups, OwnGroups, count_listed_peers, label_components


@functools.lru_cache(16)
def fit_own_groups(listed: OwnGroups, peer_indices: tuple[int, ...]) -> OwnGroups:
    """Returns for each listed round a partition of the positions in `peer_indices` into sorted groups.

    Args:
        peer_indices: of the members, sorted.
    """
    holders = _assign_places(peer_indices, num_places=count_listed_peers(listed))
    rounds = []
    for groups in listed:
        filled = [tuple(member for place in group for member in holders[place]) for group in groups]
        sitting_out = set(range(len(peer_indices))).difference(*filled)
        rounds.append((*filter(None, filled), *((member,) for member in sorted(sitting_out))))

    # The round with the smallest bridge is usually one in which peers have lost their groupmates.
    components = label_components(itertools.chain(*rounds), num_peers=len(peer_indices))
    bridges = [_smallest_group_of_each_component(groups, components) for groups in rounds]
    turn = min(range(len(rounds)), key=lambda turn: sum(map(len, bridges[turn])))
    unchanged = set(rounds[turn]).difference(bridges[turn])
    rounds[turn] = (*unchanged, tuple(itertools.chain(*bridges[turn])))

    return tuple(tuple(sorted(tuple(sorted(group)) for group in groups)) for groups in rounds)


def _assign_places(peer_indices: tuple[int, ...], *, num_places: int) -> list[list[int]]:
    """Returns the positions of the members in each place."""
    vacant = iter(sorted(set(range(num_places)).difference(peer_indices)))
    holders: list[list[int]] = [[] for _ in range(num_places)]
    for position, index in enumerate(peer_indices):
        place = index if index < num_places else next(vacant, index % num_places)
        holders[place].append(position)
    return holders


def _smallest_group_of_each_component(groups: Groups, components: list[int]) -> Groups:
    smallest: dict[int, tuple[int, ...]] = {}
    for group in sorted(groups, key=len):
        smallest.setdefault(components[group[0]], group)
    return tuple(smallest.values())
