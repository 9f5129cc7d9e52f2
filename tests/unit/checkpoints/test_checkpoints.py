"""Checkpoints without a swarm: the manifest, the writer, resuming and exporting."""

import io
import json
import re
import time
from functools import partial
from queue import Queue

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from ray_gossip import cli
from ray_gossip.checkpoints import manifest as manifests
from ray_gossip.checkpoints.best import best_checkpoint_candidates
from ray_gossip.checkpoints.export import averaged_state_dict, write_export
from ray_gossip.checkpoints.manifest import (
    BUSY,
    Manifest,
    PeerFile,
    assign_files_to_peers,
    describe_checkpoint_damage,
    latest_intact_manifest,
    list_manifests,
    prune_checkpoints,
    save_manifest,
)
from ray_gossip.checkpoints.writer import CheckpointSaver, CheckpointWriter, load_peer_file
from ray_gossip.config.loading import dump
from ray_gossip.config.schema import Config, parse
from ray_gossip.driver.resume import summary_if_finished
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.mixing.worth import Worth
from ray_gossip.state.checkpoint_state import serialize_in_chunks
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog

MODEL = {"name": "mlp"}


def write_checkpoint(place, step, states=({}, {}), *, model=MODEL, run_id="r", **fields):
    """Writes a complete checkpoint, with one peer for each of `states`."""
    files = []
    for index, state in enumerate(states):
        writer = CheckpointWriter(str(place), peer_index=index)
        writer.write(step, {"local_step": step, "samples": 10 * step + index, **state})
        writer.wait()
        files.append(PeerFile.from_saved_record(writer.records.get()))
    manifest = Manifest(
        mark=step, run_id=run_id, wall_time=time.time(), model=model, num_peers=len(files), peers=tuple(files), **fields
    )
    save_manifest(str(place), manifest)
    return manifest


class TestManifest:
    def test_only_folders_with_manifest_are_listed_as_checkpoints(self, tmp_path):
        first, second = write_checkpoint(tmp_path, 100), write_checkpoint(tmp_path, 1000)
        (tmp_path / "000002000").mkdir()
        (tmp_path / "²").mkdir()  # a digit to str.isdigit, but not to int
        assert list_manifests(str(tmp_path)) == [second, first]
        assert list_manifests(str(tmp_path / "nowhere")) == []
        assert describe_checkpoint_damage(str(tmp_path), second) == ""
        assert load_peer_file(str(tmp_path), 1000, second.peers[1].name)["samples"] == 10001

    @pytest.mark.parametrize(
        "content", [b"", b"{", b"[]", b'{"mark": 5}', b"\xff\xfe", pytest.param(b"[" * 200_000, id="nested")]
    )
    def test_corrupt_manifest_is_reported_and_previous_checkpoint_is_used(self, tmp_path, content):
        before = write_checkpoint(tmp_path, 100)
        write_checkpoint(tmp_path, 200)
        (tmp_path / "000000200" / "manifest.json").write_bytes(content)
        notices = []
        assert latest_intact_manifest(str(tmp_path), model=MODEL, notices=notices) == before
        assert len(notices) == 1
        assert notices[0].startswith("skipping checkpoint 200: its manifest is damaged")

    def test_checkpoint_with_different_model_or_corrupt_files_is_skipped(self, tmp_path):
        before = write_checkpoint(tmp_path, 100)
        for step in (200, 300, 400):
            write_checkpoint(tmp_path, step)
        write_checkpoint(tmp_path, 500, model={"name": "cnn"})
        next((tmp_path / "000000200").glob("peer-00-*")).unlink()
        file = next((tmp_path / "000000300").glob("peer-01-*"))
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.write_bytes(content)
        file = next((tmp_path / "000000400").glob("peer-01-*"))
        file.write_bytes(file.read_bytes()[:-100])
        notices = []
        assert latest_intact_manifest(str(tmp_path), model=MODEL, notices=notices) == before
        expected = ["500: .*different model", "400: .*bytes instead of", "300: .*checksum differs", "200: .*read"]
        for notice, pattern in zip(notices, expected, strict=True):
            assert re.search(pattern, notice), notice

    def test_prune_keeps_latest_best_and_in_progress_checkpoints(self, tmp_path):
        for step, accuracy in ((100, 0.5), (200, 0.9), (300, 0.7), (400, 0.8)):
            write_checkpoint(tmp_path, step, metrics={"accuracy": accuracy})
        (tmp_path / "000000050").mkdir()  # left by a peer that was lost while saving
        (tmp_path / "000000500").mkdir()
        own = prune_checkpoints(
            str(tmp_path), [100, 200, 300, 400], keep=2, best=partial(best_checkpoint_candidates, "max:accuracy")
        )
        assert [each.mark for each in own] == [200, 300, 400]
        assert manifests.list_checkpoint_folder_steps(str(tmp_path)) == [500, 400, 300, 200]

    def test_prune_deletes_only_own_checkpoints(self, tmp_path):
        """Such as those that `--resume` skipped: they may be damaged, and must not displace intact ones."""
        for step in (100, 150, 200, 300):
            write_checkpoint(tmp_path, step)
        (tmp_path / "2023").mkdir()
        assert [each.mark for each in prune_checkpoints(str(tmp_path), [150], keep=1)] == [150]
        assert manifests.list_checkpoint_folder_steps(str(tmp_path)) == [300, 200, 150, 100]
        assert (tmp_path / "2023").is_dir()

    @pytest.mark.parametrize(
        ("key", "value"),
        [
            ("name", "../../evil.pt"),
            ("name", "/etc/passwd"),
            ("name", "peer-00\0.pt"),
            ("samples", -5),
            ("samples", 10**30),
            ("samples", True),
            ("local_step", "7"),
            ("peer_index", 1),
        ],
    )
    def test_manifest_with_invalid_peer_entry_is_skipped_as_corrupt(self, tmp_path, key, value):
        before = write_checkpoint(tmp_path, 100)
        write_checkpoint(tmp_path, 200)
        file = tmp_path / "000000200" / "manifest.json"
        values = json.loads(file.read_text())
        values["peers"][0][key] = value
        file.write_text(json.dumps(values))
        notices = []
        assert latest_intact_manifest(str(tmp_path), model=MODEL, notices=notices) == before
        assert notices[0].startswith("skipping checkpoint 200: its manifest is damaged: ")


