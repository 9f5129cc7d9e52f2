"""The gain on real optimizers, against the same optimizers with a higher learning rate and the same decay."""

import numpy as np
import pytest
import torch
from torch import nn

from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers import step_gain
from ray_gossip.state.optimizers.step_gain import Gains
from ray_gossip.state.tensors.model_state import ModelState

GAIN, LR, DECAY = 2.5, 0.01, 0.5


class Trained:
    """Two tensors, of which only the first has gradients. A first step at the rate 0 makes the optimizer known."""

    def __init__(self, kind=torch.optim.AdamW, *, gain=GAIN, dtype=torch.float32, lr=LR, weight_decay=DECAY, **options):
        self.noise = torch.Generator().manual_seed(0)
        model = nn.ParameterList([(1 + torch.rand(8, 6, 5, 5, generator=self.noise)).to(dtype), torch.ones(3)])
        self.state, (self.weights, self.unused) = LoopState(model, ModelState(model)), model
        self.state.averaged.flat_tensors()
        self.optimizer = kind(model.parameters(), 0.0, weight_decay=weight_decay, **options)
        self.optimizer.register_step_post_hook(self.state.optimizer_steps.record)
        self.gains = Gains([gain] * 2, [1.0] * 2, turn=0) if gain else None
        self.step()
        self.optimizer.param_groups[0]["lr"] = lr

    def backward(self):
        self.weights.grad = torch.randn(self.weights.shape, generator=self.noise).to(self.weights.dtype)

    def step(self, has_closure=False):
        self.state.step_gain.begin_local_step(self.gains)
        self.optimizer.zero_grad()
        self.optimizer.step(self.backward if has_closure else self.backward())
        return self.state.averaged.read_tensor(self.weights).clone()


def with_higher_rate(*arguments, **options):
    return Trained(*arguments, gain=None, **options | {"lr": GAIN * LR, "weight_decay": DECAY / GAIN})


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("options", [{}, {"fused": True}, {"foreach": True}, {"lr": torch.tensor(LR)}], ids=str)
def test_gain_equals_a_higher_rate_with_the_same_decay(options, has_closure):
    trained, expected = Trained(**options), with_higher_rate(**options)
    for _ in range(10):
        torch.testing.assert_close(trained.step(has_closure), expected.step())
    assert trained.unused.tolist() == [1, 1, 1]


def test_later_steps_on_the_cpu_allocate_no_copy():
    trained = Trained(fused=True)
    for _ in range(3):
        trained.step()
    trained.state.step_gain.begin_local_step(trained.gains)
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        trained.optimizer.step()
    assert {"aten::_foreach_lerp_", "aten::_foreach_sub_"} & {each.name for each in profile.function_events}
    assert max(each.self_cpu_memory_usage for each in profile.function_events) < trained.weights.nbytes


def test_gain_works_after_a_step_in_inference_mode():
    trained, expected = Trained(), with_higher_rate()
    with torch.inference_mode():
        torch.testing.assert_close(trained.step(), expected.step())
    torch.testing.assert_close(trained.step(), expected.step())


def test_gain_without_lerp_of_a_list(monkeypatch):
    monkeypatch.setattr(step_gain, "_HAS_LERP_WITH_LIST", False)
    torch.testing.assert_close(Trained().step(), with_higher_rate().step())


def test_decay_that_is_added_to_the_gradient_is_a_part_of_the_update():
    torch.testing.assert_close(
        Trained(torch.optim.Adam).step(), Trained(torch.optim.Adam, gain=None, lr=GAIN * LR).step()
    )


def test_gain_follows_a_loaded_kind_of_decay():
    trained = Trained(torch.optim.NAdam)
    trained.optimizer.load_state_dict(Trained(torch.optim.NAdam, decoupled_weight_decay=True).optimizer.state_dict())
    torch.testing.assert_close(trained.step(), with_higher_rate(torch.optim.NAdam, decoupled_weight_decay=True).step())


