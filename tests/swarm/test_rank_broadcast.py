"""The other ranks of a peer receive what rank 0 takes over, on a simulated GPU whose collectives refuse the CPU."""

import pytest
import torch
from torch import distributed, nn

from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.optimizer_state import export_optimizer_state, reset_optimizer_state
from ray_gossip.state.ranks import rank_group as ranks_module
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import cpu_copy, split_sparse_tensors, tensor_to_bytes
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.ipc import StateTransfer
from tests import simulated_device
from tests.flat_state import add_delta
from tests.torchrun import run_ranks

pytestmark = pytest.mark.slow

PIECE_BYTES = 2**16
WIDTH = 500  # a matrix has 1 MB


def trained(seed):
    """Returns a model with mixed dtypes, layouts and devices, and its Adam after `seed + 1` steps."""
    torch.manual_seed(seed)
    model = nn.Module()
    model.full = nn.Parameter(torch.randn(WIDTH, WIDTH))
    model.short = nn.Parameter(torch.randn(7).bfloat16())
    model.row = nn.Parameter(torch.randn(1, PIECE_BYTES))
    model.frozen = nn.Parameter(torch.randn(WIDTH, WIDTH).t(), requires_grad=False)
    model.register_buffer("flags", torch.rand(9) < 0.5)
    model.to("sim")
    model.register_buffer("on_cpu", torch.randn(5))
    model.register_buffer("expanded", torch.randn(1, 3).expand(4, 3))
    model.register_buffer("graph", torch.eye(4)[:, : seed + 1].matmul(torch.ones(seed + 1, 4)).to_sparse())
    optimizer = torch.optim.Adam([model.full, model.short, model.row], foreach=False)
    for _ in range(seed + 1):
        (model.full.square().sum() + model.short.square().sum() + model.row.square().sum()).backward()
        optimizer.step()
    return model, optimizer


def bits(model, optimizer):
    tensors = {**model.state_dict(), **export_optimizer_state(optimizer)}
    return {name: tensor_to_bytes(tensor) for name, tensor in tensors.items()}


def take_over_in_every_rank():
    distributed.init_process_group("simccl")
    ranks_module._PIECE_BYTES = PIECE_BYTES
    ranks, sizes = RankGroup(distributed.group.WORLD), {"pickled": [], "sent": []}
    pickle, send = distributed.distributed_c10d._object_to_tensor, distributed.broadcast

    def measured_pickle(*arguments):
        pickled = pickle(*arguments)
        sizes["pickled"].append(pickled[0].nbytes)
        return pickled

    def measured_send(tensor, *arguments, **options):
        sizes["sent"].append(tensor.nbytes)
        return send(tensor, *arguments, **options)

    distributed.distributed_c10d._object_to_tensor, distributed.broadcast = measured_pickle, measured_send

    donor, donors_optimizer = trained(2)
    of_donor = ModelState(donor)
    transfer = StateTransfer(
        local_step=3,
        state=torch.empty(of_donor.size),
        unaveraged_tensors={
            name: cpu_copy(tensor)
            for name, tensor in split_sparse_tensors(of_donor.unaveraged_tensors_by_name()).items()
        },
        optimizer_state=export_optimizer_state(donors_optimizer),
    )
    of_donor.read_flat_state(transfer.state)
    model, optimizer = trained(ranks.rank)
    state, snapshot = LoopState(model, ModelState(model), optimizer, ranks), None
    if ranks.rank == 0:
        snapshot = Snapshot(torch.empty(of_donor.size), averaging_state=dict, usual_step_s=lambda: 0.0)
        snapshot.attach(state)

    found = {"donor": bits(donor, donors_optimizer)}
    ranks.call_on_rank_zero(snapshot, lambda snapshot: snapshot.load_transferred_model(transfer))
    found["joined"] = bits(model, optimizer)
    found["devices"] = {name: value.device.type for name, value in optimizer.state[model.full].items()}
    found["sizes"] = {name: [*values] for name, values in sizes.items()}

    def restore(snapshot):
        reset_optimizer_state(optimizer)
        snapshot.load_transferred_model(StateTransfer(local_step=3, state=transfer.state, unaveraged_tensors=None))

    ranks.call_on_rank_zero(snapshot, restore)
    found["num_states_after_restore"] = len(optimizer.state)

    for moved_rank in range(ranks.size):
        if ranks.rank == moved_rank:
            model.cpu()
        ranks.call_on_rank_zero(snapshot, lambda _: add_delta(state, torch.ones(of_donor.size)))
    found["on_cpu"] = model.full.detach() - donor.full.detach().cpu()
    distributed.destroy_process_group()
    return found


@pytest.fixture(scope="module")
def ranks():
    return run_ranks(take_over_in_every_rank, 2, environment=simulated_device.environment())[0]


def test_all_ranks_of_joining_peer_match_donor_bitwise(ranks):
    for found in ranks:
        assert [name for name, value in found["donor"].items() if found["joined"][name] != value] == []
        assert found["devices"] == {"step": "cpu", "exp_avg": "sim", "exp_avg_sq": "sim"}


def test_tensors_are_broadcast_in_chunks_without_pickling(ranks):
    sizes = ranks[0]["sizes"]
    assert 0 < sum(sizes["pickled"]) < 3000
    assert sum(sizes["sent"]) > 4 * 4 * WIDTH**2
    assert max(sizes["sent"]) <= PIECE_BYTES


def test_restore_without_optimizer_state_resets_optimizer_on_every_rank(ranks):
    assert [found["num_states_after_restore"] for found in ranks] == [0, 0]


def test_averaging_updates_all_ranks_after_model_moves_to_cpu(ranks):
    first, second = (found["on_cpu"] for found in ranks)
    assert torch.equal(first, second)
    torch.testing.assert_close(first, torch.full_like(first, 2.0))
