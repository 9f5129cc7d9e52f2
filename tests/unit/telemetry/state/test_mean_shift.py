"""The warning that rounds move the swarm's mean, from the sketches of real rounds."""

from dataclasses import replace

import pytest
import torch

from ray_gossip.swarm.codec import slice_mean
from ray_gossip.swarm.codec.sketch import ChangeMeter
from tests.unit.swarm.codec.local_swarm import LocalSwarm
from tests.unit.telemetry.warnings.test_diagnostics import Watched
from tests.unit.telemetry_records import report

SIZE = 8192


def train(swarm, num_rounds, *, disagreement=0.0):
    """Yields the reports of each round of a fine-tuning. Each peer also pulls its own way by `disagreement`."""
    noise = torch.Generator().manual_seed(0)
    pulls = torch.randn(len(swarm.peers), SIZE, generator=noise)
    for round in range(num_rounds):
        for peer, pull in zip(swarm.peers, pulls - pulls.mean(dim=0), strict=True):
            change = torch.randn(SIZE, generator=noise) + 0.1 + disagreement * pull
            if peer.state.optimizer is None:
                peer.weights += 1e-6 * change
            else:
                peer.state.parameters[0].grad = change
                peer.state.optimizer.step()
        reports = []
        for group, result in zip(swarm.groups(round), swarm.run_round(), strict=True):
            for index, peer in ((index, swarm.peers[index]) for index in group):
                sent = peer.codec.planner.plan.format
                before = peer.layout.message(peer.message, sent).summary[1:].double().numpy()
                _, change = ChangeMeter(peer.layout).measure(peer.message, sent, peer.answer, result.plan.format)
                sketches = {"before": tuple(before.tolist()), "after": tuple((before + change).tolist())}
                fields = {"group": tuple(group), "fragment_share": result.fragment_share}
                reports.append(replace(report(index, round, **sketches), **fields))
        yield reports


def watch(rounds, **gossip):
    watched = Watched(4, **gossip)
    for reports in rounds:
        watched.see(reports)
    return watched.state, [text for text in watched.warnings if "the swarm's mean" in text]


def distort_means(monkeypatch, distort):
    exact = slice_mean._weighted_mean
    monkeypatch.setattr(slice_mean, "_weighted_mean", lambda *args: distort(exact(*args)))
    monkeypatch.setattr(slice_mean.CACHE, "get", lambda **_: None)  # the kernels would bypass the fault


def make_swarm(**options):
    return LocalSwarm(4, torch.randn(SIZE, generator=torch.Generator().manual_seed(1)), **options)


@pytest.mark.thorough
@pytest.mark.parametrize("disagreement", [0.0, 30.0])
@pytest.mark.parametrize(
    "options",
    [
        {"compression": "none"},
        {"compression": "2bit"},
        {"compression": "2bit", "group_size": 2, "fragments": 2, "is_shared": False},
        {"compression": "int8", "group_size": 2, "schedule": "random"},
    ],
    ids=str,
)
def test_rounds_that_keep_the_mean_give_no_warning(options, disagreement):
    state, warnings = watch(train(make_swarm(**options), 80, disagreement=disagreement))
    assert state.last_round.mean_shift is not None
    assert warnings == []


@pytest.mark.thorough
@pytest.mark.parametrize("is_faulty", [False, True])
def test_gain_counts_as_a_part_of_the_local_steps(is_faulty, monkeypatch):
    swarm = make_swarm(compression="4bit", waiting_bits=4, average_second_moments=False)
    for peer in swarm.peers:
        peer.state.optimizer = torch.optim.AdamW(peer.state.parameters, 1e-4)
        peer.state.optimizer.register_step_post_hook(peer.state.optimizer_steps.record)
    if is_faulty:
        distort_means(monkeypatch, torch.neg)
    state, warnings = watch(train(swarm, 80))
    assert state.last_round.mean_shift is not None
    assert len(warnings) == is_faulty


def round_means_coarsely(monkeypatch):
    """Makes owners round each mean to 16 bits of the weights, which erases small updates."""
    distort_means(monkeypatch, lambda mean: mean.mul(2**14).round().div(2**14))


def test_rounds_that_erase_small_updates_give_warning(monkeypatch):
    round_means_coarsely(monkeypatch)
    _, (warning,) = watch(train(make_swarm(compression="none"), 80))
    assert warning.startswith("warning: rounds have moved the swarm's mean by ")


def test_weighted_rounds_may_move_the_mean(monkeypatch):
    round_means_coarsely(monkeypatch)
    assert watch(train(make_swarm(compression="none"), 80), weight_by_samples=True)[1] == []


def test_sampled_rounds_give_no_verdict():
    state, _ = watch([*train(make_swarm(compression="2bit"), 80)][::2])
    assert state.last_round.mean_shift is None
