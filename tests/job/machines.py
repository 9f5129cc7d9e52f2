"""Ray nodes that are machines of their own as far as their network, their name and what is mounted go."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.job.nodes import start_node
from tests.job.processes import family, wait_until_gone

RAY = Path(sys.executable).with_name("ray")
OPTIONS = "--object-store-memory=80000000 --block --disable-usage-stats"
END_S = 60.0


@contextlib.contextmanager
def start_machines(places: Sequence[Any], scripts: Sequence[str], *, folder: Path) -> Iterator[str]:
    """A cluster with a node at each place, the head first. Returns its address.

    Args:
        places: of `benchmarks/support/links.py`.
        scripts: lines for the shell, before Ray starts there; what they mount is seen by nobody else. `$OPTIONS` are
            more words for `ray start`.
        folder: for logs.
    """
    address = f"{places[0].ip_address}:6379"
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "1")
        for number, (place, script) in enumerate(zip(places, scripts, strict=True)):
            first = "--head --port=6379 --include-dashboard=false" if number == 0 else f"--address={address}"
            start = f"{RAY} start {first} --node-ip-address={place.ip_address} --num-cpus=2 {OPTIONS}"
            command = place.command(["sh", "-ec", f"{script}\nexec {start} $OPTIONS"])
            # one after the other: of those that start together, some do not within the 30 s that Ray allows
            stack.callback(_end, start_node(command, folder / f"node-{number}.log"))
        yield address


def _end(node: subprocess.Popen[bytes]) -> None:
    if node.poll() is None:
        processes = family(node.pid)
        node.terminate()
        node.wait(END_S)
        wait_until_gone(processes, within_s=END_S)
