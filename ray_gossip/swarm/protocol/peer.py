"""All state machines of one peer, and the contract with the host that runs them.

The host passes in packets and failures of connections, and calls `advance` after every event and at the time that it
returns. Then it sends `membership.outbox` and closes `membership.disconnects`. It also runs the all-reduces, and
carries their headers. A host with several threads holds `membership.lock` in these calls.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable

from ray_gossip.config.schema import Config
from ray_gossip.swarm.protocol.consensus_control import ConsensusControl
from ray_gossip.swarm.protocol.final_average import FinalAverage
from ray_gossip.swarm.protocol.gradient_rounds import GradientRounds
from ray_gossip.swarm.protocol.members import Member, PartialMean
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import Header, Packet, ParameterSummary, Proposal
from ray_gossip.swarm.protocol.rounds import Rounds


class PeerProtocol:
    """The state machines of one peer.

    Args:
        clock: returns seconds.
        busy_s: see `Rounds`.
    """

    def __init__(
        self,
        own: Member,
        config: Config,
        *,
        num_initial_peers: int,
        clock: Callable[[], float],
        rng: random.Random,
        busy_s: Callable[[int], float] = lambda round: 0.0,
    ) -> None:
        self.membership = Membership(own, clock=clock, rng=rng)
        kind = GradientRounds if config.gossip.averages_gradients else Rounds
        self.rounds = kind(
            self.membership, config.gossip, num_initial_peers=num_initial_peers, seed=config.seed, busy_s=busy_s
        )
        target = config.gossip.consensus_target
        self.consensus_control = None if target is None else ConsensusControl(self.membership, target)
        self.final_average: FinalAverage | None = None

    def begin_final_average(
        self, model: PartialMean, *, wait_s: float, transfer_s: float, is_work_left: bool | None = None
    ) -> FinalAverage:
        self.final_average = FinalAverage(
            self.membership, model, wait_s=wait_s, transfer_s=transfer_s, is_work_left=is_work_left
        )
        return self.final_average

    def receive(self, sender: str, packet: Packet) -> None:
        self.membership.receive(sender, packet)
        match packet.message:
            case Proposal() as proposal:
                self.rounds.receive(sender, proposal)
            case ParameterSummary() as summary if self.consensus_control is not None:
                self.consensus_control.receive(sender, summary)
        if self.final_average is not None:
            self.final_average.receive(sender, packet.message)

    def receive_header(self, sender: str, header: Header) -> None:
        if header.proposal is not None and isinstance(proposal := header.proposal.message, Proposal):
            self.membership.receive_header(sender, header.proposal)
            self.rounds.receive_header(sender, header.group_id, proposal)

    def on_connection_lost(self, peer_id: str) -> None:
        self.rounds.on_connection_lost(peer_id)

    def on_unreachable(self, peer_id: str) -> None:
        """Handles a packet that the peer's machine has refused, or for which there is no route."""
        record = self.membership.record_of(peer_id)
        if record is not None and record.max_silence_s and not self.membership.has_exited(peer_id):
            return  # after a timeout, libp2p fails at once for a while, also if that machine has only stalled
        self.membership.record_unreachable(peer_id)
        self.rounds.on_unreachable(peer_id)

    def advance(self) -> float:
        """Does what is due, and returns the time at which to call this again."""
        while True:
            view = self.membership.view if self.final_average is not None else None
            next_at = min(
                self.rounds.advance(),
                self.final_average.advance() if self.final_average is not None else math.inf,
                self.membership.advance(),  # last, since it passes on the news of the others
            )
            if view is None or view is self.membership.view:  # else a member was just declared dead
                return next_at
