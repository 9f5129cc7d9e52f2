"""Real peers that join, leave and die while their swarm runs."""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from hivemind import DHT
from hivemind.dht import DHTNode

from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, peer_processes, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.events.records import PeerStarted, RoundReport
from ray_gossip.swarm.network.network_server import NetworkServer
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import (
    at_one_round,
    blocking,
    distance_from_mean,
    fill,
    gossip,
    kill,
    network_processes,
    next_round,
    notices,
    num_members,
    stopped,
    wait_until,
    without,
)

SIZE = 2000
DEADLINE_S = 60.0


def paced_rounds(peer: GossipPeer, until_round: int, step_s: float) -> list[RoundReport]:
    """Takes local steps of `step_s` until round `until_round` has ended."""
    reports: list[RoundReport] = []
    deadline = time.monotonic() + DEADLINE_S
    while not reports or reports[-1].round < until_round:
        assert time.monotonic() < deadline, f"round {until_round} was not reached: {reports[-3:]}"
        time.sleep(step_s)
        peer.step += 1
        reports += peer.engine.after_step(peer.step)
    return reports


def join_running_swarm(peer: GossipPeer) -> torch.Tensor:
    """Joins the running swarm, and returns the parameters with which this peer starts."""
    peer.engine.join_running_swarm()
    return peer.get_values()


def spread(peers: RemotePeerGroup) -> float:
    values = torch.stack(peers.call_all(GossipPeer.get_values)).double()
    return float(((values - values.mean(dim=0)) ** 2).sum(dim=1).mean())


def settings(*overrides: str) -> Config:
    return load(None, ["gossip.group_size=2", *overrides])


async def forget_all(dht: DHT, node: DHTNode) -> None:
    for node_id in list(node.protocol.routing_table.uid_to_peer_id):
        del node.protocol.routing_table[node_id]


async def num_known(dht: DHT, node: DHTNode) -> int:
    return len(node.protocol.routing_table.uid_to_peer_id)


async def _forget_all(server: NetworkServer) -> None:
    await server._dht.run_coroutine(forget_all, return_future=True)


async def _num_known(server: NetworkServer) -> int:
    found: int = await server._dht.run_coroutine(num_known, return_future=True)
    return found


def command(peer: GossipPeer, name: str) -> Any:
    """Calls a command that `ForgetfulPeer` has added to its network process."""
    return peer.network.call(globals()[name]).result(timeout=10.0)


