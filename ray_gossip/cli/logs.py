"""`ray-gossip logs`, which prints the logs in a run's folder."""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TextIO

from ray_gossip.cli.status import open_run
from ray_gossip.errors import ConfigError
from ray_gossip.system.storage import is_uri, join_path, list_files, reraise_as_config_error
from ray_gossip.telemetry.outputs.log_files import LOG_FOLDER, PART_NAME, find_logs, peer_log_name
from ray_gossip.telemetry.outputs.peer_output import escape_control_characters
from ray_gossip.telemetry.replay import Replayer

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


def wait_for_driver(place: str, *, submitted_at: float) -> None:
    """Waits a while for the driver of a new job. Until it logs, the place holds no run, or one that has ended."""
    folder = join_path(place if is_uri(place) else str(Path(place).absolute()), LOG_FOLDER)
    with reraise_as_config_error(f"cannot read {place}"):
        while time.time() < submitted_at + _START_S:
            if any(version.mtime_ns / 1e9 > submitted_at for version in list_files(folder).values()):
                return
            time.sleep(1.0)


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
