"""Checks rounds on this machine's GPUs, and measures their overhead and the trainer's. `make test-gpu` runs it.

    mixed pair  a peer on the GPU and one on the CPU: the error of their mean, whether their references have the same
                bits, the GPU's time to quantize and to apply a round, and the memory that this takes
    late join   a peer on the GPU joins two on the CPU that send low rank: where it replays their means, and its result
    vs. DDP     a short training with AdamW and an all-reduced loss: by DDP on the CPU, by DDP, by gossip, with averaged
                gradients, with peers of two ranks, and with an overflow of float16. Each uses NCCL if there is a GPU
                for each of its ranks, which takes up to four. Otherwise its ranks share the GPUs, and use gloo
    on Ray      15 epochs of configs/cifar10.yaml: its eight peers, and for DDP one peer with the batches of all.
                Without CIFAR-10 or overrides that name other data, it says so, and takes generated images
    peers       the speed of two peers that share the GPU, with and without rounds, what `auto` chooses, and the waits
                for the GPU that torch reports
    trainer     images per second of the built-in trainer, compared with a plain PyTorch loop on one fixed batch
    captured    the models that the trainer's CUDA graphs give, compared with those of eager steps
    state       the time of the blocking copies to which rounds fall back, and images per second of augmented batches
    gradients   the GPU's time to quantize gradients and to apply their mean, and whether the CPU decodes the same bits
    costs       the time to encode and apply a round, as `ray-gossip plan` measures it on this GPU

Checks: the means are right, the references are equal, shared memory is pinned, no round falls back to the CPU,
no step waits for the GPU, the short trainings end with the same loss, captured steps give the eager model, and the run
on Ray ends at most 0.01 below DDP's accuracy, with at most 100 threads in a network process.
Targets: without augmentation, the trainer reaches 0.95 of the plain loop's speed. Peers keep 0.85 of their speed with
the default settings, and 0.97 with a round every 2 s.

    python benchmarks/gpu.py             ResNet-18 on CIFAR-shaped batches of 512: planned for 10 minutes
    python benchmarks/gpu.py --tiny      the checks without the targets, on any device
    python benchmarks/gpu.py --part on_ray data.root=/mnt/data       one part, with overrides for the run on Ray
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
from support.captured_steps import CASES, Comparison, compare_with_eager
from support.generated_images import SCALE, generate
from support.peers import ReusablePeer, averaged_share, call_all, start_peers
from support.processes import ProcessTag
from support.real_peers import START_S, GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from support.report import conclude, make_parser, print_table
from support.training import build_model

import ray_gossip
from ray_gossip import data
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.cli.plan.costs import Costs
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config, parse
from ray_gossip.events.records import RoundReport
from ray_gossip.state.gradients import ModelGradients
from ray_gossip.state.tensors.cuda_graph import supports_graphs
from ray_gossip.state.tensors.device import CPU, collective_backend, describe_device, gpu_count, standalone_device
from ray_gossip.state.tensors.host_link import DeviceLink
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import network_process_name
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.formats import choose_low_rank
from ray_gossip.swarm.codec.gradient_codec import GradientCodec
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.link.shared_memory import SharedBuffers

WARM_UP, TURNS = 10, 3
MIN_TRAINER_SPEED = 0.95
MIN_PEER_SPEED = {"default": 0.85, "timed": 0.97}
MOVING_ROUNDS, SETTLING_ROUNDS = 6, 10  # the latter send what rounding has left out
MAX_ERROR = 0.01  # of the mean, relative to its norm
RANK, MAX_LOW_RANK_ERROR = 40, 0.25  # its means are rounded at random, which leaves about 0.15
JOIN_WIDTH, JOIN_MBIT_PER_S, JOIN_STEP_S = 1024, 20, 0.1  # a download then takes several rounds
JOIN_TIMEOUT_S = 120
MAX_JOIN_ERROR = 0.1  # of the mean weight, which falls by a few percent in the steps that peers are apart
TRAINING_STEPS = 100
# From DDP on the CPU, relative to its loss. The overflow has the default pace, whose means may be late.
MAX_LOSS_GAP = {"DDP": 0.01, "gradients": 0.01, "gossip": 0.05, "pairs": 0.05, "overflow": 0.25}
SHIPPED_CONFIG = Path(__file__).resolve().parents[1] / "configs" / "cifar10.yaml"
MIN_ACCURACY_ON_RAY, MAX_ACCURACY_GAP = 0.8, 0.01
MAX_NETWORK_THREADS, THREAD_SAMPLE_S = 100, 0.5
MAX_CAPTURE_ERROR = 0.01  # some kernels add in a random order
DEADLINE = ("timeout", "--foreground", "600")  # sends SIGTERM; a killed launcher would leave its processes on the GPU
FALLBACKS = ("compute on the CPU", "cannot pin")  # in notices


@dataclass(frozen=True)
class Size:
    """The size of the workload."""

    model: str
    num_images: int
    batch_size: int
    precision: str
    steps: int  # of one timing
    seconds: float  # for which peers train, both with and without rounds
    round_s: float  # from one round to the next
    vector_size: int  # of the mixed pair
    compiles: bool


FULL = Size("resnet18", 50_000, 512, "bf16", 100, 20.0, 2.0, 25_000_000, compiles=True)
TINY = Size("cnn", 64, 4, "fp32", 3, 4.0, 0.5, 600_000, compiles=False)


@dataclass(frozen=True)
class Measured:
    """The measurements of one peer on a shared GPU."""

    steps_per_s: float
    reports: tuple[RoundReport, ...]
    waits: tuple[str, ...]  # the file and line of each wait for the device
    notices: tuple[str, ...]
    device_mb: float  # peak of this process's tensors; 0 without a GPU


def config_of(
    size: Size, *, augment: str = "none", compiled: bool = False, gossip: Any = None, peers: int = 1
) -> Config:
    return parse(
        {
            "swarm": {"num_peers": peers},
            "gossip": gossip or {"group_size": 1},
            "data": {"name": "cifar10", "root": "synthetic", "augment": augment, "batch_size": size.batch_size},
            "model": {"name": size.model},
            "train": {
                "local_steps": 10**9,
                "precision": size.precision,
                "compile": compiled,
                "recalibrate_samples": 0,
            },
        }
    )


def dataset_of(size: Size) -> data.Dataset:
    return generate(size.num_images, size.batch_size)


def trainer_of(config: Config, dataset: data.Dataset, device: torch.device) -> Trainer:
    model = build_model(config, dataset)
    return Trainer(config, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=device)


def plain_loop(config: Config, dataset: data.Dataset, device: torch.device) -> Callable[[], None]:
    """Returns a training step in plain PyTorch, on one batch that is already on the device."""
    model: Any = build_model(config, dataset).to(device)
    if device != CPU:
        model = model.to(memory_format=torch.channels_last)
    network = torch.compile(model) if config.train.compile else model
    wanted = config.optimizer
    optimizer = torch.optim.SGD(
        model.parameters(), lr=wanted.lr_kwargs["lr"], momentum=wanted.momentum, weight_decay=wanted.weight_decay
    )
    count = config.data.batch_size
    inputs = data.Normaliser(SCALE, device=device)(dataset.train_inputs[:count].to(device))
    labels = dataset.train_labels[:count].to(device)

    def step() -> None:
        optimizer.zero_grad(set_to_none=True)
        with torch.autocast(device.type, dtype=torch.bfloat16, enabled=config.train.precision == "bf16"):
            outputs = network(inputs)
        torch.nn.functional.cross_entropy(outputs.float(), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    return step


def wait_for(device: torch.device) -> None:
    torch.get_device_module(device).synchronize(device)


def take_peak_mb(device: torch.device) -> float:
    """Returns the most memory that tensors on a GPU have taken since the last call."""
    if device == CPU:
        return 0.0
    module = torch.get_device_module(device)
    peak_bytes = int(module.max_memory_allocated(device))
    module.reset_peak_memory_stats(device)
    return peak_bytes / 1e6


def warn_of_waits(device: torch.device, is_on: bool) -> None:
    """Makes torch warn of operators and copies that wait for the GPU. With CUDA it misses waits for events."""
    if set_mode := getattr(torch.get_device_module(device), "set_sync_debug_mode", None):
        set_mode("warn" if is_on else "default")


def seconds_per_call(call: Callable[[], object], calls: int, device: torch.device) -> float:
    wait_for(device)
    started = time.perf_counter()
    for _ in range(calls):
        call()
    wait_for(device)
    return (time.perf_counter() - started) / calls


def trainers(size: Size, device: torch.device) -> dict[str, dict[str, float]]:
    """Returns the images per second of the trainer and of the plain loop, eager and compiled."""
    torch.backends.cudnn.benchmark = True
    dataset, found = dataset_of(size), {}
    for compiled in (False, True) if size.compiles else (False,):
        config = config_of(size, compiled=compiled)
        augmented = config_of(size, compiled=compiled, augment="standard")
        steps = {
            "plain loop": plain_loop(config, dataset, device),
            "trainer": trainer_of(config, dataset, device).step,
            "trainer, augmented": trainer_of(augmented, dataset, device).step,
        }
        took: dict[str, list[float]] = {name: [] for name in steps}
        for step in steps.values():
            seconds_per_call(step, WARM_UP, device)
        for _ in range(TURNS):
            for name, step in steps.items():
                took[name].append(seconds_per_call(step, size.steps, device))
        rates = {name: size.batch_size / statistics.median(seconds) for name, seconds in took.items()}
        found["compiled" if compiled else "eager"] = rates
    rows = [
        [kind, name, rate, rate / rates["plain loop"]] for kind, rates in found.items() for name, rate in rates.items()
    ]
    print_table(
        f"{size.model}, batches of {size.batch_size}, {size.precision}", ["", "", "images/s", "relative speed"], rows
    )
    return found


def copies(size: Size, device: torch.device) -> dict[str, float]:
    """Times the copies of the state between device and host, and the creation of batches."""
    trainer = trainer_of(config_of(size, augment="standard"), dataset_of(size), device)
    out = torch.empty(trainer.averaged.size)
    calls: dict[str, Callable[[], object]] = {
        "out": lambda: trainer.read_state(out),
        "in": lambda: trainer.write_state(out),
        "batch": lambda: next(trainer.batches),
    }
    for call in calls.values():
        seconds_per_call(call, WARM_UP, device)
    seconds = {name: seconds_per_call(call, size.steps, device) for name, call in calls.items()}
    megabytes = 4 * trainer.averaged.size / 1e6
    print_table(
        f"the state, {megabytes:.1f} MB, and batches with crop, flip and normalisation",
        ["s to copy out", "s to copy in", "images/s"],
        [[seconds["out"], seconds["in"], size.batch_size / seconds["batch"]]],
    )
    return {
        "state_mb": megabytes,
        "read_s": seconds["out"],
        "write_s": seconds["in"],
        "batches_per_s": 1 / seconds["batch"],
    }


class VectorPeer(GossipPeer):
    """A peer whose vector moves at random. That of the first peer is on the device."""

    matrix_width = 1000

    def check_rounds(self, device_name: str) -> dict[str, Any]:
        device = CPU if self.engine.peer_index else torch.device(device_name)
        self.state.values = self.state.values.to(device)
        self.state.device = self.state.values.device
        exchange: Any = self.engine.exchange
        quantize_s, apply_s = list[float](), list[float]()
        exchange.encode = _timed(exchange.encode, device, quantize_s)
        exchange.apply = _timed(exchange.apply, device, apply_s)
        generator = torch.Generator().manual_seed(0)
        mean = torch.zeros(len(self.state.values))
        for _ in range(MOVING_ROUNDS):
            changes = torch.randn(2, len(mean), generator=generator)
            if self.engine.gossip.fixed_rank:  # a change of rank one, so that a few rounds can send all of it
                rows = changes.view(2, -1, self.matrix_width)
                changes = (rows[:, :, :1] * rows[:, :1]).flatten(1)
            mean += changes.mean(dim=0)
            self.state.values += changes[self.engine.peer_index].to(device)
            self.run_round()
        take_peak_mb(device)
        reports = [self.run_round() for _ in range(SETTLING_ROUNDS)]
        references = [each.values for each in self.engine.codec.planner.references.values()]
        return {
            "averaged": averaged_share(reports),
            "error": float((self.state.values.cpu() - mean).norm() / mean.norm()),
            "quantize_s": statistics.median(quantize_s[MOVING_ROUNDS:]),
            "apply_s": statistics.median(apply_s[MOVING_ROUNDS:]),
            "extra_mb": max(0.0, take_peak_mb(device) - mean.nbytes / 1e6),
            "references": [
                hashlib.sha256(each.cpu().numpy().data).hexdigest() for each in references if each is not None
            ],
            "notices": [notice.text for notice in self.engine.notices],
        }


def _timed(function: Callable[..., Any], device: torch.device, seconds: list[float]) -> Callable[..., Any]:
    """Returns a function that also waits for the device, and appends its duration to `seconds`."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        wait_for(device)
        started = time.perf_counter()
        result = function(*arguments, **keywords)
        wait_for(device)
        seconds.append(time.perf_counter() - started)
        return result

    return call


