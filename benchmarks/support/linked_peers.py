"""Real peers on the hosts of `links.py`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from ray_gossip.config.schema import parse
from ray_gossip.swarm.access.identity import ListenOptions
from support.links import Place
from support.peers import Peer
from support.real_peers import VectorState


class LinkedPeer(Peer):
    """A peer in a network namespace, whose model takes a random walk."""

    def __init__(
        self,
        places: Sequence[Place],
        size: int,
        settings: Mapping[str, Any],
        peer_index: int,
        initial_peers: Sequence[str],
    ) -> None:
        place = places[peer_index]
        place.enter()
        super().__init__(peer_index, initial_peers)
        torch.manual_seed(peer_index)
        self.state = VectorState(torch.zeros(size))
        listen = ListenOptions(host_maddrs=(f"/ip4/{place.ip_address}/tcp/0",))
        if place.public_address:
            listen = ListenOptions(
                host_maddrs=("/ip4/0.0.0.0/tcp/4011",), announce_maddrs=(f"/ip4/{place.public_address}/tcp/4011",)
            )
        config = parse({**settings, "swarm": {"num_peers": len(places), **settings.get("swarm", {})}})
        self.connect(config, "linked", self.state, size, listen=listen, node=place.namespace)

    def compute(self) -> None:
        self.state.values += 1e-3 * torch.randn(len(self.state.values))

    def take_final_average(self) -> None:
        if (final := self.engine.run_final_round(self.local_step)).outcome != "averaged":
            raise RuntimeError(f"the final average has failed: {final.cause}")
