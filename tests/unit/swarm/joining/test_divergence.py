"""Which training losses say that the training has gone wrong, and how often a peer is restored then."""

import math
from types import SimpleNamespace

import pytest

from ray_gossip.builtin.loss_spikes import LossSpikeDetector
from ray_gossip.errors import DivergedError
from tests.unit.swarm.joining.test_joining import ScriptedNetwork, entry

HOUR_S = 3600.0
USUAL = [2.0] * 20


@pytest.mark.parametrize("factor", [None, 3.0])
@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_non_finite_loss_is_reported_immediately(factor, loss):
    guard = LossSpikeDetector(factor)
    assert guard.describe_divergence(loss)
    assert not guard.describe_divergence(2.0)


@pytest.mark.parametrize(
    ("factor", "losses", "num_told"),
    [
        (None, [*USUAL, 1e30, 1e30, 1e30], 0),
        (3.0, [*USUAL, 5.9, 6.1, 6.1], 0),
        (3.0, [*USUAL, 6.1, 6.1, 6.1], 1),
        (3.0, [*USUAL, *50 * (9.1, 9.1, 2.0)], 0),
        (3.0, [*USUAL, *[9.1] * 200], 1),  # else it would use up its restores within seconds
        (2.0, [100.0, 10.0, 50.0, 3.0, 9.0, 2.0], 0),
        (2.0, [*(-float(index) for index in range(40)), 5.0], 0),
    ],
)
def test_three_consecutive_loss_spikes_are_reported_once(factor, losses, num_told):
    guard = LossSpikeDetector(factor)
    assert sum(guard.describe_divergence(loss) != "" for loss in losses) == num_told


def test_spike_guard_learns_new_baseline_after_reset():
    guard = LossSpikeDetector(3.0)
    assert not any(guard.describe_divergence(loss) for loss in USUAL)
    guard.reset()
    assert not any(guard.describe_divergence(9.1) for _ in range(200))


def test_max_restores_count_resets_after_one_healthy_hour(monkeypatch):
    now, network = [0.0], ScriptedNetwork()
    joiner = entry(network, max_restores=2)
    monkeypatch.setattr(joiner, "_download_from_advanced_peer", lambda: "peer-01")
    monkeypatch.setattr("ray_gossip.swarm.joining.joiner.time", SimpleNamespace(monotonic=lambda: now[0]))
    for _ in range(10):
        joiner.restore_from_peer("its training loss is not finite")
        now[0] += HOUR_S
        joiner.record_averaged_round()
    assert joiner.num_restores == len(network.notices) == 10
    for _ in range(2):
        joiner.restore_from_peer("its training loss is not finite")
        now[0] += HOUR_S - 1.0
        joiner.record_averaged_round()
    now[0] += HOUR_S  # in which it has diverged all the time
    with pytest.raises(DivergedError, match=r"train\.max_restores=2"):
        joiner.restore_from_peer("its training loss is not finite")


def test_divergence_raises_immediately_if_max_restores_is_zero():
    with pytest.raises(DivergedError, match=r"train\.max_restores=0"):
        entry(ScriptedNetwork(), max_restores=0).restore_from_peer("its training loss is not finite")
