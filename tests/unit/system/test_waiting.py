"""Deadlines for other processes."""

import subprocess
import time

import pytest

from ray_gossip.system import waiting
from ray_gossip.system.forking.launcher import start_server


@pytest.mark.thorough
def test_suspension_does_not_use_up_a_deadline():
    slices_s = []

    def wait(slice_s):
        slices_s.append(slice_s)
        time.sleep(1.2 if len(slices_s) == 1 else slice_s)
        return False

    assert not waiting.wait_while_awake(wait, within_s=1.1)
    assert slices_s == [1.0, pytest.approx(0.1)]


def test_process_that_does_not_end_is_logged_and_left(monkeypatch, caplog):
    monkeypatch.setattr(waiting, "_KILL_S", 0.05)
    monkeypatch.setattr(waiting.logger, "handlers", [caplog.handler])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert waiting.wait_for_killed(process) is None
    assert f"process {process.pid} has not ended" in caplog.text


def test_fork_server_whose_interpreter_hangs_is_given_up(tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\nexec sleep 20\n")
    python.chmod(0o755)
    assert start_server("any", "any", python=str(python), within_s=0.1) == "its interpreter did not start within 0.1 s"
