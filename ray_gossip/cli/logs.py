"""`ray-gossip logs`, which prints the logs in a run's folder."""

from __future__ import annotations

import heapq
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TextIO

from ray_gossip.cli.status import open_run
from ray_gossip.errors import ConfigError, to_masked_printable_line
from ray_gossip.system.storage import list_entries, reraise_as_config_error
from ray_gossip.telemetry import Replayer
from ray_gossip.telemetry.log_files import LOG_FOLDER, PART_NAME, find_logs, peer_log_name
from ray_gossip.telemetry.peer_output import escape_control_characters

_BLOCK_BYTES = 2**16
_START_S = 120.0  # for a job that was just submitted to write its first files


def show_logs(place: str, stream: TextIO, *, peer: int | None, follow: bool) -> None:
    """Prints the logs of the driver and all peers in the order of time, or the log of one peer.

    Args:
        place: the folder or URI of a run.
        follow: also print new lines, until the run has ended.

    Raises:
        ConfigError: there is no such run or peer, or the run has no logs.
    """
    chosen = "*" if peer is None else peer_log_name(peer)

    def is_wanted(path: str) -> bool:
        part = PART_NAME.fullmatch(path.removeprefix(f"{LOG_FOLDER}/"))
        return part is not None and chosen in ("*", part["log"])

    if follow:
        _wait_for_run(place)
    with open_run(place, also=is_wanted) as (run_dir, refresh):
        replayer = Replayer(run_dir)
        num_peers = replayer.read().config.swarm.num_peers
        if peer is not None and peer not in range(num_peers) and not find_logs(run_dir, chosen):
            raise ConfigError(f"--peer {peer}: the driver has started no such peer; give 0 to {num_peers - 1}")

        positions = Counter[Path]()
        while True:
            run = replayer.read()  # before the logs, which are complete once the run has ended
            logs = [_read_new_lines(*log, positions) for log in sorted(find_logs(run_dir, chosen).items())]
            for line in heapq.merge(*logs):
                stream.write(line)
            stream.flush()
            if not follow or run.summary is not None or (run.is_abandoned and not run.grace_left_s):
                break
            refresh()
    if not positions:
        whose = "" if peer is None else f" of peer {peer}"
        raise ConfigError(f"{place} has no log{whose}: nothing was logged yet, or no driver of this version wrote it")


def _wait_for_run(place: str) -> None:
    """Waits a while for a run to appear, unless the place holds something else."""
    deadline = time.monotonic() + _START_S
    has_said_so = False
    with reraise_as_config_error(f"cannot read {place}"):
        while time.monotonic() < deadline and all(map(_precedes_run, list_entries(place))):
            if not has_said_so:
                has_said_so = True
                print(to_masked_printable_line(f"waiting for a run in {place}"), file=sys.stderr, flush=True)
            time.sleep(1.0)


def _precedes_run(name: str) -> bool:
    """Returns whether a driver writes this file or folder before `events.jsonl`."""
    return name.startswith((".", "checkpoints", "config.yaml"))


def _read_new_lines(name: str, parts: Mapping[int, Path], positions: Counter[Path]) -> Iterator[str]:
    """Yields the complete lines after the positions, with the log's name after their time, and moves the positions."""
    for _, path in sorted(parts.items()):
        while lines := _read_block(path, positions[path]):
            positions[path] += sum(map(len, lines))
            for line in lines:
                when, _, text = escape_control_characters(line[:-1].decode(errors="backslashreplace")).partition(" ")
                yield f"{when} {name} {text}\n"


def _read_block(path: Path, position: int) -> list[bytes]:
    """Returns some complete lines. It leaves no file open, because thousands of logs may be merged."""
    try:
        with path.open("rb") as file:
            file.seek(position)
            return [line for line in file.readlines(_BLOCK_BYTES) if line.endswith(b"\n")]
    except FileNotFoundError:  # the driver has just removed this part
        return []
