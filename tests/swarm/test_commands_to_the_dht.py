"""Commands to the DHT process."""

from __future__ import annotations

import asyncio
import multiprocessing
from multiprocessing import resource_sharer
from typing import Any

import hivemind
import pytest
from hivemind.dht import DHTNode

from tests.swarm.test_records_of_the_dht import KEY, Node, nodes

pytestmark = pytest.mark.slow


async def _fails(dht: hivemind.DHT, node: DHTNode) -> None:
    raise ValueError("on purpose")


async def _takes_long(dht: hivemind.DHT, node: DHTNode) -> str:
    await asyncio.sleep(0.5)
    return "done"


def check_commands(node: Node) -> None:
    async def read() -> Any:
        return await node.dht.get(KEY, latest=True, return_future=True)

    assert asyncio.run(read()).value[node.name()].value == {"round": 3}
    with pytest.raises(ValueError, match=r"^on purpose$"):
        node.dht.run_coroutine(_fails)
    awaited, cancelled = (node.dht.run_coroutine(_takes_long, return_future=True) for _ in range(2))
    cancelled.cancel()
    assert awaited.result(timeout=30.0) == "done"
    assert resource_sharer._resource_sharer._address is None, "a future was pickled with its descriptors"


def store_from_a_child(node: Node) -> bool:
    here, there = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=lambda: there.send(node.store(round=4)))
    child.start()
    assert here.poll(30.0), "the child got no answer"
    child.join()
    return bool(here.recv())


def test_commands_are_answered_without_passing_descriptors_and_also_for_a_forked_child() -> None:
    with nodes(None) as (node,):
        node.call(check_commands)
        assert node.call(store_from_a_child)
        assert node.call(Node.read) == {node.call(Node.name): {"round": 4}}
