"""The folder of a real sweep: what is in it, and what a copy of it touches."""

from __future__ import annotations

import csv
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.job.runs import Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

TOKEN = "hunter2-of-the-sweep"
LOOP = """
import pathlib, time
import ray_gossip, torch

def main(config):
    assert config["token"][::-1] == "peews-eht-fo-2retnuh" and config["password"][::-1] == "eciohc-2retnuh"
    model = torch.nn.Linear(4, 1)
    peer = ray_gossip.join(model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), lr=0.01)))
    while peer.local_step < 20 or not pathlib.Path(config["stop"]).exists():
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        peer.report({"early": 1.0})
        peer.checkpoint()
        time.sleep(0.05)
    peer.report({"late[/s]": 0.5})
"""


@pytest.fixture
def private_umask() -> Iterator[None]:
    before = os.umask(0o077)
    yield
    os.umask(before)


def write_sweep(folder: Path) -> str:
    (folder / "sweep_loop.py").write_text(LOOP)
    sweep = {
        "swarm": {"num_peers": 1},
        "train": {"loop": "sweep_loop:main", "loop_args": {"token": TOKEN, "stop": str(folder / "stop")}},
        "checkpoint": {"every_steps": 10},
        "space": {"train.loop_args.password": {"grid": ["hunter2-choice"]}},
        "tune": {"objectives": "min:late[/s]", "seeds": 1},
    }
    (folder / "config.yaml").write_text(json.dumps(sweep))
    return str(folder / "config.yaml")


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def assert_has_no_secret(run: Run, folder: Path) -> None:
    assert "hunter2" not in run.stdout + run.stderr
    for path, content in contents(folder).items():
        assert "secret" not in path.name
        assert b"hunter2" not in content, path
        assert b"hunter2".hex().encode() not in content, path  # Tune stores pickles in hexadecimal


@pytest.mark.usefixtures("private_umask")
def test_sweep_stored_at_uri_uploads_no_secrets(ray: str, tmp_path: Path) -> None:
    config = write_sweep(tmp_path)
    (tmp_path / "stop").touch()
    with Run(f"file://{tmp_path}/a%20swéep", config, command="tune", address=ray, forked=False) as run:  # type: ignore[arg-type]
        assert run.finish().code == 0, run
    assert (tmp_path / "a swéep" / "trial-001" / "events.jsonl").exists()
    assert_has_no_secret(run, tmp_path / "a swéep")


def test_copied_sweep_resumes_without_leaking_secrets_or_modifying_original(ray: str, tmp_path: Path) -> None:
    config, original, copy = write_sweep(tmp_path), tmp_path / "original", tmp_path / "copy"
    with Run(original, config, command="tune", address=ray) as run:
        run.wait_for("Saved", trial="trial-001")
        results = original / "trial-001" / "result.json"
        wait_for(lambda: results.exists() and results.stat().st_size > 0, within_s=60.0, what="a result for Tune")
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    shutil.copytree(original, copy)
    before = contents(original)
    assert any(path.name == "manifest.json" for path in before)
    (tmp_path / "stop").touch()
    with Run(copy, config, "--resume", command="tune", address=ray) as again:
        assert again.finish().code == 0, again
    assert contents(original) == before
    assert any(copy.glob("trial-001/checkpoints/*/manifest.json")), "the winner keeps them"
    assert_has_no_secret(again, copy)
    with (copy / "trial-001" / "progress.csv").open(newline="") as file:
        late = [row["late[/s]"] for row in csv.DictReader(file)]
    assert (late[0], late[-1]) == ("", "0.5")
    assert len(late) == len((copy / "trial-001" / "result.json").read_text().splitlines())
