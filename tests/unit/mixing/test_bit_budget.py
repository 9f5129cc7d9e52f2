"""What `gossip.compression=auto` sends on links of different speeds and latencies."""

import random
import statistics

import pytest

from ray_gossip.mixing.bit_budget import BitBudget, choose_bits


def sent_bits(seconds_for, *, fewest=2, num_rounds=300, budget=None):
    """Returns the usual bits for each parameter of the model, in the last 100 rounds, with steps of one second."""
    budget, noise, sent = budget or BitBudget(), random.Random(0), []
    for turn in range(num_rounds):
        wanted = budget.bits(1.0, turn=turn, fewest=fewest)
        bits, share = choose_bits(wanted, fewest=fewest)
        stripes = max(1, round(32 * share))
        sent.append(bits * stripes / 32)
        budget.record(bits=sent[-1], seconds=seconds_for(sent[-1]) * noise.uniform(0.9, 1.1), is_smallest=stripes == 1)
    return statistics.median(sent[-100:])


@pytest.mark.parametrize(
    ("uncompressed_steps", "bits"),
    [(0.1, 32), (1.5, 16), (3, 8), (6, 4), (12, 2), (16, 1.8), (64, 0.45), (9000, 0.125)],
)
def test_round_sends_as_many_bits_as_fit_into_one_step(uncompressed_steps, bits):
    assert sent_bits(lambda sent: 0.02 + uncompressed_steps * sent / 32) == pytest.approx(bits, rel=0.1)


def test_latency_alone_causes_no_fragments():
    assert sent_bits(lambda sent: 5.0 + sent / 32) == 2


def test_fragments_on_a_slow_link_with_latency_take_about_twice_the_latency():
    assert sent_bits(lambda sent: 3.0 + 6.0 * sent) == pytest.approx(0.65, rel=0.2)


def test_changing_groups_send_fragments_of_sixteen_bits():
    assert sent_bits(lambda sent: sent / 2, fewest=16) == pytest.approx(1.8, rel=0.2)
    assert choose_bits(2.0, fewest=16) == (16, 0.125)


def test_budget_recovers_within_few_rounds_after_link_recovers():
    budget = BitBudget()
    assert sent_bits(lambda sent: 100.0 * sent, budget=budget) < 0.2
    assert sent_bits(lambda sent: 0.05 + sent / 100, budget=budget, num_rounds=60) == 32


def test_prediction_ignores_busy_cores_but_soon_follows_a_link_that_has_become_slow():
    budget, predicted_s = BitBudget(), []
    for seconds in (0.01, 0.02, 0.02, 3.0, 3.0):
        budget.record(bits=2, seconds=seconds, is_smallest=False)
        predicted_s.append(budget.predict_s(4))
    assert predicted_s == pytest.approx([0.02, 0.02, 0.02, 0.02, 2.0])
