"""Which of two models wins when gradients are averaged."""

import random

import pytest

from ray_gossip.swarm.protocol.history import History


def history_of(group_sizes):
    history = History()
    for digest, size in enumerate(group_sizes):
        history = history.extend(digest, group_size=size)
    return history


def test_peer_that_has_only_missed_rounds_loses():
    sizes = random.Random(0).choices(range(1, 17), k=100)
    ranks = [history_of(sizes[:end]).rank for end in range(len(sizes))]
    assert ranks == sorted({*ranks})


@pytest.mark.parametrize(
    ("before", "larger", "smaller"),
    [
        pytest.param([4], 3, 1, id="one is cut off"),
        pytest.param([16], 9, 7, id="narrow majority"),
        pytest.param([9], 4, 3, id="no majority"),
        pytest.param([1, 2, 5], 3, 2, id="after joins"),
        pytest.param([10, 8, 5], 3, 2, id="after gradual deaths"),
        pytest.param([10] + [5] * 100, 3, 2, id="long after half have died at once"),
    ],
)
def test_larger_side_wins_although_the_smaller_takes_more_steps(before, larger, smaller):
    assert history_of(before + [larger] * 10).rank > history_of(before + [smaller] * 100).rank


def test_faster_of_equal_sides_wins():
    assert history_of([4, 2, 2]).rank > history_of([4, 2]).rank
