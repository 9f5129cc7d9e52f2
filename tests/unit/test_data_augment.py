"""Crop, flip, cutout and normalisation of whole batches, against plain loops over images."""

import itertools

import pytest
import torch

from ray_gossip import data
from ray_gossip.config import DataConfig, parse
from ray_gossip.data.augment import Augmenter, Normaliser
from ray_gossip.errors import ConfigError
from tests.unit.test_data import CPU, drawn

SCALE = data.Scale(mean=(0.5, 0.4, 0.3), std=(0.2, 0.3, 0.25))
EVERYTHING = data.Augmentation(padding=4, flip=True, cutout=8)


def pictures(num_images, *, channels=3, height=32, width=32):
    generator = torch.Generator().manual_seed(0)
    return torch.randint(1, 256, (num_images, channels, height, width), dtype=torch.uint8, generator=generator)


def image_batches(num_images=100, *, seed=0, device=CPU, augmentation=EVERYTHING, **options):
    """Returns batches of images that are labelled with their index."""
    images, labels = pictures(num_images), torch.arange(num_images)
    return data.Batches(
        images, labels, batch_size=32, seed=seed, device=device, augmentation=augmentation, scale=SCALE, **options
    )


def one_by_one(images, draws, settings, scale):
    """A reference implementation of Augmenter that loops over the images."""
    results = []
    _, height, width = images.shape[1:]
    for image, (y, x, flipped, cut_y, cut_x) in zip(images, draws.T.tolist(), strict=True):
        padded = torch.zeros(len(image), height + 2 * settings.padding, width + 2 * settings.padding, dtype=image.dtype)
        padded[:, settings.padding : settings.padding + height, settings.padding : settings.padding + width] = image
        result = padded[:, y : y + height, x : x + width]
        if settings.flip and flipped:
            result = result.flip(2)
        if scale is not None:
            mean, std = (torch.tensor(values).view(-1, 1, 1) for values in (scale.mean, scale.std))
            result = (result / 255 - mean) / std
        result = result.clone()
        result[:, cut_y : cut_y + settings.cutout, cut_x : cut_x + settings.cutout] = 0
        results.append(result)
    return torch.stack(results)


@pytest.mark.parametrize(
    "asked",
    [
        EVERYTHING,
        data.Augmentation(padding=2),
        data.Augmentation(flip=True),
        data.Augmentation(cutout=5),
        data.Augmentation(),
        data.Augmentation(padding=1, flip=True),
    ],
)
@pytest.mark.parametrize("scale", [SCALE, None])
def test_batch_augmentation_equals_a_loop_over_images(settings, scale):
    images = pictures(50, height=20, width=24)
    if scale is None:
        images = images.float()
    augmenter = Augmenter(images, settings, Normaliser(scale, device=CPU), device=CPU)
    chosen = torch.tensor([49, 0, 7, 7, 3])
    draws = torch.stack(augmenter.draw(5, torch.Generator().manual_seed(1)))
    torch.testing.assert_close(augmenter(chosen, draws), one_by_one(images[chosen], draws, settings, scale))


def test_random_offsets_cover_exactly_the_valid_range():
    augmenter = Augmenter(pictures(2), EVERYTHING, Normaliser(SCALE, device=CPU), device=CPU)
    draws = augmenter.draw(5000, torch.Generator().manual_seed(0))
    assert [(int(column.min()), int(column.max())) for column in draws] == [(0, 8), (0, 8), (0, 1), (0, 24), (0, 24)]
    extreme = torch.tensor([[0, 8], [0, 8], [0, 1], [0, 24], [0, 24]])
    both = torch.arange(2)
    torch.testing.assert_close(augmenter(both, extreme), one_by_one(pictures(2), extreme, EVERYTHING, SCALE))


def test_augmentation_depends_on_epoch_and_seed_but_does_not_change_the_order():
    first, second = itertools.islice(image_batches(32), 2)
    same = (first[0][first[1].argsort()] == second[0][second[1].argsort()]).flatten(1).all(1)
    assert same.sum() < 4
    assert first[0].equal(next(image_batches(32))[0])
    assert not first[0].equal(next(image_batches(32, seed=2))[0])
    assert next(image_batches(32, augmentation=data.Augmentation()))[1].equal(first[1])


def test_normalising_leaves_the_shard_unchanged():
    images = pictures(40)
    drawn(data.Batches(images, torch.arange(40), batch_size=8, seed=0, device=CPU, scale=SCALE), 10)
    assert images.equal(pictures(40))


@pytest.mark.parametrize(
    ("config", "in_shape", "expected"),
    [
        (DataConfig(), (1, 8, 8), data.Augmentation()),
        (DataConfig(augment="standard", cutout=0), (1, 8, 8), data.Augmentation(padding=4, flip=True)),
        (DataConfig(name="cifar10", root="/"), (3, 32, 32), EVERYTHING),
        (DataConfig(name="cifar10", root="/", augment="none"), (3, 32, 32), data.Augmentation()),
        (DataConfig(name="tiny_imagenet", root="/"), (3, 64, 64), data.Augmentation(padding=4, flip=True, cutout=16)),
    ],
)
def test_default_augmentation_of_each_data_set(config, in_shape, expected):
    assert data.augmentation(config, in_shape=in_shape) == expected


@pytest.mark.parametrize("key", ["cutout", "crop_padding"])
def test_augmentation_that_covers_a_whole_image_is_refused(key):
    own = {"factory": "my:images", "augment": "standard", key: 32}
    with pytest.raises(ConfigError, match=f"{key}=32"):
        data.augmentation(parse({"data": own}).data, in_shape=(3, 32, 32))
    with pytest.raises(ConfigError, match=f"{key}=32"):
        parse({"data": {"name": "cifar10", "root": "/", key: 32}})


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.parametrize("augmentation", [EVERYTHING, None])
def test_cpu_and_cuda_give_the_same_batches(augmentation):
    on_cpu = image_batches(augmentation=augmentation)
    on_cuda = image_batches(augmentation=augmentation, device=torch.device("cuda"), layout=torch.channels_last)
    for (here, labels), (there, same_labels) in itertools.islice(zip(on_cpu, on_cuda, strict=True), 10):
        assert there.is_contiguous(memory_format=torch.channels_last)
        assert there.cpu().equal(here)
        assert same_labels.cpu().equal(labels)
