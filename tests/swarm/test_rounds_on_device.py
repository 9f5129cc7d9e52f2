"""Rounds of real peers on the simulated device. Each `check_` function runs in a process that has that device."""

import functools
import math
import statistics
import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import ray_gossip
from benchmarks.support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.events.records import Notice, Progress, RoundReport
from ray_gossip.mixing.pace import PaceChoices
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.overflows import OverflowFilter
from ray_gossip.state.optimizers.step_gain import Gains
from ray_gossip.state.tensors.device import HostCopy
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.tensors.host_link import DeviceLink
from ray_gossip.state.tensors.model_state import ModelState
from tests import simulated_device
from tests.swarm.test_simulated_device import keep_fork_server, make_trainer
from tests.swarm.workers import RUN_S, only, run, start_workers
from tests.unit.builtin.test_recipe import RECIPE, image_trainer, train

SIZE = 600_000
STEP_S = 0.02  # of the device
SLOW_STEP_S = 0.3  # a round fits into it even on a busy machine


@pytest.fixture(scope="module")
def on_device():
    with simulated_device.process() as call:
        call(keep_fork_server)
        yield call


def make_link():
    """Returns a link, and two tensors of its memory that each reach over two pinned pieces."""
    memory = torch.zeros(3 * 2**23, dtype=torch.uint8)
    link = DeviceLink(torch.device("sim", 0), memory, trial=memory[:64])
    return link, [memory[piece * 2**23 - 1 :][:2] for piece in (1, 2)]


def check_link_copies_to_host_after_queued_work():
    link, targets = make_link()
    link.to_host(torch.arange(1, 5, device="sim").byte(), targets)
    assert torch.cat(targets).tolist() == [0] * 4
    link.mark_queued_work()()
    assert torch.cat(targets).tolist() == [1, 2, 3, 4]


def check_link_copies_to_device_before_later_work():
    link, sources = make_link()
    sources[1].fill_(7)
    assert link.to_device(sources).cpu().tolist() == [0, 0, 7, 7]


def check_download_follows_queued_work():
    link, (target, _) = make_link()
    torch.sim.sleep(SLOW_STEP_S)
    source = torch.arange(1, 3, device="sim").byte()
    link.download(source, target)
    assert target.tolist() == [0, 0]
    link.mark_queued_work()()
    assert target.tolist() == [1, 2]


def check_rounds_reuse_buffers_of_side_stream_without_races():
    link, (message, answer) = make_link()
    sent, received = (torch.zeros(2, dtype=torch.uint8, device="sim") for _ in range(2))
    total = torch.zeros(2, device="sim")
    torch.sim.counts.clear()
    for round in range(1, 5):
        sent.fill_(round)
        link.download(sent, message)
        if round == 2:  # it fails at once
            link.follow_download()
            continue
        link.mark_queued_work()()
        answer.copy_(10 * message)
        torch.sim.sleep(STEP_S)
        for _ in range(2):  # a peer that catches up uploads again without a download
            link.upload(answer, received)
            total += received
    assert total.cpu().tolist() == [160, 160]
    assert torch.sim.counts["races"] == 0


def check_host_copy_arrives_after_queued_work():
    torch.sim.sleep(SLOW_STEP_S)
    assert HostCopy(torch.full((), 7, device="sim")).result() == 7


def check_periodic_drift_check_does_not_wait():
    model = nn.Sequential(nn.Linear(128, 128).requires_grad_(False), nn.Linear(128, 1)).to("sim")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ray_gossip.state.tensors.drift._TIME_SHARE", 1.0)  # the simulated operators are slow
        drift = DriftCheck(ModelState(model))
    model[0].weight[70].add_(1.0)
    torch.sim.counts.clear()
    deadline = time.monotonic() + RUN_S
    while not (warnings := drift.find_drift_if_due()):
        assert time.monotonic() < deadline
        torch.sim.sleep(STEP_S)
    assert "its own: 0.weight;" in warnings[0]
    assert torch.sim.counts["waits"] == 0


