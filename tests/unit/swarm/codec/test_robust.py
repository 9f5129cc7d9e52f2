"""Robust means of a group in which one peer may be wrong."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.config.gossip import MIN_ROBUST_GROUP
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.swarm.codec.robust_mean import CLIP_RADIUS, robust_mean
from ray_gossip.swarm.protocol.rounds import Round
from tests.unit.members import WEIGHTS_PLAN, joined_peer, member

RULES = ("clip", "trimmed")
VALUES = st.floats(-1e6, 1e6, width=32)
A_LIE = st.floats(width=32)  # includes infinity and NaN


def rows(values, num_rows, size):
    row = st.lists(values, min_size=size, max_size=size)
    return st.lists(row, min_size=num_rows, max_size=num_rows)


@st.composite
def one_liar(draw):
    """Draws the parts of a group, and the row of the liar."""
    num_peers, size = draw(st.integers(3, 8)), draw(st.integers(1, 4))
    parts = draw(rows(VALUES, num_peers - 1, size))
    liar = draw(st.integers(0, num_peers - 1))
    parts.insert(liar, draw(st.lists(A_LIE, min_size=size, max_size=size)))
    return torch.tensor(parts, dtype=torch.float32), liar


@pytest.mark.thorough
@pytest.mark.parametrize("rule", RULES)
@given(group=one_liar())
@settings(max_examples=300, deadline=None)
def test_one_malicious_peer_has_bounded_effect_on_robust_mean(rule, group):
    parts, liar = group
    honest = torch.cat([parts[:liar], parts[liar + 1 :]])
    found = robust_mean(rule, parts).values
    if not parts[liar].sum().isfinite() and len(honest) < 3:  # the sum can overflow although no element does
        assert not found.isfinite().all(), "two are left: the round fails, as it would without a rule"
        return
    low, high = honest.min(dim=0).values, honest.max(dim=0).values
    width, slack = high - low, 1e-5 * honest.abs().max() + 1e-6
    if rule == "trimmed":
        assert (low - slack <= found).all()
        assert (found <= high + slack).all()
    # The centre lies within the honest values in each element, and the liar is clipped around it.
    apart = torch.linalg.vector_norm(width)
    assert torch.linalg.vector_norm(found - honest.mean(dim=0)) <= (1 + CLIP_RADIUS) * apart + slack * len(width)


@pytest.mark.parametrize("rule", RULES)
@given(group=one_liar(), shift=VALUES, order=st.randoms(use_true_random=False))
@settings(max_examples=100, deadline=None)
def test_robust_mean_is_permutation_invariant_and_shift_equivariant(rule, group, shift, order):
    parts, _ = group
    parts = parts.clamp(-1e6, 1e6).nan_to_num().double()  # otherwise rounding exceeds the tolerance
    whole = robust_mean(rule, parts)
    rows = list(range(len(parts)))
    order.shuffle(rows)
    mixed = robust_mean(rule, parts[rows])
    assert torch.allclose(mixed.values, whole.values, rtol=1e-4, atol=1e-2)
    moved = robust_mean(rule, parts + shift)
    assert torch.allclose(moved.values - shift, whole.values, rtol=1e-4, atol=1e-2)


@given(st.integers(3, 16), st.integers(0, 2**32))
def test_clipped_mean_equals_plain_mean_without_outliers(num_peers, seed):
    parts = torch.randn(num_peers, 2000, generator=torch.Generator().manual_seed(seed))
    found = robust_mean("clip", parts)
    assert torch.equal(found.values, parts.mean(dim=0))
    assert found.outliers == ()


@pytest.mark.parametrize("rule", RULES)
def test_outliers_and_non_finite_rows_are_reported(rule):
    parts = torch.randn(5, 2000, generator=torch.Generator().manual_seed(0))
    parts[1] *= 100
    parts[3, 7] = math.nan
    assert robust_mean(rule, parts).outliers == (1, 3)


@pytest.mark.parametrize("rule", RULES)
def test_robust_mean_of_identical_peers_ignores_outlier(rule):
    parts = torch.ones(4, 10)
    assert torch.equal(robust_mean(rule, parts).values, torch.ones(10))
    parts[2] = 5.0
    found = robust_mean(rule, parts)
    assert torch.equal(found.values, torch.ones(10))
    assert found.outliers == (2,)


@pytest.mark.parametrize(
    ("config", "key"),
    [
        ({"gossip": {"robust": "clip", "group_size": 2}}, "group_size=2"),
        ({"gossip": {"robust": "trimmed", "group_size": 3}}, "raise group_size"),
        ({"gossip": {"robust": "clip", "weight_by_samples": True}}, "weight_by_samples"),
        ({"gossip": {"robust": "clip"}, "swarm": {"num_peers": 2}}, "swarm.num_peers=3"),
        ({"gossip": {"robust": "clip"}, "engine": "hivemind"}, "engine=gossip"),
    ],
)
def test_settings_incompatible_with_robust_mean_are_rejected(config, key):
    with pytest.raises(ConfigError, match=key):
        parse(config)


@pytest.mark.thorough
@pytest.mark.parametrize("group_size", [3, 4, 5, 8])
def test_exact_round_groups_are_large_enough_for_robust_mean(group_size):
    """Otherwise a pair would skip its stage, and the swarm's mean would move."""
    for num_peers in range(3, 40):
        members = [member(str(index), index) for index in range(num_peers)]
        for own in members:
            round = Round(number=5, wait_s=1.0, plan=WEIGHTS_PLAN)
            joined_peer(own, *members, robust="clip", group_size=group_size, exact_every=1).rounds.begin(round)
            assert min(map(len, round.stages)) >= MIN_ROBUST_GROUP
