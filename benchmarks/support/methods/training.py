"""The training that all methods share: the same network, batches, schedule and number of local steps."""

from __future__ import annotations

import json
import math
import os
import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn

from support.methods.task import JITTER_FACTOR, KILLED_AT, KILLED_RANK, LEARNS_FROM, Task
from support.methods.workloads import build_workload, loss_of
from support.training import Paced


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
        sleep_s = task.step_s * task.slowness + task.extra_s if task.rank == task.world - 1 else task.step_s
        self.model: nn.Module = Paced(self._workload.network, sleep_s)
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
