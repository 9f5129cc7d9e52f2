"""The final average of real peers: all that survive end with the same bits, whatever fails on the way."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.network import rounds
from ray_gossip.swarm.network.allreduce import AllReduce
from ray_gossip.swarm.network.channel import Channel, MessageKind
from ray_gossip.swarm.network.connections import CONNECT_S, ConnectionPool
from ray_gossip.swarm.protocol import final_average
from tests.swarm.changed import PatchedPeer, die
from tests.swarm.swarms import blocking, distance_from_mean, fill, finish, kill, num_members, wait_until, without

SIZE = 5003
TOLERANCE = 1e-6


def start_patched_swarm(num_peers: int, patch: Callable[[Path, int], None], folder: Path) -> RemotePeerGroup:
    """Starts peers whose values have their index as the seed."""
    peers = start_swarm(blocking(num_peers), SIZE, build=partial(PatchedPeer, patch, folder))
    peers.call_with_per_peer_argument(fill, range(num_peers))
    return peers


def assert_final_average(peers: RemotePeerGroup, seeds: Sequence[int]) -> list[FinalResult]:
    """Asserts that all these peers end with the mean of the seeds' values, bit for bit the same."""
    results: list[FinalResult] = peers.call_all(finish)
    assert [(final.outcome, final.agreed) for final in results] == [("averaged", True)] * len(peers), results
    assert len({values.numpy().tobytes() for values in peers.call_all(GossipPeer.get_values)}) == 1
    assert peers[0].call(distance_from_mean, list(seeds)) < TOLERANCE
    return results


def kill_own_peer() -> None:
    os.kill(os.getppid(), signal.SIGKILL)
    die()


# A mean that reaches only one groupmate.


def withhold_first_mean(folder: Path, peer_index: int, *, dies: bool) -> None:
    """In the first all-reduce, peer 0 sends its mean to one groupmate only. Each peer that completes leaves a file."""

    class FirstAllReduce(AllReduce):
        def _send(self, mate: Any, kind: MessageKind, payload: Any) -> None:
            if peer_index == 0 and kind == MessageKind.MEAN and mate is not self._mates[0]:
                wait_until(lambda: any(folder.glob("completed-*")))
                if dies:
                    kill_own_peer()
                mate.connection.channel.abort()
            super()._send(mate, kind, payload)

        def run(self, *arguments: Any, **options: Any) -> None:
            rounds.AllReduce = AllReduce
            super().run(*arguments, **options)
            if self.is_complete:
                (folder / f"completed-{peer_index}").touch()

    rounds.AllReduce = FirstAllReduce


def test_mean_that_reaches_only_one_groupmate_does_not_split_swarm(tmp_path: Path) -> None:
    with start_patched_swarm(4, partial(withhold_first_mean, dies=False), tmp_path) as peers:
        assert [final.cause for final in assert_final_average(peers, range(4))] == [""] * 4
    assert len([*tmp_path.glob("completed-*")]) == 1


@pytest.mark.slow
def test_peer_that_dies_after_sending_mean_to_one_groupmate_does_not_split_swarm(tmp_path: Path) -> None:
    with start_patched_swarm(4, partial(withhold_first_mean, dies=True), tmp_path) as peers:
        peers[0].send(finish)
        results = assert_final_average(without(peers, 0), range(4))  # the groupmate passes the mean of all four on
        assert [final.cause for final in results] == ["peer-00 could not be reached"] * 3
    assert len([*tmp_path.glob("completed-*")]) == 1


# A tree of several levels: five peers in pairs need three.


def average_in_pairs(folder: Path, peer_index: int, *, dies_in: int = 0) -> None:
    """Makes the tree binary. Peer 0 dies in its all-reduce number `dies_in`, counted from 1."""
    final_average.ARITY = 2
    numbers = itertools.count(1)

    def create_allreduce(poller: Any, slices: Any, *arguments: Any, **options: Any) -> AllReduce:
        (folder / f"group-of-{len(slices.chunks)}").touch()
        if peer_index == 0 and next(numbers) == dies_in:
            kill_own_peer()
        return AllReduce(poller, slices, *arguments, **options)

    rounds.AllReduce = create_allreduce


@pytest.mark.slow
@pytest.mark.parametrize(("dies_in", "seeds"), [(1, [1, 2, 3, 4]), (2, [0, 1, 2, 3, 4])], ids=["first", "second"])
def test_survivors_agree_when_head_of_tree_dies_in_all_reduce(tmp_path: Path, dies_in: int, seeds: list[int]) -> None:
    """After its first all-reduce, its model is part of the mean that its partner holds."""
    with start_patched_swarm(5, partial(average_in_pairs, dies_in=dies_in), tmp_path) as peers:
        peers[0].send(finish)
        for final in assert_final_average(without(peers, 0), seeds):
            assert (final.cause, final.vanished_peers) == ("peer-00 could not be reached", ("peer-00",))


# An overloaded machine.


def connect_slowly(folder: Path, peer_index: int) -> None:
    open_channel = ConnectionPool._open_channel

    async def open_channel_late(pool: ConnectionPool, peer_id: str) -> Channel:
        await asyncio.sleep(CONNECT_S + 1.0)
        return await open_channel(pool, peer_id)

    ConnectionPool._open_channel = open_channel_late


@pytest.mark.slow
def test_final_average_waits_longer_for_connections_than_a_round(tmp_path: Path) -> None:
    with start_patched_swarm(3, connect_slowly, tmp_path) as peers:
        assert [final.cause for final in assert_final_average(peers, range(3))] == [""] * 3


# Members that do not come.


@pytest.mark.slow
def test_final_average_succeeds_before_dead_member_is_declared_dead() -> None:
    with start_swarm(blocking(3), SIZE) as peers:
        peers.call_with_per_peer_argument(fill, range(3))
        kill(peers[2])
        living = without(peers, 2)
        assert living.call_all(num_members) == [3, 3]
        assert_final_average(living, range(2))


@pytest.mark.slow
def test_peer_alone_in_final_average_reports_consensus_only_if_others_have_left() -> None:
    with start_swarm(blocking(2, "swarm.final_s=1"), SIZE) as peers:
        first = peers[0].call(finish)
        assert (first.outcome, first.agreed, first.cause) == ("alone", False, "peer-01 did not come within 1 s")
        wait_until(lambda: peers[1].call(num_members) == 1)
        last = peers[1].call(finish)
        assert (last.outcome, last.agreed, last.cause) == ("alone", True, "peer-00 has left")
