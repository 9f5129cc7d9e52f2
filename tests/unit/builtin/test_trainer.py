"""Local SGD on one device."""

from __future__ import annotations

import io
import itertools
import math
from functools import partial
from typing import Any, Literal

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ray_gossip import data, models
from ray_gossip.builtin import evaluation
from ray_gossip.builtin.trainer import Trainer, choose_memory_format
from ray_gossip.config.schema import parse
from ray_gossip.events.notifier import Notifier
from tests.flat_state import add_delta
from tests.unit.trainers import (
    CPU,
    DIGITS,
    EVERYTHING,
    build_model,
    continue_from,
    make_trainer,
    snapshot_of,
    state_of,
    with_batch_norm,
    with_schedule,
)


@pytest.mark.thorough
@pytest.mark.parametrize("schedule", ["constant", "cosine"])
def test_trainer_without_averaging_matches_plain_pytorch_sgd_bitwise(
    schedule: Literal["constant", "cosine"],
) -> None:
    num_steps, lr, momentum, weight_decay = 50, 0.03, 0.8, 1e-3
    config = parse(
        {
            "optimizer": {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, "schedule": schedule},
            "train": {"local_steps": num_steps},
        }
    )
    shard = data.deal(DIGITS.train_labels, 4, seed=config.seed)[2]
    trainer = Trainer(config, model=build_model(config), dataset=DIGITS, shard=shard, device=CPU)
    with_schedule(trainer, config)
    for _ in range(num_steps):
        trainer.step()

    model = build_model(config)
    sgd = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum, weight_decay=weight_decay)
    batches = data.Batches(
        DIGITS.train_inputs[shard], DIGITS.train_labels[shard], batch_size=32, seed=config.seed, device=CPU
    )
    for step, (images, labels) in enumerate(itertools.islice(batches, num_steps)):
        if schedule == "cosine":
            sgd.param_groups[0]["lr"] = lr * (1 + math.cos(math.pi * step / num_steps)) / 2
        sgd.zero_grad()
        loss: Any = nn.CrossEntropyLoss()(model(images), labels)
        loss.backward()
        sgd.step()

    assert all(map(torch.equal, trainer.model.parameters(), model.parameters()))
    assert not any(map(torch.equal, trainer.model.parameters(), build_model(config).parameters()))


@pytest.mark.thorough
@pytest.mark.parametrize(("num_shards", "at_least"), [(1, 0.97), (4, 0.93)])
def test_cnn_learns_digits_in_400_steps_without_averaging(num_shards: int, at_least: float) -> None:
    trainer = make_trainer(shard=data.deal(DIGITS.train_labels, num_shards, seed=0)[0])
    for _ in range(400):
        trainer.step()
    accuracy, loss, _ = trainer.evaluate()
    assert accuracy is not None
    assert accuracy >= at_least
    assert loss < 0.25
    assert trainer.losses.take_mean(wait=True) < 0.5


def test_progress_reports_counters_and_mean_loss_since_last_report() -> None:
    trainer = make_trainer(shard=torch.arange(64), optimizer={"lr": 0.1}, train={"local_steps": 10})
    same_batches = make_trainer(shard=torch.arange(64)).batches
    losses = []
    for images, labels in itertools.islice(same_batches, 3):
        losses.append(F.cross_entropy(trainer.model(images), labels).item())
        trainer.step()
        if len(losses) == 1:
            assert trainer.losses.take_mean(wait=True) == pytest.approx(losses[0], rel=1e-5)
    assert trainer.losses.take_mean() == pytest.approx((losses[1] + losses[2]) / 2, rel=1e-5)
    assert (trainer.samples, trainer.data_epoch) == (96, 1.5)
    assert trainer.losses.take_mean() is None


def test_evaluation_does_not_affect_training_results() -> None:
    evaluated, plain = make_trainer(), make_trainer()
    for _ in range(5):
        evaluated.step()
        plain.step()
        evaluated.evaluate()
    assert state_of(evaluated).equal(state_of(plain))
    assert evaluated.model.training


def test_evaluation_does_not_update_batch_norm_statistics() -> None:
    trainer = make_trainer(model=with_batch_norm())
    trainer.step()
    before = trainer.model_state_dict()
    trainer.evaluate()
    assert all(map(torch.equal, before.values(), trainer.model_state_dict().values()))
    assert trainer.model.training


def test_evaluation_returns_accuracy_and_mean_loss_on_test_split() -> None:
    trainer = make_trainer()
    logits = trainer.model(DIGITS.test_inputs)
    accuracy, loss, _ = trainer.evaluate()
    assert accuracy == pytest.approx((logits.argmax(1) == DIGITS.test_labels).float().mean().item())
    assert loss == pytest.approx(F.cross_entropy(logits, DIGITS.test_labels).item(), rel=1e-5)


