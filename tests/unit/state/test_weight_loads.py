"""Loads that change the trained weights are noticed, and steps that only serve loading are recognized."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

from ray_gossip.state.optimizers.empty_steps import EmptyStepFilter
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.weight_loads import WeightLoads


def build():
    return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))


def test_load_into_part_of_model_is_noticed_once():
    loads = WeightLoads(ModelState(model := build()), None)
    model[1].load_state_dict(nn.Linear(3, 3).state_dict())
    assert [loads.take_change(), loads.take_change()] == [True, False]


def test_load_that_was_read_in_place_is_noticed():
    loads = WeightLoads(ModelState(model := build()), None)
    state = model.state_dict()
    state["0.weight"].zero_()
    model.load_state_dict(state)
    assert loads.take_change()


def test_swap_that_is_undone_is_no_change():
    loads = WeightLoads(ModelState(model := build()), None)
    own = copy.deepcopy(model.state_dict())
    model.load_state_dict(build().state_dict())
    model.load_state_dict(own)
    assert not loads.take_change()


def test_target_network_is_not_watched():
    loads = WeightLoads(ModelState(model := build(), extra_tensors=["1"]), None)
    model[1].load_state_dict(model[0].state_dict())
    assert not loads.take_change()


def test_copies_and_pickles_of_model_are_not_watched():
    loads = WeightLoads(ModelState(model := build()), None)
    assert b"ray_gossip" not in pickle.dumps(model)
    copy.deepcopy(model).load_state_dict(build().state_dict())
    loads.close()
    model.load_state_dict(build().state_dict())
    assert not loads.take_change()


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_only_steps_without_rate_and_gradients_are_empty(kind):
    model, steps, found = build(), EmptyStepFilter(None), []
    optimizer = kind(model.parameters(), lr=0.0)
    optimizer.register_step_post_hook(lambda *_: found.append(steps.is_empty(optimizer)))
    get_state_dict(model, optimizer)
    model(torch.ones(3)).sum().backward()
    optimizer.step()  # the first of a warm-up
    assert found == [True, False]
    optimizer.zero_grad()
    for _ in range(10):
        optimizer.step()
    assert not found[-1]  # a loop that stays at rate 0 takes part in rounds
