"""The views that a round keeps of a model and of its second moments."""

import pytest
import torch
from torch import nn

from ray_gossip.errors import UserError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from tests.flat_state import add_delta


def state_of(model):
    return LoopState(model, ModelState(model))


def views_of(state):
    with state.flat_views() as views:
        return views


def test_views_are_the_same_list_until_a_tensor_changes():
    state = state_of(model := nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)))
    first = views_of(state)
    model.eval()
    assert views_of(state) is first
    model[0].weight.data = model[0].weight.data.T  # the same address and shape
    assert views_of(state) is not first
    assert views_of(state)[0].equal(model[0].weight.flatten())


def test_change_after_a_pause_between_steps_is_noticed():
    state = state_of(model := nn.Linear(3, 3))
    with state.averaged.between_steps:
        views_of(state)
    del model.bias
    with pytest.raises(UserError, match="bias is gone"), state.averaged.between_steps:
        views_of(state)


def test_remainders_survive_a_change_of_memory_format():
    state = state_of(model := nn.Conv2d(2, 3, 2).bfloat16())
    add_delta(state, 1e-4 * torch.randn(state.averaged.size))
    before = torch.cat(views_of(state))
    model.to(memory_format=torch.channels_last)
    assert torch.cat(views_of(state)).equal(before)


def state_after_adam_step(model):
    state, optimizer = state_of(model), torch.optim.Adam(model.parameters())
    model.weight.grad = torch.randn_like(model.weight)
    optimizer.step()
    state.optimizer_steps.record(optimizer)
    state.optimizer = optimizer
    return state


def test_second_moment_views_are_clipped_and_writable():
    state = state_after_adam_step(model := nn.Linear(3, 3))
    ((view, correction, offset),) = state.second_moment_views(range(4, 11))  # the bias has none
    assert offset == 0
    torch.testing.assert_close(view / correction, model.weight.grad.flatten()[4:].square())
    view.zero_()
    assert state.optimizer.state[model.weight]["exp_avg_sq"].count_nonzero() == 4


@pytest.mark.parametrize("form", [{"dtype": torch.bfloat16}, {"memory_format": torch.channels_last}])
def test_second_moments_that_need_a_copy_have_no_views(form):
    state = state_after_adam_step(model := nn.Conv2d(2, 3, 2).to(**form))
    assert state.second_moment_views(range(4, 11)) is None
    state.read_second_moments(range(4, 11), out := torch.empty(7))
    torch.testing.assert_close(out, model.weight.grad.flatten()[4:11].float().square(), rtol=0.02, atol=0)
