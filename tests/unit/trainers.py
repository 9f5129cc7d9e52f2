"""Trainers of the digits for tests."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from ray_gossip import data, models
from ray_gossip.builtin.optimizer import lr_schedule
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.data import DataConfig
from ray_gossip.config.schema import Config, parse
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.state.checkpoint_state import parse_snapshot, serialize_snapshot

CPU = torch.device("cpu")


def _load_digits():
    """Uses one thread. The process that forks peers imports this, and a fork hangs once OpenMP has started threads."""
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    digits = data.load(DataConfig())
    torch.set_num_threads(num_threads)
    return digits


DIGITS = _load_digits()
EVERYTHING = torch.arange(DIGITS.num_train)


def build_model(config: Config) -> nn.Module:
    return models.build(config.model, in_shape=DIGITS.in_shape, num_classes=10, seed=config.seed)


def make_trainer(
    *, shard: Tensor = EVERYTHING, model: nn.Module | None = None, device: torch.device = CPU, **sections: Any
) -> Trainer:
    config = parse(sections)
    model = model or build_model(config)
    return with_schedule(Trainer(config, model=model, dataset=DIGITS, shard=shard, device=device), config)


def with_schedule(trainer: Trainer, config: Config) -> Trainer:
    """Sets the rate before each step, as the loop does."""
    factor, peak = lr_schedule(config.optimizer, config.num_swarm_steps), trainer.lr
    step_size = config.data.batch_size * config.train.accumulate

    def set_rate(optimizer, *_):
        for group in optimizer.param_groups:
            group["lr"] = peak * factor(trainer.samples // step_size - 1)

    trainer.optimizer.register_step_pre_hook(set_rate)
    return trainer


def snapshot_of(trainer: Trainer, local_step: int = 0) -> dict[str, Any]:
    saved = LoopCheckpointState(trainer.model, None, trainer=trainer)
    state = saved.state_dict({}, local_step=local_step, samples=0, averaging_state={}, averaged=[])
    return parse_snapshot(serialize_snapshot(state))


def continue_from(trainer: Trainer, snapshot: dict[str, Any]) -> None:
    LoopCheckpointState.from_snapshot(trainer, snapshot, is_own=True)


def with_batch_norm() -> nn.Module:
    """Parameters, floating-point buffers, and one integer buffer."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))


def accuracy_of(trainer: Trainer) -> float:
    accuracy = trainer.evaluate().accuracy
    assert accuracy is not None
    return accuracy


def state_of(trainer: Trainer) -> Tensor:
    flat = torch.empty(trainer.averaged.size)
    trainer.read_state(flat)
    return flat


class ScheduleFree(torch.optim.Optimizer):
    """SGD that evaluates the model at the mean of its steps `z`, and computes gradients between the two. It counts
    steps in its parameter groups, as the package schedulefree does."""

    def __init__(self, params: Iterable[nn.Parameter], lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr, "num_steps": 0, "train_mode": False})

    def train(self) -> None:
        self._move(is_training=True, weight=0.1)

    def eval(self) -> None:
        self._move(is_training=False, weight=1 - 1 / 0.9)

    @torch.no_grad()
    def _move(self, *, is_training: bool, weight: float) -> None:
        for group in self.param_groups:
            if group["train_mode"] != is_training:
                group["train_mode"] = is_training
                for parameter in group["params"]:
                    if "z" in self.state[parameter]:
                        parameter.lerp_(self.state[parameter]["z"], weight)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            if not group["train_mode"]:
                raise RuntimeError("the optimizer is not in training mode")
            group["num_steps"] += 1
            for parameter in group["params"]:
                z = self.state[parameter].setdefault("z", parameter.clone())
                mean = parameter.lerp(z, 1 - 1 / 0.9)
                z.sub_(parameter.grad, alpha=group["lr"])
                mean.lerp_(z, 1 / group["num_steps"])
                parameter.copy_(mean.lerp(z, 0.1))
