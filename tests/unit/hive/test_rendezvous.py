"""How a group forms, with real `Rendezvous` objects on a fake network."""

from __future__ import annotations

import asyncio
import random
import time

import msgpack
import pytest
from hivemind.p2p import P2PHandlerError
from hivemind.proto.averaging_pb2 import JoinRequest
from ray_gossip.gossip.group_meeting import PROBE_S, Arrival
from ray_gossip.hive.rendezvous import ReadyCheck, Rendezvous

from ray_gossip.events.causes import Cause, Code
from ray_gossip.gossip.round_result import Stage
from ray_gossip.protocol.messages import MeetRequest, to_wire
from tests.unit.simulated_swarm import asynchronous, simulated

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("uvloop_policy")]

PATIENT = Arrival(wait_s=60.0)


class Network:
    """Peers that call each other. Calls over links that are `down` fail at once, and those of `slow` peers take time.

    Args:
        odd: the peers that average a different model.
    """

    def __init__(self, names, odd=""):
        self.down = set()
        self.slow = set()
        self._odd = odd
        self.peers = {name: self._peer(name) for name in names}

    def restart(self, name):
        """Replaces this peer's network process, which forgets its meetings."""
        self.peers[name] = self._peer(name)

    async def attend(self, name, stage):
        """Attends as one group of all peers, which lead in the order of their names."""
        group = sorted(self.peers)
        self.peers[name].set_stage(stage, group)
        return await self.peers[name].form_group(stage, group, PATIENT)

    def _peer(self, name):
        return Rendezvous(
            peer_id=name,
            schema_hash=b"odd" if name in self._odd else b"",
            cap_s=lambda _: 60.0,
            stub=lambda other: Stub(self, name, other),
            others=list,
            on_call=lambda _: None,
            max_round=lambda: 100,
        )


class Stub:
    def __init__(self, network, caller, called):
        self._network, self._caller, self._called = network, caller, called

    async def _other(self):
        if self._caller in self._network.slow:
            await asyncio.sleep(2 * PROBE_S)
        if (self._caller, self._called) in self._network.down:
            raise P2PHandlerError("no route")
        return self._network.peers[self._called]

    async def rpc_meet(self, request, timeout=None):
        other = await self._other()
        return await asyncio.wait_for(other.handle_meet_request(request, self._caller), timeout)

    async def rpc_coming(self, request, timeout=None):
        return (await self._other()).handle_probe_request(request, self._caller, has_left=False)


async def gather(tasks, names):
    started = time.monotonic()
    results = await asyncio.gather(*tasks)
    assert time.monotonic() - started < 20 * PROBE_S
    assert len({each.group_id for each in results}) == 1
    assert all(sorted(each.present) == sorted(names) for each in results)


@pytest.mark.parametrize("names", ["AB", "ABC", "ABCD"])
@pytest.mark.parametrize("stage", [Stage(False, 3), Stage(True, 0)], ids=["usual", "final"])
def test_group_forms_when_leader_is_briefly_unreachable(names, stage):
    """Otherwise two leaders would each wait for members that are waiting at the other."""

    async def test():
        network = Network(names)
        network.down = {(name, "A") for name in names[1:]}
        tasks = [asyncio.create_task(network.attend(name, stage)) for name in names]
        await asyncio.sleep(PROBE_S / 2)
        network.down.clear()
        await gather(tasks, names)

    asyncio.run(test())


@asynchronous
async def test_member_with_broken_link_joins_leader_after_link_recovers():
    """It leads its own meeting meanwhile, while later members go to the first leader."""
    network, stage = Network("ABC"), Stage(False, 3)
    network.down = {("B", "A")}
    tasks = [asyncio.create_task(network.attend(name, stage)) for name in "AB"]
    await asyncio.sleep(4 * PROBE_S)
    tasks.append(asyncio.create_task(network.attend("C", stage)))
    network.down.clear()
    await gather(tasks, "ABC")


@pytest.mark.parametrize(
    ("met_at", "next_stage", "is_last"),
    [(Stage(False, 3), Stage(False, 3, 1), False), (Stage(True, 0), Stage(True, 1), True)],
    ids=["exact", "final"],
)
@asynchronous
async def test_group_does_not_wait_for_peer_that_finished_round(met_at, next_stage, is_last):
    network = Network("AB")
    await asyncio.gather(*(network.attend(name, met_at) for name in "AB"))
    network.peers["B"].mark_round_ended(is_last=is_last)
    result = await asyncio.wait_for(network.attend("A", next_stage), 20 * PROBE_S)
    assert (result.present, [*result.absent]) == (("A",), ["B"])


@asynchronous
async def test_members_rejoin_restarted_leader_in_final_round():
    network, stage = Network("ABC"), Stage(True, 0)
    first, second = (asyncio.create_task(network.attend(name, stage)) for name in "AB")
    await asyncio.sleep(PROBE_S / 2)
    first.cancel()
    network.down = {("B", "A"), ("C", "A")}
    second.cancel()  # its call to the leader fails too
    second, third = (asyncio.create_task(network.attend(name, stage)) for name in "BC")
    await asyncio.sleep(2 * PROBE_S)
    network.restart("A")
    network.down.clear()
    await gather([asyncio.create_task(network.attend("A", stage)), second, third], "ABC")