@pytest.mark.parametrize("fused", [False, True])
def test_bfloat16_keeps_what_rounding_leaves_of_the_gain(fused):
    trained, plain = (Trained(gain=each, dtype=torch.bfloat16, weight_decay=0, fused=fused) for each in (1.4, None))
    start = trained.weights.detach().float()
    torch.testing.assert_close(trained.step() - start, 1.4 * (plain.step() - start))


def test_step_that_overflows_changes_nothing():
    trained = Trained(fused=True)
    before = trained.step()
    trained.optimizer.found_inf, trained.optimizer.grad_scale = torch.ones(()), torch.ones(())
    assert torch.equal(trained.step(), before)


def test_hooks_of_the_loop_see_the_whole_step():
    trained, seen = Trained(), []
    trained.optimizer.register_step_post_hook(lambda *_: seen.append(trained.weights.detach().clone()))
    assert torch.equal(trained.step(), seen[0])


def test_step_that_raises_leaves_no_stale_copy():
    trained, expected = Trained(), with_higher_rate()
    for each in (trained, expected):
        each.weights.grad = each.weights.grad.to_sparse()
        with pytest.raises(RuntimeError):
            each.optimizer.step()
        each.weights.data.zero_()
        each.backward()
        each.optimizer.step()
    torch.testing.assert_close(trained.weights, expected.weights)


def test_gain_ends_if_the_loop_stops_counting_steps():
    trained = Trained(weight_decay=0, betas=(0.0, 0.0))
    lengths = []
    for _ in range(5):
        before = trained.weights.detach().clone()
        trained.optimizer.step()
        lengths.append(float((trained.weights.detach() - before).abs().median()) / LR)
    assert lengths == pytest.approx([GAIN, GAIN, GAIN, 1, 1], rel=1e-3)
    assert trained.state.step_gain.repeated == {0, 1}


def test_sample_does_not_depend_on_the_memory_format():
    samples = []
    for memory_format in (torch.contiguous_format, torch.channels_last):
        trained = Trained()
        trained.weights.data = trained.weights.data.contiguous(memory_format=memory_format)
        trained.step()
        samples.append(np.frombuffer(trained.state.step_gain.sampler.take_updates(untrained=()), np.int8, offset=8))
    assert samples[0].any()
    assert np.abs(samples[0] - samples[1]).max() <= 1


def test_share_of_a_tensor_as_eps_is_measured():
    trained = Trained(torch.optim.NAdam, eps=torch.tensor(3.0), weight_decay=0)
    trained.optimizer.state.clear()
    for _ in range(2):
        trained.weights.grad = torch.ones_like(trained.weights)
        trained.optimizer.step()
    [(position, divisor, _)] = trained.state.step_gain.sampler.take_divisors()
    assert (position, divisor.linear_share()) == (0, pytest.approx(0.75))


def test_parameter_that_is_listed_twice_gets_the_gain_once():
    trained, expected = Trained(foreach=False), with_higher_rate(foreach=False)
    for each in (trained, expected):
        each.optimizer.param_groups[0]["params"].append(each.weights)
    torch.testing.assert_close(trained.step(), expected.step())


class PassesClosure(torch.optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


def test_subclass_that_passes_the_closure_on_keeps_its_changes():
    expected, trained = with_higher_rate(), Trained(PassesClosure)
    trained.state.optimizer_steps.declare({"PassesClosure": "lr * weight_decay"})
    trained.state.optimizer_steps.record(trained.optimizer)
    for each in (trained, expected):
        each.optimizer.step(lambda each=each: each.weights.data.sub_(0.1))
    torch.testing.assert_close(trained.weights, expected.weights)


@pytest.mark.parametrize("fused", [False, True])
def test_bfloat16_step_inside_float16_autocast(fused):
    trained, expected = (Trained(dtype=torch.bfloat16, fused=fused) for _ in range(2))
    for _ in range(2):  # the first step samples the update, and the second the divisor
        trained.state.step_gain.begin_local_step(trained.gains)
        with torch.autocast("cpu", torch.float16):
            trained.optimizer.step(trained.backward)
        expected.step()
    assert torch.equal(trained.weights, expected.weights)
