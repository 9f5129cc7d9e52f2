import pytest
import torch
from torch import nn

from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps


def find_limit(limit_at, *, num_steps=60, kind=torch.optim.SGD, dtype=torch.float32, noise=1.0, **options):
    """Returns the detected limit. Gradients have a norm of about 11, and the last tensor has none."""
    generator, steps = torch.Generator().manual_seed(0), OptimizerSteps()
    parameters = [torch.ones(size, dtype=dtype, requires_grad=True) for size in (40, 20, 3)]
    optimizer = kind(parameters, lr=0.1, **options)
    optimizer.register_step_post_hook(steps.record)
    for step in range(num_steps):
        for each in parameters[:2]:
            each.grad = (1 + noise * torch.randn(each.shape, generator=generator)).to(dtype)
        nn.utils.clip_grad_norm_(parameters, limit_at(step))
        optimizer.step()
        steps.watch_for_clip()
    return steps.active_clip_limit(parameters)


@pytest.mark.parametrize(
    "options", [{}, {"dtype": torch.bfloat16}, {"momentum": 0.9, "nesterov": True, "foreach": True}], ids=str
)
def test_active_clip_is_detected(options):
    assert find_limit(lambda _: 0.25, **options) == pytest.approx(0.25, rel=0.01)


def test_clip_that_becomes_active_later_is_detected():
    assert find_limit(lambda step: 100 if step < 60 else 1, num_steps=1000) == pytest.approx(1)


@pytest.mark.parametrize(("limit", "noise"), [(100, 1), (100, 1e-2), (100, 1e-4), (100, 0)])
def test_idle_clip_and_steady_gradients_are_not_reported(limit, noise):
    assert find_limit(lambda _: limit, noise=noise) is None


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_clip_of_only_the_largest_gradients_is_detected(kind):
    assert find_limit(lambda _: 11.5, kind=kind) == pytest.approx(11.5)
