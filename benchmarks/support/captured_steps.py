"""Compares the built-in trainer's captured steps with its eager ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ray_gossip import data
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.loading import load

from .generated_images import generate
from .training import build_model

_NUM_SAMPLES, _NUM_TOKENS, _TEXT_LENGTH = 200, 256, 128
_STEPS_PER_PHASE = 2

CASES = {
    "resnet18": ["model.name=resnet18", "train.precision=bf16", "optimizer.args={nesterov: true}"],
    "resnet20, fp16": ["model.name=resnet20", "train.precision=fp16", "train.clip_norm=1", "train.ema_decay=0.9"],
    "resnet7, frozen": ["model.name=resnet7", "model.freeze=[stages.0]", "data.augment=resized_crop"],
    "cnn, mixed": ["data.mixup=0.4", "data.cutmix=1", "train.label_smoothing=0.1", "train.accumulate=3"],
    "mlp, AdamW": ["model.name=mlp", "optimizer.name=AdamW", "optimizer.lr=0.001"],
    "gpt": ["model.name=gpt", "data.augment=none"],
    "cnn, compiled": ["train.compile=true"],
}


class Comparison(NamedTuple):
    replayed_passes: int
    parameter_error: float  # relative to what training has changed
    buffer_error: float
    loss_error: float
    has_same_random_state: bool


def compare_with_eager(overrides: Sequence[str], device: torch.device) -> Comparison:
    """Trains twice, with an evaluation, a replaced model, a resume and a new shard between the steps."""
    source = ["data.name=null", "data.factory=generated:samples", "data.augment=standard", "data.batch_size=32"]
    settings = load(overrides=[*source, "optimizer.lr=0.01", *overrides])
    dataset = _random_texts() if settings.model.name == "gpt" else generate(_NUM_SAMPLES, 32)
    shard = torch.arange(_NUM_SAMPLES)
    captured, eager, untrained = (
        Trainer(settings, model=build_model(settings, dataset), dataset=dataset, shard=shard, device=device)
        for _ in range(3)
    )
    eager.captured_step = None
    replays: list[None] = []
    captured.on_replayed_backward = lambda: replays.append(None)

    with torch.backends.cudnn.flags(enabled=torch.backends.cudnn.enabled, deterministic=True):
        eager_loss, eager_random_state = _train(eager)
        loss, random_state = _train(captured)
    models = captured.model, eager.model, untrained.model
    return Comparison(
        replayed_passes=len(replays),
        parameter_error=_relative_error(*(each.parameters() for each in models)),
        buffer_error=_relative_error(*(each.buffers() for each in models)),
        loss_error=abs(loss - eager_loss),
        has_same_random_state=random_state.equal(eager_random_state),
    )


def _train(trainer: Trainer) -> tuple[float, Tensor]:
    """Returns the mean loss of the last steps, and the state of the device's generator."""

    def replace_model() -> None:
        flat = torch.empty(trainer.averaged.size)
        trainer.read_state(flat)
        trainer.write_state(0.999 * flat)

    torch.manual_seed(0)
    interruptions: list[Callable[[], object]] = [
        trainer.evaluate,
        replace_model,
        lambda: trainer.load_state_dict(trainer.state_dict()),
        lambda: trainer.set_shard(torch.arange(_NUM_SAMPLES // 2)),
        lambda: trainer.batches.set_next_samples(range(100)),
        lambda: None,
    ]
    for interrupt in interruptions:
        for _ in range(_STEPS_PER_PHASE):
            trainer.step()
            trainer.update_ema()
            trainer.own_optimizer.param_groups[0]["lr"] *= 0.9
        interrupt()

    loss = trainer.losses.take_mean(wait=True)
    assert loss is not None
    is_cpu = trainer.device.type == "cpu"
    return loss, torch.get_rng_state() if is_cpu else torch.get_device_module(trainer.device).get_rng_state()


def _relative_error(*models: Iterable[Tensor]) -> float:
    """Returns how far the first tensors are from the second, relative to the distance of those from the third."""
    found, expected, initial = (
        torch.cat([torch.zeros(1), *(each.detach().cpu().flatten().float() for each in tensors)]) for tensors in models
    )
    return float((found - expected).norm() / (expected - initial).norm().clamp(min=1e-12))


def _random_texts() -> data.Dataset:
    texts = torch.randint(_NUM_TOKENS, (_NUM_SAMPLES, _TEXT_LENGTH + 1), generator=torch.Generator().manual_seed(0))
    inputs, labels = texts[:, :-1], texts[:, 1:]
    return data.Dataset(
        train_inputs=inputs,
        train_labels=labels,
        test_inputs=inputs[:8],
        test_labels=labels[:8],
        num_classes=_NUM_TOKENS,
    )