def mixed_pair(size: Size, device: torch.device, failures: list[str]) -> dict[str, dict[str, float]]:
    """Returns, by compression, the figures of a peer on the device that averages with one on the CPU."""
    found = {}
    for compression in ("none", "8bit", "4bit", "2bit", "low rank"):
        gossip = {"group_size": 2, "steps": 1, "delay": 0, "compression": compression, "matchmaking_s": 60.0}
        if compression == "low rank":
            gossip |= {"compression": "4bit", "low_rank": RANK}
        config = parse({"swarm": {"num_peers": 2}, "gossip": gossip})
        with start_swarm(config, size.vector_size, build=VectorPeer) as peers:
            own, of_cpu = call_all(peers, VectorPeer.check_rounds, str(device))
        references = own.pop("references")
        if references != of_cpu["references"] or bool(references) != config.gossip.is_quantized:
            failures.append(f"{compression}: the references on {device} and on the CPU differ")
        max_error = MAX_LOW_RANK_ERROR if config.gossip.fixed_rank else MAX_ERROR
        if own["averaged"] < 1.0 or not all(each["error"] < max_error for each in (own, of_cpu)):
            failures.append(f"{compression}: {own['averaged']:.0%} averaged, with an error of {own['error']:.2g}")
        failures += [f"{compression}: {text}" for text in own.pop("notices") if any(each in text for each in FALLBACKS)]
        found[compression] = own
    print_table(
        f"a peer on {device} with one on the CPU, {4 * size.vector_size / 1e6:g} MB; the times include the copies",
        ["", "averaged", "error", "s to quantize", "s to apply", "further device MB"],
        [[compression, *figures.values()] for compression, figures in found.items()],
    )
    return found


