"""A release of torch that lacks a private name is refused at the start, or loses a feature with one line."""

import inspect

import pytest
import torch
from torch import distributed
from torch.amp import grad_scaler
from torch.utils.data import DataLoader

import ray_gossip
from ray_gossip.errors import UserError
from ray_gossip.loop.work.batch_reader import BatchReader, Feed
from ray_gossip.state.torch_names import can_count_collectives, check_torch_names, describe_lost_features


def test_installed_torch_has_all_names():
    check_torch_names(averages_gradients=True)
    assert can_count_collectives()
    assert [*describe_lost_features()] == []


@pytest.mark.parametrize(
    "name", ["_C._current_graph_task_id", "_C._current_autograd_node", "autograd.Variable._execution_engine"]
)
def test_only_gradient_rounds_need_the_names_of_autograd(name, monkeypatch):
    monkeypatch.delattr(f"torch.{name}")
    check_torch_names(averages_gradients=False)
    with pytest.raises(UserError, match=rf"torch\.{name}.*pip install 'torch=="):
        ray_gossip.join(torch.nn.Linear(1, 1), config={"gossip": {"average": "gradients"}})


@pytest.mark.thorough
def test_peer_trains_without_the_count_of_collectives(monkeypatch, capfd):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    try:
        monkeypatch.delattr(torch._C._distributed_c10d.Backend, "_get_sequence_number_for_group")
        with ray_gossip.join(torch.nn.Linear(1, 1)) as peer, monkeypatch.context() as patch:
            patch.setitem(distributed.distributed_c10d._world.pg_group_ranks, distributed.group.WORLD, {0: 0, 1: 1})
            assert peer.runtime.swarm_client.engine.count_collectives() is None
            peer.step()
    finally:
        distributed.destroy_process_group()
    assert capfd.readouterr().err.count("does not count collectives") == 1


def test_renamed_overflow_flag_is_reported(tmp_path, monkeypatch):
    (tmp_path / "scaler.py").write_text(inspect.getsource(grad_scaler).replace("found_inf", "overflowed"))
    monkeypatch.setattr(grad_scaler, "__file__", str(tmp_path / "scaler.py"))
    (line,) = describe_lost_features()
    assert "use fused=False" in line


def test_persistent_workers_are_refused_if_they_cannot_be_replaced():
    loader = DataLoader([0], num_workers=1, persistent_workers=True)
    del loader._iterator
    with pytest.raises(UserError, match=r"DataLoader\._iterator"):
        BatchReader(loader, Feed(is_batched=True))