class ForgetfulPeer(GossipPeer):
    """A peer with commands that clear and count the routing table of its DHT node."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        def change() -> None:
            for command in (_forget_all, _num_known):
                setattr(NetworkServer, command.__name__, command)

        patch_network_processes(change)
        super().__init__(config, peer_index, size, initial_peers)


def paced_for(peer: GossipPeer, seconds: float, step_s: float) -> list[RoundReport]:
    """Takes local steps of `step_s` for `seconds`."""
    reports: list[RoundReport] = []
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        time.sleep(step_s)
        peer.step += 1
        reports += peer.engine.after_step(peer.step)
    return reports


@pytest.mark.slow
def test_rounds_continue_while_dht_process_is_suspended() -> None:
    with start_swarm(settings("swarm.num_peers=3", "gossip.group_size=3", "gossip.steps=10"), SIZE) as peers:
        peers.call_all(paced_rounds, 2, 0.05)
        with stopped([network_processes(peers[2])[1].pid]):
            of_each = peers.call_all(paced_for, 6.0, 0.05)
        for reports in of_each:
            assert {(report.outcome, report.group) for report in reports} == {("averaged", (0, 1, 2))}, reports
            begun = [report.local_step for report in reports]
            intervals = [after - before for before, after in itertools.pairwise(begun)]
            assert statistics.median(intervals) >= 9, begun


@pytest.mark.slow
def test_suspended_peer_is_declared_dead_then_refutes_and_averages_again() -> None:
    with start_swarm(blocking(3, "gossip.group_size=3", "gossip.matchmaking_s=30"), SIZE) as peers:
        peers.call_all(gossip)
        others = without(peers, 1)
        with stopped([process.pid for process in peer_processes(peers[1].process.pid)]):
            wait_until(lambda: others.call_all(num_members) == [2, 2])
            assert {(ended.report.group, ended.report.cause) for ended in others.call_all(gossip)} == {((0, 2), "")}
        wait_until(lambda: peers.call_all(num_members) == [3, 3, 3])
        peers.call_with_per_peer_argument(fill, [0, 1, 2])
        reports = [ended.report for ended in at_one_round(peers).call_all(gossip)]
        assert {(report.group, report.cause) for report in reports} == {((0, 1, 2), "")}
        assert max(peers.call_all(distance_from_mean, [0, 1, 2])) < 1e-5
        assert peers.call_all(notices) == [[], [], []]  # no network process was restarted


def train_until_averaged_with(peer: GossipPeer, group: tuple[int, ...]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while ("averaged", group) not in [(report.outcome, report.group) for report in paced_for(peer, 0.5, 0.05)]:
        assert time.monotonic() < deadline


@pytest.mark.slow
def test_new_peer_finds_swarm_after_all_seeds_have_died() -> None:
    """It comes at once, while the DHT still names only the dead seeds."""
    options = settings("swarm.num_peers=5", "gossip.group_size=4", "gossip.steps=10")
    with start_swarm(options, SIZE) as starters:
        state = torch.linspace(-1, 1, SIZE)
        starters.call_all(GossipPeer.set_values, state)
        starters.call_all(paced_rounds, 2, 0.05)
        for seed in starters[:3]:
            kill(seed)
        newcomer = RemotePeer(GossipPeer, options, 5, SIZE, starters[4].call(GossipPeer.multiaddrs))
        with RemotePeerGroup([newcomer]):
            for survivor in starters[3:]:
                survivor.send(train_until_averaged_with, (3, 4, 5))
            newcomer.receive(START_S)
            torch.testing.assert_close(newcomer.call(join_running_swarm), state)
            newcomer.call(train_until_averaged_with, (3, 4, 5))
            for survivor in starters[3:]:
                survivor.receive()


@pytest.mark.slow
def test_peers_of_different_speeds_average_with_interval_in_seconds() -> None:
    with start_swarm(settings("swarm.num_peers=3", "gossip.group_size=3", "gossip.seconds=0.4"), SIZE) as peers:
        first_round = max(peers.call_all(next_round))  # a swarm that started slowly has missed some
        for peer, step_s in zip(peers, (0.01, 0.02, 0.06), strict=True):
            peer.send(paced_rounds, first_round + 10, step_s)
        reports = [peer.receive(DEADLINE_S) for peer in peers]
        assert all(report.outcome == "averaged" for each in reports for report in each[1:]), reports
        fast, _, slow = (each[-1].local_step for each in reports)
        assert fast > 2 * slow


@pytest.mark.parametrize(
    "setting",
    ["gossip.compression=8bit", pytest.param("gossip.schedule=hivemind", marks=pytest.mark.slow)],
)
def test_averaging_converges_and_preserves_mean_across_schedules_and_compression(setting: str) -> None:
    options = settings("swarm.num_peers=3", "gossip.group_size=3", "gossip.steps=1", "gossip.delay=0", setting)
    with start_swarm(options, SIZE) as peers:
        generator = torch.Generator().manual_seed(0)
        start = [0.1 * torch.randn(SIZE, generator=generator) for _ in peers]
        peers.call_with_per_peer_argument(GossipPeer.set_values, start)
        before = spread(peers)
        reports = [report for _ in range(3) for report in peers.call_all(GossipPeer.run_round)]
        assert all(report.outcome == "averaged" for report in reports), reports
        assert spread(peers) < 0.01 * before
        mean = torch.stack(peers.call_all(GossipPeer.get_values)).mean(dim=0)
        torch.testing.assert_close(mean, torch.stack(start).mean(dim=0), atol=2e-2, rtol=0)


@pytest.mark.parametrize(
    ("num_peers", "others"),
    [
        (4, ("gossip.group_size=2", "gossip.alpha=0.5", "gossip.compression=8bit")),  # two stages
        *(
            pytest.param(num_peers, others, marks=pytest.mark.slow)
            for num_peers, others in (
                (4, ("gossip.group_size=16", "gossip.alpha=0.5", "gossip.compression=8bit")),  # one group, one stage
                (3, ("gossip.group_size=2", "gossip.alpha=0.5")),  # no grid
                (4, ("gossip.group_size=2", "gossip.weight_by_samples=true", "gossip.outer=nesterov")),
            )
        ),
    ],
)
def test_single_exact_round_brings_whole_swarm_to_consensus(num_peers: int, others: tuple[str, ...]) -> None:
    fixed = (f"swarm.num_peers={num_peers}", "gossip.steps=1", "gossip.delay=0", "gossip.exact_every=2")
    with start_swarm(load(None, [*fixed, *others]), SIZE) as peers:
        peers.call_with_per_peer_argument(
            GossipPeer.set_values, list(torch.randn(num_peers, SIZE, generator=torch.Generator().manual_seed(0)))
        )
        peers.call_all(GossipPeer.run_round)
        assert spread(peers) > 1.0
        peers.call_with_per_peer_argument(see_samples, list(range(1, num_peers + 1)))
        peers.call_all(GossipPeer.run_round)
        assert spread(peers) < 1e-6


@pytest.mark.slow
def test_incomplete_exact_round_leaves_parameters_unchanged() -> None:
    """The mean of two out of three is not the swarm's."""
    options = ("swarm.num_peers=3", "gossip.group_size=3", "gossip.steps=1", "gossip.exact_every=1")
    with start_swarm(load(None, [*options, "gossip.delay=0", "gossip.matchmaking_s=1"]), SIZE) as peers:
        present = RemotePeerGroup(peers[:2])
        for ended in present.call_all(gossip):
            assert ended.report.outcome == "alone"
            assert ended.report.cause.startswith("no group of 3: peer-02 ")
            assert ended.unchanged


