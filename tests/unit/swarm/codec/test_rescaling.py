"""The gain and common second moments, on the real arithmetic of rounds and with real optimizers."""

import pytest
import torch

from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from tests.unit.swarm.codec.local_swarm import LocalSwarm
from tests.unit.swarm.codec.recipes import OwnDecayAdamW

pytestmark = pytest.mark.usefixtures("mixed_arithmetic")

SIZE, LR = 8192, 0.01
WIDTHS = [{"compression": "4bit"}, {"compression": "2bit"}, {"uncompressed_steps": 0.1}]


def train(
    gradient,
    num_steps=40,
    *,
    weight_decay=0.0,
    kind=torch.optim.AdamW,
    failing=(),
    scales=(1,) * 4,
    num_tensors=1,
    **options,
):
    """Returns the start, and the swarm after four peers have trained on `gradient(noise)`, each times its scale."""
    noise = torch.Generator().manual_seed(0)
    start = torch.randn(SIZE, generator=noise)
    swarm = LocalSwarm(4, [*start.chunk(num_tensors)], waiting_bits=4, **options)
    for peer in swarm.peers:
        peer.state.optimizer = kind(peer.state.parameters, LR, weight_decay=weight_decay)
        peer.state.optimizer.register_step_post_hook(peer.state.optimizer_steps.record)
    for step in range(num_steps):
        for peer, scale in zip(swarm.peers, scales, strict=True):
            for parameter, part in zip(peer.state.parameters, gradient(noise).chunk(num_tensors), strict=True):
                parameter.grad = part * scale
            peer.state.optimizer.step()
        swarm.run_round(failing=[0] if step in failing else [])
    return start, swarm


def train_alone(start, gradient, num_steps=40, *, weight_decay=0.0):
    """Returns what DDP makes of four such gradients at each step."""
    noise, parameter = torch.Generator().manual_seed(1), start.clone().requires_grad_()
    optimizer = torch.optim.AdamW([parameter], LR, weight_decay=weight_decay)
    for _ in range(num_steps):
        parameter.grad = sum(gradient(noise) for _ in range(4)) / 4
        optimizer.step()
    return parameter.detach().double()


