"""What a training process can ask of its network process, apart from rounds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from ray_gossip.config.schema import Config
from ray_gossip.events.records import Record
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import ListenOptions, PeerIdentity, PeerSlot
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.round_result import FinalResult, MissedRound
from ray_gossip.swarm.link.ipc import FailedDownload, StateTransfer
from ray_gossip.swarm.protocol.members import FinalWorth, Member, ReferenceVersion, SwarmProgress

TOO_LATE = (
    "this peer has come too late: all other peers have finished or died; join while they train, or start a new swarm"
)


class SwarmEntry(NamedTuple):
    """Where and as which peer a network process enters the swarm; see `NetworkClient`."""

    initial_peers: Sequence[str]
    place: PeerSlot | None
    shared: tuple[str, ...]
    start_s: float


class Commands(Protocol):
    """The calls that `NetworkClient.call` sends and `NetworkServer` implements. Positional arguments are open files."""

    def join_dht(self, key_file: int, *, config: Config, listen: ListenOptions, entry: SwarmEntry) -> PeerIdentity:
        """Joins the DHT. Without `entry.place` it reads the swarm's settings and claims a free index."""

    def open(self, memory_file: int, request_event: int, result_event: int, *, shape: StateShape, own: Member) -> None:
        """Maps the shared memory, starts the event loop, and begins to answer other peers."""

    def begin_model_copy(self) -> None:
        """Confirms a `ModelRequest`, because the copy may take long."""

    def deliver_model(self, file: int | None = None, *, why_not: str = "") -> None:
        """Answers a `ModelRequest` with the model, or with the reason why there is none."""

    async def take_missed_rounds(self, *, is_ready: bool = True) -> list[MissedRound]:
        """Returns the rounds that the peer has listened to or fetched. It listens no more until the trainer's next.

        Args:
            is_ready: the trainer can begin a round, so a peer that has caught up returns to its groups.
        """

    async def restart_averaging(self) -> list[MissedRound]:
        """Stops listening and catching up, and drops the residuals of replaced weights. Returns the missed rounds."""

    async def follow_download(self, *, reference_id: int, donors: Sequence[str]) -> None:
        """Begins to fetch the answers that follow the reference which `download` has returned as a model."""

    async def has_caught_up(self) -> bool:
        """Returns whether the missed rounds reach up to the latest."""

    async def final_average(
        self,
        *,
        wait_s: float,
        is_work_left: bool | None,
        worth: FinalWorth,
        reference: ReferenceVersion,
        basis: BasisSource,
    ) -> FinalResult:
        """Averages the snapshot with all members, and leaves the swarm; see `RoundRunner.run_final_average`."""

    async def join(self, /, *, known: tuple[Member, ...] = (), **fields: Any) -> None:
        """Makes this peer a member.

        Args:
            known: the members that the previous network process knew.
            fields: of this peer's record.
        """

    async def read_progress(self) -> SwarmProgress:
        """Returns the swarm's progress. A peer that is no member yet asks for that and for the members first."""

    async def have_all_ended(self) -> bool:
        """Returns whether all other peers are known to have left or died. A peer that is no member yet can ask."""

    async def record_progress(self, *, local_step: int) -> None:
        """Tells the swarm this peer's local step."""

    async def update_record(self, /, **fields: Any) -> None:
        """Changes fields of this peer's `Member`."""

    async def leave(self) -> None:
        """Announces the departure. The others leave this peer out from their next round on."""

    async def download(
        self, *, donors: Sequence[str], unaveraged_digest: str, axis: int | None
    ) -> StateTransfer | FailedDownload:
        """Returns the model of one of `donors`, or of any peer if that is empty.

        Args:
            unaveraged_digest: of the tensors that are not averaged. They are left out if the donor has the same.
            axis: see `OfferRequest`.
        """

    async def find_unreachable_members(self) -> list[Member]:
        """Returns live members that this peer cannot connect to, and that cannot connect to it."""

    async def send_to_driver(self, *, record: bytes) -> None:
        """Sends a record of this external peer to one of the driver's peers. It is lost if none can be reached."""

    async def take_external_records(self) -> list[Record]:
        """Returns the records that external peers have sent for the driver since the last call."""
