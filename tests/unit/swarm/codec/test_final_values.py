"""The arithmetic of the final average."""

import pytest
import torch

from ray_gossip.swarm.codec.final_values import FinalValues
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.protocol.final_average import Step
from ray_gossip.swarm.protocol.members import PartialMean
from tests.unit.members import member
from tests.unit.swarm.codec.local_swarm import all_reduce

pytestmark = pytest.mark.usefixtures("mixed_arithmetic")

SIZE, SPREAD = 20_014, 1e-2
LAYOUT = BlockLayout(SIZE, SIZE - 10, tensor_sizes=(3, 20_001))


class Peers:
    """Three peers whose models lie around one reference."""

    def __init__(self):
        noise = torch.Generator().manual_seed(0)
        self.means = torch.randn(SIZE, generator=noise).repeat(3, 1)
        self.models = self.means + SPREAD * torch.randn(3, SIZE, generator=noise)
        self.values = {
            name: FinalValues(LAYOUT, model, mean, robust="none", spare=lambda: torch.empty(SIZE).view(torch.uint8))
            for name, model, mean in zip("ABC", self.models, self.means, strict=True)
        }

    def run_step(self, sends, *, fails=False, **weights):
        """Returns the bytes of a member's message."""
        weights = weights or dict.fromkeys("ABC", 1)
        step = Step(tuple(map(member, weights)), tuple(weights.values()), 1, PartialMean(1, 3, 1), sends)
        slices = {name: self.values[name].begin_step(step, name) for name in weights}
        all_reduce(slices, weights)
        if not fails:
            for name in weights:
                self.values[name].complete_step(step)
        return slices["A"].num_bytes

    def assert_all_hold(self, expected, *, within):
        assert len({mean.numpy().tobytes() for mean in self.means}) == 1
        torch.testing.assert_close(self.means[0], expected, atol=within, rtol=0)


@pytest.mark.parametrize(("sends", "within"), [("weights", 1e-6), ("differences", SPREAD / 30)])
@pytest.mark.parametrize("last_weight", [0, 1])
def test_all_get_the_same_mean_also_after_a_failed_step(sends, within, last_weight):
    peers = Peers()
    expected = peers.models[: 2 + last_weight].mean(dim=0)
    peers.run_step(sends, fails=True)
    peers.run_step(sends, A=1, B=1, C=last_weight)
    peers.assert_all_hold(expected, within=within)


def test_differences_take_under_a_third_of_the_bytes():
    assert Peers().run_step("differences") <= 0.3 * Peers().run_step("weights")


def test_failed_later_step_keeps_the_mean_so_far():
    peers = Peers()
    peers.run_step("weights", A=1, B=1)
    peers.run_step("weights", A=2, C=1, fails=True)
    peers.run_step("weights", A=2, B=0, C=1)
    peers.assert_all_hold(peers.models.mean(dim=0), within=1e-6)


def test_equal_models_are_not_sent():
    peers = Peers()
    assert len({each.digest() for each in peers.values.values()}) == 3
    peers.models[1:] = peers.models[0]
    assert len({each.digest() for each in peers.values.values()}) == 1
    assert peers.run_step("nothing") <= 4
    peers.assert_all_hold(peers.models[0], within=0)


def test_model_is_pruned_if_it_has_many_zeros_that_the_reference_lacks():
    peers = Peers()
    peers.models[0, 0] = 0
    peers.models[1:, :100] = 0
    peers.means[1, :100] = 0
    assert [each.is_pruned() for each in peers.values.values()] == [False, False, True]


def test_one_value_makes_a_model_not_finite():
    peers = Peers()
    peers.models[1, 5] = torch.nan
    peers.models[2, -1] = -torch.inf
    assert [each.is_finite() for each in peers.values.values()] == [True, False, False]
