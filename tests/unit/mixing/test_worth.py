"""Which of two models counts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.mixing.worth import Worth, find_best, worth_of_mean
from ray_gossip.swarm.protocol.history import History


def parted(seconds, *, age=0, at_ms=0, step_ms=250):
    """Returns a model with so many seconds of training since it has parted from another at about 1,000 s."""
    return Worth(10**6 + 1000 * seconds, age, 10**6 + at_ms, step_ms, max_lag=64)


@pytest.mark.parametrize(
    ("own", "other", "is_outdated"),
    [
        pytest.param(parted(20, age=500), parted(60, age=100, at_ms=1), True, id="more steps, less training"),
        pytest.param(parted(0), parted(3, at_ms=1), True, id="asleep for 12 steps"),
        pytest.param(parted(0), parted(2, at_ms=1), False, id="asleep for 8 steps"),
        pytest.param(parted(1900, age=100), parted(2000, age=500, at_ms=1), False, id="a tie"),
        pytest.param(parted(1600), parted(2000, at_ms=1), True, id="four against five"),
        pytest.param(parted(0, step_ms=2500), parted(4, at_ms=1), False, id="within two steps of a slow peer"),
        pytest.param(parted(60), parted(60, age=65), True, id="one history, and far too slow"),
        pytest.param(parted(0), parted(60, age=64), False, id="one history, and merely slow"),
    ],
)
def test_model_is_outdated_by_one_into_which_more_training_has_gone(own, other, is_outdated):
    assert own.is_outdated_by(other) == is_outdated
    assert not other.is_outdated_by(own)


numbers = st.integers(0, 1000)


@given(st.lists(st.builds(Worth, numbers, numbers, st.integers(0, 2), numbers, numbers), min_size=1, max_size=5))
def test_best_model_counts_and_is_the_same_in_any_order(models):
    best = find_best(models)
    assert not best.is_outdated_by(best)
    assert (best, worth_of_mean(models)) == (find_best(models[::-1]), worth_of_mean(models[::-1]))


def test_each_round_of_gradients_outdates_the_earlier_history():
    earlier = History(5000, 20)
    later = earlier.extend(7, trained_ms=0)
    assert later > earlier
    assert earlier.worth.is_outdated_by(later.worth)
    assert not later.worth.is_outdated_by(earlier.worth)


def test_slow_first_step_outdates_no_model_after_a_broken_connection():
    own, other = Worth(181, 3, 138, 43, 64), Worth(822, 3, 760, 62, 64)
    assert not own.is_outdated_by(other)
    assert own.is_outdated_by(other._replace(trained_ms=3000))
