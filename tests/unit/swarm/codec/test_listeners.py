"""The real arithmetic of rounds in which members listen, or are far behind."""

import random
from collections import defaultdict

import pytest
import torch

from tests.unit.swarm.codec.local_swarm import LocalSwarm

pytestmark = pytest.mark.usefixtures("mixed_arithmetic")

SIZE = 20_000


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(6))
def test_listeners_keep_their_weights_the_swarm_its_mean_and_groups_their_references(seed):
    rng, noise = random.Random(seed), torch.Generator().manual_seed(seed)
    options = {"group_size": [2, 4, 8][seed % 3], "alpha": rng.choice([0.5, 1.0])}
    swarm = LocalSwarm(8, torch.zeros(SIZE), uncompressed_steps=rng.choice([1, 12, 30]), **options)
    total = torch.zeros(SIZE)
    for _ in range(40):
        listening = rng.sample(range(8), k=rng.randrange(5))
        for index in {*range(8)} - {*listening}:
            swarm.peers[index].weights += (update := torch.randn(SIZE, generator=noise) + 1)
            total += update
        before = swarm.values[listening]
        assert {each.outcome for each in swarm.run_round(listening=listening)} == {"averaged"}
        assert torch.equal(swarm.values[listening], before)

    for _ in range(30):  # delivers what rounding has held back
        swarm.run_round()
    assert (swarm.values.mean(dim=0) - total / 8).norm() < 0.01 * (total / 8).norm()
    by_id = defaultdict(set)
    for reference in (each for peer in swarm.peers for each in peer.references.values()):
        by_id[reference.id].add(reference.values.numpy().tobytes())
    assert {*map(len, by_id.values())} == {1}


@pytest.mark.parametrize("compression", ["none", "8bit", "4bit"])
def test_peer_that_is_behind_takes_the_mean_of_the_others_with_any_alpha(compression):
    swarm = LocalSwarm(4, torch.zeros(SIZE), compression=compression, alpha=0.5)
    swarm.peers[3].weights += torch.randn(SIZE, generator=torch.Generator().manual_seed(0))
    for _ in range(2):
        swarm.run_round(behind=[3])
    assert not swarm.values[:3].any()
    assert swarm.values[3].std() < 0.02
