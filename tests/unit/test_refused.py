"""Declarations that nodes of the DHT refuse."""

import asyncio

import pytest

from ray_gossip.hive import membership
from tests.unit.dictionary_dht import DictionaryDHT
from tests.unit.simulated_swarm import simulated
from tests.unit.test_membership import _simulated_clock, joined  # noqa: F401


@pytest.mark.parametrize("is_stored_elsewhere", [True, False])
@simulated
async def test_a_refused_declaration_expires_unless_another_node_stored_it(is_stored_elsewhere):
    """hivemind reports only the answer of the last node."""
    dht, peer = await joined("A")

    async def refuse(*arguments, **options):
        if is_stored_elsewhere:
            await DictionaryDHT.store(dht, *arguments, **options)
        return False

    dht.store = refuse
    for _ in range(6):
        await asyncio.sleep(membership.REDECLARE_S)
        await peer.read()
    assert peer.has_expired != is_stored_elsewhere
    del dht.store
    await asyncio.sleep(2 * membership.REDECLARE_S)
    assert not peer.has_expired
