"""The message by which peers share their work; `work_sharing.py` has the rules."""

from __future__ import annotations

import zlib
from typing import Annotated, NamedTuple

import msgpack
from pydantic import Field, TypeAdapter

from ray_gossip.checkpoints.position import Count, EpochLayout
from ray_gossip.loop.work.ledger import WINDOW
from ray_gossip.loop.work.returns import NUM_COUNTERS
from ray_gossip.swarm.protocol.members import PeerId

TICK_S = 0.25  # between two notes that spread the position
_MAX_NOTE_BYTES = 2**17  # before compression; a valid note has about half of that
MAX_LISTED = 64  # partly done blocks, and silent peers, in one note
_Blocks = tuple[Count, Annotated[bytes, Field(max_length=WINDOW // 8 + 1)]]
_Counter = tuple[Annotated[int, Field(ge=0, lt=NUM_COUNTERS)], Count]
_Number = Annotated[float, Field(allow_inf_nan=False)]


class Note(NamedTuple):
    """The only message. Every note holds the swarm's position, and the loans between its sender and its receiver."""

    number: Annotated[int, Field(ge=-1, lt=2**31)]  # of the ledger
    layout: EpochLayout
    is_proposal: bool = False  # the sender has no ledger yet, and asks which layout to use
    is_sampling: bool = False  # the sender uses this ledger, and has not stopped
    has_stopped: bool = False  # the sender takes no more blocks
    first: Count = 0
    done: _Blocks = (0, b"")
    reached: Annotated[tuple[tuple[Count, Count], ...], Field(max_length=MAX_LISTED)] = ()
    estimate: _Number = 0.0
    held: _Blocks = (0, b"")  # the receiver's blocks that the sender has borrowed
    lease_s: _Number = 0.0  # for how much longer the sender holds them
    lent: _Blocks = (0, b"")  # the sender's blocks that it lends to the receiver
    num_returns: Count = 0  # how often the sender has given blocks back
    lent_at_returns: Count = 0  # the receiver's `num_returns` for which `lent` is valid
    excluded: Annotated[tuple[PeerId, ...], Field(max_length=MAX_LISTED)] = ()  # members that own no blocks
    asked_at: _Number | None = None  # asks for an answer; the time by the sender's clock
    answers: _Number | None = None  # repeats `asked_at`
    wanted: tuple[Count, Count, Count] | None = None  # a loan: from and up to which sample, and the number of blocks
    unshared: _Blocks = (0, b"")  # whose training only the sender's model holds
    returned: _Blocks = (0, b"")  # see `ReturnedBlocks`
    return_counters: Annotated[tuple[_Counter, ...], Field(max_length=NUM_COUNTERS)] = ()

    def to_bytes(self) -> bytes:
        return zlib.compress(msgpack.packb(self), 1)  # the sets of blocks have long runs of equal bits

    @staticmethod
    def from_bytes(payload: bytes) -> Note | None:
        """Returns None for a note that is malformed."""
        try:
            packed = zlib.decompressobj().decompress(payload, _MAX_NOTE_BYTES)
            return _NOTE.validate_python(msgpack.unpackb(packed, use_list=False))
        except (ValueError, TypeError, msgpack.UnpackException, zlib.error):
            return None


_NOTE = TypeAdapter(Note)
