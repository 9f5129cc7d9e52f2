"""Runs the training thread's side of rounds without a swarm, and counts launches on `support/cuda_runtime`."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ray_gossip import models
from ray_gossip.config.loading import load
from ray_gossip.events.records import Notice
from ray_gossip.mixing.update_samples import COMPARE_EVERY
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.step_gain import Gains
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.gossip.exchange import StateExchange
from ray_gossip.swarm.link.shared_memory import SharedBuffers

from . import cuda_runtime

GPT2_RANK = 72  # a quarter of a bit
_NUM_CALLS = 20  # in so many rounds, all second moments have their turn
LAUNCH_MS = 0.004  # what a real driver adds to each kernel or copy


class LonePeer:
    """A peer whose rounds of four bits all average, with the mean that is in `memory.answer`. Its reference is 0."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        *,
        is_sampled: bool = False,
        rank: int = 0,
        codec_class: type[Codec] = Codec,
    ) -> None:
        self.state = LoopState(model, averaged := ModelState(model), optimizer)
        for parameter in model.parameters():
            parameter.grad = parameter.detach().clone()
        optimizer.step()
        self.state.optimizer_steps.record(optimizer)
        options = load(overrides=["gossip.compression=4bit", "swarm.num_peers=4", f"gossip.low_rank={rank or False}"])
        self.memory = SharedBuffers(averaged.size, len(averaged.checked_parameters))
        self.notices: list[Notice] = []
        self.codec = codec_class(options.gossip, BlockLayout.from_shape(StateShape.from_model_state(averaged)))
        network: Any = SimpleNamespace(memory=self.memory, notices=self.notices, view=SimpleNamespace(present=()))
        self.exchange = StateExchange(options, network, self.codec)
        self.exchange.attach(self.state)
        self.exchange.start(is_shared=True)
        self._is_sampled = is_sampled
        self._round = 0

    def encode(self) -> Callable[[], None] | None:
        conditions = RoundConditions(
            waiting_bits=4,
            has_second_moments=self.state.optimizer_steps.has_second_moments(self.state.parameters),
            is_sampled=self._is_sampled,
        )
        return self.exchange.encode(self._round, conditions)

    def apply(self) -> None:
        self.exchange.apply(RoundResult(round=self._round, outcome="averaged", plan=self.codec.planner.plan))
        self._round += 1

    def run_round(self) -> None:
        with self.state.averaged.between_steps:
            self.encode()
            self.apply()


def build_resnet(memory_format: str, name: str = "resnet18", device: str = "cuda") -> tuple[nn.Module, Optimizer]:
    options = load(overrides=[f"model.name={name}"]).model
    model: Any = models.build(options, in_shape=(3, 32, 32), num_classes=10, seed=0)
    model.to(device, memory_format=getattr(torch, memory_format))
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def build_gpt2(dtype: torch.dtype, device: str = "cuda") -> tuple[nn.Module, Optimizer]:
    """Returns a model with the 148 tensors of GPT-2."""
    with torch.device(device):
        layers = [nn.TransformerEncoderLayer(768, 12, 3072) for _ in range(12)]
        model = nn.Sequential(nn.Embedding(50257, 768), nn.Embedding(1024, 768), *layers, nn.LayerNorm(768)).to(dtype)
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def count_round(peer: LonePeer) -> dict[str, float]:
    found = _count(peer.run_round)
    if peer.notices:
        raise RuntimeError(peer.notices[0].text)
    return found


def count_gain(model: nn.Module, optimizer: Optimizer) -> dict[str, float]:
    """Returns the launches and the waits that the gain adds to an optimizer's step."""
    state = LonePeer(model, optimizer).state
    state.averaged.flat_tensors()  # as a round does

    def count_step(gains: Gains | None) -> tuple[int, int]:
        before = cuda_runtime.read_counts()
        state.step_gain.begin_local_step(gains)
        optimizer.step()
        state.step_gain.sampler.take_updates(untrained=())
        counts = cuda_runtime.read_counts().since(before)
        return counts.kernels + counts.copies, counts.waits

    plain_launches, plain_waits = count_step(None)
    factors, powers = [1.5] * len(state.parameters), [1.0] * len(state.parameters)
    steps = [count_step(Gains(factors, powers, step // COMPARE_EVERY)) for step in range(2 * COMPARE_EVERY)]
    launches = [each - plain_launches for each, _ in steps[COMPARE_EVERY:]]
    waits = sum(each - plain_waits for _, each in steps)
    return {"mean": statistics.fmean(launches), "most": max(launches), "waits": waits}


def count_resnet18_step() -> dict[str, float]:
    """The stand-in lacks cuDNN, without which a convolution loops over the batch. So the batch has one image."""
    model, optimizer = build_resnet("contiguous_format")
    images, labels = torch.zeros(1, 3, 32, 32, device="cuda"), torch.zeros(1, dtype=torch.int64, device="cuda")

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.bfloat16):
            outputs = model(images)
        torch.autograd.backward(nn.functional.cross_entropy(outputs.float(), labels))
        optimizer.step()

    with torch.backends.cudnn.flags(enabled=False), torch.autograd.set_multithreading_enabled(False):
        return _count(step)


def _count(work: Callable[[], None]) -> dict[str, float]:
    """Returns the mean counts of a call, and its median time in this thread."""
    for _ in range(2):
        work()
    first, times_ms = cuda_runtime.read_counts(), []
    for _ in range(_NUM_CALLS):
        before, started_s = cuda_runtime.read_counts(), time.thread_time()
        work()
        took_s, counts = time.thread_time() - started_s, cuda_runtime.read_counts().since(before)
        times_ms.append(1000 * took_s - counts.copy_ns / 1e6 + LAUNCH_MS * (counts.kernels + counts.copies))
    total = cuda_runtime.read_counts().since(first)
    means = {name: getattr(total, name) / _NUM_CALLS for name in ("kernels", "thread_blocks", "copies", "waits")}
    return means | {"host_ms": statistics.median(times_ms)}
