"""The memory that rounds need."""

import pytest

from ray_gossip.config import GossipConfig
from ray_gossip.gossip.round_memory import device_memory_bytes, host_memory_bytes


@pytest.mark.parametrize(("num_peers", "num_references"), [(2, 1), (8, 3), (7, 3)], ids=["pair", "grid", "padded grid"])
def test_memory_includes_one_reference_for_each_axis_of_the_grid(num_peers, num_references):
    gossip = GossipConfig(group_size=2)
    assert host_memory_bytes(gossip, 100, num_peers=num_peers) == 100 * (5 + num_references)
    assert device_memory_bytes(gossip, 100, num_peers=num_peers) == 100 * (2 + num_references)