def see_samples(peer: GossipPeer, number: int) -> None:
    peer.state.samples += number


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2])
def test_model_with_fewer_elements_than_peers_is_averaged(size: int) -> None:
    options = load(None, ["swarm.num_peers=3", "gossip.group_size=3", "gossip.steps=1", "gossip.delay=0"])
    with start_swarm(options, size) as peers:
        peers.call_with_per_peer_argument(
            GossipPeer.set_values, [torch.full((size,), float(value)) for value in (1, 2, 6)]
        )
        assert [report.outcome for report in peers.call_all(GossipPeer.run_round)] == ["averaged"] * 3
        for values in peers.call_all(GossipPeer.get_values):
            torch.testing.assert_close(values, torch.full((size,), 3.0))


def test_initial_peer_with_different_parameters_loads_model_of_first_peer() -> None:
    with start_swarm(settings("swarm.num_peers=3"), SIZE, build=DifferentStartPeer) as peers:
        for values in peers.call_all(GossipPeer.get_values):
            assert torch.equal(values, torch.zeros(SIZE))
        first, second, third = peers.call_all(notices)
        assert first == second == []
        assert "began with another model than peer-00, and has taken over that one's" in third[0]


@pytest.mark.slow
def test_outer_momentum_does_not_move_peers_after_they_load_shared_initial_model() -> None:
    options = settings("swarm.num_peers=3", "gossip.steps=1", "gossip.delay=0", "gossip.outer=nesterov")
    with start_swarm(options, SIZE, build=DifferentStartPeer) as peers:
        for _ in range(3):
            peers.call_all(GossipPeer.run_round)
        for values in peers.call_all(GossipPeer.get_values):
            assert torch.equal(values, torch.zeros(SIZE))


class DifferentStartPeer(GossipPeer):
    """The last of three peers starts with different values."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        super().__init__(config, peer_index, size, initial_peers)
        if peer_index == 2:
            self.state.values.fill_(7.0)


@pytest.mark.slow
def test_large_record_from_external_peer_reaches_driver() -> None:
    options = settings("swarm.num_peers=1", "gossip.steps=5")
    with start_swarm(options, SIZE) as starters:
        starters[0].call(paced_rounds, 1, 0.02)
        external = RemotePeer(GossipPeer, options, 1, SIZE, starters[0].call(GossipPeer.multiaddrs))
        with RemotePeerGroup([external]):
            external.receive(START_S)
            external.call(join_running_swarm)
            external.call(tell_of_many_classes)
            wait_until(lambda: starters[0].call(heard_of_classes) == 8000)
            assert external.call(num_members) == 2  # its network process is still alive


def tell_of_many_classes(peer: GossipPeer) -> None:
    started = PeerStarted(
        peer_index=1,
        wall_time=0.0,
        peer_id="",
        multiaddrs=(),
        pid=1,
        node="",
        device="cpu",
        num_parameters=1,
        num_samples=1,
        class_counts=tuple(range(100_000, 108_000)),
    )
    peer.engine.send_to_driver([started], wait_s=10.0)


def heard_of_classes(peer: GossipPeer) -> int:
    return sum(
        len(record.class_counts) for record in peer.engine.take_external_records() if isinstance(record, PeerStarted)
    )


class DifferentDataPeer(GossipPeer):
    """Each peer has different data."""

    def data_digest(self, peer_index: int) -> str:
        return f"read by {peer_index}"


@pytest.mark.slow
def test_peers_with_different_datasets_are_rejected() -> None:
    with pytest.raises(AssertionError, match=r"ConfigError: data: peer-0[01] has other samples, or in another order"):
        start_swarm(settings("swarm.num_peers=2"), SIZE, build=DifferentDataPeer)


@pytest.mark.slow
def test_dht_nodes_reconnect_after_routing_tables_are_cleared() -> None:
    """This happens when a node stalls until all requests to and from it have timed out."""
    with start_swarm(settings("swarm.num_peers=3"), SIZE, build=ForgetfulPeer) as peers:
        for _ in range(3):  # a request in flight would make them known again
            peers.call_all(command, "_forget_all")
        wait_until(lambda: peers.call_all(num_members) == [3] * 3 and peers.call_all(command, "_num_known") == [2] * 3)
