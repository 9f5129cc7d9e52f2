"""Compiles the kernels once on each node, in a process of its own, and loads their machine code.

Nothing here waits for the compiler, except `wait`. Rounds ask for the kernels each time, and use torch without them.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import hashlib
import itertools
import os
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from ray_gossip.swarm.codec import kernels, vector_ir
from ray_gossip.system.folders import node_temp_folder
from ray_gossip.system.linux import open_process_exit_fd

FOLDER_VARIABLE = "RAY_GOSSIP_KERNEL_CACHE"

_POLL_S = 0.1
_NICENESS = 5  # a quarter of a core beside one busy process; at 19 it would not finish during a short run
_DIGEST_BYTES = 32
_C_TYPES = {"Address": ctypes.c_void_p, "Int": ctypes.c_int64, "Float": ctypes.c_float}
# Read at import, because an upgrade may replace the files while this process runs.
_SOURCE_DIGEST = hashlib.sha256(
    b"".join(Path(each).read_bytes() for each in (kernels.__file__, vector_ir.__file__, __file__))
).hexdigest()

Kernels = SimpleNamespace  # a C function for each of `kernels.KERNELS`, which releases the GIL


class KernelCache:
    """The kernels of this process. By default their folder is in /tmp, which is on the node and needs no home.

    Attributes:
        failure: why this process will never have kernels.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._file: Path | None = None
        self._kernels: Kernels | None = None
        self._compiler: subprocess.Popen[bytes] | None = None
        self._next_poll = 0.0
        self._lock = threading.Lock()
        self.failure: str | None = None

    def get(self, *, may_compile: bool = False) -> Kernels | None:
        """Returns the kernels if they are ready. It may import LLVM, so no other thread should fork meanwhile.

        Args:
            may_compile: starts the compiler, unless another process has one running.
        """
        if self._kernels is None and self.failure is None and time.monotonic() >= self._next_poll:
            with self._lock:
                try:
                    self._kernels = self._kernels or self._poll(may_compile)
                except (ImportError, OSError, RuntimeError) as error:
                    self.failure = str(error)
                self._next_poll = time.monotonic() + _POLL_S
        return self._kernels

    def wait(self, timeout_s: float = 60.0) -> bool:
        """Compiles the kernels if necessary, and returns whether they are ready."""
        deadline = time.monotonic() + timeout_s
        while self.get(may_compile=True) is None and self.failure is None and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return self._kernels is not None

    def _poll(self, may_compile: bool) -> Kernels | None:
        if self._compiler is not None and self._compiler.poll() is None:
            return None
        errors = b"" if self._compiler is None else self._compiler.communicate()[1]
        if self._file is None:
            folder = self._folder or Path(cache_environment()[FOLDER_VARIABLE])
            self._file = folder.absolute() / _file_name()
        self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _check_private(self._file.parent, self._file.parent.lstat())
        if code := _read_code(self._file):
            return _load(code)
        if self._compiler is not None:
            last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise RuntimeError(f"the compiler failed: {last_line or f'exit code {self._compiler.returncode}'}")
        if may_compile:
            self._compiler = _start_compiler(self._file)
        return None


CACHE = KernelCache()


def cache_environment() -> dict[str, str]:
    """Returns the variables that make a process on this machine use the same folder, whatever it has inherited."""
    folder = os.environ.get(FOLDER_VARIABLE) or f"{node_temp_folder()}/ray_gossip_kernels_{os.geteuid()}"
    return {FOLDER_VARIABLE: str(Path(folder).absolute())}


def _file_name() -> str:
    """Returns a name for the code of these sources on this kind of CPU. Different nodes may share the folder."""
    import llvmlite

    with Path("/proc/cpuinfo").open() as lines:
        first_core = itertools.takewhile(str.strip, lines)
        processor = [line for line in first_core if line.startswith(("model", "flags", "Features", "CPU", "cpu\t"))]
    key = f"{_SOURCE_DIGEST} {llvmlite.__version__} {os.uname().machine} {processor}"
    return f"{hashlib.sha256(key.encode()).hexdigest()[:32]}.bin"


