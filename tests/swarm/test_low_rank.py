"""Low-rank rounds of real peers, with several ranks, checkpoints and a sharded joiner."""

import time

import pytest
import torch
from torch import distributed, nn

import ray_gossip
from tests.swarm.test_fixed_pace import build_model, build_optimizer, take_steps, train_swarm, weights_of
from tests.swarm.test_sharded import fsdp, pretend_machines, whole_state
from tests.torchrun import run_ranks

FIXED_RANK = {"steps": 1, "delay": 1, "low_rank": 4}


@pytest.mark.parametrize("group_size", [4, pytest.param(2, marks=pytest.mark.slow)])
def test_fixed_pace_and_rank_repeat_bit_for_bit(group_size):
    gossip = FIXED_RANK | {"group_size": group_size}
    assert torch.equal(train_swarm(gossip, num_steps=40), train_swarm(gossip, num_steps=40, slow_rank=0))


def train_and_resume_in_pairs_of_ranks():
    distributed.init_process_group("gloo")
    pair = pretend_machines([2, 2]).get_group()
    saved, found = [None], []
    for _ in range(2):
        model = build_model()
        optimizer = build_optimizer(model)
        model, peer = ray_gossip.join_torchrun(model, config={"gossip": FIXED_RANK}, resumed=saved[0])
        steps = take_steps(model, distributed.get_rank(), 30, optimizer)
        ranks = [report.low_rank for _ in steps for report in peer.step()]
        saved, trained = [None if distributed.get_rank() % 2 else peer.state_dict()], weights_of(model)
        distributed.broadcast_object_list(saved, distributed.get_rank() // 2 * 2, group=pair)
        found.append((ranks[-5:], peer.local_step, peer.leave()))
    distributed.destroy_process_group()
    return found, trained, weights_of(model)


@pytest.mark.slow
def test_peers_of_two_ranks_resume_with_low_rank():
    results, _ = run_ranks(train_and_resume_in_pairs_of_ranks, 4)
    found, trained, final = zip(*results, strict=True)
    assert found[0] == found[2] == [([4] * 5, 30, "averaged"), ([4] * 5, 60, "averaged")]
    assert torch.equal(trained[0], trained[1])
    assert all(torch.equal(final[0], each) for each in final)


def let_sharded_peer_join():
    """Ranks 0 and 1 are plain founders. Returns the ranks and bits of a peer's rounds, and its final model."""
    distributed.init_process_group("gloo")
    rank, mesh = distributed.get_rank(), pretend_machines([1, 1, 2])
    torch.manual_seed(0)
    model = nn.Linear(128, 128) if rank < 2 else fsdp.fully_shard(nn.Linear(128, 128), mesh=mesh)
    options = {"config": {"gossip": {"low_rank": 4}}, "process_group": mesh.get_group()}
    peer = ray_gossip.join(model, **options) if rank == 0 else None
    distributed.broadcast_object_list(addresses := [peer and [*peer.multiaddrs]])
    if rank >= 2:
        distributed.recv(torch.zeros(1), 0)
    peer = peer or ray_gossip.join(model, initial_peers=addresses[0], **options)

    optimizer, averaged, has_invited = torch.optim.SGD(model.parameters(), 0.01), [], False
    while sum(len(each.group) == 3 for each in averaged) < 10:
        time.sleep(0.05)
        optimizer.zero_grad()
        model(torch.randn(4, 128)).square().mean().backward()
        optimizer.step()
        averaged += [each for each in peer.step() if each.outcome == "averaged"]
        if rank == 0 and not has_invited and sum(bool(each.low_rank) for each in averaged) >= 10:
            has_invited = True
            for other in (2, 3):
                distributed.send(torch.zeros(1), other)

    barrier = distributed.barrier(async_op=True)  # so that each peer gets its ten rounds
    is_done = torch.tensor(False)
    while not is_done:
        time.sleep(0.05)
        peer.step()
        distributed.all_reduce(is_done.fill_(barrier.is_completed()), group=mesh.get_group())
    assert peer.leave() == "averaged"
    final = whole_state(model)["weight"]
    distributed.destroy_process_group()
    return [(each.low_rank, each.bits) for each in averaged], final


@pytest.mark.slow
def test_sharded_peer_catches_up_with_low_rank_group_and_ends_low_rank():
    results, _ = run_ranks(let_sharded_peer_join, 4)
    rounds, final = results[0]
    assert {*rounds[rounds.index((4, 4)) :]} == {(4, 4), (None, 4)}  # no reference is rebuilt
    assert rounds[-1] == (None, 4)
    assert all(torch.equal(final, each) for _, each in results)
