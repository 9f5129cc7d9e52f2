"""The TensorBoard server of `--tensorboard`: it prints its address, serves the curves and ends with the command."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import psutil
import pytest

from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.tensorboard_server import serve_tensorboard
from ray_gossip.telemetry.run_log import RunLog
from tests.job.processes import family, wait_until_gone

PROGRAM = """
import sys, time
from pathlib import Path
from ray_gossip.telemetry.outputs.tensorboard_server import serve_tensorboard
with serve_tensorboard(Path(sys.argv[1]), sys.stdout):
    time.sleep(600)
"""


def get(link: str) -> Any:
    with urllib.request.urlopen(link, timeout=30) as answer:
        return json.load(answer)


def test_tensorboard_serves_curves_at_printed_address_and_stops_with_run(tmp_path: Path) -> None:
    with RunLog(tmp_path / "run", Observer(Config()), run_id="a"):
        pass
    before, output = set(psutil.Process().children()), io.StringIO()
    with serve_tensorboard(tmp_path, output):
        link = output.getvalue().removeprefix("curves: ").strip()
        assert "run/swarm" in get(f"{link}data/runs")
        assert "training loss" in json.dumps(get(f"{link}data/plugin/custom_scalars/layout"))
        ours = {each for child in {*psutil.Process().children()} - before for each in family(child.pid)}
    wait_until_gone(ours, within_s=10.0)
    assert output.getvalue().count("\n") == 1  # without a terminal it does not keep running


@pytest.mark.slow
def test_tensorboard_exits_when_parent_command_is_killed(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM, str(tmp_path)], stdout=subprocess.PIPE, text=True) as command:
        assert command.stdout is not None
        assert command.stdout.readline().startswith("curves: http://")
        below = family(command.pid)
        command.kill()
    assert len(below) > 1
    wait_until_gone(below, within_s=10.0)


@pytest.mark.slow
@pytest.mark.parametrize(("program", "why"), [("/bin/false", "it exited without output"), ("/bin/echo", "-m tensor")])
def test_failed_tensorboard_start_raises_user_error(
    program: str, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", program)
    with (
        pytest.raises(UserError, match=f"^TensorBoard did not start: {why}"),
        serve_tensorboard(tmp_path, io.StringIO()),
    ):
        pass
