"""The closed forms against published figures, and the simulation against the closed forms.

Simulations have fixed seeds; they must agree within four standard errors of their mean.
"""

import functools
import math
from typing import get_args

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.schedule import groups_for_round
from ray_gossip.mixing.simulation import FailureMode, Failures, average_round, simulate
from ray_gossip.mixing.spread import Sketch, consensus_distance, spread_of_sketches, squared_spread
from tests.unit.mixing.closed_form import (
    contraction,
    contraction_with_failures,
    grid_contraction,
    injected_spread,
    outer_contraction,
    pipelined_contraction,
    steady_spread,
)


def _swarm(num_peers, size=32, seed=0):
    return np.random.default_rng(seed).standard_normal((num_peers, size))


def _random(num_peers, group_size, num_rounds, *, size=32, **more):
    """Simulates a swarm with random groups."""
    values = _swarm(num_peers, size)
    return simulate(values, schedule="random", group_size=group_size, num_rounds=num_rounds, **more)


def _agrees(samples, expected):
    standard_error = samples.std(ddof=1) / np.sqrt(len(samples))
    return abs(samples.mean() - expected) < 4 * standard_error + 1e-12


# Contraction


@pytest.mark.parametrize(
    ("num_peers", "group_size", "alpha", "factor"),
    [(8, 2, 1, 0.429), (8, 4, 1, 0.143), (8, 4, 0.5, 0.357), (8, 8, 0.5, 0.25), (16, 4, 1, 0.2), (64, 8, 0.7, 0.191)],
)
def test_random_group_contraction_matches_known_factors_and_simulation(num_peers, group_size, alpha, factor):
    closed = contraction(num_peers, num_peers / group_size, alpha)
    assert closed == pytest.approx(factor, abs=5e-4)
    run = _random(num_peers, group_size, 200, alpha=alpha, noise=1.0)
    assert _agrees(run.after / run.before, closed)


@pytest.mark.parametrize("sides", [(2, 2, 2), (4, 4), (5, 4, 3)])
def test_full_grid_schedule_reaches_exact_consensus(sides):
    values = np.eye(math.prod(sides))  # equally far apart in all directions, so that expectations are exact
    run = simulate(values, schedule="grid", group_size=max(sides), num_rounds=len(sides))
    expected = [grid_contraction(sides, k + 1) for k in range(len(sides))]
    assert run.after / run.before[0] == pytest.approx(expected, abs=1e-12)
    assert expected[-1] == pytest.approx(0)


def test_rounds_to_consensus_match_published_table():
    def rounds(schedule, num_peers, seed=0):
        run = simulate(_swarm(num_peers, 8, seed), schedule=schedule, group_size=32, num_rounds=9, seed=seed)
        return int(np.argmax(run.after < 1e-9 * run.before[0])) + 1

    assert np.mean([rounds("random", 512, seed) for seed in range(40)]) == pytest.approx(6.1, abs=0.1)
    assert [rounds("grid", num_peers) for num_peers in (512, 900, 1024)] == [2, 2, 2]  # all full here


@pytest.mark.parametrize(("mode", "factor"), [("regroup", 0.251), ("rest", 0.307), ("void", 0.475), ("slice", 0.352)])
def test_contraction_with_failures_matches_closed_form(mode, factor):
    closed = contraction_with_failures(16, 4, 0.1, mode)
    assert closed == pytest.approx(factor, abs=5e-4)
    run = _random(16, 4, 300, noise=1.0, failures=Failures(probability=0.1, mode=mode))
    assert _agrees(run.after / run.before, closed)


# One round


@given(
    num_peers=st.integers(1, 20), group_size=st.integers(1, 8), alpha=st.floats(0.01, 1.0), seed=st.integers(0, 1000)
)
def test_round_preserves_swarm_mean_and_never_increases_spread(num_peers, group_size, alpha, seed):
    values = _swarm(num_peers, 5, seed)
    met = groups_for_round("random", round=0, num_members=num_peers, group_size=group_size, seed=seed)
    after = average_round(values, met, alpha)
    assert after.mean(axis=0) == pytest.approx(values.mean(axis=0))
    assert squared_spread(after) <= squared_spread(values) * (1 + 1e-12)


