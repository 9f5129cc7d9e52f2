"""What the methods train: the GPT of `configs/gpt.py` on a text, or a built-in model on images."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor, nn

from ray_gossip import data
from ray_gossip.config import parse
from support.training import State, build_model

sys.path.append(str(Path(__file__).parents[3] / "configs"))
import gpt

if TYPE_CHECKING:
    from support.methods.task import Task

LENGTH = 32  # tokens in a sequence
CPU = torch.device("cpu")


class Score(NamedTuple):
    loss: float
    accuracy: float


class Workload:
    """A network with its data and its training recipe."""

    network: nn.Module
    test_inputs: Tensor
    test_labels: Tensor
    warmup_steps = 1
    max_gradient_norm: float | None = None

    def build_optimizer(self, lr: float) -> torch.optim.Optimizer:
        raise NotImplementedError

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        """Returns the inputs and labels of this process for a local step, counted from 0."""
        raise NotImplementedError

    def lr_factor(self, step: float, num_steps: int) -> float:
        """Returns the share of the peak learning rate at a step, counted from 1: a warm-up times a cosine."""
        return min(1.0, step / self.warmup_steps) * (1 + math.cos(math.pi * min(1.0, step / num_steps))) / 2

    @torch.no_grad()
    def evaluate(self, state: State, *, every: int = 1) -> Score:
        """Returns the score of these parameters on every n-th test sample."""
        self.network.load_state_dict(state)
        self.network.eval()
        logits = torch.cat([self.network(inputs) for inputs in torch.split(self.test_inputs[::every], 100)])
        labels = self.test_labels[::every]
        return Score(loss_of(logits, labels).item(), (logits.argmax(dim=-1) == labels).float().mean().item())


class Text(Workload):
    """Random sequences of a text, with one token for each byte that occurs in it, and AdamW."""

    warmup_steps = 40
    max_gradient_norm = 1.0

    def __init__(self, task: Task) -> None:
        tokens = gpt.read_tokens(Path(task.text), length=LENGTH)
        occurs = torch.bincount(tokens) > 0
        train, test = gpt.split((occurs.cumsum(0) - 1)[tokens])
        torch.manual_seed(task.seed)
        self.network = gpt.GPT((LENGTH,), int(occurs.sum()))
        self._weight_decay = task.weight_decay
        self._sequences = train.unfold(0, LENGTH + 1, 1)
        # The swarm's batch of a step does not depend on the number of processes that share it.
        generator = torch.Generator().manual_seed(task.seed)
        starts = torch.randint(len(train) - LENGTH - 1, (task.steps, task.world, task.batch_size), generator=generator)
        self._starts = starts[:, task.shard]
        test_sequences = test[:-1].unfold(0, LENGTH + 1, 2 * LENGTH)
        self.test_inputs = test_sequences[:, :-1]
        self.test_labels = test_sequences[:, 1:]

    def build_optimizer(self, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(
            self.network.parameters(), lr, betas=(0.9, 0.95), weight_decay=self._weight_decay, fused=True
        )

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        sequences = self._sequences[self._starts[step]]
        return sequences[:, :-1], sequences[:, 1:]


class Images(Workload):
    """The digits, or the augmented images of a `data.factory`, and SGD with momentum."""

    def __init__(self, task: Task) -> None:
        source = {"factory": task.data, "augment": "standard"} if task.data else {"name": "digits"}
        config = parse(
            {"seed": task.seed, "data": {**source, "batch_size": task.batch_size}, "model": {"name": task.model}}
        )
        dataset = data.load(config.data)
        self.network = build_model(config, dataset)
        shard = data.deal(dataset.train_labels, task.world, config=config.data, seed=task.seed)[task.shard]
        self._batches = data.batches_of(dataset, shard, config.data, seed=1000 * task.seed + task.rank, device=CPU)
        self.test_inputs = data.Normaliser(dataset.scale, device=CPU)(dataset.test_inputs)
        self.test_labels = dataset.test_labels

    def build_optimizer(self, lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.network.parameters(), lr=lr, momentum=0.9, weight_decay=5e-4)

    def batch(self, step: int) -> tuple[Tensor, Tensor]:
        return next(self._batches)


def build_workload(task: Task) -> Workload:
    return Text(task) if task.text else Images(task)


def loss_of(logits: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, -2), labels.flatten())
