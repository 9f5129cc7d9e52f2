"""Runs a script that calls `GossipTrainer.fit`, and starts it again if it is killed. `fit` then takes over its peers.

A restart repeats all that the script does before `fit`. Only its author knows whether that is safe, so a plain
`python script.py` is never restarted.
"""

from __future__ import annotations

import argparse
import atexit
import multiprocessing
import runpy
import signal
import sys
from pathlib import Path

from ray_gossip import cli
from ray_gossip.api.script_runs import ScriptRuns
from ray_gossip.cli.restarts import restart_while_killed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m ray_gossip.run", description=__doc__)
    parser.add_argument("script", type=Path)
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="the script's own")
    options = parser.parse_args()
    if not options.script.is_file():
        parser.error(f"{options.script} is not a file: name a Python script")

    with ScriptRuns.open() as runs:

        def drive(_is_restart: bool) -> int:
            runs.begin_attempt()
            return _run_script(options.script, options.arguments)

        def stop_peers() -> None:
            for place in dict.fromkeys(runs.read()):
                cli.main(["stop", place])

        return restart_while_killed(drive, stop_peers=stop_peers)


def _run_script(script: Path, arguments: list[str]) -> int:
    """Does what `python script.py` does, in a process that multiprocessing has forked."""
    sys.argv = [str(script), *arguments]
    sys.path.insert(0, str(script.resolve().parent))
    multiprocessing.set_start_method(None, force=True)  # the fork has fixed it, but the script may choose its own
    try:
        runpy.run_path(str(script), run_name="__main__")
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        atexit._run_exitfuncs()  # multiprocessing may skip them
    return 0


if __name__ == "__main__":
    sys.exit(main())
