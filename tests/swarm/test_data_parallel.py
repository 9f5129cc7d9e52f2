"""`GossipDataParallel` stands in for DDP: its interface, its copies, its launchers and its end."""

import copy
import io
import os
import pickle
import subprocess
import sys

import pytest
import torch
from torch import distributed, nn
from torch.distributed import destroy_process_group
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel, UserError
from tests import simulated_device
from tests.swarm.torch_jobs import DEADLINE_S, run_job

SPAWNED = """
import sys, time, torch, ray_gossip

def train(rank):
    torch.distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=rank, world_size=2)
    model = ray_gossip.GossipDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(30):
        model(torch.ones(2)).sum().backward()
        optimizer.step()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(train, nprocs=2, start_method=sys.argv[2])
"""


def train_and_copy(rank):
    torch.manual_seed(rank)
    layers = nn.Sequential(nn.Linear(2, 2))
    keys = list(DistributedDataParallel(copy.deepcopy(layers)).state_dict())
    model = GossipDataParallel(layers, None, find_unused_parameters=True)
    assert (model.module, list(model.state_dict()), model.find_unused_parameters) == (layers, keys, True)

    optimizer = torch.optim.Adam(model.parameters())
    with model.join():
        for _ in range(20):
            optimizer.zero_grad()
            with model.no_sync():
                model(torch.full((2,), float(rank))).sum().backward()
            model(torch.zeros(2)).sum().backward()
            optimizer.step()
    with pytest.raises(UserError, match=r"leave peer.step\(\) out"):
        model.peer.step()

    assert type(copy.deepcopy(model)) is type(pickle.loads(pickle.dumps(model))) is DistributedDataParallel
    assert b"ray_gossip" not in pickle.dumps([model, optimizer, copy.deepcopy(layers)])
    torch.save(layers, file := io.BytesIO())
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear]):
        torch.load(io.BytesIO(file.getvalue()), weights_only=True).load_state_dict(layers.state_dict())

    destroy_process_group()
    peer, weight = model.peer, layers[0].weight
    assert (peer.local_step, peer.final.outcome) == (20, "averaged")
    return peer.rank, peer.is_leader, weight.grad.mean().item(), weight.tolist()


def test_each_machine_is_a_peer_whose_copies_are_plain_and_which_leaves_with_its_group():
    ranks = run_job(train_and_copy, machines=(2, 1))
    assert [each.result[:3] for each in ranks] == [(0, True, 0.5), (0, False, 0.5), (1, False, 2.0)]
    assert ranks[0].result[3] == ranks[1].result[3] == ranks[2].result[3]
    assert "each machine is a peer (peer_per): 2 peers on 2 machines" in ranks[0].stderr


def train_two_models(rank):
    torch.manual_seed(rank)
    models = [GossipDataParallel(nn.Linear(2, 2)) for _ in range(2)]
    optimizers = [torch.optim.Adam(each.parameters()) for each in models]
    for step in range(40):
        for optimizer in optimizers[: 1 + step % 2]:
            models[0](models[1](torch.randn(2))).sum().backward()
            optimizer.step()
    destroy_process_group()
    return [(each.peer.local_step, each.module.weight.tolist()) for each in models]


@pytest.mark.slow
def test_two_wrapped_models_are_both_averaged():
    first, second = run_job(train_two_models)
    assert first.result == second.result
    assert [steps for steps, _ in first.result] == [40, 20]


def train_in_unusual_ways(rank):
    layer = nn.Linear(2, 2)
    model = GossipDataParallel(layer)
    best = copy.deepcopy(layer.state_dict())
    for _ in range(10):
        model(torch.full((2,), float(rank))).sum().backward()
        torch.optim.SGD(model.parameters(), lr=0.01).step()
    if rank == 0:
        layer.load_state_dict(best)
    try:
        sys.exit(0)
    except SystemExit:
        destroy_process_group()
    return model.peer.local_step, torch.equal(layer.bias, best["bias"])


def test_new_optimizers_a_late_load_and_a_clean_exit_lose_nothing_silently():
    first, second = run_job(train_in_unusual_ways)
    assert (first.result, second.result) == ((8, True), (8, False)), "its first three optimizers look like one turn"
    assert "the peer keeps it and leaves without the final average" in first.stderr
    assert "SystemExit" not in second.stderr


def use_what_spans_peers(rank):
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
    from torch.distributed.optim import ZeroRedundancyOptimizer

    own_group, _ = distributed.new_subgroups(1)
    with pytest.raises(UserError, match="leave process_group out"):
        GossipDataParallel(nn.Linear(2, 2), process_group=own_group)
    model = GossipDataParallel(nn.Linear(2, 2))
    with pytest.raises(UserError, match="communication hook"):
        model.register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(UserError, match=r"give it process_group=model\.process_group"):
        ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam).step()
    destroy_process_group()


@pytest.mark.slow
def test_what_would_span_several_peers_is_refused():
    assert None not in run_job(use_what_spans_peers)


def stay_alone(rank):
    GossipDataParallel(nn.Linear(2, 2), peer_per="machine")
    destroy_process_group()


@pytest.mark.slow
def test_single_machine_that_is_one_peer_is_told_of_peer_per():
    assert "nothing was averaged; this machine is one peer" in run_job(stay_alone)[0].stderr


@pytest.mark.parametrize(
    ("options", "named"),
    [({}, "init_process_group"), ({"peer_per": "gpu"}, '"machine" or "process"'), ({"device_id": 0}, "device_ids")],
)
def test_mistakes_are_refused_in_one_line(options, named):
    with pytest.raises(UserError, match=named):
        GossipDataParallel(nn.Linear(2, 2), **options)


@pytest.mark.slow
@pytest.mark.parametrize("start_method", ["spawn", "fork"])
def test_spawned_processes_gossip_and_leave_when_script_ends(start_method, tmp_path):
    (tmp_path / "script.py").write_text(SPAWNED)
    command = [sys.executable, tmp_path / "script.py", tmp_path / "store", start_method]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("each process is a peer") == 1
    assert ended.stderr.count("rounds of this peer") == 2
    assert "Traceback" not in ended.stderr


UNDER_SLURM = """
import os, sys, torch, ray_gossip

rank, size = int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])
torch.distributed.init_process_group("simccl", init_method=f"file://{sys.argv[1]}", rank=rank, world_size=size)
model = ray_gossip.GossipDataParallel(torch.nn.Linear(4, 1).to("sim"))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
torch.manual_seed(rank)
for _ in range(100):
    inputs = torch.randn(16, 4).to("sim")
    optimizer.zero_grad()
    (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
torch.distributed.destroy_process_group()
print(*model.module.weight.cpu()[0].tolist())
"""


@pytest.mark.slow
def test_tasks_of_slurm_train_on_a_device_whose_collectives_refuse_the_cpu(tmp_path):
    command = ["timeout", f"{DEADLINE_S}", sys.executable, "-c", UNDER_SLURM, str(tmp_path / "store")]
    environment = simulated_device.environment() | {"SLURM_NTASKS": "2", "GLOO_SOCKET_IFNAME": "lo"}
    tasks = [
        subprocess.Popen(command, env=environment | {"SLURM_PROCID": rank}, stdout=subprocess.PIPE) for rank in "01"
    ]
    first, second = ([*map(float, task.communicate()[0].split())] for task in tasks)
    assert [task.returncode for task in tasks] == [0, 0]
    assert first == second == pytest.approx([1.0] * 4, abs=0.05)
