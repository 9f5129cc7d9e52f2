"""Peers whose model is under FSDP2's `fully_shard`, without Ray. One torchrun job of four ranks runs most cases."""

import copy
import io
import os

import pytest
import torch
from torch import distributed, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import DeviceMesh

import ray_gossip
from ray_gossip.errors import RayGossipError
from ray_gossip.loop import runtime
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.optimizer_state import (
    export_optimizer_state,
    import_optimizer_state,
    reset_optimizer_state,
)
from ray_gossip.state.optimizers.step_gain import Gains
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.shard import PaddedTensors
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.system import usage
from tests import simulated_device
from tests.flat_state import add_delta
from tests.torchrun import run_ranks

fsdp = pytest.importorskip("torch.distributed.fsdp")
if not hasattr(fsdp, "fully_shard"):
    pytest.skip("fully_shard is public since torch 2.6", allow_module_level=True)

STEPS, INTERVAL = 20, 5
MESHES = {"four shards": [[0, 1, 2, 3]], "two replicas of two shards": [[0, 1], [2, 3]]}


class Net(nn.Module):
    """Has tied and frozen weights, running statistics, and fewer rows than ranks in its last layer."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.frozen = nn.Linear(5, 7).requires_grad_(False)
        self.body = nn.Sequential(nn.Linear(7, 7), nn.Tanh(), nn.Linear(7, 7), nn.Linear(7, 12))
        self.body[2].weight = self.body[0].weight
        self.norm = nn.BatchNorm1d(12)
        self.head = nn.Linear(12, 1)
        self.register_buffer("offset", torch.randn(1))

    def forward(self, inputs):
        return self.head(self.norm(self.body(self.frozen(inputs)))) + self.offset


def shard(model, mesh):
    from torch.distributed.tensor import Shard

    for module in model.children():
        by_columns = {"shard_placement_fn": lambda tensor: Shard(tensor.dim() - 1 if tensor.dim() == 2 else 0)}
        fsdp.fully_shard(module, mesh=mesh, **(by_columns if module is getattr(model, "head", None) else {}))
    return fsdp.fully_shard(model, mesh=mesh)


def adam(model):
    return torch.optim.Adam([each for each in model.parameters() if each.requires_grad], lr=0.01, eps=1e-3)


def train_step(model, optimizer, *, seed):
    inputs = torch.randn(16, 5, generator=torch.Generator().manual_seed(seed))
    loss = (model(inputs) - inputs[:, :1]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()


def whole_state(model):
    """Gathers the model by torch's own means."""
    return {name: getattr(each, "full_tensor", each.clone)() for name, each in model.state_dict().items()}


def snapshot_of(state):
    snapshot = Snapshot(torch.empty(state.averaged.size), averaging_state=dict, usual_step_s=lambda: 0.0)
    snapshot.attach(state)
    return snapshot


def transfer_from(state):
    return snapshot_of(state)._copy_live_state(local_step=2)


def plain_donor():
    model = Net(seed=1)
    optimizer = adam(model)
    for seed in range(2):
        train_step(model, optimizer, seed=seed)
    return LoopState(model, ModelState(model), optimizer)


def take_step_with_gains(state):
    """Returns the sample of that step."""
    count = len(state.averaged.checked_parameters)
    state.optimizer_steps.record(state.optimizer)
    state.step_gain.begin_local_step(Gains(torch.linspace(1.1, 2, count).tolist(), [1.0] * count, turn=0))
    train_step(state.model, state.optimizer, seed=7)
    packed = torch.frombuffer(bytearray(state.step_gain.sampler.take_updates(untrained=())), dtype=torch.int8)
    return packed[: 4 * count].view(torch.float32)[:, None] * packed[4 * count :].view(count, -1)