@given(
    samples=st.lists(st.integers(0, 10**9), min_size=1, max_size=9),
    num_peers=st.integers(1, 12),
    lost=st.integers(0, 2),
)
def test_assigning_checkpoint_files_to_any_number_of_peers_keeps_total_sample_count(samples, num_peers, lost):
    files = tuple(
        PeerFile(peer_index=index, name=f"{index}", num_bytes=0, digest="", local_step=5, samples=count)
        for index, count in enumerate(samples)
    )
    before = len(samples) + lost
    manifest = Manifest(
        mark=5, run_id="", wall_time=0.0, model={}, num_peers=before, peers=files, other_samples=17 * lost
    )
    assignments = assign_files_to_peers("place", manifest, num_peers=num_peers)
    assert len(assignments) == num_peers
    assert sum(assignment.samples for assignment in assignments) == sum(samples) + 17 * lost
    assert {int(assignment.name) for assignment in assignments} == set(range(min(len(samples), num_peers)))
    for index, assignment in enumerate(assignments):
        assert assignment.is_same_shard == (num_peers == before and int(assignment.name) == index)
    if num_peers == before and not lost:
        assert [assignment.samples for assignment in assignments] == samples


class TestWriter:
    def test_busy_writer_skips_checkpoint_without_copying_state(self, tmp_path):
        saving, entered, release = (
            CheckpointSaver(str(tmp_path), every_steps=1, peer_index=0),
            Queue[None](),
            Queue[None](),
        )

        class Slow:
            def __reduce__(self):
                entered.put(None)
                release.get(timeout=10)
                return (dict, ())

        saving.after_step(1, lambda: {"local_step": 1, "samples": 1, "slow": Slow()})
        entered.get(timeout=10)
        saving.after_step(2, lambda: pytest.fail("it made a copy"))
        release.put(None)
        saving.wait_for_write()
        assert [(saved.mark, saved.cause) for saved in saving.take_records()] == [(2, BUSY), (1, "")]

    def test_writer_reports_failed_write(self, tmp_path):
        (tmp_path / "000000001").write_text("in the way")
        writer = CheckpointWriter(str(tmp_path), peer_index=0)
        writer.write(1, {"local_step": 1, "samples": 1})
        writer.wait()
        assert writer.records.get(timeout=10).cause.startswith("could not be saved: ")

    @pytest.mark.parametrize("value", [torch.nan, torch.inf])
    def test_writer_rejects_non_finite_parameters(self, tmp_path, value):
        """They would spoil the mean. A mask, however, is infinite on purpose."""
        writer, mask = CheckpointWriter(str(tmp_path), peer_index=3), torch.tensor([0.0, -torch.inf])
        for step, weight in enumerate((torch.ones(2), torch.tensor([1.0, value]))):
            model = {"weight": weight, "mask": mask}
            writer.write(step, {"local_step": 1, "samples": 1, "model": model, "averaged": ["weight"]})
            writer.wait()
        causes = [writer.records.get(timeout=10).cause for _ in range(2)]
        assert causes == ["", "could not be saved: the parameters of peer 3 are not finite"]
        assert not (tmp_path / "000000001").exists()

    def test_unreadable_checkpoint_file_raises_error_naming_it(self, tmp_path):
        (tmp_path / "000000001").mkdir()
        (tmp_path / "000000001" / "peer-00.pt").write_bytes(b"no checkpoint")
        with pytest.raises(SwarmError, match=r"checkpoint 1: peer-00\.pt cannot be read"):
            load_peer_file(str(tmp_path), 1, "peer-00.pt")


