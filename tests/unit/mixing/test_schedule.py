"""Group schedules: partitions, agreement between machines, and how fast each one mixes."""

from __future__ import annotations

import itertools
import math
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.own_groups import label_components
from ray_gossip.mixing.forecast import forecast
from ray_gossip.mixing.schedule import (
    SCHEDULES,
    axis_of_round,
    count_meetings,
    grid_shape,
    groups_for_round,
    is_slow_mixing,
    num_lasting_groups,
)
from ray_gossip.mixing.simulation import average_round
from ray_gossip.mixing.spread import squared_spread

SWARMS = {"num_members": st.integers(1, 60), "group_size": st.integers(1, 12)}
MOMENTS = {"round": st.integers(0, 500), "seed": st.integers(0, 2**40)}


def _spread_left(schedule: str, num_members: int, group_size: int, rounds: range, seed: int = 0) -> float:
    """Returns the expected share of the squared spread that these rounds leave. Each member starts on its own axis."""
    values = np.eye(num_members)
    for round in rounds:
        met = groups_for_round(schedule, round=round, num_members=num_members, group_size=group_size, seed=seed)
        values = average_round(values, met)
    return squared_spread(values) / squared_spread(np.eye(num_members))


@given(schedule=st.sampled_from(SCHEDULES), num_nodes=st.integers(1, 7), **SWARMS, **MOMENTS)
def test_every_member_is_in_exactly_one_group_of_allowed_size(
    schedule: str, num_nodes: int, num_members: int, group_size: int, round: int, seed: int
) -> None:
    nodes = [f"node{position % num_nodes}" for position in range(num_members)]
    met = groups_for_round(
        schedule, round=round, num_members=num_members, group_size=group_size, seed=seed, nodes=nodes
    )
    assert sorted(itertools.chain.from_iterable(met)) == list(range(num_members))
    assert all(group == tuple(sorted(group)) for group in met)
    assert schedule == "all" or max(map(len, met)) <= group_size


@given(schedule=st.sampled_from(("random", "ring")), **SWARMS, **MOMENTS)
def test_groups_are_minimal_in_number_and_balanced_in_size(
    schedule: str, num_members: int, group_size: int, round: int, seed: int
) -> None:
    met = groups_for_round(schedule, round=round, num_members=num_members, group_size=group_size, seed=seed)
    sizes = [len(group) for group in met]
    assert len(sizes) == math.ceil(num_members / group_size)
    assert max(sizes) - min(sizes) <= 1


def test_groups_match_pinned_reference_values() -> None:
    random = groups_for_round("random", round=3, num_members=10, group_size=4, seed=7)
    assert random == ((0, 6, 9), (1, 5, 8), (2, 3, 4, 7))
    grid = groups_for_round("grid", round=5, num_members=11, group_size=4)
    assert grid == ((0, 1, 9, 10), (2, 3, 4, 5), (6, 7, 8))
    nodes = ["a"] * 4 + ["b"] * 4
    local = groups_for_round("local", round=3, num_members=8, group_size=2, seed=7, nodes=nodes)
    assert local == ((0, 4), (1, 5), (2, 6), (3, 7))


def test_random_groups_change_with_round_and_seed() -> None:
    drawn = {
        groups_for_round("random", round=round, num_members=16, group_size=4, seed=seed)
        for round in range(10)
        for seed in range(10)
    }
    assert len(drawn) == 100


@given(half=st.integers(1, 20), **MOMENTS)
def test_unpaired_member_rotates_each_round_in_odd_sized_swarm(half: int, round: int, seed: int) -> None:
    alone = []
    for next_round in range(round, round + 2 * half + 1):
        met = groups_for_round("random", round=next_round, num_members=2 * half + 1, group_size=2, seed=seed)
        alone += [group[0] for group in met if len(group) == 1]
    assert sorted(alone) == list(range(2 * half + 1))


def test_grid_shape_has_fewest_balanced_sides_in_descending_order() -> None:
    assert grid_shape(8, 2) == (2, 2, 2)
    assert grid_shape(6, 4) == (3, 2)
    assert grid_shape(16, 4) == (4, 4)
    assert grid_shape(64, 32) == (8, 8)
    assert grid_shape(512, 32) == (32, 16)
    assert grid_shape(3, 4) == (3,)
    assert grid_shape(1, 1) == (1,)
    assert grid_shape(5, 1) is None


@given(num_members=st.integers(1, 300), group_size=st.integers(2, 20))
def test_full_grid_exists_unless_prime_factor_exceeds_group_size(num_members: int, group_size: int) -> None:
    sides = grid_shape(num_members, group_size)
    largest_prime = max((p for p in range(2, num_members + 1) if _is_prime_factor(p, num_members)), default=1)
    if largest_prime > group_size:
        assert sides is None
    else:
        assert sides is not None
        assert math.prod(sides) == num_members
        assert max(sides) <= group_size


def _is_prime_factor(number: int, of: int) -> bool:
    return of % number == 0 and all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


def test_full_grid_reaches_exact_mean_after_one_round_per_axis() -> None:
    for num_members, group_size in itertools.product(range(2, 49), (2, 3, 4, 5, 8, 16)):
        sides = grid_shape(num_members, group_size)
        for start in range(len(sides or ())):
            rounds = range(start, start + len(sides or ()))
            assert _spread_left("grid", num_members, group_size, rounds) < 1e-25


def test_grid_schedule_merges_groups_smaller_than_half_of_configured_group_size() -> None:
    assert grid_shape(14, 13) == (7, 2)
    sizes = [
        [len(group) for group in groups_for_round("grid", round=round, num_members=14, group_size=13)]
        for round in (0, 1)
    ]
    assert sizes == [[7, 7], [8, 6]]