def exchange_with_plain_model(mesh):
    """Does to a sharded model what the engine does. Returns pairs of what it then holds, and what a plain one does."""
    mesh = DeviceMesh("cpu", mesh, mesh_dim_names=("replicate", "shard"))
    donor, model = plain_donor(), Net(seed=0)
    model.frozen, model.body = checkpoint_wrapper(model.frozen), checkpoint_wrapper(model.body)  # the donor's are not
    shard(model, mesh if mesh.size(0) > 1 else mesh["shard"])
    optimizer = adam(model)
    state = ShardedState(model, ModelState(model), optimizer, RankGroup(distributed.group.WORLD), averaging_bytes=1)

    def in_rank_zero(action):
        return state.ranks.call_on_rank_zero(state if state.ranks.rank == 0 else None, action)

    pairs = {}
    warnings = in_rank_zero(lambda state: snapshot_of(state).load_transferred_model(transfer_from(donor)))
    pairs["received"] = whole_state(model), copy.deepcopy(donor.model.state_dict())
    pairs["warnings"] = warnings
    pairs["digest"] = in_rank_zero(ShardedState.digest), donor.digest()
    samples = [take_step_with_gains(each) for each in (state, donor)]
    torch.testing.assert_close(*samples, rtol=0, atol=1e-3)
    pairs["next step"] = whole_state(model), copy.deepcopy(donor.model.state_dict())

    sent, expected = in_rank_zero(transfer_from), transfer_from(donor)
    pairs["sent"] = (sent.state, sent.unaveraged_tensors), (expected.state, expected.unaveraged_tensors)
    receiver = plain_donor()
    reset_optimizer_state(receiver.optimizer)
    assert snapshot_of(receiver).load_transferred_model(sent) == []
    pairs["sent optimizer"] = receiver.optimizer.state_dict()["state"], donor.optimizer.state_dict()["state"]

    model.eval(), donor.model.eval()
    inputs, delta = torch.ones(2, 5), torch.linspace(0, 1, state.averaged.size)
    with torch.no_grad():
        model.head.set_reshard_after_forward(False)
        model(inputs)  # leaves whole parameters behind
        model.norm.running_mean.add_(state.ranks.rank)  # as after different batches
        in_rank_zero(lambda _: None)
        ranges = state.split_into_shards(8, PaddedTensors((each.numel() for each in donor.parameters), 4)).ranges
        ranges = [*ranges, *[range(state.averaged.num_parameters, state.averaged.size)] * (state.ranks.rank == 0)]
        indices = torch.tensor([index for each in ranges for index in each], dtype=torch.int64)
        donor.read_state(expected := torch.empty_like(delta))
        with state.flat_views() as views:
            pairs["read"] = torch.cat([delta[:0], *views]), expected[indices]
        pairs["indices"] = indices.tolist(), len(delta)
        add_delta(state, delta[indices])
        add_delta(donor, delta)
        pairs["forward after delta"] = model(inputs), donor.model(inputs)

    compact = in_rank_zero(lambda state: export_optimizer_state(optimizer, state.copy_to_host, is_compact=True))
    in_rank_zero(lambda state: (import_optimizer_state(optimizer, compact), state.write_state(delta)))
    for index, moments in optimizer.state_dict()["state"].items():
        rounded = receiver.optimizer.state_dict()["state"][index]["exp_avg_sq"].bfloat16().float()
        torch.testing.assert_close(moments["exp_avg_sq"].full_tensor(), rounded, rtol=0, atol=0)
        torch.testing.assert_close(moments["exp_avg"].full_tensor(), torch.zeros_like(rounded))

    in_rank_zero(lambda state: (reset_optimizer_state(optimizer), state.write_state(delta)))
    pairs["states after reset"] = len(optimizer.state)
    return pairs


def pretend_machines(sizes, device_type="cpu"):
    """Sets the variables that one torchrun on each of several machines would. Returns this machine's mesh."""
    rank = distributed.get_rank()
    machines = [each.tolist() for each in torch.arange(sum(sizes)).split(sizes)]
    index = next(index for index, ranks in enumerate(machines) if rank in ranks)
    groups = [distributed.new_group(ranks) for ranks in machines]
    variables = {"GROUP_RANK": index, "GROUP_WORLD_SIZE": len(sizes), "LOCAL_WORLD_SIZE": sizes[index]}
    variables["LOCAL_RANK"] = machines[index].index(rank)
    os.environ.update({name: str(value) for name, value in variables.items()})
    return DeviceMesh.from_group(groups[index], device_type)


