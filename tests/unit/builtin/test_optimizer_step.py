"""Accumulation, clipping and loss scaling are PyTorch's own, bit for bit."""

import pytest
import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn import functional as F

from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError, UserError
from tests.unit.trainers import build_model, continue_from, make_trainer, snapshot_of, state_of

STEPS = 8
RATE = {"lr": 0.5, "momentum": 0.9, "weight_decay": 0.0, "schedule": "constant", "warmup_steps": 0}


def build_mlp():
    """Convolutions in float16 are very slow on most CPUs."""
    return build_model(parse({"model": {"name": "mlp"}}))


def plain_pytorch(batches, *, accumulate=1, clip_norm=None, scaler=None):
    """The loop that anybody would write, on the batches of a trainer; returns its model, and the losses of the batches
    of the updates that were not skipped."""
    model = build_mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    losses = []
    while len(losses) < STEPS * accumulate:
        optimizer.zero_grad()
        for _ in range(accumulate):
            inputs, labels = next(batches.batches)
            with torch.autocast("cpu", dtype=torch.float16, enabled=scaler is not None):
                outputs = model(inputs)
            loss = F.cross_entropy(outputs.float(), labels)
            losses.append(loss.item())
            share = loss / accumulate
            (share if scaler is None else scaler.scale(share)).backward()
        if clip_norm is not None:
            if scaler is not None:
                scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        if scaler is None:
            optimizer.step()
            continue
        before = scaler.get_scale()
        scaler.step(optimizer)
        scaler.update()
        if scaler.get_scale() < before:
            del losses[-accumulate:]
    return model, losses


def flat(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


@pytest.mark.thorough
@pytest.mark.parametrize("clip_norm", [None, 0.5])
@pytest.mark.parametrize("accumulate", [1, 4])
@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_accumulation_clipping_and_loss_scaling_match_plain_pytorch_bitwise(accumulate, clip_norm, precision):
    train = {"accumulate": accumulate, "clip_norm": clip_norm, "precision": precision}
    trainer, other = (make_trainer(model=build_mlp(), optimizer=RATE, train=train) for _ in range(2))
    scaler = GradScaler("cpu") if precision == "fp16" else None
    model, losses = plain_pytorch(other, accumulate=accumulate, clip_norm=clip_norm, scaler=scaler)
    for _ in range(STEPS):
        trainer.step()
    assert torch.equal(state_of(trainer), flat(model))
    assert trainer.samples == other.samples >= STEPS * accumulate * 32
    assert trainer.losses.take_mean() == pytest.approx(sum(losses) / len(losses))


class Overflowing(nn.Module):
    """Its gradients are not finite in the forward passes that are named."""

    def __init__(self, *when):
        super().__init__()
        self.network = build_mlp()
        self._when, self._calls = when, 0

    def forward(self, inputs):
        self._calls += self.training
        outputs = self.network(inputs)
        return outputs * (torch.inf if self.training and self._calls in self._when else 1.0)


def test_overflowed_update_does_not_count_as_local_step():
    trainer = make_trainer(optimizer={"lr": 0.1, "schedule": "linear"}, model=Overflowing(3, 4), train=fp16())
    for _ in range(2):
        trainer.step()
    before, updates = state_of(trainer), []
    trainer.optimizer.register_step_pre_hook(lambda *_: updates.append(1))  # the schedule follows in such a hook
    trainer.step()
    assert len(updates) == 1
    assert trainer.batches.samples == 5 * 32  # those of the skipped ones have been seen
    assert not torch.equal(state_of(trainer), before)
    assert torch.isfinite(state_of(trainer)).all()
    assert torch.isfinite(torch.tensor(trainer.losses.take_mean(wait=True)))


def fp16():
    return {"precision": "fp16", "local_steps": 1000}


def test_persistent_overflow_raises_and_leaves_parameters_unchanged():
    trainer = make_trainer(model=Overflowing(*range(1000)), train=fp16())
    before = state_of(trainer)
    with pytest.raises(UserError, match=r"train\.precision=fp16"):
        trainer.step()
    assert torch.equal(state_of(trainer), before)


def test_snapshot_restores_loss_scale_and_data_position():
    train = {"precision": "fp16", "accumulate": 3, "clip_norm": 0.5}
    whole, first, second = (make_trainer(model=build_mlp(), optimizer=RATE, train=train) for _ in range(3))
    for _ in range(10):
        whole.step()
    for _ in range(5):
        first.step()
    continue_from(second, snapshot_of(first))
    for _ in range(5):
        second.step()
    assert torch.equal(state_of(second), state_of(whole))
    assert second.samples == whole.samples
    other = make_trainer(model=build_mlp(), optimizer=RATE, train={"accumulate": 1})  # as in a population
    continue_from(other, snapshot_of(first))
    assert other.samples == first.samples


@pytest.mark.parametrize(
    ("config", "key"),
    [
        ({"engine": "hivemind", "train": {"precision": "fp16"}}, "precision=fp16"),
        *(({"train": {"clip_norm": value}}, "clip_norm") for value in (0, -1, float("inf"), True)),
    ],
)
def test_invalid_precision_or_clip_norm_is_rejected(config, key):
    with pytest.raises(ConfigError, match=key):
        parse(config)
