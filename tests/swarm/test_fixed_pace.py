"""With a fixed interval, delay and bits, four real peers repeat bit for bit, and compute the published algorithms."""

import os
import time

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from ray_gossip import GossipDataParallel
from ray_gossip.config.faults import FaultsConfig
from ray_gossip.swarm.codec.kernel_cache import FOLDER_VARIABLE
from tests.load import busy_cores
from tests.swarm.torch_jobs import run_job

NUM_PEERS, NUM_STEPS = 4, 300


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 32))


def build_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


def take_steps(model, rank, num_steps, optimizer=None):
    optimizer = optimizer or build_optimizer(model)
    for inputs in torch.randn(num_steps, 8, 32, generator=torch.Generator().manual_seed(rank)):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs.flip(1).sin()).backward()
        optimizer.step()
        yield


def weights_of(model):
    return parameters_to_vector(model.parameters()).detach()


def train(rank, gossip, num_steps, slow_rank, cache):
    if cache is not None:
        os.environ[FOLDER_VARIABLE] = str(cache)
    model = GossipDataParallel(build_model(), config={"gossip": gossip})
    for _ in take_steps(model, rank, num_steps):
        time.sleep(0.01 if rank == slow_rank else 0.0)
    model.peer.leave()
    return weights_of(model).numpy(), dict(model.peer.rounds)


