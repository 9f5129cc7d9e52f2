"""Habits of DDP scripts under `GossipDataParallel`: each gets DDP's result, a notice, or one line that refuses it."""

import code
import copy
import datetime
import subprocess
import sys
import time

import pytest
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from ray_gossip import GossipDataParallel, UserError
from tests.swarm.torch_jobs import DEADLINE_S, run_job

LAYOUTS = [(2,), pytest.param((2, 1), marks=pytest.mark.slow)]
NAMESPACE = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


def wrap(model, **options):
    """Rounds are rare, so that the ranks' models differ after the last step."""
    return GossipDataParallel(model, config={"gossip": {"steps": 4}}, **options)


def backward(model):
    model.zero_grad()
    (model(torch.randn(16, 8)) - distributed.get_rank()).square().mean().backward()


def train(model, num_steps=10, after_step=lambda: None):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(num_steps):
        backward(model)
        optimizer.step()
        after_step()


def values(model):
    return {name: tensor.tolist() for name, tensor in model.state_dict().items()}


def train_with_harmless_habits(rank):
    torch.manual_seed(rank)
    plain = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).eval()
    plain[2].running_var.copy_(torch.linspace(0.3, 3, 8))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(plain, ["3.weight", "3.bias"])
    head, timeout = values(plain[3]), datetime.timedelta(seconds=123)
    model = wrap(plain, process_group=distributed.new_group(timeout=timeout))
    assert (values(plain[3]), plain[0].training) == (head, False)
    assert model.process_group._get_backend(torch.device("cpu")).options._timeout == timeout
    with pytest.raises(UserError, match="leave the model out of the call"):
        DistributedDataParallel(nn.Sequential(model))

    plain[0].train()
    train(model, after_step=lambda: plain[1].weight.data.mul_(0.99))
    code.InteractiveInterpreter().runsource("a_typo")
    head = values(plain[3])
    distributed.destroy_process_group()
    assert values(plain[3]) == head
    torch.testing.assert_close(plain[2].running_var, torch.linspace(0.3, 3, 8))
    return values(plain[:3])


@pytest.mark.parametrize("machines", LAYOUTS)
def test_ranks_share_all_but_ignored_tensors_despite_eval_mode_own_decay_and_an_old_error(machines):
    first, *others = run_job(train_with_harmless_habits, machines=machines)
    assert all(each.result == first.result for each in others)
    assert "unaveraged_tensors" not in first.stderr


def train_unevenly(rank):
    # A peer of uneven ranks would add a late mean only at the end of the block.
    gossip = {"steps": 4, "delay": None if distributed.get_world_size() == 2 else 0}
    model, ends = GossipDataParallel(nn.Linear(8, 1), config={"gossip": gossip}), []
    for longest in (1, 0):
        with model.join():
            train(model, 50 if rank == longest else 5)
        ends.append(model.module.bias.item())
    distributed.destroy_process_group()
    assert model.peer.final.outcome == "averaged"
    return ends


@pytest.mark.parametrize("machines", LAYOUTS)
def test_join_block_ends_with_the_model_that_trained_longest(machines):
    first, *others = run_job(train_unevenly, machines=machines)
    assert all(each.result == first.result for each in others)
    assert first.result == pytest.approx([1, 0], abs=0.05)


def change_after_training(rank, change):
    plain = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
    train(wrap(plain))
    if change == "half":
        plain.half()
    elif change == "new head":
        plain[1] = nn.Linear(8, 3)
    elif rank == 1:
        plain[0].weight.data.fill_(7)
    before = values(plain)
    distributed.destroy_process_group()
    return values(plain) == before


@pytest.mark.slow
@pytest.mark.parametrize("change", ["half", "new head", "values in one rank"])
def test_clean_up_keeps_a_model_that_the_script_has_changed(change):
    ranks = run_job(change_after_training, change, machines=(2, 1))
    assert [each.result for each in ranks[:2]] == [True, True]
    assert "call model.peer.leave() before the change" in ranks[0].stderr


def drop_wrappers(rank):
    first, second = nn.Linear(8, 1), nn.Linear(8, 1)
    train(wrap(first))
    train(wrap(second))
    averaged = values(first)
    train(second, 50)
    distributed.destroy_process_group()
    assert second.bias.item() == pytest.approx(rank, abs=0.05)
    return averaged


@pytest.mark.slow
def test_dropped_wrapper_ends_its_peer():
    first, *others = run_job(drop_wrappers, machines=(2, 1))
    assert all(each.result == first.result for each in others)
    assert "[dropped_wrapper]" in first.stderr


