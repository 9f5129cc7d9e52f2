"""Waits with a deadline for another thread or process."""

from __future__ import annotations

import logging
import math
import subprocess
from collections.abc import Callable

logger = logging.getLogger(__name__)

SLOW_BYTES_PER_S = 1e6  # a disk or a link that is slower than this counts as hung
_KILL_S = 30.0  # to free the memory of a large process


def wait_while_awake(wait: Callable[[float], object], *, within_s: float) -> bool:
    """Returns whether something happens in time.

    The time for which this process is suspended does not count, because Ctrl-Z or a paused machine may also have
    stopped what it waits for.

    Args:
        wait: waits for at most the given seconds, and returns a true value if it has happened.
    """
    num_slices = max(1, math.ceil(within_s))
    return any(wait(within_s / num_slices) for _ in range(num_slices))


def wait_for_killed(process: subprocess.Popen[bytes]) -> int | None:
    """Returns the exit code of a killed process, or None if it is stuck in a file system or a GPU's driver."""
    try:
        return process.wait(_KILL_S)
    except subprocess.TimeoutExpired:
        logger.error("process %d has not ended within %g s of SIGKILL: check this machine", process.pid, _KILL_S)
        return None