class JoiningPeer:
    """A loop whose weights move in one direction, so that low rank can send all of its training."""

    def __init__(self, device_name: str) -> None:
        torch.set_num_threads(1)
        self.model = torch.nn.Linear(JOIN_WIDTH, JOIN_WIDTH, bias=False, device=device_name)
        self.model.weight.grad = torch.ones_like(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)

    def join(self, addresses: list[str]) -> list[str]:
        config = {"gossip": {"low_rank": RANK, "steps": 1}, "emulate": {"mbit_per_s": JOIN_MBIT_PER_S}}
        self.replayed_on, replay = Counter[str](), Codec.apply_missed_round

        def count_and_replay(codec: Codec, *arguments: Any) -> None:
            self.replayed_on[codec.rows.link.device.type] += 1
            replay(codec, *arguments)

        with mock.patch.object(Codec, "apply_missed_round", count_and_replay):
            self.peer = ray_gossip.join(self.model, initial_peers=addresses, config=config)
        return [*self.peer.multiaddrs]

    def train(self, group_size: int, num_rounds: int) -> None:
        """Ends after so many rounds with a group of this size."""
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while num_rounds > 0:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{num_rounds} rounds with {group_size} members are missing")
            time.sleep(JOIN_STEP_S)
            self.optimizer.step()
            reports = self.peer.step()
            num_rounds -= sum(each.outcome == "averaged" and len(each.group) == group_size for each in reports)

    def leave(self) -> dict[str, Any]:
        own_mean = float(self.model.weight.detach().mean())
        return {"mean": own_mean, "outcome": self.peer.leave(), "replayed_on": self.replayed_on}


