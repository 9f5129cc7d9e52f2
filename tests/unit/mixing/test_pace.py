"""The rule by which a peer chooses whether steps wait for their round."""

import itertools

import pytest

from ray_gossip.mixing.pace import PaceChoices


def choose(bit_steps, *, num_peers):
    """Returns the choice of a peer with a gain, whose round takes so many steps for each bit."""
    choices = PaceChoices(num_peers, 16, has_gain=True, has_fixed_bits=False)
    wait_s = {bits: bits * bit_steps for bits in choices.waiting_bits()}
    return choices.choose(wait_s, step_s=1.0, work_s=0.02)


@pytest.mark.parametrize(("bit_steps", "bits"), [(0.001, 8), (0.03, 4), (0.1, 0), (0.6, 0), (10, 0), (float("inf"), 0)])
def test_steps_wait_for_as_many_bits_as_the_link_allows(bit_steps, bits):
    assert choose(bit_steps, num_peers=16) == bits


@pytest.mark.parametrize(("num_peers", "is_waiting"), [(4, False), (64, True)])
def test_waiting_is_worth_more_with_many_peers(num_peers, is_waiting):
    assert bool(choose(0.1, num_peers=num_peers)) == is_waiting


def test_late_means_cost_adam_much_more_than_sgd_only_if_they_are_too_rare_for_the_gain():
    adam, sgd = (PaceChoices(8, 16, has_gain, False) for has_gain in (True, False))
    assert adam.samples_if_late(1) < 1.1 * sgd.samples_if_late(1)
    assert adam.samples_if_late(4) > 1.25 * sgd.samples_if_late(4)


def test_faster_link_never_makes_steps_wait_for_fewer_bits():
    for num_peers, has_gain in itertools.product([2, 4, 16, 1000], [True, False]):
        options = {"step_s": 1.0, "work_s": 0.05}
        choices = PaceChoices(num_peers, 16, has_gain, False)
        found = [
            choices.choose({bits: bits / 1.2**rate for bits in choices.waiting_bits()}, **options) for rate in range(40)
        ]
        assert found == sorted(found)
        assert (found[0], found[-1]) == (0, 8 if has_gain else 4)


@pytest.mark.parametrize(("is_skewed", "bit_s", "bits"), [(False, 0.01, 4), (True, 0.01, 8), (True, 1.0, 0)])
def test_skewed_shards_get_eight_bits_unless_the_link_is_slow(is_skewed, bit_s, bits):
    choices = PaceChoices(8, 8, has_gain=False, has_fixed_bits=False, has_skewed_shards=is_skewed)
    wait_s = {bits: bits * bit_s for bits in choices.waiting_bits()}
    assert choices.choose(wait_s, step_s=1.0, work_s=0.0) == bits


def test_samples_are_those_of_the_protocols_table():
    adam, sgd = (PaceChoices(1000, 4, has_gain, False) for has_gain in (True, False))
    found = [adam.samples_if_waiting(8), sgd.samples_if_waiting(2), sgd.samples_if_late(3)]
    assert found == pytest.approx([0.98 * 16**0.1, 1.08, 64**0.07 * 3**0.1])
    assert adam.samples_if_late(1) == pytest.approx(16**0.1 * 64**0.1)
    assert adam._replace(has_fixed_bits=True).waiting_bits() == [4]
