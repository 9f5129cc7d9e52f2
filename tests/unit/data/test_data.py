"""Data sets, batches, augmentation and shards."""

import dataclasses
import itertools

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip import data
from ray_gossip.config.data import DataConfig
from ray_gossip.config.schema import parse
from ray_gossip.data.augment import Augmenter, Normaliser
from ray_gossip.errors import ConfigError, DataError

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def digits():
    return data.load(DataConfig(name="digits"))


def numbered_batches(num_samples, *, batch_size, seed=0, device=CPU):
    """Returns batches in which each input and label is the sample's index."""
    numbers = torch.arange(num_samples)
    return data.Batches(numbers.float(), numbers, batch_size=batch_size, seed=seed, device=device)


def draw_labels(batches, num_batches):
    return torch.cat([labels for _, labels in itertools.islice(batches, num_batches)])


def test_digits_match_scikit_learn_and_are_normalized_and_stratified(digits):
    images = torch.cat((digits.train_inputs, digits.test_inputs))
    train, test = digits.train_labels.bincount(), digits.test_labels.bincount()
    pixels = (images - images.min()) / (images.max() - images.min()) * 16
    # From sklearn.datasets.load_digits, whose import takes longer than all tests of this file.
    assert (train + test).tolist() == [178, 182, 177, 183, 181, 182, 181, 179, 174, 180]
    assert pixels.sum().item() == pytest.approx(561_718, abs=1)
    assert ((test / (train + test) - 0.2).abs() < 0.01).all()
    assert digits.train_inputs.mean().item() == pytest.approx(0, abs=1e-5)
    assert digits.train_inputs.var().item() == pytest.approx(1, abs=1e-5)


def test_dataset_digest_depends_on_values_and_order(digits):
    digest, order = digits.digest(), torch.arange(digits.num_train).roll(1)
    assert dataclasses.replace(digits, train_inputs=digits.train_inputs.clone()).digest() == digest
    labels = digits.test_labels.clone()
    labels[100] = (labels[100] + 1) % 10
    others = [
        dataclasses.replace(digits, train_inputs=digits.train_inputs[order], train_labels=digits.train_labels[order]),
        dataclasses.replace(digits, train_inputs=digits.train_inputs + 1e-3, test_inputs=digits.test_inputs),
        dataclasses.replace(digits, test_labels=labels),
        dataclasses.replace(digits, train_inputs=digits.train_inputs[:-1], train_labels=digits.train_labels[:-1]),
    ]
    assert len({digest, *(other.digest() for other in others)}) == 5


@pytest.mark.parametrize(("num_samples", "batch_size"), [(12, 4), (10, 4), (3, 8), (1, 5), (50, 20)])
def test_each_epoch_yields_every_sample_once_in_new_order(num_samples, batch_size):
    batches = numbered_batches(num_samples, batch_size=batch_size)
    epochs = draw_labels(batches, 3 * num_samples).split(num_samples)
    assert batches.data_epoch == len(epochs) == 3 * batch_size
    assert all(epoch.sort().values.equal(torch.arange(num_samples)) for epoch in epochs)
    assert num_samples < 10 or not epochs[0].equal(epochs[1])


def test_batch_order_depends_only_on_seed():
    first = draw_labels(numbered_batches(50, batch_size=8, seed=1), 20)
    torch.rand(3)
    assert first.equal(draw_labels(numbered_batches(50, batch_size=8, seed=1), 20))
    assert not first.equal(draw_labels(numbered_batches(50, batch_size=8, seed=2), 20))


@pytest.mark.parametrize("batch_size", [4, 10, 13, 30])
def test_batch_skipping_takes_constant_time_and_matches_iteration(batch_size):
    all_of_them, skipped = (numbered_batches(10, batch_size=batch_size) for _ in range(2))
    for _ in range(20):
        next(all_of_them)
    skipped.skip(5 * batch_size)
    skipped.skip(15 * batch_size)
    for _ in range(20):
        assert torch.equal(next(all_of_them)[1], next(skipped)[1])
    skipped.skip(10**15)  # would never end if it iterated
    assert len(next(skipped)[1]) == batch_size


