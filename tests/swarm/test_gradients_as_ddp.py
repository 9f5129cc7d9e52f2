"""Scripts have the weights of real DDP if they average gradients. Only the wrapper differs."""

import contextlib
import copy
import hashlib
import os
import re
import signal
from functools import partial

import pytest
import torch
from sklearn.datasets import load_wine
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from ray_gossip import GossipDataParallel
from tests.swarm.torch_jobs import run_job

NUM_STEPS = 20
ROUTINE_NOTICES = {"job_layout", "address", "waiting_to_start", "members", "pace", "round_counts", "waiting_to_finish"}


def wrapper_with(compression):
    return partial(GossipDataParallel, average="gradients", config={"gossip": {"compression": compression}})


def notices_in(ranks):
    return {code for rank in ranks for code in re.findall(r"ray_gossip: \[([\w.]+)\]", rank.stderr)} - ROUTINE_NOTICES


class NormalizedMomentum(torch.optim.Optimizer):
    """An optimizer that is neither linear nor known to the package."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for each in (each for each in group["params"] if each.grad is not None):
                momentum = self.state[each].setdefault("momentum", torch.zeros_like(each)).lerp_(each.grad, 0.3)
                each.sub_(momentum / (momentum.norm() + 1e-3), alpha=group["lr"])


class Network(nn.Module):
    def __init__(self, features):
        super().__init__()
        self.features = features
        self.words = nn.Embedding(300, 12, sparse="sparse" in features)
        self.body = nn.Conv2d(3, 10, 2, bias=False)
        self.norm = nn.BatchNorm1d(10)
        self.heads = nn.ModuleList(nn.Linear(10, 4) for _ in range(4 if "unused" in features else 1))

    def forward(self, words, head):
        run = partial(checkpoint, use_reentrant=True) if "checkpoint" in self.features else nn.Module.__call__
        hidden = run(self.body, self.words(words).view(-1, 3, 2, 2))
        return run(self.heads[head % len(self.heads)], self.norm(hidden.flatten(1)).tanh())


def train(rank, wrapper, features):
    """Returns the wrapper, and after each step a digest of the weights, and what kind each gradient was."""
    torch.manual_seed(0)
    plain = Network(features).to(memory_format=torch.channels_last if "channels_last" in features else None)
    model = wrapper(plain, find_unused_parameters="unused" in features, gradient_as_bucket_view="views" in features)
    masters = copy.deepcopy(plain) if "masters" in features else plain
    words, *others = masters.parameters()
    optimizers = [
        (torch.optim.SparseAdam if "sparse" in features else torch.optim.Adagrad)([words], lr=0.01, eps=1e-4),
        NormalizedMomentum(others, 0.05) if "unknown" in features else torch.optim.AdamW(others, 0.01, eps=1e-4),
    ]
    scaler, digests, kinds = torch.amp.GradScaler("cpu", enabled="scaler" in features), [], []

    torch.manual_seed(rank + 1)
    for step in range(NUM_STEPS):
        model.zero_grad(set_to_none="views" not in features)
        for is_last in [False, True] if features & {"no_sync", "accumulate"} else [True]:
            with model.no_sync() if "no_sync" in features and not is_last else contextlib.nullcontext():
                batch = torch.randint(300, (16,))
                loss = nn.functional.cross_entropy(model(batch, (step + rank) // 2 % 3), (batch % 2 + rank) % 4)
                overflows = "scaler" in features and rank == 1 and step in (3, 11)
                scaler.scale(loss * (torch.inf if overflows else 1)).backward()
        kinds.append([each.grad is not None and str(each.grad.layout) for each in plain.parameters()])

        pairs = [*zip(masters.parameters(), plain.parameters(), strict=True)]
        for master, parameter in pairs:
            master.grad = parameter.grad
        if "clip" in features:
            scaler.unscale_(optimizers[1])
            nn.utils.clip_grad_norm_(others, 0.1)
            nn.utils.clip_grad_value_(others, 0.02)
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        for master, parameter in pairs:
            parameter.data.copy_(master.data)
        digests.append(hashlib.sha256(weights_of(plain).numpy()).digest())
    return model, digests, (kinds, scaler.get_scale())


def weights_of(model):
    return torch.cat([each.detach().reshape(-1) for each in model.parameters()])


def train_with_both_wrappers(rank, features, compression):
    reference, _, expected = train(rank, DistributedDataParallel, features)
    model, digests, kinds = train(rank, wrapper_with(compression), features)
    statistics = model.module.norm.running_var.tolist()
    distributed.destroy_process_group()

    assert kinds == expected
    assert model.peer.rounds == {"averaged": NUM_STEPS * (2 if "accumulate" in features else 1)}
    return (weights_of(model) - weights_of(reference)).abs().max().item(), (digests, statistics)


def compare(features, machines, compression):
    ranks = run_job(train_with_both_wrappers, set(features.split()), compression, machines=machines)
    assert all(rank.result[1] == ranks[0].result[1] for rank in ranks)
    assert not notices_in(ranks), ranks[0].stderr
    return ranks[0].result[0]


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("features", "machines"),
    [
        ("clip scaler masters unknown sparse unused no_sync", (2, 1)),
        slow("sparse accumulate", (2,)),
        slow("unused views accumulate clip", (2, 2)),
        slow("checkpoint channels_last scaler", (1, 2)),
    ],
)
def test_uncompressed_gradients_give_the_weights_of_ddp(features, machines):
    assert compare(features, machines, "none") < 1e-5


@pytest.mark.parametrize("compression", ["4bit", *map(slow, ["auto", "2bit", "8bit"])])
def test_all_ranks_hold_the_same_bits_after_every_step(compression):
    assert 0 < compare("clip scaler sparse checkpoint", (3,), compression) < 0.1


def train_until_and_after_rank_zero_dies(rank):
    plain = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    plain.register_buffer("owner", torch.zeros(()))
    model, owners = wrapper_with("auto")(plain), []
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(6):
        if (rank, step) == (0, 3):
            os.kill(os.getpid(), signal.SIGKILL)
        plain.owner.fill_(rank)
        model(torch.randn(8, 4) + rank).sin().mean().backward()
        optimizer.step()
        owners.append(int(plain.owner))
    model.peer.leave(agree=False)
    return owners, plain[1].running_mean.tolist()


@pytest.mark.slow
def test_next_peer_gives_its_buffers_once_rank_zero_is_dead():
    _, second, third = run_job(train_until_and_after_rank_zero_dies, machines=(3,))
    assert third.result == ([0, 0, 0, 2, 1, 1], second.result[1])


def load_wide_table(return_X_y):
    """A thousand features, whose scales differ by 10,000. All matter equally."""
    torch.manual_seed(0)
    features, scales = torch.randn(2048, 1000), torch.logspace(-2, 2, 1000)[torch.randperm(1000)]
    return features * scales, (features @ torch.randn(1000, 3)).argmax(1)


def loss_on_table(rank, wrapper, load, seed):
    inputs, labels = map(torch.as_tensor, load(return_X_y=True))
    inputs, losses = inputs.float(), []
    width, num_steps, lr = (1000, 100, 1e-4) if load is load_wide_table else (64, 400, 1e-3)
    torch.manual_seed(2 * seed + rank)
    model = wrapper(nn.Sequential(nn.Linear(inputs.shape[1], width), nn.ReLU(), nn.Linear(width, 3)))
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    for step in range(num_steps):
        batch = torch.randint(len(inputs), (32,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
        if step >= 0.9 * num_steps:
            losses.append(nn.functional.cross_entropy(model.module(inputs), labels).item())
    return sum(losses)


def compare_on_table(rank, load, mbit_per_s):
    wrapper = partial(GossipDataParallel, average="gradients", config={"emulate": {"mbit_per_s": mbit_per_s}})
    own, ddp = (
        sum(loss_on_table(rank, each, load, seed) for seed in range(2)) for each in (wrapper, DistributedDataParallel)
    )
    distributed.destroy_process_group()
    return own / ddp


@pytest.mark.slow
@pytest.mark.parametrize(("load", "mbit_per_s"), [(load_wine, 0.8), (load_wide_table, 200)])
def test_adam_has_loss_of_ddp_on_unscaled_features_although_the_link_is_slow(load, mbit_per_s):
    ratio = run_job(compare_on_table, load, mbit_per_s)[0].result
    print(load.__name__, ratio)
    assert ratio == pytest.approx(1, abs=0.02)