def check_progress_covers_only_finished_steps():
    trainer, undisturbed = make_trainer(), make_trainer()
    expected = []
    for _ in range(2):
        undisturbed.step()
        expected.append(undisturbed.losses.take_mean(wait=True))
    trainer.step()
    torch.sim.sleep(2.0)
    trainer.step()
    assert trainer.losses.take_mean() == expected[0]
    assert trainer.losses.take_mean() is None
    assert trainer.losses.take_mean(wait=True) == expected[1]


def check_overflows_are_read_one_step_late():
    overflows, flags = OverflowFilter(), [1, 1, 0, 0, 1, 0, 0]
    optimizers = (SimpleNamespace(found_inf=torch.full((), float(flag), device="sim")) for flag in flags)
    assert [overflows.is_skipped(each) for each in optimizers] == [0, *flags[:-1]]


def check_recipe_does_not_wait():
    for setting in ("data.augment=standard", "data.augment=resized_crop", "data.auto_augment=trivial"):
        trainer = image_trainer(
            *RECIPE, "data.auto_augment=none", setting, "data.batch_size=4", device=torch.device("sim", 0)
        )
        torch.sim.counts.clear()
        train(trainer, 8)
        assert torch.sim.counts["waits"] == 0
        assert math.isfinite(trainer.evaluate().loss)


def train_with_gain(device, *, is_on_host=False):
    """Returns the weights, the sample of an update, the shares of eps, and the waits for the device."""
    model = nn.ParameterList([torch.linspace(-1, 1, 900), torch.ones(5, dtype=torch.bfloat16)]).to(device)
    state, optimizer = LoopState(model, ModelState(model)), torch.optim.AdamW(model.parameters(), 0.1, eps=0.5)
    state.optimizer_steps.record(optimizer)
    state.averaged.flat_tensors()
    torch.sim.counts.clear()
    for _ in range(3):
        state.step_gain.begin_local_step(Gains([2.0, 1.3], [1.0, 1.0], 0, is_on_host))
        for parameter in model:
            parameter.grad = parameter.detach().clone()
        optimizer.step()
    num_waits, sampler = torch.sim.counts["waits"], state.step_gain.sampler
    state.read_state(weights := torch.empty(905))
    shares = {position: divisor.linear_share() for position, divisor, _ in sampler.take_divisors()}
    return weights.tolist(), sampler.take_updates(untrained=()), shares, num_waits


def check_gain_equals_that_of_the_cpu_and_does_not_wait():
    expected = train_with_gain("cpu")
    assert all(expected[:3])
    assert train_with_gain("sim") == expected
    assert train_with_gain("sim", is_on_host=True)[:3] == expected[:3]


COPY_CHECKS = [
    check_gain_equals_that_of_the_cpu_and_does_not_wait,
    check_recipe_does_not_wait,
    check_overflows_are_read_one_step_late,
    check_link_copies_to_host_after_queued_work,
    check_link_copies_to_device_before_later_work,
    check_download_follows_queued_work,
    check_rounds_reuse_buffers_of_side_stream_without_races,
    check_host_copy_arrives_after_queued_work,
    check_periodic_drift_check_does_not_wait,
    check_progress_covers_only_finished_steps,
]


@pytest.mark.parametrize("check", COPY_CHECKS)
def test_copies_keep_their_order_with_work_of_device(on_device, check):
    on_device(check)


class VectorPeer(GossipPeer):
    """The first peer has its vector on the device, whose module gets `attributes`. The others stay on the CPU."""

    def __init__(self, options, peer_index, size, initial_peers, **attributes):
        super().__init__(options, peer_index, size, initial_peers)
        vars(torch.sim).update(attributes)
        self.state.values = self.state.values.to("cpu" if peer_index else "sim")
        self.state.device = self.state.values.device

    def move_and_average(self, changes):
        """Returns the reports of a round after each change, the values, the references and the notices."""
        reports = []
        for index, change in enumerate(changes):
            self.state.values += change.to(self.state.device)
            torch.sim.sleep(STEP_S)
            with torch.inference_mode(index < len(changes) / 2):  # what it keeps must be writable outside that mode
                reports.append(self.run_round())
        assert torch.sim.counts["races"] == 0
        references = [each.values.cpu() for each in self.engine.codec.planner.references.values()]
        notices = [notice.text for notice in self.engine.notices]
        return reports, self.state.values.cpu(), references, notices

    def train(self, wait_every):
        """Returns the step time that the engine has measured, and the reports of the second half of the steps."""
        reports = []
        for _ in range(32):  # the first rounds also open connections, and count for nine more
            self.step += 1
            torch.sim.sleep(SLOW_STEP_S)
            if self.step % wait_every == 0 or self.state.values.is_cpu:
                torch.sim.synchronize()
            reports += self.engine.after_step(self.step)
        return self.engine.pacer.timer.usual_step_s, [report for report in reports if report.local_step > 16]


