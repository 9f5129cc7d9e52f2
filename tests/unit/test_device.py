"""The device of a peer, with torch's answers about GPUs replaced."""

import pytest
import torch

from ray_gossip.config import parse
from ray_gossip.errors import ResourceError, SwarmError
from ray_gossip.training.device import reserved_device, standalone_device


@pytest.mark.parametrize(
    ("gpus", "is_usable", "num_seen", "device"),
    [(0.0, True, 8, "cpu"), (1.0, True, 1, "cuda:0"), (0.25, True, 1, "cuda:0"), (1.0, False, 0, "cpu")],
)
def test_a_peer_trains_on_what_is_reserved_for_it(gpus, is_usable, num_seen, device, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: is_usable)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_seen)
    assert reserved_device(parse({"swarm": {"gpus_per_peer": gpus}})) == torch.device(device)


def test_a_gpu_that_is_there_and_broken_is_no_reason_to_train_on_the_cpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    with pytest.raises(SwarmError, match="cannot be used"):
        reserved_device(parse({"swarm": {"gpus_per_peer": 1}}))


@pytest.mark.parametrize(("rank", "device"), [("", "cuda"), ("0", "cuda"), ("3", "cuda:3"), ("9", "cuda:1")])
def test_under_torchrun_each_process_has_its_own(rank, device, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setenv("LOCAL_RANK", rank)
    assert standalone_device() == torch.device(device)


@pytest.mark.parametrize(
    ("gpus", "processes", "indices"), [(4, None, [0, 1, 2, 3]), (4, 2, [0, 2]), (2, 4, [0, 0, 1, 1]), (0.5, 2, [0, 0])]
)
def test_the_ranks_of_a_peer_spread_over_its_gpus(gpus, processes, indices, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    config = parse({"swarm": {"gpus_per_peer": gpus, "processes_per_peer": processes}})
    assert [reserved_device(config, rank=rank).index for rank in range(config.processes_per_peer)] == indices


def test_a_peer_refuses_more_gpus_than_its_machine_has(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    with pytest.raises(ResourceError, match=r"swarm\.gpus_per_peer=2 but torch sees 1"):
        reserved_device(parse({"swarm": {"gpus_per_peer": 2}}))
