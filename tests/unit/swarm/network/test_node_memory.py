"""All-reduces through shared memory, between threads of this process, and the exchange of descriptors."""

import contextlib
import itertools
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.codec.quantization import BlockLayout, quantize
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.link.round_link import RoundLink
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.network import allreduce
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce
from ray_gossip.swarm.network.channel import MessageKind
from ray_gossip.swarm.network.node_memory import GroupmateMemory, Handover, OwnMemory
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import Header, header_to_wire
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from tests.unit.swarm.network.test_allreduce import GROUP_ID, connect

NAMES = ("a", "b", "c")
ALL_PAIRS = [*itertools.combinations(NAMES, 2)]
SMALL, LARGE = 20_000, 900_000  # parameters; in float32, a large slice has two chunks
NUM_STATISTICS = 77
WITHIN_S = 30.0


class Member:
    def __init__(self, name, channels, size, format):
        self.channels = channels
        self.timeout = AdaptiveTimeout(WITHIN_S)
        self.layout = BlockLayout(size + NUM_STATISTICS, size)
        self.memory = SharedBuffers(self.layout.size)
        self.poller = Poller(name, OwnMemory(self.memory))
        self.poller.is_expecting = True
        self.plan = RoundPlan(self.layout.whole_format(*format))
        self.slicer = MessageSlicer(GossipConfig(), self.layout, name, self.memory.answer)
        for other, channel in channels.items():
            self.poller.add(other, channel)

    def prepare(self, round):
        generator = torch.Generator().manual_seed(10 * round + NAMES.index(self.poller.own))
        message = self.layout.message(self.memory.message, self.plan.format)
        message.others.normal_(generator=generator)
        values = torch.randn(*message.blocks.shape[:2], 64, generator=generator)
        quantize(values, self.plan.format.bits, out=message.blocks)

        decision = RoundDecision(Group(GROUP_ID, NAMES, dict.fromkeys(NAMES, self.plan)), self.plan)
        self.slices = self.slicer.split(self.memory.message, decision, round=round)
        self.allreduce = AllReduce(self.poller, self.slices, Header(GROUP_ID, 1.0), dict(self.poller.connections))

    def run(self):
        """Returns the answer, or None. The trainer then overwrites all memory at once."""
        self.allreduce.run(self.timeout)
        answer = None
        if self.allreduce.is_complete:
            self.slicer.finish(self.plan.format, num_axes=1)
            message = self.layout.message(self.memory.answer, self.plan.format)
            answer = message.others.numpy().tobytes() + message.blocks.numpy().tobytes()
        self.overwrite()
        return answer

    def overwrite(self):
        for memory in (self.memory.message, self.memory.answer):
            memory[: self.layout.message_bytes(self.plan.format)] = 60

    def call_before(self, name, number, action):
        """Calls `action` before that call of a method of the all-reduce. Returns a list that then has an item."""
        counter, calls = itertools.count(), []
        owner = self.allreduce if name == "_send" else self.slices
        method = getattr(owner, name)

        def call(*arguments):
            if next(counter) == number:
                calls.append(name)
                action()
            return method(*arguments)

        setattr(owner, name, call)
        return calls


@contextlib.contextmanager
def group(size, format, pairs):
    channels = connect(NAMES)
    members = {name: Member(name, channels[name], size, format) for name in NAMES}
    for one, other in pairs:
        channels[one][other].memory = GroupmateMemory(members[other].memory.file)
        channels[other][one].memory = GroupmateMemory(members[one].memory.file)
    with ThreadPoolExecutor(len(NAMES)) as threads:
        yield [*members.values()], threads
    for member in members.values():
        for channel in member.channels.values():
            channel.close()


def average(size, format, pairs, *, num_rounds=1):
    """Returns the answers of each round, and the bytes that the channels have carried."""
    answers = []
    with group(size, format, pairs) as (members, threads):
        for round in range(num_rounds):
            for member in members:
                member.prepare(round)
            answers.append([*threads.map(Member.run, members)])
        return answers, sum(channel.bytes_sent for member in members for channel in member.channels.values())


@pytest.mark.thorough
@pytest.mark.parametrize("size", [SMALL, 2 * LARGE])
@pytest.mark.parametrize("format", [(4, "lasting"), (32, "weights"), (8, "gradients")], ids=str)
def test_shared_memory_tcp_and_a_mixed_group_give_the_same_bits(size, format):
    over_tcp, tcp_bytes = average(size, format, [], num_rounds=2)
    mixed, mixed_bytes = average(size, format, ALL_PAIRS[:1], num_rounds=2)
    shared, shared_bytes = average(size, format, ALL_PAIRS, num_rounds=2)

    assert all(map(all, over_tcp))
    assert over_tcp == mixed == shared
    assert shared_bytes < mixed_bytes < tcp_bytes
    assert shared_bytes < (0.01 if size > SMALL else 0.55) * tcp_bytes


class Killed(BaseException):
    pass


