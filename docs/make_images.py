"""Runs the demo and saves its live table and its TensorBoard page in docs/images: python docs/make_images.py

Needs Chromium on PATH. The run stays in build/images.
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
from pathlib import Path
from urllib.parse import quote

from rich.console import Console
from rich.text import Text

from ray_gossip.telemetry.tensorboard_server import serve_tensorboard

ROOT = Path(__file__).resolve().parents[1]
IMAGES = ROOT / "docs" / "images"
RUN_DIR = Path("build/images/digits")  # relative, because TensorBoard shows it
COLUMNS = 80
TAGS = "^(eval/accuracy|eval/loss|train/loss)$"
REPAINT = re.compile(r"\r\x1b\[2K(?:\x1b\[1A\x1b\[2K)*")  # rich erases the previous frame line by line


def run_demo() -> str:
    """Trains on a pseudo-terminal, and returns everything that the run wrote to it."""
    shutil.rmtree(RUN_DIR, ignore_errors=True)
    command = [sys.executable, "-m", "ray_gossip", "train", "configs/quickstart.yaml", "--run-dir", str(RUN_DIR)]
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


def save_tensorboard(chromium: str) -> None:
    """Saves a screenshot of the curves of all peers."""
    messages = io.StringIO()
    with serve_tensorboard(RUN_DIR, messages), tempfile.TemporaryDirectory() as profile:
        url = messages.getvalue().split()[-1]
        options = [
            "--headless",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost",
            "--hide-scrollbars",
            "--window-size=1440,830",
            "--virtual-time-budget=20000",  # milliseconds for the charts to load
            f"--user-data-dir={profile}",
            f"--screenshot={IMAGES / 'tensorboard.png'}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium's sandbox refuses to run as root
        ]
        page = f"{url}#scalars&tagFilter={quote(TAGS)}&_smoothingWeight=0"
        subprocess.run([chromium, *options, page], check=True, capture_output=True, timeout=120)


def main() -> None:
    chromium = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if chromium is None:
        sys.exit("Chromium is not on PATH: install it, on Debian with `apt install chromium`")
    os.chdir(ROOT)
    save_table(run_demo())
    save_tensorboard(chromium)


if __name__ == "__main__":
    main()
