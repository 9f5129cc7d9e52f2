"""Tracks which member owns which blocks: rules 1, 5 and 6 of `work_sharing.py`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import reduce
from operator import or_

import numpy as np

from ray_gossip.checkpoints.position import BlockSet
from ray_gossip.loop.work.ledger import (
    OWNER_PERIOD,
    block_owners,
    blocks_by_owner,
)
from ray_gossip.loop.work.notes import TICK_S
from ray_gossip.swarm.protocol.members import Member, MembershipView
from ray_gossip.swarm.protocol.membership import DEAD_S

FREEZE_S = 3.0  # for the views to agree; news needs two more ticks for each doubling of the swarm
_SILENT_S = 2 * DEAD_S  # longer than it takes to find a dead peer


class BlockOwners:
    """The owners of all blocks, as one peer sees them. The caller holds a lock around every change.

    A *pattern* is an integer with a bit for each of `OWNER_PERIOD` blocks. It repeats along the work.

    Args:
        num_initial_peers: the peers with indices below this own equal parts.
        on_change: called after the blocks were divided anew.

    Attributes:
        others: the other members, by peer id.
        patterns: the blocks of each owner, by peer id, in the order of the peer indices.
        silent_since: when each peer whose answer is overdue was asked.
        excluded: the members that own no blocks.
    """

    def __init__(
        self, own: Member, *, num_initial_peers: int, clock: Callable[[], float], on_change: Callable[[], None]
    ) -> None:
        self._own = own
        self._num_initial_peers = num_initial_peers
        self._clock = clock
        self._on_change = on_change

        self.others: dict[str, Member] = {}
        self.patterns: dict[str, int] = {}
        self.silent_since: dict[str, float] = {}
        self.excluded = set[str]()

        self._view: MembershipView | None = None
        self._owner_ids: dict[int, str] = {}  # by peer index
        self._block_owners = np.empty(0, np.int64)  # the peer index for each block of a period
        self._freezes: list[tuple[float, int]] = []  # until when, and a pattern

    @property
    def freeze_s(self) -> float:
        """The time within which all peers hear of a change."""
        return FREEZE_S + 2 * TICK_S * math.log2(1 + len(self.others))

    @property
    def first_owner(self) -> str:
        return next(iter(self.patterns))

    @property
    def own_pattern(self) -> int:
        return self.patterns.get(self._own.peer_id, 0)

    @property
    def frozen_pattern(self) -> int:
        """The blocks that this peer has received so recently that another may still hold them."""
        now = self._clock()
        return reduce(or_, (pattern for until, pattern in self._freezes if until > now), 0)

    def count_by_other_owner(self, blocks: BlockSet) -> dict[str, int]:
        """Returns about how many of these blocks each other peer owns, if it owns any."""
        # Fold the blocks into one period.
        bits = blocks.bits << blocks.start % OWNER_PERIOD
        pattern = 0
        while bits:
            pattern |= bits & (2**OWNER_PERIOD - 1)
            bits >>= OWNER_PERIOD
        pattern &= ~self.own_pattern
        if not pattern:
            return {}

        flags = np.unpackbits(np.frombuffer(pattern.to_bytes(OWNER_PERIOD // 8, "little"), np.uint8), bitorder="little")
        counts = Counter(self._block_owners[flags.view(bool)].tolist())
        return {self._owner_ids[index]: counts[index] for index in sorted(counts)}

    def update_members(self, view: MembershipView) -> bool:
        """Divides the blocks anew if the members have changed, and returns whether they have."""
        if view is self._view:
            return False
        self._view = view

        by_index = {each.peer_index: each for each in sorted(view.present, key=lambda each: each.incarnation)}
        by_index.pop(self._own.peer_index, None)
        others = {member.peer_id: member for member in by_index.values()}
        if self.patterns and others.keys() == self.others.keys():
            return False

        self.others = others
        self.excluded &= {self._own.peer_id, *others}
        self.silent_since = {peer_id: since for peer_id, since in self.silent_since.items() if peer_id in others}
        self._divide_blocks()
        return True

    def exclude(self, peer_ids: Sequence[str]) -> None:
        """Takes the blocks away from the members that another peer has found silent."""
        members = {self._own.peer_id, *self.others}
        newly_excluded = members.intersection(peer_ids) - self.excluded
        if newly_excluded:
            self.excluded |= newly_excluded
            self._divide_blocks()

    def exclude_silent_peers(self) -> None:
        """Takes the blocks away from members that answer no notes.

        A training process can hang as a whole while its network process keeps it a member.
        """
        silent = {peer_id for peer_id, since in self.silent_since.items() if self._clock() > since + _SILENT_S}
        if silent:
            self.excluded |= silent
            self.silent_since = {key: since for key, since in self.silent_since.items() if key not in silent}
            self._divide_blocks()

    def freeze(self, pattern: int) -> None:
        now = self._clock()
        lasting = [(until, frozen) for until, frozen in self._freezes if until > now]
        self._freezes = [*lasting, (now + self.freeze_s, pattern)]

    def unfreeze_all(self) -> None:
        self._freezes.clear()

    def _divide_blocks(self) -> None:
        members = sorted([self._own, *self.others.values()], key=lambda member: member.peer_index)
        owners = [member for member in members if member.peer_id not in self.excluded] or members
        self._owner_ids = {member.peer_index: member.peer_id for member in owners}
        self._block_owners = block_owners(tuple(self._owner_ids), self._num_initial_peers)

        owned_before = self.own_pattern
        by_index = blocks_by_owner(tuple(self._owner_ids), self._num_initial_peers)
        self.patterns = {member.peer_id: by_index[member.peer_index] for member in owners}
        self.freeze(self.own_pattern & ~owned_before)
        self._on_change()
