"""The entry points in jobs/, beside a user's own modules."""

import os
import subprocess
import sys

import pytest

from ray_gossip import cli

FIND_LOOP = """
import importlib.util, sys
from ray_gossip.cli.config_arguments import extend_module_path

sys.argv[0], sys.path[0] = "jobs/tune.py", "{folder}/jobs"  # as for `python jobs/tune.py`
extend_module_path("{project}")
print(importlib.util.find_spec("train").origin)
"""


@pytest.mark.thorough
@pytest.mark.parametrize("project", [".", "mine"])
def test_job_file_does_not_hide_the_train_module_of_init(tmp_path, project):
    assert cli.main(["init", "--configs", str(tmp_path)]) == cli.main(["init", str(tmp_path / project)]) == 0
    program = FIND_LOOP.format(folder=tmp_path, project=project)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}  # as Ray sets it for a job
    found = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment, text=True)
    assert found.strip() == str(tmp_path / project / "train.py")
