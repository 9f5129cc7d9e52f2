"""The memory that rounds need."""

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_memory import (
    device_memory_bytes,
    host_memory_bytes,
    message_room_bytes,
    workspace_bytes,
)


@pytest.mark.parametrize(("num_peers", "num_references"), [(2, 1), (8, 3), (7, 3)], ids=["pair", "grid", "padded grid"])
def test_memory_includes_one_reference_for_each_axis_of_the_grid(num_peers, num_references):
    gossip = GossipConfig(group_size=2)
    assert host_memory_bytes(gossip, 100, num_peers=num_peers) == 100 * (
        3 + 1.5 * num_references
    )  # half for a residual
    lasting_bytes = 1e9 * num_references + 2 * message_room_bytes(gossip, 1e9)
    assert device_memory_bytes(gossip, 1e9, num_peers=num_peers) == lasting_bytes + workspace_bytes(1e9)
    assert host_memory_bytes(gossip, 100, num_peers=num_peers, is_cpu=False) == 300 + 50 * num_references


@pytest.mark.parametrize(
    ("options", "size", "bits"),
    [
        ({}, 10**9, 8),
        ({"compression": "2bit"}, 10**9, 2),
        ({"compression": "none"}, 10**9, 32),
        ({"average": "gradients"}, 10**9, 8),
        ({}, 11_200_000, 32),
        ({}, 100, 32),
    ],
)
def test_kernels_have_room_for_usual_messages_and_for_all_of_a_small_model(options, size, bits):
    layout = BlockLayout(size + size // 1000, size)
    assert layout.max_message_bytes(bits) <= message_room_bytes(GossipConfig(**options), 4 * layout.size)
