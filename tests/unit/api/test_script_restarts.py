"""`python -m ray_gossip.run` without Ray. `tests/job/test_takeover.py` has real peers."""

import subprocess
import sys

import pytest

SCRIPT = """
import atexit, multiprocessing, os, sys
import neighbour
from ray_gossip import ConfigError, GossipTrainer
from ray_gossip.api.script_runs import ScriptRuns

multiprocessing.set_start_method("spawn")
atexit.register(print, "exits")
print(__name__, sys.argv[1:], ScriptRuns.current.of_earlier_attempts, flush=True)
if not ScriptRuns.current.of_earlier_attempts:
    ScriptRuns.current.add("/runs/a")
    os.kill(os.getpid(), 9)
try:
    GossipTrainer().fit()
except ConfigError as error:
    print(error)
sys.exit(7)
"""


@pytest.mark.thorough
def test_killed_script_starts_again_and_knows_its_runs(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "neighbour.py").touch()
    command = [sys.executable, "-m", "ray_gossip.run", tmp_path / "script.py", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.returncode == 7, done
    assert done.stdout.splitlines() == [
        "__main__ ['--help'] []",
        "__main__ ['--help'] ['/runs/a']",
        "a restarted script must find its run again: give run_dir, or RunConfig(name=...)",
        "exits",
    ]
