"""Writes an archive of the runs and the sweep that the installed version stores. Run it before you raise `FORMAT`.

python -m tests.stored.make_archive tests/stored/format-10.tar.xz
"""

from __future__ import annotations

import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

START = ("swarm.num_peers=2", "model.name=mlp", "gossip.steps=20", "checkpoint.every_steps=100", "checkpoint.keep=1")
TRIALS = (
    "space.optimizer.lr.grid=[0.02, 0.05, 0.1, 0.2]",
    "tune.seeds=1",
    "tune.scheduler=none",
    "tune.max_concurrent=1",
)
START_S = 300.0


def interrupted(command: str, folder: Path, *words: str, saved: str) -> None:
    """Run a command until a checkpoint matches the pattern `saved`, then stop it as a cluster would."""
    run = subprocess.Popen(["ray-gossip", command, *START, *words, "--run-dir", folder])
    deadline = time.monotonic() + START_S
    while not list(folder.glob(saved)):
        if run.poll() is not None or time.monotonic() > deadline:
            run.kill()
            sys.exit(f"ray-gossip {command} wrote no {saved}: exit code {run.returncode}")
        time.sleep(0.05)
    run.send_signal(signal.SIGTERM)
    run.wait()


def main(archive: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        runs = Path(folder)
        subprocess.run(["ray-gossip", "train", *START, "--run-dir", runs / "finished"], check=True)
        interrupted("train", runs / "interrupted", "train.local_steps=100000", saved="checkpoints/*/manifest.json")
        steps = ("train.local_steps=1500", *TRIALS)
        interrupted("tune", runs / "sweep", *steps, saved="trial-002/checkpoints/*/manifest.json")

        with tarfile.open(archive, "w:xz") as file:
            for path in sorted(runs.rglob("*")):
                is_curve_or_picture = "tfevents" in path.name or path.suffix in (".png", ".pdf")
                if path.is_file() and path.suffix != ".log" and not is_curve_or_picture:
                    file.add(path, str(path.relative_to(runs)))


if __name__ == "__main__":
    main(*sys.argv[1:])
