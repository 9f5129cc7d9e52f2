"""The lock on a run's folder."""

from pathlib import Path

import pytest

from ray_gossip.errors import ConfigError
from ray_gossip.system.folders import lock_run_dir


def test_run_dir_in_use_error_mentions_option_name_given_by_caller(tmp_path: Path) -> None:
    with (
        lock_run_dir(tmp_path),
        pytest.raises(ConfigError, match=r"^run_dir .* is in use by process"),
        lock_run_dir(tmp_path, "run_dir"),
    ):
        pass