IID = DataConfig()
DIRICHLET = DataConfig(shards="dirichlet", dirichlet_alpha=0.1)
SORTED = DataConfig(shards="label_sorted")
BY_SIZE = DataConfig(shards="by_size", shard_sizes=(1, 4))
EXTREME = [DataConfig(shards="dirichlet", dirichlet_alpha=alpha) for alpha in (1e-9, 1e9)]
ALL = [IID, DIRICHLET, SORTED, BY_SIZE]


def balanced_labels(num_classes, each):
    """Returns shuffled labels with `each` samples per class."""
    labels = torch.arange(num_classes).repeat(each)
    return labels[torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))]


def counts(labels, shards):
    return [data.class_counts(labels[shard], num_classes=int(labels.max()) + 1) for shard in shards]


@pytest.mark.thorough
@pytest.mark.parametrize("config", [*ALL, *EXTREME], ids=lambda config: config.shards)
@given(
    labels=st.lists(st.integers(0, 5), min_size=12, max_size=80),
    num_shards=st.integers(1, 12),
    seed=st.integers(0, 2**31),
)
@settings(max_examples=40, deadline=None)
def test_shards_are_disjoint_non_empty_and_cover_dataset(config, labels, num_shards, seed):
    shards = data.deal(torch.tensor(labels), num_shards, config=config, seed=seed)
    assert len(shards) == num_shards
    assert all(len(shard) > 0 for shard in shards)
    assert torch.cat(shards).sort().values.equal(torch.arange(len(labels)))


@pytest.mark.parametrize("config", ALL, ids=lambda config: config.shards)
def test_shard_assignment_is_determined_by_seed(config):
    labels = balanced_labels(10, 100)
    first, again, other = (torch.cat(data.deal(labels, 4, config=config, seed=seed)) for seed in (7, 7, 8))
    assert first.equal(again)
    assert not first.equal(other)


def test_iid_shards_are_balanced_and_contain_all_classes():
    labels = balanced_labels(10, 101)
    shards = data.deal(labels, 4, seed=0)
    assert sorted(len(shard) for shard in shards) == [252, 252, 253, 253]
    assert all(min(each) > 10 for each in counts(labels, shards))


def test_label_sorted_shards_have_equal_size_and_few_classes():
    labels = balanced_labels(10, 100)
    shards = data.deal(labels, 4, config=SORTED, seed=0)
    assert [len(shard) for shard in shards] == [250] * 4
    assert [sum(count > 0 for count in each) for each in counts(labels, shards)] == [3, 3, 3, 3]
    found = counts(labels, shards)
    assert (100, 100, 50, 0, 0, 0, 0, 0, 0, 0) in found
    others = [counts(labels, data.deal(labels, 4, config=SORTED, seed=seed)) for seed in range(1, 6)]
    assert all(sorted(each) == sorted(found) for each in others)
    assert any(each != found for each in others), "the order of the shards must depend on the seed"


def test_shards_by_size_have_requested_proportions():
    labels = balanced_labels(10, 100)
    assert [len(shard) for shard in data.deal(labels, 4, config=BY_SIZE, seed=0)] == [100, 400, 100, 400]
    assert [len(shard) for shard in data.deal(labels, 3, config=BY_SIZE, seed=0)] == [167, 666, 167]


@pytest.mark.thorough
@pytest.mark.parametrize("alpha", [1e-9, 0.1, 1])
@pytest.mark.parametrize(("num_classes", "num_shards"), [(10, 8), (2, 11), (10, 32)])
def test_dirichlet_shards_have_at_least_half_the_mean_size(num_classes, num_shards, alpha):
    labels = balanced_labels(num_classes, 503)
    shards = data.deal(labels, num_shards, config=DataConfig(shards="dirichlet", dirichlet_alpha=alpha), seed=1)
    assert min(map(len, shards)) >= len(labels) / num_shards / 2