def test_checkpoint_config_has_defaults_and_rejects_invalid_values():
    assert parse({}).checkpoint.every_s == 600
    by_steps = parse({"checkpoint": {"every_steps": 50}}).checkpoint
    assert (by_steps.every_s, by_steps.every_steps, by_steps.is_enabled) == (None, 50, True)
    assert not parse({"checkpoint": {"every_s": None}}).checkpoint.is_enabled
    assert parse(parse({"checkpoint": {"every_steps": 50}}).model_dump()).checkpoint == by_steps
    with pytest.raises(ConfigError, match="both set"):
        parse({"checkpoint": {"every_s": 600, "every_steps": 5}})  # the default of every_s
    for wrong in ({"every_s": 5, "every_steps": 5}, {"best_by": "accuracy"}, {"keep": 0}, {"every_s": 0}):
        with pytest.raises(ConfigError, match="checkpoint"):
            parse({"checkpoint": wrong})


def test_checkpoints_command_exits_3_if_latest_checkpoint_is_corrupt(tmp_path):
    with RunLog(tmp_path, Observer(parse({})), run_id="a"):
        pass
    for step in (100, 200):
        write_checkpoint(tmp_path / "checkpoints", step)
    assert cli.main(["checkpoints", str(tmp_path)]) == 0
    (tmp_path / "checkpoints" / "000000200" / "manifest.json").write_text("{")
    assert cli.main(["checkpoints", str(tmp_path)]) == 3


def test_extending_finished_run_requires_more_steps_and_checkpoint(tmp_path):
    def config_with(**train):
        return parse({"train": {"local_steps": 100, **train}})

    with RunLog(tmp_path, Observer(config_with()), run_id="a") as log:
        log.write_summary(model=log.save_file("model.pt", b"a model"))
    summary = summary_if_finished(config_with(), tmp_path)
    assert summary is not None
    assert summary["run_id"] == "a"
    for fewer in ({"local_steps": 90}, {"eval_every": 7}):
        with pytest.raises(ConfigError, match=r"set train\.local_steps above 100"):
            summary_if_finished(config_with(**fewer), tmp_path)
    with pytest.raises(ConfigError, match=r"without a checkpoint .* set model\.weights=.*/model\.pt"):
        summary_if_finished(config_with(local_steps=200), tmp_path)
    write_checkpoint(tmp_path / "checkpoints", 100)
    assert summary_if_finished(config_with(local_steps=200), tmp_path) is None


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