def test_eval_samples_are_spread_over_whole_test_split() -> None:
    trainer = make_trainer(train={"eval_samples": 100})
    chosen = [index * len(DIGITS.test_labels) // 100 for index in range(100)]
    logits = trainer.model(DIGITS.test_inputs[chosen])
    assert trainer.evaluate()[1] == pytest.approx(F.cross_entropy(logits, DIGITS.test_labels[chosen]).item(), rel=1e-5)
    assert trainer.evaluate(is_final=True) == make_trainer().evaluate()
    assert make_trainer(train={"eval_samples": 10**6}).evaluate() == make_trainer().evaluate()


def test_write_state_and_read_state_round_trip() -> None:
    trainer = make_trainer(model=with_batch_norm())
    written = torch.randn(trainer.averaged.size)
    trainer.write_state(written)
    assert state_of(trainer).equal(written)
    named = trainer.model.state_dict()
    parts = trainer.averaged.describe_tensors()
    for part, piece in zip(parts, torch.split(written, [part.num_bytes // 4 for part in parts]), strict=True):
        assert named[part.name].equal(piece.view(part.shape))


def test_delta_is_added_to_every_element() -> None:
    trainer = make_trainer(model=with_batch_norm())
    before, delta = state_of(trainer), torch.rand(trainer.averaged.size)  # upwards: no variance falls below zero
    add_delta(trainer, delta)
    assert state_of(trainer).equal(before + delta)
    assert all(parameter.requires_grad for parameter in trainer.model.parameters())


def test_read_state_returns_copy_unaffected_by_training() -> None:
    trainer = make_trainer()
    before = state_of(trainer)
    copy = before.clone()
    trainer.step()
    assert before.equal(copy)
    assert not state_of(trainer).equal(copy)


def test_write_state_leaves_num_batches_tracked_unchanged() -> None:
    trainer = make_trainer(model=with_batch_norm())
    trainer.step()
    trainer.write_state(torch.zeros(trainer.averaged.size))
    assert trainer.model_state_dict()["2.num_batches_tracked"].item() == 1


def test_saved_model_loads_with_plain_torch() -> None:
    trainer = make_trainer(model=with_batch_norm())
    buffer = io.BytesIO()
    torch.save(trainer.model_state_dict(), buffer)
    trainer.step()
    buffer.seek(0)
    fresh = with_batch_norm()
    fresh.load_state_dict(torch.load(buffer, weights_only=True))
    assert fresh.state_dict()["2.num_batches_tracked"].item() == 0
    assert not next(fresh.parameters()).equal(next(trainer.model.parameters()))


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.filterwarnings("ignore:Synchronization debug mode is a prototype")
def test_local_step_never_synchronizes_with_gpu() -> None:
    augmented = parse({"data": {"augment": "standard"}, "train": {"precision": "bf16"}, "model": {"name": "resnet20"}})
    model = models.build(augmented.model, in_shape=(3, 32, 32), num_classes=10, seed=0)
    cuda = torch.device("cuda")
    for trainer in (
        make_trainer(device=cuda),
        Trainer(augmented, model=model, dataset=in_colour(), shard=torch.arange(100), device=cuda),
    ):
        trainer.step()
        torch.cuda.set_sync_debug_mode("error")
        try:
            for _ in range(100):
                trainer.step()
        finally:
            torch.cuda.set_sync_debug_mode("default")
        assert math.isfinite(trainer.losses.take_mean(wait=True))


def in_colour(num_train: int = 120, num_test: int = 40) -> data.Dataset:
    """Images in uint8 whose brightness tells their class."""
    generator = torch.Generator().manual_seed(0)

    def split(number: int) -> tuple[Tensor, Tensor]:
        labels = torch.arange(number) % 10
        noise = torch.randint(0, 20, (number, 3, 32, 32), generator=generator)
        return (noise + 20 * labels.view(-1, 1, 1, 1)).to(torch.uint8), labels

    (train_inputs, train_labels), (test_inputs, test_labels) = split(num_train), split(num_test)
    return data.Dataset(
        train_inputs=train_inputs,
        train_labels=train_labels,
        test_inputs=test_inputs,
        test_labels=test_labels,
        num_classes=10,
        scale=data.Scale(mean=(0.4, 0.4, 0.4), std=(0.25, 0.25, 0.25)),
    )


def test_uint8_inputs_are_normalized_for_training_and_evaluation() -> None:
    dataset = in_colour()
    config = parse(
        {"data": {"augment": "standard", "cutout": 4}, "train": {"local_steps": 60}, "optimizer": {"lr": 0.1}}
    )
    torch.manual_seed(0)
    model = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 64), nn.ReLU(), nn.Linear(64, 10))
    trainer = Trainer(config, model=model, dataset=dataset, shard=torch.arange(100), device=CPU)
    seen: list[Tensor] = []
    trainer.model.register_forward_hook(lambda module, inputs, output: seen.append(inputs[0]))
    before = trainer.evaluate()[1]
    for _ in range(60):
        trainer.step()
    assert trainer.evaluate()[1] < 0.8 * before
    assert all(images.dtype == torch.float32 and images.abs().max() < 3 for images in seen)
    assert seen[0].mean().abs() < 0.2


@pytest.mark.parametrize(("optimizer", "average_momentum"), [("SGD", False), ("SGD", True), ("AdamW", False)])
def test_trainer_resumed_from_snapshot_matches_uninterrupted_run_bitwise(
    optimizer: str, average_momentum: bool
) -> None:
    sections: dict[str, Any] = {
        "optimizer": {"name": optimizer, "lr": 0.01},
        "gossip": {"average_momentum": average_momentum},
        "data": {"batch_size": 64, "augment": "standard"},
        "train": {"local_steps": 50},
    }
    shard = EVERYTHING[:200]  # so that there are several passes over it
    first = make_trainer(shard=shard, model=with_batch_norm(), **sections)
    for _ in range(11):
        first.step()
    snapshot = snapshot_of(first)

    second = make_trainer(shard=shard, model=with_batch_norm(), **sections)
    continue_from(second, snapshot)
    assert second.samples == first.samples
    for _ in range(9):
        first.step()
        second.step()
    for mine, theirs in zip(second.model.state_dict().values(), first.model.state_dict().values(), strict=True):
        assert torch.equal(mine, theirs)
    flats = [torch.empty(first.averaged.size) for _ in range(2)]
    for trainer, flat in zip((first, second), flats, strict=True):
        trainer.read_state(flat)
    assert torch.equal(*flats)


def test_loading_snapshot_keeps_local_hyperparameters() -> None:
    first = make_trainer(optimizer={"lr": 0.1, "momentum": 0.0, "schedule": "linear"}, train={"local_steps": 20})
    for _ in range(5):
        first.step()
    second = make_trainer(optimizer={"lr": 0.02, "schedule": "linear"}, train={"local_steps": 20})
    continue_from(second, snapshot_of(first))
    assert second.lr == 0.02
    second.step()
    assert second.optimizer.param_groups[0]["momentum"] == 0.9


@pytest.mark.thorough
def test_bf16_training_keeps_float32_parameters_and_matches_fp32_loss() -> None:
    trainer, exact = make_trainer(train={"precision": "bf16"}), make_trainer()
    types: list[torch.dtype] = []
    trainer.model.register_forward_hook(lambda module, inputs, output: types.append(output.dtype))
    for _ in range(30):
        trainer.step()
        exact.step()
    assert set(types) == {torch.bfloat16}
    assert all(tensor.dtype == torch.float32 for tensor in trainer.model.parameters())
    assert trainer.losses.take_mean(wait=True) == pytest.approx(exact.losses.take_mean(wait=True), rel=0.05)
    assert trainer.evaluate()[0] == pytest.approx(exact.evaluate()[0], abs=0.1)


@pytest.mark.thorough
def test_compiled_model_trains_identically_to_eager_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager"))  # the others need a C++ compiler
    compiled, plain = make_trainer(train={"compile": True}), make_trainer()
    for _ in range(3):
        compiled.step()
        plain.step()
    assert state_of(compiled).equal(state_of(plain))
    assert compiled.evaluate() == plain.evaluate()
    assert compiled.model_state_dict().keys() == plain.model_state_dict().keys()


def test_flat_state_order_is_independent_of_channels_last_format() -> None:
    plain, last = make_trainer(), make_trainer()
    last.model.to(memory_format=torch.channels_last)
    written = torch.randn(plain.averaged.size)
    for trainer in (plain, last):
        trainer.write_state(written)
        add_delta(trainer, torch.ones_like(written))
    assert not last.model[2].weight.is_contiguous()  # type: ignore[index]
    assert state_of(last).equal(state_of(plain))
    assert all(map(torch.equal, last.model.parameters(), plain.model.parameters()))


def test_channels_last_is_used_only_for_builtin_models_on_gpu() -> None:
    """They may flatten by `view`."""
    cuda = torch.device("cuda")
    assert choose_memory_format(parse({}), DIGITS, cuda) == torch.channels_last
    assert choose_memory_format(parse({}), DIGITS, CPU) == torch.contiguous_format
    assert choose_memory_format(parse({"model": {"factory": "a:b"}}), DIGITS, cuda) == torch.contiguous_format


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_custom_model_using_view_trains_on_gpu() -> None:
    class ByView(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body, self.head = nn.Conv2d(1, 4, 3), nn.Linear(4 * 36, 10)

        def forward(self, images: Tensor) -> Tensor:
            logits: Tensor = self.head(self.body(images).view(len(images), -1))
            return logits

    config = parse({"model": {"factory": "mine:ByView"}})
    trainer = Trainer(config, model=ByView(), dataset=DIGITS, shard=EVERYTHING, device=torch.device("cuda"))
    trainer.step()
    assert math.isfinite(trainer.evaluate().loss)


def test_model_state_includes_non_tensor_extra_state() -> None:
    class Counting(nn.Linear):
        def get_extra_state(self) -> dict[str, int]:
            return {"seen": 3}

        def set_extra_state(self, state: dict[str, int]) -> None:
            assert state == {"seen": 3}

    trainer = make_trainer(model=nn.Sequential(nn.Flatten(), Counting(64, 10)))
    buffer = io.BytesIO()
    torch.save(trainer.model_state_dict(), buffer)
    trainer.model.load_state_dict(torch.load(io.BytesIO(buffer.getvalue()), weights_only=True))


def test_returning_to_earlier_shard_does_not_repeat_its_first_batch() -> None:
    trainer = make_trainer()
    seen = [next(trainer.batches)[0] for _ in range(3)]
    trainer.set_shard(EVERYTHING[::2])
    trainer.step()
    trainer.set_shard(EVERYTHING)
    assert not torch.equal(next(trainer.batches)[0], seen[0])


def test_evaluation_never_uses_batch_of_one_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of which BatchNorm has no variance: 1,000 samples are 37 pieces of 27, and one more."""
    monkeypatch.setattr(evaluation, "_BATCH_ELEMENTS", 64 * 27)
    trainer = make_trainer(model=with_batch_norm(), train={"recalibrate_samples": 1000})
    assert trainer.finalize_batch_norm() != "none"
    for batch_size in range(3, 40):
        monkeypatch.setattr(evaluation, "_BATCH_ELEMENTS", 64 * batch_size)
        split = evaluation.Evaluator(
            parse({}), DIGITS, None, device=CPU, layout=torch.contiguous_format, notifier=Notifier()
        )
        for number in range(2, 100):
            sizes = [len(piece) for piece, _ in split.batches("train", EVERYTHING[:number])]
            assert (sum(sizes), min(sizes) >= 2, max(sizes) <= batch_size) == (number, True, True)


def test_write_state_discards_accumulated_training_loss() -> None:
    trainer = make_trainer()
    state = torch.empty(trainer.averaged.size)
    trainer.read_state(state)
    trainer.write_state(torch.full_like(state, torch.nan))
    trainer.step()
    trainer.write_state(state)
    assert trainer.losses.take_mean() is None
    trainer.optimizer.state.clear()
    trainer.step()
    assert math.isfinite(trainer.losses.take_mean(wait=True))


def test_training_does_not_depend_on_default_device() -> None:
    def trained() -> Tensor:
        config = parse({"data": {"augment": "standard"}, "train": {"eval_samples": 50}})
        shard = data.deal(DIGITS.train_labels, 2, seed=0)[0]
        trainer = Trainer(config, model=build_model(config), dataset=DIGITS, shard=shard, device=CPU)
        trainer.step()
        trainer.evaluate()
        state = torch.empty(trainer.averaged.size, device=CPU)
        trainer.read_state(state)
        return state

    expected = trained()
    torch.set_default_device("meta")  # as "cuda" for who has one
    try:
        assert trained().equal(expected)
    finally:
        torch.set_default_device(None)


def test_schedule_free_mean_weights_are_used_for_evaluation_averaging_and_saving() -> None:
    def made() -> Trainer:
        return make_trainer(optimizer={"factory": "tests.unit.trainers:ScheduleFree", "schedule": "constant"})

    trainer, steps = made(), []
    for _ in range(5):
        trainer.step()
        steps.append(torch.cat([state["z"].flatten() for state in trainer.optimizer.state.values()]))
    mean = torch.stack(steps).mean(0)
    torch.testing.assert_close(state_of(trainer), mean)
    saved = trainer.model_state_dict()
    torch.testing.assert_close(torch.cat([each.flatten() for each in saved.values()]), mean)
    model = build_model(parse({}))
    model.load_state_dict(saved)
    expected = F.cross_entropy(model(DIGITS.test_inputs), DIGITS.test_labels).item()
    assert trainer.evaluate().loss == pytest.approx(expected, rel=1e-4)

    delta = torch.randn(len(mean), generator=torch.Generator().manual_seed(0))
    add_delta(trainer, delta)
    torch.testing.assert_close(state_of(trainer), mean + delta)

    resumed = made()
    continue_from(resumed, snapshot_of(trainer))
    for each in (trainer, resumed):
        each.step()
    assert state_of(resumed).equal(state_of(trainer))
