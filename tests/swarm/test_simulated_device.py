"""The code for GPUs, on the simulated device. Each `check_` function runs in a process that has that device."""

import atexit
import contextlib
import time
from pathlib import Path

import pytest
import torch
from torch import nn

import ray_gossip
from benchmarks.support.real_peers import START_S, RemotePeer, RemotePeerGroup
from ray_gossip import data, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.loading import load
from ray_gossip.errors import ConfigError, UserError
from ray_gossip.events.records import Evaluation, Notice, PeerFinished, PeerStarted, RoundReport, Saved
from ray_gossip.host.worker import Worker
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.tensors.flat_tensors import JoinedVectors
from ray_gossip.state.tensors.model_state import ModelState
from tests import simulated_device
from tests.fork_server import kept_fork_server
from tests.swarm.workers import RUN_S, only, run, start_workers


def keep_fork_server():
    stack = contextlib.ExitStack()
    stack.enter_context(kept_fork_server())
    atexit.register(stack.close)


@pytest.fixture(scope="module")
def on_device():
    with simulated_device.process() as call:
        call(keep_fork_server)
        yield call


def plant_fault(_):
    """Makes each round read the parameters to the CPU, in this process."""
    read = JoinedVectors.read
    JoinedVectors.read = lambda *arguments, **options: read(*arguments, **options).cpu()


def make_classifier():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.BatchNorm1d(32), nn.Dropout(0.1), nn.Linear(32, 10))


def load_digits(*, folder):
    """Records the current device of the first call of user code, as `<folder>/device-<index>`."""
    Path(folder, f"device-{torch.sim.current_device()}").touch()
    return data.load(load().data)


def settings(*overrides):
    rounds = "gossip.steps=5", "gossip.delay=0", "optimizer.schedule=constant", "train.local_steps=40"
    return load(overrides=[*rounds, "swarm.gpus_per_peer=1", "train.eval_every=20", *overrides])


def train(options, **arguments):
    """Returns the records and the final model of each peer."""
    with start_workers(options, **arguments) as peers:
        return peers.call_all(run), peers.call_all(saved_model)


def fallbacks_in(records):
    """A tensor that is left on the CPU makes a round fail, and the later ones then succeed on the CPU."""
    return [each.text for each in only(Notice, records) if each.code == "round_device"]


def saved_model(worker):
    return b"".join(worker.serialized_model_chunks())


def resume_source(folder, saved):
    file = {"checkpoint_step": saved.mark, "name": saved.name, "num_bytes": saved.num_bytes}
    return ResumeSource(place=str(folder), **file, samples=saved.samples, is_same_shard=True)


def check_builtin_loop(folder):
    overrides = f"model.factory={__name__}:make_classifier", "checkpoint.every_steps=20"
    options = settings(*overrides, "swarm.num_peers=2")
    records, _ = train(options, checkpoint_dir=str(folder))
    for own in records:
        assert only(PeerStarted, own)[0].device == "sim:0 (Simulated)"
        assert not fallbacks_in(own)
        assert sum(report.outcome == "averaged" for report in only(RoundReport, own)) >= 4
        assert only(PeerFinished, own)[0].final_outcome == "averaged"
        assert only(Evaluation, own)[-1].model == "merged"
        assert only(Evaluation, own)[-1].accuracy > 0.8

    # Dropout draws from the device's generator, so a peer resumes bit for bit only if that is saved too.
    options = settings(*overrides, "swarm.num_peers=1")
    (folder := folder / "alone").mkdir()
    (whole,), uninterrupted = train(options, checkpoint_dir=str(folder))
    (_,), resumed = train(options, resumed=resume_source(folder, only(Saved, whole)[0]))
    assert resumed == uninterrupted


class Loop:
    """A loop with Adam, whose model has bfloat16 and float32 parameters, a frozen layer and an averaged buffer."""

    def __init__(self, initial_peers):
        torch.manual_seed(len(initial_peers))
        self.model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 1))
        self.model.scale = nn.Parameter(torch.rand(1, dtype=torch.bfloat16))
        self.model.register_buffer("center", torch.zeros(4))
        self.model.to("sim")
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.peer = ray_gossip.join(
            self.model,
            optimizer=self.optimizer,
            extra_tensors=["center"],
            initial_peers=initial_peers,
            config={"gossip": {"steps": 2}},
        )
        self.optimizer_steps_at_join = {int(state["step"]) for state in self.optimizer.state.values()}

    def multiaddrs(self):
        return list(self.peer.multiaddrs)

    def train(self, *, until):
        deadline = time.monotonic() + RUN_S
        while not until(self.peer):
            assert time.monotonic() < deadline
            inputs = torch.randn(8, 4).to(self.peer.device)
            self.optimizer.zero_grad()
            (self.model(inputs) * self.model.scale).square().mean().backward()
            self.model.center.lerp_(inputs.mean(0), 0.1)
            self.optimizer.step()
            time.sleep(0.02)

    def warm_up(self):
        self.train(until=lambda peer: peer.local_step >= 10)

    def finish(self):
        self.train(until=lambda peer: peer.rounds["averaged"] >= 3)
        assert self.peer.swarm_client.engine.codec.rows.link.device.type == "sim"
        outcome = self.peer.leave()
        values = {name: tensor.cpu() for name, tensor in self.model.state_dict().items() if tensor.is_floating_point()}
        return outcome, self.optimizer_steps_at_join, {name: tensor.tolist() for name, tensor in values.items()}


