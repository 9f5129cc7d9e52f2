"""Real peers on torch's CUDA host code. Each `check_` function runs in a process that has the stand-in runtime."""

import gc
import os
import threading
import time
from pathlib import Path

import pytest
import torch
from torch import distributed, nn

import ray_gossip
from benchmarks.support import cuda_runtime
from benchmarks.support.device_batches import measure_batches
from benchmarks.support.lone_rounds import (
    GPT2_RANK,
    LonePeer,
    build_gpt2,
    build_resnet,
    count_gain,
    count_round,
)
from benchmarks.support.real_peers import START_S, RemotePeer, RemotePeerGroup
from ray_gossip.cli.plan.costs import Costs
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import load
from ray_gossip.events.records import Notice, PeerFinished, PeerStarted, RoundReport
from ray_gossip.state.tensors.device import advise_without_bfloat16
from ray_gossip.state.tensors.host_link import MemoryCheck
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from ray_gossip.swarm.codec.device_kernels import DeviceKernels
from ray_gossip.swarm.codec.formats import choose_low_rank
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, block_bytes, dequantize, quantize
from ray_gossip.swarm.codec.round_memory import low_rank_memory_bytes, workspace_bytes
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.gradients.buffers import BufferBroadcast
from tests import simulated_device
from tests.swarm.test_sharded import fsdp, pretend_machines
from tests.swarm.test_simulated_device import keep_fork_server
from tests.swarm.workers import RUN_S, only, run, start_workers
from tests.torchrun import run_ranks
from tests.unit.trainers import make_trainer

pytestmark = pytest.mark.skipif(bool(cuda_runtime.why_not()), reason=cuda_runtime.why_not())

NUM_REORDERED = 17  # the 3x3 convolutions of a ResNet, which torch reads twice and writes once in a round


@pytest.fixture(scope="module")
def on_cuda():
    with simulated_device.process(environment=cuda_runtime.environment) as call:
        call(keep_fork_server)
        yield call


def make_model():
    hidden = nn.Sequential(nn.Linear(1024, 1024), nn.LayerNorm(1024), nn.ReLU())
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), hidden, nn.Linear(1024, 10))


class Loop:
    """A loop in mixed precision on the last device. With a scaler, the optimizer's steps trigger the rounds."""

    def __init__(self, initial_peers, gossip, is_scaled):
        self.model = make_model().to("cuda:3")
        self.inputs = torch.zeros(8, 64, device="cuda:3")
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self.scaler = torch.amp.GradScaler("cuda", enabled=is_scaled)
        joined = self.optimizer if is_scaled else None
        self.peer = ray_gossip.join(
            self.model, optimizer=joined, initial_peers=initial_peers, config={"gossip": gossip}
        )

    def multiaddrs(self):
        return list(self.peer.multiaddrs)

    def train(self, num_rounds):
        """Returns the counts of the next rounds that average."""
        before, goal = cuda_runtime.read_counts(), self.peer.rounds["averaged"] + num_rounds
        deadline = time.monotonic() + RUN_S
        while self.peer.rounds["averaged"] < goal:
            assert time.monotonic() < deadline
            self.optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16):
                loss = self.model(self.inputs).square().mean()
            with torch.cuda.device(3):  # only here, because torch's optimizers touch the current device
                self.scaler.scale(loss).backward()
                self.scaler.step(self.optimizer)
                self.scaler.update()
            if not self.scaler.is_enabled():
                self.peer.step()
        return cuda_runtime.read_counts().since(before)

    def train_and_leave(self, num_rounds):
        self.train(20)  # these build the reference
        counts = self.train(num_rounds)
        return counts, self.peer.leave(), cuda_runtime.read_counts().contexts


def check_own_loop(is_scaled):
    gossip, num_rounds = {"compression": "4bit", "steps": 2}, 10
    peers = [RemotePeer(Loop, [], gossip, is_scaled)]
    try:
        peers[0].receive(START_S)
        addresses = peers[0].call(Loop.multiaddrs)
        peers[0].send(Loop.train_and_leave, num_rounds)
        peers.append(RemotePeer(Loop, addresses, gossip, is_scaled))
        peers[1].receive(START_S)
        peers[1].send(Loop.train_and_leave, num_rounds)
        found = [peer.receive(RUN_S) for peer in peers]
    finally:
        RemotePeerGroup(peers).__exit__(None, None, None)
    size = sum(each.numel() for each in make_model().parameters())
    for counts, outcome, contexts in found:
        assert (counts.waits, outcome, contexts) == (0, "averaged", [3]), found
        # The mean and its own message, each with a twentieth of the second moments.
        assert 8 * counts.bytes_to_device / num_rounds / size == pytest.approx(2 * (4.25 + 16 / 20), rel=0.1)


