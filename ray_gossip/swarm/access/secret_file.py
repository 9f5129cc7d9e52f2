"""Stores and reads the secret of a run. `swarm/access/auth_tokens.py` describes how it is used."""

from __future__ import annotations

import contextlib
import os
import stat
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.errors import UserError
from ray_gossip.swarm.access.auth_tokens import PEER_FOLDERS, Secret
from ray_gossip.system.folders import node_temp_folder

OPTION = "--secret_file"
TEXT = "RAY_GOSSIP_SECRET"
FILE = "RAY_GOSSIP_SECRET_FILE"
_MAX_FILE_BYTES = 1000


def read_secret(
    path: Path | str | None, *, option: str = OPTION, environment: Mapping[str, str] = os.environ
) -> Secret | None:
    """Returns the secret that the user gave in a file or in the environment, or None.

    Raises:
        UserError: the secret is invalid or cannot be read.
    """
    source = option
    if path is None and (text := environment.get(TEXT)):
        return _parse_secret(text, TEXT)
    if path is None and environment.get(FILE):
        path, source = environment[FILE], FILE
    if path is None:
        return None
    try:
        with Path(path).open(encoding="ascii", errors="replace") as file:
            return _parse_secret(file.read(_MAX_FILE_BYTES), f"{source} {path}")
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read {source} {path}: {getattr(error, 'strerror', None) or error}") from None


def secret_for_swarm(
    swarm: SwarmConfig, path: Path | str | None, *, option: str = OPTION, initial_peers: Iterable[str] = ()
) -> Secret | None:
    """Returns the secret like `read_secret`, or None for an open swarm, whatever the environment says.

    If the user gave none, it looks for the secret of one of `initial_peers` that runs on this machine under the same
    user.

    Raises:
        UserError: as in `read_secret`, or a file was given for an open swarm.
    """
    if swarm.open and path is not None:
        raise UserError(f"swarm.open=true goes without a secret: leave out swarm.open, or {option}")
    return None if swarm.open else read_secret(path, option=option) or _find_local_peer_secret(initial_peers)


def store_secret(secret: Secret, *, run_id: str, run_dir: Path | None = None) -> Path:
    """Writes the secret to a file that only this user can read, and returns its path.

    The file is in the user's state folder, or else in a temporary one.

    Args:
        run_dir: the file is never below this folder, which may be shared or uploaded.

    Raises:
        UserError: no private folder is writable.
    """
    why = f"there is no private folder for the secret of this run: set XDG_STATE_HOME, or {FILE}"
    for path in (folder / f"{run_id}.secret" for folder in _private_folders(outside=run_dir)):
        try:
            path.unlink(missing_ok=True)  # left by an interrupted attempt of the same run
            _write_secret(secret, path)
            return path.absolute()
        except OSError as error:  # a full quota, or a read-only home
            why = f"cannot keep the secret of this run in {path}: {error.strerror}; set XDG_STATE_HOME"
    raise UserError(why)


def share_secret_with_local_peers(secret: Secret, *, folder: Path, peer_id: str) -> None:
    """Writes the secret where other processes of this user find it by the peer id.

    Args:
        folder: the temporary folder of the peer's network process. Its name begins with `PEER_FOLDERS`.
    """
    with contextlib.suppress(OSError):  # a full disk must not end the peer; the others then need --secret_file
        _write_secret(secret, folder / f"{peer_id}.secret")


def delete_secret_file(path: Path) -> None:
    """Deletes the file of a secret at the end of its run."""
    with contextlib.suppress(OSError):
        path.unlink()


def _find_local_peer_secret(multiaddrs: Iterable[str]) -> Secret | None:
    """Returns the newest secret that `share_secret_with_local_peers` wrote for one of these peers.

    Older ones may exist if a peer kept its id from another swarm and a power failure prevented the cleanup.
    """
    found = dict[int, Secret]()
    for peer_id in (address.rpartition("/")[2] for address in multiaddrs):
        for path in Path(node_temp_folder()).glob(f"{PEER_FOLDERS}*/{peer_id}.secret"):
            if _is_private(path.parent):  # so that another user cannot plant one
                with contextlib.suppress(OSError, UserError):  # the peer has just ended, or its disk was full
                    found[path.stat().st_mtime_ns] = Secret.parse(path.read_text())
    return found[max(found)] if found else None


def _write_secret(secret: Secret, path: Path) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    with os.fdopen(file, "w") as written:
        written.write(f"{secret.to_hex()}\n")


def _parse_secret(text: str, source: str) -> Secret:
    try:
        return Secret.parse(text)
    except UserError as error:
        raise UserError(f"{source}: {error}") from None


def _private_folders(*, outside: Path | None) -> Iterator[Path]:
    """Yields the folders that only this user can access."""
    home = os.environ.get("XDG_STATE_HOME", "")
    if not home.startswith(("/", "~")):  # a relative path would be in the working directory, which Ray uploads
        home = "~/.local/state"
    for folder in (Path(home) / "ray_gossip", Path(tempfile.gettempdir()) / f"ray_gossip-{os.geteuid()}"):
        try:
            folder = folder.expanduser()
            if outside is not None and folder.resolve().is_relative_to(outside.resolve()):
                continue
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except (OSError, RuntimeError):  # no such place, or no home
            continue
        if _is_private(folder):
            yield folder


def _is_private(folder: Path) -> bool:
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077
