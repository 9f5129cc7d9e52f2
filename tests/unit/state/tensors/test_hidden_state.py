"""Copies and pickles of a model are as they would be without a peer."""

import copy
import pickle
import threading

import torch
from torch import nn

from ray_gossip.state.tensors.hidden_state import hide_attribute
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.weight_loads import WeightLoads


def test_copies_lack_our_hooks_but_keep_those_of_the_user():
    model = nn.utils.parametrizations.weight_norm(nn.Linear(2, 2))  # it has a hook, and its own way to be copied
    keys = list(model._load_state_dict_pre_hooks)
    WeightLoads(ModelState(model), None)
    assert list(copy.deepcopy(model)._load_state_dict_pre_hooks) == keys != list(model._load_state_dict_pre_hooks)


def test_copies_get_the_replacement_of_an_attribute_that_cannot_be_pickled():
    layer = nn.SyncBatchNorm(2)
    names = set(vars(layer))
    layer.process_group = threading.Lock()
    hide_attribute(layer, "process_group", replacement=None)
    for each in (copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        assert (each.process_group, set(vars(each))) == (None, names)
        assert torch.equal(each.weight, layer.weight)