@pytest.mark.parametrize("is_scaled", [pytest.param(False, marks=pytest.mark.slow), True])
def test_own_loop_averages_without_waits_and_touches_only_its_device(on_cuda, is_scaled):
    on_cuda(check_own_loop, is_scaled)


def read_counts(_):
    return cuda_runtime.read_counts()


def check_builtin_loop(overrides):
    overrides = [f"model.factory={__name__}:make_model", "swarm.num_peers=2", "train.local_steps=40", *overrides]
    blocking = ["gossip.steps=2", "gossip.delay=0"]  # steps on the stand-in are far shorter than a round
    with start_workers(load(overrides=["swarm.gpus_per_peer=1", *blocking, *overrides])) as peers:
        records, _ = peers.call_all(run)
        counts = peers[0].call(read_counts)
    assert only(PeerStarted, records)[0].device.startswith("cuda:0")
    assert sum(report.outcome == "averaged" for report in only(RoundReport, records)) >= 5
    assert only(PeerFinished, records)[0].final_outcome == "averaged"
    assert not [notice for notice in only(Notice, records) if "on the CPU" in notice.text]
    assert counts.contexts == [0]


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [["train.precision=bf16"], ["train.precision=fp16"]])
def test_builtin_loop_trains_and_averages_on_cuda(on_cuda, overrides):
    on_cuda(check_builtin_loop, overrides)


def check_captured_loop(overrides):
    keys = ["model.name=mlp", "swarm.num_peers=2", "swarm.gpus_per_peer=1", "train.local_steps=12", *overrides]
    with start_workers(load(overrides=keys)) as peers:
        records, _ = peers.call_all(run)
    assert sum(report.outcome == "averaged" for report in only(RoundReport, records)) == 12


@pytest.mark.slow
def test_captured_steps_average_their_gradients_once(on_cuda):
    on_cuda(check_captured_loop, ["gossip.average=gradients", "train.accumulate=2"])


def count_step(trainer):
    trainer.step()
    before = cuda_runtime.read_counts()
    trainer.step()
    return cuda_runtime.read_counts().since(before)


def make_mlp_trainer(**sections):
    return make_trainer(
        model=nn.Sequential(nn.Flatten(), *(nn.Linear(64, 64) for _ in range(20)), nn.Linear(64, 10)),
        device=torch.device("cuda"),
        data={"augment": "standard", "crop_padding": 1},
        **sections,
    )


def check_step_is_captured():
    for optimizer in ("SGD", "AdamW"):
        trainer = make_mlp_trainer(optimizer={"name": optimizer}, train={"precision": "bf16", "label_smoothing": 0.1})
        counts = count_step(trainer)
        assert counts.waits == 0
        assert counts.kernels <= 10

        saved = copy_state_to_cpu(trainer.state_dict())
        trainer.load_state_dict(saved)
        trainer.write_state(torch.zeros(trainer.averaged.size))
        trainer.evaluate()
        trainer.set_shard(torch.arange(1000))
        assert count_step(trainer).kernels == counts.kernels


def test_builtin_step_takes_few_launches_also_after_resume_and_new_shard(on_cuda):
    on_cuda(check_step_is_captured)


def check_step_runs_eagerly():
    moved = make_mlp_trainer()
    moved.step()
    parameter = next(moved.model.parameters())
    parameter.data = parameter.data.clone()
    assert count_step(moved).kernels > 60

    assert count_step(make_mlp_trainer(train={"loss": "torch.nn.functional:cross_entropy"})).kernels > 60

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "mem_get_info", lambda _: (0, 10**9))  # the gaps of earlier tests may hold this pass
        assert count_step(make_mlp_trainer()).kernels > 60


def test_step_is_eager_after_move_with_own_loss_or_without_memory(on_cuda):
    on_cuda(check_step_runs_eagerly)


