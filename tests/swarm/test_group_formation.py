"""Groupmates that are late, dead, suspended or unfit, before the all-reduce begins."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.config.schema import Config
from tests.swarm.swarms import (
    at_one_round,
    blocking,
    distance_from_mean,
    fill,
    gossip,
    network_pid,
    network_processes,
    next_round,
    stopped,
    wait_until,
    without,
)

pytestmark = pytest.mark.slow

MATCHMAKING_S = 2.5
SIZE = 10_000
TOLERANCE = 1e-5


def start_four_peers() -> RemotePeerGroup:
    config = blocking(4, "gossip.group_size=4", "gossip.min_group_size=3", f"gossip.matchmaking_s={MATCHMAKING_S}")
    return start_swarm(config, SIZE)


@pytest.fixture(scope="module")
def started() -> Iterator[RemotePeerGroup]:
    with start_four_peers() as peers:
        yield peers


@pytest.fixture
def new_swarm() -> Iterator[RemotePeerGroup]:
    """The late answers of a peer that was suspended count as latency, which delays the next suspicion."""
    with start_four_peers() as peers:
        assert_average(peers, [0, 1, 2, 3])
        yield peers


@pytest.fixture
def swarm(started: RemotePeerGroup) -> RemotePeerGroup:
    """Four peers at the same round, whatever the previous test has left."""
    return at_one_round(started)


class OddPeer(GossipPeer):
    """The last of four has a larger model than the others."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        super().__init__(config, peer_index, size + 1 if peer_index == 3 else size, initial_peers)


def normalized(cause: str) -> str:
    """Checks the waiting times in a cause, and replaces them by the nominal time."""
    for waited in re.findall(r"did not come within ([\d.]+) s", cause):
        assert float(waited) >= MATCHMAKING_S
    return re.sub(r"within [\d.]+ s", f"within {MATCHMAKING_S} s", cause)


def assert_average(peers: RemotePeerGroup, seeds: Sequence[int], cause: str = "") -> float:
    """Asserts that all peers average with this cause. Returns the longest matchmaking in seconds."""
    peers.call_with_per_peer_argument(fill, seeds)
    rounds = peers.call_all(gossip)
    for ended in rounds:
        assert (ended.report.outcome, normalized(ended.report.cause)) == ("averaged", cause)
    assert max(peers.call_all(distance_from_mean, list(seeds))) < TOLERANCE
    return max(ended.report.matchmaking_s for ended in rounds)


def test_group_averages_without_missing_peer_after_one_timeout(swarm: RemotePeerGroup) -> None:
    absent = 1
    waited_s = assert_average(
        without(swarm, absent), [4, 5, 6], cause=f"peer-{absent:02d} did not come within {MATCHMAKING_S} s"
    )
    assert waited_s >= MATCHMAKING_S
    # The late peer finds its round over.
    late = swarm[absent].call(gossip)
    assert (late.report.outcome, late.report.cause[:13]) == ("alone", "came too late")
    assert assert_average(swarm, [0, 1, 2, 3]) < MATCHMAKING_S
    assert len(set(swarm.call_all(next_round))) == 1


def test_group_below_min_group_size_does_not_average(swarm: RemotePeerGroup) -> None:
    rounds = without(swarm, 1, 3).call_all(gossip)
    # the second to arrive waits a little less
    assert max(ended.report.matchmaking_s for ended in rounds) >= MATCHMAKING_S
    for ended in rounds:
        assert ended.report.outcome == "alone"
        assert normalized(ended.report.cause) == (
            f"no group of 3: peer-01 did not come within {MATCHMAKING_S} s; "
            f"peer-03 did not come within {MATCHMAKING_S} s"
        )
        assert ended.unchanged
        assert ended.report.bytes_sent < 4 * SIZE, "only the parts that travel with a standing group's headers"
    assert_average(at_one_round(swarm), [0, 1, 2, 3])


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_peer_with_non_finite_parameters_sends_nothing_to_group(swarm: RemotePeerGroup, value: float) -> None:
    broken = 1
    parameters = torch.zeros(SIZE)
    parameters[SIZE // 2] = value
    swarm[broken].call(GossipPeer.set_values, parameters)
    swarm[broken].send(gossip)
    assert_average(without(swarm, broken), [4, 5, 6], cause=f"peer-{broken:02d} its parameters are not finite")
    ended = swarm[broken].receive()
    assert (ended.report.outcome, ended.report.bytes_sent) == ("failed", 0)
    assert ended.report.cause == "nothing was sent: its parameters are not finite"
    assert swarm[broken].call(GossipPeer.get_values).isfinite().all(), "it was restored"
    assert_average(swarm, [0, 1, 2, 3])


@pytest.mark.parametrize("is_whole", [False, True])
def test_group_averages_without_suspended_peer(new_swarm: RemotePeerGroup, is_whole: bool) -> None:
    """Either only its network process is suspended, or its DHT process and libp2p daemon too."""
    swarm, victim = new_swarm, 1
    pids = [swarm[victim].call(network_pid)]
    if is_whole:
        pids = [process.pid for process in network_processes(swarm[victim])]
    with stopped(pids):
        for _ in range(2):  # in the second round, the others already suspect it
            assert_average(without(swarm, victim), [4, 5, 6], cause=f"peer-{victim:02d} does not answer")
    # Nobody expects it until it has answered a ping.
    wait_until(lambda: all(len(each.report.group) == 4 for each in at_one_round(swarm).call_all(gossip)))
    assert_average(at_one_round(swarm), [0, 1, 2, 3])


def test_peer_with_different_model_is_excluded() -> None:
    config = blocking(4, "gossip.group_size=4")
    with start_swarm(config, SIZE, build=OddPeer) as peers:
        for _ in range(2):
            rounds = peers.call_all(gossip)
            for index, ended in enumerate(rounds):
                if index == 3:
                    assert ended.report.outcome == "alone"
                    assert "peer-00 averages tensors of another size: not the same model" in ended.report.cause
                else:
                    cause = "peer-03 averages tensors of another size: not the same model"
                    assert (ended.report.outcome, normalized(ended.report.cause)) == ("averaged", cause)
