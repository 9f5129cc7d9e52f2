"""`gossip.groups` in scripts without a driver. `test_fixed_pace.py` checks the models that they give."""

import time

import pytest
from torch import distributed

import ray_gossip
from tests.swarm.test_fixed_pace import build_model, take_steps, weights_of
from tests.swarm.torch_jobs import run_job

pytestmark = pytest.mark.slow

CHAIN = {"gossip": {"groups": [[[0, 1]], [[1, 2]]]}}


def join_one_by_one(rank):
    model, addresses = build_model(), [()]
    if rank > 0:
        distributed.broadcast_object_list(addresses, src=0)
    with ray_gossip.join(model, initial_peers=addresses[0], config=CHAIN) as peer:
        if rank == 0:
            distributed.broadcast_object_list([peer.multiaddrs], src=0)
        expected = {group for group in [(0, 1, 3), (1, 2)] if peer.peer_index in group}

        met, barrier = set(), None
        for _ in take_steps(model, rank, 5000):
            time.sleep(0.02)
            met |= {tuple(sorted(each.group)) for each in peer.step() if each.outcome == "averaged"}
            if barrier is None and expected <= met:
                barrier = distributed.barrier(async_op=True)
            if barrier is not None and barrier.is_completed():
                break
    return peer.peer_index, expected - met, weights_of(model).numpy().tobytes()


def test_peers_that_join_fill_the_list_and_a_further_one_shares_a_place():
    indices, missed, models = zip(*(each.result for each in run_job(join_one_by_one, machines=(4,))), strict=True)
    assert sorted(indices) == [0, 1, 2, 3]
    assert not any(missed)
    assert len(set(models)) == 1


def wrap(rank):
    with pytest.raises(ray_gossip.ConfigError) as raised:
        ray_gossip.GossipDataParallel(build_model(), config=CHAIN)
    return str(raised.value)


def test_torch_job_with_another_number_of_peers_is_refused():
    for each in run_job(wrap):
        assert "lists the peers 0 to 2, but the number of peers in this job is 2" in each.result
