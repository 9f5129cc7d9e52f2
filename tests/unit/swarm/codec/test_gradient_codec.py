"""The arithmetic of rounds that carry gradients, with the kernels and with torch."""

import pytest
import torch
from torch import nn

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.state.gradients import ModelGradients
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.gradient_codec import GradientCodec
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import RoundPlan

pytestmark = pytest.mark.usefixtures("each_arithmetic")
NAMES = ("a", "b", "c")


class Member:
    def __init__(self, name, model):
        self.model = model
        averaged = ModelState(model)
        self.layout = BlockLayout.from_shape(StateShape.from_model_state(averaged, has_gradients=True))
        self.codec = GradientCodec(ModelGradients(averaged), self.layout)
        self.message, self.answer = (torch.full((4 * self.layout.max_message_bytes(32),), 255).byte() for _ in range(2))
        self.slicer = MessageSlicer(GossipConfig(average="gradients"), self.layout, name, self.answer)


def make_group(build=lambda: nn.Linear(101, 90)):
    torch.manual_seed(0)
    return {name: Member(name, build()) for name in NAMES}


@torch.no_grad()
def average(members, gradients, bits):
    """Gives each member's `weight` a gradient, runs a round, and returns the mean, which is the same in all."""
    plan = RoundPlan(members["a"].layout.whole_format(bits, "gradients"))
    group, slices = Group(b"", NAMES, dict.fromkeys(NAMES, plan)), {}
    for (name, member), gradient in zip(members.items(), gradients, strict=True):
        member.model.weight.grad = None if gradient is None else gradient.clone()
        member.codec.encode(plan.format, member.message)
        slices[name] = member.slicer.split(member.message, RoundDecision(group, plan), round=0)

    for owner in NAMES:
        others = [name for name in NAMES if name != owner]
        mean = slices[owner].average(0, {name: slices[name].part(owner, 0) for name in others}, dict.fromkeys(NAMES, 1))
        for name in others:
            slices[name].store_mean(owner, 0, mean)

    for member in members.values():
        member.slicer.finish(plan.format, num_axes=1)
        member.codec.decode(plan.format, member.answer)
        member.codec.keep_residual()
        torch.testing.assert_close(
            member.model.weight.grad, members["a"].model.weight.grad, rtol=0, atol=0, equal_nan=True
        )
    return members["a"].model.weight.grad


@pytest.mark.thorough
@pytest.mark.parametrize(("bits", "error"), [(32, 1e-6), (8, 0.02), (4, 0.15), (2, 0.7)])
def test_rounding_errors_do_not_add_up(bits, error):
    members, gradients = make_group(), torch.randn(3, 90, 101) + torch.zeros(40, 1, 1, 1)
    gradients = gradients / 2 + torch.randn_like(gradients)
    total = sum(average(members, each, bits) - each.mean(0) for each in gradients)
    assert total.square().mean().sqrt() < error


@pytest.mark.parametrize("bits", [32, 8, 4, 2])
@pytest.mark.parametrize("factor", [torch.inf, torch.nan, 1e9])
def test_overflow_or_spike_reaches_all_and_leaves_no_trace(bits, factor):
    members, gradients = make_group(), torch.randn(3, 90, 101)
    assert not average(members, [gradients[0] * factor, *gradients[1:]], bits).norm() < 1e9
    assert average(members, gradients, bits).norm().item() == pytest.approx(gradients.mean(0).norm().item(), rel=0.2)


@pytest.mark.parametrize("bits", [8, 4, 2])
def test_gradient_after_a_large_one_is_as_exact_as_any(bits):
    gradients = torch.randn(3, 90, 101)
    usual_error = (average(make_group(), gradients, bits) - gradients.mean(0)).norm()

    members = make_group()
    average(members, 500 * torch.randn_like(gradients), bits)
    assert (average(members, gradients, bits) - gradients.mean(0)).norm() < 1.2 * usual_error


def test_zeros_stay_zeros_and_missing_gradients_count_as_zeros():
    members, gradients = make_group(), torch.randn(3, 90, 101)
    torch.testing.assert_close(average(members, [None, gradients[1], None], 8), gradients[1] / 3, atol=0.005, rtol=0.04)
    assert not average(members, 0 * gradients, 8).any()
    assert average(members, [None] * 3, 8) is None
    assert all(each.model.bias.grad is None for each in members.values())


def test_sparse_mean_has_the_rows_of_all_members_also_those_with_zeros():
    members = make_group(lambda: nn.Embedding(500, 3, sparse=True))
    rows = [([7, 7, 400], 3.0), ([8], 0.0)]
    gradients = [
        torch.sparse_coo_tensor([each], torch.full((len(each), 3), value), (500, 3), check_invariants=True)
        for each, value in rows
    ]
    mean = average(members, [*gradients, None], 32)
    assert mean.indices().tolist() == [[7, 8, 400]]
    assert mean.values()[:, 0].tolist() == [2, 0, 1]


def test_gradients_keep_their_dtype_and_memory_format():
    members = make_group(lambda: nn.Conv2d(5, 7, 3).to(torch.bfloat16, memory_format=torch.channels_last))
    gradient = torch.randn_like(members["a"].model.weight)
    mean = average(members, [None, gradient, 2 * gradient], 32)
    torch.testing.assert_close(mean, gradient, check_stride=True, rtol=0, atol=0)


def test_statistic_that_overflows_in_one_member_goes_back_to_the_previous_mean():
    members = make_group(lambda: nn.BatchNorm1d(5))
    for value, expected in [(4, 2), (torch.nan, 2), (5, 3)]:
        members["b"].model.running_var.fill_(value)
        average(members, torch.ones(3, 5), 8)
        assert [each.model.running_var[0].item() for each in members.values()] == pytest.approx([expected] * 3)


def test_eight_bits_keep_columns_that_are_ten_thousand_times_smaller():
    members, scales = make_group(), torch.logspace(-4, 0, 101)[torch.randperm(101)]
    gradients = torch.randn(3, 90, 101) * scales
    errors = (average(members, gradients, 8) - gradients.mean(0)).norm(dim=0) / gradients.mean(0).norm(dim=0)
    assert errors.max() < 0.2


@pytest.mark.parametrize("bits", [16, 8, 4, 2])
def test_residual_does_not_revive_a_pruned_weight(bits):
    members, gradients, is_kept = make_group(), torch.randn(3, 90, 101), torch.rand(90, 101) < 0.5
    average(members, gradients, bits)
    assert not average(members, gradients * is_kept / 10, bits)[~is_kept].any()


def test_message_that_no_mean_has_counted_leaves_no_residual():
    members, gradients = make_group(), torch.randn(3, 90, 101)
    members["a"].model.weight.grad = torch.randn(90, 101)
    members["a"].codec.encode(members["a"].layout.whole_format(4, "gradients"), members["a"].message)
    assert average(members, gradients, 4).equal(average(make_group(), gradients, 4))
