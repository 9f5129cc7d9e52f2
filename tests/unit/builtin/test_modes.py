"""Training, evaluation and recalibration respect the modes that the user has set on modules."""

import copy

import pytest
import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.data import DataConfig
from ray_gossip.config.model import ModelConfig
from ray_gossip.config.schema import parse
from ray_gossip.state.eval_mode import eval_mode
from tests import zoo
from tests.unit.trainers import accuracy_of, build_model, make_trainer, state_of, with_batch_norm

DIGITS = data.load(DataConfig())
CPU = torch.device("cpu")


class TwoNorms(nn.Module):
    """The user has put the first norm layer into evaluation mode; the second trains."""

    def __init__(self):
        super().__init__()
        self.fixed, self.free = nn.BatchNorm1d(64), nn.BatchNorm1d(64)
        self.drop, self.head = nn.Dropout(0.5), nn.Linear(64, 10)
        self.fixed.running_mean, self.fixed.running_var = torch.full((64,), -1.0), torch.full((64,), 0.5)
        self.fixed.eval()
        self.drop.eval()

    def forward(self, images):
        return self.head(self.drop(self.free(self.fixed(images.flatten(1)))))


class Merging(nn.Linear):
    """An adapter that train(False) merges into the weight."""

    merged = False

    def train(self, mode=True):
        if mode == self.merged:
            self.weight.data += 1.0 if self.merged is False else -1.0
            self.merged = not mode
        super().train(mode)
        return self


def trainer_of(model, **sections):
    config = parse({"train": {"recalibrate_samples": 300}, **sections})
    return Trainer(config, model=model, dataset=DIGITS, shard=torch.arange(200), device=CPU)


def modes_of(model):
    return [module.training for module in model.modules()]


def test_evaluation_context_restores_module_modes_even_after_error():
    model = TwoNorms()
    before = modes_of(model)
    with eval_mode(model):
        assert not any(modes_of(model))
    assert modes_of(model) == before
    with pytest.raises(RuntimeError), eval_mode(model):
        model(torch.zeros(2, 3))
    assert modes_of(model) == before


def test_adapters_merged_for_evaluation_are_unmerged_afterwards():
    merging = Merging(2, 2)
    weight = merging.weight.detach().clone()
    with eval_mode(nn.Sequential(nn.Linear(2, 2), merging)):
        assert not merging.weight.equal(weight)
    torch.testing.assert_close(merging.weight.detach(), weight)


def test_trainer_keeps_user_set_eval_mode_of_layers():
    model = TwoNorms()
    trainer = trainer_of(model)
    for _ in range(3):
        trainer.step()
        trainer.evaluate()
    assert not model.fixed.training
    assert not model.drop.training
    assert (model.fixed.running_mean == -1).all()
    assert model.free.num_batches_tracked.item() == 3


def test_batch_norm_recalibration_updates_only_layers_in_training_mode():
    model = TwoNorms()
    trainer = trainer_of(model, seed=5)
    assert trainer.finalize_batch_norm() == "recalibrated"
    chosen = torch.randperm(DIGITS.num_train, generator=torch.Generator().manual_seed(5))[:300]
    seen = (DIGITS.train_inputs[chosen].flatten(1) + 1) / (0.5 + 1e-5) ** 0.5
    torch.testing.assert_close(model.free.running_mean, seen.mean(0))
    torch.testing.assert_close(model.free.running_var, seen.var(0))
    assert (model.fixed.running_mean == -1).all()
    assert model.free.momentum == 0.1
    assert modes_of(model) == modes_of(TwoNorms())


def test_frozen_backbone_is_not_recalibrated():
    config = ModelConfig(factory="elsewhere:Frozen")
    model = models.build(config, in_shape=(1, 8, 8), num_classes=10, seed=0, factory=zoo.Frozen)
    assert model.head.training
    assert not model.norm.training
    trainer = trainer_of(model)
    for _ in range(5):
        trainer.step()
    assert trainer.finalize_batch_norm() == "none"
    assert "train.recalibrate_samples=300 is skipped" in next(trainer.take_notices()).text
    assert (model.norm.running_mean == -1).all()


def test_model_in_eval_mode_stays_in_eval_mode_and_warns():
    model = models.build(ModelConfig(), in_shape=(1, 8, 8), num_classes=10, seed=0).eval()
    trainer = trainer_of(model, train={})
    trainer.step()
    assert not any(modes_of(model))
    assert "evaluation mode" in next(trainer.take_notices()).text


def test_batch_norm_statistics_stay_averaged_when_recalibration_is_disabled():
    trainer = make_trainer(model=with_batch_norm(), train={"recalibrate_samples": 0})
    before = trainer.model_state_dict()
    assert trainer.finalize_batch_norm() == "averaged"
    assert all(map(torch.equal, before.values(), trainer.model_state_dict().values()))


def test_batch_norm_recalibration_does_not_depend_on_shard():
    model = with_batch_norm()
    first, second = (
        make_trainer(model=copy.deepcopy(model), shard=shard, train={"recalibrate_samples": 100})
        for shard in (torch.arange(100), torch.arange(500, 700))
    )
    for trainer in (first, second):
        trainer.finalize_batch_norm()
    assert state_of(first).equal(state_of(second))


@pytest.mark.slow
@pytest.mark.parametrize("shards", ["iid", "dirichlet"])
def test_averaged_batch_norm_model_reaches_mean_peer_accuracy(shards):
    data_config = {"shards": shards, "dirichlet_alpha": 0.3}
    train = {"local_steps": 12, "recalibrate_samples": 500}
    config = parse({"data": data_config, "model": {"name": "resnet20"}, "train": train})
    shards_of_peers = data.deal(DIGITS.train_labels, 4, config=config.data, seed=0)
    peers = [
        Trainer(config, model=build_model(config), dataset=DIGITS, shard=shard, device=CPU) for shard in shards_of_peers
    ]
    for _ in range(2):
        for peer in peers:
            for _ in range(6):
                peer.step()
        accuracies = [accuracy_of(peer) for peer in peers]
        mean = torch.stack([state_of(peer) for peer in peers]).mean(0)
        for peer in peers:
            peer.write_state(mean)
    averaged = accuracy_of(peers[0])
    assert peers[0].finalize_batch_norm() == "recalibrated"
    assert min(averaged, accuracy_of(peers[0])) >= sum(accuracies) / 4
