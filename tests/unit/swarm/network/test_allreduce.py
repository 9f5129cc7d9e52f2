"""The all-reduce, between threads of this process that are connected by sockets."""

import contextlib
import itertools
import socket
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.codec.quantization import BlockLayout, dequantize, quantize
from ray_gossip.swarm.codec.slices import MessageSlicer, Slices
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce
from ray_gossip.swarm.network.channel import Channel, MessageKind
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, AbortMessage, Header, header_to_wire, to_wire
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import RoundPlan

CAP_S, SOON_S = 60.0, 5.0
GROUP_ID = b"g" * GROUP_ID_BYTES
THREADS = ThreadPoolExecutor(64)
SIZE = 300_000  # elements: several blocks for each of three members
FIRST, SECOND, THIRD = "first", "second", "third"


def connect(names):
    """Returns each member's channels to the others."""
    channels = {name: {} for name in names}
    for one, other in itertools.combinations(names, 2):
        for (here, there), end, is_dialer in zip(
            ((one, other), (other, one)), socket.socketpair(), (True, False), strict=True
        ):
            end.setblocking(False)
            channels[here][there] = Channel(end, b"k" * 16, is_dialer=is_dialer)
    return channels


@contextlib.contextmanager
def group(states, *, weights=None, robust="none", unlinked=(), make_slices=None):
    """Yields an `AllReduce` for each state, by member. Each has the attribute `mean`."""
    names = tuple(states)
    channels = connect(names)
    allreduces = {}
    for name, state in states.items():
        poller = Poller(name)
        poller.is_expecting = True
        for other, channel in channels[name].items():
            if (name, other) not in unlinked:
                poller.add(other, channel)
        if make_slices is not None:
            slices, mean = make_slices(name)
        else:
            mean = torch.full(state.shape, torch.nan)
            slices = Slices.of_floats(torch.from_numpy(state), names, name, out=mean, robust=robust)
        own = Header(GROUP_ID, 1.0 if weights is None else weights[name])
        allreduces[name] = AllReduce(poller, slices, own, poller.connections)
        vars(allreduces[name]).update(mean=mean.numpy(), slices=slices, channels=channels[name], poller=poller)
    yield allreduces
    for channel in (channel for of_one in channels.values() for channel in of_one.values()):
        channel.close()


def run(allreduces, *, silent_s=CAP_S):
    for running in [THREADS.submit(each.run, AdaptiveTimeout(silent_s)) for each in allreduces]:
        running.result(2 * SOON_S)


def random_states(num_members, size, seed=0):
    source = np.random.default_rng(seed)
    return {f"peer-{number}": source.standard_normal(size, dtype=np.float32) for number in range(num_members)}


@settings(deadline=None, max_examples=20)
@given(
    num_members=st.integers(2, 5),
    size=st.integers(1, 200_000),
    weights=st.lists(st.floats(0.01, 100), min_size=5, max_size=5),
)
def test_every_member_gets_weighted_mean(num_members, size, weights):
    states = random_states(num_members, size)
    weights = dict(zip(states, weights, strict=False))
    expected = sum(weights[name] * states[name].astype(float) for name in states) / sum(weights.values())
    with group(states, weights=weights) as members:
        run(members.values())
        for allreduce in members.values():
            assert allreduce.is_complete
            assert allreduce.received_share == 1.0
            assert allreduce.failures == {}
            np.testing.assert_allclose(allreduce.mean, expected, atol=1e-6)


@pytest.mark.parametrize("weights", [(1.0, 16.0, 3.0), (0.0, 1.0, 0.0)], ids=["mean", "copy"])
def test_members_get_same_bits(weights):
    states = random_states(3, SIZE)
    with group(states, weights=dict(zip(states, weights, strict=True))) as members:
        run(members.values())
    means = [each.mean for each in members.values()]
    assert len({mean.tobytes() for mean in means}) == 1
    expected = np.average([*states.values()], axis=0, weights=weights)
    np.testing.assert_allclose(means[0], expected, atol=1e-6 if all(weights) else 0.0, rtol=0.0)


LARGE_SIZE = 9_000_000  # more chunks in a slice than a member sends ahead


@pytest.mark.thorough
def test_large_message_is_averaged_in_chunks():
    states = random_states(3, LARGE_SIZE)
    with group(states) as members:
        run(members.values())
    for allreduce in members.values():
        np.testing.assert_allclose(allreduce.mean, np.mean([*states.values()], axis=0), atol=1e-6)


