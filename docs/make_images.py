"""Runs the demo with a slow peer, and saves its live table and TensorBoard's first screen in docs/images.

    python docs/make_images.py [FOLDER_OF_A_SWEEP]

With a sweep, it saves only the first screen of that. Needs Chromium on PATH. The run stays in build/images.
"""

from __future__ import annotations

import contextlib
import io
import os
import pty
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from rich.console import Console
from rich.text import Text

from ray_gossip.telemetry.outputs.tensorboard_server import serve_tensorboard

ROOT = Path(__file__).resolve().parents[1]
IMAGES = ROOT / "docs" / "images"
RUN_DIR = Path("build/images/digits")  # relative, because TensorBoard shows it
COLUMNS = 80
SLOW_PEER = ("train.epochs=150", "faults.plan=[{kind: slow, peer: 3, at_s: 3, for_s: 600}]")
REPAINT = re.compile(r"\r\x1b\[2K(?:\x1b\[1A\x1b\[2K)*")  # rich erases the previous frame line by line


def run_demo() -> str:
    """Trains on a pseudo-terminal, and returns everything that the run wrote to it."""
    shutil.rmtree(RUN_DIR, ignore_errors=True)
    command = [
        sys.executable,
        "-m",
        "ray_gossip",
        "train",
        "configs/quickstart.yaml",
        *SLOW_PEER,
        "--run-dir",
        str(RUN_DIR),
    ]
    environment = os.environ | {"TERM": "xterm-256color", "COLUMNS": str(COLUMNS), "LINES": "40"}
    reader, terminal = pty.openpty()
    process = subprocess.Popen(command, env=environment, stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    output = bytearray()
    with contextlib.suppress(OSError):  # Linux raises EIO once the run has closed the terminal
        while chunk := os.read(reader, 65536):
            output += chunk
    os.close(reader)
    if process.wait() != 0:
        sys.exit(f"the demo failed:\n{output.decode()[-2000:]}")
    return output.decode()


def save_table(output: str) -> None:
    """Saves a frame from the middle of the training."""
    frames = [frame for frame in REPAINT.split(output) if "training" in frame and "averaged" in frame]
    console = Console(record=True, width=COLUMNS, file=io.StringIO())
    console.print(Text.from_ansi(frames[len(frames) // 2].replace("\r\n", "\n")))
    svg = console.export_svg(title="ray-gossip train")
    (IMAGES / "table.svg").write_text(re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL))  # no remote fonts


def save_tensorboard(chromium: str, logdir: Path, image: Path) -> None:
    """Saves a screenshot of the page on which TensorBoard opens."""
    messages = io.StringIO()
    with serve_tensorboard(logdir, messages), tempfile.TemporaryDirectory() as profile:
        url = messages.getvalue().split()[-1]
        options = [
            "--headless",
            "--disable-gpu",
            "--disable-3d-apis",  # WebGL draws the curves in a worker, for which the screenshot does not wait
            "--disable-background-networking",
            "--disable-component-update",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost",
            "--hide-scrollbars",
            "--window-size=1920,1080",
            "--virtual-time-budget=20000",  # milliseconds for the charts to load
            f"--user-data-dir={profile}",
            f"--screenshot={image}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium's sandbox refuses to run as root
        ]
        time.sleep(5)  # the server reads the files
        subprocess.run([chromium, *options, url], check=True, capture_output=True, timeout=120)


def main() -> None:
    chromium = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if chromium is None:
        sys.exit("Chromium is not on PATH: install it, on Debian with `apt install chromium`")
    if sys.argv[1:]:
        save_tensorboard(chromium, Path(sys.argv[1]), IMAGES / "sweep.png")
        return
    os.chdir(ROOT)
    save_table(run_demo())
    save_tensorboard(chromium, RUN_DIR, IMAGES / "tensorboard.png")


if __name__ == "__main__":
    main()
