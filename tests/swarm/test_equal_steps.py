"""Peers with a fixed share of the work keep step, but neither a death nor a hang stops them for long."""

import os
import signal
import time

import pytest
import torch
from torch import distributed, nn

from ray_gossip import GossipDataParallel
from tests.swarm.torch_jobs import run_job

MAX_LEAD = 40  # steps; under load, an interval may have 16


def start(**gossip):
    """Returns the peer, and a function that takes a step which adds 1 to the only weight."""
    layer = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    model = GossipDataParallel(layer, config={"gossip": gossip})
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

    def step(seconds=0.02):
        time.sleep(seconds)
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
        return time.monotonic()

    return model.peer, step


def lead(first, second):
    """Returns by how many steps the first peer was ahead when it finished."""
    return sum(each > first[-1] for each in second)


def train_with_slow_peer(rank, gossip):
    peer, step = start(**gossip)
    peer.loader(range(100), batch_size=4)  # no step trains on these two
    with torch.no_grad():
        list(peer.sampler(range(100)))
    times = [step(0.06 if rank else 0.01) for _ in range(120)]
    peer.leave()
    return times


@pytest.mark.parametrize(
    ("gossip", "keeps_step"),
    [
        ({}, True),
        pytest.param({"equal_steps": False}, False, marks=pytest.mark.slow),
    ],
)
def test_fast_peer_waits_for_slow_one(gossip, keeps_step):
    fast, slow = run_job(train_with_slow_peer, gossip)
    assert (lead(fast.result, slow.result) < MAX_LEAD) == keeps_step
    assert ("fast peers wait for slow ones" in fast.stderr) == keeps_step


def train_until_death(rank):
    peer, step = start()
    times = [step() for _ in range(40)]
    was_leader = peer.is_leader
    if rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    times += [step() for _ in range(100)]
    distributed.destroy_process_group()
    return times, was_leader, peer.is_leader


@pytest.mark.slow
def test_survivors_train_on_and_first_becomes_leader():
    _, first, second = run_job(train_until_death, machines=(3,))
    assert len(first.result[0]) == len(second.result[0]) == 140
    assert [first.result[1:], second.result[1:]] == [(False, True), (False, False)]
    assert first.stderr.count("rank 0 has gone") == 1


def train_unevenly_between_barriers(rank, gossip):
    distributed.monitored_barrier()  # gloo counts its messages, of which rank 0 has more
    group = distributed.new_group(backend="cpu:gloo")
    peer, step = start(**gossip)
    times = []
    for _ in range(3):
        times += [step() for _ in range(20 if rank else 50)]
        distributed.barrier(group)
        distributed.monitored_barrier()
    peer.leave()
    return times


@pytest.mark.parametrize("gossip", [{}, pytest.param({"steps": 2, "delay": 0}, marks=pytest.mark.slow)], ids=str)
def test_different_numbers_of_steps_between_barriers_need_no_timeout(gossip):
    longer, *_ = run_job(train_unevenly_between_barriers, gossip, machines=(3,))
    assert len(longer.result) == 150
    assert "it has waited" not in longer.stderr


def stop_early(rank):
    peer, step = start()
    for _ in range(120 if rank else 40):
        step(0.01)
    before = peer.model.weight.item()
    return before, peer.leave(), peer.model.weight.item()


def test_peer_that_stops_early_gets_latest_model_and_both_say_so():
    early, late = run_job(stop_early)
    assert early.result[1:] == late.result[1:] == ("averaged", late.result[0])
    assert all("the final average leaves out peer 0" in each.stderr for each in (early, late))
