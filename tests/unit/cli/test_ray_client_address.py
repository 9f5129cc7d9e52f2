"""Commands refuse the address of Ray Client, whose connection has no deadline, before they dial it."""

import socket

import pytest

from ray_gossip import cli

SWEEP = "space.optimizer.lr.grid=[0.1, 0.2]"


@pytest.mark.parametrize("words", [["train"], ["chaos"], ["doctor"], ["tune", SWEEP]], ids=lambda words: words[0])
def test_ray_client_address_is_refused_without_connecting(words, tmp_path, monkeypatch, capsys):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("RAY_ADDRESS", f"ray://127.0.0.1:{silent.getsockname()[1]}")
        assert cli.main([*words, "--run-dir", str(tmp_path / "run")]) == 2
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            silent.accept()
    assert "cannot drive a swarm through Ray Client" in capsys.readouterr().err
