"""`model.freeze`, and the normalization that a model gets."""

import pytest
import timm
from torch import nn

from ray_gossip import ConfigError, data, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.loading import dump, load
from ray_gossip.data.dataset import IMAGENET_SCALE, Scale
from ray_gossip.data.description import DataDescription
from ray_gossip.models.inputs import with_expected_scale
from ray_gossip.telemetry.replay import read_run_config
from tests.image_folders import write_folder
from tests.unit.migrations.earlier_files import store_as_before
from tests.unit.models.test_library_models import build, differing
from tests.unit.trainers import CPU, DIGITS, EVERYTHING, continue_from, snapshot_of

HALVES = Scale(mean=(0.5,) * 3, std=(0.5,) * 3)
FACTORY = f"model.factory={__name__}:with_own_head"


def with_own_head(num_classes):
    backbone = timm.create_model("test_resnet", num_classes=0)
    return nn.Sequential(backbone, nn.Linear(backbone.num_features, num_classes))


def frozen_trainer(parts):
    keys = ["model.factory=tests.unit.trainers:with_batch_norm", f"model.freeze={parts}", "train.ema_decay=0.9"]
    settings = load(overrides=keys)
    model = models.build(settings.model, **DIGITS.shapes, seed=0)
    return Trainer(settings, model=model, dataset=DIGITS, shard=EVERYTHING, device=CPU)


@pytest.mark.parametrize(
    ("parts", "changed"), [("true", ["4.weight", "4.bias"]), ("[2, '*.bias']", ["1.weight", "4.weight"])]
)
def test_frozen_parts_neither_change_nor_are_averaged(parts, changed):
    trainer = frozen_trainer(parts)
    before = trainer.model_state_dict()
    for action in (trainer.evaluate, trainer.step, trainer.update_ema, trainer.finalize_batch_norm):
        action()
    assert differing(trainer.model, before) == changed
    assert set(trainer.averaged.averaged_names()) == set(changed)


@pytest.mark.parametrize(
    ("name", "head"),
    [("torchvision/squeezenet1_1", {"classifier.1"}), ("timm/deit_tiny_distilled_patch16_224", {"head", "head_dist"})],
)
def test_head_of_a_library_model_is_found(name, head):
    model = build(name=name, freeze=True)
    assert {key.rpartition(".")[0] for key, each in model.named_parameters() if each.requires_grad} == head


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ("backbone", "write true for all but the head"),
        ("[stem]", "has no stem; name some of 0, 1"),
        ("['*']", "no param"),
    ],
)
def test_wrong_parts_are_refused(parts, message):
    with pytest.raises(ConfigError, match=message):
        frozen_trainer(parts)


def test_run_resumes_only_with_the_same_frozen_parts():
    snapshot = snapshot_of(frozen_trainer("[1]"))
    continue_from(frozen_trainer("[1]"), snapshot)
    with pytest.raises(ValueError, match=r'it had model\.freeze=\["1"\]'):
        continue_from(frozen_trainer("false"), snapshot)


@pytest.fixture
def folder_config(tmp_path):
    photos = write_folder(tmp_path / "photos", per_class=2)
    return lambda *keys: load(overrides=["data.name=folder", f"data.root={photos}", "data.image_size=16", *keys])


def scale_and_notices(settings):
    loaded = data.load(settings.data)
    dataset = with_expected_scale(loaded, settings, models.build(settings.model, **loaded.shapes, seed=0))
    return dataset.scale, dataset.notices[len(loaded.notices) :]


def test_backbone_in_a_factory_gets_its_normalization(folder_config):
    scale, (notice,) = scale_and_notices(folder_config(FACTORY))
    assert scale == HALVES
    assert scale_and_notices(folder_config(*notice.split()[-2:])) == (HALVES, ())  # the keys that it names


def test_keys_take_precedence_over_the_model(folder_config):
    settings = folder_config(
        "model.name=timm/test_resnet", "model.pretrained=true", "data.mean=[0,0,0]", "data.std=[1,1,1]"
    )
    assert scale_and_notices(settings) == (Scale(mean=(0, 0, 0), std=(1, 1, 1)), ())


@pytest.mark.parametrize(("trained_with", "num_notices"), [(HALVES, 1), (IMAGENET_SCALE, 0)])
def test_weights_of_a_run_with_another_normalization_get_a_notice(folder_config, tmp_path, trained_with, num_notices):
    description = DataDescription(in_shape=(3, 16, 16), num_outputs=2, scale=trained_with)
    (tmp_path / "model.json").write_bytes(description.to_json())
    _, notices = scale_and_notices(folder_config("model.name=timm/test_resnet", f"model.weights={tmp_path}/model.pt"))
    assert [each.split()[-2] for each in notices] == ["data.mean=[0.5,0.5,0.5]"] * num_notices


def test_run_of_an_earlier_version_resumes_with_its_normalization(folder_config, tmp_path):
    (file := tmp_path / "config.yaml").write_text(dump(folder_config(FACTORY)))
    assert scale_and_notices(read_run_config(tmp_path))[0] == HALVES
    store_as_before(file, "data.skip_masks")
    assert scale_and_notices(read_run_config(tmp_path)) == (IMAGENET_SCALE, ())
