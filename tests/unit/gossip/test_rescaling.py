"""The rescaled mean, on the real arithmetic of rounds and with real optimizers."""

from dataclasses import replace

import pytest
import torch

from ray_gossip.config import parse
from ray_gossip.errors import ConfigError
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.training.optimizer_update import UpdateTracker, describe_update
from tests.unit.gossip.local_swarm import LocalSwarm
from tests.unit.telemetry_records import report

SIZE, LR = 8192, 0.01
WIDTHS = [{"compression": "4bit"}, {"compression": "2bit"}, {"uncompressed_steps": 0.1}]


def train(gradient, num_steps=40, *, weight_decay=0.0, kind=torch.optim.AdamW, failing=(), **options):
    """Returns the start, and the swarm after four peers have trained on `gradient(noise)`."""
    noise = torch.Generator().manual_seed(0)
    start = torch.randn(SIZE, generator=noise)
    swarm = LocalSwarm(4, start, **{"rescale": True} | options)
    optimizers = [kind(peer.state.model.parameters(), LR, weight_decay=weight_decay) for peer in swarm.peers]
    for step in range(num_steps):
        for peer, optimizer in zip(swarm.peers, optimizers, strict=True):
            (parameter,) = parameters = peer.state.averaged.current_parameters()
            parameter.grad = gradient(noise)
            optimizer.step()
            peer.update = describe_update(parameters, optimizer) if swarm.gossip.rescale else None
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


@pytest.mark.parametrize("width", WIDTHS, ids=str)
def test_swarm_moves_as_far_as_ddp_both_where_noise_dominates_and_where_peers_agree(width):
    start, swarm = train(noisy_and_clear, **width)
    _, plain = train(noisy_and_clear, rescale=False, **width)
    ddp, rescaled, unscaled = (
        (each - start).view(2, -1).mean(dim=1)
        for each in (train_alone(start, noisy_and_clear), swarm.values.mean(dim=0), plain.values.mean(dim=0))
    )
    assert (rescaled / ddp).tolist() == pytest.approx([1, 1], abs=0.15)
    assert (unscaled / ddp).tolist() == pytest.approx([0.5, 1], abs=0.1)


@pytest.mark.parametrize("width", WIDTHS, ids=str)
def test_values_without_gradient_decay_as_in_one_process(width):
    trains = torch.arange(SIZE) // 16 % 2 == 0  # rows that share each block with rows that train

    def gradient(noise):
        return torch.randn(SIZE, generator=noise) * trains

    start, swarm = train(gradient, weight_decay=1.0, **width)
    kept = swarm.values.mean(dim=0)[~trains] @ start[~trains].double() / start[~trains].square().sum()
    assert float(kept) == pytest.approx((1 - LR) ** 40, rel=0.005)


def test_sgd_gets_plain_mean():
    _, swarm = train(noisy_and_clear, kind=torch.optim.SGD, compression="4bit")
    _, plain = train(noisy_and_clear, kind=torch.optim.SGD, compression="4bit", rescale=False)
    assert torch.equal(swarm.values, plain.values)


def test_members_keep_equal_references_through_lost_round():
    _, swarm = train(noisy_and_clear, weight_decay=0.1, failing=[5], compression="8bit")
    first, *others = (peer.references[0] for peer in swarm.peers)
    assert all(each.id == first.id and torch.equal(each.values, first.values) for each in others)
    assert (swarm.values - swarm.values[0]).abs().max() < LR


def test_block_that_holds_any_value_of_other_optimizer_is_not_normalized():
    update = OptimizerUpdate([100, 60, 96], [1.0] * 3, [True, False, True])
    assert update.normalized_blocks(range(4), 64).tolist() == [True, False, False, True]
    assert update.normalized_blocks(range(2, 5), 64).tolist() == [False, True, True]


def test_only_decoupled_decay_of_parameter_with_gradient_counts():
    parameters = [torch.ones(2, requires_grad=True) for _ in range(3)]
    parameters[0].grad = torch.ones(2)
    update = describe_update(parameters, torch.optim.AdamW(parameters[:2], 0.5, weight_decay=0.5))
    assert (update.decay_factors, update.is_normalized) == ([0.75, 1, 1], [True, True, False])
    assert describe_update(parameters, torch.optim.Adam(parameters, 0.5, weight_decay=0.5)).decay_factors == [1, 1, 1]


@pytest.mark.parametrize(
    ("changes", "advice"),
    [({}, None), ({"staleness_steps": 1}, "overlap=false"), ({"fragment_share": 0.5}, "they send fragments")],
    ids=str,
)
def test_only_step_after_whole_mean_on_time_is_rescaled_and_run_says_if_that_is_rare(changes, advice):
    (peer,) = LocalSwarm(1, torch.ones(4)).peers
    peer.state.optimizer = torch.optim.Adam(peer.state.model.parameters())
    tracker = UpdateTracker(notices := [])
    for step in range(1, 300):
        update = tracker.single_update(step, peer.state)
        assert (update is not None) == (step > 1 and not advice)
        fields = {"local_step": step, "staleness_steps": 0, "fragment_share": 1.0, "rescale_factor": update and 2.0}
        tracker.record_round(replace(report(0, step), **fields | changes), num_axes=1)
    assert tracker.single_update(301, peer.state) is None
    assert [advice in each.text for each in notices] == ([True] if advice else [])


@pytest.mark.parametrize("gossip", [{"alpha": 0.5}, {"steps": 4}, {"compression": "int8"}], ids=str)
def test_settings_that_cannot_rescale_are_refused(gossip):
    with pytest.raises(ConfigError, match="rescale"):
        parse({"gossip": {"rescale": True, **gossip}})
