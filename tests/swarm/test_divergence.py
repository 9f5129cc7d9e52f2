"""A diverged peer continues with another peer's model, a limited number of times."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from tests.swarm.swarms import blocking, gossip, notices, values_of

SIZE = 1000


@pytest.fixture
def swarm() -> Iterator[RemotePeerGroup]:
    with start_swarm(blocking(2, "train.max_restores=1"), SIZE) as peers:
        yield peers


def diverge(peer: GossipPeer) -> None:
    values = peer.get_values()
    values[SIZE // 2] = torch.nan
    peer.set_values(values)


def restored_by_loss(peer: GossipPeer) -> torch.Tensor:
    peer.engine.restore_from_peer(peer.step, "its training loss is not finite")
    return peer.get_values()


def test_diverged_peer_is_restored_up_to_max_restores_times(swarm: RemotePeerGroup) -> None:
    swarm.call_with_per_peer_argument(GossipPeer.set_values, [values_of(0, SIZE), values_of(1, SIZE)])
    swarm[1].call(diverge)
    first, second = swarm.call_all(gossip)
    assert (first.report.outcome, second.report.outcome) == ("alone", "failed")
    assert torch.equal(swarm[1].call(GossipPeer.get_values), values_of(0, SIZE))
    hint, notice = swarm[1].call(notices)
    assert "join(model, optimizer=optimizer)" in hint, "these peers were given no optimizer"
    assert notice == (
        "the training has diverged: at local step 1 its parameters are not finite; it goes on with the model of "
        "peer-00, 1 of train.max_restores=1"
    )
    assert [ended.report.outcome for ended in swarm.call_all(gossip)] == ["averaged", "averaged"]
    swarm[1].call(diverge)
    swarm[0].send(gossip)
    with pytest.raises(AssertionError, match=r"its parameters are not finite, after train\.max_restores=1"):
        swarm[1].call(gossip)
    assert swarm[0].receive().report.outcome == "alone"


@pytest.mark.slow
def test_every_peer_raises_with_cause_when_all_peers_diverge(swarm: RemotePeerGroup) -> None:
    swarm.call_all(diverge)
    for peer in swarm:
        peer.send(gossip)
    for peer in swarm:
        cause = "no other peer has a model to give; the last one: its parameters are not finite: the training has"
        with pytest.raises(AssertionError, match=cause):
            peer.receive()


@pytest.mark.slow
def test_restore_after_non_finite_loss_loads_model_of_paused_donor(swarm: RemotePeerGroup) -> None:
    swarm.call_with_per_peer_argument(GossipPeer.set_values, [values_of(0, SIZE), values_of(1, SIZE)])
    assert [ended.report.outcome for ended in swarm.call_all(gossip)] == ["averaged", "averaged"]
    swarm[1].call(GossipPeer.set_values, values_of(2, SIZE))
    assert torch.equal(swarm[1].call(restored_by_loss), swarm[0].call(GossipPeer.get_values))


@pytest.mark.slow
def test_restored_peer_drops_reference_parameters_that_are_far_from_its_new_model() -> None:
    with start_swarm(blocking(2, "gossip.compression=2bit"), SIZE) as swarm:
        swarm.call_with_per_peer_argument(GossipPeer.set_values, [1e4 * values_of(0, SIZE)] * 2)
        swarm.call_all(gossip)
        swarm.call_with_per_peer_argument(GossipPeer.set_values, [values_of(1, SIZE)] * 2)
        swarm[1].call(restored_by_loss)
        outcomes = [swarm.call_all(gossip)[1].report.outcome for _ in range(3)]
        assert outcomes == ["alone", "averaged", "averaged"]
        assert torch.allclose(swarm[1].call(GossipPeer.get_values), values_of(1, SIZE), atol=1e-3)


def restored_and_kept(peer: GossipPeer) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Restores the peer. Returns its model, and the averaging state before and after."""
    before = peer.engine.copy_averaging_state()
    return restored_by_loss(peer), before, peer.engine.copy_averaging_state()


@pytest.mark.slow
def test_restoring_peer_resets_outer_momentum() -> None:
    """Otherwise momentum would pull the peer back to where it diverged."""
    config = blocking(2, "gossip.outer=nesterov", "gossip.compression=8bit")
    with start_swarm(config, SIZE) as swarm:
        swarm.call_with_per_peer_argument(GossipPeer.set_values, [values_of(0, SIZE), values_of(1, SIZE)])
        assert [ended.report.outcome for ended in swarm.call_all(gossip)] == ["averaged", "averaged"]
        model, before, after = swarm[1].call(restored_and_kept)
        assert torch.equal(after["anchor"], model)
        assert before["velocity"].any()
        assert not after["velocity"].any()
