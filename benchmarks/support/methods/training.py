"""The training that all methods share: the same network, batches and number of local steps."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from support.methods.task import Task
from support.methods.workloads import build_workload
from support.training import Paced


class Training:
    """The model and optimizer of one process. It logs its progress and saves its final parameters.

    Attributes:
        model: the network, with a forward pass that sleeps. A method may replace it with a wrapper.
        step: the local steps so far.
    """

    def __init__(self, task: Task) -> None:
        self.task = task
        self._workload = build_workload(task)
        sleep_s = task.step_s * task.slowness + task.extra_s if task.rank == task.world - 1 else task.step_s
        self.model: nn.Module = Paced(self._workload.network, sleep_s)
        self._optimizer = self._workload.build_optimizer(task)
        self.step = 0
        self._mark_at_step = {math.ceil(task.steps * (mark + 1) / task.marks): mark for mark in range(task.marks)}

    def steps(self) -> Iterator[None]:
        """Starts the clock together with the other processes. Takes the local steps, and yields after each."""
        self.task.wait_for_all("ready")
        self._log()
        while self.step < self.task.steps:
            self._take_step()
            yield
            if self.step in self._mark_at_step:
                self._log(self._mark_at_step[self.step])

    def finish(self, **details: Any) -> None:
        """Saves the final parameters. The details go into the last line of the log."""
        torch.save(self._workload.network.state_dict(), Path(self.task.folder) / f"state-{self.task.rank}.pt")
        self._log(self.task.marks, **details)

    def _take_step(self) -> None:
        inputs, labels = self._workload.batch(self.step)
        self.model.zero_grad()
        loss = nn.functional.cross_entropy(self.model(inputs).flatten(0, -2), labels.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.step += 1

    def _log(self, mark: int | None = None, **details: Any) -> None:
        line = {"at": time.time(), "step": self.step, "mark": mark, **details}
        with (Path(self.task.folder) / f"log-{self.task.rank}.jsonl").open("a") as log:
            print(json.dumps(line), file=log)
