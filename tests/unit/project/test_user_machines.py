"""The tests do not depend on the shell of whoever runs them."""

import os
import subprocess
import sys

import pytest

from tests.pages import ROOT

CLOSED = "http://127.0.0.1:1"
SERVERS = ["RAY_ADDRESS", "RAY_API_SERVER_ADDRESS", "http_proxy", "HTTPS_PROXY", "AWS_ENDPOINT_URL", "WANDB_BASE_URL"]
JOB = {"SLURM_NTASKS": "4", "SLURM_PROCID": "3", "PMI_SIZE": "4", "WORLD_SIZE": "4"}


def test_variables_of_the_users_cluster_are_removed():
    removed = dict.fromkeys(SERVERS, CLOSED) | JOB
    environment = os.environ | removed | {"RAY_GOSSIP_EXAMPLES": "3"}
    command = [sys.executable, "-c", "import os, tests.conftest; print(*os.environ)"]
    names = subprocess.check_output(command, cwd=ROOT, env=environment, text=True, timeout=120).split()
    assert not removed.keys() & names
    assert "RAY_GOSSIP_EXAMPLES" in names


def test_slurm_tools_on_the_path_fail_no_test_of_lightning(tmp_path, monkeypatch):
    environments = pytest.importorskip("lightning.fabric.plugins.environments")
    (tmp_path / "srun").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert not environments.SLURMEnvironment.detect()  # each Trainer asks this, and a warning would be an error