def check_costs_are_measured():
    mem_get_info = torch.cuda.mem_get_info
    with pytest.MonkeyPatch.context() as patch:  # torch 2.4 refuses a device without an index
        patch.setattr(torch.cuda, "mem_get_info", lambda index: mem_get_info(int(index)))
        MemoryCheck().require(torch.device("cuda"), lasting_bytes=0, passing_bytes=0)
        shapes = [(128, 128)] * 4
        costs = Costs(GossipConfig(), shapes, has_gpu=True)
        layout = BlockLayout(2**16, 2**16, tensor_shapes=shapes)
        low_rank = choose_low_rank(GossipConfig(), layout, budget=0.5, side=0)
        costs.work_s(layout.whole_format(2), layout.size)
        cached_bytes = cuda_runtime.read_counts().pinned_bytes  # torch keeps the buffer of a table of addresses

        for format in (layout.whole_format(4), layout.whole_format(8, "gradients"), low_rank):
            before = cuda_runtime.read_counts()
            assert costs.work_s(format, layout.size) > 0
            assert cuda_runtime.read_counts().since(before).kernels > 0
    assert costs.source.startswith("measured here, on cuda (No GPU); its rounds use torch instead of the faster Triton")
    assert cuda_runtime.read_counts().pinned_bytes == cached_bytes


@pytest.mark.slow
def test_plan_measures_on_the_device_and_unpins_its_memory(on_cuda):
    on_cuda(check_costs_are_measured)


def list_kernels_that_plan_times():
    launched = set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeviceKernels, "_run_programs", lambda _, kernel, *__: launched.add(kernel.__name__))
        patch.setattr("ray_gossip.swarm.link.exchange.load_kernels", lambda *given, **_: DeviceKernels(*given))
        costs = Costs(GossipConfig(), [(256, 256)], has_gpu=True)
        layout = BlockLayout(2**16, 2**16)
        for format in (layout.whole_format(4), layout.whole_format(8, "gradients")):
            costs.work_s(format, layout.size)
    return launched, costs.source


def test_plan_times_the_triton_kernels(on_cuda):
    launched, source = on_cuda(list_kernels_that_plan_times)
    assert launched == {"encode", "summarize", "apply", "encode_gradients", "decode_gradients"}
    assert source == "measured here, on cuda (No GPU)"


def count_launches(build, form):
    return count_round(LonePeer(*build(form)))


def test_round_of_resnet_with_torch_adds_three_launches_for_each_tensor_in_channels_last(on_cuda):
    found = on_cuda(count_launches, build_resnet, "channels_last")
    assert found["kernels"] + found["copies"] <= 60 + 3 * NUM_REORDERED
    assert found["waits"] == 0


def check_rounds_without_triton():
    model = make_model().cuda()
    peer = LonePeer(model, torch.optim.SGD(model.parameters(), 0.1), codec_class=FusedCodec)
    peer.run_round()
    peer.run_round()
    assert peer.codec.planner.references[0].values.is_cuda
    (notice,) = peer.notices
    assert "use torch instead of the faster Triton kernels" in notice.text


def test_gpu_on_which_triton_fails_computes_with_torch_and_says_so(on_cuda):
    on_cuda(check_rounds_without_triton)


def count_round_with_kernels():
    """The stand-in cannot run Triton. So this counts its launches, and runs all around them on CUDA's host code."""
    launched = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeviceKernels, "_run_programs", lambda _, kernel, *__: launched.append(kernel.__name__))
        patch.setattr("ray_gossip.swarm.link.exchange.load_kernels", lambda *given, **_: DeviceKernels(*given))
        peer = LonePeer(*build_resnet("channels_last"), is_sampled=True, codec_class=FusedCodec)
        found = count_round(peer)
        launched.clear()
        peer.run_round()
    return found, launched


def test_round_of_resnet_with_kernels_takes_three_launches_and_two_copies(on_cuda):
    found, launched = on_cuda(count_round_with_kernels)
    assert launched == ["encode", "summarize", "apply"]
    assert (found["kernels"], found["waits"]) == (0, 0)
    assert 2 <= found["copies"] <= 4  # a copy that crosses a piece of pinned memory counts twice


def count_low_rank_round(model_name, rank):
    gc.collect()
    built = build_gpt2(torch.float32) if model_name == "gpt2" else build_resnet("channels_last", model_name)
    peer = LonePeer(*built, rank=rank)
    torch.cuda.reset_peak_memory_stats()
    found, size = count_round(peer), peer.codec.layout.num_parameters
    peer.encode()
    held, peak = torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()
    return found | {"size": size, "held": held, "passing": peak - held}


