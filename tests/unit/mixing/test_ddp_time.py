"""The rule for DDP's step. `benchmarks/emulation.py` compares it with real DDP."""

import math

import pytest

from ray_gossip.mixing.ddp_time import ddp_step_s


@pytest.mark.parametrize(
    ("gradient_bytes", "num_nodes", "bytes_per_s", "latency_s", "expected_s"),
    [
        pytest.param(1e8, 4, math.inf, 0, 3, id="free link"),
        pytest.param(1e8, 1, 1, 1, 3, id="one node"),
        pytest.param(1e8, 4, 1e8, 0, 3, id="hidden by the backward pass"),
        pytest.param(1e8, 4, 1e7, 0, 1 + 15, id="longer than the backward pass"),
        pytest.param(1e6, 4, 1e6, 0, 3 + 1.5, id="one bucket"),
        pytest.param(1e8, 2, 1e8, 0.1, 3 + 0.2, id="latency is never hidden"),
        pytest.param(1e8, 64, math.inf, 0.1, 3 + 1.2, id="latency of a tree"),
    ],
)
def test_step_of_three_seconds(gradient_bytes, num_nodes, bytes_per_s, latency_s, expected_s):
    link = {"bytes_per_s": bytes_per_s, "latency_s": latency_s}
    assert ddp_step_s(3, gradient_bytes=gradient_bytes, num_nodes=num_nodes, **link) == pytest.approx(expected_s)
