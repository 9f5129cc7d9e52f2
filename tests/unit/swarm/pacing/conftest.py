import pytest

from ray_gossip.swarm.pacing import equal_steps, pacer
from tests.unit.swarm.pacing.scripted_host import CLOCK


@pytest.fixture(autouse=True)
def simulated_clock(monkeypatch):
    for module in (equal_steps, pacer):
        monkeypatch.setattr(module, "time", CLOCK)
