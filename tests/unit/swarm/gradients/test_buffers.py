"""The broadcast of buffers, over notes that may be lost."""

import random

import pytest
import torch

from ray_gossip.errors import UserError
from ray_gossip.swarm.gradients.buffers import BufferBroadcast


def broadcast(given, own, *, loss=0.0, is_published=True):
    """Returns the bytes of all notes."""
    sizes, rng = [], random.Random(0)

    def send(receiver, payload):
        sizes.append(len(payload))
        if rng.random() >= loss:
            peers[receiver].on_note("leader" if receiver == "other" else "other", payload)

    def keeps_waiting(waited_s):
        assert waited_s < 30
        return True

    peers = {name: BufferBroadcast(send) for name in ("leader", "other")}
    if is_published:
        peers["leader"].publish(given, ["other"])
    peers["leader"].skip_to(1)
    peers["other"].receive(own, "leader", keeps_waiting=keeps_waiting)
    return sum(sizes)


@pytest.mark.parametrize("loss", [0, 0.3])
def test_buffers_of_any_kind_and_number_arrive(loss, monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.gradients.buffers._FIRST_RETRY_S", 0.01)
    given = [torch.rand(7) < 0.5, torch.randn(500, 600).T, torch.randn(3).bfloat16(), *torch.arange(300)]
    own = [*map(torch.zeros_like, given)]
    broadcast(given, own, loss=loss)
    torch.testing.assert_close(own, given, rtol=0, atol=0)


def test_only_buffers_that_differ_cost_bytes():
    table = torch.randn(100_000)
    assert broadcast([table], [table.clone()]) < 32
    assert 400 < broadcast([table, torch.ones(100)], [table.clone(), torch.zeros(100)]) < 600


def test_peer_keeps_its_buffers_if_the_leader_has_skipped_the_forward_pass():
    broadcast([torch.ones(3)], own := [torch.zeros(3)], is_published=False)
    assert not own[0].any()


def test_buffer_of_another_size_is_refused():
    with pytest.raises(UserError, match="different sizes"):
        broadcast([torch.ones(3)], [torch.zeros(4)])


def test_large_mask_of_ones_differs_from_one_of_zeros():
    broadcast([torch.ones(1024, 1024)], own := [torch.zeros(1024, 1024)])
    assert own[0].all()
