from types import SimpleNamespace

import pytest
import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.gossip.mean_notices import MeanNotices
from ray_gossip.swarm.protocol.members import Member


def notices_after(
    num_rounds, *, interval, factor=None, num_unseen_steps=0, optimizer=torch.optim.AdamW, has_compared=True, **gossip
):
    state = SimpleNamespace(parameters=[torch.ones(2, requires_grad=True)], optimizer_steps=OptimizerSteps())
    state.parameter_names = ["weight"]
    state.step_gain = SimpleNamespace(has_run_out_of_memory=False)
    state.parameters[0].sum().backward()
    optimizer = optimizer(state.parameters, lr=0.1)
    optimizer.step()
    state.optimizer_steps.record(optimizer)
    for _ in range(num_unseen_steps):
        state.optimizer_steps.end_local_step()
    members = [Member(peer_id="a", peer_index=0), Member(peer_id="b", peer_index=1)]
    network = SimpleNamespace(view=SimpleNamespace(training=members), notices=[])
    notices = MeanNotices(
        GossipConfig(**gossip),
        network,
        SimpleNamespace(repeated=(), estimator=SimpleNamespace(has_compared=has_compared)),
    )
    report = SimpleNamespace(
        outcome="averaged", rescale_factor=factor, interval_steps=interval, peer_index=0, group=(0, 1)
    )
    for _ in range(num_rounds):
        notices.record_round(report, state)
    return [notice.text for notice in network.notices]


@pytest.mark.parametrize(("num_rounds", "interval"), [(64, 1), (13, 20)])
def test_plain_mean_is_named_once_also_if_rounds_are_rare(num_rounds, interval):
    assert not notices_after(num_rounds - 1, interval=interval)
    (text,) = notices_after(num_rounds, interval=interval)
    assert "most steps are not rescaled" in text
    assert notices_after(3 * num_rounds, interval=interval) == [text]


@pytest.mark.parametrize(("steps", "fragments"), [(1, 4), (2, 2)])
def test_fragments_that_turn_off_the_gain_are_named_at_a_fixed_pace(steps, fragments):
    (text,) = notices_after(64, interval=steps, steps=steps, fragments=fragments, compression="4bit")
    assert f"needs more samples than DDP: gossip.fragments={fragments} " in text


def test_missing_kernels_are_named_once(monkeypatch):
    monkeypatch.setattr(CACHE, "failure", "no space left")
    (text,) = notices_after(3, interval=1)
    assert text == "rounds on this node use torch instead of the faster CPU kernels: no space left"


def test_plain_mean_of_sgd_needs_no_notice():
    assert not notices_after(64, interval=1, optimizer=torch.optim.SGD)


@pytest.mark.parametrize(("robust", "reason"), [("clip", "needs groups of 4"), ("none", "another gossip.rescale")])
def test_peer_that_has_nobody_to_compare_with_says_why(robust, reason):
    (text,) = notices_after(64, interval=1, factor=1.0, has_compared=False, robust=robust)
    assert reason in text


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.Adamax])
def test_notice_of_rescaling_makes_no_promise_and_no_excuse(optimizer):
    (text,) = notices_after(128, interval=1, factor=1.5, optimizer=optimizer)
    assert text == "peers rescale their steps (gossip.rescale) for all parameters"


def test_steps_that_run_no_hook_are_named():
    """The replays of a CUDA graph run no Python."""
    (text,) = notices_after(64, interval=1, factor=1.0, num_unseen_steps=64)
    assert text.startswith("for all parameters, no optimizer's step")
