"""The memory that rounds need."""

import pytest

from ray_gossip.config import GossipConfig
from ray_gossip.swarm.codec.round_memory import device_memory_bytes, host_memory_bytes, workspace_bytes


@pytest.mark.parametrize(("num_peers", "num_references"), [(2, 1), (8, 3), (7, 3)], ids=["pair", "grid", "padded grid"])
def test_memory_includes_one_reference_for_each_axis_of_the_grid(num_peers, num_references):
    gossip = GossipConfig(group_size=2)
    assert host_memory_bytes(gossip, 100, num_peers=num_peers) == 100 * (
        3 + 1.5 * num_references
    )  # half for a residual
    assert device_memory_bytes(gossip, 1e9, num_peers=num_peers) == 1e9 * num_references + workspace_bytes(1e9)
    assert host_memory_bytes(gossip, 100, num_peers=num_peers, is_cpu=False) == 300 + 50 * num_references