def check_late_peer(_):
    peers = [RemotePeer(Loop, [])]
    try:
        peers[0].receive(START_S)
        addresses = peers[0].call(Loop.multiaddrs)
        peers[0].call(Loop.warm_up)
        peers[0].send(Loop.finish)
        peers.append(RemotePeer(Loop, addresses))
        peers[1].receive(START_S)
        peers[1].send(Loop.finish)
        (first_outcome, _, first), (late_outcome, optimizer_steps, late) = [peer.receive(RUN_S) for peer in peers]
    finally:
        RemotePeerGroup(peers).__exit__(None, None, None)
    assert first_outcome == late_outcome == "averaged"
    assert min(optimizer_steps) >= 10
    assert late.pop("scale") == pytest.approx(first.pop("scale"), rel=2**-7)
    torch.testing.assert_close(late, first, atol=1e-6, rtol=1e-6)


def run_and_time_end(worker):
    """Returns the records of a run, and the seconds from its last evaluation to its end."""
    records = run(worker)
    return records, time.time() - only(Evaluation, records)[-1].wall_time


def count_collectives(_):
    return torch.sim.counts["collectives"]


def check_two_ranks(folder):
    factory = f"data.factory={__name__}:load_digits", f"data.args={{folder: {folder}}}"
    options = settings(*factory, "swarm.num_peers=2", "swarm.gpus_per_peer=2", "swarm.final_s=120")
    with start_workers(options) as peers:
        for records, end_s in peers.call_all(run_and_time_end):
            assert only(PeerFinished, records)[0].final_outcome == "averaged"
            assert only(Evaluation, records)[-1].accuracy > 0.8
            assert end_s < options.swarm.final_s / 2
        assert min(peers.call_all(count_collectives)) >= options.train.local_steps
        peers.call_all(Worker.shutdown)
    assert {path.name for path in folder.glob("device-*")} == {"device-0", "device-1"}


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_builtin_loop, check_late_peer, check_two_ranks])
def test_peers_train_and_average_on_simulated_gpu(on_device, check, tmp_path):
    on_device(check, tmp_path)


def find_fallbacks_after_fault():
    with start_workers(settings("swarm.num_peers=2")) as peers:
        peers.call_all(plant_fault)
        return [*map(fallbacks_in, peers.call_all(run))]


@pytest.mark.slow
def test_tensor_left_on_cpu_is_named_as_the_cause_of_a_fallback(on_device):
    for (text,) in on_device(find_fallbacks_after_fault):
        assert "Expected all tensors to be on the same device" in text


def make_trainer(*overrides):
    options = load(overrides=overrides)
    dataset = data.load(options.data)
    model = models.build(options.model, **dataset.shapes, seed=0)
    return Trainer(options, model=model, dataset=dataset, shard=torch.arange(100), device=torch.device("sim"))


def check_steps_do_not_wait():
    trainer = make_trainer("data.augment=standard", "model.name=cnn")
    trainer.step()
    torch.sim.counts.clear()
    for _ in range(10):  # several epochs
        trainer.step()
    assert torch.sim.counts["waits"] == 0
    assert torch.sim.counts["bytes_to_host"] == 10 * 4  # the losses


def check_snapshot_takes_one_transfer_each_way():
    state = make_trainer().averaged
    vector = torch.empty(state.size)
    torch.sim.counts.clear()
    state.read_flat_state(vector)
    state.write_flat_state(vector)
    counts = torch.sim.counts
    assert counts["transfers"] == 2
    assert counts["bytes_to_host"] == counts["bytes_to_device"] == 4 * state.size


def check_mixed_dtypes_are_written():
    model = nn.Sequential(nn.Linear(2, 2, dtype=torch.bfloat16), nn.Linear(2, 2), nn.BatchNorm1d(2)).to("sim")
    state = ModelState(model)
    values, found = torch.arange(float(state.size)), torch.empty(state.size)
    state.write_flat_state(values)
    state.read_flat_state(found)
    assert found.equal(values)


def check_drift_check_leaves_frozen_weights_on_device():
    model = nn.Sequential(nn.Linear(1024, 1024).requires_grad_(False), nn.Linear(1024, 1)).to("sim")
    drift = DriftCheck(ModelState(model))
    model[0].weight[700].add_(1.0)
    torch.sim.counts.clear()
    assert "0.weight" in drift.find_drift()[0]
    assert torch.sim.counts["bytes_to_host"] < model[0].weight.nbytes / 100


def check_bfloat16_is_rejected_without_support():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.sim, "has_bfloat16", False)
        with pytest.raises(
            ConfigError, match=r"train\.precision=bf16, but sim \(Simulated\) has no bfloat16: use fp16"
        ):
            make_trainer("train.precision=bf16")


def check_step_in_graph_capture_is_rejected():
    model = nn.Linear(2, 1).to("sim")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ray_gossip.join(model, optimizer=optimizer), pytest.MonkeyPatch.context() as patch:
        optimizer.step()
        patch.setattr(torch.sim, "is_capturing", True)
        with pytest.raises(UserError, match=r"call peer\.step\(\) after each replay"):
            optimizer.step()


@pytest.mark.parametrize(
    "check",
    [
        check_steps_do_not_wait,
        check_snapshot_takes_one_transfer_each_way,
        check_mixed_dtypes_are_written,
        check_drift_check_leaves_frozen_weights_on_device,
        check_bfloat16_is_rejected_without_support,
        check_step_in_graph_capture_is_rejected,
    ],
)
def test_device_dependent_code_works_on_simulated_gpu(on_device, check):
    on_device(check)