def late_join(device: torch.device, failures: list[str]) -> dict[str, Any]:
    with RemotePeerGroup([RemotePeer(JoiningPeer, str(each)) for each in (CPU, CPU, device)]) as peers:
        first, second, joiner = peers
        for each in peers:
            each.receive(START_S)
        addresses = first.call(JoiningPeer.join, [])
        first.send(JoiningPeer.train, 3, SETTLING_ROUNDS)
        second.call(JoiningPeer.join, addresses)
        second.call(JoiningPeer.train, 2, SETTLING_ROUNDS)
        second.send(JoiningPeer.train, 3, SETTLING_ROUNDS)

        began_at = time.monotonic()
        joiner.call(JoiningPeer.join, addresses)
        seconds = time.monotonic() - began_at
        joiner.send(JoiningPeer.train, 3, SETTLING_ROUNDS)
        for each in peers:
            each.receive()
        of_founder, _, own = peers.call_all(JoiningPeer.leave)

    error = abs(own["mean"] / of_founder["mean"] - 1)
    if own["replayed_on"].keys() != {device.type} or own["outcome"] != "averaged" or not error < MAX_JOIN_ERROR:
        failures.append(f"a joining peer has ended with {own}, and a founder with {of_founder}")
    found = {"seconds": seconds, "replayed": own["replayed_on"][device.type], "error": error}
    print_table(
        f"a peer on {device} joins two on the CPU", ["s to join", "means replayed", "error"], [[*found.values()]]
    )
    return found