def _check_private(path: Path, status: os.stat_result) -> None:
    if status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise PermissionError(
            f"{path} is a link, or other users can write to it; set {FOLDER_VARIABLE} to a new folder"
        )


def _read_code(path: Path) -> bytes | None:
    """Returns None if the file is missing, damaged, or made for another name. Such code could end the process."""
    if not path.exists():
        return None
    with path.open("rb") as file:
        _check_private(path, os.fstat(file.fileno()))  # the folder may have been replaced since its check
        digest, code = file.read(_DIGEST_BYTES), file.read()
    return code if _compute_digest(path, code) == digest else None


def _write_code(path: Path, code: bytes) -> None:
    partial = path.with_suffix(".partial")  # a node with another CPU may write its own code at the same time
    partial.write_bytes(_compute_digest(path, code) + code)
    partial.replace(path)


def _compute_digest(path: Path, code: bytes) -> bytes:
    return hashlib.sha256(path.name.encode() + code).digest()


def _start_compiler(path: Path) -> subprocess.Popen[bytes] | None:
    """Starts the compiler, or returns None if one is running. A compiler holds the lock file as its standard input."""
    with path.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        paths = [str(Path(each).absolute()) for each in (str(Path(__file__).parents[3]), *sys.path)]
        compiler = subprocess.Popen(
            [sys.executable, "-m", __name__, str(os.getpid())],
            cwd=path.parent,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},
            stdin=lock,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            umask=0o077,
        )
    atexit.register(_stop_compiler, compiler)
    return compiler


def _stop_compiler(compiler: subprocess.Popen[bytes]) -> None:
    with compiler:
        compiler.kill()


def _annotations(kernel: Callable[..., object]) -> list[str]:
    return [annotation for name, annotation in kernel.__annotations__.items() if name != "return"]


def _target_machine() -> Any:
    import llvmlite.binding as llvm

    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    target, features = llvm.Target.from_triple(llvm.get_process_triple()), llvm.get_host_cpu_features().flatten()
    # The default code model is the large one. With the small one LLVM aborts if it maps code and constants far apart.
    return target.create_target_machine(llvm.get_host_cpu_name(), features, jit=True)


def _load(code: bytes) -> Kernels:
    import llvmlite.binding as llvm

    llvm.check_jit_execution()  # SELinux may forbid executable memory
    engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), _target_machine())
    engine.add_object_file(llvm.ObjectFileRef.from_data(code))
    engine.finalize_object()
    loaded = Kernels()
    for kernel in kernels.KERNELS:
        signature = ctypes.CFUNCTYPE(ctypes.c_float, *(_C_TYPES[each] for each in _annotations(kernel)))
        setattr(loaded, kernel.__name__, signature(engine.get_function_address(kernel.__name__)))
    engine.detach()  # the code is never freed, because a thread may still run it while Python exits
    return loaded


def _compile(machine: Any) -> bytes:
    import llvmlite.binding as llvm

    functions = [
        vector_ir.trace(kernel, ["float" if each == "Float" else "i64" for each in _annotations(kernel)])
        for kernel in kernels.KERNELS
    ]
    module = llvm.parse_assembly("\n".join(functions))
    module.triple = machine.triple
    module.data_layout = str(machine.target_data)
    module.verify()
    # The kernels are vectors already. LLVM's full pipeline takes longer, and gains nothing.
    passes = llvm.create_new_module_pass_manager()
    passes.add_sroa_pass()
    passes.add_simplify_cfg_pass()
    passes.run(module, llvm.create_pass_builder(machine, llvm.create_pipeline_tuning_options()))
    return bytes(machine.emit_object(module))


def _run_compiler(parent: int) -> None:
    """Writes the kernels to the working directory, unless the parent ends first."""
    parent_ended = open_process_exit_fd(parent)

    def exit_with_parent() -> None:
        select.select([parent_ended], [], [])
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    with contextlib.suppress(OSError):  # a sandbox may refuse it
        os.nice(_NICENESS)
    code = _compile(_target_machine())
    _load(code)  # if that crashes, it does so here and not in a peer
    _write_code(Path(_file_name()), code)


if __name__ == "__main__":
    _run_compiler(int(sys.argv[1]))
