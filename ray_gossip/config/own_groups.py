"""Checks the value of `gossip.groups`."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from ray_gossip.config.error_text import masked_repr

Groups = tuple[tuple[int, ...], ...]  # of one round
OwnGroups = tuple[Groups, ...]  # of each round in a cycle

MAX_LISTED_ROUNDS = 8  # each costs a copy of the model, and a peer catches up with at most this many rounds in order
_EXAMPLE = "[[[0,1],[2,3]], [[1,2],[3,0]]]"


def check_own_groups(rounds: Any) -> None:
    """Raises ValueError unless the value lists groups through which an update can reach each of the peers 0..n-1."""
    if not _is_nested_list(rounds, depth=3):
        raise ValueError(
            f"expected a list of rounds, each a list of groups of peer indices from 0 on, as in {_EXAMPLE}, "
            f"got {masked_repr(rounds)}"
        )
    if len(rounds) > MAX_LISTED_ROUNDS:
        raise ValueError(
            f"{len(rounds)} rounds are listed, and a peer may need a copy of the model for each; list at most "
            f"{MAX_LISTED_ROUNDS}, which then repeat"
        )

    for number, groups in enumerate(rounds):
        peer, count = Counter(itertools.chain(*groups)).most_common(1)[0]
        if count > 1:
            raise ValueError(f"peer {peer} is listed {count} times in round {number}; give it one group in a round")
        if max(map(len, groups)) == 1:
            raise ValueError(f"nobody averages in round {number}; give it a group of two or more, or leave it out")

    all_groups = list(itertools.chain(*rounds))
    listed = set(itertools.chain(*all_groups))
    if unlisted := set(range(len(listed))) - listed:
        raise ValueError(f"peer {min(unlisted)} is in no group; list each peer from 0 to {max(listed)} in some round")
    if other := max(label_components(all_groups, num_peers=len(listed))):
        raise ValueError(f"no chain of groups leads from peer 0 to peer {other}; add a group that connects them")


def count_listed_peers(rounds: OwnGroups) -> int:
    return 1 + max(max(group) for groups in rounds for group in groups)


def label_components(groups: Iterable[Sequence[int]], *, num_peers: int) -> list[int]:
    """Returns for each peer the lowest peer to which a chain of groups connects it."""
    parent = list(range(num_peers))  # union-find

    def find_root(peer: int) -> int:
        while parent[peer] != peer:
            parent[peer] = parent[parent[peer]]
            peer = parent[peer]
        return peer

    for group in groups:
        lowest, *others = sorted(map(find_root, group))
        for root in others:
            parent[root] = lowest
    return [find_root(peer) for peer in range(num_peers)]


def _is_nested_list(value: Any, *, depth: int) -> bool:
    if depth == 0:
        return type(value) is int and value >= 0
    is_filled_list = isinstance(value, (list, tuple)) and len(value) > 0
    return is_filled_list and all(_is_nested_list(each, depth=depth - 1) for each in value)
