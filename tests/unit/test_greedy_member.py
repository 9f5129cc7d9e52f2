"""A member that asks for more than anybody needs gets less, and the others do not notice."""

import asyncio

import pytest
from hivemind.dht.protocol import DHTProtocol
from hivemind.p2p import PeerID
from hivemind.proto import dht_pb2
from hivemind.proto.averaging_pb2 import JoinRequest

from ray_gossip.causes import Cause, Code
from ray_gossip.errors import ConfigError
from ray_gossip.gossip.members import View
from ray_gossip.gossip.messages import MeetRequest, to_wire
from ray_gossip.gossip.round_types import Stage
from ray_gossip.gossip.tokens import RateLimiter, Refused, Secret, Tokens
from ray_gossip.hive import patches
from ray_gossip.hive.auth import ClosedClient
from tests.unit.dictionary_dht import member
from tests.unit.simulated_swarm import asynchronous
from tests.unit.test_joining import ScriptedNetwork, entry
from tests.unit.test_rendezvous import Network

pytestmark = pytest.mark.timeout(30)


def come(leader, caller, round, group):
    """Opens a meeting that stays open, because an expected member never comes."""
    said = MeetRequest((False, round, 0), tuple(group), Cause(Code.NOT_FINITE), -1, 0.0, 600.0)
    return asyncio.create_task(leader.answer_meet(JoinRequest(gather=to_wire(said)), caller))


async def refusals(tasks):
    """Returns the errors of the tasks that have been refused."""
    await asyncio.sleep(0.05)
    return [str(task.exception()) for task in tasks if task.done()]


@asynchronous
async def test_a_peer_that_opens_endless_meetings_does_not_block_others():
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
async def test_a_group_larger_than_the_swarm_is_refused():
    leader = Network("AB").peers["A"]
    group = ["A", "Z", *(f"nobody {number}" for number in range(9000))]
    assert await refusals([come(leader, "Z", 5, group)]) == ["a group of 9002 is larger than this swarm"]


@pytest.mark.parametrize(("num_keys", "times"), [(65, 1), (2, 2), (1, 20_000)])
def test_a_find_request_with_many_or_repeated_keys_is_refused(num_keys, times):
    request = dht_pb2.FindRequest(keys=[b"%d" % number for number in range(num_keys)] * times)
    with pytest.raises(ValueError, match="once"):
        asyncio.run(DHTProtocol.rpc_find(None, request, None))


def test_a_store_request_with_too_many_records_is_refused():
    with pytest.raises(ValueError, match="1,000"):
        asyncio.run(DHTProtocol.rpc_store(None, dht_pb2.StoreRequest(keys=[b"1"] * 1001), None))


@asynchronous
async def test_an_incomplete_message_times_out(monkeypatch):
    monkeypatch.setattr(patches, "_MESSAGE_S", 0.1)
    reader = asyncio.StreamReader()
    reader.feed_data((1000).to_bytes(8, "big") + b"not all of it")
    with pytest.raises(asyncio.TimeoutError):
        await patches._receive(reader)


def test_long_requests_and_answers_count_as_several():
    rates = RateLimiter(burst=10, per_s=1.0, clock=lambda: 0.0)
    for _ in range(5):
        rates.admit(b"one", 32 * 1024)
    with pytest.raises(Refused, match="more than"):
        rates.admit(b"one")
    rates.admit(b"other")
    rates.count(b"other", 2**22)
    with pytest.raises(Refused):
        rates.admit(b"other")
    rates.admit(b"a third one")


class Stream:
    def __init__(self):
        self.peer_id, self.reader, self.is_closed = PeerID(b"greedy"), asyncio.StreamReader(), False

    def close(self):
        self.is_closed = True


@asynchronous
async def test_open_streams_are_limited_per_peer():
    class Daemon:
        async def stream_handler(self, proto, handler, balanced):
            self.handler = handler

    daemon, secret, end = Daemon(), Secret.new(), asyncio.Event()
    opened = []

    async def handler(stream, *_):
        opened.append(stream)
        await end.wait()

    await ClosedClient(daemon, Tokens(secret, own=b"callee")).stream_handler("endpoint", handler)

    def open_one(name):
        stream = Stream()
        stream.peer_id = PeerID(name)
        stream.reader.feed_data(Tokens(secret, own=name).ask(b"callee", "endpoint"))
        return stream, asyncio.create_task(daemon.handler(stream, stream.reader, stream))

    streams = [open_one(b"greedy") for _ in range(40)]
    other, _ = open_one(b"other")
    await asyncio.sleep(0.05)
    assert (len(opened), other in opened) == (33, True)
    assert sum(stream.is_closed for stream, _ in streams) == 8
    end.set()
    await asyncio.gather(*(task for _, task in streams))
    last, ended = open_one(b"greedy")
    await ended
    assert last in opened


def data_view(*digests):
    return View(tuple(member(f"P{number}", number + 1, data=digest) for number, digest in enumerate(digests)))


def checked(digests, *, unanimous):
    network = ScriptedNetwork()
    entry(network, data="mine")._check_data(data_view(*digests), unanimous=unanimous)
    return [notice.text for notice in network.notices]


def test_a_joining_peer_follows_the_majority_on_the_data_digest():
    assert checked(["mine", "mine", ""], unanimous=True) == checked(["mine", "mine"], unanimous=False) == []
    (notice,) = checked(["mine", "lie", "mine"], unanimous=False)
    assert notice.startswith("peer-02 has other samples")
    for digests in (["mine", "lie"], ["lie"], ["lie", "lie", "mine"]):
        with pytest.raises(ConfigError, match="other samples"):
            checked(digests, unanimous=False)
    with pytest.raises(ConfigError, match="other samples"):
        checked(["mine", "lie", "mine"], unanimous=True)