def gradient_rounds(size: Size, device: torch.device, failures: list[str]) -> dict[str, float]:
    """Times the arithmetic of a round in eight bits, with its copies. The peer's own message stands for the mean."""
    states = [
        ModelState(torch.nn.ParameterList([torch.zeros(size.vector_size, device=each)])) for each in (device, CPU)
    ]
    shape = StateShape.from_model_state(states[0], has_gradients=True)
    layout, memory = BlockLayout.from_shape(shape), SharedBuffers.from_shape(shape)
    own, of_cpu = (GradientCodec(ModelGradients(each), layout) for each in states)
    if device != CPU:
        own.move_to(DeviceLink(device, memory.whole, trial=memory.trial))
    states[0].checked_parameters[0].grad = torch.randn(size.vector_size).to(device)

    format, quantize_s, apply_s = layout.whole_format(8), list[float](), list[float]()
    for _ in range(WARM_UP):
        _timed(own.encode, device, quantize_s)(format, memory.message)
        _timed(own.decode, device, apply_s)(format, memory.message)
    of_cpu.decode(format, memory.message)
    first, second = (each.checked_parameters[0].grad for each in states)
    if first is None or second is None or not first.cpu().equal(second):
        failures.append(f"the mean gradients on {device} and on the CPU differ")

    found = {"quantize_s": statistics.median(quantize_s), "apply_s": statistics.median(apply_s)}
    print_table(f"gradients of {4 * size.vector_size / 1e6:g} MB", ["s to quantize", "s to apply"], [[*found.values()]])
    return found


class GpuPeer(ReusablePeer):
    """A peer that trains on a device that it shares with other peers."""

    def open(self, config: Config, run_id: str, size: Size, device: str) -> None:
        self._device = torch.device(device)
        self._trainer = trainer_of(config, dataset_of(size), self._device)
        for _ in range(WARM_UP):
            self._trainer.step()
        wait_for(self._device)
        self.connect(config, run_id, self._trainer, self._trainer.averaged.size)
        self.join()

    def measure(self, seconds: float) -> Measured:
        take_peak_mb(self._device)
        first_step, reports = self.local_step, list[RoundReport]()
        begun = time.monotonic()
        warn_of_waits(self._device, True)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            while time.monotonic() - begun < seconds:
                self._trainer.step()
                self.local_step += 1
                reports += self.engine.after_step(self.local_step)
        warn_of_waits(self._device, False)
        wait_for(self._device)
        return Measured(
            steps_per_s=(self.local_step - first_step) / (time.monotonic() - begun),
            reports=tuple(reports),
            waits=tuple(f"{each.filename}:{each.lineno}" for each in caught if "synchronizing" in str(each.message)),
            notices=tuple(notice.text for notice in self.engine.notices),
            device_mb=take_peak_mb(self._device),
        )


def sharing(size: Size, device: torch.device, failures: list[str]) -> dict[str, dict[str, float]]:
    """Returns the figures of two peers that share the device, without rounds and with three kinds of them."""
    cases: dict[str, dict[str, Any]] = {
        "no rounds": {"group_size": 1},
        "default": {"group_size": 2},
        "2bit": {"group_size": 2, "compression": "2bit"},
        "timed": {"group_size": 2, "steps": None, "seconds": size.round_s},
    }
    found: dict[str, dict[str, float]] = {}
    for name, gossip in cases.items():
        peers = _share(size, device, gossip)
        reports = [report for each in peers for report in each.reports]
        waits = [wait for each in peers for wait in each.waits]
        steps_per_s = statistics.fmean(each.steps_per_s for each in peers)
        found[name] = {
            "steps_per_s": steps_per_s,
            "relative_speed": steps_per_s / found["no rounds"]["steps_per_s"] if found else 1.0,
            "averaged": averaged_share(reports),
            **{key: _median(reports, key) for key in ("interval_steps", "staleness_steps", "bits", "fragment_share")},
            "waits": len(waits),
            "device_mb": statistics.fmean(each.device_mb for each in peers),
        }
        if waits:
            failures.append(f"{name}: steps waited for the device at {', '.join(sorted(set(waits)))}")
        if gossip["group_size"] > 1 and not found[name]["averaged"]:
            failures.append(f"{name}: no round was averaged")
        failures += [f"{name}: {text}" for text in peers[0].notices if any(each in text for each in FALLBACKS)]
    print_table(
        f"two peers on one device, {size.seconds:g} s each; timed: an uncompressed round every {size.round_s:g} s",
        ["", "steps/s", "relative", "averaged", "interval", "staleness", "bits", "fragment", "waits", "device MB"],
        [[name, *figures.values()] for name, figures in found.items()],
    )
    return found


