"""The training that all methods share: the same network, batches, schedule and number of local steps."""

from __future__ import annotations

import json
import math
import os
import random
import signal
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn

from support.methods.workloads import build_workload, loss_of
from support.training import Paced

WAIT_S, POLL_S = 600.0, 0.02
KILLED_RANK = 1
JITTER_FACTOR = 4
# Shares of the steps. The joining process has a learning rate of 0 until LEARNS_FROM, so that the number of samples
# does not depend on how long it takes to join.
KILLED_AT, LEARNS_FROM = 0.25, 0.625


@dataclass(frozen=True, kw_only=True)
class Task:
    """The settings of one process, passed as JSON on its command line."""

    world: int
    steps: int  # local steps of each process
    step_s: float  # how long a local step sleeps, in addition to its arithmetic
    lr: float
    batch_size: int  # of one process
    seed: int = 0
    text: str = ""  # the path of a text file; empty for images
    data: str = ""  # the factory of the images; empty for the digits
    model: str = "cnn"  # for images
    marks: int = 1  # the number of evenly spaced snapshots, which are evaluated later
    slowness: float = 1.0  # how many times longer the last rank sleeps
    replaces_a_peer: bool = False  # KILLED_RANK kills itself, and then rank `world` joins
    stall: float = 1.0  # how many times longer the last rank's steps are. It then keeps to the first one's schedule
    jitter: float = 0.0  # the share of the steps that take JITTER_FACTOR times as long
    words: int = 0  # the size of a vocabulary of words; 0: characters
    optimizer: str = ""  # sgd, adamw or muon; empty: AdamW for a text, and SGD for images
    weight_decay: float = 0.1  # of AdamW and Muon
    beta2: float = 0.95
    width: int = 64  # of the GPT
    layers: int = 2
    lora: str = ""  # a model of the Hugging Face hub, whose adapters train in place of the GPT
    skewed: bool = False  # each process reads the text in its own alphabet, or gets images sorted by label
    gossip: dict[str, Any] = field(default_factory=dict)  # the settings of ray_gossip that are not its defaults
    sends_bf16: bool = False  # DDP's gradients
    power_sgd: tuple[int, int] | None = None  # the rank of DDP's PowerSGD, and the step at which it starts
    interval: int = 1  # local steps between two rounds of torchft
    outer: tuple[float, float] | None = None  # learning rate and momentum of DiLoCo; None: LocalSGD
    rank: int = 0
    folder: str = ""  # for logs, snapshots and messages between processes
    ip_address: str = "127.0.0.1"
    interface: str = ""  # whose traffic is counted; empty without a network namespace

    @property
    def is_joining(self) -> bool:
        return self.rank == self.world

    @property
    def is_offline(self) -> bool:
        """A network namespace reaches no model hub. The program that starts the processes has filled the cache."""
        return bool(self.interface)

    @property
    def shard(self) -> int:
        return KILLED_RANK if self.is_joining else self.rank

    @property
    def num_processes(self) -> int:
        return self.world + self.replaces_a_peer

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Task:
        return cls(**json.loads(text))

    def publish(self, name: str, text: str = "") -> None:
        """Publishes a value, such as an address, to the other processes."""
        path = Path(self.folder) / name
        fresh = path.with_suffix(".fresh")
        fresh.write_text(text)
        fresh.rename(path)

    def wait_for(self, name: str) -> str:
        """Returns a published value. Raises SystemExit if it does not appear in time."""
        path = Path(self.folder) / name
        deadline = time.monotonic() + WAIT_S
        while not path.exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"no process published {name} within {WAIT_S:g} s")
            time.sleep(POLL_S)
        return path.read_text()

    def wait_for_all(self, name: str) -> None:
        """Returns when all initial processes have called it with this name."""
        self.publish(f"{name}-{self.rank}")
        for rank in range(self.world):
            self.wait_for(f"{name}-{rank}")


