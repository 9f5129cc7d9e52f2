"""Downloads from servers that are slow, cut their connections, stall or send the wrong bytes."""

import hashlib
import random

import pytest

from ray_gossip.system import downloads
from ray_gossip.system.downloads import DownloadProgress, count_arrived_bytes, fetch_file, partial_path
from tests.download_server import DownloadServer

CONTENT = random.Random(0).randbytes(1000)


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "_RETRY_S", 0.0)
    return tmp_path / "archive"


def fetch(file, *servers):
    urls = [f"{server.address}/archive" for server in servers]
    fetch_file(urls, file, md5=hashlib.md5(CONTENT).hexdigest(), on_progress=lambda: None)
    assert file.read_bytes() == CONTENT
    assert not partial_path(file).exists()


def test_download_reconnects_at_the_byte_where_it_was_cut(file):
    with DownloadServer(CONTENT, cut_after=333) as server:
        fetch(file, server)
    assert server.starts == [0, 333, 666, 999]


@pytest.mark.parametrize("path_of_earlier", [partial_path, lambda file: file], ids=["ours", "torchvision's"])
@pytest.mark.parametrize(
    ("earlier", "starts"),
    [(CONTENT[:123], [123]), (bytes(123), [123, 0]), (bytes(2000), [2000, 0])],
    ids=["right", "wrong", "too long"],
)
def test_download_continues_that_of_an_earlier_process(file, path_of_earlier, earlier, starts):
    path_of_earlier(file).write_bytes(earlier)
    with DownloadServer(CONTENT) as server:
        fetch(file, server)
    assert server.starts == starts


def test_complete_file_is_not_fetched_again(file):
    file.write_bytes(CONTENT)
    with DownloadServer(CONTENT) as server:
        fetch(file, server)
    assert server.starts == []


def test_server_without_ranges_sends_all_again(file):
    partial_path(file).write_bytes(CONTENT[:123])
    with DownloadServer(CONTENT, takes_ranges=False) as server:
        fetch(file, server)
    assert len(server.starts) == 1


def test_server_that_never_gets_further_is_given_up(file, monkeypatch):
    monkeypatch.setattr(downloads, "_STALL_S", 0.05)
    with DownloadServer(CONTENT, takes_ranges=False, cut_after=500) as server, pytest.raises(OSError, match="closed"):
        fetch(file, server)


@pytest.mark.thorough
def test_next_server_continues_after_a_stall(file, monkeypatch):
    monkeypatch.setattr(downloads, "_SILENT_S", 1.0)
    monkeypatch.setattr(downloads, "_STALL_S", 0.5)
    with DownloadServer(CONTENT, stalls_at=400) as mirror:
        with pytest.raises(OSError, match="timed out"):
            fetch(file, mirror)
        assert count_arrived_bytes(file) == 400
        with DownloadServer(CONTENT) as publisher:
            fetch(file, mirror, publisher)
    assert publisher.starts == [400]


def test_mirror_with_other_bytes_is_passed_over(file):
    with DownloadServer(bytes(1000)) as mirror, DownloadServer(CONTENT) as publisher:
        with pytest.raises(OSError, match=r"/archive \(its checksum is wrong\)"):
            fetch(file, mirror)
        assert list(file.parent.iterdir()) == []
        fetch(file, mirror, publisher)
    assert publisher.starts == [0]


def test_progress_has_a_line_for_each_minute_or_tenth():
    now = 0.0
    progress = DownloadProgress("cifar10", 170_000_000, clock=lambda: now)
    lines = {}
    for now, megabytes in [(0, 0), (1, 2), (30, 4), (61, 8), (62, 30), (67, 30)]:
        if line := progress.describe_if_due(megabytes * 10**6):
            lines[now] = line
    assert lines == {
        1: "downloading cifar10: 2 MB of 170 MB",
        61: "downloading cifar10: 8 MB of 170 MB, about 27 min left",
        67: "downloading cifar10: 30 MB of 170 MB, about 1 min left",
    }
