"""A donor with a large frozen base and little free memory."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from ray_gossip import usage
from ray_gossip.errors import SwarmError
from ray_gossip.gossip.snapshot import BadTransfer, Snapshot
from ray_gossip.hive.state_transfer import receive
from ray_gossip.loop.loop_peer import LoopState
from ray_gossip.tensor_memory import is_finite
from ray_gossip.training.averaged import ModelState
from tests.unit.test_state_transfer import sent

BASE, ADAPTER = 400_000, 440  # bytes


def model():
    base, adapter = nn.Linear(1000, 100, bias=False).requires_grad_(requires_grad=False), nn.Linear(10, 10)
    return nn.Sequential(base, adapter)


def snapshot_of(own):
    averaged, kept = ModelState(own), torch.empty(0)
    snapshot = Snapshot(torch.empty(averaged.size), kept=lambda: kept, usual_step_s=lambda: 30.0)
    snapshot.attach(LoopState(own, averaged))
    return snapshot


def given_by(snapshot):
    """Returns the copy that a joining peer gets while the donor trains."""
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(snapshot.copy_for_transfer)
        while not asked.done():
            snapshot.share(7, within_s=0.1)
        return asked.result()


def received(given, joining_peer):
    size = given.state.numel()
    return asyncio.run(receive(sent(given), size=size, layout="", rest_id=joining_peer.rest_id()))


def test_a_donor_without_memory_for_its_frozen_base_serves_peers_that_have_it(monkeypatch):
    own = model()
    donor, same, another = snapshot_of(own), snapshot_of(nn.Sequential(own[0], nn.Linear(10, 10))), snapshot_of(model())
    free = 2 * BASE + 3 * ADAPTER
    monkeypatch.setattr(usage, "memory", lambda: (free, free))
    whole = given_by(donor)
    assert whole.rest["0.weight"].data_ptr() != own.get_parameter("0.weight").data_ptr()
    monkeypatch.setattr(usage, "memory", lambda: (free - 1, free))
    without = given_by(donor)
    assert (without.rest, without.rest_id) == (None, whole.rest_id)
    monkeypatch.undo()
    for given in (whole, without):
        arrived = received(given, same)
        assert same.take_over(arrived) == []
    arrived = received(whole, another)
    assert another.take_over(arrived) == ["0.weight"]
    with pytest.raises(BadTransfer, match="no memory left"):
        received(without, snapshot_of(model()))


def test_a_donor_without_memory_for_its_state_sends_nothing(monkeypatch):
    monkeypatch.setattr(usage, "memory", lambda: (3 * ADAPTER - 1, BASE))
    with pytest.raises(SwarmError, match="no memory left"):
        given_by(snapshot_of(model()))


def test_checking_a_large_state_for_finiteness_makes_no_copy():
    values = torch.zeros(2**24 + 1)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profile:
        assert is_finite(values)
    assert max(event.cpu_memory_usage for event in profile.events()) <= 2**26
    for wrong in (torch.nan, torch.inf, -torch.inf):
        values[-1] = wrong
        assert not is_finite(values)