def test_round_moves_only_group_members_toward_mean_by_alpha():
    values = np.array([[0.0], [4.0], [7.0], [9.0]])
    assert average_round(values, ((0, 1), (3,)), alpha=0.25).tolist() == [[0.5], [3.5], [7.0], [9.0]]
    assert values.tolist() == [[0.0], [4.0], [7.0], [9.0]]


def test_codec_applies_to_sent_values_and_returned_deltas():
    values = np.array([[0.2], [3.2]])  # sent as 0 and 3, whose deltas to 1.5 come back as 2 and -2
    after = average_round(values, ((0, 1),), codec=np.round)
    assert after == pytest.approx(np.array([[2.2], [1.2]]))
    run = simulate(values, schedule="all", group_size=2, num_rounds=1, codec=np.round)
    assert (run.values == after).all()


@pytest.mark.parametrize("mode", get_args(FailureMode))
def test_failed_round_leaves_parameters_unchanged(mode):
    run = _random(12, 4, 3, failures=Failures(probability=1.0, mode=mode), outer=OuterMomentum)
    assert (run.values == _swarm(12)).all()


# Steady state and overlap


def test_steady_state_spread_scales_with_local_steps_and_squared_lr():
    injected = injected_spread(16, local_steps=10, lr=0.1, noise_variance=3.0)
    assert injected == pytest.approx(10 * 0.01 * 3 * 15 / 16)
    before = [steady_spread(1.0, contraction(16, 16 / m)).before for m in (2, 4, 8)]
    assert before == pytest.approx([1.875, 1.25, 1.071], abs=5e-4)


@pytest.mark.parametrize("group_size", [2, 4, 8])
def test_simulated_steady_state_matches_prediction_with_and_without_overlap(group_size):
    injected = injected_spread(16, local_steps=1, lr=1.0, noise_variance=64)
    steady = steady_spread(injected, contraction(16, 16 / group_size))
    waiting, serial = (_random(16, group_size, 400, size=64, noise=1.0, overlap=each) for each in ("none", "serial"))
    # Consecutive rounds are correlated, so the error of the mean is larger than for independent samples.
    assert waiting.before[20:].mean() == pytest.approx(steady.before, rel=0.04)
    assert waiting.after[20:].mean() == pytest.approx(steady.after, rel=0.04)
    assert serial.after[20:].mean() == pytest.approx(steady.before, rel=0.04)


def test_pipelined_rounds_barely_reduce_spread_between_peers_when_alpha_is_one():
    factors = [pipelined_contraction(16, 16 / group_size) for group_size in (2, 4, 8, 16)]
    assert factors == pytest.approx([0.855, 0.934, 0.978, 1.0], abs=5e-4)
    # In a large swarm one run shows the expectation. Other modes of the recursion have died out by round 20.
    run = simulate(_swarm(4096, 8), schedule="random", group_size=2, num_rounds=40, overlap="pipelined")
    factor = (run.after[39] / run.after[19]) ** (1 / 20)
    assert factor == pytest.approx(pipelined_contraction(4096, 2048), rel=0.01)


def test_pipelined_allreduce_oscillates_unless_alpha_is_below_one():
    swing = functools.partial(simulate, _swarm(16), schedule="all", group_size=16, num_rounds=60, overlap="pipelined")
    assert swing().after[59] == pytest.approx(swing().after[5])
    assert swing(alpha=0.5).after[59] < 1e-9


# Outer momentum


@pytest.mark.parametrize(
    ("lr", "momentum", "nesterov", "factors"),
    [
        (0.7, 0.9, False, (1.086, 0.981, 0.900)),
        (0.7, 0.9, True, (0.881, 0.562, 0.270)),
        (0.7, 0.5, True, (0.553, 0.328, 0.150)),
        (1.0, 0.0, True, (0.467, 0.200, 0.0)),  # plain averaging
    ],
)
def test_outer_momentum_contraction_matches_reference_values(lr, momentum, nesterov, factors):
    outer = {"lr": lr, "momentum": momentum, "nesterov": nesterov}
    assert [outer_contraction(16, 16 / size, **outer) for size in (2, 4, 16)] == pytest.approx(factors, abs=6e-4)


