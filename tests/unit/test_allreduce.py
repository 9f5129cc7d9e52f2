"""An all-reduce among members that are threads of this process, connected by sockets."""

import asyncio
import contextlib
import itertools
import socket
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.causes import Cause, Code
from ray_gossip.gossip.messages import AllReduceHeader, Verdict, to_wire
from ray_gossip.hive.allreduce import AllReduce, Segment
from ray_gossip.hive.channel import Channel, Kind
from ray_gossip.hive.compression import CODECS
from ray_gossip.hive.rounds import Deadline

CAP_S, SOON_S = 60.0, 5.0
THREADS = ThreadPoolExecutor(64)
SIZE = 300_000  # elements: several blocks for each of three members
FIRST, SECOND, THIRD = "first", "second", "third"


def connect(names):
    """Each member's channels to the others."""
    channels = {name: {} for name in names}
    for one, other in itertools.combinations(names, 2):
        for (here, there), end, is_dialer in zip(
            ((one, other), (other, one)), socket.socketpair(), (True, False), strict=True
        ):
            channels[here][there] = Channel(end, b"k" * 16, is_dialer=is_dialer)
    return channels


@contextlib.contextmanager
def group(states, *, codecs=("none",), cuts=(), weights=None, **options):
    """One all-reduce for each state, by member."""
    names = tuple(states)
    channels = connect(names)
    yield {
        name: AllReduce(
            group_id=b"group",
            members=names,
            own=name,
            channels=channels[name],
            segments=[
                Segment(values, CODECS[codec]) for values, codec in zip(np.split(state, cuts), codecs, strict=True)
            ],
            difference=np.full_like(state, np.nan),
            weight=1.0 if weights is None else weights[name],
            **options,
        )
        for name, state in states.items()
    }
    for channel in (channel for of_one in channels.values() for channel in of_one.values()):
        channel.close()


def run(allreduces, *, silent_s=CAP_S, longest_s=CAP_S):
    async def run_all():
        running = (each.run(THREADS, silent_s=silent_s, longest_s=longest_s) for each in allreduces)
        await asyncio.wait_for(asyncio.gather(*running), 2 * SOON_S)

    asyncio.run(run_all())


def random_states(num_members, size, seed=0):
    source = np.random.default_rng(seed)
    return {f"peer-{number}": source.standard_normal(size, dtype=np.float32) for number in range(num_members)}


@settings(deadline=None, max_examples=20)
@given(
    num_members=st.integers(2, 5),
    size=st.integers(1, 200_000),
    cut=st.floats(0, 1),
    codecs=st.tuples(st.sampled_from(["none", "fp16", "int8"]), st.just("none")),
    weights=st.lists(st.floats(0.01, 100), min_size=5, max_size=5),
)
def test_every_member_gets_the_weighted_mean(num_members, size, cut, codecs, weights):
    states = random_states(num_members, size)
    weights = dict(zip(states, weights, strict=False))
    expected = sum(weights[name] * states[name].astype(float) for name in states) / sum(weights.values())
    with group(states, cuts=(int(cut * size),), codecs=codecs, weights=weights) as members:
        run(members.values())
        for name, allreduce in members.items():
            assert allreduce.is_complete
            assert allreduce.received_share == 1.0
            assert allreduce.failures == {}
            found = states[name] + np.concatenate([block.difference for block in in_order(allreduce)])
            np.testing.assert_allclose(found, expected, atol={"none": 1e-5, "fp16": 1e-2, "int8": 0.5}[codecs[0]])


def in_order(allreduce):
    """The blocks of a state."""
    return [block for blocks in allreduce._blocks.values() for block in blocks]  # one codec after the other otherwise


def test_what_is_sent_is_what_an_all_reduce_must_send():
    with group(random_states(4, SIZE)) as members:
        run(members.values())
        for allreduce in members.values():
            assert allreduce.bytes_sent == pytest.approx(2 * 3 / 4 * 4 * SIZE, rel=0.01)


@pytest.mark.parametrize("rule", ["clip", "trimmed"])
def test_a_member_that_is_far_from_the_others_is_named_and_held_back(rule):
    states = random_states(5, SIZE)
    states["peer-3"] += 1e6
    with group(states, robust=rule) as members:
        run(members.values())
        for name, allreduce in members.items():
            assert allreduce.outliers == ["peer-3"]
            mean = states[name][:1000] + in_order(allreduce)[0].difference[:1000]
            assert np.abs(mean).max() < 10


# Faults. `second` is played by the test, which speaks for it on its channels.


