"""A user's mistake gives one line and exit code 2, and starts nothing."""

from __future__ import annotations

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.job.runs import COMMAND, ROOT, finish, finish_in

NUM_CPUS = len(os.sched_getaffinity(0))


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["gossip.group_siz=2"], "unknown key gossip.group_siz; did you mean gossip.group_size?"),
        (["gossip.group_size=many"], "gossip.group_size='many' should be a valid integer"),
        (["gossip.group_size=0"], "gossip.group_size=0 should be greater than or equal to 1"),
        (["missing.yaml"], "config file not found: missing.yaml"),
        (["configs/quickstart.yaml", "other.yaml"], "configs/quickstart.yaml and other.yaml: name one config file"),
        (["swarm.num_peers=900"], f"needs 225 CPUs but the cluster has {NUM_CPUS}"),
        (["swarm.gpus_per_peer=64"], "needs 256 GPUs but the cluster has "),
        (["swarm.placement=STRICT_SPREAD"], "swarm.num_peers=4 but the cluster has 1 with room for a peer"),
        (["optimizer.name=sdg"], "optimizer.name=sdg is not in torch.optim; did you mean SGD"),
        (["swarm.num_peers=1500", "swarm.cpus_per_peer=0.001"], "swarm.num_peers=1500 is above the 14"),
        (["model.factory=nowhere:build"], "nowhere:build: there is no module nowhere; looked in the current"),
        (["--run-dri=x"], "unknown option --run-dri=x"),
    ],
)
def test_invalid_arguments_print_one_line_error_and_create_no_run_dir(
    words: list[str], line: str, tmp_path: Path
) -> None:
    answer = error_line(*words, "--run-dir", str(tmp_path / "run"))
    assert line in answer
    assert not (tmp_path / "run").exists()


def test_run_dir_of_earlier_run_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").touch()
    assert f"--run-dir {tmp_path} already holds a run" in error_line("--run-dir", str(tmp_path))
    assert [path.name for path in tmp_path.iterdir()] == ["events.jsonl"]


def test_run_dir_under_regular_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    folder = tmp_path / "file" / "run"
    assert f"cannot write to --run-dir {folder}: {folder.parent} is not a writable folder" in error_line(
        "--run-dir", str(folder)
    )


@pytest.mark.parametrize("folder", ["/proc/run", "/sys/run"])
def test_run_dir_on_pseudo_file_system_is_rejected(folder: str) -> None:
    assert f"cannot write to --run-dir {folder}: " in error_line("--run-dir", folder)


@pytest.mark.parametrize("name", ["config.yaml", "model.pt", "summary.json"])
def test_user_file_in_run_dir_is_not_overwritten(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("mine")
    assert f"would overwrite the {name} that is there" in error_line("--run-dir", str(tmp_path))
    assert (tmp_path / name).read_text() == "mine"


def test_best_config_of_earlier_sweep_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "best.yaml").write_text("mine")
    done = finish("tune", "configs/tune_digits.yaml", "--run-dir", str(tmp_path), within_s=60.0)
    assert (done.returncode, done.stdout) == (2, ""), done
    assert "would overwrite the best.yaml that is there" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["best.yaml"]


@pytest.mark.parametrize(
    ("address", "line"),
    [
        ("nonsense", "cannot connect to the Ray cluster at nonsense: "),
        ("http://127.0.0.1:8265", "RAY_ADDRESS=http://127.0.0.1:8265 is where jobs are submitted"),
        ("ray://127.0.0.1:10001", "cannot drive a swarm through Ray Client (ray://127.0.0.1:10001)"),
    ],
)
def test_unusable_ray_address_prints_one_line_error(address: str, line: str) -> None:
    assert line in error_line(RAY_ADDRESS=address)


def test_refused_cluster_connection_prints_one_line_error() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert f"cannot connect to the Ray cluster at {address}: Connection refused" in error_line(RAY_ADDRESS=address)


def test_tune_rejects_job_submission_url_as_ray_address() -> None:
    words = ("tune", "configs/tune_digits.yaml", "tune.searcher=optuna")
    done = finish(*words, within_s=60.0, RAY_ADDRESS="http://127.0.0.1:8265")
    assert (done.returncode, done.stdout) == (2, ""), done
    assert "RAY_ADDRESS=http://127.0.0.1:8265 is where jobs are submitted" in done.stderr


@pytest.fixture(scope="module")
def torch_s() -> float:
    """The CPU time of importing torch."""
    return cpu_s(lambda: subprocess.run([sys.executable, "-c", "import torch"], check=True))


@pytest.mark.parametrize(
    "words",
    [
        ["--help"],
        ["train", "--help"],
        ["train", "gossip.group_size=0"],
        ["tune", "configs/tune_digits.yaml", "space.gossip.steps.choice=[0]"],
    ],
)
def test_help_and_config_errors_are_faster_than_importing_torch(words: list[str], torch_s: float) -> None:
    assert cpu_s(lambda: finish_in(ROOT, [*COMMAND, *words])) < torch_s / 2


def cpu_s(run: Callable[[], object]) -> float:
    """Returns the CPU time of the subprocesses that `run` waits for. Unlike wall time, it hardly depends on load."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def error_line(*words: str, **environment: str) -> str:
    """Returns the one line with which `ray-gossip train` fails."""
    done = finish("train", *words, within_s=60.0, **environment)
    assert (done.returncode, done.stdout) == (2, ""), done
    (line,) = done.stderr.splitlines()
    assert line.startswith("ray-gossip: ")
    return line
