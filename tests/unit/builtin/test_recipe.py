"""The keys of a usual recipe for images, against torch's own classes."""

import copy
from dataclasses import replace

import pytest
import torch
from sklearn.metrics import top_k_accuracy_score
from torch import nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import MultiStepLR
from torch.optim.swa_utils import AveragedModel

from ray_gossip import data, models
from ray_gossip.builtin.optimizer import lr_schedule
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.data import DataConfig
from ray_gossip.config.loading import load
from ray_gossip.config.optimizer import OptimizerConfig
from ray_gossip.data.mixup import mix_batch
from ray_gossip.errors import ConfigError
from tests.unit.builtin.test_trainer import in_colour
from tests.unit.trainers import CPU, DIGITS, continue_from, make_trainer, snapshot_of, with_batch_norm

RECIPE = [
    *("data.mixup=0.2", "data.cutmix=1", "data.auto_augment=trivial", "data.cutout=4", "train.label_smoothing=0.1"),
    *("train.ema_decay=0.9", "train.top_k=2", "optimizer.decay_norms_and_biases=false", "optimizer.schedule=step"),
]


def image_trainer(*overrides, images=in_colour, model=None, device=CPU):
    settings = load(overrides=["data.factory=a:b", "data.augment=standard", *overrides])
    dataset = data.load(settings.data, factory=images)
    model = model or models.build(settings.model, **dataset.shapes, seed=0)
    return Trainer(settings, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=device)


def train(trainer, num_steps):
    for _ in range(num_steps):
        trainer.step()
        trainer.update_ema()


def test_mixed_and_smoothed_loss_is_that_of_soft_labels():
    trainer, batches = make_trainer(data={"mixup": 5}, train={"label_smoothing": 0.2}), make_trainer().batches
    for _ in range(20):
        inputs, labels = next(batches)
        inputs, weight = mix_batch(inputs, DataConfig(mixup=5), batches.batch_seed)
        soft = weight * F.one_hot(labels, 10) + (1 - weight) * F.one_hot(labels.roll(1), 10)
        expected = F.cross_entropy(trainer.model(inputs), soft, label_smoothing=0.2).item()
        trainer.step()
        assert trainer.losses.take_mean() == pytest.approx(expected, rel=1e-5)


def test_ema_is_evaluated_and_goes_into_the_final_average():
    trainer = make_trainer(model=with_batch_norm(), train={"ema_decay": 0.6, "top_k": 3})

    def average(old, new, count):
        return old + (new - old) * (1 - min(0.6, (1 + count) / (10 + count)))

    original = AveragedModel(trainer.model, avg_fn=average, use_buffers=True).eval()
    for _ in range(20):
        original.update_parameters(trainer.model)
        train(trainer, 1)
    original.update_parameters(trainer.model)
    logits, result = original(DIGITS.test_inputs).detach(), trainer.evaluate()
    assert result.loss == pytest.approx(F.cross_entropy(logits, DIGITS.test_labels).item(), rel=1e-5)
    assert result.metrics == {"top3_accuracy": pytest.approx(top_k_accuracy_score(DIGITS.test_labels, logits, k=3))}
    trainer.prepare_final_average()
    torch.testing.assert_close(trainer.model.eval()(DIGITS.test_inputs), logits)


def test_ema_forgets_a_model_that_has_diverged():
    trainer = make_trainer(train={"ema_decay": 0.9})
    trainer.write_state(torch.full((trainer.averaged.size,), torch.nan))
    trainer.update_ema()
    trainer.write_state(torch.zeros(trainer.averaged.size))
    assert trainer.evaluate().loss == pytest.approx(2.3026, abs=1e-4)


def test_step_schedule_is_that_of_multi_step_lr():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1)
    original = MultiStepLR(optimizer, [60, 120, 160], gamma=0.2)
    factor = lr_schedule(OptimizerConfig(schedule="step", milestones=(0.3, 0.6, 0.8), gamma=0.2), 200)
    for step in range(200):
        assert [factor(step)] == pytest.approx(original.get_last_lr())
        optimizer.step()
        original.step()


def test_norms_and_biases_do_not_decay():
    trainer = make_trainer(model=with_batch_norm(), optimizer={"decay_norms_and_biases": False, "weight_decay": 1})
    before = copy.deepcopy(trainer.model.state_dict())
    for each in trainer.model.parameters():
        each.register_hook(torch.zeros_like)
    trainer.step()
    changed = [name for name, each in trainer.model.named_parameters() if not each.equal(before[name])]
    assert changed == ["1.weight", "4.weight"]


@pytest.mark.thorough
@pytest.mark.parametrize("more", ["data.auto_augment=none", "data.augment=resized_crop"])
def test_whole_recipe_resumes_bit_for_bit(more):
    first, second = (image_trainer(*RECIPE, more, "model.name=resnet7", "data.batch_size=25") for _ in range(2))
    train(first, 3)
    continue_from(second, snapshot_of(first))
    for each in (first, second):
        train(each, 4)
    torch.testing.assert_close(first.model_state_dict(), second.model_state_dict(), rtol=0, atol=0)


def tinted():
    """Bright images, whose mean the black border of a crop changes more than their class does."""
    generator, labels = torch.Generator().manual_seed(0), torch.arange(900) % 3
    images = (
        torch.randint(140, 200, (900, 3, 12, 12), generator=generator) + 20 * torch.eye(3)[labels, :, None, None]
    ).byte()
    splits = {"train_inputs": images[:600], "train_labels": labels[:600], "test_inputs": images[600:]}
    return replace(in_colour(), **splits, test_labels=labels[600:], num_classes=3)


@pytest.mark.thorough
@pytest.mark.parametrize(("num_samples", "is_spoilt"), [(1000, False), (3, False), (1000, True)])
def test_final_statistics_are_no_worse_than_those_of_training(num_samples, is_spoilt):
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 3)
    )
    trainer = image_trainer(f"train.recalibrate_samples={num_samples}", images=tinted, model=model)
    train(trainer, 200)
    trained = trainer.evaluate().loss
    model[1].running_mean.add_(5 * is_spoilt)
    assert trainer.finalize_batch_norm() == "recalibrated" or not is_spoilt
    assert trainer.evaluate().loss <= 1.1 * trained + 0.005


def test_uint8_images_without_scale_name_the_fix():
    with pytest.raises(ConfigError, match=r"scale=ray_gossip\.data\.Scale"):
        image_trainer(images=lambda: replace(in_colour(), scale=None))


def test_own_loss_on_too_many_outputs_gets_a_notice():
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 1000))
    (notice,) = (
        each.text
        for each in make_trainer(model=model, train={"loss": "torch.nn.functional:cross_entropy"}).take_notices()
    )
    assert "gives [2, 1000], not logits [2, 10]" in notice