def train_in_lockstep(model, compression, *, interval=INTERVAL, num_steps=STEPS):
    optimizer = adam(model)
    gossip = {"steps": interval, "delay": 0, "compression": compression}
    wrapped, peer = ray_gossip.join_torchrun(model, config={"gossip": gossip})
    losses, reports = [], []
    for step in range(num_steps):
        losses.append(train_step(wrapped, optimizer, seed=100 * distributed.get_rank() + step))
        distributed.barrier()  # else a faster peer would call the others to a round at an earlier step
        reports += peer.step()
    outcome = peer.leave()
    moments = [each["exp_avg_sq"] for each in optimizer.state.values()]
    return {
        "second moments": torch.cat([getattr(each, "full_tensor", each.clone)().flatten() for each in moments]),
        "rescaled": sum(bool(report.rescale_factor) for report in reports),
        "gain": reports[-1].rescale_factor,
        "losses": losses,
        "rounds": peer.rounds["averaged"],
        "outcome": outcome,
        "model": {name: each for name, each in whole_state(model).items() if each.is_floating_point()},
    }


def resume_with_other_ranks(pair):
    """Saves in two ranks, and resumes in three and in a plain model. Returns the models after one more step."""
    rank = distributed.get_rank()
    two, three = pair.get_group(), distributed.new_group([0, 1, 2])
    saved, results = [None], {}
    for name, group, ranks in (("saved", two, range(4)), ("three ranks", three, (0, 1, 2)), ("plain", None, (3,))):
        if rank in ranks:
            model = Net(seed=len(name))
            model = model if group is None else shard(model, DeviceMesh.from_group(group, "cpu"))
            optimizer = adam(model)
            resumed = saved[0] and torch.load(io.BytesIO(saved[0]), weights_only=True)
            with ray_gossip.join(model, optimizer=optimizer, resumed=resumed) as peer:
                if resumed is None:
                    train_step(model, optimizer, seed=0)
                    state = peer.state_dict(epoch=3)
                    assert bool(state) == (rank % 2 == 0)
                    torch.save(state, buffer := io.BytesIO())
                    saved = [buffer.getvalue()]
                train_step(model, optimizer, seed=1)
            results[name] = peer.local_step, peer.resumed, whole_state(model)
        distributed.broadcast_object_list(saved, 0)
    return results | {"file": saved[0]}


def refusal(model, **options):
    with pytest.raises(RayGossipError) as error:
        ray_gossip.join(model, **options)
    return str(error.value)


