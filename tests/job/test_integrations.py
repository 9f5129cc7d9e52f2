"""Scripts for other trainers, changed in three lines, under a driver: alone as before, and with others as peers."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.job.runs import ROOT, RUN_S, Run, finish_forked
from tests.job.scripts import changed
from tests.job.waiting import wait_for
from tests.trainer_scripts import PEAK_LR

pytestmark = pytest.mark.slow

NUM_PEERS = 2  # four by hand: their imports alone are a quarter of a minute on two cores
_ONE_THREAD = {"OMP_NUM_THREADS": "1"}  # as in an actor of at most one CPU: sums of other threads round otherwise


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "tests" / "yours" / "loops", tmp_path / "loops")
    return tmp_path


def train(ray: str, folder: Path, script: Path, num_peers: int) -> Path:
    """Run the script's `main` in each peer; the run's folder."""
    run = folder / f"run-{num_peers}"
    words = [f"train.loop=loops.{script.stem}:main", f"swarm.num_peers={num_peers}", "gossip.steps=10"]
    command = ["ray-gossip", "train", *words, "--run-dir", str(run)]
    done = finish_forked(folder, command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    assert "whole data set" not in done.stdout
    return run


def merged(run: Path) -> dict[str, Any]:
    model: dict[str, Any] = torch.load(run / "model.pt", weights_only=True)
    return model


def check_swarm(run: Path, *, curve: str, num_points: int, local_steps: int, samples: int) -> None:
    """All final rounds averaged, a curve of each peer, and the swarm's; two batches are one step."""
    records = [json.loads(line) for line in (run / "events.jsonl").read_text().splitlines()]
    ended = [record for record in records if record["event"] == "PeerFinished"]
    assert [(end["local_step"], end["samples"]) for end in ended] == [(local_steps, samples)] * NUM_PEERS
    summary = json.loads((run / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged"] * NUM_PEERS
    assert summary["rounds"]["averaged"] > 0
    assert summary["consensus_distance"] < 1e-3
    assert summary["samples_per_s"] > 0
    for peer in range(NUM_PEERS):
        assert len(EventAccumulator(str(run / f"peer-{peer:02d}")).Reload().Scalars(curve)) == num_points
    swarm = EventAccumulator(str(run / "swarm")).Reload().Scalars(curve)
    assert swarm[-1].value == pytest.approx(summary["reported"][curve])
    assert swarm[-1].value < swarm[0].value


def test_ported_lightning_script_matches_original_on_one_peer_and_trains_on_two(ray: str, folder: Path) -> None:
    script = folder / "loops" / "lightning_script.py"
    done = finish_forked(folder, [str(script)], environment=_ONE_THREAD)
    assert done.returncode == 0, done
    (checkpoint,) = folder.glob("lightning_logs/version_0/checkpoints/*.ckpt")
    theirs = torch.load(checkpoint, weights_only=False)["state_dict"]
    ours = changed(script, to="our_lightning.py")
    alone = merged(train(ray, folder, ours, 1))
    assert {name: tensor.tolist() for name, tensor in theirs.items()} == {
        name: tensor.tolist() for name, tensor in alone.items()
    }
    run = train(ray, folder, ours, NUM_PEERS)
    check_swarm(run, curve="val_loss", num_points=5, local_steps=235, samples=3750)
    assert merged(run).keys() == alone.keys()


def test_ported_transformers_script_matches_original_on_one_peer_and_trains_on_two(ray: str, folder: Path) -> None:
    script = folder / "loops" / "transformers_script.py"
    done = finish_forked(folder, [str(script)], environment=_ONE_THREAD)
    assert done.returncode == 0, done
    theirs = load_file(folder / "gpt" / "model.safetensors")
    ours = changed(script, to="our_transformers.py")
    alone = merged(train(ray, folder, ours, 1))
    assert len(theirs) == 28
    for name, tensor in theirs.items():
        assert torch.equal(tensor, alone[name]), name  # bit for bit
    run = train(ray, folder, ours, NUM_PEERS)
    check_swarm(run, curve="loss", num_points=9, local_steps=94, samples=752)  # the last batch is of 2
    assert merged(run).keys() == alone.keys()


@pytest.mark.parametrize("trainer", ["lightning", "hugging_face"])
def test_trainer_shares_its_work_and_resumes_from_the_checkpoint_of_the_run(
    ray: str, tmp_path: Path, trainer: str
) -> None:
    """A peer of two processes is stopped in the second of four epochs. A fast and a slow peer go on."""
    size, num_epochs = 960, 4

    def loop(*batch_s: float) -> list[str]:
        args = {"folder": str(tmp_path), "trainer": trainer, "size": size, "epochs": num_epochs, "batch_s": batch_s}
        words = ["train.loop=tests.trainer_scripts:loop", f"train.loop_args={json.dumps(args)}"]
        return [*words, f"swarm.num_peers={len(batch_s)}"]

    def steps(peer_index: object = "*") -> list[dict[str, Any]]:
        lines = [line for path in tmp_path.glob(f"steps-{peer_index}-*") for line in path.read_text().splitlines()]
        return sorted(map(json.loads, lines), key=lambda step: step["at"])

    with Run(tmp_path / "run", *loop(0.05), "swarm.processes_per_peer=2", address=ray) as run:
        wait_for(lambda: any(step["epoch"] == 1 for step in steps()) or not run.running, within_s=RUN_S, what="epoch 1")
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    before = steps()
    with Run(tmp_path / "run", *loop(0.02, 0.1), "swarm.processes_per_peer=1", "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    notices = [each["text"] for each in run.events("Notice") if each["peer_index"] >= 0 and each["code"] != "pace"]
    assert [text for text in notices if "(gossip.rescale)" not in text] == []  # a run says which mean it uses
    assert Counter(index for step in steps() for index in step["indices"]) == dict.fromkeys(range(size), num_epochs)
    assert len(steps(0)) - len(before) > 2 * len(steps(1)) > 0
    resumed = steps()[len(before) :]
    assert (resumed[0]["epoch"], resumed[0]["step"]) == (1, before[-1]["step"] + 1)
    share_per_s = len(resumed) / (resumed[-1]["at"] - resumed[0]["at"]) / len(steps())
    for number, step in enumerate(steps()):  # with uneven peers, the progress is off by up to a second of work
        assert step["lr"] == pytest.approx(PEAK_LR * (1 - number / len(steps())), abs=share_per_s * PEAK_LR)
    assert run.summary["final_outcome"] == ["averaged"] * 2
    assert (run.summary["samples_asked"], run.summary["samples_skipped"]) == (size * num_epochs, 0)
