"""`data.holdout` takes validation samples from the training split."""

import pytest
import torch

from ray_gossip import data
from ray_gossip.builtin.trainer import select_shard
from ray_gossip.config import loading
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep


def load(*words, factory=None):
    settings = loading.load(None, words)
    return settings, data.load(settings.data, factory=factory)


def test_every_run_holds_out_the_same_samples_from_each_class_alike():
    settings, dataset = load("data.holdout=0.2")
    assert dataset.held_out.equal(load("data.holdout=0.2", "seed=5")[1].held_out)
    assert (len(dataset.held_out), dataset.num_train) == (287, settings.data.num_train)
    surplus = dataset.train_labels[dataset.held_out].bincount() - 0.2 * dataset.train_labels.bincount()
    assert surplus.abs().max() < 1.1


@pytest.mark.parametrize("words", [(), ("train.local_steps=10",), ("data.shards=label_sorted",)])
def test_peers_train_on_all_other_samples_and_on_no_held_out_one(words):
    settings, dataset = load("data.holdout=0.1", "swarm.num_peers=3", *words)
    trained = {index for peer in range(3) for index in select_shard(settings, dataset, peer, among=(0, 1, 2)).tolist()}
    assert trained == {*range(len(dataset.train_labels))} - {*dataset.held_out.tolist()}


def test_rare_class_keeps_its_only_sample():
    labels = torch.tensor([0] * 15 + [1] * 10 + [2])
    inputs = torch.randn(26, 3)
    own = data.Dataset(train_inputs=inputs, train_labels=labels, test_inputs=inputs, test_labels=labels, num_classes=3)
    _, dataset = load("data.factory=mine:load", "data.holdout=0.5", factory=lambda: own)
    assert labels[dataset.train_indices].bincount().tolist() == [7, 5, 1]


def test_share_that_is_too_small_to_rank_by_is_refused():
    with pytest.raises(ConfigError, match="fewer samples than there are classes"):
        load("data.holdout=0.001")


def test_sweep_cannot_vary_the_samples_that_it_compares_on():
    with pytest.raises(ConfigError, match=r"data\.holdout cannot differ"):
        sweep.load(None, ["space.data.holdout.grid=[0.1, 0.2]"])


def test_inputs_of_a_factory_are_not_copied():
    inputs, targets = torch.randn(50, 3), torch.randn(50, 2)
    own = data.Dataset(train_inputs=inputs, train_labels=targets, test_inputs=inputs[:5], test_labels=targets[:5])
    _, dataset = load("data.factory=mine:load", "data.holdout=0.001", factory=lambda: own)
    assert (dataset.num_train, dataset.train_inputs.data_ptr()) == (49, inputs.data_ptr())
    assert dataset.digest() != own.digest()
    with pytest.raises(ConfigError, match="leaves the run no sample"):
        load("data.factory=mine:load", "data.holdout=0.999", factory=lambda: own)