def refusals():
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    world = DeviceMesh("cpu", [0, 1, 2, 3])
    grid = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("dp", "tp"))
    both = parallelize_module(nn.Linear(4, 4), grid["tp"], ColwiseParallel())
    partitioned = nn.Linear(4, 4)
    partitioned.weight.ds_id = 0  # as DeepSpeed's ZeRO 3 marks its parameters
    lines = {
        "FSDP1": refusal(fsdp.FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"))),
        "DeepSpeed": refusal(partitioned),
        "tensor parallelism": refusal(parallelize_module(nn.Linear(4, 4), world, ColwiseParallel())),
        "tensor parallelism with FSDP2": refusal(fsdp.fully_shard(both, mesh=grid["dp"])),
        "meta device": refusal(shard(Net(0).to("meta"), world)),
        "other ranks": refusal(shard(Net(0), grid["tp"]), process_group=distributed.group.WORLD),
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(usage, "free_and_total_memory", lambda: (1000, 10**9))
        lines["memory"] = refusal(shard(Net(0), world))
    pretend_machines([2, 2])
    lines["several machines"] = refusal(shard(Net(0), world))
    return lines


def save_in_rank_zero_only(mesh):
    runtime._OTHER_RANKS_S = 0.5
    peer, line = ray_gossip.join(shard(Net(0), mesh)), None
    if mesh.get_local_rank() == 0:
        with pytest.raises(RayGossipError) as error:
            peer.state_dict()
        line = str(error.value)
    distributed.barrier()
    peer.leave(agree=False)
    return line


def load_into_last_shard(mesh):
    """Returns the steps at which this rank has restarted its averaging, for a load without a change and one with."""
    model, resets = shard(Net(0), mesh), []
    with ray_gossip.join(model) as peer, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Codec, "reset", lambda _: resets.append(peer.local_step))
        for change in (0.0, 1.0):
            saved = {name: each.clone() for name, each in model.state_dict().items()}
            saved["body.3.weight"].to_local().add_(change * mesh.get_local_rank())
            model.load_state_dict(saved)
            peer.step()
    return resets


def four_ranks():
    distributed.init_process_group("gloo")
    results = {name: exchange_with_plain_model(mesh) for name, mesh in MESHES.items()}
    results["refusals"] = refusals()
    mesh = pretend_machines([2, 2])
    results["load"] = load_into_last_shard(mesh)
    results["ddp"] = train_in_lockstep(Net(seed=0), "none")
    results["fsdp"] = train_in_lockstep(shard(Net(seed=0), mesh), "none")
    for name, model in {"rescaled ddp": Net(seed=0), "rescaled fsdp": shard(Net(seed=0), mesh)}.items():
        results[name] = train_in_lockstep(model, "8bit", interval=1, num_steps=2 * STEPS)
    results["lone save"] = save_in_rank_zero_only(mesh)
    os.environ.update(LOCAL_WORLD_SIZE="4", LOCAL_RANK=os.environ["RANK"])
    results["resume"] = resume_with_other_ranks(mesh)
    distributed.destroy_process_group()
    return results


@pytest.fixture(scope="module")
def job():
    return run_ranks(four_ranks, 4)


@pytest.fixture(scope="module")
def ranks(job):
    return job[0]


@pytest.mark.parametrize("mesh", MESHES)
def test_every_rank_receives_its_shards_of_model_and_optimizer_state(ranks, mesh):
    for rank in ranks:
        torch.testing.assert_close(*rank[mesh]["received"], rtol=0, atol=0)
        torch.testing.assert_close(*rank[mesh]["next step"])
        assert rank[mesh]["warnings"] == [
            "frozen parameters differed from the swarm's and were overwritten: frozen.weight, frozen.bias"
        ]


@pytest.mark.parametrize("mesh", MESHES)
def test_sharded_donor_sends_what_a_plain_one_does(ranks, mesh):
    torch.testing.assert_close(*ranks[0][mesh]["sent"])
    torch.testing.assert_close(*ranks[0][mesh]["sent optimizer"])
    ours, plain = ranks[0][mesh]["digest"]
    assert ours == plain


@pytest.mark.parametrize("mesh", MESHES)
def test_ranks_quantize_each_value_once_in_whole_rows(ranks, mesh):
    found = [each[mesh]["indices"] for each in ranks]
    assert sorted(index for indices, _ in found for index in indices) == [*range(found[0][1])]
    tensors = PaddedTensors((each.numel() for each in plain_donor().parameters), 4)
    for indices, _ in found[1:]:
        assert all(tensors.pad(index) % 8 == 0 or index - 1 in indices for index in indices)
    for each in ranks:
        torch.testing.assert_close(*each[mesh]["read"])


@pytest.mark.parametrize("mesh", MESHES)
def test_forward_pass_sees_delta_that_is_added_after_an_evaluation(ranks, mesh):
    for rank in ranks:
        torch.testing.assert_close(*rank[mesh]["forward after delta"])


@pytest.mark.parametrize("mesh", MESHES)
def test_reset_of_optimizer_reaches_all_ranks(ranks, mesh):
    assert [rank[mesh]["states after reset"] for rank in ranks] == [0] * 4


def test_loss_of_sharded_peers_follows_that_of_ddp_peers(job):
    ranks, errors = job
    for rank in ranks:
        assert rank["fsdp"]["rounds"] == rank["ddp"]["rounds"] == STEPS // INTERVAL
        assert rank["fsdp"]["losses"] == pytest.approx(rank["ddp"]["losses"], abs=1e-5)
        torch.testing.assert_close(rank["fsdp"]["model"], ranks[0]["fsdp"]["model"], rtol=0, atol=0)
    assert "not averaged" not in errors


@pytest.mark.parametrize("kind", ["rescaled ddp", "rescaled fsdp"])
def test_all_ranks_of_all_peers_get_common_second_moments_in_rescaled_rounds(ranks, kind):
    moments = [rank[kind]["second moments"] for rank in ranks]
    assert ranks[0][kind]["rescaled"] == 2 * STEPS - 1
    assert 1.05 < ranks[0][kind]["gain"] == pytest.approx(ranks[0]["rescaled ddp"]["gain"], rel=0.02)
    assert torch.equal(moments[0], moments[1])
    assert torch.equal(moments[2], moments[3])
    apart = ranks[0]["ddp"]["second moments"] / ranks[2]["ddp"]["second moments"]
    assert (moments[0] / moments[2]).log().abs().median() < 0.5 * apart.log().abs().median()
    assert ranks[0][kind]["losses"] == pytest.approx(ranks[0]["rescaled ddp"]["losses"], abs=0.01)


def test_state_of_two_ranks_resumes_in_three_and_in_a_plain_model(ranks):
    _, _, expected = ranks[0]["resume"]["saved"]
    for rank, name in zip(ranks, ["three ranks"] * 3 + ["plain"], strict=True):
        local_step, own, model = rank["resume"][name]
        assert (local_step, own) == (2, {"epoch": 3})
        torch.testing.assert_close(model, expected)


def test_load_that_changes_only_another_rank_restarts_averaging_in_all(ranks):
    assert [each["load"] for each in ranks] == [[2]] * 4


def test_saved_model_keeps_weights_tied(ranks):
    model = torch.load(io.BytesIO(ranks[0]["resume"]["file"]), weights_only=True)["model"]
    assert model["body.0.weight"].data_ptr() == model["body.2.weight"].data_ptr()


def test_saving_in_rank_zero_only_raises_instead_of_hanging(ranks):
    assert ranks[0]["lone save"].endswith("from all ranks: call it in every rank")


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("FSDP1", "uses FSDP1"),
        ("DeepSpeed", "uses DeepSpeed"),
        ("tensor parallelism", "weight uses tensor parallelism"),
        ("tensor parallelism with FSDP2", "weight uses tensor parallelism"),
        ("meta device", "body.0.weight is on the meta device"),
        ("other ranks", "but this peer has the ranks [0, 1, 2, 3]"),
        ("several machines", "sharded over several machines"),
        ("memory", "rank 0 gathers the whole sharded model"),
    ],
)
def test_unsupported_sharding_is_refused_in_one_line_in_every_rank(ranks, case, words):
    for rank in ranks:
        (line,) = rank["refusals"][case].splitlines()
        assert words in line


