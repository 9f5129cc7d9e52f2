"""Whatever trains also resumes and loads, and `model.weights` takes the files that other programs write."""

import argparse

import pytest
import timm
import torch
import torchvision
from torch import nn

from ray_gossip import ConfigError, load_model
from ray_gossip.models.weights import load_weights
from ray_gossip.state.checkpoint_state import parse_snapshot, serialize_snapshot
from ray_gossip.state.tensors.device import convert_to_channels_last
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from tests.unit.api.test_saved_model import write_run
from tests.unit.models.test_library_models import differing
from tests.unit.trainers import continue_from, make_trainer, snapshot_of, state_of, with_batch_norm


class Versioned(nn.Sequential):
    """Needs its version, as MNASNet does."""

    _version = 7

    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 10))

    def _load_from_state_dict(self, state, prefix, metadata, *others):
        self.loaded_version = metadata["version"]
        super()._load_from_state_dict(state, prefix, metadata, *others)


@pytest.fixture
def load(tmp_path):
    def load(model, content):
        torch.save(content, tmp_path / "a.pt")
        return [each.partition(": ")[2] for each in load_weights(model, tmp_path / "a.pt")]

    return load


def test_checkpoint_and_final_model_hold_the_versions_of_the_modules(monkeypatch):
    trainer = make_trainer(model=Versioned(), train={"ema_decay": 0.9})
    snapshot, final = snapshot_of(trainer), parse_snapshot(serialize_snapshot(trainer.model_state_dict()))
    monkeypatch.setattr(Versioned, "_version", 8)
    continue_from(resumed := make_trainer(model=Versioned()), snapshot)
    (plain := Versioned()).load_state_dict(final)
    assert resumed.model.loaded_version == plain.loaded_version == 7


def test_files_of_earlier_versions_load_without_metadata(tmp_path, load):
    snapshot = snapshot_of(trainer := make_trainer(model=Versioned()))
    state = dict(snapshot["model"])
    continue_from(resumed := make_trainer(model=Versioned()), snapshot | {"model": state})
    assert state_of(resumed).equal(state_of(trainer))
    assert load(Versioned(), state) == []

    write_run(tmp_path, f"model.factory={__name__}:Versioned")
    torch.save(state, tmp_path / "model.pt")
    assert differing(load_model(tmp_path), state) == []


def test_object_in_metadata_does_not_spoil_a_file():
    state = Versioned().state_dict()
    state._metadata[""]["owner"] = argparse.Namespace()
    assert parse_snapshot(serialize_snapshot(copy_state_to_cpu(state)))._metadata[""] == {"version": 7}


def test_module_still_converts_the_keys_of_its_old_release(load):
    old, new = (torchvision.models.vision_transformer.MLPBlock(4, 8, 0.0) for _ in range(2))
    state = {key.replace("0.", "linear_1.").replace("3.", "linear_2."): each for key, each in old.state_dict().items()}
    assert load(new, state) == []
    assert differing(new, old.state_dict()) == []


@pytest.mark.parametrize("entry", ["state_dict", "model", "net"])
def test_checkpoint_of_a_training_script_loads(load, entry):
    old, new = Versioned(), Versioned()
    old._version = 6
    content = {"epoch": 3, "args": argparse.Namespace(lr=0.1), entry: nn.DataParallel(old).state_dict()}
    assert load(new, content) == [f"the weights are those under {entry}"]
    assert (differing(new, old.state_dict()), new.loaded_version) == ([], 6)


def test_checkpoint_with_several_models_is_refused(load):
    with pytest.raises(ConfigError, match="holds the state_dicts student and teacher"):
        load(Versioned(), {"student": Versioned().state_dict(), "teacher": Versioned().state_dict()})


def test_backbone_loads_into_a_larger_model_and_out_of_one(load):
    state = with_batch_norm().state_dict()
    larger = nn.ModuleDict({"backbone": with_batch_norm(), "head": nn.Linear(10, 2)})
    (notice,) = load(larger, state)
    assert notice.startswith("head.weight and head.bias start from random values")
    assert load(backbone := with_batch_norm(), {"state_dict": larger.state_dict()}) == [
        "the weights are those under state_dict.backbone",
        "the model has no place for head.weight and head.bias",
    ]
    assert differing(backbone, state) == []


def test_headless_vit_of_another_size_loads_as_in_timm(load):
    state = timm.create_model("test_vit", num_classes=0).state_dict()
    options = {"num_classes": 3, "img_size": 48}
    resized, missing = load(model := timm.create_model("test_vit", **options), state)
    of_timm = timm.create_model("test_vit", pretrained=True, pretrained_cfg_overlay={"state_dict": state}, **options)
    assert differing(model, of_timm.state_dict()) == ["head.weight"]  # the bias begins at 0
    assert resized == "resized for this model: pos_embed"
    assert missing.startswith("head.weight and head.bias start")


def test_vit_of_torchvision_gets_its_positions_interpolated(load):
    old, new = (torchvision.models.VisionTransformer(size, 8, 1, 1, 8, 8) for size in (32, 16))
    assert load(new, old.state_dict()) == ["resized for this model: encoder.pos_embedding"]
    assert new.encoder.pos_embedding[0, -1].allclose(old.encoder.pos_embedding[0, -1])  # a corner stays


def test_channels_last_converts_as_torch_does_but_skips_five_dimensions():
    convert_to_channels_last(model := nn.ModuleList([nn.Conv2d(2, 4, 3), nn.Conv2d(2, 4, 1), nn.Conv3d(2, 4, 3)]))
    of_torch = nn.ModuleList([nn.Conv2d(2, 4, 3), nn.Conv2d(2, 4, 1)]).to(memory_format=torch.channels_last)
    assert [each.weight.stride() for each in model[:2]] == [each.weight.stride() for each in of_torch]
    assert model[2].weight.is_contiguous()
