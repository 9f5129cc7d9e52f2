"""Checks and locks the folders that a user names, before anything starts, and finds one for temporary files."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from ray_gossip.errors import ConfigError

_PROBE_BYTES = 65_536  # more than a run's first files, to detect a full disk
_MAX_NAME_BYTES, _MAX_PATH_BYTES = 255, 2500  # Linux allows paths of 4,096 bytes; the rest is for files in the folder
_MAX_TEMP_FOLDER_BYTES = 40  # the path of a socket holds 107 bytes, and a peer's folder and hivemind need the rest

_LOCK_FILE = ".driver"


def node_temp_folder() -> str:
    """Returns a folder for sockets, and for files that the peers of a node share.

    That is /tmp unless it is read-only, because TMPDIR may differ between jobs, or be on a file server.
    """
    for folder in ("/tmp", os.environ.get("TMPDIR", ""), "/dev/shm"):
        is_short = len(os.fsencode(folder)) <= _MAX_TEMP_FOLDER_BYTES
        if folder.startswith("/") and is_short and os.access(folder, os.W_OK | os.X_OK):
            return folder
    return "/tmp"  # so that the error names the usual folder


def is_valid_path(name: str | Path) -> bool:
    """Returns whether this is a valid path. Python raises for some invalid ones and treats others as missing."""
    if not str(name).isprintable():  # also rejects strings that cannot be encoded
        return False
    encoded = os.fsencode(name)
    fits = len(encoded) <= _MAX_PATH_BYTES and all(len(part) <= _MAX_NAME_BYTES for part in encoded.split(b"/"))
    return fits and bool(encoded)


def check_writable(folder: Path, option: str = "--run-dir") -> None:
    """Raises ConfigError unless the folder is writable or can be created.

    It creates and removes a temporary folder, because permissions do not reveal /proc or a read-only mount.
    """
    if not is_valid_path(folder):
        raise ConfigError(f"{option} {folder} is not a valid folder name: name another")
    existing = next(each for each in (folder.absolute(), *folder.absolute().parents) if os.path.lexists(each))
    try:
        temporary = Path(tempfile.mkdtemp(prefix=".ray_gossip-", dir=existing))
        try:
            with tempfile.TemporaryFile(dir=temporary, buffering=0) as probe:
                probe.write(bytes(_PROBE_BYTES))
        finally:
            temporary.rmdir()
    except NotADirectoryError:
        raise ConfigError(f"cannot write to {option} {folder}: {existing} is not a writable folder") from None
    except OSError as error:
        raise ConfigError(
            f"cannot write to {option} {folder}: {existing}: {error.strerror}; name another folder"
        ) from None


def has_dead_driver(place: str) -> bool:
    """Returns whether a process of this machine has locked a folder, and has died without unlocking it."""
    try:
        _, pid, _, host = Path(place, _LOCK_FILE).read_text().split()
    except (OSError, ValueError):
        return False
    return host == socket.gethostname() and not Path("/proc", pid).exists()


@contextlib.contextmanager
def lock_run_dir(folder: Path, option: str = "--run-dir", *, has_lease: bool = False) -> Iterator[None]:
    """Locks a run folder against other drivers, and creates it if it is missing.

    Args:
        has_lease: this driver has replaced the last one, which still holds its lock if it is only suspended.

    Raises:
        ConfigError: another driver holds the lock.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / _LOCK_FILE
    if has_lease:
        path.unlink(missing_ok=True)
    with path.open("a+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            raise ConfigError(
                f"{option} {folder} is in use by {file.read().strip()}; wait until that run ends, or name another "
                f"folder; if that machine is gone for good, remove {path}"
            ) from None
        except OSError:  # the file system has no locks, so the folder stays unprotected
            pass
        file.truncate(0)
        file.write(f"process {os.getpid()} on {socket.gethostname()}")
        file.flush()
        try:
            yield
        finally:
            path.unlink(missing_ok=True)
