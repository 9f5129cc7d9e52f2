"""One model out of a checkpoint."""

import io

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from ray_gossip import cli
from ray_gossip.checkpoints.export import export, merged
from ray_gossip.checkpoints.manifest import Manifest, PeerFile, save
from ray_gossip.checkpoints.writer import Writer
from ray_gossip.config import Config
from ray_gossip.config.loading import dump
from ray_gossip.training.averaged import ModelState
from ray_gossip.training.saved_state import in_pieces


@pytest.fixture
def run_dir(tmp_path):
    """Of a run of two peers; the second checkpoint is damaged."""
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "events.jsonl").touch()
    (run_dir / "config.yaml").write_text(dump(Config()))
    for mark in (100, 200):
        weights = [torch.full((2, 3), float(index + mark)) for index in range(2)]
        manifest = checkpoint(run_dir / "checkpoints", mark, weights)
    (run_dir / "checkpoints" / "000000200" / manifest.peers[1].name).write_bytes(b"")
    return run_dir


def checkpoint(place, mark, weights):
    """Of a peer for each of these."""
    models = [{"weight": weight, "unit": torch.tensor([float(index)])} for index, weight in enumerate(weights)]
    return saved(place, mark, [(model, ["weight"]) for model in models])


def saved(place, mark, models):
    """Each with the names of what is averaged."""
    files = []
    for index, (model, averaged) in enumerate(models):
        writer = Writer(str(place), peer_index=index)
        writer.write(mark, {"local_step": mark, "samples": mark, "model": model, "averaged": averaged})
        writer.wait()
        files.append(PeerFile.of(writer.told.get()))
    manifest = Manifest(mark=mark, run_id="a", wall_time=0.0, model={}, num_peers=len(files), peers=tuple(files))
    save(str(place), manifest)
    return manifest


def test_a_mean_in_bfloat16_loses_nothing_on_the_way(tmp_path):
    weights = [torch.tensor([value], dtype=torch.bfloat16) for value in (256.0, 1.0, 1.0, 2.0)]
    model = merged(str(tmp_path), checkpoint(tmp_path, 1, weights))
    assert torch.equal(model["weight"], torch.tensor([65.0], dtype=torch.bfloat16))


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_the_command_writes_the_mean_of_the_latest_that_is_sound_and_overwrites_nothing(run_dir, name, capsys):
    def export(*words):
        return cli.main(["checkpoints", str(run_dir), "--export", *words])

    path = run_dir / name
    assert export(str(path)) == 0
    assert "checkpoint 100" in capsys.readouterr().out
    model = load_file(path) if name.endswith("safetensors") else torch.load(path, weights_only=True)
    assert torch.equal(model["weight"], torch.full((2, 3), 100.5))
    assert torch.equal(model["unit"], torch.tensor([0.0])), "what is not averaged is the first peer's"
    assert export(str(path)) == 2
    assert "is there already" in capsys.readouterr().err
    assert export(f"{run_dir}/other.pt", "--checkpoint", "200") == 2
    assert "no checkpoint 200 that is sound" in capsys.readouterr().err
    assert export(f"{run_dir}/model.onnx") == 2
    assert ".safetensors" in capsys.readouterr().err


class Tied(nn.Module):
    """Its embedding and its last layer are one memory."""

    def __init__(self, value):
        super().__init__()
        self.embedding, self.last = nn.Embedding(3, 2), nn.Linear(2, 3, bias=False)
        self.last.weight = self.embedding.weight
        nn.init.constant_(self.last.weight, value)


class Frozen(Tied):
    """With an adapter that trains."""

    def __init__(self, value):
        super().__init__(0.5)
        self.requires_grad_(False)
        self.adapter = nn.Parameter(torch.tensor([value]))


@pytest.mark.parametrize("kind", [Tied, Frozen])
def test_a_tied_tensor_is_the_mean_by_each_of_its_names(kind, tmp_path):
    models = [kind(float(index)) for index in range(2)]
    manifest = saved(tmp_path, 7, [(model.state_dict(), ModelState(model).names()) for model in models])
    export(str(tmp_path), manifest, tmp_path / "model.safetensors")
    found = load_file(tmp_path / "model.safetensors")
    assert found.keys() == models[0].state_dict().keys()
    assert all((tensor == 0.5).all() for tensor in found.values())


def test_a_model_is_packed_as_its_pieces_are_asked_for_and_never_as_a_whole(monkeypatch):
    monkeypatch.setattr("ray_gossip.training.saved_state._PIECE_BYTES", 100_000)
    state = {"first": torch.randn(1_000_000), "last": torch.zeros(10)}
    pieces = in_pieces(state)
    begin = next(pieces)
    state["last"].fill_(7)  # it is not packed yet
    file = io.BytesIO(b"".join([begin, *pieces]))
    assert len(begin) == 100_000
    loaded = torch.load(file, weights_only=True)
    assert loaded.keys() == state.keys()
    assert all(loaded[name].equal(tensor) for name, tensor in state.items())


def test_what_cannot_be_saved_is_no_file_that_is_whole():
    with pytest.raises(TypeError, match="cannot pickle"):
        list(in_pieces({"weight": torch.ones(3), "lines": (line for line in "ab")}))