def test_bfloat16_weights_are_averaged_without_accumulation_error(tmp_path):
    weights = [torch.tensor([value], dtype=torch.bfloat16) for value in (256.0, 1.0, 1.0, 2.0)]
    model = averaged_state_dict(str(tmp_path), write_checkpoint(tmp_path, 1, states_with(weights)))
    assert torch.equal(model["weight"], torch.tensor([65.0], dtype=torch.bfloat16))


@pytest.mark.parametrize(
    "first",
    [
        pytest.param({"generation": 0, "worth": Worth(90_000, 900)}, id="earlier generation"),
        pytest.param({"generation": 1, "worth": Worth(30_000, 100, max_lag=64)}, id="lags"),
        pytest.param({"generation": 1, "worth": Worth(30_000, 900, parted_at_ms=10, step_ms=200)}, id="was cut off"),
    ],
)
def test_export_and_resume_with_fewer_peers_leave_out_outdated_model(tmp_path, first):
    current = {"generation": 1, "worth": Worth(60_000, 300, step_ms=200, max_lag=64)}
    states = states_with(torch.tensor([[100.0], [1.0], [3.0]]))
    for state, each in zip(states, [first, current, current], strict=True):
        state |= each | {"worth": tuple(each["worth"])}
    write_checkpoint(tmp_path, 1, states)
    (manifest,) = list_manifests(str(tmp_path))

    def assigned(num_peers):
        names = [each.name for each in manifest.peers]
        return [names.index(each.name) for each in assign_files_to_peers("", manifest, num_peers=num_peers)]

    assert averaged_state_dict(str(tmp_path), manifest) == {"weight": 2.0, "unit": 1.0}
    assert [assigned(1), assigned(2), assigned(4)] == [[1], [1, 1], [1, 1, 2, 2]]
    assert assigned(3) == [0, 1, 2], "its own peer keeps its shard, and rounds replace the model"


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_export_writes_mean_of_latest_intact_checkpoint_and_never_overwrites(run_dir, name, capsys):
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
    assert "has no valid checkpoint 200" in capsys.readouterr().err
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


class Recomputed(Tied):
    """Uses activation checkpointing, whose wrapper is missing from the keys of the state_dict."""

    def __init__(self, value):
        super().__init__(value)
        self.last = checkpoint_wrapper(self.last)


@pytest.mark.parametrize("kind", [Tied, Frozen, Recomputed])
def test_export_writes_mean_of_tied_tensor_under_each_name(kind, tmp_path):
    models = [kind(float(index)) for index in range(2)]
    states = [{"model": model.state_dict(), "averaged": ModelState(model).averaged_names()} for model in models]
    manifest = write_checkpoint(tmp_path, 7, states)
    write_export(averaged_state_dict(str(tmp_path), manifest), tmp_path / "model.safetensors")
    found = load_file(tmp_path / "model.safetensors")
    assert found.keys() == models[0].state_dict().keys()
    assert all((tensor == 0.5).all() for tensor in found.values())


def test_state_dict_is_serialized_lazily_in_chunks(monkeypatch):
    monkeypatch.setattr("ray_gossip.state.checkpoint_state._PIECE_BYTES", 100_000)
    state = {"first": torch.randn(1_000_000), "last": torch.zeros(10)}
    pieces = serialize_in_chunks(state)
    begin = next(pieces)
    state["last"].fill_(7)  # not serialized yet
    file = io.BytesIO(b"".join([begin, *pieces]))
    assert len(begin) == 100_000
    loaded = torch.load(file, weights_only=True)
    assert loaded.keys() == state.keys()
    assert all(loaded[name].equal(tensor) for name, tensor in state.items())


def test_serialization_error_propagates_to_caller():
    with pytest.raises(TypeError, match="cannot pickle"):
        list(serialize_in_chunks({"weight": torch.ones(3), "lines": (line for line in "ab")}))


def test_finished_run_is_recognized_despite_masked_secret_in_config(tmp_path):
    config = parse({"data": {"factory": "a:b", "args": {"token": "hunter2-finished"}}})
    with RunLog(tmp_path, Observer(config), run_id="a") as log:
        log.write_summary(model=log.save_file("model.pt", b"a model"))
    assert summary_if_finished(config, tmp_path)["run_id"] == "a"
