"""Where the secret of a run is kept."""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.errors import UserError
from ray_gossip.swarm.access.auth_tokens import PEER_FOLDERS, Secret
from ray_gossip.swarm.access.secret_file import (
    TEXT,
    delete_secret_file,
    secret_for_swarm,
    share_secret_with_local_peers,
    store_secret,
)


@pytest.fixture
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Returns the user's state folder and the temporary fallback."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    (tmp_path / "tmp").mkdir()
    return [tmp_path / "home" / "ray_gossip", tmp_path / "tmp" / f"ray_gossip-{os.geteuid()}"]


def test_secret_falls_back_to_temp_folder_when_home_is_full(
    folders: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    secret, full, once = Secret.generate(), [folders[0]], os.open

    def opened(path: Any, *words: Any) -> int:
        if Path(path).parent in full:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return once(path, *words)

    monkeypatch.setattr(os, "open", opened)
    path = store_secret(secret, run_id="a")
    assert path == folders[1] / "a.secret"
    assert path.read_text() == f"{secret.to_hex()}\n"
    assert path.stat().st_mode & 0o777 == 0o600
    delete_secret_file(path)
    full.append(folders[1])
    with pytest.raises(UserError, match="quota exceeded; set XDG_STATE_HOME"):
        store_secret(secret, run_id="a")


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o027, 0o077])
def test_secret_file_is_private_and_stored_outside_run_dir(folders: list[Path], tmp_path: Path, umask: int) -> None:
    run, before = tmp_path / "run", os.umask(umask)
    try:
        run.mkdir()
        path = store_secret(Secret.generate(), run_id="a", run_dir=run)
    finally:
        os.umask(before)
    assert path == folders[0] / "a.secret"
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(run.iterdir()) == []


def test_secret_storage_skips_state_folder_inside_run_dir(folders: list[Path], tmp_path: Path) -> None:
    assert store_secret(Secret.generate(), run_id="a", run_dir=tmp_path / "home") == folders[1] / "a.secret"


def test_relative_xdg_state_home_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert store_secret(Secret.generate(), run_id="a") == tmp_path / "home/.local/state/ray_gossip/a.secret"


def test_legacy_secret_file_in_run_dir_is_still_readable(folders: list[Path], tmp_path: Path) -> None:
    secret, run = Secret.generate(), tmp_path / "run"
    run.mkdir(mode=0o700)
    (run / "secret").write_text(f"{secret.to_hex()}\n")
    delete_secret_file(store_secret(Secret.generate(), run_id="a", run_dir=run))
    assert secret_for_swarm(SwarmConfig(), run / "secret") == secret


def test_local_peer_of_same_user_finds_secret_by_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(TEXT)
    secret, stranger, neighbour = Secret.generate(), "/ip4/192.0.2.1/tcp/1/p2p/a", "/ip4/127.0.0.1/tcp/1/p2p/b"
    with ExitStack() as stack:
        before, folder = (
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=PEER_FOLDERS, dir="/tmp"))) for _ in range(2)
        )
        share_secret_with_local_peers(secret, folder=folder, peer_id="b")
        share_secret_with_local_peers(
            Secret.generate(), folder=before, peer_id="b"
        )  # the same peer in an earlier swarm
        os.utime(before / "b.secret", (0, 0))
        assert secret_for_swarm(SwarmConfig(), None, initial_peers=[stranger, neighbour]) == secret
        assert secret_for_swarm(SwarmConfig(), None, initial_peers=[stranger]) is None
        assert secret_for_swarm(SwarmConfig(open=True), None, initial_peers=[neighbour]) is None
        for each in (before, folder):
            each.chmod(0o755)  # no longer private
        assert secret_for_swarm(SwarmConfig(), None, initial_peers=[neighbour]) is None
