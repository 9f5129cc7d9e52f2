"""A resumed run starts from its saved config."""

from __future__ import annotations

from dataclasses import replace

import pytest

from ray_gossip import GossipTrainer, cli
from ray_gossip.api import launch
from ray_gossip.checkpoints.manifest import save_manifest
from ray_gossip.checkpoints.position import BlockSet, EpochLayout, Position, SavedPosition
from ray_gossip.config.loading import dump, load
from ray_gossip.driver.resume import (
    config_for_resume,
    describe_config_changes,
    prepare_starting_point,
    summary_if_finished,
)
from ray_gossip.errors import ConfigError
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.checkpoints.test_checkpoints import write_checkpoint
from tests.unit.migrations.earlier_files import store_as_before

SECRET = ("data.factory=a:b", "data.args.hf_token=first-secret")


def save_run(run_dir, *overrides):
    config = load(None, overrides)
    (run_dir / "config.yaml").write_text(dump(config))
    (run_dir / "events.jsonl").touch()
    return config


@pytest.mark.parametrize(
    ("in_file", "overrides", "length", "is_kept"),
    [
        ("epochs: 1", [], "train.epochs=2.5", True),
        ("steps: 9000", [], "train.epochs=2.5", True),
        ("epochs: 3", [], "train.epochs=3", False),
        ("", [], "train.epochs=2.5", False),
        ("epochs: 3", ["train.epochs=2"], "train.epochs=2", False),
        ("epochs: 3", ["train.steps=7"], "train.steps=7", False),
    ],
)
def test_only_override_shortens_run(tmp_path, in_file, overrides, length, is_kept):
    save_run(tmp_path, "train.epochs=2.5", "train.eval_every=7")
    (tmp_path / "file.yaml").write_text(f"train: {{{in_file}}}")
    config, notices = config_for_resume(tmp_path, tmp_path / "file.yaml", overrides)
    assert (config.train.length_setting, config.train.eval_every, bool(notices)) == (length, 7, is_kept)


def test_changes_are_described_without_secrets(tmp_path):
    save_run(tmp_path, *SECRET)
    config, _ = config_for_resume(tmp_path, None, ["data.args.hf_token=other-secret", "train.local_steps=5"])
    assert config.data.args == {"hf_token": "other-secret"}
    assert describe_config_changes(config, tmp_path) == ["changing train.local_steps from 1000 to 5"]


@pytest.mark.parametrize(
    ("saved", "error"), [(SECRET, "set data.args.hf_token="), (["train.loop=__main__:f"], "run that script")]
)
def test_what_is_not_saved_is_asked_for(tmp_path, capsys, saved, error):
    save_run(tmp_path, *saved)
    assert cli.main(["train", "--resume", "--run-dir", str(tmp_path)]) == 2
    assert error in capsys.readouterr().err


@pytest.mark.parametrize("command", ["train", "chaos"])
def test_command_and_trainer_start_from_saved_config(tmp_path, monkeypatch, command):
    saved = save_run(tmp_path, "seed=5", "train.steps=70")
    configs = []
    monkeypatch.setattr(launch, "train", lambda config, **_: configs.append(config))
    assert cli.main([command, "--resume", "--run-dir", str(tmp_path)]) == 0
    assert configs[0].seed == 5
    assert GossipTrainer(run_dir=tmp_path, resume=True).config == saved
    shorter = GossipTrainer(config={"train": {"steps": 9}}, run_dir=tmp_path, resume=True).config
    assert (shorter.seed, shorter.train.steps) == (5, 9)