@pytest.mark.parametrize(
    ("model_name", "rank", "max_launches"),
    [
        ("resnet18", 1, 130 + 3 * NUM_REORDERED),  # as in a probe
        ("resnet18", 32, 130 + 3 * NUM_REORDERED),  # a quarter of a bit
        pytest.param("resnet50", 137, 135 + 3 * NUM_REORDERED, marks=pytest.mark.slow),  # one bit
        pytest.param("gpt2", GPT2_RANK, 247, marks=pytest.mark.slow),
        pytest.param("gpt2", 5 * GPT2_RANK, 450, marks=pytest.mark.slow),  # the highest rank
    ],
)
def test_low_rank_round_takes_few_launches_and_the_stated_memory(on_cuda, model_name, rank, max_launches):
    whole, found = (on_cuda(count_low_rank_round, model_name, each) for each in (0, rank))
    assert found["kernels"] + found["copies"] <= max_launches
    assert found["waits"] == 0

    size = found["size"]
    assert found["held"] - whole["held"] <= low_rank_memory_bytes(4 * size)
    assert found["passing"] <= workspace_bytes(4 * size)


def count_values_per_thread_block(bits):
    """Returns the mean over the kernels that encode a message, and over those that decode it."""
    values = torch.empty(1024, 32, BLOCK, device="cuda")
    message = torch.empty(1024, 32, block_bytes(bits), dtype=torch.uint8, device="cuda")
    dequantize(message, bits)  # builds its table

    means = []
    for work in (lambda: quantize(values, bits, out=message), lambda: dequantize(message, bits)):
        before = cuda_runtime.read_counts()
        work()
        counts = cuda_runtime.read_counts().since(before)
        means.append(values.numel() * counts.kernels / counts.thread_blocks)
    return means


@pytest.mark.parametrize("bits", [2, 4, 8, 16])
def test_thread_blocks_of_every_width_work_on_many_values(on_cuda, bits):
    assert min(on_cuda(count_values_per_thread_block, bits)) >= 256


@pytest.mark.slow
def test_round_in_bfloat16_takes_few_more_launches(on_cuda):
    wide, narrow = (on_cuda(count_launches, build_gpt2, dtype) for dtype in (torch.float32, torch.bfloat16))
    assert narrow["kernels"] <= 1.5 * wide["kernels"]
    assert narrow["waits"] == wide["waits"] == 0


def count_launches_of_gain(build, form):
    return count_gain(*build(form))


@pytest.mark.parametrize(
    ("build", "form", "most"),
    [
        (build_resnet, "channels_last", 0),
        (build_gpt2, torch.float32, 20),
        pytest.param(build_gpt2, torch.bfloat16, 100, marks=pytest.mark.slow),
    ],
    ids=["SGD", "AdamW", "AdamW in bfloat16"],
)
def test_gain_adds_few_launches_and_no_wait(on_cuda, build, form, most):
    found = on_cuda(count_launches_of_gain, build, form)
    print(found)
    assert most / 4 <= found["most"] <= most
    assert found["waits"] == 0


def count_watching_for_clip():
    """Returns the launches that it adds to 61 steps of SGD after the first samples, and all waits."""
    model, optimizer = build_resnet("channels_last")
    state = LonePeer(model, optimizer).state

    def count_steps(num_steps):
        before = cuda_runtime.read_counts()
        for _ in range(num_steps):
            optimizer.step()
        state.optimizer_steps.active_clip_limit(state.parameters)
        counts = cuda_runtime.read_counts().since(before)
        return counts.kernels + counts.copies, counts.waits

    plain_launches, _ = count_steps(61)
    state.optimizer_steps.watch_for_clip()
    _, first_waits = count_steps(61)
    launches, waits = count_steps(61)
    return launches - plain_launches, first_waits + waits


def test_watching_for_a_clip_adds_few_launches_and_no_wait(on_cuda):
    launches, waits = on_cuda(count_watching_for_clip)
    print(launches)
    assert 0 < launches <= 10
    assert waits == 0


def make_lone_peer():
    """Returns a peer with 20 million parameters in bfloat16, on a device that has had no peak."""
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    model = nn.ParameterList(torch.empty(10**7, dtype=torch.bfloat16, device="cuda") for _ in range(2))
    return LonePeer(model, torch.optim.SGD(model.parameters()))


def fill_device():
    """Leaves less than a float32 copy of that model takes."""
    torch.cuda.empty_cache()
    return torch.empty(torch.cuda.mem_get_info()[0] - 30 * 10**6, dtype=torch.uint8, device="cuda")