def noisy_and_clear(noise):
    """The first half is mostly noise, and the peers agree on the second."""
    return torch.randn(SIZE, generator=noise) + torch.tensor([0.1, 30.0]).repeat_interleave(SIZE // 2)


SETTINGS = [
    {"group_size": 2, "alpha": 0.5},
    {"group_size": 2, "schedule": "random"},
    {"compression": "none", "robust": "clip"},
    {"compression": "8bit", "fragments": 2},
]


@pytest.mark.thorough
@pytest.mark.parametrize("width", WIDTHS + SETTINGS, ids=str)
def test_gain_lengthens_steps_where_noise_dominates_and_not_where_peers_agree(width):
    start, swarm = train(noisy_and_clear, 60, num_tensors=2, **width)
    _, plain = train(noisy_and_clear, 60, num_tensors=2, rescale=False, **width)
    ddp, rescaled, unscaled = (
        (each - start).view(2, -1).mean(dim=1)
        for each in (train_alone(start, noisy_and_clear, 60), swarm.values.mean(dim=0), plain.values.mean(dim=0))
    )
    # Momentum leaves 1/19 of the noise's variance, so the agreement is 0.16, and the gain 1.64 where DDP has 1.97.
    assert (rescaled / ddp).tolist() == pytest.approx([0.83, 1], abs=0.04)
    assert (unscaled / ddp).tolist() == pytest.approx([0.5, 1], abs=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("width", WIDTHS, ids=str)
def test_values_without_gradient_decay_as_in_one_process(width):
    trains = torch.arange(SIZE) // 16 % 2 == 0  # rows that share each block with rows that train

    def gradient(noise):
        return torch.randn(SIZE, generator=noise) * trains

    start, swarm = train(gradient, weight_decay=1.0, **width)
    kept = swarm.values.mean(dim=0)[~trains] @ start[~trains].double() / start[~trains].square().sum()
    assert float(kept) == pytest.approx((1 - LR) ** 40, rel=0.005)


@pytest.mark.usefixtures("each_arithmetic")  # it compares the bits of two runs
def test_sgd_gets_plain_mean():
    _, swarm = train(noisy_and_clear, kind=torch.optim.SGD, compression="4bit")
    _, plain = train(noisy_and_clear, kind=torch.optim.SGD, compression="4bit", rescale=False)
    assert torch.equal(swarm.values, plain.values)


def test_members_keep_equal_references_through_lost_round():
    _, swarm = train(noisy_and_clear, weight_decay=0.1, failing=[5], compression="8bit")
    first, *others = (peer.references[0] for peer in swarm.peers)
    assert all(each.id == first.id and torch.equal(each.values, first.values) for each in others)
    assert (swarm.values - swarm.values[0]).abs().max() < LR


@pytest.mark.thorough
@pytest.mark.parametrize("waiting_bits", [0, 4])
@pytest.mark.parametrize("compression", ["2bit", "4bit", "8bit"])
@pytest.mark.parametrize("is_set_later", [False, True])
def test_mask_that_decays_does_not_shake_its_neighbours(compression, waiting_bits, is_set_later):
    noise, start = torch.Generator().manual_seed(0), torch.zeros(81)
    start[0] = 0 if is_set_later else -1e9
    swarm = LocalSwarm(2, [start, torch.zeros(9)], waiting_bits=waiting_bits, compression=compression)
    for peer in swarm.peers:
        peer.weights[0] = -1e9
        peer.state.optimizer = torch.optim.AdamW(peer.state.parameters, 1e-4)
        peer.state.optimizer.register_step_post_hook(peer.state.optimizer_steps.record)
    for step in range(1, 81):
        for peer in swarm.peers:
            for each in peer.state.parameters:
                each.grad = torch.randn(each.shape, generator=noise)
            peer.state.optimizer.step()
        swarm.run_round()
        assert swarm.values[:, 1:].abs().max() < 3e-4 * step
    first, second = swarm.values[:, 64 if is_set_later else 1 :]
    assert (first - second).norm() < 0.1 * first.norm()


def second_moments(swarm):
    return torch.stack([peer.state.optimizer.state[peer.state.parameters[0]]["exp_avg_sq"] for peer in swarm.peers])


@pytest.mark.thorough
@pytest.mark.parametrize(("is_on", "ratio"), [(None, (1, 2)), (False, (500, 2000))])
def test_peers_with_gradients_of_different_sizes_get_common_second_moments(is_on, ratio):
    _, swarm = train(noisy_and_clear, 100, scales=(1, 1, 1, 32), average_second_moments=is_on)
    first, *_, last = second_moments(swarm).mean(dim=1)
    assert ratio[0] < last / first < ratio[1]


@pytest.mark.thorough
def test_second_moments_of_any_magnitude_keep_their_sum_and_stay_positive():
    magnitudes = torch.logspace(-15, 15, SIZE)

    def gradient(noise):
        return magnitudes * (1 + torch.rand(SIZE, generator=noise))

    common, own = (
        second_moments(train(gradient, 60, scales=(1, 1e-3, 1, 10), average_second_moments=is_on)[1]).double()
        for is_on in (True, False)
    )
    assert (common > 0).all()
    assert ((common.sum(dim=0) / own.sum(dim=0) - 1).abs() < 0.02).all()


def test_second_moment_that_has_overflowed_costs_no_round_and_stays_in_its_peer():
    spikes = iter([1e22])
    _, swarm = train(lambda noise: torch.randn(SIZE, generator=noise) * next(spikes, 1))
    assert second_moments(swarm).isfinite().all(dim=1).tolist() == [False, True, True, True]


class OtherAdam(torch.optim.AdamW):
    def step(self):
        (parameter,) = self.param_groups[0]["params"]
        self.state[parameter] = self.make_state(parameter)
        parameter.data.sub_(LR * parameter.grad.sign())


@pytest.mark.parametrize(
    "make_state",
    [
        lambda parameter: {"exp_avg_sq": parameter.grad.square()},
        lambda parameter: {"exp_avg_sq": parameter.grad.square().mean(), "step": 1},
        lambda parameter: {"exp_avg_sq": torch.ones_like(parameter, dtype=torch.uint8), "step": 1},
    ],
    ids=["without step", "one for the tensor", "8 bits"],
)
def test_subclass_with_another_state_keeps_its_second_moments(make_state, monkeypatch):
    monkeypatch.setattr(OtherAdam, "make_state", staticmethod(make_state), raising=False)
    _, swarm = train(noisy_and_clear, 5, kind=OtherAdam)
    state = swarm.peers[0].state
    (parameter,) = state.parameters
    assert torch.equal(state.optimizer.state[parameter]["exp_avg_sq"], make_state(parameter)["exp_avg_sq"])
    assert state.optimizer_steps.second_moment(state.parameters, 0) is None


@pytest.mark.parametrize("setting", [{"steps": 4}, {"outer": "nesterov"}, {"fragments": 4}], ids=str)
def test_rare_rounds_and_outer_optimizer_get_no_gain(setting):
    _, swarm = train(noisy_and_clear, **setting)
    assert swarm.peers[0].state.step_gain.gains is None


def test_tensor_whose_sample_misses_its_updates_gets_the_gain_of_the_others():
    trains = (torch.arange(SIZE) == 1) | (torch.arange(SIZE) >= SIZE // 2)
    _, swarm = train(lambda noise: torch.randn(SIZE, generator=noise) * trains, num_tensors=2)
    assert swarm.peers[0].gain_control.gains.factors == pytest.approx([2, 2], abs=0.15)


@pytest.mark.thorough
def test_fragments_of_two_bits_keep_the_gain_until_their_cycle_is_long():
    def gain_with(fragments):
        _, swarm = train(lambda noise: torch.randn(SIZE, generator=noise), compression="2bit", fragments=fragments)
        return swarm.peers[0].gain_control.mean_gain

    whole = gain_with(1)
    assert gain_with(8) == pytest.approx(whole)
    assert 1 < gain_with(20) < (1 + whole) / 2
    assert gain_with(32) is None


def test_gain_fades_with_small_fragments():
    gains = [
        train(lambda noise: torch.randn(SIZE, generator=noise), fragments=each)[1].peers[0].gain_control.mean_gain
        for each in (2, 3)
    ]
    assert gains == pytest.approx([2, 1.5], abs=0.1)


def test_gain_ends_when_rounds_stop_averaging_or_the_peer_is_alone():
    _, swarm = train(noisy_and_clear, num_tensors=2)
    for _ in range(20):
        swarm.run_round(absent=[0])
    assert [peer.gain_control.gains is None for peer in swarm.peers] == [True, False, False, False]
    del swarm.peers[:3]
    swarm.run_round()
    assert swarm.peers[0].gain_control.gains is None


def test_step_of_subclass_that_calls_its_parent_counts_once():
    parameters, steps, are_new = [torch.ones(2, requires_grad=True)], OptimizerSteps(), []
    torch.optim.AdamW(parameters)  # from now on, the parent's step calls hooks too
    optimizer = OwnDecayAdamW(parameters, LR)
    optimizer.register_step_post_hook(lambda *arguments: are_new.append(steps.record(*arguments)))
    for _ in range(3):
        optimizer.step(lambda: None)
    assert sum(are_new) == 3


@pytest.mark.parametrize("given", ["Lion", ["Lion"], {"Lion": 0.1}, {"Lion": "1 - lr"}, {"timm.Lion": 0}], ids=str)
def test_wrong_declaration_gets_an_example(given):
    with pytest.raises(ConfigError, match=r"lr \* weight_decay"):
        parse({"gossip": {"normalized_optimizers": given}})
