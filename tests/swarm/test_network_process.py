"""A network process that dies or hangs is replaced, and its peer loses only one round."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import psutil
import pytest
import torch
from hivemind.p2p import PeerID
from hivemind.proto import averaging_pb2

import ray_gossip.swarm.link.network_client
import ray_gossip.swarm.network.network_server
from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.access.secret_file import TEXT
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.network.channel import dial
from ray_gossip.swarm.network.download_channels import KEEP_ALIVE, DonorChannel
from ray_gossip.swarm.network.rpc_endpoints import GossipAverager
from ray_gossip.swarm.protocol.messages import ConnectReply, ConnectRequest, OfferRequest, from_wire, to_wire
from tests.swarm.changed import die, fail_in
from tests.swarm.swarms import (
    blocking,
    distance_from_mean,
    fill,
    finish,
    let_in,
    network_pid,
    network_processes,
    notices,
    start_daemon,
)
from tests.swarm.test_membership import join_running_swarm

pytestmark = pytest.mark.slow

SIZE = 2000
TURN_S = 1.5  # three intervals
RECOVERY_S = 15.0  # for a busy machine; `benchmarks/endurance.py --kills` shows 10 s otherwise
PORTS = (21000, 21999)
KINDS = {"network process": 0, "DHT process": 1, "libp2p daemon": 2}


def settings(*overrides: str) -> Config:
    words = ("gossip.group_size=2", "gossip.steps=10", "swarm.num_peers=2", f"swarm.port_range={[*PORTS]}")
    return load(None, [*words, *overrides])


def paced(peer: GossipPeer, seconds: float, step_s: float) -> list[RoundReport]:
    """Takes local steps for `seconds`. Returns the rounds that ended."""
    reports: list[RoundReport] = []
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        time.sleep(step_s)
        peer.step += 1
        reports += peer.engine.after_step(peer.step)
    return reports


def ports(peer: GossipPeer) -> list[int]:
    return [int(address.split("/")[4]) for address in peer.network.identity.multiaddrs]


class ImpatientPeer(GossipPeer):
    """A peer that considers a process hung after three seconds instead of fifteen."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        ray_gossip.swarm.link.network_client._HUNG_S = 3.0
        super().__init__(config, peer_index, size, initial_peers)


def until_met(peers: RemotePeerGroup, *, step_s: float, outcome: str, within_s: float) -> None:
    """Trains until every peer has a round with this outcome. The first all-reduce may block steps for seconds."""
    have_met, deadline = False, time.monotonic() + within_s
    while not have_met:
        assert time.monotonic() < deadline
        for peer in peers:
            peer.send(paced, TURN_S / 2, step_s)
        answers = [peer.receive() for peer in peers]
        have_met = all(any(each.outcome == outcome for each in reports) for reports in answers)


def until_recovered(
    peers: RemotePeerGroup,
    disturb: Callable[[], None],
    *,
    notified: Mapping[RemotePeer, int],
    step_s: float = 0.05,
    outcome: str = "averaged",
) -> None:
    """Calls `disturb` during training, and waits for recovery.

    Recovery means a round of all peers with this outcome, after each peer in `notified` has so many notices.
    """
    of_each: list[list[RoundReport]] = [[] for _ in peers]
    # some processes fail at their start
    until_met(peers, step_s=step_s, outcome=outcome, within_s=RECOVERY_S * max(notified.values()))
    has_recovered, deadline = False, math.inf
    while not has_recovered:
        assert time.monotonic() < deadline, of_each
        for peer in peers:
            peer.send(paced, TURN_S, step_s)
        if deadline == math.inf:
            time.sleep(TURN_S / 2)
            disturb()
            deadline = time.monotonic() + RECOVERY_S
        answers = [peer.receive() for peer in peers]
        for reports, ended in zip(of_each, answers, strict=True):
            reports += ended
        last = [ended[-1] for ended in answers if ended]
        ends = [(outcome, len(peers))] * len(peers)
        has_notified = all(len(peer.call(notices)) >= count for peer, count in notified.items())
        has_recovered = has_notified and [(each.outcome, len(each.group)) for each in last] == ends


def disturb(
    peers: RemotePeerGroup, victim: RemotePeer, kind: str, number: signal.Signals, *, step_s: float = 0.05
) -> None:
    """Sends a signal to one process of a peer, and waits for recovery."""
    pid = network_processes(victim)[KINDS[kind]].pid
    until_recovered(peers, lambda: os.kill(pid, number), notified={victim: 1}, step_s=step_s)


@pytest.mark.parametrize(("kind", "is_initial_peer"), [*zip(KINDS, (True, False, True), strict=True)])
def test_killed_network_dht_or_libp2p_process_is_replaced_on_same_ports(kind: str, is_initial_peer: bool) -> None:
    with start_swarm(settings(), SIZE) as peers:
        state = torch.linspace(-1, 1, SIZE)
        peers.call_with_per_peer_argument(GossipPeer.set_values, [state, state])
        victim = peers[0 if is_initial_peer else 1]
        before = peers.call_all(ports)
        assert all(PORTS[0] <= port <= PORTS[1] for each in before for port in each)
        disturb(peers, victim, kind, signal.SIGKILL)
        assert peers.call_all(ports) == before, "the others know these ports"
        (notified,) = victim.call(notices)
        assert f"the {kind} of this peer died; another one took its place after" in notified
        for found in peers.call_all(GossipPeer.get_values):
            assert torch.equal(found, state)  # identical peers that average stay so, bit for bit


