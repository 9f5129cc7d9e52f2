"""Models of torchvision and timm. Their published weights are replaced by files that the tests write."""

import pytest
import timm
import torch
import torchvision
from torch import nn

from ray_gossip import models
from ray_gossip.config.model import ModelConfig
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.models.inputs import with_expected_scale
from ray_gossip.models.weights import load_weights
from tests.unit.builtin.test_trainer import in_colour


def build(num_classes=7, **keys):
    return models.build(
        ModelConfig(**keys), in_shape=(3, 48, 48), num_classes=num_classes, seed=1, loads_pretrained=True
    )


def differing(model, state):
    return [name for name, each in model.state_dict().items() if not each.equal(state[name])]


@pytest.mark.parametrize(
    "keys",
    [{"name": "torchvision/googlenet"}, {"name": "timm/test_vit"}, {"factory": "torchvision.models:squeezenet1_1"}],
)
def test_model_has_a_logit_for_each_class_in_training(keys):
    assert build(**keys)(torch.zeros(2, 3, 48, 48)).shape == (2, 7)


def test_torchvision_weights_load_without_their_head(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    (cache := tmp_path / "hub" / "checkpoints").mkdir(parents=True)
    state = torchvision.models.squeezenet1_1().state_dict()
    torch.save(state, cache / torchvision.models.SqueezeNet1_1_Weights.DEFAULT.url.rpartition("/")[2])
    model = build(name="torchvision/squeezenet1_1", pretrained=True)
    assert differing(model, state) == ["classifier.1.weight", "classifier.1.bias"]


def test_timm_weights_load_without_their_head(tmp_path):
    torch.save(state := timm.create_model("test_resnet").state_dict(), tmp_path / "a.pt")
    args = {"pretrained_cfg_overlay": {"file": str(tmp_path / "a.pt")}}
    assert differing(build(name="timm/test_resnet", pretrained=True, args=args), state) == ["fc.weight", "fc.bias"]


@pytest.mark.parametrize(("name", "mean"), [("timm/test_vit", 0.5), ("torchvision/resnet50.imagenet1k_v1", 0.485)])
def test_images_are_normalized_as_the_weights_expect(name, mean):
    def scale(**keys):
        return with_expected_scale(in_colour(), parse({"model": {"name": name, **keys}}), model).scale

    model = build(name=name)
    assert scale(pretrained=True).mean[0] == mean
    assert scale() == in_colour().scale


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("torchvision/resnet_18", "did you mean resnet18"),
        ("torchvision/fcn_resnet50", "no such classifier"),
        ("torchvision/resnet18.v9", "IMAGENET1K_V1"),
        ("timm/resnet18.v9", "tag"),
    ],
)
def test_wrong_name_is_one_line(name, message):
    with pytest.raises(ConfigError, match=message):
        build(name=name, pretrained=True)


def test_weights_with_another_head_load_with_a_notice_but_other_widths_do_not(tmp_path):
    torch.save(state := nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 10)).state_dict(), tmp_path / "a.pt")
    (notice,) = load_weights(model := nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3)), tmp_path / "a.pt")
    assert " and ".join(differing(model, state)) == "1.weight and 1.bias"
    assert "1.weight and 1.bias start from random values" in notice
    with pytest.raises(ConfigError, match="does not fit"):
        load_weights(nn.Sequential(nn.Linear(4, 9), nn.Linear(9, 10)), tmp_path / "a.pt")
