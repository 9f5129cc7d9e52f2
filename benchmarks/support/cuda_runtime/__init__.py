"""A stand-in for the CUDA runtime, on which torch's real CUDA host code runs without a GPU.

A process that is started with `environment()` has four devices of 80 GB, and so have its children. Their kernels do
nothing and finish at once, and the host reads zeros from them. So it shows errors of dispatch, waits, copies, contexts,
the peak of torch's allocator, and what the host spends on a model of any size. It shows no values and no races, for
which there is `tests/simulated_device`. It lacks cuDNN, Triton, and kernels that torch compiles at run time. The replay
of a graph counts as one kernel, and a wait during a capture is an error, as on a GPU.
"""

import ctypes
import hashlib
import os
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch

_SOURCE = Path(__file__).with_name("runtime.cpp")
_ROOT = Path(__file__).parents[3]
_HEADERS = Path(sysconfig.get_path("purelib"), "nvidia", "cu13", "include")
_DRIVER = "libcuda.so.1"  # torch also opens the driver by this name
_MISSING_HEADER = """// The wheels lack crt/host_defines.h.
#define __host__
#define __device__
#define __device_builtin__
#define __align__(bytes) __attribute__((aligned(bytes)))
#define __builtin_align__ __align__
"""


class Counts(NamedTuple):
    """What a process has done so far. Waits without new work between them count as one."""

    kernels: int
    thread_blocks: int  # of torch's own kernels, without those of cuBLAS and NCCL
    copies: int  # from and to the host
    collectives: int
    waits: int  # of the main thread, including blocking copies
    background_waits: int
    bytes_to_host: int
    bytes_to_device: int
    copy_ns: int  # of processor time, to write the zeros of copies to the host; a GPU would need none
    pinned_bytes: int  # at present
    context_bits: int

    @property
    def contexts(self) -> list[int]:
        """The indices of the devices on which the process has a context."""
        return [index for index in range(self.context_bits.bit_length()) if self.context_bits >> index & 1]

    def since(self, earlier: "Counts") -> "Counts":
        return Counts._make([*(now - before for now, before in zip(self[:-2], earlier, strict=False)), *self[-2:]])


def read_counts() -> Counts:
    """Call it in a process that has the stand-in."""
    values = (ctypes.c_long * len(Counts._fields))()
    ctypes.CDLL(_DRIVER).read_counts(values)
    return Counts(*values)


def skip_pinned_writes() -> None:
    """Makes copies to pinned memory write nothing. Their zeros would flush the core's cache, which a GPU's do not."""
    ctypes.CDLL(_DRIVER).skip_pinned_writes()


def share_allreduces(file: Path, rank: int, num_ranks: int) -> None:
    """Makes an all-reduce of all ranks hold up the device, but not the host, until each has queued it, as NCCL does."""
    with file.open("ab") as counts:
        counts.truncate(num_ranks * ctypes.sizeof(ctypes.c_long))
    ctypes.CDLL(_DRIVER).share_allreduces(bytes(file), rank, num_ranks)


def read_overflow_once() -> None:
    """Makes the next float that the host reads 1 instead of 0. A GradScaler's flag then shows an overflow."""
    ctypes.CDLL(_DRIVER).read_overflow_once()


def why_not() -> str:
    """Returns why this machine cannot run the stand-in, or an empty string."""
    if not (torch.version.cuda or "").startswith("13.") or not (_HEADERS / "driver_types.h").exists():
        return "it needs torch's build for CUDA 13, with the headers of its wheels"
    return "" if shutil.which("c++") else "it needs a C++ compiler"


def environment() -> dict[str, str]:
    """Returns the environment variables of a process that has the stand-in, which it compiles if necessary."""
    path = [str(_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {
        "LD_PRELOAD": str(_compile()),
        "PYTHONPATH": os.pathsep.join(path),
        "OMP_NUM_THREADS": "1",
        "TRITON_DEFAULT_BACKEND": "none",  # Triton then raises before it asks the driver, and rounds use torch
    }


def _compile() -> Path:
    digest = hashlib.sha256(_SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:12]
    library = _ROOT / "build" / "cuda_runtime" / f"{digest}.so"
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=library.parent) as folder:  # several workers of pytest may compile at once
            Path(folder, "crt").mkdir()
            Path(folder, "crt", "host_defines.h").write_text(_MISSING_HEADER)
            options = ["-std=c++17", "-O1", "-shared", "-fPIC", f"-Wl,-soname,{_DRIVER}", f"-I{_HEADERS}", "-I."]
            subprocess.run(["c++", *options, _SOURCE, "-o", _DRIVER, "-ldl"], cwd=folder, check=True)
            Path(folder, _DRIVER).rename(library)
    return library
