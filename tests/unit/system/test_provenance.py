"""What a run records of the code that produces it."""

import io
import subprocess

import pytest
import torch

from ray_gossip.cli import submission
from ray_gossip.system.provenance import COMMIT_VARIABLE, describe_commit, library_versions


def git(folder, *words):
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false", *words]
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def commit(tmp_path):
    """Makes `tmp_path` a repository whose remote has a token."""
    (tmp_path / "train.py").write_text("first")
    git(tmp_path, "init")
    git(tmp_path, "remote", "add", "origin", "https://me:hunter2@example.org/private.git")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "Begin")
    return git(tmp_path, "rev-parse", "HEAD")


@pytest.mark.parametrize(
    ("name", "suffix"), [("train.py", "-dirty"), ("new/módel.py", "-dirty"), ("runs/a/config.yaml", "")]
)
def test_changed_files_and_new_modules_mark_the_commit_but_results_do_not(tmp_path, commit, name, suffix):
    assert describe_commit(str(tmp_path)) == commit
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_text("second")
    assert describe_commit(str((tmp_path / name).parent)) == commit + suffix

    git(tmp_path, "add", ".")
    assert describe_commit(str(tmp_path)) == f"{commit}-dirty"


def test_commit_is_unknown_without_a_repository_or_a_first_commit(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    assert describe_commit(str(tmp_path)) == "unknown"
    git(tmp_path, "init")
    assert describe_commit(str(tmp_path)) == "unknown"


def test_commit_is_unknown_without_git(tmp_path, commit, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert describe_commit(str(tmp_path)) == "unknown"


def test_submitted_job_gets_the_commit_and_nothing_else_of_the_repository(tmp_path, commit, monkeypatch):
    submitted = {}

    class AcceptingClient:
        def __init__(self, _address, **_): ...

        def submit_job(self, **job):
            submitted.update(job)
            return "a-job"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submission, "JobSubmissionClient", AcceptingClient)
    submission.submit("train", [], run_dir="/a", address=None, job_id=None, wait=False, stream=io.StringIO())
    assert "hunter2" not in str(submitted)

    monkeypatch.setenv(COMMIT_VARIABLE, submitted["runtime_env"]["env_vars"][COMMIT_VARIABLE])
    assert describe_commit("/") == commit


def test_versions_are_those_of_the_installed_libraries():
    assert torch.__version__.startswith(library_versions()["torch"])
    assert {"ray_gossip", "python", "ray", "hivemind", "numpy"} <= library_versions().keys()
