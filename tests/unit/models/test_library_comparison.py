"""Takes the classifiers of torchvision and timm from a file of weights to a prediction, beside the plain library."""

import random

import pytest
import timm
import torch
import torchvision
from torchvision.datasets.folder import default_loader
from torchvision.models import get_model, get_model_builder, get_model_weights

from ray_gossip import data, load_model, models
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.config.loading import dump
from ray_gossip.config.schema import parse
from ray_gossip.data.description import DataDescription
from ray_gossip.models.inputs import with_expected_scale
from ray_gossip.models.weights import load_weights
from tests.image_folders import write_folder
from tests.unit.trainers import CPU, continue_from, snapshot_of

pytestmark = pytest.mark.slow

NUM_TIMM_FAMILIES = 6
SMALL_WORDS = ("test_", "atto", "pico", "nano", "xxs", "tiny", "_ti", "_xs", "small", "_t", "_s", "b0", "18", "26")
SIZES = {"inception": 96, "torchvision/maxvit": 224}  # by a part of the name; all others get 64 pixels
TORCHVISION_OPTIONS = {
    "googlenet": {"init_weights": False},
    "inception_v3": {"init_weights": False},
}


def smallest_of_torchvision_families():
    names = torchvision.models.list_models(torchvision.models, exclude="vgg*")  # as AlexNet, but far larger
    names.sort(key=lambda name: -get_model_weights(name).DEFAULT.meta["num_params"])
    return sorted({get_model_builder(name).__module__: f"torchvision/{name}" for name in names}.values())


def small_of_timm_families():
    """timm does not list the sizes of its models, but their names tell."""
    families = [timm.list_models(module=each) for each in timm.list_modules()]
    return [
        f"timm/{min(each, key=lambda name: [word not in name for word in SMALL_WORDS])}" for each in families if each
    ]


def build_plain(name, *, num_classes, size=None):
    """Without a size, it is the model as the library publishes it."""
    library, architecture = name.split("/")
    if library == "timm":
        is_fixed = size and timm.models.get_pretrained_cfg(architecture).fixed_input_size
        return timm.create_model(architecture, num_classes=num_classes, img_size=size if is_fixed else None)
    options = dict(TORCHVISION_OPTIONS.get(architecture, {}))
    if size and options:
        options |= {"aux_logits": False, "transform_input": True}  # the published weights need the latter
    if size and architecture.startswith("vit"):
        options["image_size"] = size
    return get_model(architecture, num_classes=num_classes, **options)


def plain_preprocessing(name, loaded, size):
    library, architecture = name.split("/")
    if library == "timm":
        return timm.data.create_transform(**timm.data.resolve_model_data_config(loaded))
    bilinear = torchvision.transforms.InterpolationMode.BILINEAR
    return get_model_weights(architecture).DEFAULT.transforms(crop_size=size, resize_size=size, interpolation=bilinear)


def make_trainer(settings, dataset, weights=None):
    model = models.build(settings.model, **dataset.shapes, seed=0)
    if weights is not None:
        load_weights(model, weights)
    dataset = with_expected_scale(dataset, settings, model)
    return Trainer(settings, model=model, dataset=dataset, shard=torch.arange(dataset.num_train), device=CPU)


def take_step(trainer):
    torch.manual_seed(0)  # for dropout
    trainer.step()
    trainer.update_ema()


@torch.no_grad()
def logits_of(model, inputs, is_training):
    torch.manual_seed(0)
    model.train(is_training)
    return model(inputs)


@pytest.mark.parametrize(
    "name",
    [
        *smallest_of_torchvision_families(),
        *random.Random(0).sample(small_of_timm_families(), NUM_TIMM_FAMILIES),
        "timm/lambda_resnet26t",  # has weights with five dimensions
    ],
)
def test_model_trains_resumes_and_predicts_as_in_its_library(name, tmp_path, monkeypatch):
    monkeypatch.setattr("ray_gossip.builtin.trainer.choose_memory_format", lambda *_: torch.channels_last)  # of a GPU
    size = next((size for part, size in SIZES.items() if part in name), 64)
    photos = write_folder(tmp_path / "photos", per_class=2, size=(size + 20, size + 20))
    has_weights = name.startswith("torchvision/") or timm.is_model_pretrained(name.removeprefix("timm/"))
    settings = parse(
        {
            "data": {"name": "folder", "root": photos, "image_size": size, "batch_size": 2},
            "model": {"name": name, "pretrained": has_weights},  # for the normalization; nothing is downloaded
            "optimizer": {"lr": 1e-4, "momentum": 0.0},
            "train": {"ema_decay": 0.9},
        }
    )
    dataset, file = data.load(settings.data), tmp_path / "model.pt"

    # It starts from weights for another size and other classes.
    torch.manual_seed(1)
    torch.save(published := build_plain(name, num_classes=7).state_dict(), file)
    trainer = make_trainer(settings, dataset, weights=file)
    for key, tensor in trainer.model.named_parameters():
        assert tensor.shape != published[key].shape or tensor.equal(published[key]), key

    # A resumed run takes the same step.
    take_step(trainer)
    continue_from(resumed := make_trainer(settings, dataset), snapshot_of(trainer))
    take_step(trainer)
    take_step(resumed)
    torch.testing.assert_close(saved := resumed.model_state_dict(), trainer.model_state_dict())

    # Its files load here and in the library.
    torch.save(saved, file)
    (tmp_path / "config.yaml").write_text(dump(settings))
    (tmp_path / "model.json").write_bytes(DataDescription.of(resumed.dataset, settings.data).to_json())
    loaded, plain = load_model(tmp_path), build_plain(name, num_classes=3, size=size)
    plain.load_state_dict(torch.load(file, weights_only=True))
    file.unlink()  # they would add up to gigabytes

    files, preprocess = sorted(photos.glob("*/0.png")), plain_preprocessing(name, loaded, size)
    inputs = torch.stack([preprocess(default_loader(each)) for each in files])
    torch.testing.assert_close(torch.stack([*map(loaded.preprocess, files)]), inputs)
    for is_training in (False, True):  # with untrained statistics, the logits hardly depend on the image
        assert logits_of(loaded, inputs, is_training).equal(logits_of(plain, inputs, is_training))