@pytest.mark.parametrize(("below", "enough"), [("epochs=1.14", "epochs=1.15"), ("steps=22", "steps=23")])
def test_length_below_work_is_refused_and_earlier_config_is_kept(tmp_path, below, enough):
    saved = save_run(tmp_path, "train.epochs=9")
    position = Position(EpochLayout(1000, 0, True, 1000, 100, 50), 10, BlockSet(12, 1), {10: 1050})
    manifest = write_checkpoint(tmp_path / "checkpoints", 100, model=saved.model.model_dump(mode="json"))
    positions = (SavedPosition(position).to_state_dict(),)
    save_manifest(str(tmp_path / "checkpoints"), replace(manifest, positions=positions))
    with pytest.raises(ConfigError, match=f"trained on 1,150 samples, .* train.{below}: raise it"):
        prepare_starting_point(load(None, [f"train.{below}"]), tmp_path, run_id="a", resume=True)
    assert not prepare_starting_point(saved, tmp_path, run_id="a", resume=True)[1].replaces_config
    assert prepare_starting_point(load(None, [f"train.{enough}"]), tmp_path, run_id="a", resume=True)[1].replaces_config


def save_finished_run(run_dir, *overrides):
    config = load(None, overrides)
    with RunLog(run_dir, Observer(config), run_id="a") as log:
        log.write_summary(model=log.save_file("model.pt", b"a model"))
    write_checkpoint(run_dir / "checkpoints", 100, model=config.model.model_dump(mode="json"))


@pytest.mark.parametrize("kind", ["train.steps=100", "train.loop=a:b"])
@pytest.mark.parametrize(
    "change",
    ["gossip.alpha=0.25", "optimizer.lr=0.5", "seed=1", "swarm.num_peers=3", "emulate.slowdown=2", "checkpoint.keep=9"],
)
def test_finished_run_refuses_a_changed_key_and_stays_as_it_is(tmp_path, capsys, kind, change):
    save_finished_run(tmp_path, kind)
    before = {path: path.read_bytes() for path in tmp_path.glob("*.*")}
    assert cli.main(["train", change, "--resume", "--run-dir", str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"has finished, so changing {change.partition('=')[0]} from " in line
    assert {path: path.read_bytes() for path in tmp_path.glob("*.*")} == before


@pytest.mark.parametrize("change", ["seed=0", "silence=pace", "tracking.project=p", "module_path=moved"])
def test_finished_run_takes_keys_that_do_not_concern_its_training(tmp_path, change):
    save_finished_run(tmp_path)
    assert summary_if_finished(config_for_resume(tmp_path, None, [change])[0], tmp_path)["run_id"] == "a"


def test_finished_run_of_an_earlier_version_takes_its_own_config(tmp_path):
    save_finished_run(tmp_path, "gossip.min_group_size=2")
    file = store_as_before(tmp_path / "config.yaml", "gossip.delay", "data.holdout")
    config, _ = config_for_resume(tmp_path, file)
    assert describe_config_changes(config, tmp_path) == []
    assert summary_if_finished(config, tmp_path)["run_id"] == "a"


@pytest.mark.parametrize("change", ["seed=1", "model.weights=other.pt", "data.holdout=0.1"])
def test_checkpoint_refuses_another_beginning(tmp_path, change):
    save_finished_run(tmp_path)
    config, _ = config_for_resume(tmp_path, None, ["train.local_steps=5000", change])
    with pytest.raises(ConfigError, match=change.partition("=")[0]):
        prepare_starting_point(config, tmp_path, run_id="b", resume=True)


@pytest.mark.parametrize("weights", ["moved.pt", "null"])
def test_run_resumes_after_its_first_weights_have_moved(tmp_path, weights):
    save_finished_run(tmp_path, f"model.weights={tmp_path}/gone.pt")
    config, _ = config_for_resume(tmp_path, None, ["train.local_steps=5000", f"model.weights={weights}"])
    assert prepare_starting_point(config, tmp_path, run_id="b", resume=True)[1].manifest.mark == 100


def test_finished_run_is_extended_by_more_shared_steps(tmp_path):
    save_finished_run(tmp_path, "train.steps=100")
    assert summary_if_finished(load(None, ["train.steps=101"]), tmp_path) is None
    with pytest.raises(ConfigError, match=r"set train\.steps above 100"):
        summary_if_finished(load(None, ["train.steps=99"]), tmp_path)
