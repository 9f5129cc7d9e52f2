"""The warning that rounds move the swarm's mean, from the sketches of real rounds."""

from dataclasses import replace

import pytest
import torch

from ray_gossip.hive import quantized_mean
from tests.unit.gossip.local_swarm import LocalSwarm
from tests.unit.telemetry.test_diagnostics import Watched
from tests.unit.telemetry_records import report

SIZE = 8192


def train(swarm, num_rounds, *, disagreement=0.0):
    """Yields the reports of each round of a fine-tuning. Each peer also pulls its own way by `disagreement`."""
    noise = torch.Generator().manual_seed(0)
    pulls = torch.randn(len(swarm.peers), SIZE, generator=noise)
    for round in range(num_rounds):
        for peer, pull in zip(swarm.peers, pulls - pulls.mean(dim=0), strict=True):
            peer.weights += 1e-6 * (torch.randn(SIZE, generator=noise) + 0.1 + disagreement * pull)
        reports = []
        for group, result in zip(swarm.groups(round), swarm.run_round(), strict=True):
            for index, peer in ((index, swarm.peers[index]) for index in group):
                encoding = peer.quantizer.chooser.encoding
                before = peer.layout.message(peer.message, encoding).sketch.double().numpy()
                after = before + peer.averager.measure_change(peer.message, encoding, result.encoding)[1]
                sketches = {"before": tuple(before.tolist()), "after": tuple(after.tolist())}
                reports.append(
                    replace(report(index, round, **sketches), group=tuple(group), fragment_share=result.fragment_share)
                )
        yield reports


def watch(rounds, **gossip):
    watched = Watched(4, **gossip)
    for reports in rounds:
        watched.see(reports)
    return watched.state, [text for text in watched.warnings if "the swarm's mean" in text]


def make_swarm(**options):
    return LocalSwarm(4, torch.randn(SIZE, generator=torch.Generator().manual_seed(1)), **options)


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


def round_means_coarsely(monkeypatch):
    """Makes owners round each mean to 16 bits of the weights, which erases small updates."""
    exact = quantized_mean._weighted_mean
    monkeypatch.setattr(quantized_mean, "_weighted_mean", lambda *args: exact(*args).mul(2**14).round().div(2**14))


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
