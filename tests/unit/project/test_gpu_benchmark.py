"""The start of the GPU benchmark. The nightly workflow runs all of it, with `make test-gpu` on the simulated device."""

import os
import subprocess
import sys

import pytest

from tests.pages import ROOT


@pytest.mark.slow
def test_benchmark_without_gpu_fails_and_suggests_tiny_option():
    command, environment = [sys.executable, ROOT / "benchmarks" / "gpu.py"], os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, env=environment)
    assert ended.returncode == 2
    assert "no GPU found: use --tiny to check the program on a CPU" in ended.stderr