def _share(size: Size, device: torch.device, gossip: dict[str, Any]) -> list[Measured]:
    config = config_of(size, augment="standard", gossip=gossip, peers=2)
    with start_peers(GpuPeer, 2) as peers:
        call_all(peers, GpuPeer.open, config, "gpu", size, str(device))
        call_all(peers, GpuPeer.measure, 3 * size.round_s)  # the first round waits for the device, to check it
        found: list[Measured] = call_all(peers, GpuPeer.measure, size.seconds)
        call_all(peers, GpuPeer.close)
    return found


def _median(reports: Sequence[RoundReport], key: str) -> float:
    return float(statistics.median([value for each in reports if (value := getattr(each, key)) is not None] or [0]))


def beside_ddp(device: torch.device, failures: list[str]) -> dict[str, dict[str, Any]]:
    """Returns the results of the same training by each method."""
    max_ranks = gpu_count() if device.type == "cuda" else 4  # NCCL refuses two ranks on one GPU
    found = {"DDP on the CPU": _train_briefly("ddp", CPU, "gloo", num_ranks=1)}
    for name in MAX_LOSS_GAP:
        num_ranks = {"DDP": min(2, max_ranks), "pairs": 4}.get(name, 2)
        backend = collective_backend(device) if num_ranks <= max_ranks else "gloo"
        try:
            found[name] = _train_briefly(name.lower(), device, backend, num_ranks=num_ranks)
        except ChildProcessError as error:
            failures.append(str(error))
    rows = [[name, *figures.values()] for name, figures in found.items()]
    print_table(f"{TRAINING_STEPS} steps on the digits", ["", *found["DDP on the CPU"]], rows)

    expected = found["DDP on the CPU"]["loss"]
    for name in filter(found.get, MAX_LOSS_GAP):
        if not abs(found[name]["loss"] / expected - 1) <= MAX_LOSS_GAP[name]:
            failures.append(f"{name} on {device} has the loss {found[name]['loss']:.4f}, and the CPU {expected:.4f}")
        if name != "DDP" and not found[name]["rounds"]:
            failures.append(f"{name}: no round was averaged")
    return found


