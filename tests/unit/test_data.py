"""Data sets, batches, augmentation and shards."""

import dataclasses
import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip import data
from ray_gossip.config import DataConfig
from ray_gossip.errors import ConfigError

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def digits():
    return data.load(DataConfig(name="digits"))


def numbered(num_samples, *, batch_size, seed=0, device=CPU):
    """Returns batches in which each input and label is the sample's index."""
    numbers = torch.arange(num_samples)
    return data.Batches(numbers.float(), numbers, batch_size=batch_size, seed=seed, device=device)


def drawn(batches, num_batches):
    return torch.cat([labels for _, labels in itertools.islice(batches, num_batches)])


def test_digits_match_scikit_learn_and_are_normalised_and_stratified(digits):
    images = torch.cat((digits.train_inputs, digits.test_inputs))
    train, test = digits.train_labels.bincount(), digits.test_labels.bincount()
    pixels = (images - images.min()) / (images.max() - images.min()) * 16
    # From sklearn.datasets.load_digits, whose import takes longer than all tests of this file.
    assert (train + test).tolist() == [178, 182, 177, 183, 181, 182, 181, 179, 174, 180]
    assert pixels.sum().item() == pytest.approx(561_718, abs=1)
    assert ((test / (train + test) - 0.2).abs() < 0.01).all()
    assert digits.train_inputs.mean().item() == pytest.approx(0, abs=1e-5)
    assert digits.train_inputs.var().item() == pytest.approx(1, abs=1e-5)


def test_the_digest_depends_on_values_and_order(digits):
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
def test_every_epoch_has_every_sample_once_in_a_new_order(num_samples, batch_size):
    batches = numbered(num_samples, batch_size=batch_size)
    epochs = drawn(batches, 3 * num_samples).split(num_samples)
    assert batches.data_epoch == len(epochs) == 3 * batch_size
    assert all(epoch.sort().values.equal(torch.arange(num_samples)) for epoch in epochs)
    assert num_samples < 10 or not epochs[0].equal(epochs[1])


def test_batches_depend_only_on_their_seed():
    first = drawn(numbered(50, batch_size=8, seed=1), 20)
    torch.rand(3)
    assert first.equal(drawn(numbered(50, batch_size=8, seed=1), 20))
    assert not first.equal(drawn(numbered(50, batch_size=8, seed=2), 20))


@pytest.mark.parametrize("batch_size", [4, 10, 13, 30])
def test_skip_equals_iterating_and_takes_constant_time(batch_size):
    all_of_them, skipped = (numbered(10, batch_size=batch_size) for _ in range(2))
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


def balanced(num_classes, each):
    """Returns shuffled labels with `each` samples per class."""
    labels = torch.arange(num_classes).repeat(each)
    return labels[torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))]


def counts(labels, shards):
    return [data.class_counts(labels[shard], num_classes=int(labels.max()) + 1) for shard in shards]


@pytest.mark.parametrize("config", [*ALL, *EXTREME], ids=lambda config: config.shards)
@given(
    labels=st.lists(st.integers(0, 5), min_size=12, max_size=80),
    num_shards=st.integers(1, 12),
    seed=st.integers(0, 2**31),
)
@settings(max_examples=40, deadline=None)
def test_shards_are_disjoint_cover_everything_and_none_is_empty(config, labels, num_shards, seed):
    shards = data.deal(torch.tensor(labels), num_shards, config=config, seed=seed)
    assert len(shards) == num_shards
    assert all(len(shard) > 0 for shard in shards)
    assert torch.cat(shards).sort().values.equal(torch.arange(len(labels)))


@pytest.mark.parametrize("config", ALL, ids=lambda config: config.shards)
def test_the_same_seed_gives_the_same_shards_and_another_seed_others(config):
    labels = balanced(10, 100)
    first, again, other = (torch.cat(data.deal(labels, 4, config=config, seed=seed)) for seed in (7, 7, 8))
    assert first.equal(again)
    assert not first.equal(other)


def test_iid_shards_differ_by_at_most_one_sample_and_have_all_classes():
    labels = balanced(10, 101)
    shards = data.deal(labels, 4, seed=0)
    assert sorted(len(shard) for shard in shards) == [252, 252, 253, 253]
    assert all(min(each) > 10 for each in counts(labels, shards))


def test_label_sorted_shards_are_equal_and_have_few_classes():
    labels = balanced(10, 100)
    shards = data.deal(labels, 4, config=SORTED, seed=0)
    assert [len(shard) for shard in shards] == [250] * 4
    assert [sum(count > 0 for count in each) for each in counts(labels, shards)] == [3, 3, 3, 3]
    found = counts(labels, shards)
    assert (100, 100, 50, 0, 0, 0, 0, 0, 0, 0) in found
    others = [counts(labels, data.deal(labels, 4, config=SORTED, seed=seed)) for seed in range(1, 6)]
    assert all(sorted(each) == sorted(found) for each in others)
    assert any(each != found for each in others), "the order of the shards must depend on the seed"


def test_shards_by_size_have_the_requested_proportions():
    labels = balanced(10, 100)
    assert [len(shard) for shard in data.deal(labels, 4, config=BY_SIZE, seed=0)] == [100, 400, 100, 400]
    assert [len(shard) for shard in data.deal(labels, 3, config=BY_SIZE, seed=0)] == [167, 666, 167]


def test_dirichlet_alpha_controls_the_skew():
    labels = balanced(10, 500)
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
def test_impossible_shards_are_refused(labels, config, line):
    with pytest.raises(ConfigError, match=line):
        data.deal(labels, 4, config=config, seed=0)


def test_regression_targets_have_iid_shards_and_no_class_counts():
    labels = torch.rand(150)
    assert data.class_counts(labels, num_classes=None) == ()
    assert sorted(torch.cat(data.deal(labels, 2, seed=0)).tolist()) == [*range(150)]


@pytest.mark.parametrize(
    "values", [{"shards": "by_size"}, {"shard_sizes": (1, 2)}, {"shards": "by_size", "shard_sizes": (1, 0)}]
)
def test_invalid_shard_sizes_are_refused(values):
    with pytest.raises(ValueError, match="shard_sizes"):
        DataConfig(**values)
