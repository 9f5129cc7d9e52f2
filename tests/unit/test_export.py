"""One model out of a checkpoint."""

import io

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from ray_gossip import cli
from ray_gossip.checkpoints.export import averaged_state_dict, export
from ray_gossip.config import Config
from ray_gossip.config.loading import dump
from ray_gossip.training.averaged import ModelState
from ray_gossip.training.saved_state import in_pieces
from tests.unit.test_checkpoints import write_checkpoint


@pytest.fixture
def run_dir(tmp_path):
    """A run of two peers whose second checkpoint is damaged."""
    (tmp_path / "events.jsonl").touch()
    (tmp_path / "config.yaml").write_text(dump(Config()))
    for step in (100, 200):
        weights = [torch.full((2, 3), float(index + step)) for index in range(2)]
        manifest = write_checkpoint(tmp_path / "checkpoints", step, states_with(weights))
    (tmp_path / "checkpoints" / "000000200" / manifest.peers[1].name).write_bytes(b"")
    return tmp_path


def states_with(weights):
    return [
        {"model": {"weight": weight, "unit": torch.tensor([float(index)])}, "averaged": ["weight"]}
        for index, weight in enumerate(weights)
    ]


def test_a_bfloat16_mean_is_summed_without_loss(tmp_path):
    weights = [torch.tensor([value], dtype=torch.bfloat16) for value in (256.0, 1.0, 1.0, 2.0)]
    model = averaged_state_dict(str(tmp_path), write_checkpoint(tmp_path, 1, states_with(weights)))
    assert torch.equal(model["weight"], torch.tensor([65.0], dtype=torch.bfloat16))


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_export_writes_the_mean_of_the_latest_intact_checkpoint_and_overwrites_nothing(run_dir, name, capsys):
    def export(*words):
        return cli.main(["checkpoints", str(run_dir), "--export", *words])

    path = run_dir / name
    assert export(str(path)) == 0
    assert "checkpoint 100" in capsys.readouterr().out
    model = load_file(path) if name.endswith("safetensors") else torch.load(path, weights_only=True)
    assert torch.equal(model["weight"], torch.full((2, 3), 100.5))
    assert torch.equal(model["unit"], torch.tensor([0.0])), "tensors that are not averaged come from the first peer"
    assert export(str(path)) == 2
    assert "already exists" in capsys.readouterr().err
    assert export(f"{run_dir}/other.pt", "--checkpoint", "200") == 2
    assert "no checkpoint 200 that is sound" in capsys.readouterr().err
    assert export(f"{run_dir}/model.onnx") == 2
    assert ".safetensors" in capsys.readouterr().err


class Tied(nn.Module):
    """Ties its embedding to its last layer."""

    def __init__(self, value):
        super().__init__()
        self.embedding, self.last = nn.Embedding(3, 2), nn.Linear(2, 3, bias=False)
        self.last.weight = self.embedding.weight
        nn.init.constant_(self.last.weight, value)


class Frozen(Tied):
    """Freezes the tied layers, and trains an adapter."""

    def __init__(self, value):
        super().__init__(0.5)
        self.requires_grad_(False)
        self.adapter = nn.Parameter(torch.tensor([value]))


@pytest.mark.parametrize("kind", [Tied, Frozen])
def test_a_tied_tensor_is_exported_as_the_mean_under_each_name(kind, tmp_path):
    models = [kind(float(index)) for index in range(2)]
    states = [{"model": model.state_dict(), "averaged": ModelState(model).names()} for model in models]
    manifest = write_checkpoint(tmp_path, 7, states)
    export(str(tmp_path), manifest, tmp_path / "model.safetensors")
    found = load_file(tmp_path / "model.safetensors")
    assert found.keys() == models[0].state_dict().keys()
    assert all((tensor == 0.5).all() for tensor in found.values())


def test_a_model_is_serialized_lazily_in_pieces(monkeypatch):
    monkeypatch.setattr("ray_gossip.training.saved_state._PIECE_BYTES", 100_000)
    state = {"first": torch.randn(1_000_000), "last": torch.zeros(10)}
    pieces = in_pieces(state)
    begin = next(pieces)
    state["last"].fill_(7)  # not serialized yet
    file = io.BytesIO(b"".join([begin, *pieces]))
    assert len(begin) == 100_000
    loaded = torch.load(file, weights_only=True)
    assert loaded.keys() == state.keys()
    assert all(loaded[name].equal(tensor) for name, tensor in state.items())


def test_an_error_during_serialization_is_raised():
    with pytest.raises(TypeError, match="cannot pickle"):
        list(in_pieces({"weight": torch.ones(3), "lines": (line for line in "ab")}))
