"""Runs the GPU benchmark on a CPU, so that it is known to work before GPU time is spent on it."""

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


def test_tiny_benchmark_reports_all_measurements_on_cpu() -> None:
    ended = subprocess.run([sys.executable, PROGRAM, "--tiny"], capture_output=True, text=True, timeout=300, env=ENV)
    assert ended.returncode == 0, f"{ended.stdout[-2000:]}{ended.stderr[-2000:]}"
    found = json.loads(ended.stdout.splitlines()[-1])
    assert found["images_per_s"]["eager"].keys() == {"plain loop", "trainer", "trainer, augmented"}
    assert found["state_mb"] > 1.0
    assert found["peers"]["2"]["relative_speed"] > 0
    assert found["peers"]["2"]["averaged"] > 0


def test_benchmark_without_gpu_fails_and_suggests_tiny_option() -> None:
    ended = subprocess.run([sys.executable, PROGRAM], capture_output=True, text=True, timeout=60, env=ENV)
    assert ended.returncode == 2
    assert "no GPU found: use --tiny to check the program on a CPU" in ended.stderr