def two_sharded_peers_and_a_plain_one():
    distributed.init_process_group("gloo")
    mesh = pretend_machines([2, 2, 1])
    results = {}
    for compression in ("none", "2bit"):
        model = Net(seed=distributed.get_rank() // 2)  # so the others download the first peer's
        results[compression] = train_in_lockstep(shard(model, mesh) if mesh.size() > 1 else model, compression)
    distributed.destroy_process_group()
    return results


@pytest.mark.slow
def test_sharded_and_plain_peers_end_with_one_model():
    ranks, _ = run_ranks(two_sharded_peers_and_a_plain_one, 5)
    for compression, first in ranks[0].items():
        for rank in ranks:
            own = rank[compression]
            assert (own["rounds"], own["outcome"]) == (STEPS // INTERVAL, "averaged")
            torch.testing.assert_close(own["model"], first["model"], rtol=0, atol=0)
            assert sum(own["losses"][-5:]) < sum(own["losses"][:5])


def rounds_on_simulated_device():
    """Two peers of two ranks. The gradients are given, because the device lacks FSDP2's collectives."""
    distributed.init_process_group("simccl")
    rank = distributed.get_rank()
    pretend_machines([2, 2])
    mesh = DeviceMesh("sim", [[0, 1], [2, 3]], mesh_dim_names=("peer", "shard"))["shard"]
    torch.manual_seed(rank // 2)  # so the second peer downloads the model
    model = shard(nn.Sequential(*(nn.Linear(64, 64) for _ in range(16))), mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, foreach=False)
    _, peer = ray_gossip.join_torchrun(model, config={"gossip": {"steps": 1, "delay": 0}}, optimizer=optimizer)
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, rank // 2)
    for _ in range(4):
        optimizer.step()
    torch.sim.reset_peak_memory_stats()
    saved = peer.state_dict()
    outcome = peer.leave()
    extra_bytes = torch.sim.max_memory_allocated() - torch.sim.memory_allocated()
    return outcome, peer.rounds["averaged"], extra_bytes, saved, model[0].weight.to_local().detach().cpu()


@pytest.mark.slow
def test_sharded_peers_average_on_simulated_gpu_and_gather_one_tensor_at_a_time():
    ranks, _ = run_ranks(rounds_on_simulated_device, 4, environment=simulated_device.environment())
    for outcome, num_rounds, extra_bytes, *_ in ranks:
        assert outcome == "averaged"
        assert num_rounds > 0
        assert extra_bytes <= 2 * 64 * 64 * 4  # two of the sixteen layers
    saved = ranks[0][3]
    assert saved["model"]["0.weight"].shape == saved["optimizer"]["state"][0]["momentum_buffer"].shape == (64, 64)
    assert torch.equal(ranks[0][4], ranks[2][4])
    assert torch.equal(ranks[1][4], ranks[3][4])
