"""The built-in models, model factories and `model.weights`."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from ray_gossip import models
from ray_gossip.config.model import ModelConfig
from ray_gossip.errors import ConfigError
from ray_gossip.models.weights import load_weights

SMALL = ["cnn", "mlp", "resnet20"]
RESNETS = ["resnet18", "resnet20", "resnet50"]


def build(name, *, seed=0, in_shape=(1, 8, 8), norm="batch", num_classes=10):
    return models.build(ModelConfig(name=name, norm=norm), in_shape=in_shape, num_classes=num_classes, seed=seed)


class Lazy(nn.Module):
    """A token model with lazy layers."""

    def __init__(self, in_shape, num_classes):
        super().__init__()
        self.embed, self.flat = nn.Embedding(9, 4), nn.Flatten()
        self.hidden, self.norm, self.out = nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.LazyLinear(num_classes)

    def forward(self, tokens):
        return self.out(self.norm(self.hidden(self.flat(self.embed(tokens)))))


def test_lazy_modules_are_initialized_from_seed():
    def made(seed):
        config = ModelConfig(factory="elsewhere:Lazy")
        return models.build(config, in_shape=(6,), num_classes=3, seed=seed, factory=Lazy, input_type=torch.int64)

    first, again, other = made(1), made(1), made(2)
    assert num_parameters(first) == 9 * 4 + 24 * 8 + 8 + 2 * 8 + 8 * 3 + 3
    assert all(map(torch.equal, first.state_dict().values(), again.state_dict().values()))
    assert not first.get_parameter("out.weight").equal(other.get_parameter("out.weight"))
    assert first.training
    assert first.get_buffer("norm.running_mean").tolist() == [0.0] * 8


def num_parameters(network):
    return sum(parameter.numel() for parameter in network.parameters())


@pytest.mark.parametrize("name", SMALL)
@pytest.mark.parametrize("in_shape", [(1, 8, 8), (3, 32, 32)])
def test_model_returns_one_logit_per_class(name, in_shape):
    assert build(name, in_shape=in_shape)(torch.zeros(5, *in_shape)).shape == (5, 10)


def test_model_returns_one_output_per_regression_target():
    model = models.build(ModelConfig(name="mlp"), in_shape=(1, 8, 8), num_classes=None, num_outputs=3, seed=0)
    assert model(torch.zeros(2, 1, 8, 8)).shape == (2, 3)


CUSTOM = ModelConfig(factory="torch.nn:Linear", args={"in_features": 4, "out_features": 3})


@pytest.mark.parametrize("config", [*(ModelConfig(name=name) for name in SMALL), CUSTOM], ids=[*SMALL, "custom"])
def test_seed_determines_parameters_without_changing_global_rng(config):
    before = torch.get_rng_state()
    first, again, other = (
        models.build(config, in_shape=(1, 8, 8), num_classes=10, seed=seed).state_dict() for seed in (3, 3, 4)
    )
    assert all(map(torch.equal, first.values(), again.values()))
    assert not any(tensor.equal(other[key]) for key, tensor in first.items() if tensor.ndim > 1)
    assert torch.get_rng_state().equal(before)


@pytest.mark.parametrize(
    ("name", "in_shape", "num_classes", "expected"),
    [
        ("resnet20", (3, 32, 32), 10, 269_722),  # He et al., table 6: 0.27 million
        ("resnet18", (3, 32, 32), 10, 11_173_962),  # 11.2 million, as in the common CIFAR variants
        ("resnet50", (3, 64, 64), 200, 23_910_152),
    ],
)
def test_resnets_have_published_parameter_counts(name, in_shape, num_classes, expected):
    with torch.device("meta"):
        network = build(name, in_shape=in_shape, num_classes=num_classes).to("meta")
        assert num_parameters(network) == expected
        assert network(torch.zeros(2, *in_shape)).shape == (2, num_classes)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "in_shape", "resolution"),
    [
        ("resnet18", (3, 32, 32), 4),
        ("resnet18", (3, 64, 64), 8),
        ("resnet50", (3, 64, 64), 4),
        ("resnet50", (3, 32, 32), 4),
    ],
)
def test_resnet_last_stage_has_expected_resolution_on_small_images(name, in_shape, resolution):
    sizes = []
    with torch.device("meta"):
        network = build(name, in_shape=in_shape).to("meta")
        network.layer4.register_forward_hook(lambda module, inputs, output: sizes.append(tuple(output.shape[2:])))
        network(torch.zeros(1, *in_shape))
    assert sizes == [(resolution, resolution)]


@pytest.mark.parametrize("name", RESNETS)
def test_group_norm_replaces_all_batch_norm_layers(name):
    network = build(name, norm="group")
    kinds = {type(module) for module in network.modules()}
    assert nn.GroupNorm in kinds
    assert nn.BatchNorm2d not in kinds
    assert not list(network.buffers())


def test_resnet20_shortcuts_subsample_input_and_zero_pad_channels():
    network = build("resnet20", in_shape=(3, 32, 32))
    shortcuts = [module for module in network.modules() if type(module).__name__ == "_Shortcut"]
    assert len(shortcuts) == 2
    image = torch.rand(1, 16, 8, 8)
    passed = shortcuts[0](image)
    assert passed.shape == (1, 32, 4, 4)
    assert passed[:, :16].equal(image[:, :, ::2, ::2])
    assert not passed[:, 16:].any()


@pytest.mark.parametrize("suffix", [".pt", ".safetensors"])
def test_weights_file_is_loaded_only_into_matching_model(tmp_path, suffix):
    trained, new = build("cnn", seed=1), build("cnn", seed=2)
    path = tmp_path / f"model{suffix}"
    wrapped = nn.DataParallel(trained).state_dict()
    torch.save(wrapped, path) if suffix == ".pt" else save_file(wrapped, path)
    load_weights(new, path)
    assert all(map(torch.equal, new.state_dict().values(), trained.state_dict().values()))
    with pytest.raises(ConfigError, match=r"^model\.weights=.* does not fit this model: .*\"1\.weight\".*\"0\.bias\""):
        load_weights(build("mlp"), path)


@pytest.mark.parametrize("content", [b"", b"no file of torch's", None])
def test_unreadable_weights_file_raises_one_line_error(tmp_path, content):
    path = tmp_path / "model.pt"
    torch.save({"epoch": 3}, path) if content is None else path.write_bytes(content)
    with pytest.raises(ConfigError, match=r"^model\.weights=.*model\.pt (cannot be read|holds no state_dict): .+$"):
        load_weights(build("cnn"), path)
