"""A simulated accelerator, `torch.device("sim")`, on which the code for GPUs runs without one.

Its tensors hold real values. As with CUDA, an operation raises if it mixes them with tensors of the CPU. Its collective
backend `simccl` refuses tensors of the CPU and waits for all ranks at shutdown, as NCCL does. `torch.sim` is its device
module, and `torch.sim.counts` counts transfers and waits. It has two devices, whose tensors all report index 0.

torch cannot unload a device, so the process of pytest never has it. Every process that is started with `environment()`
loads it with torch, as a plugin; so do its children, such as the other ranks of a peer. `call` runs a function in one.
"""

import os
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path

_PLUGIN = Path(__file__).parent / "plugin"
_ROOT = Path(__file__).parents[2]
_CALL = """
import pathlib, pickle, sys, torch
function, arguments = pickle.load(sys.stdin.buffer)
pathlib.Path(sys.argv[1]).write_bytes(pickle.dumps(function(*arguments)))
"""


def environment():
    """Returns the environment variables of a process that has the simulated device."""
    path = [str(_PLUGIN), str(_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(path), "OMP_NUM_THREADS": "1"}


def call(function, *arguments, timeout_s=300.0):
    """Calls a module's function in a new process that has the device. Its result must hold no tensor of the device."""
    with tempfile.NamedTemporaryFile() as result:
        done = subprocess.run(
            [sys.executable, "-c", _CALL, result.name],
            input=pickle.dumps((function, arguments)),
            env=environment(),
            stderr=subprocess.PIPE,
            timeout=timeout_s,
            check=False,
        )
        assert done.returncode == 0, done.stderr.decode()
        return pickle.load(result)