def test_killed_network_process_is_replaced_while_training_is_blocked() -> None:
    with start_swarm(settings("gossip.steps=1"), SIZE) as peers:
        disturb(peers, peers[1], "network process", signal.SIGKILL, step_s=0.001)
        (notified,) = peers[1].call(notices)
        assert "the network process of this peer died; another one took its place after" in notified


class Impatient:
    """A member that requests a model and gives up early."""

    def __init__(self, address: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._p2p = self._loop.run_until_complete(start_daemon(initial_peers=[address]))
        let_in(self._p2p, os.environ[TEXT])
        self._donor = address.rpartition("/")[2]

    def ask(self, wait_s: float) -> int:
        """Returns the number of offers that arrived."""
        with contextlib.suppress(asyncio.TimeoutError):
            return self._loop.run_until_complete(asyncio.wait_for(self._ask(), wait_s))
        return 0

    async def _ask(self) -> int:
        stub = GossipAverager.get_stub(self._p2p, PeerID.from_base58(self._donor), namespace="test")
        request = ConnectRequest("127.0.0.1", is_for_download=True)
        reply = await stub.rpc_connect(averaging_pb2.JoinRequest(gather=to_wire(request)))
        port, key, _ = from_wire(ConnectReply, b"".join(reply.gathered))
        channel = DonorChannel(lambda: asyncio.to_thread(dial, "127.0.0.1", port, key, START_S))
        return len([each async for each in channel.call(OfferRequest()) if each != KEEP_ALIVE])


def test_abandoned_download_does_not_disrupt_donor() -> None:
    with start_swarm(settings(), SIZE) as peers:
        pids = [network_processes(peer)[0].pid for peer in peers]
        with RemotePeerGroup([RemotePeer(Impatient, peers[0].call(GossipPeer.multiaddrs)[0])]) as (external,):
            external.receive(START_S)
            assert external.call(Impatient.ask, 0.5) == 0, "nobody trains, so the model comes later"
            assert external.call(Impatient.ask, START_S) == 1, "the first request has been answered by then"
        for peer in peers:
            peer.send(paced, TURN_S, 0.05)
        assert all(reports[-1].outcome == "averaged" for reports in (peer.receive() for peer in peers))
        assert peers.call_all(notices) == [[], []]
        assert [network_processes(peer)[0].pid for peer in peers] == pids


def until_averaged(peer: GossipPeer, count: int) -> None:
    """Runs blocking rounds until `count` of them have averaged."""
    deadline = time.monotonic() + 60.0
    while count:
        assert time.monotonic() < deadline
        peer.engine.pacer.lag.set_worth(Worth(), peer.step)  # its steps train nothing, so no model is outdated
        count -= peer.run_round().outcome == "averaged"


@pytest.mark.parametrize(("words", "atol"), [("gossip.outer=nesterov", 1e-6), ("gossip.compression=8bit", 0.03)])
def test_restarted_network_process_keeps_compression_reference_and_outer_momentum(words: str, atol: float) -> None:
    """Two swarms start alike and average four times, so they must end alike.

    The peers' last bits differ.
    Eight bits add rounding noise.
    """
    ends = []
    for is_disturbed in (False, True):
        with start_swarm(blocking(2, "gossip.group_size=2", words), SIZE) as peers:
            peers.call_with_per_peer_argument(fill, [1, 2])
            peers.call_all(until_averaged, 2)
            if is_disturbed:
                os.kill(peers[1].call(network_pid), signal.SIGKILL)
            peers.call_all(until_averaged, 2)
            assert len(peers[1].call(notices)) == is_disturbed
            ends.append(peers.call_all(GossipPeer.get_values))
    for undisturbed, disturbed in zip(*ends, strict=True):
        torch.testing.assert_close(undisturbed, disturbed, atol=atol, rtol=0.0)


@pytest.mark.parametrize("kind", ["network process", "libp2p daemon"])
def test_peers_reconnect_after_all_network_processes_die_at_once(kind: str) -> None:
    with start_swarm(settings("swarm.num_peers=3", "gossip.group_size=4"), SIZE) as peers:
        pids = [network_processes(peer)[KINDS[kind]].pid for peer in peers]
        fork_server = psutil.Process(peers[0].call(network_pid)).ppid()

        def kill_all() -> None:
            for pid in pids:
                os.kill(pid, signal.SIGKILL)

        until_recovered(peers, kill_all, notified=dict.fromkeys(peers, 1))
        for peer in peers:
            (notified,) = peer.call(notices)
            assert f"{kind} of this peer died; another one took" in notified
            assert psutil.Process(peer.call(network_pid)).ppid() == fork_server  # a new one would import for seconds


def test_network_process_of_last_remaining_peer_is_replaced() -> None:
    with start_swarm(settings(), SIZE) as peers:
        peers.call_all(paced, 2.0, 0.05)
        peers[0].call(GossipPeer.shutdown)
        last, pid = peers[1], peers[1].call(network_pid)
        until_recovered(
            RemotePeerGroup([last]), lambda: os.kill(pid, signal.SIGKILL), notified={last: 1}, outcome="alone"
        )
        (notified,) = peers[1].call(notices)
        assert "the network process of this peer died; another one took its place after" in notified


class BuggyPeer(GossipPeer):
    """Its first three network processes raise an unexpected error in a round."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        if peer_index == 1:
            fail_in(*["run_round"] * 3, by=mistaken)
        super().__init__(config, peer_index, size, initial_peers)


def mistaken() -> None:
    raise ZeroDivisionError("of a test")


def test_network_process_is_replaced_and_reported_after_exception() -> None:
    with start_swarm(settings(), SIZE, build=BuggyPeer) as peers:
        until_recovered(peers, lambda: None, notified={peers[1]: 3})
        notified = peers[1].call(notices)
        assert len(notified) == 3
        assert all(
            "network process of this peer failed: ZeroDivisionError: of a test; another" in each for each in notified
        )


class FrailPeer(GossipPeer):
    """Its network processes die while it joins, each in a different command."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        if peer_index == 1:
            fail_in("join_dht", "open", "join", "join", by=die)
        elif peer_index == 2:
            fail_in("join_dht", "open", "read_progress", "download", "join", by=die)
        super().__init__(config, peer_index, size, initial_peers)


def paced_until(peer: GossipPeer, enough: Path) -> list[RoundReport]:
    """Takes local steps until this file exists."""
    reports: list[RoundReport] = []
    while not enough.exists():
        reports += paced(peer, TURN_S, 0.05)
    return reports


def test_network_process_dying_at_any_stage_of_join_is_replaced(tmp_path: Path) -> None:
    options, state = settings(), torch.linspace(-1, 1, SIZE)
    with start_swarm(options, SIZE, build=FrailPeer) as starters:
        assert len(starters[1].call(notices)) == 2  # the first had not started, and the last died during a restart
        starters.call_with_per_peer_argument(GossipPeer.set_values, [state, state])
        joining_peer = RemotePeer(FrailPeer, options, 2, SIZE, starters[0].call(GossipPeer.multiaddrs))
        with RemotePeerGroup([joining_peer]):
            joining_peer.receive(START_S)
            for starter in starters:
                starter.send(paced_until, tmp_path / "enough")
            torch.testing.assert_close(joining_peer.call(join_running_swarm), state)
            of_joining_peer = joining_peer.call(paced, 5.0, 0.05)
            (tmp_path / "enough").touch()
            of_starters = [starter.receive() for starter in starters]
            outcomes = {each.outcome for each in of_joining_peer[-5:]}
            assert outcomes <= {"averaged", "alone"}, of_joining_peer  # three peers in pairs leave one alone
            assert any(2 in each.group and len(each.group) == 2 for reports in of_starters for each in reports)


@pytest.mark.parametrize("kind", KINDS)
def test_hung_network_dht_or_libp2p_process_is_replaced(kind: str) -> None:
    with start_swarm(settings(), SIZE, build=ImpatientPeer) as peers:
        disturb(peers, peers[1], kind, signal.SIGSTOP)
        (notified,) = peers[1].call(notices)
        assert "the network process of this peer has been hung for 3 s; another one took its place" in notified


# A network process that dies in the final average.


NUM_PEERS = 3


def finish_later(peer: GossipPeer) -> FinalResult:
    """Calls `finish` after four more seconds of training."""
    ends_at = time.monotonic() + 4.0
    while time.monotonic() < ends_at:
        time.sleep(0.05)
        peer.engine.network.restart_if_dead_or_hung()
    return finish(peer)


@pytest.mark.parametrize("killed", [[1], [0, 2]], ids=str)
def test_final_average_succeeds_when_network_processes_die(killed: list[int]) -> None:
    """The last peer arrives late, so its network process may die before it has begun the final average."""
    with start_swarm(blocking(NUM_PEERS, f"gossip.group_size={NUM_PEERS}", "gossip.steps=1000"), 1000) as peers:
        peers.call_with_per_peer_argument(fill, [1, 2, 3])
        pids = [peers[index].call(network_pid) for index in killed]
        for peer in peers[:-1]:
            peer.send(finish)
        peers[-1].send(finish_later)
        time.sleep(1.0)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        ended = [peer.receive() for peer in peers]
        assert [(each.outcome, each.agreed, each.cause) for each in ended] == [("averaged", True, "")] * NUM_PEERS
        assert max(peer.call(distance_from_mean, [1, 2, 3]) for peer in peers) < 1e-5
