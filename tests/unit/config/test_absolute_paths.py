"""The paths in a saved config."""

import pytest

from ray_gossip.config.loading import load, replace_values, with_absolute_paths
from ray_gossip.errors import ConfigError
from ray_gossip.swarm.access.identity import SwarmSettings


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.txt", "net.py", "start.pt"):
        (tmp_path / name).touch()
    text = ["data.name=text", "data.args.path=[a.txt, '*.txt', ~/b.txt]"]
    return load(None, [*text, "model.factory=net:build", "model.weights=start.pt"])


def test_paths_in_the_current_folder_become_absolute(config, tmp_path):
    saved = with_absolute_paths(config)
    assert saved.data.args["path"] == [f"{tmp_path}/a.txt", f"{tmp_path}/*.txt", "~/b.txt"]
    assert (saved.module_path, saved.model.weights) == (str(tmp_path), tmp_path / "start.pt")
    assert with_absolute_paths(saved) == saved


def test_paths_of_a_job_stay_relative(config, monkeypatch):
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    assert with_absolute_paths(config) == config


def test_peer_with_relative_text_can_join_a_resumed_run(config):
    swarm = SwarmSettings.from_config(with_absolute_paths(config), run_id="a", has_driver=True)
    swarm.check_config_matches(config)
    with pytest.raises(ConfigError, match="length"):
        swarm.check_config_matches(replace_values(config, {"data.args.length": 8}))
