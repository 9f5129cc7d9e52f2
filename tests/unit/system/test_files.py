"""Atomic and append-only files, URIs, and output streams that nobody reads."""

import contextlib
import io
import json
import os
import resource
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from pyarrow import fs
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.api.gossip_trainer import GossipTrainer
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.events.records import Notice
from ray_gossip.system import storage
from ray_gossip.system.screen import failsafe_stream, flush_or_redirect_to_devnull
from ray_gossip.system.storage import AppendOnlyFile
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import progress, started


@contextlib.contextmanager
def files_of_at_most(num_bytes):
    """Simulates a nearly full disk: a write stores what fits, and the next one fails."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_journal_keeps_whole_records_on_full_disk_and_recovers(tmp_path):
    journal = AppendOnlyFile(tmp_path / "journal")
    with files_of_at_most(1000):
        for _ in range(3):
            journal.write(b"x" * 299 + b"\n")
        with pytest.raises(OSError, match="File too large"):
            journal.write(b"y" * 299 + b"\n")
        assert (tmp_path / "journal").stat().st_size == 900
    journal.write(b"z\n")
    journal.close()
    assert (tmp_path / "journal").read_bytes() == (b"x" * 299 + b"\n") * 3 + b"z\n"


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_failed_write_keeps_previous_file_and_leaves_no_temporary_file(tmp_path, scheme):
    storage.write(f"{scheme}{tmp_path}", "model.pt", b"old")
    with files_of_at_most(100), pytest.raises(OSError, match="File too large"):
        storage.write(f"{scheme}{tmp_path}", "model.pt", b"new" * 100)
    assert (tmp_path / "model.pt").read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [tmp_path / "model.pt"]


def test_full_disk_drops_log_records_and_is_reported_once(tmp_path):
    run_dir = tmp_path / "run"
    observer = Observer(Config(), peers=[0])
    with RunLog(run_dir, observer, run_id="a") as log:
        log.write(started(0))
        size = max(path.stat().st_size for path in run_dir.rglob("*") if path.is_file())
        with files_of_at_most(size + 1000):
            for step in range(1, 100):
                log.write(progress(0, step))
            with pytest.raises(SwarmError, match=r"cannot write .*model\.pt: File too large"):
                log.save_file("model.pt", bytes(size + 2000))
        log.write(progress(0, 100))
        (notice,) = (news.text for news in observer.state.events if isinstance(news, Notice))
        assert notice == f"cannot write to {run_dir}: File too large; the run goes on, and what does not fit is lost"
        assert log.write_summary()["run_id"] == "a"
    lines = [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]
    steps = [line["local_step"] for line in lines if line["event"] == "Progress"]
    assert 1 < len(steps) < 100
    assert steps[-1] == 100

    curves = EventAccumulator(str(run_dir / "peer-00"))
    curves.Reload()
    assert curves.Scalars("train/loss")[-1].step == 100


def test_summary_preserves_non_utf8_run_dir_name(tmp_path):
    run_dir = tmp_path / os.fsdecode(b"\xff run")
    observer = Observer(Config(), peers=[0])
    with RunLog(run_dir, observer, run_id="a") as log:
        log.write_summary()
    assert json.loads((run_dir / "summary.json").read_text())["run_dir"] == str(run_dir)


def test_unencodable_characters_are_printed_as_escapes():
    written = io.BytesIO()
    stream = failsafe_stream(io.TextIOWrapper(written, encoding="ascii"))
    print("runs/größe", file=stream, flush=True)
    assert written.getvalue() == b"runs/gr\\xf6\\xdfe\n"


def test_writing_to_closed_pipe_does_not_raise():
    read, write = os.pipe()
    pipe = os.fdopen(write, "w")
    stream = failsafe_stream(pipe)
    print("seen", file=stream, flush=True)
    os.close(read)
    for _ in range(3):
        print("unseen", file=stream, flush=True)
    assert not stream.isatty()
    flush_or_redirect_to_devnull(pipe)
    pipe.close()


def test_writing_without_stdout_does_not_raise():
    print("unseen", file=failsafe_stream(None), flush=True)
    assert not failsafe_stream(None).isatty()


@pytest.mark.thorough
@pytest.mark.parametrize("words", [["--help"], ["train", "nonsense.yaml"]])
def test_command_keeps_exit_code_when_output_pipe_is_closed(words):
    read, write = os.pipe()
    os.close(read)
    command = [sys.executable, "-m", "ray_gossip", *words]
    done = subprocess.run(command, stdout=write, stderr=write, timeout=60, check=False)
    os.close(write)
    assert done.returncode == (0 if words == ["--help"] else 2)


def test_uri_path_operations_preserve_query_string():
    place = "s3://bucket/sweeps/a?endpoint_override=localhost%3A9000&scheme=http"
    assert storage.basename(place) == "a"
    assert storage.dirname(place) == "s3://bucket/sweeps?endpoint_override=localhost%3A9000&scheme=http"
    assert storage.join_path(place, "b") == "s3://bucket/sweeps/a/b?endpoint_override=localhost%3A9000&scheme=http"
    assert storage.join_path("/what?/a/", "b") == "/what?/a/b"
    assert (storage.basename("/what?/a/"), storage.dirname("/what?/a/")) == ("a", "/what?")


def test_storage_reads_and_writes_at_uri_with_query_string(tmp_path):
    place = f"file://{tmp_path}/sweep?use_mmap"
    storage.write(place, "report.json", b"{}")
    assert storage.read(place, "report.json") == (tmp_path / "sweep" / "report.json").read_bytes() == b"{}"
    (tmp_path / "run" / "swarm").mkdir(parents=True)
    for name in ("config.yaml", "swarm/curves"):
        (tmp_path / "run" / name).write_text(name)
    storage.upload(tmp_path / "run", place)
    assert storage.read(place, "config.yaml") == b"config.yaml"
    assert storage.read(storage.join_path(place, "swarm"), "curves") == b"swarm/curves"


def test_trainer_rejects_uri_in_a_path():
    with pytest.raises(ConfigError, match=r"run_dir=s3:/bucket/run is a URI in a Path, .* give a string"):
        GossipTrainer(run_dir=Path("s3://bucket/run"))


def test_replaced_driver_exits_before_it_writes_to_s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fs, "FileSystem", SimpleNamespace(from_uri=lambda _: (fs.LocalFileSystem(), str(tmp_path))))
    monkeypatch.setattr(storage, "write_guards", [sys.exit])
    with pytest.raises(SystemExit):
        storage.write("s3://bucket/run", "manifest.json", b"{}")
    assert not (tmp_path / "manifest.json").exists()
