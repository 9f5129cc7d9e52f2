"""A peer whose addresses refuse connections costs no search of the swarm."""

import asyncio
import contextlib
import random
import socket
import time
from types import SimpleNamespace

import pytest

from ray_gossip.config.schema import Config
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.peer import PeerProtocol
from tests.swarm.swarms import start_daemon


def messenger_on(daemon):
    own = Member(daemon.peer_id.to_base58(), 0)
    protocol = PeerProtocol(own, Config(), num_initial_peers=1, clock=time.monotonic, rng=random.Random(0))
    connections = SimpleNamespace(p2p=daemon, poller=None)
    return Messenger(protocol, connections, on_change=None, on_note=None, on_error=None)


async def dial_at_refusing_address(address):
    """Returns whether a peer is reached that only a search would find, and then after that peer has connected."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(**options):
            daemon = await start_daemon(use_relay=False, **options)
            stack.push_async_callback(daemon.shutdown)
            return daemon

        known = await (await start()).get_visible_maddrs()
        own, other = [await start(initial_peers=known, dht_mode="client") for _ in range(2)]  # so they stay apart
        messenger, peer_id = messenger_on(own), other.peer_id.to_base58()
        was_found = await messenger.dial(peer_id, [address])
        own_addresses = [str(each).rpartition("/p2p/")[0] for each in await own.get_visible_maddrs()]
        assert await messenger_on(other).dial(own.peer_id.to_base58(), own_addresses)
        deadline = time.monotonic() + 10.0
        while other.peer_id not in [each.peer_id for each in await own.list_peers()]:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.05)
        return was_found, await messenger.dial(peer_id, [address])


@pytest.mark.filterwarnings("ignore:path is deprecated:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning")
def test_peer_whose_address_refuses_is_reached_only_if_it_has_connected():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert asyncio.run(dial_at_refusing_address(f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}")) == (False, True)