def test_dirichlet_alpha_controls_label_skew():
    labels = balanced_labels(10, 500)
    even = DataConfig(shards="dirichlet", dirichlet_alpha=1000)

    def share_of_three_classes(config):
        shards = counts(labels, data.deal(labels, 8, config=config, seed=0))
        return sum(sum(sorted(each)[-3:]) / sum(each) for each in shards) / len(shards)

    assert share_of_three_classes(DIRICHLET) > 0.8
    assert share_of_three_classes(even) < 0.35


@pytest.mark.parametrize(
    ("labels", "config", "line"),
    [
        (torch.zeros(3).long(), IID, "swarm.num_peers=4 is above the 3"),
        (torch.zeros(10), SORTED, "data.shards=label_sorted splits by class, but the labels are numbers"),
        (torch.zeros(10, 8).long(), DIRICHLET, "data.shards=dirichlet splits by class, but every sample has labels"),
    ],
)
def test_impossible_sharding_is_rejected(labels, config, line):
    with pytest.raises(ConfigError, match=line):
        data.deal(labels, 4, config=config, seed=0)


def test_regression_targets_are_sharded_without_class_counts():
    labels = torch.rand(150)
    assert data.class_counts(labels, num_classes=None) == ()
    assert sorted(torch.cat(data.deal(labels, 2, seed=0)).tolist()) == [*range(150)]


@pytest.mark.parametrize(
    "values", [{"shards": "by_size"}, {"shard_sizes": (1, 2)}, {"shards": "by_size", "shard_sizes": (1, 0)}]
)
def test_invalid_shard_sizes_are_rejected(values):
    with pytest.raises(ValueError, match="shard_sizes"):
        DataConfig(**values)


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


def reference_augmentation(images, draws, asked, scale):
    """A reference implementation of Augmenter that loops over the images."""
    results = []
    _, height, width = images.shape[1:]
    for image, (y, x, flipped, cut_y, cut_x) in zip(images, draws.T.tolist(), strict=True):
        padded = torch.zeros(len(image), height + 2 * asked.padding, width + 2 * asked.padding, dtype=image.dtype)
        padded[:, asked.padding : asked.padding + height, asked.padding : asked.padding + width] = image
        result = padded[:, y : y + height, x : x + width]
        if asked.flip and flipped:
            result = result.flip(2)
        if scale is not None:
            mean, std = (torch.tensor(values).view(-1, 1, 1) for values in (scale.mean, scale.std))
            result = (result / 255 - mean) / std
        result = result.clone()
        result[:, cut_y : cut_y + asked.cutout, cut_x : cut_x + asked.cutout] = 0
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
def test_batched_augmentation_matches_per_image_reference(asked, scale):
    images = pictures(50, height=20, width=24)
    if scale is None:
        images = images.float()
    augmenter = Augmenter(images, asked, Normaliser(scale, device=CPU), device=CPU)
    chosen = torch.tensor([49, 0, 7, 7, 3])
    draws = torch.stack(augmenter.draw_random_parameters(5, torch.Generator().manual_seed(1)))
    torch.testing.assert_close(augmenter(chosen, draws), reference_augmentation(images[chosen], draws, asked, scale))


def test_augmentation_offsets_cover_exactly_the_valid_range():
    augmenter = Augmenter(pictures(2), EVERYTHING, Normaliser(SCALE, device=CPU), device=CPU)
    draws = augmenter.draw_random_parameters(5000, torch.Generator().manual_seed(0))
    assert [(int(column.min()), int(column.max())) for column in draws] == [(0, 8), (0, 8), (0, 1), (0, 24), (0, 24)]
    extreme = torch.tensor([[0, 8], [0, 8], [0, 1], [0, 24], [0, 24]])
    both = torch.arange(2)
    torch.testing.assert_close(
        augmenter(both, extreme), reference_augmentation(pictures(2), extreme, EVERYTHING, SCALE)
    )