def pair_config(**gossip):
    return parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2, **gossip}})


def check_device_and_cpu_average(compression, attributes, notice):
    size = 4 * SIZE if compression == "none" else SIZE  # its slice has four blocks
    changes = torch.randn(2, 16, size, generator=torch.Generator().manual_seed(0))
    changes[:, 6:] = 0.0  # later rounds send what rounding has left out
    options = pair_config(steps=1, delay=0, compression=compression)
    with start_swarm(options, size, build=functools.partial(VectorPeer, **attributes)) as peers:
        found = peers.call_with_per_peer_argument(VectorPeer.move_and_average, changes)
    mean = changes.sum(dim=1).mean(dim=0)
    for reports, values, *_ in found:
        assert {report.outcome for report in reports} == {"averaged"}
        assert {report.bits for report in reports[3:]} == {2 if compression == "2bit" else None}
        assert (values - mean).norm() < 0.01 * mean.norm()
    (_, _, references, notices), (_, _, cpu_references, *_) = found
    assert len(references) == (compression == "2bit")
    torch.testing.assert_close(references, cpu_references, rtol=0, atol=0)
    assert [notice in text for text in notices] == ([True] if notice else []), notices


@pytest.mark.parametrize("compression", ["2bit", pytest.param("none", marks=pytest.mark.slow)])
def test_peer_on_device_averages_with_peer_on_cpu(on_device, compression):
    on_device(check_device_and_cpu_average, compression, {}, None)


