"""What a transfer, a reset and a checkpoint do to an optimizer's state."""

import copy

import pytest
import torch

from ray_gossip.state.optimizers.optimizer_state import (
    export_optimizer_state,
    import_optimizer_state,
    optimizer_state_bytes,
    param_group_counters,
    param_groups_with_counters,
    reset_optimizer_state,
)


@pytest.fixture(params=["adan", "lamb", "lookahead_lamb"])
def counting(request):
    """Builds an optimizer that creates `group["step"]`: an int for Adan, and a tensor for Lamb."""
    optim = pytest.importorskip("timm.optim")
    return lambda parameters: optim.create_optimizer_v2(parameters, request.param, lr=0.1)


def trained(build, num_steps, dtype=torch.float32, **options):
    optimizer = build([torch.nn.Parameter(torch.ones(4, 8, dtype=dtype).t())], **options)
    for _ in range(num_steps):
        step_from_ones(optimizer)
    return optimizer


def step_from_ones(optimizer):
    (parameter,) = optimizer.param_groups[0]["params"]
    parameter.data.fill_(1)
    parameter.grad = torch.linspace(-1, 2, 32).view(4, 8).t().to(parameter.dtype)
    optimizer.step()
    return parameter.detach()


def assert_same_next_step(one, other):
    assert torch.equal(step_from_ones(one), step_from_ones(other))
    assert one.param_groups[0]["step"] == other.param_groups[0]["step"]


@pytest.mark.parametrize(("donor_steps", "own_steps"), [(3, 0), (3, 1), (0, 2)])
def test_import_replaces_keys_created_by_first_step(counting, donor_steps, own_steps):
    donor, joiner = trained(counting, donor_steps), trained(counting, own_steps)
    import_optimizer_state(joiner, export_optimizer_state(donor))
    assert_same_next_step(joiner, donor)


def test_reset_restarts_step_count_and_keeps_user_keys(counting):
    optimizer = trained(counting, 3)
    optimizer.param_groups[0]["layer"] = 7
    reset_optimizer_state(optimizer)
    assert optimizer.param_groups[0]["layer"] == 7
    assert_same_next_step(optimizer, trained(counting, 0))


@pytest.mark.parametrize("own_steps", [0, 1])
def test_checkpoint_restores_keys_created_by_first_step(counting, own_steps):
    saved, resumed = trained(counting, 3), trained(counting, own_steps)
    groups = param_groups_with_counters(resumed, param_group_counters(saved))
    resumed.load_state_dict(copy.deepcopy({"state": saved.state_dict()["state"], "param_groups": groups}))
    assert_same_next_step(resumed, saved)


def test_import_overwrites_numbers_and_tensors_but_keeps_hyperparameters():
    donor, joiner = trained(torch.optim.Adam, 1), trained(torch.optim.Adam, 0, lr=0.5)
    torch.optim.lr_scheduler.OneCycleLR(donor, 1.0, total_steps=10)
    torch.optim.swa_utils.SWALR(donor, 0.1)
    numbers = {"scale": 2.0, "step": 1, "count": 3}
    donor.param_groups[0].update(numbers, schedule=print, limit=torch.tensor(torch.inf), sums=torch.ones(2))
    joiner.param_groups[0].update(scale=4.0, step=9, max_lr=7.0)
    expected = joiner.param_groups[0] | numbers

    import_optimizer_state(joiner, export_optimizer_state(donor))
    assert joiner.param_groups[0].pop("sums").tolist() == [1, 1]
    assert joiner.param_groups[0] == expected


def test_user_keys_do_not_require_same_number_of_groups():
    donor, joiner = trained(torch.optim.Adam, 1), trained(torch.optim.Adam, 0)
    donor.add_param_group({"params": [], "scale": 2.0})
    import_optimizer_state(joiner, export_optimizer_state(donor))
    assert joiner.state


@pytest.mark.parametrize("build", [torch.optim.Adam, torch.optim.AdamW])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("options", [{}, {"fused": True}, {"amsgrad": True}])
def test_compact_adam_sends_only_rounded_second_moment(build, dtype, options):
    donor, joiner = trained(build, 3, dtype, **options), trained(build, 0, dtype, **options)
    exported = {key: each.contiguous() for key, each in export_optimizer_state(donor, is_compact=True).items()}
    sent_bytes = sum(each.nbytes for key, each in exported.items() if key.endswith("tensor"))
    assert sent_bytes == optimizer_state_bytes(donor, is_compact=True) == 4 + 32 * (4 if "amsgrad" in options else 2)

    import_optimizer_state(joiner, exported)
    for name, value in donor.state_dict()["state"][0].items():
        value.copy_(0 if name == "exp_avg" else value.bfloat16())
    torch.testing.assert_close(joiner.state_dict()["state"], donor.state_dict()["state"], rtol=0, atol=0)
    assert torch.equal(step_from_ones(joiner), step_from_ones(donor))


@pytest.mark.parametrize("build", [torch.optim.NAdam, type("Adam", (torch.optim.Adam,), {})])
def test_other_optimizers_with_adams_keys_travel_whole(build):
    donor = trained(build, 3)
    torch.testing.assert_close(export_optimizer_state(donor, is_compact=True), export_optimizer_state(donor))


def test_compact_import_keeps_the_momentum_that_rounds_can_average():
    donor, joiner = (trained(torch.optim.SGD, num_steps, momentum=0.9) for num_steps in (3, 1))
    import_optimizer_state(joiner, export_optimizer_state(donor, is_compact=True))
    torch.testing.assert_close(joiner.state_dict()["state"], donor.state_dict()["state"], rtol=0, atol=0)