def train_swarm(gossip, *, num_steps=NUM_STEPS, slow_rank=3, cache=None):
    ranks = run_job(train, gossip, num_steps, slow_rank, cache, machines=(NUM_PEERS,))
    assert [each.result[1] for each in ranks] == [{"averaged": num_steps // gossip["steps"]}] * NUM_PEERS
    assert sum(each.stderr.count("[pace]") for each in ranks) == 1
    return torch.from_numpy(ranks[0].result[0])


def test_gains_and_rounding_do_not_depend_on_which_peer_is_slow(tmp_path):
    gossip = {"steps": 1, "delay": 1, "compression": "4bit"}
    first = train_swarm(gossip, num_steps=40)
    assert torch.equal(first, train_swarm(gossip, num_steps=40, slow_rank=0, cache=tmp_path / "kernels"))


@pytest.mark.slow
def test_run_repeats_under_load_with_empty_kernel_cache(tmp_path):
    gossip = {"steps": 20, "delay": 3, "compression": "4bit", "group_size": 2}
    first = train_swarm(gossip)
    with busy_cores():
        second = train_swarm(gossip, slow_rank=1, cache=tmp_path / "kernels")
    assert [*(tmp_path / "kernels").glob("*.bin")]
    assert torch.equal(first, second)


@pytest.mark.parametrize(
    "gossip",
    [
        {"steps": 1, "delay": 1, "compression": "4bit"},
        pytest.param({"steps": 4, "delay": 0, "outer": "nesterov", "exact_every": 3}, marks=pytest.mark.slow),
        pytest.param({"steps": 2, "delay": 1, "fragments": 2, "compression": "8bit"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_own_groups_that_spell_out_a_grid_give_its_model(gossip):
    gossip = gossip | {"group_size": 2}
    listed = gossip | {"groups": [[[0, 2], [1, 3]], [[0, 1], [2, 3]]]}
    if "exact_every" not in gossip:
        del listed["group_size"]
    assert torch.equal(train_swarm(gossip, num_steps=40), train_swarm(listed, num_steps=40, slow_rank=0))


@pytest.mark.slow
def test_own_groups_with_peers_that_sit_out_equal_the_same_means_in_one_process():
    groups = [[[0, 1, 2]], [[3, 2]], [[0, 1], [3]]]
    models = [build_model() for _ in range(NUM_PEERS)]
    loops = [take_steps(model, rank, 60) for rank, model in enumerate(models)]
    for step, _ in enumerate(zip(*loops, strict=True)):
        for group in groups[step // 5 % 3] if step % 5 == 4 else ():
            mean = torch.stack([weights_of(models[rank]) for rank in group]).mean(0)
            for rank in group:
                nn.utils.vector_to_parameters(mean.clone(), models[rank].parameters())
    expected = torch.stack([*map(weights_of, models)]).mean(0)

    ranks = run_job(train, {"steps": 5, "delay": 0, "groups": groups}, 60, 3, None, machines=(NUM_PEERS,))
    assert [each.result[1]["averaged"] for each in ranks] == [8, 8, 8, 4]
    for each in ranks:
        assert (torch.from_numpy(each.result[0]) - expected).abs().max() < 1e-5


def train_with_absences(rank, config, slow_rank):
    model = GossipDataParallel(build_model(), config=config)
    for _ in take_steps(model, rank, 60):
        time.sleep(0.01 if rank == slow_rank else 0.0)
    model.peer.leave()
    return weights_of(model).numpy(), dict(model.peer.rounds)


@pytest.mark.parametrize(("minimum", "compression", "tolerance"), [(2, "8bit", 1e-3), (3, "none", 1e-5)])
def test_absent_peers_keep_their_weights_and_count_as_missing(minimum, compression, tolerance):
    faults = FaultsConfig(absent_share=0.4)
    models, num_averaged = [build_model() for _ in range(NUM_PEERS)], [0] * NUM_PEERS
    loops = [take_steps(model, rank, 60) for rank, model in enumerate(models)]
    for step, _ in enumerate(zip(*loops, strict=True)):
        present = [rank for rank in range(NUM_PEERS) if not faults.is_absent(seed=7, round=step // 5, peer_index=rank)]
        if step % 5 == 4 and len(present) >= minimum:
            mean = torch.stack([weights_of(models[rank]) for rank in present]).mean(0)
            for rank in present:
                nn.utils.vector_to_parameters(mean.clone(), models[rank].parameters())
                num_averaged[rank] += 1
    expected = torch.stack([*map(weights_of, models)]).mean(0)

    gossip = {"steps": 5, "delay": 0, "min_group_size": minimum, "compression": compression}
    config = {"seed": 7, "gossip": gossip, "faults": {"absent_share": faults.absent_share}}
    ranks = run_job(train_with_absences, config, 3, machines=(NUM_PEERS,))
    assert 0 < min(num_averaged) <= max(num_averaged) < 12
    assert [each.result[1] for each in ranks] == [{"averaged": num, "alone": 12 - num} for num in num_averaged]
    assert (torch.from_numpy(ranks[0].result[0]) - expected).abs().max() < tolerance
    assert not any("lacks a peer" in each.stderr for each in ranks)


def test_absences_repeat_bit_for_bit_whichever_peer_is_slow():
    gossip = {"steps": 1, "delay": 1, "compression": "4bit", "group_size": 2}
    config = {"gossip": gossip, "faults": {"absent_share": 0.25}}
    first, second = (run_job(train_with_absences, config, slow, machines=(NUM_PEERS,))[0].result for slow in (0, 3))
    assert first[1] == second[1]
    assert first[1]["alone"] > 10
    assert (first[0] == second[0]).all()


def train_in_one_process(*, steps, delay, outer="none"):
    models = [build_model() for _ in range(NUM_PEERS)]
    anchor = weights_of(models[0])
    options = {"lr": 1.0} if outer == "none" else {"lr": 0.7, "momentum": 0.5, "nesterov": True}
    outer_optimizer = torch.optim.SGD([anchor], **options)

    sent, due_at = None, None
    loops = [take_steps(model, rank, NUM_STEPS) for rank, model in enumerate(models)]
    for step, _ in enumerate(zip(*loops, strict=True), start=1):
        if step % steps == 0:
            sent, due_at = torch.stack([*map(weights_of, models)]), min(step + delay, NUM_STEPS)
        if step == due_at:
            anchor.grad = anchor - sent.mean(0)
            outer_optimizer.step()
            for model, own in zip(models, sent, strict=True):
                nn.utils.vector_to_parameters(weights_of(model) + (anchor - own), model.parameters())
    return torch.stack([*map(weights_of, models)]).mean(0)


@pytest.mark.parametrize("delay", [pytest.param(0, marks=pytest.mark.slow), 3])
@pytest.mark.parametrize("outer", [pytest.param("none", marks=pytest.mark.slow), "nesterov"])
def test_swarm_equals_local_sgd_and_diloco_in_one_process(outer, delay):
    gossip = {"steps": 20, "delay": delay, "outer": outer}
    difference = (train_swarm(gossip) - train_in_one_process(**gossip)).abs().max()
    print(f"largest difference: {difference:.1e}")
    assert difference < 1e-5
