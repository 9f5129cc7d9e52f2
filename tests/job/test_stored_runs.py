"""The runs and sweeps of every stored format resume."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from ray_gossip.migrations import FORMAT
from tests.job.runs import Run, train
from tests.stored import ARCHIVES, archive_name, loops, unpack

WITH_LOOP = ARCHIVES[1:9]


def only_slowly_except(archives: list[Path], *numbers: int) -> list[object]:
    quick = [f"format-{number}" for number in numbers]
    return [pytest.param(each, marks=() if archive_name(each) in quick else pytest.mark.slow) for each in archives]


@pytest.mark.parametrize("archive", only_slowly_except(ARCHIVES, 1, 3, 8), ids=archive_name)
def test_stored_run_goes_on_from_its_checkpoint(archive: Path, tmp_path: Path, ray: str) -> None:
    folder = unpack(archive, tmp_path) / "interrupted"
    latest = json.loads(max(folder.glob("checkpoints/*/manifest.json")).read_text())
    step = latest["peers"][0]["local_step"]
    has_epochs = yaml.safe_load((folder / "config.yaml").read_text())["train"].get("epochs")
    length = "train.epochs=30" if has_epochs else f"train.local_steps={step + 200}"

    run = train(folder, str(folder / "config.yaml"), length, "--resume", address=ray)
    assert {each["peer_index"]: each["local_step"] for each in run.events("PeerStarted")}[0] == step
    assert run.summary["merged_accuracy"] > 0.95
    assert yaml.safe_load((folder / "config.yaml").read_text())["format"] == run.summary["format"] == FORMAT
    assert "format" not in yaml.safe_load((folder / "config-1.yaml").read_text())


@pytest.mark.parametrize("archive", only_slowly_except(WITH_LOOP, 2), ids=archive_name)
def test_stored_loop_sees_each_sample_once_in_each_epoch(archive: Path, tmp_path: Path, ray: str) -> None:
    runs = unpack(archive, tmp_path)
    name = yaml.safe_load((runs / "loop/config.yaml").read_text())["train"]["loop"].partition(":")[0]
    words = (f"train.loop=tests.stored.loops:{name}", f"train.loop_args.log={runs / 'seen'}")

    train(runs / "loop", *words, "--resume", address=ray)
    seen = [line for file in runs.glob("seen/*") for line in file.read_text().splitlines()]
    assert len(seen) == len(set(seen)) == loops.NUM_EPOCHS * loops.NUM_SAMPLES


@pytest.mark.parametrize("archive", only_slowly_except(ARCHIVES, 1), ids=archive_name)
def test_stored_sweep_keeps_its_trials_and_runs_the_others(archive: Path, tmp_path: Path, ray: str) -> None:
    folder = unpack(archive, tmp_path) / "sweep"
    first = (folder / "trial-001/events.jsonl").read_bytes()

    with Run(folder, "--resume", command="tune", address=ray) as sweep:
        assert sweep.finish().code == 0, sweep
    report = json.loads((folder / "report.json").read_text())
    assert report["trials"]["finished"] >= 4
    assert report["trials"]["failed"] == report["trials"]["unfinished"] == 0
    assert (folder / "trial-001/events.jsonl").read_bytes() == first


@pytest.mark.slow
def test_trial_of_a_removed_value_does_not_count_for_the_nearest_one(tmp_path: Path, ray: str) -> None:
    folder = tmp_path / "sweep"
    words = ("swarm.num_peers=2", "train.local_steps=10", "tune.seeds=1", "space.gossip.compression.grid=[none, 2bit]")
    with Run(folder, *words, command="tune", address=ray) as sweep:
        assert sweep.finish().code == 0, sweep
    for file in [folder / "sweep.yaml", folder / "report.json", *folder.glob("experiment_state-*.json")]:
        file.write_text(file.read_text().replace("2bit", "fp16").replace(f"format: {FORMAT}\n", ""))
    events = (folder / "trial-002/events.jsonl").read_bytes()

    for _ in range(2):
        with Run(folder, "--resume", command="tune", address=ray) as sweep:
            assert sweep.finish().code == 0, sweep
        ranking = json.loads((folder / "report.json").read_text())["ranking"]
        values = {each["trial"]: each["values"]["gossip.compression"] for each in ranking}
        assert values == {"trial-001": "none", "trial-003": "8bit"}
    assert (folder / "trial-002/events.jsonl").read_bytes() == events
    assert all("fp16" in (folder / "report-1" / name).read_text() for name in ("report.json", "sweep.yaml"))
