"""A peer is lost, suspended or broken in the middle of an all-reduce."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterable, Iterator

import pytest

from benchmarks.support.real_peers import RemotePeerGroup, start_swarm
from ray_gossip.swarm.protocol.membership import DEAD_S
from tests.swarm.faults import Fault, FaultyPeer, Moment, Part
from tests.swarm.swarms import (
    Ended,
    at_one_round,
    blocking,
    distance_from_mean,
    fill,
    finish,
    gossip,
    wait_until,
    without,
)

pytestmark = pytest.mark.slow

VICTIM = 2
SOON_S = 10.0  # far below gossip.allreduce_s = 60, even on busy cores
SIZE = 2**21  # elements: 8 MB, so that each reducer has several parts
TOLERANCE = 1e-5
SLACK_S = 2.0


def assert_average(peers: RemotePeerGroup, seeds: list[int], causes: Iterable[str] = ("",)) -> None:
    """Asserts that the next round averages, with one of `causes`. They are evaluated after the round."""
    peers.call_with_per_peer_argument(fill, seeds)
    rounds = peers.call_all(gossip)
    allowed = list(causes)
    for ended in rounds:
        assert ended.report.outcome == "averaged", ended.report
        assert ended.report.cause in allowed
    assert max(peers.call_all(distance_from_mean, seeds)) < TOLERANCE


def still_named(dead: dict[str, float]) -> Iterator[str]:
    """Yields the causes that a round may report: all dead peers, minus the oldest ones if they may be known as dead."""
    yield "; ".join(sorted(dead))
    for gone, died in enumerate(dead.values(), start=1):
        if time.monotonic() - died > DEAD_S - SLACK_S:  # silence is counted in ticks
            yield "; ".join(sorted(list(dead)[gone:]))


@pytest.mark.parametrize(
    ("fault", "moment"), [(Fault.KILL_PEER, Moment.SENDING), (Fault.KILL_AVERAGER, Moment.ANSWERING)]
)
def test_peer_killed_in_all_reduce_aborts_round_promptly_and_next_round_succeeds(fault: Fault, moment: Moment) -> None:
    """A round counts as averaged only if every part was received, and otherwise leaves the parameters as they were.

    Five peers in one group; one dies at the first part, one of the others at a middle one, another at the last.
    """
    with start_swarm(blocking(5, "gossip.group_size=5"), SIZE, build=FaultyPeer) as living:
        dead: dict[str, float] = {}  # cause -> earliest time of death
        for victim, part in zip((4, 2, 1), Part, strict=True):
            seeds = list(range(len(living)))
            living.call_with_per_peer_argument(fill, seeds)
            living[victim].call(FaultyPeer.fail_at, fault, moment, part)
            dead[f"peer-{victim:02d} could not be reached"] = time.monotonic()
            living[victim].send(gossip)
            survivors = without(living, victim)
            rounds: list[Ended] = survivors.call_all(gossip)
            for ended, distance in zip(rounds, survivors.call_all(distance_from_mean, seeds), strict=True):
                assert ended.seconds < SOON_S
                if ended.report.outcome == "averaged":  # it had received everything before the failure
                    assert moment == Moment.ANSWERING
                    assert part == Part.LAST
                    assert distance < TOLERANCE  # its mean includes every member
                    continue
                assert ended.report.outcome in ("partial", "failed")
                assert f"of the mean arrived: peer-{victim:02d} was lost in the all-reduce" in ended.report.cause
                assert ended.report.cause.count("was lost in the all-reduce") == 1  # nobody else is blamed
                assert ended.unchanged
                assert ended.report.moved == 0.0
                assert ended.report.sketch_after == ended.report.sketch_before
            assert any(ended.report.outcome != "averaged" for ended in rounds)
            living = survivors
            assert_average(living, seeds[:-1], still_named(dead))


@pytest.fixture(scope="module")
def swarm() -> Iterator[RemotePeerGroup]:
    """Four peers in one group that survive their faults. A suspended one costs at most three seconds."""
    config = blocking(4, "gossip.group_size=4", "gossip.allreduce_s=3", "gossip.matchmaking_s=3")
    with start_swarm(config, SIZE, build=FaultyPeer) as peers:
        yield peers


@pytest.mark.parametrize("part", Part, ids=lambda part: part.name)
def test_decoder_error_fails_round_and_next_round_succeeds(swarm: RemotePeerGroup, part: Part) -> None:
    swarm.call_with_per_peer_argument(fill, [0, 1, 2, 3])
    swarm[VICTIM].call(FaultyPeer.fail_at, Fault.DECODER_RAISES, Moment.SENDING, part)
    rounds: list[Ended] = swarm.call_all(gossip)
    for index, ended in enumerate(rounds):
        assert ended.report.outcome in ("partial", "failed")
        assert ended.unchanged
        assert ended.seconds < SOON_S
        if index == VICTIM:
            assert "peer-02 could not decode what it received (TypeError: " in ended.report.cause
        else:
            assert ended.report.cause.endswith("of the mean arrived: peer-02 gave up the round")
    swarm[VICTIM].call(FaultyPeer.recover)
    assert_average(swarm, [4, 5, 6, 7])


@pytest.mark.parametrize("fault", [Fault.SENDS_ONE_NUMBER, Fault.COUNTS_DOUBLE], ids=lambda fault: fault.name)
def test_invalid_tensor_part_fails_round_and_sender_is_reported(swarm: RemotePeerGroup, fault: Fault) -> None:
    swarm.call_with_per_peer_argument(fill, [0, 1, 2, 3])
    swarm[VICTIM].call(FaultyPeer.fail_at, fault, Moment.SENDING, Part.MIDDLE)
    swarm[VICTIM].send(gossip)
    rounds: list[Ended] = without(swarm, VICTIM).call_all(gossip)
    assert any("peer-02 sent invalid data" in ended.report.cause for ended in rounds)
    for ended in rounds:
        assert ended.report.outcome in ("partial", "failed")
        assert re.findall(r"peer-\d\d", ended.report.cause) == ["peer-02"], ended.report.cause
        assert ended.unchanged
        assert ended.seconds < SOON_S
    swarm[VICTIM].receive()
    swarm[VICTIM].call(FaultyPeer.recover)
    assert_average(swarm, [4, 5, 6, 7])


def test_peer_suspended_in_all_reduce_fails_round_at_timeout(swarm: RemotePeerGroup) -> None:
    swarm.call_with_per_peer_argument(fill, [0, 1, 2, 3])
    pid = swarm[VICTIM].call(FaultyPeer.averager_pid)
    swarm[VICTIM].call(FaultyPeer.fail_at, Fault.STOP_AVERAGER, Moment.SENDING, Part.MIDDLE)
    swarm[VICTIM].send(gossip)
    survivors = without(swarm, VICTIM)
    try:
        for ended in survivors.call_all(gossip):
            assert ended.report.outcome == "failed"
            assert re.fullmatch(
                r"the all-reduce took longer than \d+\.\d s: peer-02 did not answer in time", ended.report.cause
            )
            assert ended.unchanged
        assert_average(survivors, [4, 5, 6], ["peer-02 does not answer"])
    finally:  # the next test has the same swarm
        os.kill(pid, signal.SIGCONT)
        late: Ended = swarm[VICTIM].receive()
    assert late.unchanged
    assert late.report.outcome in ("partial", "failed")
    # On busy cores the stop can get the victim declared dead, or its network process restarted as hung.
    wait_until(lambda: all(len(ended.report.group) == 4 for ended in at_one_round(swarm).call_all(gossip)))
    assert_average(at_one_round(swarm), [4, 5, 6, 7])


def test_failing_final_average_changes_nothing_and_reports_bytes_of_all_attempts() -> None:
    with start_swarm(blocking(2), SIZE, build=FaultyPeer) as peers:
        peers.call_with_per_peer_argument(fill, [0, 1])
        peers[0].call(FaultyPeer.fail_at, Fault.DECODER_RAISES)
        finals = peers.call_all(finish)
        # The first to give up leaves. If the other hears of that during its last attempt, it ends alone.
        assert sorted(final.outcome for final in finals) in (["failed", "failed"], ["alone", "failed"])
        for index, final in enumerate(finals):
            num_attempts, bytes_sent = peers[index].call(FaultyPeer.totals)
            assert num_attempts >= (3 if final.outcome == "failed" else 2)
            assert final.bytes_sent == bytes_sent > 0
            assert not final.agreed
            assert peers[index].call(distance_from_mean, [index]) == 0.0
