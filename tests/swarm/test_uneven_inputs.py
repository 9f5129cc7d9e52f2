"""Ranks with different numbers of batches inside torch's `Join`, and optimizers that are sharded among ranks."""

import copy
import time

import pytest
import torch
from torch import distributed, nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import ray_gossip
from ray_gossip.errors import UserError
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes
from tests.torchrun import run_ranks

pytestmark = pytest.mark.slow

CONFIG = {"gossip": {"steps": 2}, "swarm": {"start_s": 120, "final_s": 60}}
BATCHES = [(10, 13, 11), (13, 10, 10), (4, 4, 4), (0, 2, 5)]  # of each rank, in each epoch


def new_model(group=None):
    torch.manual_seed(distributed.get_rank())
    return DistributedDataParallel(
        nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)), process_group=group
    )


def backward(model):
    model(torch.randn(8, 4)).square().mean().backward()


def bits(model, optimizer=None):
    states = [] if optimizer is None else [value for state in optimizer.state.values() for value in state.values()]
    return b"".join(map(tensor_to_bytes, [*model.parameters(), *states]))


def train_uneven_epochs(model, optimizer, peer, *, calls_step):
    epochs, num_reports = [], 0
    for batches in BATCHES:
        with Join([model]) if calls_step else model.join():
            for _ in range(batches[distributed.get_rank()]):
                optimizer.zero_grad()
                backward(model)
                peer.saw(8)
                optimizer.step()
                num_reports += len(peer.step()) if calls_step else 0
        known_optimizer = None if calls_step else optimizer  # without it, the peer cannot copy its state
        epochs.append((peer.local_step, peer.samples, bits(model, known_optimizer)))
    num_reports += len(peer.step()) if calls_step else 0
    return {"epochs": epochs, "num_reports": num_reports, "num_rounds": peer.rounds.total()}


def three_ranks_alone():
    distributed.init_process_group("gloo")
    rank, model, found = distributed.get_rank(), new_model(), {}
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    with ray_gossip.join(model, config={"gossip": {"steps": 2, "delay": 0}}) as peer:
        found["step"] = train_uneven_epochs(model, optimizer, peer, calls_step=True)
    with ray_gossip.join(model, optimizer=optimizer, config=CONFIG) as peer:
        found["optimizer"] = train_uneven_epochs(model, optimizer, peer, calls_step=False)

        before, num_batches = peer.local_step, (10, 13, 13)[rank]
        with model.join():
            for number in range(1, num_batches + 1):
                backward(model)
                if number % 4 == 0 or number == num_batches:  # rank 0 steps while the others run a forward pass
                    optimizer.step()
        found["accumulated"] = peer.local_step - before, bits(model, optimizer)

        def stop_together():
            with model.join(throw_on_early_termination=True):
                for _ in range(2 + rank):
                    backward(model)
                    optimizer.step()

        before = peer.local_step
        with pytest.raises(RuntimeError, match="exhausted"):
            stop_together()
        found["stopped"] = peer.local_step - before, bits(model, optimizer)
        copy.deepcopy(model)
    distributed.destroy_process_group()
    return found


@pytest.fixture(scope="module")
def alone():
    return run_ranks(three_ranks_alone, 3)


@pytest.mark.parametrize("counted_by", ["step", "optimizer"])
def test_ranks_stay_in_sync_after_each_epoch_with_uneven_inputs(alone, counted_by):
    first, *others = (found[counted_by]["epochs"] for found in alone[0])
    assert others == [first, first]
    assert [local_step for local_step, _, _ in first] == [13, 26, 30, 35]
    assert [samples for _, samples, _ in first] == [8 * 34, 8 * 67, 8 * 79, 8 * 86]


def test_step_method_returns_every_round_report_on_every_rank(alone):
    for found in alone[0]:
        assert found["step"]["num_reports"] == found["step"]["num_rounds"] >= 14


def test_rank_running_out_of_batches_is_reported_once_per_peer(alone):
    assert alone[1].count("a rank ran out of batches after local step 10, and others went on to 13") == 2
    assert alone[1].count("ran out of batches") == 2


@pytest.mark.parametrize(("case", "num_steps"), [("accumulated", 4), ("stopped", 2)])
def test_ranks_stay_in_sync_with_gradient_accumulation_or_early_termination(alone, case, num_steps):
    first, *others = (found[case] for found in alone[0])
    assert others == [first, first]
    assert first[0] == num_steps


def two_sharded_peers():
    """Ranks 0 and 1 are one peer. Ranks 2 and 3 join it while it trains."""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    distributed.init_process_group("gloo")
    rank, (group, _) = distributed.get_rank(), distributed.new_subgroups(2)
    model = new_model(group)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, process_group=group, lr=0.01)

    def train_epoch(peer):
        with Join([model, optimizer]):
            for _ in range((10, 13, 13, 10)[rank]):
                optimizer.zero_grad()
                backward(model)
                time.sleep(0.02)
                optimizer.step()
        return peer.local_step, peer.rounds["averaged"], bits(model)

    addresses = [None]
    if rank < 2:
        peer = ray_gossip.join(model, optimizer=optimizer, config=CONFIG)
        train_epoch(peer)
        addresses = [peer.multiaddrs]
    distributed.broadcast_object_list(addresses, 0)
    if rank >= 2:
        peer = ray_gossip.join(model, optimizer=optimizer, config=CONFIG, initial_peers=addresses[0])
    epochs = []
    while peer.rounds["averaged"] < 10:
        epochs.append(train_epoch(peer))
    if rank == 0:
        assert [peer.runtime.copy_state({}, is_checkpoint=True)["optimizer"] for _ in range(2)] == [None, None]
        optimizer.state_dict = optimizer.consolidate_state_dict
        with pytest.raises(UserError, match="needs all ranks"):
            peer.state_dict()
    outcome = peer.leave()
    distributed.destroy_process_group()
    return {"epochs": epochs, "outcome": outcome, "parameters": nn.utils.parameters_to_vector(model.parameters())}


def test_peers_average_with_sharded_optimizer_and_uneven_inputs():
    ranks, errors = run_ranks(two_sharded_peers, 4)
    assert [found["outcome"] for found in ranks] == ["averaged"] * 4
    for first, second in (ranks[:2], ranks[2:]):
        assert first["epochs"] == second["epochs"]
        assert torch.equal(first["parameters"], second["parameters"])
    torch.testing.assert_close(ranks[0]["parameters"], ranks[2]["parameters"])
    assert errors.count("no optimizer state: ZeroRedundancyOptimizer shards its state") == 1
    assert errors.count("its checkpoints lack the optimizer's state") == 1
