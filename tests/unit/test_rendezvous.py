"""How a group forms, with real `Rendezvous` objects on a fake network."""

import asyncio
import time

import msgpack
import pytest
from hivemind.p2p import P2PHandlerError
from hivemind.proto.averaging_pb2 import JoinRequest

from ray_gossip.causes import Cause, Code
from ray_gossip.gossip.meeting import PROBE_S, Arrival
from ray_gossip.gossip.round_types import Stage
from ray_gossip.hive.rendezvous import Rendezvous
from tests.unit.simulated_swarm import asynchronous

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
        self.peers[name].go_to(stage, group)
        return await self.peers[name].attend(stage, group, PATIENT)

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
        return await asyncio.wait_for(other.answer_meet(request, self._caller), timeout)

    async def rpc_coming(self, request, timeout=None):
        return (await self._other()).answer_coming(request, self._caller, has_left=False)


async def gather(tasks, names):
    started = time.monotonic()
    results = await asyncio.gather(*tasks)
    assert time.monotonic() - started < 20 * PROBE_S
    assert len({each.group_id for each in results}) == 1
    assert all(sorted(each.present) == sorted(names) for each in results)


@pytest.mark.parametrize("names", ["AB", "ABC", "ABCD"])
@pytest.mark.parametrize("stage", [Stage(False, 3), Stage(True, 0)], ids=["usual", "final"])
def test_a_group_meets_though_its_host_is_unreachable_for_a_moment(names, stage):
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
async def test_a_member_that_cannot_reach_the_leader_for_a_while_meets_it_later():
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
async def test_nobody_waits_for_a_peer_that_has_ended_the_round(met_at, next_stage, is_last):
    network = Network("AB")
    await asyncio.gather(*(network.attend(name, met_at) for name in "AB"))
    network.peers["B"].has_ended(is_last=is_last)
    result = await asyncio.wait_for(network.attend("A", next_stage), 20 * PROBE_S)
    assert (result.present, [*result.absent]) == (("A",), ["B"])


@asynchronous
async def test_a_leader_that_restarts_in_a_final_meeting_is_joined_again():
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
async def test_nobody_averages_with_a_peer_of_another_model(odd):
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
        await network.peers[odd].answer_meet(request, "B")
