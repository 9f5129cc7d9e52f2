"""Runs the GPU benchmark on the simulated device, so that it is known to work before GPU time is spent on it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).parents[2] / "benchmarks" / "gpu.py"
ENV = {**os.environ, "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}


@pytest.mark.timeout(1500)
def test_tiny_benchmark_passes_its_checks_on_simulated_device(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.simulated_device", PROGRAM, "--tiny", "--report", tmp_path / "report.json"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=1400, cwd=PROGRAM.parents[1])
    print(ended.stdout)
    assert ended.returncode == 0, ended.stderr[-4000:]
    found = json.loads((tmp_path / "report.json").read_text())
    assert found["device"] == "sim (Simulated)"
    assert found["mixed_pair"]["2bit"]["extra_mb"] > 0
    assert found["late_join"]["replayed"] > 0
    assert found["peers"]["2bit"]["averaged"] > 0
    assert found["images_per_s"]["eager"].keys() == {"plain loop", "trainer", "trainer, augmented"}
    assert found["beside_ddp"]["DDP"]["backend"] == "simccl"
    for method in ("gossip", "gradients", "pairs", "overflow"):
        assert found["beside_ddp"][method]["accuracy"] > 0.9
    assert found["on_ray"]["rounds"]["averaged"] > 0
    assert found["state"]["read_s"] > 0


def test_benchmark_without_gpu_fails_and_suggests_tiny_option() -> None:
    ended = subprocess.run([sys.executable, PROGRAM], capture_output=True, text=True, timeout=60, env=ENV)
    assert ended.returncode == 2
    assert "no GPU found: use --tiny to check the program on a CPU" in ended.stderr