def share_encoder(rank):
    encoder = nn.Linear(8, 8)
    actor, critic = (wrap(nn.Sequential(encoder, nn.Linear(8, 1))) for _ in range(2))
    train(critic)
    with pytest.raises(UserError, match="wrap one module that holds both models"):
        train(actor)
    distributed.destroy_process_group()
    return values(critic)


@pytest.mark.slow
def test_only_the_later_of_two_wrappers_with_a_shared_part_may_train():
    first, second = run_job(share_encoder)
    assert first.result == second.result


def step_master_copies(rank, order):
    model = wrap(nn.Linear(8, 4))
    master = copy.deepcopy(model.module)
    optimizer = torch.optim.SGD(master.parameters(), lr=0.1)
    own, copies = ([each.data for each in one.parameters()] for one in (model, master))
    actions = {
        "write": lambda: torch._foreach_copy_(own, copies),
        "read": lambda: torch._foreach_copy_(copies, own),
        "round": model.peer.step,
    }
    try:
        for _ in range(30):
            backward(model)
            master.weight.grad, master.bias.grad = (each.grad for each in model.parameters())
            optimizer.step()
            for name in order.split():
                actions[name]()
    except UserError as error:
        return str(error)
    finally:
        distributed.destroy_process_group()
    return model.peer.final.outcome


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("write round", "the loop overwrites weight"),
        pytest.param("round write", "the loop overwrites weight", marks=pytest.mark.slow),
        pytest.param("write round read", "averaged", marks=pytest.mark.slow),
    ],
)
def test_master_copies_are_refused_unless_they_get_the_mean(order, expected):
    assert all(each.result.startswith(expected) for each in run_job(step_master_copies, order))


def validate(rank):
    model, is_told = wrap(nn.Linear(8, 1)), []
    train(model)
    for reduces in (True, False):
        loss = model.eval()(torch.ones(8)).detach()
        if reduces:
            distributed.all_reduce(loss)
        train(model.train())
        is_told.append("[own_validation]" in sys.stderr.getvalue())
    distributed.destroy_process_group()
    return is_told


@pytest.mark.slow
def test_only_validation_without_a_collective_gets_a_notice():
    assert [each.result for each in run_job(validate)] == [[False, False], [False, True]]


def skip_one_batch(rank):
    model = GossipDataParallel(nn.Linear(8, 1), config={"gossip": {"steps": 1, "delay": 0}})
    train(model, 10 - rank)
    store = distributed.distributed_c10d._get_default_store()
    if rank == 0:
        store.wait(["told"])  # in place of a different collective, from which gloo would not recover
    barrier, deadline = distributed.barrier(async_op=True), time.monotonic() + 60
    while rank == 1 and "[uneven_collectives]" not in sys.stderr.getvalue() and time.monotonic() < deadline:
        time.sleep(0.1)
    store.set("told", "yes")
    barrier.wait()
    distributed.destroy_process_group()


@pytest.mark.slow
def test_rank_that_is_stuck_in_a_collective_after_a_skipped_step_says_so():
    assert ["[uneven_collectives]" in each.stderr for each in run_job(skip_one_batch)] == [False, True]


TWO_PODS = """set -e
mount -t tmpfs none /run
ip netns add pod
ip link add eth0 type veth peer name eth0 netns pod
ip address add 10.9.0.1/24 dev eth0
ip -n pod address add 10.9.0.2/24 dev eth0
for name in lo eth0; do ip link set $name up; ip -n pod link set $name up; done
export MASTER_ADDR=10.9.0.1 MASTER_PORT=29500 WORLD_SIZE=2 GLOO_SOCKET_IFNAME=eth0
RANK=0 "$@" &
RANK=1 nsenter --net=/run/netns/pod "$@"
wait $!
"""
IN_POD = """
import torch, ray_gossip
torch.distributed.init_process_group("gloo")
model = ray_gossip.GossipDataParallel(torch.nn.Linear(2, 2))
print(model.peer.leave())
torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_two_pods_of_one_host_find_each_other():
    if subprocess.run([*NAMESPACE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("needs ip and network namespaces")
    command = [*NAMESPACE, "sh", "-c", TWO_PODS, "sh", sys.executable, "-c", IN_POD]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert ended.stdout.count("averaged") == 2, ended.stderr
    assert "2 peers on 2 machines" in ended.stderr
