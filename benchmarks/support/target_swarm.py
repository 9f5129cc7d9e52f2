"""A swarm on 127.0.0.1 that trains while a client sends it requests, for `access_control.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from hivemind.p2p import P2P

from ray_gossip.config.schema import parse
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import ListenOptions
from support.peers import WAIT_S, Peer, Phase, call_all, train_all
from support.real_peers import RemotePeer, RemotePeerGroup, VectorState

RUN_ID = "target"
NUM_PEERS, SIZE, STEP_S, INTERVAL_STEPS = 4, 100_000, 0.05, 20
PHASE_S = 5.0
CONFIG = parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": {"group_size": NUM_PEERS, "steps": INTERVAL_STEPS}})
DESCRIPTION = f"{NUM_PEERS} peers, local steps of {STEP_S:g} s, a round every {INTERVAL_STEPS * STEP_S:g} s"


class Member(Peer):
    """A peer whose model is one vector. With a secret, it answers only requests that carry a valid token."""

    def __init__(self, peer_index: int, initial_peers: Sequence[str], secret: Secret | None = None) -> None:
        super().__init__(peer_index, initial_peers)
        state = VectorState(torch.randn(SIZE, generator=torch.Generator().manual_seed(peer_index)))
        self.connect(CONFIG, RUN_ID, state, SIZE, listen=ListenOptions(secret=secret))


def join_all(members: RemotePeerGroup) -> list[str]:
    """Forms the swarm and trains until its rounds are regular. Returns one address of each member."""
    call_all(members, Peer.join)
    train_all(members, STEP_S, PHASE_S)
    return [multiaddrs[0] for multiaddrs in call_all(members, Peer.multiaddrs)]


async def start_client(multiaddrs: Sequence[str]) -> P2P:
    """Starts a libp2p daemon that talks only to these members. By default it would look for a router and for relays."""
    return await P2P.create(
        initial_peers=list(multiaddrs),
        host_maddrs=["/ip4/127.0.0.1/tcp/0"],
        nat_port_map=False,
        auto_nat=False,
        use_relay=False,
    )


def start_process(build: Callable[..., Any], *arguments: Any) -> RemotePeerGroup:
    """Starts `build(*arguments)` in a new process. The returned context manager ends it."""
    process = RemotePeer(build, *arguments)
    process.receive(WAIT_S)
    return RemotePeerGroup([process])


def train_during(
    members: RemotePeerGroup, client: RemotePeer, function: Callable[..., Any], *arguments: Any, wait_s: float
) -> tuple[Any, list[Phase]]:
    """Trains the members while `client` runs `function`. Returns its result and the members' phases."""
    client.send(function, *arguments)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(client.receive, wait_s)
        phases = train_all(members, STEP_S, PHASE_S)
        while not result.done():
            phases += train_all(members, STEP_S, PHASE_S)
        return result.result(), phases
