"""The ready check between connected groupmates."""

from __future__ import annotations

import asyncio
import random

import pytest

from ray_gossip.causes import Cause, Code
from ray_gossip.gossip.round_types import Stage
from ray_gossip.hive.rendezvous import ReadyCheck
from tests.unit.simulated_swarm import simulated

FIRST, SECOND = Stage(is_final=False, round=0), Stage(is_final=False, round=1)


class Peers:
    """Ready checks whose messages arrive in order, after a short random delay."""

    def __init__(self, names, *, excuses=None):
        self.at, self.called, self.lost = dict.fromkeys(names, Stage(is_final=False, round=-1)), [], set()
        self._arrives, self.random, excuses = {}, random.Random(0), excuses or {}

        def make(name):
            def on_call(stage):
                self.called.append((name, stage.round))
                return excuses.get(name)

            return ReadyCheck(
                name, at=lambda: self.at[name], tell=lambda other, said: self._send(name, other, said), on_call=on_call
            )

        self.checks = {name: make(name) for name in names}

    def _send(self, name, other, said):
        loop = asyncio.get_running_loop()
        at = max(loop.time() + self.random.uniform(0.001, 0.02), self._arrives.get((name, other), 0.0))
        self._arrives[name, other] = at + 1e-6
        if not {name, other} & self.lost:
            loop.call_at(at, self.checks[other].hear, name, said)

    async def come(self, name, stage, group, *, after_s=0.0, within_s=1.0):
        await asyncio.sleep(after_s)
        self.at[name] = stage
        return await self.checks[name].all_ready(stage, group, reference_id=7, within_s=within_s)


@simulated
async def test_all_ready_members_get_the_same_group_in_every_round():
    peers = Peers("ABCD")
    orders = set()
    for round in range(50):
        stage = Stage(is_final=False, round=round)
        comings = [peers.come(name, stage, "ABCD", after_s=peers.random.uniform(0, 0.5)) for name in "ABCD"]
        found = await asyncio.gather(*comings)
        assert all(each == found[0] for each in found)
        assert sorted(found[0].present) == [*"ABCD"]
        assert found[0].reference_ids == {7}
        orders.add(found[0].present)
    assert len(orders) > 10, "the slices rotate"


@simulated
async def test_a_ready_peer_calls_the_others():
    peers = Peers("AB")
    first = asyncio.create_task(peers.come("A", FIRST, "AB"))
    await asyncio.sleep(0.1)
    assert peers.called == [("B", 0)]
    assert await peers.come("B", FIRST, "AB") == await first


@simulated
async def test_a_peer_with_another_view_is_not_waited_for():
    peers, now = Peers("ABC"), asyncio.get_running_loop().time
    started = now()
    views = {"A": "ABC", "B": "ABC", "C": "BC"}
    found = await asyncio.gather(*(peers.come(name, FIRST, group) for name, group in views.items()))
    assert found == [None] * 3
    assert now() - started < 0.2


@simulated
async def test_a_peer_that_cannot_come_is_not_waited_for():
    peers, now = Peers("AB", excuses={"B": Cause(Code.BUSY, "9")}), asyncio.get_running_loop().time
    started = now()
    assert await peers.come("A", FIRST, "AB") is None
    assert now() - started < 0.1
    assert await peers.come("B", FIRST, "AB", after_s=1.0) is None, "A has gone on to a meeting"


@simulated
async def test_a_lost_peer_is_not_waited_for():
    peers, now = Peers("AB"), asyncio.get_running_loop().time
    started = now()
    asyncio.get_running_loop().call_later(0.1, peers.checks["A"].hear, "B", None)
    assert await peers.come("A", FIRST, "AB") is None
    assert now() - started == pytest.approx(0.1)


@simulated
async def test_a_silent_peer_is_waited_for_until_the_timeout():
    peers, now = Peers("ABC"), asyncio.get_running_loop().time
    peers.lost.add("C")
    started = now()
    found = await asyncio.gather(*(peers.come(name, FIRST, "ABC", within_s=0.5) for name in "AB"))
    assert found == [None] * 2
    assert now() - started < 0.6
    found = await asyncio.gather(*(peers.come(name, SECOND, "AB") for name in "AB"))
    assert found[0] is not None
    assert found[0] == found[1], "messages of the previous round are ignored"
