"""Quantized rounds between real peers: their bytes, their references, and what faults cost."""

import hashlib
import time

import pytest
import torch

from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from tests.swarm.swarms import blocking, fill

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
