"""Augmentation and mixing, against torchvision's classes."""

import random
from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image
from scipy.stats import ks_2samp
from torchvision import transforms
from torchvision.transforms import v2

from ray_gossip import data
from ray_gossip.config.data import DataConfig
from ray_gossip.data.mixup import mix_batch
from ray_gossip.data.resized_crops import ResizedCropper, draw_crops
from ray_gossip.errors import ConfigError
from ray_gossip.images.transforms import OPERATIONS, apply_operation, auto_augment, draw_crop
from tests.unit.builtin.test_trainer import in_colour

CPU = torch.device("cpu")
IMAGE = Image.fromarray(np.random.default_rng(0).integers(40, 200, (24, 32, 3), np.uint8))


def assert_same_distribution(own, original):
    assert ks_2samp(own, original, method="asymp").pvalue.min() > 0.001


@pytest.fixture
def generator():
    torch.manual_seed(0)
    return random.Random(0)


def test_crops_are_those_of_random_resized_crop(generator):
    boxes = [draw_crop(IMAGE.size, 0.08, generator) for _ in range(1000)]
    original = [transforms.RandomResizedCrop.get_params(IMAGE, (0.08, 1), (3 / 4, 4 / 3)) for _ in boxes]
    assert_same_distribution([(top, left, bottom - top, right - left) for left, top, right, bottom in boxes], original)


@pytest.mark.parametrize("size", [(400, 30), (30, 400)])
def test_image_that_no_attempt_fits_gets_the_size_of_random_resized_crop(generator, size):
    left, top, right, bottom = draw_crop(size, 0.5, generator)
    original = transforms.RandomResizedCrop.get_params(IMAGE.resize(size), (0.5, 1), (3 / 4, 4 / 3))
    assert (bottom - top, right - left) == original[2:]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("policy", "original"), [("trivial", transforms.TrivialAugmentWide()), ("rand", transforms.RandAugment())]
)
def test_auto_augment_changes_images_as_torchvision_does(generator, policy, original):
    def describe(image):
        change = np.asarray(image, int) - np.asarray(IMAGE)
        return change.mean(), change.std()

    own = [describe(auto_augment(IMAGE, policy, generator)) for _ in range(1000)]
    assert_same_distribution(own, [describe(original(IMAGE)) for _ in own])


@pytest.mark.parametrize("is_wide", [True, False])
def test_each_operation_gives_the_pixels_of_torchvision(is_wide):
    wide, rand = transforms.TrivialAugmentWide(), transforms.RandAugment()
    space = wide._augmentation_space(31) if is_wide else rand._augmentation_space(31, IMAGE.size[::-1])
    assert tuple(space) == OPERATIONS
    for name, (magnitudes, is_signed) in space.items():
        for step in range(-29 if is_signed else 1, 31, 2) if is_wide else [9]:
            magnitude = float(np.sign(step) * round(magnitudes.expand(31)[abs(step)].item(), 5))
            original = transforms.autoaugment._apply_op(IMAGE, name, magnitude, v2.InterpolationMode.NEAREST, None)
            own = apply_operation(IMAGE, name, step / 30, is_wide=is_wide)
            assert (np.abs(np.asarray(own, int) - np.asarray(original)) > 1).mean() < 0.01, (name, step)


@pytest.mark.thorough
@pytest.mark.parametrize(("size", "min_area"), [((64, 64), 0.08), ((24, 32), 0.5)])
def test_crops_of_whole_batches_have_the_boxes_and_pixels_of_random_resized_crop(generator, size, min_area):
    images = torch.randint(256, (50, 3, *size), dtype=torch.uint8)
    settings = data.Augmentation(min_crop_area=min_area, flip=True)
    cropper = ResizedCropper(images, settings, data.Normaliser(None, device=CPU), device=CPU)
    draws = torch.stack(cropper.draw_random_parameters(3000, torch.Generator().manual_seed(1)))
    crops = draw_crops(*size, settings)[:, draws[0]]
    boxes, flips = crops[[2, 3, 0, 1]].T.tolist(), crops[4]
    original = [transforms.RandomResizedCrop.get_params(images, (min_area, 1), (3 / 4, 4 / 3)) for _ in boxes]
    assert_same_distribution(
        *([(*box, box[2] * box[3], box[2] / box[3]) for box in each] for each in (boxes, original))
    )
    assert flips.float().mean() == pytest.approx(0.5, abs=0.03)

    for index, crop in enumerate(cropper(torch.arange(50), draws[:, :50])):
        expected = v2.functional.resized_crop(images[index].float(), *boxes[index], size)
        torch.testing.assert_close(crop, expected.flip(2) if flips[index] else expected, atol=0.01, rtol=0)


@pytest.mark.parametrize("fits_device", [True, False])
def test_resized_crops_resume_exactly(monkeypatch, fits_device):
    if not fits_device:
        monkeypatch.setattr(data, "_MAX_DEVICE_BYTES", 100)
    config = DataConfig(factory="a:b", batch_size=50, augment="resized_crop", cutout=4)
    dataset = data.load(config, factory=in_colour)
    assert (dataset.images is None) == fits_device
    first, resumed = (data.batches_of(dataset, torch.arange(120), config, seed=0, device=CPU) for _ in range(2))
    expected = [next(first)[0] for _ in range(6)]
    resumed.skip(150)
    assert all(next(resumed)[0].equal(each) for each in expected[3:])


@pytest.mark.parametrize(("key", "original"), [("mixup", v2.MixUp), ("cutmix", v2.CutMix)])
def test_mixing_has_the_weights_of_torchvision_and_they_match_the_pixels(generator, key, original):
    labels, config, weights = torch.arange(3), DataConfig(**{key: 0.5}), []
    inputs = labels.float().view(3, 1, 1, 1).repeat(1, 1, 16, 16)
    for seed in range(500):
        mixed, weight = mix_batch(inputs.clone(), config, (seed,))
        torch.testing.assert_close(mixed.mean((1, 2, 3)), weight * labels + (1 - weight) * labels.roll(1, 0))
        weights.append(weight)
    transform = original(alpha=0.5, num_classes=3)
    assert_same_distribution(weights, [transform(inputs, labels)[1][0, 0].item() for _ in weights])


def test_reading_ahead_changes_no_batch_and_reads_each_image_once():
    config = DataConfig(factory="a:b", batch_size=4, augment="resized_crop", image_size=24, cutout=4)
    steps, found = torch.arange(40).view(5, 8).tolist(), []
    for depth in (1, 3):
        dataset = data.load(config, factory=in_colour)
        dataset.images.submit = submit = Mock(wraps=dataset.images.submit)
        batches = data.batches_of(dataset, torch.arange(120), config, seed=0, device=torch.device("cpu"))
        for index in range(5):
            batches.set_next_samples(*steps[index : index + depth])
            found += [next(batches)[0], next(batches)[0]]
        assert Counter(number for call in submit.call_args_list for number in call.args[0]) == Counter(range(40))
    assert found[0].shape == (4, 3, 24, 24)
    assert all(map(torch.equal, found[:10], found[10:]))


def test_images_in_floats_are_refused():
    with pytest.raises(ConfigError, match=r"data\.auto_augment=rand is for .* uint8"):
        data.load(DataConfig(auto_augment="rand"))


def test_factory_in_place_of_cifar10_says_what_it_does_not_use(tmp_path):
    root, augment = data.load(DataConfig(factory="a:b", root=tmp_path), factory=in_colour).notices
    assert "has no parameter root" in root
    assert "set data.augment" in augment
