"""The single vector in the checkpoints of earlier versions."""

import pytest
import torch

from ray_gossip.migrations.checkpoints import upgrade_averaging_state

OUTER = {"anchor": [2, 3], "velocity": [4, 5]}


def split(values):
    parts = upgrade_averaging_state(torch.tensor(values, dtype=torch.float32), num_parameters=2)
    return {name: each.tolist() for name, each in parts.items()}


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        pytest.param([], {}, id="nothing"),
        pytest.param([1, 6, 7], {}, id="reference"),
        pytest.param([0, 2, 3, 4, 5], OUTER, id="outer momentum"),
        pytest.param([0, 2, 3, 4, 5, 0, 0], OUTER, id="unused room for a reference"),
        pytest.param([1, 2, 3, 4, 5, 6, 7], OUTER, id="both"),
        pytest.param([1, 2, 3, 4], {}, id="another model"),
    ],
)
def test_stored_vector_is_split_with_and_without_gains(stored, expected):
    assert split(stored) == expected
    assert split([-3, 7, 8, 9, *stored]) == {"gains": [7, 8, 9], **expected}


def test_single_number_is_the_round_of_averaged_gradients():
    assert split([12]) == {"since_round": [12]}