@contextlib.contextmanager
def with_a_faulty_second(fault):
    """Returns first and third, when their all-reduces have ended."""
    states = random_states(3, SIZE)
    names = (FIRST, SECOND, THIRD)
    with group(dict(zip(names, states.values(), strict=True))) as members:
        for name in (FIRST, THIRD):
            THREADS.submit(fault, members[SECOND]._channels[name])
        found = [members[FIRST], members[THIRD]]
        run(found, silent_s=1.0)
        assert not any(allreduce.is_complete for allreduce in found)
        yield found


def begin(channel, weight=1.0):
    channel.send(Kind.BEGIN, to_wire(AllReduceHeader(b"group", SIZE, weight)))


def dies_at_once(channel):
    channel.close()


def dies_after_a_part(channel):
    begin(channel)
    channel.send(Kind.PART, np.zeros(2**16, np.float32))
    channel.close()


def sends_one_number(channel):
    begin(channel)
    channel.send(Kind.PART, np.zeros(1, np.float32))


def sends_half_a_number(channel):
    begin(channel)
    channel.send(Kind.PART, b"abc")


def weighs_more_than_a_number_can(channel):
    begin(channel, weight=float("inf"))


def weighs_nothing(channel):
    begin(channel, weight=0.0)


def is_in_another_group(channel):
    channel.send(Kind.BEGIN, to_wire(AllReduceHeader(b"another", SIZE, 1.0)))


def speaks_out_of_turn(channel):
    begin(channel)
    channel.send(Kind.MEAN, np.zeros(2**16, np.float32))


def stands_still(channel):
    begin(channel)


def gives_up(channel):
    begin(channel)
    channel.send(Kind.VOID, to_wire(Verdict(SECOND, Cause(Code.GAVE_UP))))


def talks_nonsense(channel):
    channel.send(Kind.BEGIN, b"\xff" * 100)


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        (dies_at_once, Code.LOST),
        (dies_after_a_part, Code.LOST),
        (sends_one_number, Code.BAD_PART),
        (sends_half_a_number, Code.BAD_PART),
        (weighs_more_than_a_number_can, Code.BAD_PART),
        (weighs_nothing, Code.BAD_PART),
        (is_in_another_group, Code.BAD_PART),
        (speaks_out_of_turn, Code.BAD_PART),
        (talks_nonsense, Code.BAD_PART),
        (stands_still, Code.NO_ANSWER),
        (gives_up, Code.GAVE_UP),
    ],
)
def test_all_others_name_the_member_that_broke_the_all_reduce(fault, why):
    with with_a_faulty_second(fault) as others:
        for allreduce in others:
            assert allreduce.failures == {SECOND: Cause(why)}


def test_a_liar_that_blames_another_is_not_believed():
    def lies(channel):
        begin(channel)
        channel.send(Kind.PART, np.zeros(1, np.float32))
        channel.send(Kind.VOID, to_wire(Verdict(FIRST, Cause(Code.LOST))))

    with with_a_faulty_second(lies) as others:
        for allreduce in others:
            assert allreduce.failures == {SECOND: Cause(Code.BAD_PART)}


def test_a_member_that_cannot_be_reached_is_named_by_all():
    with group(dict(zip((FIRST, SECOND, THIRD), random_states(3, SIZE).values(), strict=True))) as members:
        members[FIRST]._channels = {SECOND: members[FIRST]._channels[SECOND]}
        run([members[FIRST], members[SECOND]], silent_s=1.0)
        assert members[FIRST].failures == {THIRD: Cause(Code.LOST)}
        assert members[SECOND].failures == {THIRD: Cause(Code.LOST)}


# How long an all-reduce may take.


def learned(seconds, num_bytes=1000):
    deadline = Deadline(CAP_S)
    for _ in range(3):
        assert deadline.seconds_for(num_bytes) == CAP_S
        deadline.record(seconds, num_bytes)
    return deadline


def test_a_deadline_is_learned_from_rounds_before():
    assert [learned(seconds).seconds_for(1000) for seconds in (0.01, 3.0, 30.0)] == [5.0, 12.0, CAP_S]
    assert [learned(2.0).seconds_for(num_bytes) for num_bytes in (10, 4000)] == [8.0, 32.0]


def test_after_a_missed_deadline_the_cap_counts_until_it_is_learned_anew():
    deadline = learned(2.0)
    deadline.missed()
    for _ in range(3):
        assert deadline.seconds_for(1000) == CAP_S
        deadline.record(10.0, 1000)
    assert deadline.seconds_for(1000) == 40.0
