"""Quantized rounds between real peers: their bytes, their references, and what faults cost."""

import hashlib
import os
import signal
import time

import pytest
import torch

from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from ray_gossip import config
from ray_gossip.events.causes import Code, cause_codes
from tests.swarm.swarms import blocking, fill, finish, kill, network_pid, without

SIZE, UPDATE = 40_000, 1e-3


class FilledPeer(GossipPeer):
    """All such peers start from the same random values."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        fill(self, 0)


def train(peer, num_steps, step_s=0.0):
    """Takes random local steps, and returns the reports of the rounds."""
    reports = []
    for _ in range(num_steps):
        time.sleep(step_s)
        peer.step += 1
        noise = torch.Generator().manual_seed(1000 * peer.step + peer.engine.peer_index)
        peer.state.values += UPDATE * torch.randn(SIZE, generator=noise)
        reports += peer.engine.after_step(peer.step)
    return reports


def train_until_round(peer, round):
    reports = []
    while peer.engine.pacer.timer.next_round < round:
        reports += train(peer, 1, 0.012)
    return reports + peer.engine.finish_round(peer.step)


def references(peer):
    """Returns a digest of the reference parameters of each axis."""
    found = peer.engine.codec.planner.references
    return {axis: hashlib.sha256(each.values.numpy()).hexdigest() for axis, each in found.items()}


def spread(peers):
    """In local steps."""
    values = torch.stack(peers.call_all(GossipPeer.get_values))
    return float(values.std(dim=0, correction=0).square().mean().sqrt()) / UPDATE


def join_late(peer):
    peer.step = peer.engine.join_running_swarm()


def test_two_bit_rounds_on_a_grid_send_a_fourteenth_and_keep_the_peers_together():
    settings = blocking(4, "gossip.compression=2bit", "gossip.group_size=2", "gossip.exact_every=9")
    with start_swarm(settings, SIZE, build=FilledPeer) as peers:
        for reports in peers.call_all(train, 20):
            assert {report.outcome for report in reports} == {"averaged"}
            assert [report.bits for report in reports[:11]] == [2, 2, 2, 2, 2, 2, 2, 2, None, 2, 2]
            assert 4 * SIZE / 14.3 < reports[-1].bytes_sent < 4 * SIZE / 13.5
            assert reports[-1].moved == pytest.approx(UPDATE * SIZE**0.5, rel=0.3)
        assert spread(peers) < 0.8
        found = peers.call_all(references)
        assert found[0][0] == found[2][0] != found[1][0] == found[3][0]
        assert found[0][1] == found[1][1] != found[2][1] == found[3][1]


@pytest.mark.slow
def test_joining_peer_gets_the_current_model_of_a_paused_peer():
    settings = blocking(2, "gossip.compression=2bit")
    with start_swarm(settings, SIZE) as peers:
        peers.call_all(train, 5)
        with RemotePeerGroup([RemotePeer(GossipPeer, settings, 2, SIZE, peers[0].call(GossipPeer.multiaddrs))]) as late:
            late[0].receive(START_S)
            late[0].call(join_late)
            model = late[0].call(GossipPeer.get_values)
        assert any(torch.equal(model, each) for each in peers.call_all(GossipPeer.get_values))


@pytest.mark.slow
def test_references_and_final_models_are_equal_after_a_thousand_rounds_with_faults():
    settings = config.load(overrides=["swarm.num_peers=4", "gossip.compression=2bit"])
    with start_swarm(settings, SIZE, build=FilledPeer) as first:
        peers, reports = first, []

        def run_until(round, fault=lambda: None):
            for peer in peers:
                peer.send(train_until_round, round)
            time.sleep(0.5)
            fault()
            for peer in peers:
                found = peer.receive(300.0)
                reports.extend(found if peer is first[0] else ())
            return spread(peers)

        def pause(pid):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(2.0)
            os.kill(pid, signal.SIGCONT)

        network = peers[1].call(network_pid)
        run_until(300, lambda: os.kill(network, signal.SIGKILL))
        run_until(450, lambda: pause(first[2].process.pid))
        network = peers[2].call(network_pid)
        run_until(600, lambda: pause(network))
        first[3].send(train_until_round, 10**6)
        peers = without(first, 3)
        run_until(750, lambda: kill(first[3]))
        with RemotePeerGroup([RemotePeer(GossipPeer, settings, 4, SIZE, first[0].call(GossipPeer.multiaddrs))]) as late:
            late[0].receive(START_S)
            late[0].call(join_late)
            peers = RemotePeerGroup([*peers, *late])
            assert run_until(1000) < 3.0, "without rounds it would be 30"
            assert len({each[0] for each in peers.call_all(references)}) == 1
            assert {final.outcome for final in peers.call_all(finish)} == {"averaged"}
            assert spread(peers) == 0.0
    lost = [report for report in reports if report.outcome != "averaged"]
    print(f"{len(lost)} of {len(reports)} rounds lost: {[report.cause for report in lost]}")
    assert any(Code.CATCHING_UP in cause_codes(report.causes) for report in reports)
    assert not any(Code.NEW_REFERENCE in cause_codes(report.causes) for report in lost)
    assert len(lost) <= 0.05 * len(reports)