class Training:
    """The model and optimizer of one process. It logs its progress and saves snapshots.

    Attributes:
        model: the network, with a forward pass that sleeps. A method may replace it with a wrapper.
        step: the local steps so far. A joining process sets it to the swarm's.
        num_steps: those that this process has taken itself.
    """

    def __init__(self, task: Task) -> None:
        self.task = task
        self._workload = build_workload(task)
        slowness = task.slowness if task.rank == task.world - 1 else 1.0
        self.model: nn.Module = Paced(self._workload.network, task.step_s * slowness)
        self.optimizer, *self._further_optimizers = self._workload.build_optimizers(task)
        self.step = self.num_steps = 0
        self._samples = 0
        self._dice = random.Random(1000 * task.seed + task.rank)
        self._mark_at_step = {math.ceil(task.steps * (mark + 1) / task.marks): mark for mark in range(task.marks)}

    def steps(self) -> Iterator[None]:
        """Takes the remaining local steps, and yields after each."""
        self.begin()
        while self.step < self.task.steps:
            began = time.monotonic()
            self.take_step(self.step + 1)
            if self.task.stall > 1:  # the first step also imports parts of torch
                self._stall(time.monotonic() - began if self.num_steps > 1 else 0.0)
            if self.num_steps > 1 and self._dice.random() < self.task.jitter:
                time.sleep((JITTER_FACTOR - 1) * (time.monotonic() - began))
            yield
            if self.step in self._mark_at_step:
                self._save(self._mark_at_step[self.step])
            is_killed = self.task.replaces_a_peer and self.task.rank == KILLED_RANK
            if is_killed and self.step >= KILLED_AT * self.task.steps:
                self._log()
                self.task.publish("killed")
                os.kill(os.getpid(), signal.SIGKILL)

    def _stall(self, step_s: float) -> None:
        if self.task.rank == 0:
            self.task.publish("step", str(self.step))
        elif self.task.rank == self.task.world - 1:
            time.sleep((self.task.stall - 1) * step_s)
            self.step = max(self.step, int(self.task.wait_for("step")))

    def begin(self) -> None:
        """Starts the clock, together with the other initial processes."""
        if not self.task.is_joining:
            self.task.wait_for_all("ready")
        self._log()

    def take_step(self, scheduled_step: float) -> None:
        """Trains on one batch, with the learning rate that the schedule has at `scheduled_step`."""
        learns = not self.task.is_joining or self.step >= LEARNS_FROM * self.task.steps
        lr = self.task.lr * self._workload.lr_factor(scheduled_step, self.task.steps) if learns else 0.0
        optimizers = [self.optimizer, *self._further_optimizers]
        for group in (group for optimizer in optimizers for group in optimizer.param_groups):
            group["lr"] = lr
        inputs, labels = self._workload.batch(self.step)
        self.model.zero_grad()
        loss_of(self.model(inputs), labels).backward()  # type: ignore[no-untyped-call]
        if self._workload.max_gradient_norm is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self._workload.max_gradient_norm, foreach=True)
        for optimizer in optimizers:
            optimizer.step()
        self.step += 1
        self.num_steps += 1
        self._samples += self.task.batch_size if learns else 0

    def finish(self, **details: Any) -> None:
        """Saves the final parameters. The details go into the last line of the log."""
        self._save(self.task.marks, **details)

    def _save(self, mark: int, **details: Any) -> None:
        torch.save(self._workload.state(), Path(self.task.folder) / f"state-{self.task.rank}-{mark}.pt")
        self._log(mark, **details)

    def _log(self, mark: int | None = None, **details: Any) -> None:
        sent = psutil.net_io_counters(pernic=True)[self.task.interface].bytes_sent if self.task.interface else None
        line = {"at": time.time(), "step": self.step, "samples": self._samples, "mark": mark, "sent": sent, **details}
        with (Path(self.task.folder) / f"log-{self.task.rank}.jsonl").open("a") as log:
            print(json.dumps(line), file=log)