@pytest.mark.parametrize("nesterov", [False, True])
def test_simulated_outer_momentum_contraction_matches_closed_form(nesterov):
    outer = {"lr": 0.7, "momentum": 0.9, "nesterov": nesterov}
    run = _random(1024, 2, 30, size=8, outer=functools.partial(OuterMomentum, **outer))
    factor = (run.after[29] / run.after[14]) ** (1 / 15)
    assert factor == pytest.approx(outer_contraction(1024, 512, **outer), rel=0.02)
    assert (factor > 1) == (not nesterov)  # heavy ball diverges in pairs


def test_outer_momentum_matches_torch_sgd_on_pseudo_gradient():
    for nesterov in (False, True):
        start, *means = _swarm(6, 1000).astype(np.float32)
        outer = OuterMomentum(start, lr=0.7, momentum=0.9, nesterov=nesterov)
        anchor = torch.from_numpy(start.copy())
        reference = torch.optim.SGD([anchor], lr=0.7, momentum=0.9, nesterov=nesterov)
        for mean in means:
            target = outer.step(mean)
            anchor.grad = anchor - torch.from_numpy(mean)
            reference.step()
            assert target.dtype == np.float32
            np.testing.assert_allclose(target, anchor.numpy(), rtol=1e-5, atol=1e-5)


def test_outer_momentum_does_not_alias_caller_arrays():
    start = np.ones(3, dtype=np.float32)
    outer = OuterMomentum(start, lr=0.5, momentum=0.0)
    start[:] = 9
    target = outer.step(np.zeros(3, dtype=np.float32))
    assert target.tolist() == [0.5, 0.5, 0.5]
    target[:] = 9
    assert outer.step(np.ones(3, dtype=np.float32)).tolist() == [0.75, 0.75, 0.75]


def test_peer_without_group_takes_no_outer_step():
    assert (_random(4, 1, 3, noise=1.0, outer=OuterMomentum).values == _random(4, 1, 3, noise=1.0).values).all()


# Sketch


def test_sketch_matches_fixed_reference_values():
    sketch = Sketch(100_000, dim=8, seed=3)(np.arange(100_000.0))
    assert sketch.tolist() == [-7538351, -870772, -594378, -6939220, -3629044, -1962610, 4063203, 8944306]


def test_sketched_distance_is_unbiased_with_nine_percent_standard_deviation():
    difference = np.random.default_rng(0).standard_normal(3000)
    true = float(difference @ difference)
    estimates = np.array([float(np.square(Sketch(3000, seed=seed)(difference)).sum()) for seed in range(200)])
    assert _agrees(estimates / true, 1.0)
    assert (estimates / true).std() == pytest.approx(np.sqrt(2 / 256), rel=0.15)


def test_sketches_estimate_spread_of_swarm():
    sketch = Sketch(100_000)
    for values in (_swarm(16, 100_000), np.repeat(_swarm(16, 10), 10_000, axis=1)):
        estimate = spread_of_sketches([tuple(sketch(row)) for row in values])
        assert estimate == pytest.approx(squared_spread(values), rel=0.09)


def test_sketches_resolve_tiny_differences_between_peers():
    size = 2_000_000
    common = np.random.default_rng(1).standard_normal(size)
    values = (1000 * common + 2e-4 * _swarm(4, size)).astype(np.float32)
    sketch = Sketch(size)
    estimate = spread_of_sketches(np.array([sketch(row) for row in values]))
    assert estimate == pytest.approx(squared_spread(values), rel=0.2)


def test_consensus_distance_is_rms_distance_from_mean():
    values = np.array([[0.0, 0.0], [6.0, 8.0]], dtype=np.float32)
    assert squared_spread(values) == 25
    assert consensus_distance(values) == 5
