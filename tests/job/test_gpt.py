"""`configs/gpt.yaml` as its page describes it: train on a text file, then continue a prompt."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from tests.job.runs import COMMAND, ROOT, finish_in
from tests.job.test_jobs import Head

pytestmark = pytest.mark.slow

SENTENCE = "Zoë packs my box with seven dozen jugs.\n"  # 41 bytes, so pieces of 32 begin at each of them


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "configs", tmp_path / "configs")
    return tmp_path


def train(folder: Path, ray: str, *words: str):
    command = [*COMMAND, "train", "configs/gpt.yaml", "swarm.num_peers=2", "--run-dir", "runs/gpt", *words]
    return finish_in(folder, command, environment={"RAY_ADDRESS": ray})


def test_gpt_learns_text_and_continues_prompt(ray: str, folder: Path) -> None:
    (folder / "my text.txt").write_text(SENTENCE * 200, encoding="utf-16", newline="\r\n")
    done = train(folder, ray, "data.args.path=my text.txt", "train.local_steps=150", "--json")
    assert done.returncode == 0, done
    assert json.loads(done.stdout)["merged_loss"] < 0.2

    options = ["--prompt", "Zoë packs", "--temperature", "0", "--num_bytes", "72"]
    sampled = finish_in(folder, [sys.executable, "configs/gpt.py", "runs/gpt", *options])
    assert sampled.stdout == f"{SENTENCE * 2}\n", sampled


def test_missing_text_prints_one_line_error(ray: str, folder: Path) -> None:
    done = train(folder, ray, "data.args.path=missing.txt")
    assert done.returncode == 2, done
    assert "Traceback" not in done.stderr
    assert done.stderr.splitlines()[-1] == (
        f"ray-gossip: data.factory=gpt:load_text: {folder / 'missing.txt'} cannot be read (No such file or directory): "
        "give the path of a text file"
    )


def test_submit_uploads_gpt_and_text(folder: Path) -> None:
    (folder / "input.txt").write_text(SENTENCE * 200, encoding="utf-8")
    words = ["configs/gpt.yaml", "data.args.path=input.txt", "swarm.num_peers=2", "train.local_steps=20"]
    with tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp", ignore_cleanup_errors=True) as short:  # for sockets
        head = Head(Path(short))
        try:
            done = head.our_submit(*words, f"--run-dir={folder / 'run'}", folder=folder)
        finally:
            head.end()
    assert done.returncode == 0, done
    assert (folder / "run" / "model.pt").is_file()