@pytest.mark.thorough
@pytest.mark.parametrize("fault", ["killed", "frozen"])
@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_member_that_is_killed_or_frozen_at_any_moment_corrupts_no_mean(fault, size, monkeypatch):
    monkeypatch.setattr(allreduce, "_VERDICT_S", 0.01)
    monkeypatch.setattr(allreduce, "_POLL_S", 0.01)
    monkeypatch.setattr(allreduce, "_MIN_DEADLINE_S", 0.05)
    monkeypatch.setattr(allreduce, "_SUSPENDED_S", WITHIN_S)  # so that only the versions protect a thawed member
    format = 32, "weights"
    [[right, *_]], _ = average(size, format, [])

    def run_with_fault(method, number):
        with group(size, format, ALL_PAIRS) as ((victim, *others), threads):
            for member in (victim, *others):
                member.prepare(0)
            running = [threads.submit(each.run) for each in others]

            def strike():
                for member in (victim, *others):
                    member.timeout.cap_s = 0.05
                if fault == "killed":  # its trainer lives on
                    RoundLink(victim.memory, os.eventfd(0), os.eventfd(0)).interrupt("it has died")
                    victim.overwrite()
                    raise Killed
                for each in running:
                    each.result(WITHIN_S)

            calls, answers = victim.call_before(method, number, strike), []
            with contextlib.suppress(Killed):
                answers.append(victim.run())
            return calls, [*answers, *(each.result(WITHIN_S) for each in running)]

    for method in ("_send", "average", "store_mean"):
        for number in itertools.count():
            calls, answers = run_with_fault(method, number)
            assert {*answers} <= {right, None}, (method, number)
            if not calls:
                break
        assert number > 0


@pytest.mark.parametrize(
    "location", [b"short", bytes(8), bytes(8) + (2**62).to_bytes(8, "little") * 2], ids=["short", "empty", "beyond"]
)
def test_member_that_sends_a_wrong_location_is_blamed(location):
    with group(SMALL, (32, "weights"), ALL_PAIRS) as ((own, liar, _), _):
        own.prepare(0)
        liar.channels["a"].send(MessageKind.HEADER, header_to_wire(Header(GROUP_ID, 1.0)))
        liar.channels["a"].send(MessageKind.SHARED_PART, location)
        assert own.run() is None
        assert own.allreduce.failures == {"b": Cause(Code.BAD_PART)}


# The exchange of descriptors.


def finish_both(acceptor, dialer):
    memories = [SharedBuffers(10), SharedBuffers(10)]
    with ThreadPoolExecutor(1) as thread, contextlib.closing(acceptor), contextlib.closing(dialer):
        dialed = thread.submit(dialer.finish, OwnMemory(memories[1]), within_s=WITHIN_S)
        return memories, acceptor.finish(OwnMemory(memories[0]), within_s=WITHIN_S), dialed.result()


def connect_stranger(acceptor, content):
    """Anybody can read the socket's name in /proc/net/unix."""
    stranger = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    stranger.connect(acceptor._socket.getsockname())
    if content:
        stranger.send(content)
    return stranger


def test_peers_can_read_each_others_memory_but_not_write_to_it():
    key = os.urandom(16)
    (first, second), of_second, of_first = finish_both(Handover(key, is_dialer=False), Handover(key, is_dialer=True))
    for value, (buffers, mapped) in enumerate([(first, of_first), (second, of_second)], start=1):
        buffers.message[:4] = value
        own = OwnMemory(buffers)
        located = mapped.find(memoryview(own.locate([buffers.message.numpy().data[:4]])))
        assert (bytes(located.pieces[0]), located.pieces[0].readonly) == (bytes([value] * 4), True)
        assert located.is_intact
        own.revoke_locations()
        assert not located.is_intact


@pytest.mark.parametrize("content", [b"", bytes(16)], ids=["silent", "wrong token"])
def test_stranger_gets_no_descriptor_and_does_not_disturb_the_peers(content):
    key = os.urandom(16)
    acceptor = Handover(key, is_dialer=False)
    with connect_stranger(acceptor, content) as stranger:
        _, *mapped = finish_both(acceptor, Handover(key, is_dialer=True))
        assert all(mapped)
        assert socket.recv_fds(stranger, 100, 1)[:2] == (b"", [])


def test_stranger_that_listens_in_place_of_a_peer_gets_no_descriptor():
    key, memory = os.urandom(16), SharedBuffers(10)
    with contextlib.closing(Handover(key, is_dialer=False)) as dead:
        name = dead._socket.getsockname()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as stranger:
        stranger.bind(name)
        stranger.listen()
        dialer = Handover(key, is_dialer=True)
        with stranger.accept()[0] as connection:
            socket.send_fds(connection, [connection.recv(100)], [memory.file])
            assert dialer.finish(OwnMemory(memory), within_s=WITHIN_S) is None
            assert socket.recv_fds(connection, 100, 1)[:2] == (b"", [])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_member_of_another_user_gets_no_descriptor():
    key = os.urandom(16)
    acceptor = Handover(key, is_dialer=False)
    os.seteuid(65534)
    try:
        dialer = Handover(key, is_dialer=True)
    finally:
        os.seteuid(0)
    assert finish_both(acceptor, dialer)[1:] == (None, None)


def test_peer_in_another_container_is_not_awaited():
    acceptor, dialer = Handover(os.urandom(16), is_dialer=False), Handover(os.urandom(16), is_dialer=True)
    assert finish_both(acceptor, dialer)[1:] == (None, None)
