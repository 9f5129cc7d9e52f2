"""The device of a peer, with torch's answers about GPUs replaced."""

import pytest
import torch

from ray_gossip.config.schema import parse
from ray_gossip.errors import ResourceError, SwarmError
from ray_gossip.state.tensors.device import reserved_device, standalone_device


@pytest.mark.parametrize(
    ("gpus", "is_usable", "num_seen", "device"),
    [(0.0, True, 8, "cpu"), (1.0, True, 1, "cuda:0"), (0.25, True, 1, "cuda:0"), (1.0, False, 0, "cpu")],
)
def test_peer_trains_on_reserved_device(gpus, is_usable, num_seen, device, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: is_usable)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_seen)
    assert reserved_device(parse({"swarm": {"gpus_per_peer": gpus}})) == torch.device(device)


def test_broken_gpu_raises_instead_of_falling_back_to_cpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    with pytest.raises(SwarmError, match="cannot be used"):
        reserved_device(parse({"swarm": {"gpus_per_peer": 1}}))


@pytest.mark.parametrize(("rank", "device"), [("", "cuda"), ("0", "cuda"), ("3", "cuda:3"), ("9", "cuda:1")])
def test_local_rank_selects_gpu_under_torchrun(rank, device, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setenv("LOCAL_RANK", rank)
    assert standalone_device() == torch.device(device)


@pytest.mark.parametrize(
    ("gpus", "processes", "indices"), [(4, None, [0, 1, 2, 3]), (4, 2, [0, 2]), (2, 4, [0, 0, 1, 1]), (0.5, 2, [0, 0])]
)
def test_ranks_are_spread_evenly_over_gpus_of_peer(gpus, processes, indices, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    config = parse({"swarm": {"gpus_per_peer": gpus, "processes_per_peer": processes}})
    assert [reserved_device(config, rank=rank).index for rank in range(config.processes_per_peer)] == indices


def test_requesting_more_gpus_than_available_raises(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    with pytest.raises(ResourceError, match=r"swarm\.gpus_per_peer=2 but torch sees 1"):
        reserved_device(parse({"swarm": {"gpus_per_peer": 2}}))
