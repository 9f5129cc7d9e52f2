"""Which steps of a script's optimizers end a local step."""

import pytest
import torch
from torch import nn

from ray_gossip.state.optimizers.found_optimizers import FoundOptimizers
from ray_gossip.state.optimizers.registry import OptimizerRegistry


@pytest.mark.parametrize(
    "steps",
    ["AAAA", "AbaBaB", "AbcabCabC", "AAbBB", "AbaBaAAA", "AbaAbAAb", "AxAxA", "AbcDEF"],
    ids=[
        "one",
        "two",
        "three",
        "a later stage",
        "the second ends",
        "the second is rarer",
        "of another model",
        "rebuilt",
    ],
)
def test_each_turn_of_the_optimizers_is_one_local_step(steps):
    """A letter is a step of one optimizer. It is a capital if a local step ends with it."""
    model = nn.Linear(2, 2)
    optimizers = {name: torch.optim.SGD(model.parameters()) for name in "abcdef"}
    optimizers["x"] = torch.optim.SGD(nn.Linear(2, 2).parameters())
    found = FoundOptimizers(model, OptimizerRegistry(), num_peer_ranks=1)
    ends = [found.trains_model(each) and found.ends_step(each) for each in map(optimizers.get, steps.lower())]
    assert ends == [each.isupper() for each in steps]
