import json

import pytest

from ray_gossip.system.ray_job import announce_run_dir, announced_run_dirs, run_command

OURS = {"job_submission_id": "a", "dashboard": "http://head:8265"}


@pytest.mark.parametrize(
    ("metadata", "place", "arguments"),
    [
        (None, "runs/a b", "'runs/a b'"),
        (OURS, "/shared/a", "/shared/a --address http://head:8265"),
        (OURS, "s3://key:password@bucket/a", "'s3://key:***@bucket/a'"),
        ({"job_submission_id": "a"}, "/shared/a", "a"),
    ],
)
def test_command_works_where_the_job_was_submitted(metadata, place, arguments, monkeypatch):
    if metadata is not None:
        monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps({"metadata": metadata}))
    assert run_command("fetch", place) == f"ray-gossip fetch {arguments}"


def test_run_dir_of_a_script_is_found_in_its_log(monkeypatch, capsys):
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    announce_run_dir('/shared/"größe" 1 ')
    assert announced_run_dirs(f"before\n{capsys.readouterr().err}after\n") == ['/shared/"größe" 1 ']
