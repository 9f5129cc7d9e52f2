"""Runs that earlier versions stored are read and continued by this one."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

from tests.job.runs import Run, finish, train

ARCHIVES = sorted((Path(__file__).parent / "stored").glob("*.tar.xz"))


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    with tarfile.open(request.param) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(tmp_path)
    return tmp_path


def test_run_stored_by_earlier_version_can_be_inspected_and_resumed(stored: Path, ray: str) -> None:
    folder = stored / "run"
    assert "accuracy" in finish("status", str(folder)).stdout
    assert "averaged" in finish("why", str(folder)).stdout
    latest = json.loads(max(folder.glob("checkpoints/*/manifest.json")).read_text())
    steps = {peer["peer_index"]: peer["local_step"] for peer in latest["peers"]}
    words = (str(folder / "config.yaml"), f"train.local_steps={max(steps.values()) + 400}", "--resume")
    run = train(folder, *words, address=ray)
    assert {peer["peer_index"]: peer["local_step"] for peer in run.events("PeerStarted")[-2:]} == steps
    assert run.summary["merged_accuracy"] > 0.95


@pytest.mark.slow
def test_sweep_stored_by_earlier_version_resumes_and_finishes(stored: Path, ray: str) -> None:
    with Run(stored / "sweep", "--resume", command="tune", address=ray) as sweep:
        assert sweep.finish().code == 0, sweep
    report = json.loads((stored / "sweep" / "report.json").read_text())
    assert report["trials"] == {"finished": 2, "stopped_early": 0, "failed": 0, "unfinished": 0}
    assert min(trial["metrics"]["merged_accuracy"] for trial in report["ranking"]) > 0.95
