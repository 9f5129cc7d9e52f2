"""Keeps the cores busy."""

import contextlib
import subprocess
import sys


@contextlib.contextmanager
def busy_cores(num_processes=2):
    spin = "import os; parent = os.getppid()\nwhile os.getppid() == parent: pass"
    with contextlib.ExitStack() as stack:
        for _ in range(num_processes):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", spin])).kill)
        yield
