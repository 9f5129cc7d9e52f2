"""Waits with a deadline for another thread or process."""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Callable

from ray_gossip.events.awake_timer import AwakeTimer

logger = logging.getLogger(__name__)

SLOW_BYTES_PER_S = 1e6  # a disk or a link that is slower than this counts as hung
_SLICE_S = 1.0  # the most that one suspension uses of a deadline
_KILL_S = 30.0  # to free the memory of a large process


def wait_while_awake(wait: Callable[[float], object], *, within_s: float) -> bool:
    """Returns whether something happens in time. See `AwakeTimer`.

    Args:
        wait: waits for at most the given seconds, and returns a true value if it has happened.
    """
    timer, left_s = AwakeTimer(time.monotonic, max_lap_s=_SLICE_S), within_s
    while not wait(min(left_s, _SLICE_S)):
        left_s -= timer.lap_s()
        if left_s <= 0:
            return False
    return True


def wait_for_killed(process: subprocess.Popen[bytes]) -> int | None:
    """Returns the exit code of a killed process, or None if it is stuck in a file system or a GPU's driver."""
    try:
        return process.wait(_KILL_S)
    except subprocess.TimeoutExpired:
        logger.error("process %d has not ended within %g s of SIGKILL: check this machine", process.pid, _KILL_S)
        return None
