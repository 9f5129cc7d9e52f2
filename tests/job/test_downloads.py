"""Each command outlasts a download that takes longer than its deadlines, and shows the progress.

A proxy on loopback stands in for the publisher. Its archive is junk, so only a command that has waited for the last
byte can complain about the checksum.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.download_server import DownloadServer
from tests.job.runs import COMMAND, finish_in

SWARM = ["swarm.num_peers=2", "swarm.start_s=40", "data.prepare_s=10", "--run-dir=run"]
ONE_TRIAL = ["space.optimizer.lr.grid=[0.1]", "tune.seeds=1", "tune.baselines=[]"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "download_s"),
    [(["train", *SWARM], 45), (["tune", *ONE_TRIAL, *SWARM], 45), (["peer"], 0), (["data", "prepare"], 0)],
    ids=["train", "tune", "peer", "data prepare"],
)
def test_command_waits_for_a_slow_download(words: list[str], download_s: float, tmp_path: Path) -> None:
    keys = ["data.name=tiny_imagenet", f"data.root={tmp_path / 'data'}", "data.download=true"]
    with DownloadServer(bytes(10**7), pause_s=download_s / 100) as proxy:
        environment = {"http_proxy": proxy.address, "https_proxy": proxy.address, "no_proxy": "127.0.0.1,localhost"}
        done = finish_in(tmp_path, [*COMMAND, *words, *keys], environment=environment)

    output = done.stdout + done.stderr
    assert done.returncode != 0
    assert "downloading tiny_imagenet: " in output, output
    assert "its checksum is wrong" in output, output
    assert proxy.starts == [0]
