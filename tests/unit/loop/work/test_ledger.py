"""How long a peer keeps the blocks that it has taken."""

from itertools import accumulate

import pytest

from ray_gossip.checkpoints.position import Position
from ray_gossip.loop.work.ledger import Ledger
from ray_gossip.loop.work.sampler import sampler_layout


@pytest.mark.parametrize(
    ("steps_s", "lease_s"),
    [
        pytest.param([], 10, id="no step"),
        pytest.param([0.1, 0.1], 10, id="short steps"),
        pytest.param([1, 30, 1], 120, id="four of the longest step"),
        pytest.param([30] + [5] * 7, 20, id="an old step is forgotten"),
        pytest.param([1000], 600, id="ten minutes at most"),
    ],
)
def test_lease_follows_the_longest_recent_step(steps_s, lease_s):
    ledger = Ledger(0, Position(sampler_layout(100, seed=0, shuffle=False)), active_at=5000.0)
    ledger.step_times.extend(accumulate(steps_s, initial=0.0))
    assert ledger.lease_ends_at == 5000 + lease_s
