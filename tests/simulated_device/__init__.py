"""A simulated accelerator, `torch.device("sim")`, on which the code for GPUs runs without one.

Its tensors hold real values. As with CUDA, an operation raises if it mixes them with tensors of the CPU. Its collective
backend `simccl` refuses tensors of the CPU and waits for all ranks at shutdown, as NCCL does. `torch.sim` is its device
module, and `torch.sim.counts` counts transfers and waits. It has two devices, whose tensors all report index 0.
Its streams run late, so that a missing wait fails a test: see `streams.py`. Only `Tensor.pin_memory` and
`cudaHostRegister` pin memory; DDP with `find_unused_parameters` needs more. A backward pass always runs on the
default stream.

torch cannot unload a device, so the process of pytest never has it. Every process that is started with `environment()`
loads it with torch, as a plugin; so do its children, such as the other ranks of a peer. `call` runs a function in one.
"""

import contextlib
import multiprocessing
import os
import pickle
import subprocess
import sys
import traceback
from multiprocessing.connection import Connection
from pathlib import Path

_PLUGIN = Path(__file__).parent / "plugin"
_ROOT = Path(__file__).parents[2]


def environment():
    """Returns the environment variables of a process that has the simulated device."""
    path = [str(_PLUGIN), str(_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(path), "OMP_NUM_THREADS": "1"}


@contextlib.contextmanager
def process(*, timeout_s=300.0, environment=environment):
    """Starts a process that has the device, and yields a function that calls a module's function in it.

    A result must hold no tensor of the device. An error is raised as an AssertionError with its traceback.

    Args:
        environment: that of `benchmarks.support.cuda_runtime` gives the process CUDA's host code instead.
    """
    ours, theirs = multiprocessing.Pipe()
    command = [sys.executable, "-c", f"import torch, {__name__}; {__name__}._serve({theirs.fileno()})"]

    def call_there(function, *arguments):
        ours.send_bytes(pickle.dumps((function, arguments)))
        assert ours.poll(timeout_s), f"{function.__name__} has not returned within {timeout_s} s"
        error, result = pickle.loads(ours.recv_bytes())
        assert error is None, error
        return result

    with ours, subprocess.Popen(command, env=environment(), pass_fds=[theirs.fileno()]) as child:
        theirs.close()
        try:
            yield call_there
        finally:
            ours.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(10.0)
            child.kill()


def call(function, *arguments, timeout_s=300.0):
    """Calls a module's function in a new process that has the device."""
    with process(timeout_s=timeout_s) as call_there:
        return call_there(function, *arguments)


def _serve(descriptor):
    os.set_inheritable(descriptor, False)
    with Connection(descriptor) as connection, contextlib.suppress(EOFError):
        while request := connection.recv_bytes():
            try:
                function, arguments = pickle.loads(request)
                answer = pickle.dumps((None, function(*arguments)))
            except BaseException:  # pytest's own failures are no Exception
                answer = pickle.dumps((traceback.format_exc(), None))
            connection.send_bytes(answer)