def test_incomplete_grid_mixes_faster_than_random_groups() -> None:
    for num_members, group_size, num_rounds in ((5, 2, 3), (17, 4, 3), (31, 8, 2), (37, 4, 3), (101, 16, 2)):
        assert grid_shape(num_members, group_size) is None
        left = {
            schedule: np.mean(
                [
                    _spread_left(schedule, num_members, group_size, range(start, start + num_rounds), seed=1)
                    for start in range(12)
                ]
            )
            for schedule in ("grid", "random")
        }
        assert left["grid"] < 0.5 * left["random"]


@given(num_members=st.integers(2, 60), group_size=st.integers(2, 12), round=st.integers(0, 500))
def test_ring_groups_contain_adjacent_members(num_members: int, group_size: int, round: int) -> None:
    for group in groups_for_round("ring", round=round, num_members=num_members, group_size=group_size):
        gaps = sum((b - a) % num_members > 1 for a, b in itertools.pairwise((*group, group[0])))
        assert gaps <= 1


@given(num_members=st.integers(2, 40), group_size=st.integers(2, 40))
def test_ring_converges_in_rounds_quadratic_in_group_count(num_members: int, group_size: int) -> None:
    num_groups = math.ceil(num_members / group_size)
    assert _spread_left("ring", num_members, group_size, range(2 * num_groups**2)) < 1e-4


def test_only_ring_schedule_is_flagged_as_slow_mixing() -> None:
    assert is_slow_mixing("ring")
    assert not any(map(is_slow_mixing, ("grid", "random", "all", "local", "hivemind")))


def test_schedule_all_forms_one_group_regardless_of_group_size() -> None:
    assert groups_for_round("all", round=9, num_members=5, group_size=2) == ((0, 1, 2, 3, 4),)


@given(sizes=st.lists(st.integers(1, 9), min_size=1, max_size=6), group_size=st.integers(1, 6), **MOMENTS)
def test_local_groups_stay_within_node_except_in_cross_node_rounds(
    sizes: list[int], group_size: int, round: int, seed: int
) -> None:
    nodes = [node for node, size in enumerate(sizes) for _ in range(size)]
    met = groups_for_round(
        "local",
        round=round,
        num_members=len(nodes),
        group_size=group_size,
        seed=seed,
        nodes=nodes,
        cross_every=3,
    )
    if round % 3 != 2:
        assert all(len({nodes[position] for position in group}) == 1 for group in met)
    elif len({*sizes}) == 1 and len(sizes) <= group_size:
        for node in range(len(sizes)):
            for group in met:
                assert sum(nodes[position] == node for position in group) <= math.ceil(len(group) / len(sizes))


@given(
    schedule=st.sampled_from(("ring", "local")),
    sizes=st.lists(st.integers(1, 9), min_size=1, max_size=12),
    group_size=st.integers(2, 8),
    cross_every=st.integers(1, 5),
)
def test_ring_and_local_have_one_partition_for_each_axis_and_connect_all_members(
    schedule: str, sizes: list[int], group_size: int, cross_every: int
) -> None:
    nodes = [node for node, size in enumerate(sizes) for _ in range(size)]
    gossip = GossipConfig(schedule=schedule, group_size=group_size, cross_every=cross_every)
    num_axes = num_lasting_groups(schedule, len(nodes), group_size, cross_every=cross_every)

    by_axis, num_meetings = {}, Counter()
    for round in range(4 * cross_every):
        met = groups_for_round(
            schedule, round=round, num_members=len(nodes), group_size=group_size, nodes=nodes, cross_every=cross_every
        )
        axis = axis_of_round(gossip, round, num_axes)
        assert by_axis.setdefault(axis, met) == met
        assert count_meetings(gossip, round, num_axes) == num_meetings[axis]
        num_meetings[axis] += 1

    assert sorted(by_axis) == [*range(num_axes)]
    assert len({*label_components(itertools.chain(*by_axis.values()), num_peers=len(nodes))}) == 1


def test_many_nodes_mix_about_as_fast_as_few() -> None:
    few, many = (
        forecast(schedule="local", num_peers=num_peers, group_size=8, peers_per_node=8).rounds_to_agree
        for num_peers in (128, 2048)
    )
    assert many <= 2 * few


def test_invalid_schedule_arguments_raise_descriptive_errors() -> None:
    with pytest.raises(ValueError, match="known: random, grid"):
        groups_for_round("no_such_schedule", round=0, num_members=4, group_size=2)
    with pytest.raises(ValueError, match="needs the node of each of the 4 members"):
        groups_for_round("local", round=0, num_members=4, group_size=2)
    with pytest.raises(ValueError, match="group_size=0"):
        groups_for_round("random", round=0, num_members=4, group_size=0)


def test_empty_swarm_has_no_groups() -> None:
    assert groups_for_round("grid", round=0, num_members=0, group_size=2) == ()


@pytest.mark.parametrize("name", [each for each in SCHEDULES if each != "local"])  # its axes have unequal turns
@pytest.mark.parametrize("group_size", [2, 3, 4, 8])
def test_lasting_groups_repeat_after_one_round_per_axis(name: str, group_size: int) -> None:
    for num_members in range(1, 34):
        num_axes = num_lasting_groups(name, num_members, group_size)
        options = {"num_members": num_members, "group_size": group_size, "nodes": [0] * num_members}
        for round in range(num_axes, 3 * num_axes):
            first = groups_for_round(name, round=round % num_axes, **options)
            assert groups_for_round(name, round=round, **options) == first
