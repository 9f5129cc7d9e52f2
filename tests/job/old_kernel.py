"""Runs a command as if the kernel were Linux 4.18, that of RHEL 8: what is newer is answered by ENOSYS, to all that it
starts, too. `python tests/job/old_kernel.py COMMAND …`"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys

# pidfd_send_signal, io_uring (3), open_tree to pidfd_open (7), clone3, close_range, openat2, pidfd_getfd, faccessat2
NEWER = (424, *range(425, 428), *range(428, 435), 435, 436, 437, 438, 439)
_LOAD, _IS_EQUAL, _RETURN = 0x20, 0x15, 0x06  # instructions of a filter: BPF_LD|W|ABS, BPF_JMP|JEQ|K, BPF_RET|K
_ALLOW, _ERROR = 0x7FFF0000, 0x00050000
_NO_NEW_PRIVILEGES, _SET_FILTER, _FILTER = 38, 22, 2


class _Program(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


def refuse(numbers: tuple[int, ...], error: int = errno.ENOSYS) -> None:
    """These system calls, from now on, in this process and in all that it starts."""
    code = [(_LOAD, 0, 0, 0)]  # the number of the call
    code += [(_IS_EQUAL, len(numbers) - index, 0, number) for index, number in enumerate(numbers)]
    code += [(_RETURN, 0, 0, _ALLOW), (_RETURN, 0, 0, _ERROR | error)]
    packed = b"".join(struct.pack("HBBI", *each) for each in code)
    library = ctypes.CDLL(None, use_errno=True)
    if library.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0) or library.prctl(
        _SET_FILTER, _FILTER, ctypes.byref(_Program(len(code), packed)), 0, 0
    ):
        raise OSError(ctypes.get_errno(), "this kernel takes no filter")


if __name__ == "__main__":
    refuse(NEWER)
    os.execvp(sys.argv[1], sys.argv[1:])
