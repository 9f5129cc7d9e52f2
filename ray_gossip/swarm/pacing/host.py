"""The contract between a `Pacer` and the host that runs it."""

from __future__ import annotations

import enum
from typing import Any, Literal, NamedTuple, Protocol

from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.protocol.group_formation import Missing
from ray_gossip.swarm.protocol.members import Member, MembershipView

WaitReason = Literal[
    "mean",  # the round in flight
    "groupmate",  # the same, while it lacks a member that keeps equal steps
    "device",  # the accelerator still has steps to finish, so the wait costs nothing
    "listener",  # the round to which the network process is listening
    "download",  # the peer catches up, and its steps would be lost
]


class Wait(NamedTuple):
    """Tells the host to block for this long, or until the round in flight or the listener's round has ended."""

    reason: WaitReason
    seconds: float


class Work(enum.Enum):
    """Tells the host what to do with the model."""

    BEGIN_ROUND = enum.auto()
    APPLY_ROUND = enum.auto()
    APPLY_MISSED_ROUNDS = enum.auto()


class Host(Protocol):
    """What a pacer knows of its peer. No member blocks."""

    notifier: Notifier
    awaits_groupmates: bool  # the pacer sets it; see `Round.awaits_groupmates`

    def clock(self) -> float: ...

    # The swarm

    @property
    def own(self) -> Member: ...

    @property
    def view(self) -> MembershipView: ...

    @property
    def called_round(self) -> int:
        """The latest round that any member has begun."""

    @property
    def num_long_pauses(self) -> int:
        """How often a `GAVE_UP` note has made the network process mark this peer as paused."""

    def update_record(self, **fields: Any) -> None: ...

    def send_note(self, peer_id: str, payload: bytes) -> None: ...

    # The round in flight

    @property
    def sent_at_s(self) -> float | None:
        """When the network process got it: infinite while the device writes its message, None without a round."""

    @property
    def missing(self) -> Missing: ...

    @property
    def is_in_allreduce(self) -> bool: ...

    def has_round_ended(self) -> bool: ...

    # Listening

    @property
    def has_listened(self) -> bool:
        """Whether the network process has missed rounds for the trainer, or is still fetching them."""

    def stop_listening(self) -> bool:
        """Asks for the missed rounds, and returns whether they have arrived."""

    # The training loop

    @property
    def is_leaving(self) -> bool: ...

    def is_device_behind(self, num_steps: int) -> bool:
        """Returns whether the accelerator has more than so many local steps to finish."""

    def needs_gain(self) -> bool:
        """Returns whether an optimizer normalizes its steps, as Adam does."""

    def count_collectives(self) -> int | None:
        """Returns how many collectives with other peers the script has begun, or None if it can run none."""
