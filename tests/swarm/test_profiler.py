"""torch's profiler shows the phases of a round."""

import pytest
import torch
from torch import distributed, nn
from torch._C._profiler import _ExperimentalConfig

import ray_gossip
from ray_gossip.state.tensors.device import profiled
from tests.swarm.torch_jobs import run_job


def find_ranges(rank):
    found = []
    for gossip in ({"steps": 1, "delay": 0}, {"average": "gradients"}):
        model = ray_gossip.GossipDataParallel(nn.Linear(64, 64), config={"gossip": gossip})
        optimizer = torch.optim.Adam(model.parameters())
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            for _ in range(20):
                model(torch.randn(4, 64)).sum().backward()
                optimizer.step()
        found.append({each.name.removeprefix("ray_gossip::") for each in profile.events() if "gossip::" in each.name})
        model.peer.leave()
    assert found == [{"encode", "wait", "apply", "gain"}, {"encode", "wait", "apply"}]
    distributed.destroy_process_group()


@pytest.mark.thorough
def test_profiler_shows_the_phases_of_a_round():
    assert None not in run_job(find_ranges)


def test_profiler_of_all_threads_shows_a_phase():
    with torch.profiler.profile(
        activities=[torch.profiler.ProfilerActivity.CPU],
        experimental_config=_ExperimentalConfig(profile_all_threads=True),
    ) as profile:
        profiled("encode")(torch.ones)(1)
    assert "ray_gossip::encode" in {each.name for each in profile.events()}
