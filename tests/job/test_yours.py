"""Users' own models, data sets and loops, trained from end to end."""

from __future__ import annotations

import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from tests.job.runs import ROOT, finish_in

SCRIPT = str(Path(sys.executable).with_name("ray-gossip"))
BIGRAM_ACCURACY = 0.272  # of guessing each character from the previous one
# At Ray's default niceness, other processes on the machine slow a run of 24 s down to 170 s.
NOT_NICE = {"RAY_worker_niceness": "0"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the user's package."""
    shutil.copytree(ROOT / "tests" / "yours" / "charlm", tmp_path / "charlm")
    return tmp_path


def test_custom_transformer_and_dataset_train_from_config(ray: str, folder: Path) -> None:
    cluster = {"RAY_ADDRESS": ray}
    waits = ("gossip.delay=0", "gossip.matchmaking_s=20")  # otherwise a busy machine has fewer rounds
    words = [SCRIPT, "train", "charlm/config.yaml", *waits, "--run-dir", "run", "--json"]
    done = finish_in(folder, words, environment=cluster)
    assert done.returncode == 0, done
    summary = json.loads(done.stdout)
    assert summary["merged_accuracy"] > BIGRAM_ACCURACY + 0.05
    assert summary["rounds"]["averaged"] >= 12  # of about 20: a peer may be done before the other's last round
    assert summary["consensus_distance"] < 1e-3


@pytest.mark.slow
def test_custom_regression_with_metrics_trains_from_config(ray: str, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples" / "diabetes", tmp_path / "diabetes")
    command = [SCRIPT, "train", "diabetes/config.yaml", "--run-dir", "run", "--tensorboard"]
    done = finish_in(tmp_path, command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    assert re.match(r"curves: http://localhost:\d+/\n", done.stdout)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["merged_loss"] < 0.75  # of the variance; a straight line leaves 0.5
    assert summary["merged_metrics"]["mae"] == pytest.approx(0.65, abs=0.15)
    assert summary["merged_accuracy"] is None
    assert summary["rounds"]["averaged"] >= 2  # steps take a millisecond, so there are few rounds
    assert re.search(r"; test loss 0\.\d+; ", done.stdout)
    assert re.search(
        r"\nloss +averaged model 0\.\d+, mae 0\.\d+, peers 0\.\d+ to 0\.\d+, on the test split\n", done.stdout
    )


@pytest.mark.slow
def test_dataset_error_detected_by_peers_prints_one_line_error(ray: str, folder: Path) -> None:
    config, run_dir = str(folder / "charlm" / "config.yaml"), str(folder / "run")
    words = [config, "swarm.num_peers=1", "data.args.num_characters=10", "--run-dir", run_dir]
    done = finish_in(ROOT, [SCRIPT, "train", *words], environment={"PYTHONPATH": str(folder), "RAY_ADDRESS": ray})
    assert done.returncode == 2, done
    assert done.stderr.splitlines()[-1] == (
        "ray-gossip: data.factory=charlm.text:next_characters: train_inputs holds no samples: its shape is [0, 32]"
    )


@pytest.mark.slow
def test_user_script_trains_on_its_own_ray_cluster_and_averages_in_its_own_actors(
    folder: Path,
) -> None:
    shutil.copy(ROOT / "tests" / "yours" / "script.py", folder)
    # In the tests' RAY_TMPDIR, it would find their shared cluster.
    with tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp", ignore_cleanup_errors=True) as short:
        command = [sys.executable, "script.py", str(folder / "run")]
        done = finish_in(folder, command, environment={"RAY_TMPDIR": short, **NOT_NICE})
    assert done.returncode == 0, done
    answer = json.loads(done.stdout)  # nothing else is printed
    assert answer["metrics"]["merged_accuracy"] > BIGRAM_ACCURACY
    assert answer["path"] == str(folder / "run")
    assert answer["saved"] == ["model.pt"]
    assert answer["still_connected"]
    (rounds, ended, weights), (_, other_ended, other_weights) = answer["loops"]
    assert rounds["averaged"] > 0
    assert ended == other_ended == "averaged"
    assert weights == pytest.approx(other_weights, abs=1e-5)
