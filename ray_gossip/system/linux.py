"""Linux system calls: memfd_create and pidfd_open with fallbacks, the parent-death signal, and a machine's ids.

Pythons built for old C libraries, such as conda's, lack the first two.
Kernels before 5.3, such as RHEL 8's, lack pidfd_open.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import logging
import os
import tempfile
import threading
import time
import weakref
from pathlib import Path

from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_C_LIBRARY = ctypes.CDLL(None, use_errno=True)
_CLOSE_ON_EXEC = 1  # MFD_CLOEXEC
_PIDFD_OPEN = 434  # the same syscall number on every architecture
_PR_SET_PDEATHSIG = 1  # linux/prctl.h
_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_UNBUFFERED = 2  # _IONBF
_POLL_S = 0.2
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def machine_id() -> str:
    """Returns an id that all processes on this machine share, across containers and Ray nodes."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def processor_name() -> str:
    """Returns the model of the CPU, or its architecture if the kernel names none."""
    with contextlib.suppress(OSError), Path("/proc/cpuinfo").open() as lines:  # a sandbox may hide the file
        for line in lines:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return os.uname().machine


def network_namespace() -> int:
    """Returns the id of the namespace whose processes share a loopback address. Each pod has its own."""
    return Path("/proc/self/ns/net").stat().st_ino


def pid_namespace() -> int:
    """Returns the id of the namespace in which process ids are valid. Each container usually has its own."""
    return Path("/proc/self/ns/pid").stat().st_ino


def is_abstract_socket_bound(name: str) -> bool:
    """Returns whether a Unix socket has this name, which begins with NUL, without connecting to it."""
    try:
        return name.replace("\0", "@").encode() in Path("/proc/self/net/unix").read_bytes()
    except OSError:  # a sandbox may hide the file
        return False


def create_memfd(name: str) -> int:
    """Returns a descriptor of anonymous memory, which is freed with its last descriptor. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    if not hasattr(_C_LIBRARY, "memfd_create"):  # macOS, where `plan` times a round
        with tempfile.TemporaryFile() as file:
            return os.dup(file.fileno())
    return _check_syscall_result(_C_LIBRARY.memfd_create(name.encode(), _CLOSE_ON_EXEC))


def open_pidfd(pid: int) -> int:
    """Returns a pidfd, which becomes readable when the process ends. Raises ProcessLookupError or another OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _check_syscall_result(_C_LIBRARY.syscall(_PIDFD_OPEN, pid, 0))


def open_process_exit_fd(pid: int) -> int:
    """Like `open_pidfd`, but falls back to a pipe and a polling thread where pidfd_open is missing or refused."""
    try:
        return open_pidfd(pid)
    except ProcessLookupError:
        raise
    except OSError as error:  # a sandbox may answer with any error
        logger.debug("polling process %d, because pidfd_open has failed: %r", pid, error)
    if not Path(f"/proc/{pid}").exists():
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    started = _process_start_time(pid)
    ended, write_end = os.pipe()

    def watch() -> None:
        while started is not None and _process_start_time(pid) == started:
            time.sleep(_POLL_S)
        with contextlib.suppress(OSError):  # the reader has closed its end
            os.write(write_end, b".")  # closing is not enough, because forked children hold this end too
        os.close(write_end)

    threading.Thread(target=watch, name=f"end of {pid}", daemon=True).start()
    return ended


def request_signal_on_parent_death(number: int) -> None:
    """Makes the kernel send this signal to this process when the thread that started it ends, even by SIGKILL."""
    _C_LIBRARY.prctl(_PR_SET_PDEATHSIG, number)


def set_process_name(name: str) -> None:
    """Sets what `ps -o comm` shows, where that is allowed."""
    with suppress_and_log(logger, "name this process", OSError):
        Path("/proc/self/comm").write_text(name[:15])


def keep_freed_memory() -> None:
    """Makes malloc reuse buffers of some megabytes. It would return each to the kernel, and pay for its pages again."""
    if mallopt := getattr(_C_LIBRARY, "mallopt", None):  # only glibc has it
        mallopt(_M_MMAP_THRESHOLD, 2**23)
        mallopt(_M_TRIM_THRESHOLD, 2**25)


def free_start_of_file(file: int, num_bytes: int) -> None:
    """Frees the disk space of a file's first bytes, which then read as zeros. Raises OSError."""
    _check_syscall_result(_C_LIBRARY.fallocate(file, _PUNCH_HOLE, ctypes.c_int64(0), ctypes.c_int64(num_bytes)))


def unbuffer_native_stdout() -> None:
    """Makes `printf` write at once. Its buffer would be lost when the process is killed."""
    _C_LIBRARY.setvbuf(ctypes.c_void_p.in_dll(_C_LIBRARY, "stdout"), None, _UNBUFFERED, ctypes.c_size_t(0))


def _process_start_time(pid: int) -> str | None:
    """Returns the start time, which tells a process from a later one with the same id, or None if it has ended."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if state in "ZX" else fields[18]


def _check_syscall_result(descriptor: int) -> int:
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


class _SchedulerStatistics:
    """One thread's nanoseconds on a core, and waiting for one. It stays open, because each step reads it."""

    def __init__(self) -> None:
        self.file = -1
        with contextlib.suppress(OSError):  # some kernels lack it, and a sandbox may hide it
            self.file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
            weakref.finalize(self, os.close, self.file).atexit = False  # a peer may leave at exit


_of_thread = threading.local()
os.register_at_fork(after_in_child=lambda: vars(_of_thread).clear())


def core_wait_s() -> float:
    """Returns how long this thread has waited for a core."""
    if not hasattr(_of_thread, "statistics"):
        _of_thread.statistics = _SchedulerStatistics()
    file = _of_thread.statistics.file
    return int(os.pread(file, 100, 0).split()[1]) / 1e9 if file >= 0 else 0.0