def check_private_pool_is_not_free():
    peer, pool = make_lone_peer(), torch.cuda.MemPool()
    with torch.cuda.use_mem_pool(pool):  # it leaves room for the reference and the remainder, but not to work
        torch.empty(torch.cuda.mem_get_info()[0] - 200 * 10**6, dtype=torch.uint8, device="cuda")
    peer.run_round()
    assert ["where training leaves" in each.text for each in peer.notices] == [True]


def check_full_device_falls_back_to_cpu():
    peer = make_lone_peer()
    peer.run_round()
    _held = fill_device()
    peer.run_round()
    assert ["ran out of memory" in each.text for each in peer.notices] == [True]


def check_only_repeated_peak_keeps_rounds_on_cpu():
    peer = make_lone_peer()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ray_gossip.swarm.link.exchange._RECHECK_ROUNDS", 0)  # it checks in the rounds 1, 2 and 4
        for has_peak in (True, True, False, False):
            assert len(peer.notices) <= 1
            if has_peak:
                fill_device()
                torch.cuda.empty_cache()
            peer.run_round()
    assert "where training leaves" in peer.notices[0].text
    assert peer.notices[1].text == "its rounds now compute on cuda:0"


@pytest.mark.parametrize(
    "check",
    [check_private_pool_is_not_free, check_full_device_falls_back_to_cpu, check_only_repeated_peak_keeps_rounds_on_cpu],
)
def test_rounds_compute_where_memory_allows(on_cuda, check):
    on_cuda(check)


def train_two_sharded_peers():
    distributed.init_process_group("nccl")
    torch.cuda.set_device(distributed.get_rank())
    model = fsdp.fully_shard(make_model().cuda(), mesh=pretend_machines([2, 2], device_type="cuda"))
    optimizer = torch.optim.AdamW(model.parameters())
    gossip = {"steps": 2, "delay": 0, "compression": "4bit"}
    model, peer = ray_gossip.join_torchrun(model, config={"gossip": gossip})
    for _ in range(8):
        optimizer.zero_grad()
        model(torch.zeros(8, 64, device="cuda")).square().mean().backward()
        optimizer.step()
        peer.step()
    outcome = peer.leave()
    distributed.destroy_process_group()
    return peer.rounds["averaged"], outcome, cuda_runtime.read_counts()


@pytest.mark.slow
def test_sharded_peers_average_and_each_rank_touches_only_its_device():
    ranks, _ = run_ranks(train_two_sharded_peers, 4, environment=cuda_runtime.environment())
    for rank, (num_rounds, outcome, counts) in enumerate(ranks):
        assert num_rounds >= 3
        assert (outcome, counts.contexts) == ("averaged", [rank])
        assert counts.collectives >= 16


def train_with_reduced_loss_and_overflows():
    rank = int(os.environ["RANK"])
    cuda_runtime.share_allreduces(Path(os.environ["ALLREDUCES_FILE"]), rank, 2)
    torch.cuda.set_device(rank)
    distributed.init_process_group("nccl")
    num_steps = []
    for gossip in ({}, {"steps": 1, "delay": 0}, {"steps": 3, "delay": 2}):
        layer = nn.Linear(16, 16).cuda()
        peer = ray_gossip.GossipDataParallel(layer, init_sync=False, config={"gossip": gossip}).peer
        optimizer, scaler = torch.optim.AdamW(layer.parameters(), fused=True), torch.amp.GradScaler()
        for batch in range(30):
            loss = layer(torch.zeros(16, device="cuda")).sum()
            scaler.scale(loss).backward()
            distributed.all_reduce(loss := loss.detach())
            if rank == 1 and batch in (15, 16, 17):
                cuda_runtime.read_overflow_once()
            scaler.step(optimizer)
            scaler.update()
            loss.item()
            time.sleep(0.03)
        num_steps.append(peer.local_step)
        peer.leave()
    distributed.destroy_process_group()
    return num_steps


@pytest.mark.slow
def test_overflow_in_one_rank_does_not_deadlock_although_nccl_blocks_only_the_device(tmp_path):
    environment = cuda_runtime.environment() | {"ALLREDUCES_FILE": str(tmp_path / "counts")}
    num_steps, _ = run_ranks(train_with_reduced_loss_and_overflows, 2, environment=environment)
    assert num_steps == [[30] * 3, [27] * 3]


