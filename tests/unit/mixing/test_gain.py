"""From samples of updates to gains."""

import numpy as np
import pytest

from ray_gossip.mixing.gain import GainEstimator
from ray_gossip.mixing.update_samples import COMPARE_EVERY, Comparison, SampleExchange, pack_sample, sample_width

AGREEMENTS, NUM_PEERS = np.array([0.0, 0.1, 0.5, 1.0]), 8
EXPECTED = (AGREEMENTS + (1 - AGREEMENTS) / NUM_PEERS) ** -0.5


def estimate_gains(group_size, *, is_robust=False, lie=None):
    """Returns the first member's mean gains. `lie` gets the honest updates, and returns the last member's."""
    rng, estimator, gains = np.random.default_rng(0), GainEstimator(4), []
    exchange = SampleExchange(num_tensors=4, num_parameters=10**6, is_robust=is_robust)
    for round in range(0, 200, COMPARE_EVERY):
        common, *noises = rng.normal(size=(1 + group_size, 4, sample_width(4)))
        updates = [np.sqrt(AGREEMENTS[:, None]) * common + np.sqrt(1 - AGREEMENTS[:, None]) * each for each in noises]
        if lie is not None:
            updates[-1] = lie(updates[:-1])
        samples = []
        for each in updates:
            exchange.unsent = pack_sample(each.astype(np.float32), np.zeros(4, bool))
            samples.append(exchange.take_for_round(round, group_size=group_size))
        if comparison := exchange.compare(samples[0], samples[1:]):
            estimator.add(comparison)
        gains.append(estimator.compute(NUM_PEERS)[0])
    return np.mean(gains, axis=0)


@pytest.mark.parametrize("group_size", [2, 4, 16])
def test_group_of_any_size_finds_the_gains_of_the_whole_swarm(group_size):
    assert estimate_gains(group_size) == pytest.approx(EXPECTED, rel=0.05)


@pytest.mark.parametrize("factor", [1.0, -1.0, 1e30, 0.0, np.nan])
def test_liar_cannot_set_robust_gains(factor):
    def lie(honest):
        return factor * sum(honest)

    assert estimate_gains(4, is_robust=True, lie=lie) == pytest.approx(EXPECTED, rel=0.1)
    assert estimate_gains(3, is_robust=True, lie=lie).tolist() == [1] * 4
    assert np.isnan(factor) or estimate_gains(4, lie=lie) != pytest.approx(EXPECTED, rel=0.1)


@pytest.mark.parametrize("is_robust", [False, True])
def test_any_bytes_give_bounded_gains(is_robust):
    rng, estimator = np.random.default_rng(0), GainEstimator(4)
    exchange = SampleExchange(num_tensors=4, num_parameters=10**6, is_robust=is_robust)
    for _ in range(300):
        others = [bytes(8) + rng.bytes(each) for each in rng.choice([0, 3, 16, 144, 400, 400, 10**4], size=5)]
        if comparison := exchange.compare(bytes(8) + rng.bytes(400), others):
            estimator.add(comparison)
        assert all(1 - 1e-6 <= each <= NUM_PEERS for each in np.concatenate(estimator.compute(NUM_PEERS)))
    assert estimator.state.any()


@pytest.mark.thorough
@pytest.mark.parametrize("agreement", [0.0, 1.0])
@pytest.mark.parametrize("pattern", ["by chance", "in turns", "together"])
def test_gain_of_rarely_used_tensor_follows_the_second_moment_of_ddp(pattern, agreement):
    by_chance = np.random.default_rng(0).binomial(8, 0.2, 2000)
    counts = np.array({"by chance": by_chance, "in turns": [1] * 20, "together": [8, 0, 0] * 20}[pattern])
    estimator, gains = GainEstimator(1), []
    for count in counts:
        estimator.add(Comparison(*np.float32([[agreement], [1], [count * (count - 1) / 56], [count / 8]])))
        gains.append(estimator.compute(8, intermittent={0: 0.0})[0])

    users = counts[counts > 0]
    second_moment = np.mean(agreement * users**2 + (1 - agreement) * users) / 8**2
    assert np.mean(gains) == pytest.approx(second_moment**-0.5, rel=0.04)
