"""Creates the actor of a peer, with all that it needs to start."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.schema import Config
from ray_gossip.driver.checkpoint_relay import CheckpointRelay, RelayedAccess
from ray_gossip.driver.output import OutputCollector
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.supervised_peer import PeerLifecycle, SupervisedPeer
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import InitialPeer
from ray_gossip.system.environment import IN_TRIAL
from ray_gossip.system.log import level_environment

logger = logging.getLogger(__name__)

_CHECKPOINT_BYTES_PER_S = 100e6  # of a slow file server


@dataclass(kw_only=True)
class PeerLauncher:
    """Holds what is the same for all actors of a run. `Supervisor` describes the fields."""

    config: Config
    run_id: str
    placement: Placement
    pickled_user_code: Any  # a reference, so that one copy serves all peers
    checkpoint_dir: str | None
    relay: CheckpointRelay | None
    resumed: Sequence[ResumeSource]
    secret: Secret | None
    output: OutputCollector | None
    loopback: bool = False  # all peers are on one node, and listen only there

    @property
    def initial_start_s(self) -> float:
        """The time that the initial peers get. They read their checkpoints together, usually from one server."""
        read_s = sum(part.num_bytes for part in self.resumed) / _CHECKPOINT_BYTES_PER_S
        return self.config.swarm.start_s + read_s

    def launch(self, peer: SupervisedPeer, *, initial_peers: list[Any], snapshot: Any, live_actors: list[Any]) -> None:
        """Creates the peer's next process, and leaves the peer STARTING."""
        logger.info("starting process %d of peer %d", peer.incarnation + 1, peer.index)
        suffix = f".{peer.incarnation}" if peer.incarnation else ""  # Ray may not have released the old name yet
        role = InitialPeer(
            run_id=self.run_id,
            peer_index=peer.index,
            has_driver=True,
            incarnation=peer.incarnation,
            samples=peer.samples,
            restarts_swarm=peer.restarts_swarm,
        )

        peer.actor = self.placement.create_actor(
            peer.index,
            name=f"{self.run_id}/peer-{peer.index:02d}{suffix}",
            config=self.config,
            role=role,
            initial_peers=initial_peers,
            loopback=self.loopback,
            pickled_user_code=self.pickled_user_code,
            snapshot=snapshot,
            checkpoint_dir=self.checkpoint_dir,
            relay=self.offer_relay(peer),
            # A replacement takes the model of a live peer, which is newer than the checkpoint.
            resumed=self.resumed[peer.index] if self.resumed and not peer.incarnation else None,
            secret=self.secret,
            environment=level_environment() | ({IN_TRIAL: "1"} if self.placement.is_in_trial else {}),
            live_actors=live_actors,
        )
        peer.state = PeerLifecycle.STARTING
        self.collect_output(peer)

        peer.num_read = 0
        peer.pending = peer.actor.peer_started_record.remote()
        peer.deadline = time.monotonic() + self.config.swarm.start_s

    def offer_relay(self, peer: SupervisedPeer) -> RelayedAccess | None:
        """Starts the relay of checkpoints if this peer may need it, and returns how the peer reaches it."""
        return None if self.relay is None else self.relay.offer_to(self.placement.node_id_of_bundle(peer.index))

    def collect_output(self, peer: SupervisedPeer) -> None:
        if self.output is not None:
            self.output.watch(peer.actor, peer_index=peer.index, node_id=self.placement.node_id_of_bundle(peer.index))