def test_augmentation_varies_by_epoch_and_seed_but_keeps_sample_order():
    first, second = itertools.islice(image_batches(32), 2)
    same = (first[0][first[1].argsort()] == second[0][second[1].argsort()]).flatten(1).all(1)
    assert same.sum() < 4
    assert first[0].equal(next(image_batches(32))[0])
    assert not first[0].equal(next(image_batches(32, seed=2))[0])
    assert next(image_batches(32, augmentation=data.Augmentation()))[1].equal(first[1])


def test_normalization_does_not_modify_source_images():
    images = pictures(40)
    draw_labels(data.Batches(images, torch.arange(40), batch_size=8, seed=0, device=CPU, scale=SCALE), 10)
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
def test_each_dataset_has_expected_default_augmentation(config, in_shape, expected):
    assert data.augmentation(config, in_shape=in_shape) == expected


@pytest.mark.parametrize("key", ["cutout", "crop_padding"])
def test_cutout_or_padding_as_large_as_image_is_rejected(key):
    own = {"factory": "my:images", "augment": "standard", key: 32}
    with pytest.raises(ConfigError, match=f"{key}=32"):
        data.augmentation(parse({"data": own}).data, in_shape=(3, 32, 32))
    with pytest.raises(ConfigError, match=f"{key}=32"):
        parse({"data": {"name": "cifar10", "root": "/", key: 32}})


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.parametrize("augmentation", [EVERYTHING, None])
def test_cpu_and_cuda_give_same_batches(augmentation):
    on_cpu = image_batches(augmentation=augmentation)
    on_cuda = image_batches(augmentation=augmentation, device=torch.device("cuda"), layout=torch.channels_last)
    for (here, labels), (there, same_labels) in itertools.islice(zip(on_cpu, on_cuda, strict=True), 10):
        assert there.is_contiguous(memory_format=torch.channels_last)
        assert there.cpu().equal(here)
        assert same_labels.cpu().equal(labels)


def tokens(number=4, length=3):
    return torch.zeros(number, length, dtype=torch.int64)


def token_dataset(**changes):
    tensors = dict.fromkeys(("train_inputs", "train_labels", "test_inputs", "test_labels"), tokens())
    return data.Dataset(**{**tensors, "num_classes": 2, **changes})


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"train_inputs": [["a", "b"]]}, "train_inputs cannot be converted to a tensor: can't convert np.ndarray"),
        ({"train_labels": None}, "train_labels holds no samples: its shape is []"),
        ({"test_inputs": tokens(0), "test_labels": tokens(0)}, "test_inputs holds no samples: its shape is [0, 3]"),
        ({"train_labels": tokens(5)}, "train_inputs has 4 samples, but train_labels 5"),
        ({"train_labels": tokens() + 0.5}, "train_labels must be int64 classes, not torch.float32"),
        ({"num_classes": None}, "train_labels is torch.int64: set num_classes for classification"),
        (
            {"train_labels": [0, np.nan, 0, np.inf]},
            "train_labels holds 2 values that are NaN or infinite, in rows 1, 3",
        ),
        ({"test_labels": tokens() + 2}, "test_labels must lie in 0..1 (num_classes - 1), not 2..2"),
        ({"test_labels": tokens() - 100}, "test_labels is -100 everywhere"),
        ({"train_labels": tokens()[:, 0] - 100}, "train_labels must lie in 0..1 (num_classes - 1), not -100..-100"),
        ({"test_inputs": tokens(4, 5)}, "train_inputs and test_inputs must have the same sample shape and dtype"),
        ({"scale": data.Scale(mean=(0.5,), std=(0.5,))}, "scale is for images [channels, height, width], but"),
    ],
)
def test_inconsistent_dataset_is_rejected_with_reason(changes, line):
    with pytest.raises(DataError) as error:
        data.load(DataConfig(factory="my:build"), factory=lambda: token_dataset(**changes))
    assert str(error.value).startswith(f"data.factory=my:build: {line}")


def test_data_factory_must_return_dataset():
    with pytest.raises(ConfigError, match=r"^data\.factory=my:build returned tuple, not a ray_gossip\.data\."):
        data.load(DataConfig(factory="my:build"), factory=lambda: (1, 2))