def train_two_pairs_with_gradients():
    """The first rank's device fills up midway."""
    rank = int(os.environ["RANK"])
    os.environ["GROUP_RANK"] = str(rank // 2)
    torch.cuda.set_device(rank)
    distributed.init_process_group("nccl")
    plain = nn.Sequential(nn.Linear(4096, 2048), nn.BatchNorm1d(2048)).cuda()
    # The stand-in's collectives return zeros, so DDP could neither compare the shapes nor rebuild its buckets.
    options = {"init_sync": False, "find_unused_parameters": True, "gradient_as_bucket_view": True}
    model = ray_gossip.GossipDataParallel(plain, average="gradients", **options)
    optimizer, threads, held = torch.optim.AdamW(model.parameters(), fused=True), set(), []
    plain[0].weight.register_hook(lambda _: threads.add(threading.current_thread().name))

    for step in range(8):
        if (rank, step) == (0, 5):
            spare = torch.empty(40 * 10**6, dtype=torch.uint8, device="cuda")  # room for one gradient
            held.append(fill_device())
            del spare
        optimizer.zero_grad()
        model(torch.zeros(8, 4096, device="cuda")).square().mean().backward()
        optimizer.step()
    counts = cuda_runtime.read_counts()
    held.clear()
    distributed.destroy_process_group()
    return model.peer.rounds, threads, counts


@pytest.mark.slow
def test_peers_of_two_ranks_average_gradients_in_the_main_thread_and_survive_a_full_device():
    ranks, printed = run_ranks(train_two_pairs_with_gradients, 4, environment=cuda_runtime.environment())
    for rank, (rounds, threads, counts) in enumerate(ranks):
        assert (rounds, threads, counts.contexts) == ({"averaged": 8}, {"MainThread"}, [rank])
    assert ranks[2][2].pinned_bytes > 0
    assert printed.count("[round_device]") == printed.count("cuda:0 ran out of memory in a round") == 1


def check_resized_crops():
    on_device, by_workers = measure_batches(num_batches=5), measure_batches("data.auto_augment=rand", num_batches=5)
    assert on_device.waits == by_workers.waits == 0
    assert on_device.bytes_to_device < 3 * 64 * 64 < by_workers.bytes_to_device


def test_tiny_imagenet_is_cropped_on_the_device_and_no_batch_waits(on_cuda):
    on_cuda(check_resized_crops)


def count_waits_of_leader():
    buffers = [torch.zeros(size, device="cuda") for size in range(1, 162)]
    before = cuda_runtime.read_counts()
    BufferBroadcast(lambda *_: None).publish(buffers, [])
    return cuda_runtime.read_counts().since(before).waits


def test_leader_reads_all_its_buffers_at_once(on_cuda):
    assert on_cuda(count_waits_of_leader) == 2  # for their digests, and for their values


def check_solver_fails():
    def fail(*_):
        raise RuntimeError("cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR")

    model = make_model().cuda()
    peer, factorize = LonePeer(model, torch.optim.SGD(model.parameters(), 0.1), rank=4), torch.linalg.cholesky_ex
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.linalg, "cholesky_ex", lambda grams: fail() if grams.is_cuda else factorize(grams))
        peer.run_round()
        peer.run_round()
    assert peer.codec.planner.references[0].round == 1
    (notice,) = peer.notices
    assert "cuda:0 has failed in a round: cusolver error" in notice.text


def test_rounds_move_to_the_cpu_after_any_error_of_the_device(on_cuda):
    on_cuda(check_solver_fails)


def check_joiner_replays_on_its_device():
    model = make_model().cuda()
    peer = LonePeer(model, torch.optim.SGD(model.parameters(), 0.1), rank=4)
    reference, plan = peer.codec.planner.references[0], peer.codec.planner.choose(0, RoundConditions())
    result = RoundResult(round=0, outcome="averaged", is_fetched=True, plan=plan._replace(reference_id=7))

    peer.exchange.apply_missed([MissedRound(0, reference.id, result, offset=0)])
    assert (reference.id, reference.values.is_cuda) == (7, True)
    peer.exchange.leave_device()
    assert reference.values.is_cpu, "its first step may need that memory"
    peer.run_round()
    assert (reference.values.is_cuda, peer.notices) == (True, [])


def test_joiner_replays_means_on_its_device_before_its_first_round(on_cuda):
    on_cuda(check_joiner_replays_on_its_device)


def advise_gpu(capability):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
        patch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_90a", "sm_120", "compute_120"])
        return advise_without_bfloat16(torch.device("cuda"))


def test_gpu_for_which_torch_has_no_kernels_needs_another_build(on_cuda):
    assert on_cuda(advise_gpu, (7, 5)) == "use fp16"
    assert "has no kernels for it" in on_cuda(advise_gpu, (7, 0))