def _train_briefly(method: str, device: torch.device, backend: str, *, num_ranks: int) -> dict[str, Any]:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    with tempfile.NamedTemporaryFile() as result:
        program = ["-m", "support.short_training", method, device.type, backend, str(TRAINING_STEPS), result.name]
        ended = subprocess.run(
            [*DEADLINE, *torchrun, f"--nproc-per-node={num_ranks}", *program],
            cwd=Path(__file__).parent,
            env=os.environ | {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"},
            capture_output=True,
            text=True,
        )
        if ended.returncode:
            raise ChildProcessError(f"{method} on {device} has failed:\n{ended.stderr}")
        return {"backend": backend, "ranks": num_ranks, **json.load(result)}


def on_ray(size: Size, device: torch.device, overrides: Sequence[str], failures: list[str]) -> dict[str, Any]:
    """Trains the shipped config with its peers, and with one peer that has the batches of all, as DDP would."""
    num_peers, batch_size = (2, 16) if size == TINY else (8, 64)
    num_gpus = gpu_count() if device.type == "cuda" else 0  # Ray knows no simulated device
    common = [f"train.precision={size.precision}", "train.epochs=15", "optimizer.warmup_steps=200"]
    if size == TINY:
        common += [f"model.name={size.model}", "train.epochs=6", "optimizer.lr=0.05", "optimizer.warmup_steps=10"]

    missing = None if overrides else load(SHIPPED_CONFIG).data.dataset_folder_if_missing()
    is_generated = not overrides and (size == TINY or missing is not None)
    if is_generated:
        why = "--tiny is set" if size == TINY else f"there is no {missing}"
        print(f"\nSKIPPED: the check of the accuracy against DDP's, because {why}. The runs use generated images.")
        print("Run `ray-gossip data prepare configs/cifar10.yaml data.download=true`, or give overrides of data.*")
        common += ["data.name=null", "data.root=null", "data.factory=support.generated_images:generate"]
        common.append(f"data.args={{num_train: {1280 * num_peers}, num_test: 200}}")

    found = {}
    for name, peers in {"gossip": num_peers, "DDP": 1}.items():
        gpu_share = 1 / math.ceil(peers / num_gpus) if num_gpus else 0
        swarm = [f"swarm.num_peers={peers}", f"swarm.gpus_per_peer={gpu_share}", "swarm.cpus_per_peer=0.5"]
        batch = f"data.batch_size={batch_size * num_peers // peers}"
        found[name] = _train_on_ray([*common, *overrides, *swarm, batch], failures)
    columns = ["num_peers", "merged_accuracy", "samples_per_s", "time_to_first_step_s", "network_threads"]
    rows = [[name, *(figures[key] for key in columns)] for name, figures in found.items()]
    print_table(f"configs/cifar10.yaml{' on generated images' if is_generated else ''}", ["", *columns], rows)

    own, of_ddp = found["gossip"], found["DDP"]
    if not is_generated and own["merged_accuracy"] < of_ddp["merged_accuracy"] - MAX_ACCURACY_GAP:
        failures.append(f"the swarm has the accuracy {own['merged_accuracy']}, and DDP {of_ddp['merged_accuracy']}")
    if own["merged_accuracy"] < MIN_ACCURACY_ON_RAY or not own["rounds"]["averaged"] or own["peers_lost"]:
        failures.append(f"the run on Ray has not trained well: {own}")
    if not 0 < own["network_threads"] <= MAX_NETWORK_THREADS:
        failures.append(f"a network process had {own['network_threads']} threads, not 1 to {MAX_NETWORK_THREADS}")
    return {"has_generated_images": is_generated, **found}


def _train_on_ray(overrides: Sequence[str], failures: list[str]) -> dict[str, Any]:
    """Trains the shipped config on a Ray of its own. Returns a part of the summary, and the most threads seen."""
    tag = ProcessTag()
    environment = {name: value for name, value in tag.environment().items() if name != "RAY_ADDRESS"}
    command = [*DEADLINE, sys.executable, "-m", "ray_gossip", "train", str(SHIPPED_CONFIG), *overrides, "--json"]
    most_threads = 0
    with tempfile.TemporaryDirectory() as run_dir, ThreadPoolExecutor(1) as pool:
        command += ["--run-dir", run_dir]
        running = pool.submit(subprocess.run, command, env=environment, capture_output=True, text=True)
        while not running.done():
            most_threads = max(most_threads, _count_network_threads(tag))
            time.sleep(THREAD_SAMPLE_S)
    ended = running.result()
    if ended.returncode:
        raise ChildProcessError(f"ray-gossip train has failed:\n{ended.stdout}{ended.stderr}")

    lines = (ended.stdout + ended.stderr).splitlines()
    failures += [f"on Ray: {line}" for line in lines if any(each in line for each in FALLBACKS)]
    summary = json.loads(ended.stdout.splitlines()[-1])
    keys = ["num_peers", "merged_accuracy", "samples_per_s", "time_to_first_step_s"]
    keys += ["rounds", "peers_lost", "troubles", "pace"]
    return {key: summary[key] for key in keys} | {"network_threads": most_threads}


def _count_network_threads(tag: ProcessTag) -> int:
    """Returns the threads of the network process that has the most."""
    prefix = network_process_name(0).removesuffix("0")
    most = 0
    for process in tag.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name().startswith(prefix):
                most = max(most, process.num_threads())
    return most


def captured_steps(size: Size, device: torch.device, failures: list[str]) -> dict[str, dict[str, float]]:
    """Returns how the models of captured steps differ from those of eager ones."""
    found = {}
    for name, overrides in CASES.items():
        if size == TINY and name != "cnn, mixed":
            continue
        if size.precision != "bf16":
            overrides = [each for each in overrides if each != "train.precision=bf16"]
        found[name] = result = compare_with_eager(overrides, device)
        errors = result.parameter_error, result.buffer_error, result.loss_error
        if not all(each < MAX_CAPTURE_ERROR for each in errors) or not result.has_same_random_state:
            failures.append(f"{name}: captured steps differ from eager ones: {result}")
        if supports_graphs(device) and not result.replayed_passes:
            failures.append(f"{name}: no step was captured")

    title = "captured steps beside eager ones" if supports_graphs(device) else f"{device} has no graphs: both are eager"
    print_table(title, ["", *Comparison._fields], [[name, *result] for name, result in found.items()])
    return {name: result._asdict() for name, result in found.items()}


def costs_for_plan() -> dict[str, float]:
    """Returns the milliseconds of each kind of round, for a model of the size of GPT-2."""
    shapes = [(768, 3072)] * 53
    num_values = sum(map(math.prod, shapes))
    layout = BlockLayout(num_values, num_values, tensor_shapes=shapes)
    formats = {
        "4 bits": layout.whole_format(4),
        "8 bits": layout.whole_format(8),
        "low rank": choose_low_rank(GossipConfig(), layout, budget=0.25, side=0),
        "gradients": layout.whole_format(8, "gradients"),
    }

    costs = Costs(GossipConfig(), shapes, has_gpu=True)
    times_ms = {name: 1000 * costs.work_s(format, num_values) for name, format in formats.items()}
    print_table(f"ms to encode and apply a round, {costs.source}", [*times_ms], [[*times_ms.values()]])
    return times_ms


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--tiny", action="store_true", help="use sizes for a CPU, without the targets")
    parser.add_argument("--report", type=Path, help="write all figures, failures and tracebacks to this JSON file")
    parser.add_argument("--part", action="append", help="run only this part, by its key in the report")
    parser.add_argument("overrides", nargs="*", help="KEY=VALUE for the runs on Ray, such as another data set")
    options = parser.parse_args()
    device = standalone_device()
    if device == CPU and not options.tiny:
        parser.error("no GPU found: use --tiny to check the program on a CPU")
    size = TINY if options.tiny else FULL
    if device.type == "cuda" and not torch.cuda.is_bf16_supported(including_emulation=False):  # such as a T4
        size = replace(size, precision="fp32")  # with fp16, each step waits for its GradScaler

    failures: list[str] = []
    parts: dict[str, Callable[[], object]] = {
        "mixed_pair": lambda: mixed_pair(size, device, failures),
        "late_join": lambda: late_join(device, failures),
        "beside_ddp": lambda: beside_ddp(device, failures),
        "on_ray": lambda: on_ray(size, device, options.overrides, failures),
        "peers": lambda: sharing(size, device, failures),  # before this process takes memory on the GPU
        "images_per_s": lambda: trainers(size, device),
        "captured_steps": lambda: captured_steps(size, device, failures),
        "gradients": lambda: gradient_rounds(size, device, failures),
        "state": lambda: copies(size, device),
    }
    if not options.tiny:
        parts["costs"] = costs_for_plan
    if unknown := [name for name in options.part or () if name not in parts]:
        parser.error(f"--part {unknown[0]} is none of {', '.join(parts)}")
    parts = {name: parts[name] for name in options.part or parts}

    figures: dict[str, Any] = {"device": describe_device(device), "devices": gpu_count(), "torch": torch.__version__}
    for name, run_part in parts.items():
        _write_report(options.report, figures, [*failures, f"{name} has not ended"])  # in case it hangs
        try:
            figures[name] = run_part()
        except Exception:  # time on a GPU is scarce, so the other parts still run
            failures.append(f"{name} raised: {traceback.format_exc()}")
    if not options.tiny:
        failures += _missed_targets(figures.get("images_per_s", {}), figures.get("peers", {}))

    _write_report(options.report, figures, failures)
    if options.report:
        print(f"\nthe report on {figures['device']} is in {options.report}")
    return conclude(figures, failures)


def _write_report(path: Path | None, figures: dict[str, Any], failures: list[str]) -> None:
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"holds": not failures, "failures": failures, **figures}, indent=2))


def _missed_targets(rates: dict[str, dict[str, float]], shared: dict[str, dict[str, float]]) -> list[str]:
    found = []
    for kind, own in rates.items():
        if own["trainer"] < MIN_TRAINER_SPEED * own["plain loop"]:
            found.append(
                f"{kind}: the trainer reaches {own['trainer'] / own['plain loop']:.3f} of the plain loop's speed"
            )
    for name, least in MIN_PEER_SPEED.items():
        if name in shared and shared[name]["relative_speed"] < least:
            found.append(f"{name}: the peers kept {shared[name]['relative_speed']:.3f} of their speed")
    return found


if __name__ == "__main__":
    sys.exit(main())
