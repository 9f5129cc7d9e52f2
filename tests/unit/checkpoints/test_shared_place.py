"""Runs that share a `checkpoint.place` read and delete only their own checkpoints."""

import json
import shutil
from dataclasses import asdict
from itertools import count
from pathlib import Path

import pytest

from ray_gossip import GossipTrainer, cli
from ray_gossip.checkpoints.manifest import list_checkpoint_folder_steps, list_manifests, prune_checkpoints
from ray_gossip.config.schema import parse
from ray_gossip.driver.resume import COMMAND_LINE, PYTHON, checkpoint_place, prepare_starting_point
from ray_gossip.errors import ConfigError
from ray_gossip.system import storage
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.checkpoints.test_checkpoints import write_checkpoint


class Runs:
    """Starts runs as the driver does, and saves checkpoints in place of their peers."""

    def __init__(self, place):
        self.place = place
        self.config = parse({"swarm": {"num_peers": 2}, "checkpoint": {"place": place}})
        self._model = self.config.model.model_dump(mode="json")
        self._ids = (f"id{number}" for number in count())

    def run(self, run_dir, *steps, resume=True, **options):
        """Saves these checkpoints and keeps only the last. Returns the step that it resumed from, or None."""
        run_id = next(self._ids)
        run_dir.mkdir(parents=True, exist_ok=True)
        folder, start = prepare_starting_point(self.config, run_dir, run_id=run_id, resume=resume, **options)
        with RunLog(run_dir, Observer(self.config), run_id=run_id):
            for step in steps:
                write_checkpoint(folder, step, model=self._model, run_id=run_id)
        prune_checkpoints(folder, sorted(list_checkpoint_folder_steps(folder)), keep=1)
        return start.manifest and start.manifest.mark

    def run_old_version(self, run_dir, step):
        """Leaves what version 0.1 left, and returns the folder of the checkpoints."""
        folder = storage.join_path(self.place, run_dir.name)
        manifest = write_checkpoint(folder, step, model=self._model, run_id=next(self._ids))
        with RunLog(run_dir, Observer(self.config), run_id=manifest.run_id):
            saved = [{"event": "Saved", "wall_time": 1.0, "mark": step, **asdict(peer)} for peer in manifest.peers]
        (run_dir / "events.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in saved))
        return folder

    def steps(self, run_dir):
        return [manifest.mark for manifest in list_manifests(checkpoint_place(self.config, run_dir))]


@pytest.fixture(params=["", "file://"], ids=["folder", "uri"])
def runs(request, tmp_path):
    return Runs(f"{request.param}{tmp_path}/place")


@pytest.fixture
def first(tmp_path):
    return tmp_path / "lr0.1" / "run"


@pytest.fixture
def second(tmp_path):
    (tmp_path / "lr0.001").mkdir()
    return tmp_path / "lr0.001" / "run"


@pytest.mark.thorough
@pytest.mark.parametrize("resume", [True, False])
def test_new_run_with_same_name_starts_from_scratch(runs, first, second, resume):
    runs.run(first, 100)
    assert runs.run(second, 200, 300, resume=resume) is None
    assert (runs.run(first), runs.run(second)) == (100, 300)


def test_resumed_run_deletes_its_older_checkpoints(runs, first, tmp_path):
    runs.run(first, 100)
    assert runs.run(first, 200) == 100
    assert [path.name for path in tmp_path.glob("place/*/*")] == ["000000200"]


def test_run_resumes_after_run_dir_is_renamed(runs, first, tmp_path):
    runs.run(first, 100)
    moved = first.rename(tmp_path / "other name?#%41")
    assert cli.main(["checkpoints", str(moved)]) == 0
    assert runs.run(moved) == 100
    assert runs.run(moved, 200) == 100
    assert runs.run(moved) == 200


def test_new_run_reusing_path_keeps_checkpoints_of_moved_run(runs, first, second):
    runs.run(first, 100)
    first.rename(second)
    runs.run(first, 200, 300)
    assert runs.run(second) == 100


def test_copied_run_and_original_keep_separate_checkpoints(runs, first, second):
    runs.run(first, 100)
    shutil.copytree(first, second)
    assert runs.run(second, 200, 300) == 100
    assert runs.run(first, 150) == 100
    assert (runs.steps(first), runs.steps(second)) == ([150], [300])


def test_copied_run_rejects_checkpoint_that_original_saved_after_copying(runs, first, second):
    runs.run(first, 100)
    shutil.copytree(first, second)
    runs.run(first, 200)
    with pytest.raises(ConfigError, match="checkpoint 200: it was saved by another run"):
        runs.run(second)


def test_run_resumes_after_each_deletion_of_run_dir(runs, first, second):
    runs.run(first, 100)
    runs.run(second, 900)
    for saves, expected in (((), 100), ((200,), 100), ((), 200)):
        shutil.rmtree(first)
        assert runs.run(first, *saves) == expected
    assert runs.run(first) == 200


@pytest.mark.parametrize(
    ("terms", "text"), [(COMMAND_LINE, "--resume, .* --run-dir"), (PYTHON, "resume=True, .* run_dir")]
)
def test_existing_checkpoints_without_resume_raise_error_with_resume_hint(runs, first, terms, text):
    runs.run(first, 100)
    shutil.rmtree(first)
    with pytest.raises(ConfigError, match=f"already holds checkpoints: continue with {text}"):
        runs.run(first, resume=False, terms=terms)


def test_gossip_trainer_suggests_resume_if_run_dir_holds_a_run(runs, first):
    runs.run(first, 100)
    with pytest.raises(ConfigError, match=r"^run_dir .* already holds a run: add resume=True"):
        GossipTrainer(run_dir=first, verbose=False).fit()


def test_resume_instructions_use_cli_or_python_syntax_to_match_caller():
    assert COMMAND_LINE.resume_instructions(Path("my run")).endswith("--run-dir 'my run' --resume")
    assert PYTHON.resume_instructions(Path("it's")) == """give GossipTrainer run_dir="it's" and resume=True"""


def test_trial_checkpoints_are_identified_by_tune_storage_path(runs, first, second, tmp_path):
    runs.run(first, 100, trial_path="bucket/a/trial")
    assert runs.run(second, trial_path="bucket/a/trial") == 100
    assert runs.run(tmp_path / "b" / "run", trial_path="bucket/b/trial") is None
    assert runs.run(tmp_path / "c" / "run", trial_path="bucket/a/trial", resume=False) is None


def test_run_with_relative_run_dir_resumes_in_next_ray_job(runs, tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    for job, expected in (("a", None), ("b", 100)):
        (tmp_path / job).mkdir()
        monkeypatch.chdir(tmp_path / job)
        assert runs.run(Path("runs/long"), 100) == expected


@pytest.mark.thorough
@pytest.mark.parametrize("fate", ["unchanged", "renamed", "lost"])
def test_run_resumes_from_legacy_checkpoint_folder(runs, first, tmp_path, fate):
    folder = runs.run_old_version(first, 100)
    (tmp_path / "place" / "notes.txt").touch()
    run_dir = first.rename(tmp_path / "renamed") if fate == "renamed" else first
    if fate == "lost":
        shutil.rmtree(first)
    assert runs.run(run_dir, 200, 300) == 100
    assert runs.run(run_dir) == 300
    assert list_checkpoint_folder_steps(folder) == [100]


def test_new_run_ignores_legacy_checkpoints_claimed_by_another_run(runs, first, second):
    runs.run_old_version(first, 100)
    assert runs.run(first) == 100
    assert runs.run(second) is None


def test_new_run_without_resume_leaves_legacy_checkpoints_intact(runs, first, second):
    runs.run_old_version(first, 100)
    assert runs.run(second, 200, resume=False) is None
    assert runs.run(first) == 100


def test_legacy_run_ignores_checkpoints_of_other_run_with_same_name(runs, first, second):
    runs.run_old_version(first, 100)
    runs.run_old_version(second, 200)
    assert (runs.run(first), runs.run(second)) == (100, 200)


def test_resume_with_different_checkpoint_location_is_rejected(runs, first, tmp_path):
    runs.run(first, 100)
    with pytest.raises(ConfigError, match=r"give the same checkpoint\.place"):
        Runs(str(tmp_path / "elsewhere")).run(first)


def test_run_resumes_without_storing_password_from_checkpoint_uri(first, second, tmp_path):
    runs = Runs(f"file://{tmp_path}/place?password=hunter2-place")
    runs.run(first, 100)
    first.rename(second)
    _, start = prepare_starting_point(runs.config, second, run_id="b", resume=True)
    assert start.manifest.mark == 100
    assert "hunter2" not in " ".join(notice.text for notice in start.notices_as_records())
    assert not any(b"hunter2" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    with pytest.raises(ConfigError, match=r"password=\*\*\*.*give the same checkpoint\.place"):
        Runs(str(tmp_path / "elsewhere")).run(second)
