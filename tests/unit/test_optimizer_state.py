"""What an optimizer remembers survives the way to another peer."""

import pytest
import torch
from torch import nn

from ray_gossip.training.modes import set_training
from ray_gossip.training.optimizer import keep_compiler_out
from ray_gossip.training.optimizer_state import follow_parameters, forget, forget_divergence, memory_of, take_memory
from tests.unit.trainers import ScheduleFree

keep_compiler_out()

KINDS = {
    name: getattr(torch.optim, name)
    for name in sorted(torch.optim.__all__)
    if isinstance(getattr(torch.optim, name), type) and name not in ("Optimizer", "LBFGS", "SparseAdam", "Muon")
} | {"ScheduleFree": ScheduleFree}


def model_and_optimizer(kind, seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    options = {"momentum": 0.9} if kind in ("SGD", "RMSprop") else {}
    optimizer = KINDS[kind](model.parameters(), lr=0.01, **options)
    set_training(optimizer)
    return model, optimizer


def trained(model, optimizer, *, steps):
    generator = torch.Generator().manual_seed(1)
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.randn(16, 4, generator=generator)) ** 2).mean().backward()
        optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize("kind", KINDS)
def test_imported_state_continues_bit_for_bit(kind):
    donor, joining_peer = model_and_optimizer(kind, 0), model_and_optimizer(kind, 1)
    trained(*donor, steps=5)
    joining_peer[0].load_state_dict(donor[0].state_dict())
    exported = memory_of(donor[1])
    assert exported
    expected = trained(*donor, steps=5)  # before the import, so the exported state must be a copy
    take_memory(joining_peer[1], exported)
    assert all(map(torch.equal, trained(*joining_peer, steps=5), expected))


def test_imported_state_has_the_strides_of_the_parameters():
    """Fused optimizers require that."""
    models = [nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last) for _ in range(2)]
    donor, joining_peer = (torch.optim.Adam(model.parameters()) for model in models)
    models[0](torch.randn(1, 3, 8, 8)).sum().backward()
    donor.step()
    take_memory(joining_peer, {name: tensor.contiguous() for name, tensor in memory_of(donor).items()})
    weight, theirs = models[1].weight, donor.state[models[0].weight]
    assert joining_peer.state[weight]["exp_avg"].stride() == weight.stride()
    assert torch.equal(joining_peer.state[weight]["exp_avg"], theirs["exp_avg"])


def test_importing_keeps_the_hyperparameters():
    donor, joining_peer = model_and_optimizer("AdamW", 0), model_and_optimizer("AdamW", 1)
    trained(*donor, steps=2)
    joining_peer[1].param_groups[0]["lr"] = 0.5
    take_memory(joining_peer[1], memory_of(donor[1]))
    assert joining_peer[1].param_groups[0]["lr"] == 0.5


@pytest.mark.parametrize(
    ("kind", "model"),
    [
        ("SGD", nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))),
        ("Adam", nn.Sequential(nn.Linear(5, 8), nn.Linear(8, 2))),
        ("Adam", nn.Linear(4, 8)),
    ],
)
def test_state_of_another_class_or_other_parameters_is_ignored(kind, model):
    donor = model_and_optimizer("Adam", 0)
    trained(*donor, steps=2)
    optimizer = KINDS[kind](model.parameters())
    take_memory(optimizer, memory_of(donor[1]))
    assert optimizer.state_dict()["state"] == {}


def test_new_or_unsupported_state_is_exported_as_empty():
    _, fresh = model_and_optimizer("Adam", 0)
    assert memory_of(fresh) == {}

    class Odd(torch.optim.SGD):
        def step(self, closure=None):
            for parameter in self.param_groups[0]["params"]:
                self.state[parameter]["names"] = ["what", "is", "this"]

    model = nn.Linear(2, 2)
    odd = Odd(model.parameters(), lr=0.1)
    odd.step()
    assert memory_of(odd) == {}


def test_state_follows_a_model_to_another_device():
    """A loop may join, and so import state, before it moves its model to the GPU."""
    model, optimizer = model_and_optimizer("Adam", 0)
    trained(model, optimizer, steps=1)
    before = optimizer.state
    follow_parameters(optimizer)
    assert optimizer.state is before, "nothing has moved"
    moved, elsewhere = model_and_optimizer("Adam", 0)
    moved.to("meta")  # a device that every machine has
    elsewhere.param_groups[0]["params"] = list(moved.parameters())
    for parameter, state in zip(moved.parameters(), before.values(), strict=True):
        elsewhere.state[parameter] = state
    follow_parameters(elsewhere)
    for state in elsewhere.state.values():
        assert (state["exp_avg"].device.type, state["step"].device.type) == ("meta", "cpu")


@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_state_is_reset_only_if_it_is_not_finite(kind):
    model, optimizer = model_and_optimizer(kind, 0)
    for inputs, is_kept in ((torch.ones(2, 4), True), (torch.full((2, 4), torch.nan), False)):
        optimizer.zero_grad()
        model(inputs).sum().backward()
        optimizer.step()
        forget_divergence(optimizer)
        assert bool(memory_of(optimizer)) is is_kept


@pytest.mark.parametrize("kind", KINDS)
def test_a_reset_optimizer_equals_a_new_one(kind):
    """Adagrad needs the state that its constructor creates."""
    model, optimizer = model_and_optimizer(kind, 0)
    trained(model, optimizer, steps=3)
    forget(optimizer)
    other, new = model_and_optimizer(kind, 1)
    other.load_state_dict(model.state_dict())
    assert all(map(torch.equal, trained(model, optimizer, steps=3), trained(other, new, steps=3)))
