"""Starts a node with `ray start --block`, also on a busy machine."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.job.waiting import wait_for

START_S = 90.0


def start_node(
    command: Sequence[str | Path], log: Path, environment: Mapping[str, str] | None = None, *, attempts: int = 3
) -> subprocess.Popen[bytes]:
    """Returns the process once its node has registered.

    A raylet aborts if its agent needs more than 15 s to start, and no option changes that, so this starts it again:
    https://github.com/ray-project/ray/issues/65983
    """
    with log.open("w") as output:
        node = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    try:
        wait_for(
            lambda: node.poll() is not None or "Ray runtime started" in log.read_text(),
            within_s=START_S,
            what=log.read_text,
        )
        assert node.poll() is None, log.read_text()
    except AssertionError:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(node.pid, signal.SIGKILL)  # its agents outlive it
        node.wait()
        if attempts == 1 or "timed out during startup" not in log.read_text():
            raise
        return start_node(command, log, environment, attempts=attempts - 1)
    return node
