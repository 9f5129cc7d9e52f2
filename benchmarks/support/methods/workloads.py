"""What the methods train: the built-in GPT, or the model of `ray-gossip init`."""

from __future__ import annotations

import importlib

import torch
from torch import Tensor

from ray_gossip.models.gpt import GPT
from support.methods.task import Task
from support.python_manual import TEXT

LENGTH = 32  # tokens in a sequence


class Text:
    """The GPT with AdamW, on random sequences of a text. It has one token for each byte that occurs."""

    def __init__(self, task: Task) -> None:
        torch.manual_seed(task.seed)
        vocabulary, tokens = torch.unique(torch.tensor(list(TEXT.encode())), return_inverse=True)
        self.network = GPT((LENGTH,), len(vocabulary), task.width)
        self._sequences = tokens.unfold(0, LENGTH + 1, 1)
        self._starts = torch.randint(len(self._sequences), (task.world, task.steps, task.batch_size))[task.rank]

    def build_optimizer(self, task: Task) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.network.parameters(), task.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        sequences = self._sequences[self._starts[step]]
        return sequences[:, :-1], sequences[:, 1:]


class Template:
    """The script of `ray-gossip init`: its CNN, its split of the digits, and SGD at a constant rate."""

    def __init__(self, task: Task) -> None:
        script = importlib.import_module("ray_gossip.cli.templates.train")
        self._training, self._test = script.load_data()
        torch.manual_seed(task.seed)
        self.network = script.make_model()
        self._task = task
        self._generator = torch.Generator().manual_seed(task.seed)
        self._order = torch.zeros(0, dtype=torch.int64)  # of the samples of all processes, one epoch after another

    def build_optimizer(self, task: Task) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.network.parameters(), lr=task.lr, momentum=0.9)

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        begin = (step * self._task.world + self._task.rank) * self._task.batch_size
        end = begin + self._task.batch_size
        while len(self._order) < end:
            self._order = torch.cat([self._order, torch.randperm(len(self._training), generator=self._generator)])
        inputs, labels = self._training[self._order[begin:end]]
        return inputs, labels

    @torch.no_grad()
    def measure_accuracy(self, state: dict[str, Tensor]) -> float:
        self.network.load_state_dict(state)
        inputs, labels = self._test.tensors
        return float((self.network.eval()(inputs).argmax(dim=1) == labels).float().mean())


def build_workload(task: Task) -> Text | Template:
    return Template(task) if task.is_template else Text(task)
