import pytest

from ray_gossip.mixing.gradient_bits import GradientBits


@pytest.mark.parametrize(
    ("compute_s", "latency_s", "transfer_s", "expected"),
    [(1.0, 0.0, 0.7, 8), (1.0, 0.0, 3.0, 4), (0.01, 0.2, 0.01, 8), (0.0001, 0.0, 0.002, 8)],
)
def test_four_bits_are_kept_only_if_they_save_much_time(compute_s, latency_s, transfer_s, expected):
    choice, sent = GradientBits(), []
    for round in range(2000):
        sent.append(bits := choice.wanted(compute_s))
        load_s = 5.0 * (round % 3 == 0)
        choice.record(round=round, bits=bits, seconds=latency_s + transfer_s * bits / 8 + load_s)
    assert sent[0] == 8
    assert sent.count(expected) > 0.98 * len(sent)
