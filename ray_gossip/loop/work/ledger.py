"""One peer's records of one data set: what is done, which blocks it holds, and which it has lent."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache, reduce
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from ray_gossip.checkpoints.position import BlockSet, Position
from ray_gossip.loop.work.returns import MAX_AGE, HeldPosition, ReturnedBlocks, TrainedBlocks

# The most blocks by which a peer may run ahead of the first unfinished one; it bounds the size of a note.
WINDOW = 100_000
OWNER_PERIOD = 4096  # blocks, after which the owners repeat
_MIN_LEASE_S = 10.0
MAX_LEASE_S = 600.0
_LEASE_STEPS = 4  # a loop keeps its blocks for the time of this many of its longest recent steps


@lru_cache(maxsize=4)
def block_owners(members: tuple[int, ...], num_initial_peers: int) -> NDArray[np.int64]:
    """Returns the peer index that owns each block of a period. Few blocks change hands when members do.

    The initial peers own blocks in turn. A block of a missing one goes to the member with the highest random draw for
    it (rendezvous hashing: Thaler and Ravishankar, Using name-based mappings to increase hit rates, 1998). A later peer
    j takes each block with probability 1/(j+1) (Lamping and Veach, A fast, minimal memory, consistent hash algorithm,
    2014).
    """
    present = np.array(sorted(members), dtype=np.int64)
    draws = np.stack([np.random.default_rng(index).random((2, OWNER_PERIOD), dtype=np.float32) for index in present])
    home = np.arange(OWNER_PERIOD) % num_initial_peers
    owners = np.where(np.isin(home, present), home, present[draws[:, 0].argmax(0)])
    for index, draw in zip(present, draws[:, 1], strict=True):
        if index >= num_initial_peers:
            owners = np.where(draw < 1 / (index + 1), index, owners)
    return owners


@lru_cache(maxsize=4)
def blocks_by_owner(members: tuple[int, ...], num_initial_peers: int) -> dict[int, int]:
    """Returns a bit for each block of a period that a peer index owns."""
    owners = block_owners(members, num_initial_peers)
    flags = {index: np.packbits(owners == index, bitorder="little") for index in members}
    return {index: int.from_bytes(each.tobytes(), "little") for index, each in flags.items()}


def select_blocks(blocks: BlockSet, pattern: int) -> BlockSet:
    """Returns those of the blocks whose bit is set in a pattern that repeats with each period."""
    phase, length = blocks.start % OWNER_PERIOD, OWNER_PERIOD
    while length < phase + blocks.bits.bit_length():
        pattern |= pattern << length
        length *= 2
    return BlockSet(blocks.start, blocks.bits & pattern >> phase)


def union(sets: Iterable[BlockSet]) -> BlockSet:
    return reduce(BlockSet.__or__, sets, BlockSet())


@dataclass(eq=False)
class Piece:
    """The part of a block that this peer has taken, as places on the line."""

    block: int
    start: int
    stop: int
    is_lost: bool = False  # another peer trains on the rest of it, or has done so


@dataclass
class Loan:
    blocks: BlockSet
    expires_at: float
    num_returns: int  # of the borrower; its next return ends the loan


@dataclass(eq=False)
class Ledger:
    """One peer's record of the work on a data set. A peer that lacks the data set keeps one too, and lends all.

    Attributes:
        number: loaders and samplers of different peers are matched by it.
        estimate: the samples that are done, including those of which this peer has not heard yet.
    """

    number: int
    position: Position
    own_blocks: BlockSet = field(default_factory=BlockSet)  # that this peer has done lately
    own_parts: dict[int, int] = field(default_factory=dict)  # the same for `Position.reached`
    trained: TrainedBlocks = field(default_factory=TrainedBlocks)
    held: HeldPosition = field(default_factory=HeldPosition)
    unshared_by: dict[str, BlockSet] = field(default_factory=dict)  # by peer id, as its latest note has said
    orphaned: BlockSet = field(default_factory=BlockSet)  # the same of peers that train no more
    returned: ReturnedBlocks = field(default_factory=ReturnedBlocks)
    pieces: dict[int, Piece] = field(default_factory=dict)  # by block: taken, and not done
    taken: BlockSet = field(default_factory=BlockSet)  # the blocks of `pieces`
    borrowed: BlockSet = field(default_factory=BlockSet)  # not taken yet
    loans: dict[str, Loan] = field(default_factory=dict)  # by the borrower's peer id
    num_returns: int = 0  # how often this peer has given blocks back to their owners
    horizon: int = 0  # a block; this peer helps with the blocks before it, before it takes later ones
    left_until: int = 0  # a place on the line; the loop takes no samples before it
    skip_until: int = 0  # this peer's blocks before it are skipped; those up to `left_until` are offered to others
    offers: dict[int, tuple[int, float]] = field(default_factory=dict)  # by end of a pass: samples done, and since when
    num_skipped: int = 0  # by this peer
    estimate: float = 0.0
    recent_estimates: deque[float] = field(default_factory=deque)  # one for each tick
    last_lender: str = ""  # the peer that has lent last, if it may have more to lend
    sampling_peer: str = ""  # a peer that uses this ledger
    is_used: bool = False  # by this peer
    first_taken_at: float = math.inf
    changed_at: float = -math.inf
    informed_at: dict[str, float] = field(default_factory=dict)  # when each neighbour was last sent the position
    active_at: float = -math.inf  # when the loop last took or finished samples
    step_times: deque[float] = field(default_factory=lambda: deque(maxlen=8))
    take_times: deque[float] = field(default_factory=lambda: deque(maxlen=OWNER_PERIOD))

    @property
    def lease_ends_at(self) -> float:
        """When the loop counts as stuck, so that other peers may take over the blocks that it holds."""
        return self.active_at + self.lease_s

    @property
    def lease_s(self) -> float:
        step_s = max((later - earlier for earlier, later in pairwise(self.step_times)), default=0.0)
        return min(max(_MIN_LEASE_S, _LEASE_STEPS * step_s), MAX_LEASE_S)

    @property
    def window(self) -> BlockSet:
        return BlockSet.between(self.position.first, self.position.first + WINDOW)

    @property
    def window_end(self) -> int:
        """The place on the line at which the window ends."""
        return self.position.layout.block_start(self.position.first + WINDOW)

    @property
    def returnable(self) -> BlockSet:
        """The blocks that can still return to the queue."""
        oldest = max(0, self.position.first - MAX_AGE)
        return BlockSet.between(oldest, oldest + WINDOW)

    @property
    def num_done(self) -> int:
        return self.position.count(self.window_end)

    def take(self, block: int, stop: int) -> Piece:
        """Takes what is left of a block before `stop`."""
        end = min(stop, self.position.layout.block_start(block + 1))
        piece = self.pieces[block] = Piece(block, self.position.next_sample(block), end)
        self.taken |= BlockSet(block, 1)
        self.borrowed -= BlockSet(block, 1)
        return piece

    def drop(self, blocks: BlockSet) -> None:
        """Lets go of these blocks, if this peer holds them."""
        for block in (self.taken & blocks).ascending():
            self.pieces.pop(block).is_lost = True
        self.taken -= blocks
        self.borrowed -= blocks

    def add_own(self, reached: Iterable[tuple[int, int]]) -> None:
        """Records that this peer has done each of these blocks up to a sample."""
        parts = dict(reached)
        layout = self.position.layout
        whole = BlockSet.of(block for block, stop in parts.items() if stop == layout.block_start(block + 1))
        parts = {block: stop for block, stop in parts.items() if not whole.has(block)}
        self.position.add(0, whole, parts.items())
        oldest = self.position.first - WINDOW
        self.own_blocks = self.own_blocks.without_below(oldest) | whole.without_below(oldest)
        self.own_parts = {
            block: stop for block, stop in (self.own_parts | parts).items() if not self.position.is_done(block)
        }

    def disown(self, blocks: BlockSet) -> None:
        """Records that this peer's model has lost its training on these blocks."""
        self.own_blocks -= blocks
        self.own_parts = {block: stop for block, stop in self.own_parts.items() if not blocks.has(block)}
        self.drop(blocks)

    def forget_done_blocks(self) -> None:
        first, done = self.position.first, self.position.done
        self.returned.blocks = self.returned.blocks.without_below(first) - done
        self.drop(self.taken - (self.taken.without_below(first) - done))
        self.taken = self.taken.without_below(first)
        self.borrowed = self.borrowed.without_below(first) - done
        for loan in self.loans.values():
            loan.blocks = loan.blocks.without_below(first) - done
        self.loans = {peer_id: loan for peer_id, loan in self.loans.items() if loan.blocks}

    def expire_offers(self, now: float) -> None:
        """Gives up the blocks of the passes in which no peer advances any more."""
        for stop, (num_done, since) in list(self.offers.items()):
            if (count := self.position.count(stop)) > num_done:
                self.offers[stop] = (count, now)
            elif now > since + self.lease_s:
                self.skip_until = max(self.skip_until, stop)
                del self.offers[stop]

    def correct_estimate(self, *, num_ticks: int, slack: float) -> None:
        """Lowers an estimate that was too high: after `num_ticks`, news of all the estimated work must have arrived."""
        known = self.num_done
        self.recent_estimates.append(self.estimate)
        while len(self.recent_estimates) > num_ticks:
            if (excess := self.recent_estimates.popleft() - known - slack) > 0:
                self.estimate -= excess
                self.recent_estimates = deque(each - excess for each in self.recent_estimates)
        self.estimate = max(self.estimate, known)
