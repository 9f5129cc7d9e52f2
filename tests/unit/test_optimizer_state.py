"""What an optimizer remembers survives the way to another peer."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.training.modes import set_training
from ray_gossip.training.optimizer import keep_compiler_out
from ray_gossip.training.optimizer_state import follow_parameters, forget, forget_divergence, memory_of, take_memory
from tests.unit.trainers import ScheduleFree

keep_compiler_out()

KINDS: dict[str, Callable[..., Optimizer]] = {
    name: getattr(torch.optim, name)
    for name in sorted(torch.optim.__all__ if hasattr(torch.optim, "__all__") else [])
    if isinstance(getattr(torch.optim, name), type) and name not in ("Optimizer", "LBFGS", "SparseAdam", "Muon")
} | {"ScheduleFree": ScheduleFree}


def made(kind: str, seed: int) -> tuple[nn.Module, Optimizer]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    options = {"momentum": 0.9} if kind in ("SGD", "RMSprop") else {}
    optimizer = KINDS[kind](model.parameters(), lr=0.01, **options)
    set_training(optimizer)
    return model, optimizer


def trained(model: nn.Module, optimizer: Optimizer, *, steps: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(1)
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.randn(16, 4, generator=generator)) ** 2).mean().backward()
        optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize("kind", KINDS)
def test_who_takes_it_over_steps_on_bit_for_bit(kind: str) -> None:
    donor, joining_peer = made(kind, 0), made(kind, 1)
    trained(*donor, steps=5)
    joining_peer[0].load_state_dict(donor[0].state_dict())
    memory = memory_of(donor[1])
    assert memory
    assert all(tensor.device.type == "cpu" for tensor in memory.values())
    take_memory(joining_peer[1], memory)
    for own, theirs in zip(trained(*joining_peer, steps=5), trained(*donor, steps=5), strict=True):
        assert torch.equal(own, theirs)


def test_it_lies_in_memory_as_the_parameters_do() -> None:
    """A fused optimizer on a GPU takes nothing else."""
    models = [nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last) for _ in range(2)]
    donor, joining_peer = (torch.optim.Adam(model.parameters()) for model in models)
    models[0](torch.randn(1, 3, 8, 8)).sum().backward()
    donor.step()
    take_memory(joining_peer, {name: tensor.contiguous() for name, tensor in memory_of(donor).items()})
    weight, theirs = models[1].weight, donor.state[models[0].weight]
    assert joining_peer.state[weight]["exp_avg"].stride() == weight.stride()
    assert torch.equal(joining_peer.state[weight]["exp_avg"], theirs["exp_avg"])


def test_it_is_a_copy() -> None:
    model, optimizer = made("Adam", 0)
    trained(model, optimizer, steps=1)
    memory = memory_of(optimizer)
    before = {name: tensor.clone() for name, tensor in memory.items()}
    trained(model, optimizer, steps=1)
    assert all(torch.equal(tensor, before[name]) for name, tensor in memory.items())


def test_hyperparameters_stay_those_of_the_joining_peer() -> None:
    donor, joining_peer = made("AdamW", 0), made("AdamW", 1)
    trained(*donor, steps=2)
    joining_peer[1].param_groups[0]["lr"] = 0.5
    take_memory(joining_peer[1], memory_of(donor[1]))
    assert joining_peer[1].param_groups[0]["lr"] == 0.5


@pytest.mark.parametrize("kind", ["SGD", "Adam"])
def test_what_another_kind_remembers_is_passed_over(kind: str) -> None:
    donor, joining_peer = made("RMSprop", 0), made(kind, 1)
    trained(*donor, steps=2)
    take_memory(joining_peer[1], memory_of(donor[1]))
    assert joining_peer[1].state_dict()["state"] == {}


def test_what_belongs_to_other_parameters_is_passed_over() -> None:
    donor = made("Adam", 0)
    trained(*donor, steps=2)
    for other in (nn.Linear(4, 8), nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 2))):
        optimizer = torch.optim.Adam(other.parameters())
        take_memory(optimizer, memory_of(donor[1]))
        assert optimizer.state_dict()["state"] == {}


def test_of_an_optimizer_that_has_not_stepped_or_keeps_other_things_there_is_nothing() -> None:
    _, fresh = made("Adam", 0)
    assert memory_of(fresh) == {}

    class Odd(torch.optim.SGD):
        def step(self, closure: None = None) -> None:  # type: ignore[override]
            for parameter in self.param_groups[0]["params"]:
                self.state[parameter]["names"] = ["what", "is", "this"]

    model = nn.Linear(2, 2)
    odd = Odd(model.parameters(), lr=0.1)
    odd.step()
    assert memory_of(odd) == {}


def test_it_follows_a_model_that_has_moved() -> None:
    """As where a loop joins, and takes over what another optimizer remembers, before it moves its model to the GPU."""
    model, optimizer = made("Adam", 0)
    trained(model, optimizer, steps=1)
    before = optimizer.state
    follow_parameters(optimizer)
    assert optimizer.state is before, "nothing has moved"
    moved, elsewhere = made("Adam", 0)
    moved.to("meta")  # a device that every machine has
    elsewhere.param_groups[0]["params"] = list(moved.parameters())
    for parameter, state in zip(moved.parameters(), before.values(), strict=True):
        elsewhere.state[parameter] = state
    follow_parameters(elsewhere)
    for state in elsewhere.state.values():
        assert (state["exp_avg"].device.type, state["step"].device.type) == ("meta", "cpu")


@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_what_a_diverged_training_has_left_in_it_is_forgotten_and_nothing_else(kind: str) -> None:
    model, optimizer = made(kind, 0)
    for inputs, is_kept in ((torch.ones(2, 4), True), (torch.full((2, 4), torch.nan), False)):
        optimizer.zero_grad()
        model(inputs).sum().backward()
        optimizer.step()
        forget_divergence(optimizer)
        assert bool(memory_of(optimizer)) is is_kept


@pytest.mark.parametrize("kind", KINDS)
def test_one_that_forgets_steps_on_bit_for_bit_as_a_new_one(kind: str) -> None:
    """Adagrad remembers something from the beginning, and needs it."""
    model, optimizer = made(kind, 0)
    trained(model, optimizer, steps=3)
    forget(optimizer)
    other, new = made(kind, 1)
    other.load_state_dict(model.state_dict())
    for own, its in zip(trained(model, optimizer, steps=3), trained(other, new, steps=3), strict=True):
        assert torch.equal(own, its)
