"""A training loop of the user's own that is interrupted goes on from its latest checkpoint."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from tests.job.runs import Run
from tests.yours.loops.resumable import seen

pytestmark = pytest.mark.slow

NUM_SAMPLES = 1797
EPOCHS = 5  # long enough that each part is interrupted before its end, on busy cores too


def loop(folder: Path, *, epochs: int, step_s: float = 0.0, **config: int) -> list[str]:
    folder.mkdir(exist_ok=True)
    args = {"folder": str(folder), "epochs": epochs, "step_s": step_s, **config}
    return [
        "train.loop=tests.yours.loops.resumable:train_loop",
        f"train.loop_args={json.dumps(args)}",
        "gossip.steps=10",
    ]


def test_resumed_custom_loop_matches_uninterrupted_run_bitwise(ray: str, tmp_path: Path) -> None:
    """Killed with its driver, then stopped in order, where a DataLoader takes samples ahead."""
    words = ("swarm.num_peers=1", "checkpoint.every_steps=30")
    whole_loop = loop(tmp_path / "whole", epochs=EPOCHS, workers=2)
    with Run(tmp_path / "whole-run", *whole_loop, *words, address=ray) as whole:
        assert whole.finish().code == 0, whole
    paced = [*loop(tmp_path / "cut", epochs=EPOCHS, step_s=0.02, workers=2), *words, "swarm.driver_grace_s=0"]
    with Run(tmp_path / "run", *paced, address=ray) as run:
        run.wait_for("Saved", count=2)
        run.kill_with_peers()
    often = "checkpoint.every_steps=5"  # peers save themselves between the driver's last look and its word to stop
    with Run(tmp_path / "run", *paced, often, "--resume", address=ray) as run:
        run.wait_for("Progress", count=len(run.events("Progress")) + 1)  # long before its end
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    stopped_at = run.events("Saved")[-1]["local_step"]  # the kill may have left a later checkpoint incomplete
    with Run(tmp_path / "run", *paced, "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    began_at = [started["local_step"] for started in run.events("PeerStarted") if started["num_parameters"]]
    assert began_at[0] == 0
    assert began_at[1] % 30 == 0 < began_at[1]
    assert began_at[2] == stopped_at
    assert list(seen(tmp_path / "cut", 0)) == list(seen(tmp_path / "whole", 0))
    own, expected = (torch.load(each.run_dir / "model.pt", weights_only=True) for each in (run, whole))
    assert all(torch.equal(own[name], expected[name]) for name in expected)
    assert run.summary["reported"] == whole.summary["reported"], "the schedule has gone on, too"
    (finished,) = run.events("PeerFinished")
    assert finished["samples"] == EPOCHS * NUM_SAMPLES