FALLBACKS = {
    "no room for references": ({"memory_bytes": 8 * SIZE}, "where training leaves"),
    "faulty copies": ({"has_faulty_streams": True}, "differed from a blocking one"),
    "no pinned memory": ({"can_register_memory": False}, "cannot pin"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("attributes", "notice"), FALLBACKS.values(), ids=FALLBACKS)
def test_rounds_fall_back_and_say_why(on_device, attributes, notice):
    on_device(check_device_and_cpu_average, "2bit", attributes, notice)


def choices_of_auto(wait_every):
    """Returns the step time, and the median interval and bits of the peer on the device."""
    with start_swarm(pair_config(), 10_000, build=VectorPeer) as peers:
        (step_s, reports), _ = peers.call_all(VectorPeer.train, wait_every)
    averaged = [report for report in reports if report.outcome == "averaged"]
    interval = statistics.median_low(report.interval_steps for report in averaged)
    return step_s, (interval, statistics.median_high(report.bits * report.fragment_share for report in averaged))


@pytest.mark.slow
def test_auto_chooses_same_interval_and_bits_when_host_runs_ahead(on_device):
    (step_s, choices), (ahead_step_s, ahead_choices) = (on_device(choices_of_auto, every) for every in (1, 4))
    print(
        f"step, interval and bits: {step_s:.3f} s {choices}; with the host ahead: {ahead_step_s:.3f} s {ahead_choices}"
    )
    assert step_s == pytest.approx(SLOW_STEP_S, rel=0.25)
    assert ahead_step_s == pytest.approx(SLOW_STEP_S, rel=0.25)
    assert ahead_choices == choices


def make_model():
    """Its steps take device time, and record the device's counts."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, 10), nn.BatchNorm1d(10))
    model.register_buffer("table", torch.ones(8))  # for the drift check
    model.register_forward_pre_hook(_begin_step)
    return model


_counts_by_step = []  # in the process of a peer


def _begin_step(model, _):
    if model.training:
        _counts_by_step.append(torch.sim.counts.copy())
        torch.sim.sleep(STEP_S)


def get_counts_by_step(_):
    return _counts_by_step


class Loop:
    def __init__(self, initial_peers, gossip):
        # Late means. Depending on the machine's load, `auto` may choose that steps wait, also for the device.
        PaceChoices.choose = lambda *_, **__: 0
        self.model = make_model().to("sim")
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.inputs = torch.randn(8, 64).to("sim")
        self.peer = ray_gossip.join(self.model, initial_peers=initial_peers, config={"gossip": gossip})

    def multiaddrs(self):
        return list(self.peer.multiaddrs)

    def train(self):
        reports = []
        deadline = time.monotonic() + RUN_S
        # 16 rounds build the reference. The second peer stays to the end, because either may listen to some.
        while self.peer.world_size > 1 if self.peer.peer_index else self.peer.rounds["averaged"] < 26:
            assert time.monotonic() < deadline
            self.optimizer.zero_grad()
            self.model(self.inputs).square().mean().backward()
            self.optimizer.step()
            reports += self.peer.step()
        self.peer.leave(agree=False)
        return reports


def assert_no_waits(name, counts_by_step, reports, max_share=1 / 12):
    """Checks the steps after the end of the first two-bit round, up to the beginning of the last."""
    first, *_, last = (report for report in reports if report.bits == 2)
    first_step = first.local_step + first.staleness_steps
    counts = counts_by_step[min(last.local_step, len(counts_by_step) - 1)] - counts_by_step[first_step]
    num_rounds = sum(first_step < report.local_step <= last.local_step for report in reports)
    share = counts["bytes_to_host"] / num_rounds / sum(parameter.nbytes for parameter in make_model().parameters())
    print(f"{name}: {last.local_step - first_step} steps, {dict(counts)}, 1/{1 / share:.1f} to the host in a round")
    assert num_rounds >= 3, reports
    assert counts["waits"] == counts["races"] == 0, counts
    assert share <= max_share, counts


def check_own_loop_does_not_wait():
    gossip = {"compression": "2bit"}
    peers = [RemotePeer(Loop, [], gossip)]
    try:
        peers[0].receive(START_S)
        addresses = peers[0].call(Loop.multiaddrs)
        peers[0].send(Loop.train)
        peers.append(RemotePeer(Loop, addresses, gossip))
        peers[1].receive(START_S)
        peers[1].send(Loop.train)
        reports = peers[0].receive(RUN_S)
        # Adam's second moments add a fifth, and a round that was overtaken is encoded again.
        assert_no_waits("join", peers[0].call(get_counts_by_step), reports, max_share=1 / 6)
    finally:
        RemotePeerGroup(peers).__exit__(None, None, None)


def check_builtin_loop_does_not_wait():
    overrides = [
        f"model.factory={__name__}:make_model",
        "swarm.num_peers=2",
        "swarm.gpus_per_peer=1",
        "gossip.compression=2bit",
        "gossip.steps=2",
        "train.local_steps=60",
        "train.eval_every=100",
        "train.report_s=0.05",
    ]
    with start_workers(load(overrides=overrides)) as peers:
        records, _ = peers.call_all(run)
        # Later forward passes recalibrate BatchNorm, after the final average, which does wait.
        counts_by_step = peers[0].call(get_counts_by_step)[:60]
    assert_no_waits("built-in loop", counts_by_step, only(RoundReport, records))
    progress = only(Progress, records)
    assert len(progress) > 5
    assert progress[-1].local_step == 60
    assert all(math.isfinite(each.loss) for each in progress)
    assert progress[-1].loss < progress[0].loss
    assert not [notice for notice in only(Notice, records) if "on the CPU" in notice.text]


@pytest.mark.parametrize(
    "check", [pytest.param(check_own_loop_does_not_wait, marks=pytest.mark.slow), check_builtin_loop_does_not_wait]
)
def test_steps_and_two_bit_rounds_do_not_wait_for_device(on_device, check):
    on_device(check)