def test_token_batches_keep_inputs_and_labels_aligned():
    inputs = torch.arange(30).view(10, 3)
    batches = data.Batches(inputs, inputs + 1, batch_size=4, seed=0, device=CPU)
    for batch, labels in itertools.islice(batches, 5):
        assert batch.shape == (4, 3)
        assert labels.equal(batch + 1)
        assert set(batch[:, 0].tolist()) <= set(inputs[:, 0].tolist())


def test_dataset_accepts_numpy_arrays_pandas_series_and_lists(tmp_path):
    values = np.arange(12.0).reshape(6, 2)
    np.save(tmp_path / "values.npy", values)
    given = np.load(tmp_path / "values.npy", mmap_mode="r")
    for labels, num_classes, kept in (
        ([0, 1, 1, 0, 1, 0], 2, torch.int64),
        (pd.Series(values[:, 0] > 4), 2, torch.int64),
        (values[:, 1], None, torch.float32),
    ):
        found = data.Dataset(
            train_inputs=given, train_labels=labels, test_inputs=given, test_labels=labels, num_classes=num_classes
        )
        assert found.train_labels.dtype == found.test_labels.dtype == kept
        assert found.train_labels.tolist() == list(labels)
        shard = torch.arange(6)
        inputs, _ = next(data.batches_of(found, shard, parse({}).data, seed=0, device=CPU))
        assert inputs.dtype == found.shapes["input_type"] == torch.float32
        assert sorted(inputs[:6, 0].tolist()) == values[:, 0].tolist()


def test_non_finite_inputs_are_counted_per_row_across_chunks(monkeypatch):
    monkeypatch.setattr("ray_gossip.data.dataset._CHUNK_ELEMENTS", 7)
    inputs = torch.zeros(9, 2, 2)
    inputs[4, 0, 1] = inputs[4, 1, 1] = torch.nan
    inputs[8, 0, 0] = -torch.inf
    counts = data.count_not_finite(inputs)
    assert counts.tolist() == [0, 0, 0, 0, 2, 0, 0, 0, 1]
    assert data.describe_not_finite("x", counts).startswith("x holds 3 values that are NaN or infinite, in rows 4, 8: ")


TABLE = pd.DataFrame({"a": [0.0, 1.0, 2.0], "b": [3.0, 4.0, 5.0]})


def table_dataset(train_inputs, test_inputs=TABLE):
    labels = {"train_labels": [0.0, 1.0, 0.0], "test_labels": [0, 1, 0]}
    return data.Dataset(train_inputs=train_inputs, test_inputs=test_inputs, num_classes=2, **labels)


@pytest.mark.parametrize(
    "inputs",
    [
        TABLE.iloc[::-1].iloc[::-1],
        np.ma.masked_equal(TABLE.to_numpy(), -999),
        TABLE.to_numpy()[::-1].copy()[::-1],
        TABLE.to_numpy().astype(">f8"),
        TABLE.astype({"a": "Int64"}),
        TABLE.astype({"a": int}).assign(a=[False, True, 2]),
    ],
    ids=["reversed table", "masked array", "reversed array", "big-endian", "nullable", "mixed types"],
)
def test_dataset_preserves_values_for_any_memory_layout(inputs):
    found = table_dataset(inputs)
    assert found.train_inputs.tolist() == TABLE.to_numpy().tolist()
    assert found.train_labels.tolist() == [0, 1, 0]


def test_masked_values_and_float32_overflows_count_as_non_finite():
    found = table_dataset(np.ma.masked_equal(TABLE.to_numpy(), 4))
    assert data.count_not_finite(found.train_inputs).tolist() == [0, 1, 0]
    assert data.count_not_finite(torch.tensor([[1e300], [1.0]], dtype=torch.float64)).tolist() == [1, 0]


def test_dataframes_with_different_column_order_are_rejected():
    with pytest.raises(DataError, match="columns"):
        table_dataset(TABLE, TABLE[["b", "a"]])