@pytest.mark.thorough
def test_member_that_waits_for_means_is_not_blamed_for_a_silent_one(monkeypatch):
    monkeypatch.setattr(
        "ray_gossip.swarm.network.allreduce._VERDICT_S", 3.0
    )  # a verdict queues behind megabytes of parts
    with group(random_states(3, LARGE_SIZE)) as members:
        del members["peer-2"]
        run(members.values(), silent_s=1.0)
        assert [each.failures for each in members.values()] == [{"peer-2": Cause(Code.NO_ANSWER)}] * 2


@pytest.mark.parametrize("size", [100, SIZE])
@pytest.mark.parametrize("position", [0, -1])
def test_every_member_notices_a_mean_that_is_not_finite(position, size):
    states = random_states(3, size)
    states["peer-1"][position] = np.inf
    with group(states) as members:
        run(members.values())
        assert [(each.is_complete, each.slices.is_finite) for each in members.values()] == [(True, False)] * 3


@pytest.mark.thorough
def test_thawed_member_does_not_keep_a_mean_that_the_others_have_given_up(monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.network.allreduce._SUSPENDED_S", 0.2)
    with group(random_states(2, 100)) as members:
        frozen, other = members.values()
        poll, waiting = frozen.poller.poll, THREADS.submit(other.run, AdaptiveTimeout(0.3))

        def freeze_and_poll(timeout_s):
            waiting.result(2 * SOON_S)
            poll(timeout_s)

        monkeypatch.setattr(frozen.poller, "poll", freeze_and_poll)
        run([frozen])
        assert frozen.received_share == 1.0
        assert (frozen.is_complete, other.is_complete) == (False, False)


def test_bytes_sent_match_closed_form():
    with group(random_states(4, SIZE)) as members:
        run(members.values())
        for allreduce in members.values():
            assert allreduce.bytes_sent == pytest.approx(2 * 3 / 4 * 4 * SIZE, rel=0.01)


@pytest.mark.parametrize("rule", ["clip", "trimmed"])
def test_robust_averaging_reports_outlier_and_limits_its_effect(rule):
    states = random_states(5, SIZE)
    states["peer-3"] += 1e6
    with group(states, robust=rule) as members:
        run(members.values())
        for allreduce in members.values():
            assert allreduce.slices.outliers == ["peer-3"]
            assert np.abs(allreduce.mean).max() < 10


# The test plays the faulty member `SECOND` by writing to its channels.


def header(weight=1.0, group_id=GROUP_ID):
    return MessageKind.HEADER, header_to_wire(Header(group_id, weight))


def verdict(blamed, code):
    return MessageKind.VOID, to_wire(AbortMessage(blamed, Cause(code)))


BLOCK, ONE_NUMBER, CLOSE = bytes(4 * SIZE // 3), bytes(4), None
FAULTS = {
    "dies at once": ([CLOSE], Code.LOST),
    "dies after a part": ([header(), (MessageKind.PART, BLOCK), CLOSE], Code.LOST),
    "short part": ([header(), (MessageKind.PART, ONE_NUMBER)], Code.BAD_PART),
    "half a number": ([header(), (MessageKind.PART, b"abc")], Code.BAD_PART),
    "infinite weight": ([header(weight=float("inf"))], Code.BAD_PART),
    "negative weight": ([header(weight=-1.0)], Code.BAD_PART),
    "another group": ([header(group_id=b"another")], Code.BAD_PART),
    "two means": ([header(), (MessageKind.MEAN, BLOCK), (MessageKind.MEAN, BLOCK)], Code.BAD_PART),
    "part before header": ([(MessageKind.PART, ONE_NUMBER)], Code.BAD_PART),
    "malformed header": ([(MessageKind.HEADER, b"\xff" * 100)], Code.BAD_PART),
    "blames another": ([header(), (MessageKind.PART, ONE_NUMBER), verdict(FIRST, Code.LOST)], Code.BAD_PART),
    "stalls": ([header()], Code.NO_ANSWER),
    "gives up": ([header(), verdict(SECOND, Code.GAVE_UP)], Code.GAVE_UP),
}


def three_members(**options):
    return group(dict(zip((FIRST, SECOND, THIRD), random_states(3, SIZE).values(), strict=True)), **options)


def play(messages, channel):
    channel._socket.setblocking(True)
    for message in messages:
        if message is CLOSE:
            channel.close()
        else:
            channel.send(*message)


@pytest.mark.thorough
@pytest.mark.parametrize(("messages", "code"), FAULTS.values(), ids=FAULTS)
def test_healthy_members_all_blame_faulty_member(messages, code):
    with three_members() as members:
        for name in (FIRST, THIRD):
            THREADS.submit(play, messages, members[SECOND].channels[name])
        others = [members[FIRST], members[THIRD]]
        run(others, silent_s=1.0)
        for allreduce in others:
            assert not allreduce.is_complete
            assert allreduce.failures == {SECOND: Cause(code)}


def test_verdict_of_a_groupmate_does_not_restart_the_wait_for_a_silent_member():
    stalls = []

    def on_stall(stalled_s, awaited):
        stalls.append((stalled_s, awaited))
        if len(stalls) == 1:
            play([verdict(SECOND, Code.LOST)], members[THIRD].channels[FIRST])
        elif len(stalls) == 2:
            play([CLOSE], members[SECOND].channels[FIRST])

    with group(dict(zip((FIRST, SECOND, THIRD), random_states(3, 3).values(), strict=True))) as members:
        play([header(), (MessageKind.PART, ONE_NUMBER)], members[SECOND].channels[FIRST])
        play([header(), (MessageKind.PART, ONE_NUMBER), (MessageKind.MEAN, ONE_NUMBER)], members[THIRD].channels[FIRST])
        members[FIRST].run(AdaptiveTimeout(CAP_S), on_stall=on_stall)

    (before_s, awaited), (after_s, _) = stalls[:2]
    assert awaited == [SECOND]
    assert after_s >= before_s + 0.25


def test_member_unreachable_from_one_peer_is_blamed_by_all():
    with three_members(unlinked=[(FIRST, THIRD)]) as members:
        run([members[FIRST], members[SECOND]], silent_s=1.0)
        assert members[FIRST].failures == members[SECOND].failures == {THIRD: Cause(Code.LOST)}


# The work of the data thread.


@pytest.mark.parametrize(("num_floats", "pieces_by_chunk"), [(1001, [3, 1]), (400_000, [1] * 4)])
def test_statistics_and_second_moments_travel_in_the_first_chunk_if_short(num_floats, pieces_by_chunk):
    names, layout = (FIRST, SECOND, THIRD), BlockLayout(6_000_000 + num_floats, 6_000_000)
    plan = RoundPlan(layout.whole_format(4)._replace(second_moments=(0, num_floats)))
    decision = RoundDecision(Group(GROUP_ID, names, dict.fromkeys(names, plan)), plan)

    def slice_message(name):
        sent, answer = (torch.zeros(layout.message_bytes(plan.format), dtype=torch.uint8) for _ in range(2))
        message, value = layout.message(sent, plan.format), 1.0 + names.index(name)
        message.others.fill_(value)
        message.second_moments.fill_(10 * value)
        quantize(torch.full((*message.blocks.shape[:2], 64), -value), 4, out=message.blocks)
        return MessageSlicer(GossipConfig(), layout, name, answer).split(sent, decision, round=0), answer

    with group(dict.fromkeys(names), make_slices=slice_message) as allreduces:
        run(allreduces.values())
    for each in allreduces.values():
        assert each.is_complete
        assert [len(chunk) for chunk in each.slices.chunks[FIRST]] == pieces_by_chunk
        mean = layout.message(torch.from_numpy(each.mean), plan.format)
        assert (mean.others.unique().tolist(), mean.second_moments.unique().tolist()) == ([2.0], [20.0])
        assert dequantize(mean.blocks, 4).unique().tolist() == [pytest.approx(-2.0, rel=0.15)]


def test_mean_that_arrives_after_a_member_gave_up_is_not_stored():
    with three_members() as members:
        channel = members[SECOND].channels[FIRST]
        play([header(), (MessageKind.PART, ONE_NUMBER)], channel)
        running = THREADS.submit(run, [members[FIRST]])
        while MessageKind.VOID not in dict(channel.receive()):
            pass
        channel.send(MessageKind.MEAN, BLOCK)
        running.result()
    assert np.isnan(members[FIRST].mean).all()


# The deadline.


def learned(seconds, num_bytes=1000):
    deadline = AdaptiveTimeout(CAP_S)
    for _ in range(3):
        assert deadline.timeout_s(num_bytes) == CAP_S
        deadline.record(seconds, num_bytes)
    return deadline


def test_deadline_adapts_to_duration_of_earlier_rounds():
    assert [learned(seconds).timeout_s(1000) for seconds in (0.01, 3.0, 30.0)] == [5.0, 12.0, CAP_S]
    assert [learned(2.0).timeout_s(num_bytes) for num_bytes in (10, 4000)] == [8.0, 32.0]


def test_deadline_resets_to_maximum_after_timeout():
    deadline = learned(2.0)
    deadline.reset()
    for _ in range(3):
        assert deadline.timeout_s(1000) == CAP_S
        deadline.record(10.0, 1000)
    assert deadline.timeout_s(1000) == 40.0
