"""The task that every method trains: the same network, data, batches and number of local steps."""

from __future__ import annotations

import atexit
import json
import math
import os
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from ray_gossip import data
from ray_gossip.config import Config, parse
from support.training import Paced, build_model

LOG_EVERY_S = 0.5
WAIT_S, POLL_S = 180.0, 0.05
ALPHA = 0.1  # of Dirichlet shards: each process has two or three classes


@dataclass(frozen=True)
class Task:
    """The settings of one process, passed as JSON on its command line."""

    folder: str  # for logs, snapshots and messages between processes
    rank: int
    world: int
    seed: int
    steps: int  # local steps of each process; never reached in a timed run
    interval: int  # local steps between two rounds
    warm_up: int  # local steps in which post-local SGD still averages gradients
    step_s: float  # how long a local step sleeps, in addition to its arithmetic
    slowness: float  # how many times longer the last rank's local step takes
    marks: int  # the number of snapshots of the parameters, which are evaluated later
    data_factory: str  # empty: the digits
    model: str
    shards: str
    lr: float
    batch_size: int
    ip_address: str = "127.0.0.1"
    interface: str = ""  # whose traffic is counted; empty without a network namespace
    method: str = ""  # the variant of the program
    seconds: float | None = None  # the training time of a timed run

    @property
    def own_slowness(self) -> float:
        return self.slowness if self.rank == self.world - 1 else 1.0

    def text(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def parse(cls, text: str) -> Task:
        return cls(**json.loads(text))

    def config(self) -> Config:
        """Returns the config that selects the data set and the model."""
        source: dict[str, object] = {"factory": self.data_factory} if self.data_factory else {"name": "digits"}
        source |= {"augment": "standard" if self.data_factory else "none", "dirichlet_alpha": ALPHA}
        return parse(
            {
                "seed": self.seed,
                "data": {**source, "shards": self.shards, "batch_size": self.batch_size},
                "model": {"name": self.model},
            }
        )

    def publish(self, name: str, text: str) -> None:
        """Publishes a value, such as an address, to the other processes."""
        path = Path(self.folder) / name
        fresh = path.with_suffix(".fresh")
        fresh.write_text(text)
        fresh.rename(path)

    def wait_for(self, name: str, *, within_s: float = WAIT_S) -> str:
        """Returns a published value. Raises SystemExit if it does not appear in time."""
        path, deadline = Path(self.folder) / name, time.monotonic() + within_s
        while not path.exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"no process published {name} within {within_s:g} s")
            time.sleep(POLL_S)
        return path.read_text()


class Training:
    """The model, optimizer and batches of one process. It logs its progress and saves snapshots."""

    def __init__(self, task: Task) -> None:
        torch.set_num_threads(1)  # as Ray does for an actor with at most one CPU
        self.task, config = task, task.config()
        dataset = data.load(config.data)
        network = build_model(config, dataset)
        self.network, self.model = network, Paced(network, task.step_s * task.own_slowness)
        self.optimizer = torch.optim.SGD(network.parameters(), lr=task.lr, momentum=0.9, weight_decay=5e-4)
        shard = data.deal(dataset.train_labels, task.world, config=config.data, seed=task.seed)[task.rank]
        seed, device = 1000 * task.seed + task.rank, torch.device("cpu")
        self._batches = data.batches_of(dataset, shard, config.data, seed=seed, device=device)
        self._folder = Path(task.folder)
        self._log = (self._folder / f"log-{task.rank}.jsonl").open("a")
        self._mark_at_step = {math.ceil(task.steps * (mark + 1) / task.marks): mark for mark in range(task.marks)}
        self._step, self._logged_at, self._is_finished = 0, -math.inf, False

    def batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields the batch of each local step. A step counts as done when the next batch is requested."""
        self._log_progress()
        began = time.monotonic()
        if self.task.seconds is not None:
            atexit.register(self.finish)  # the model also counts if the method crashes
        while self._step < self.task.steps:
            if self.task.seconds is None:
                progress = self._step / self.task.steps
            else:
                progress = min(1.0, (time.monotonic() - began) / self.task.seconds)
            if progress == 1.0:
                self.finish()  # training continues, because others may wait for this process in their last step
            for group in self.optimizer.param_groups:
                group["lr"] = self.task.lr * (1 + math.cos(math.pi * progress)) / 2
            cpu_s = time.thread_time()
            yield next(self._batches)
            self._slow_down(time.thread_time() - cpu_s)
            self._step += 1
            if self._step in self._mark_at_step:
                self._save(self._mark_at_step[self._step])
            elif time.monotonic() - self._logged_at > LOG_EVERY_S or self._step == 1:
                self._log_progress()

    def finish(self) -> None:
        """Saves the final parameters, once."""
        if not self._is_finished:
            self._is_finished = True
            self._save(self.task.marks)

    def _slow_down(self, cpu_s: float) -> None:
        """Makes the arithmetic of a slow process take longer, where local steps consist of nothing else."""
        if self.task.step_s == 0:
            until = time.thread_time() + (self.task.own_slowness - 1) * cpu_s
            while time.thread_time() < until:
                pass

    def _save(self, mark: int) -> None:
        state = {name: value.detach().clone() for name, value in self.network.state_dict().items()}
        torch.save(state, self._folder / f"state-{self.task.rank}-{mark}.pt")
        self._log_progress(mark)

    def _log_progress(self, mark: int | None = None) -> None:
        self._logged_at = time.monotonic()
        samples = self._step * self.task.batch_size
        line = {"at": time.time(), "pid": os.getpid(), "step": self._step, "samples": samples, "mark": mark}
        self._log.write(f"{json.dumps({**line, 'sent': self._sent()})}\n")
        self._log.flush()

    def _sent(self) -> int | None:
        """Returns the bytes sent from this process's network namespace."""
        if not self.task.interface:
            return None
        return int(Path(f"/sys/class/net/{self.task.interface}/statistics/tx_bytes").read_text())


def loss_of(model: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(inputs), labels)