@pytest.mark.parametrize("odd", "ABC")
@asynchronous
async def test_peer_with_different_model_is_excluded_from_group(odd):
    """It may briefly lead a meeting of the same group, until it learns that the others average something else."""
    network = Network("ABC", odd=odd)
    network.slow = {odd}
    results = await asyncio.gather(*(network.attend(name, Stage(False, 3)) for name in "ABC"))
    for name, result in zip("ABC", results, strict=True):
        usual = set("ABC") - {odd}
        assert set(result.present) == ({odd} if name == odd else usual)
        assert result.absent == dict.fromkeys(usual if name == odd else odd, Cause(Code.OTHER_MODEL))
    request = JoinRequest(schema_hash=b"another", gather=msgpack.packb([Stage(False, 3), "ABC", None, 0, 0.0, 1.0]))
    with pytest.raises(ValueError, match=Code.OTHER_MODEL.value):
        await network.peers[odd].handle_meet_request(request, "B")


# Limits on the meetings that callers open.


def come(leader, caller, round, group):
    """Opens a meeting that stays open, because an expected member never comes."""
    said = MeetRequest((False, round, 0), tuple(group), Cause(Code.NOT_FINITE), -1, 0.0, 600.0)
    return asyncio.create_task(leader.handle_meet_request(JoinRequest(gather=to_wire(said)), caller))


async def refusals(tasks):
    """Returns the errors of the tasks that have been refused."""
    await asyncio.sleep(0.05)
    return [str(task.exception()) for task in tasks if task.done()]


@asynchronous
async def test_flood_of_meeting_requests_does_not_block_other_peers():
    network = Network("AB")
    leader = network.peers["A"]
    greedy = [come(leader, "Z", round, "AZ") for round in range(1000, 1100)]
    assert await refusals(greedy) == ["too many meetings are open here"] * 92
    many = [come(leader, f"Z{number}", number, ["A", f"Z{number}"]) for number in range(2000, 2200)]
    assert len(await refusals(many)) == 200 - 92
    both = [asyncio.create_task(network.attend(name, Stage(False, 3))) for name in "AB"]
    for result in await asyncio.wait_for(asyncio.gather(*both), 5.0):
        assert {*result.present} == {"A", "B"}
    for task in [*greedy, *many]:
        task.cancel()


@asynchronous
async def test_group_larger_than_swarm_is_rejected():
    leader = Network("AB").peers["A"]
    group = ["A", "Z", *(f"nobody {number}" for number in range(9000))]
    assert await refusals([come(leader, "Z", 5, group)]) == ["a group of 9002 is larger than this swarm"]


# The ready check between connected groupmates.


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
            loop.call_at(at, self.checks[other].on_ready_message, name, said)

    async def come(self, name, stage, group, *, after_s=0.0, within_s=1.0):
        await asyncio.sleep(after_s)
        self.at[name] = stage
        return await self.checks[name].wait_until_all_ready(stage, group, reference_id=7, within_s=within_s)


@simulated
async def test_ready_check_gives_all_members_same_group_in_every_round():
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
async def test_ready_peer_notifies_other_group_members():
    peers = Peers("AB")
    first = asyncio.create_task(peers.come("A", FIRST, "AB"))
    await asyncio.sleep(0.1)
    assert peers.called == [("B", 0)]
    assert await peers.come("B", FIRST, "AB") == await first


@simulated
async def test_ready_check_fails_fast_when_members_disagree_on_group():
    peers, now = Peers("ABC"), asyncio.get_running_loop().time
    started = now()
    views = {"A": "ABC", "B": "ABC", "C": "BC"}
    found = await asyncio.gather(*(peers.come(name, FIRST, group) for name, group in views.items()))
    assert found == [None] * 3
    assert now() - started < 0.2


@simulated
async def test_ready_check_fails_fast_when_member_is_busy():
    peers, now = Peers("AB", excuses={"B": Cause(Code.BUSY, "9")}), asyncio.get_running_loop().time
    started = now()
    assert await peers.come("A", FIRST, "AB") is None
    assert now() - started < 0.1
    assert await peers.come("B", FIRST, "AB", after_s=1.0) is None, "A has gone on to a meeting"


@simulated
async def test_ready_check_fails_fast_when_member_is_lost():
    peers, now = Peers("AB"), asyncio.get_running_loop().time
    started = now()
    asyncio.get_running_loop().call_later(0.1, peers.checks["A"].on_ready_message, "B", None)
    assert await peers.come("A", FIRST, "AB") is None
    assert now() - started == pytest.approx(0.1)


@simulated
async def test_ready_check_waits_for_silent_member_until_timeout():
    peers, now = Peers("ABC"), asyncio.get_running_loop().time
    peers.lost.add("C")
    started = now()
    found = await asyncio.gather(*(peers.come(name, FIRST, "ABC", within_s=0.5) for name in "AB"))
    assert found == [None] * 2
    assert now() - started < 0.6
    found = await asyncio.gather(*(peers.come(name, SECOND, "AB") for name in "AB"))
    assert found[0] is not None
    assert found[0] == found[1], "messages of the previous round are ignored"


def test_ready_check_waits_longer_on_high_latency_link():
    async def attend():
        sent = []
        peer = Rendezvous(
            peer_id="A",
            schema_hash=b"",
            cap_s=lambda _: 60.0,
            stub=lambda _: pytest.fail("the group needs no meeting"),
            others=list,
            on_call=lambda _: None,
            max_round=lambda: 100,
            is_connected=lambda _: True,
            retransmit_s=lambda _: 10.0,
            tell=lambda _, message: sent.append(message),
        )
        peer.set_stage(FIRST, ["B", "A"])
        asyncio.get_running_loop().call_later(1.5, lambda: peer.on_ready_message("B", sent[0]))
        return await peer.form_group(FIRST, ["B", "A"], PATIENT), sent

    result, sent = asyncio.run(attend())
    assert sorted(result.present) == ["A", "B"]
    assert [message.is_ready for message in sent] == [True]
