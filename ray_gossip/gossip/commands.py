"""What a training process asks of the network side of its peer: each answer is a future."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.gossip.guests import pack
from ray_gossip.gossip.members import View
from ray_gossip.gossip.round import RoundResult
from ray_gossip.gossip.shared_memory import Memory, Signals
from ray_gossip.gossip.snapshot import StateTransfer
from ray_gossip.records import Notice, Record


class Interrupted(SwarmError):
    """The network side has died, and is started again: what was asked of it is lost, and nothing else."""


def interrupted(why: str) -> Future[Any]:
    """What one gets who asks it just then."""
    future = Future[Any]()
    future.set_exception(Interrupted(why))
    return future


class Commands:
    """The training process's end; how a call gets to the other is its subclass's matter."""

    snapshot: Tensor  # float32 [size]
    delta: Tensor  # float32 [size]
    signals: Signals
    first_round: int  # of this peer, after its network side was started again or the run resumed; -1: neither
    notices: list[Notice]  # for a person; once passed on, they are taken out
    kept: Tensor  # float32 [num_kept], what averaging keeps from round to round: anchors and outer momentum
    _halves: list[Tensor]  # of memory: one of them is `kept`
    goes_on = False  # from something kept
    lost_founders: frozenset[int] = frozenset()  # peer indices; the driver says that they will not come
    is_leaving = False  # soon: with overlap, its local steps stand still for no round any more

    def use(self, memory: Memory) -> None:
        """Share this with the network side, which has not begun."""
        self.snapshot, self.delta, self._halves = memory.snapshot, memory.delta, memory.kept
        self.kept, self.signals = self._halves[0], Signals(memory.signals)
        self.signals.begin()

    def hand_over_by(self, hand_over: Callable[[], StateTransfer]) -> None:
        """What gives this peer's model to a joining peer; called in a thread of its own."""
        raise NotImplementedError

    def check(self) -> None:
        """Have the network side started again if it has died, in the background. Costs next to nothing.

        Raises:
            SwarmError: that was tried too often.
        """
        raise NotImplementedError

    def wait_until_back(self, within_s: float) -> None:
        """Return when a network side that has died runs again, or that takes longer."""
        raise NotImplementedError

    def end(self) -> None:
        """End all its processes; what does not end in time is killed."""
        raise NotImplementedError

    def declare(self, from_round: int, *, is_founder: bool, began_as: str = "") -> Future[View]:
        """Declare this peer, from now on and every few seconds, for as long as this process lives.

        The snapshot must hold the parameters with which the peer starts.
        """
        goes_on = self.goes_on
        return self._call("_join", from_round=from_round, is_founder=is_founder, began_as=began_as, goes_on=goes_on)

    @property
    def round(self) -> int:
        """The latest that this peer has begun, in earlier parts of the run as well; -1: none."""
        return max(self.signals.begun, self.first_round - 1)

    def keep(self, kept: Tensor) -> None:
        """Go on from what averaging has kept, here or in a donor, if it fits this peer's config. Before `declare`."""
        if kept.shape == self.kept.shape:
            self.kept.copy_(kept)
            self.goes_on = True

    def start_anew(self, *, is_founder: bool = True) -> Future[None]:
        """The snapshot has become another peer's since this one declared itself: its outer steps begin there.

        Args:
            is_founder: the whole swarm begins there, and compresses differences from it.
        """
        return self._call("_start_anew", is_founder=is_founder)

    def read_members(self) -> Future[View]:
        """The members of the swarm now, as far as this peer can see."""
        return self._call("_read_members")

    def tell_members(self, **told: Any) -> Future[View]:
        """Declare these fields of a `Member` anew, and read the members with theirs."""
        return self._call("_tell_members", **told)

    def gossip_round(
        self,
        round: int,
        *,
        local_step: int,
        weight: float = 1.0,
        wait_s: float,
        interval_s: float = 0.0,
        is_final: bool = False,
    ) -> Future[RoundResult]:
        """Run one round on the snapshot; when it resolves to `averaged`, `delta` holds what to add.

        Args:
            round: its number; final rounds count from 0 again.
            wait_s: how long to wait for groupmates that are late.
            interval_s: until this peer's next round is due. If the round is over already, it waits that long for the
                next one of the swarm before it calls others to it.
        """
        return self._call(
            "_gossip_round",
            round=round,
            local_step=local_step,
            weight=weight,
            wait_s=wait_s,
            interval_s=interval_s,
            is_final=is_final,
        )

    def applied(self, result: RoundResult) -> None:
        """The model has moved by the delta of this round: from now on `kept` is what belongs to it."""
        self.kept = self._halves[result.kept_in]

    def tell_driver(self, record: Record) -> Future[None]:
        """A guest's record, by way of one of the driver's own peers; it is lost when none of them can be reached."""
        return self._call("_tell_driver", record=pack(record))

    def take_guest_records(self) -> Future[list[Record]]:
        """What guests have told this peer for the driver."""
        return self._call("_take_guest_records")

    def leave(self) -> Future[None]:
        """Announce that this peer is going: others leave it out from the next round on."""
        return self._call("_leave")

    def download(self, *, donor: str = "", rest_id: str = "") -> Future[StateTransfer | str]:
        """The model of a peer that shares it: of this one, or of any; if there is none, why. Without the rest where
        this peer has the same."""
        return self._call("_download", donor=donor, rest_id=rest_id)

    def share_state(self) -> Future[None]:
        """From now on joining peers may start from this peer's model."""
        return self._call("_share_state")

    def _call(self, method: str, **arguments: Any) -> Future[Any]:
        raise NotImplementedError
