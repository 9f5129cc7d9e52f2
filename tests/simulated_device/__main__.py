"""Runs a Python program on the simulated device: python -m tests.simulated_device PROGRAM ARGUMENTS."""

import os
import sys

from tests.simulated_device import environment

os.execve(sys.executable, [sys.executable, *sys.argv[1:]], environment() | {"CUDA_VISIBLE_DEVICES": ""})
