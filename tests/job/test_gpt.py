"""`configs/gpt.yaml` as its page describes it: train on a text file, then continue a prompt."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.job.runs import COMMAND, ROOT, finish_forked, finish_in

pytestmark = pytest.mark.slow

SENTENCE = "Zoë packs my box with seven dozen jugs.\n"  # 41 bytes, so pieces of 32 begin at each of them


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "configs", tmp_path / "configs")
    return tmp_path


def train(folder: Path, ray: str, *words: str):
    command = ["ray-gossip", "train", "configs/gpt.yaml", "swarm.num_peers=2", "--run-dir", "runs/gpt", *words]
    return finish_forked(folder, command, environment={"RAY_ADDRESS": ray})


def test_gpt_learns_text_and_continues_prompt(ray: str, folder: Path) -> None:
    (folder / "my text.txt").write_text(SENTENCE * 200, encoding="utf-16", newline="\r\n")
    done = train(
        folder, ray, "data.args.path=my text.txt", "data.args.encoding=utf-16", "train.local_steps=150", "--json"
    )
    assert done.returncode == 0, done
    assert json.loads(done.stdout)["merged_loss"] < 0.2

    options = ["--prompt", "Zoë packs", "--temperature", "0", "--num_bytes", "72"]
    sampled = finish_in(folder, [*COMMAND, "sample", "runs/gpt", *options])
    assert sampled.stdout == f"{SENTENCE * 2}\n", sampled


def test_run_with_relative_paths_resumes_from_another_folder(ray: str, folder: Path) -> None:
    (folder / "texts").mkdir()
    (folder / "texts" / "a.txt").write_text(SENTENCE * 200)
    words = ("data.args.path=texts", "train.local_steps=10", "checkpoint.every_steps=5", "checkpoint.place=saved")
    done = train(folder, ray, *words)
    assert done.returncode == 0, done
    assert "nothing to resume" in train(folder, ray, *words, "--resume").stdout

    command = ["ray-gossip", "train", "train.local_steps=20", "--resume", "--run-dir", "gpt"]
    done = finish_forked(folder / "runs", command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    assert "resuming from checkpoint" in done.stdout


def test_sweep_with_relative_text_resumes_from_another_folder(ray: str, folder: Path) -> None:
    (folder / "input.txt").write_text(SENTENCE * 200)
    words = ["configs/gpt.yaml", "data.args.path=in*.txt", "swarm.num_peers=1", "train.local_steps=5", "tune.seeds=1"]
    command = ["ray-gossip", "tune", "--resume", "--run-dir", str(folder / "sweep")]
    for current, more in ((folder, [*words, "space.seed.grid=[0]"]), (folder / "configs", [])):
        done = finish_forked(current, [*command, *more], environment={"RAY_ADDRESS": ray})
        assert done.returncode == 0, done
