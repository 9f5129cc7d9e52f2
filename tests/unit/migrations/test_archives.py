"""The runs and sweeps of every stored format open whole. `tests/job/test_stored_runs.py` resumes them."""

import json

import pytest
import torch

import ray_gossip
from ray_gossip import cli
from ray_gossip.checkpoints.manifest import list_manifests
from ray_gossip.config.loading import dump, load
from ray_gossip.migrations import FORMAT, FormatError
from ray_gossip.telemetry.replay import replay_run
from tests.stored import ARCHIVES, archive_name, unpack


@pytest.fixture(scope="module", params=ARCHIVES, ids=archive_name)
def runs(request, tmp_path_factory):
    return unpack(request.param, tmp_path_factory.mktemp("stored"))


def test_there_is_an_archive_of_each_earlier_format():
    assert {f"format-{number}" for number in range(1, FORMAT)} <= {*map(archive_name, ARCHIVES)}


def test_every_event_is_read(runs):
    logs = [*runs.glob("*/events.jsonl"), *runs.glob("sweep/*/events.jsonl")]
    assert len(logs) > 3
    assert [replay_run(log.parent).num_unreadable_lines for log in logs] == [0] * len(logs)


def test_every_config_is_stored_again_as_it_was_read(runs, tmp_path):
    for file in [*runs.rglob("config.yaml"), *runs.glob("sweep/best.yaml")]:
        (tmp_path / "again.yaml").write_text(dump(load(file)))
        assert load(tmp_path / "again.yaml") == load(file)


@pytest.mark.thorough
def test_commands_show_the_stored_results(runs, capsys):
    accuracy = json.loads((runs / "finished/summary.json").read_text())["merged_accuracy"]
    for command, folder, expected in [
        ("status", "finished", f"{accuracy:.4f}"),
        ("why", "finished", "averaged"),
        ("status", "interrupted", "is saved: continue it with --resume"),
        ("status", "sweep", "trial"),
    ]:
        assert cli.main([command, str(runs / folder)]) == (3 if folder == "interrupted" else 0)
        assert expected in capsys.readouterr().out


@pytest.mark.thorough
def test_model_and_checkpoint_load(runs, tmp_path):
    model = ray_gossip.load_model(runs / "finished")
    assert model(torch.zeros(1, 1, 8, 8)).shape == (1, 10)

    assert cli.main(["checkpoints", str(runs / "interrupted"), "--export", str(tmp_path / "out.pt")]) == 0
    model.load_state_dict(torch.load(tmp_path / "out.pt", weights_only=True))
    for place in (runs / "interrupted/checkpoints", tmp_path / "out.pt"):
        torch.testing.assert_close(ray_gossip.load_model(place).state_dict(), model.state_dict())


def test_checkpoint_of_a_later_format_is_not_skipped_as_damaged(tmp_path):
    place = unpack(ARCHIVES[-1], tmp_path) / "interrupted/checkpoints"
    (file,) = place.glob("*/manifest.json")
    file.write_text(json.dumps({"format": FORMAT + 1}))
    with pytest.raises(FormatError, match=f"manifest.json has format {FORMAT + 1}"):
        list_manifests(str(place))
