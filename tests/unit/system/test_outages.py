"""The rule for outside services, alone and with a bucket. `tests/job/test_outages.py` has whole runs."""

import contextlib
import random
import shlex
import tempfile
import time
from dataclasses import replace

import pytest
from pyarrow import fs

from ray_gossip import cli
from ray_gossip.checkpoints.manifest import PARTING_STEP, Manifest, describe_checkpoint_damage, list_manifests
from ray_gossip.checkpoints.parting import list_checkpoints
from ray_gossip.checkpoints.writer import CheckpointWriter
from ray_gossip.config.schema import parse
from ray_gossip.driver.coordinator_runner import CoordinatorRunner
from ray_gossip.errors import ConfigError
from ray_gossip.system import outages, storage
from ray_gossip.system.outages import Patience, Service, request_pool
from ray_gossip.system.tune_storage import check_upload, filesystem_for_tune
from ray_gossip.tuning.stored import read_trial_results
from ray_gossip.tuning.sweep import read_saved_tree
from tests.job.waiting import wait_for
from tests.outages import KINDS, forward_to, serve_flaky
from tests.unit.checkpoints.test_checkpoint_coordinator import Driver
from tests.unit.telemetry_records import progress, started

HOME = "s3://team/users/me"


def count_attempts(service, *, num_failures=10**9, error=ConnectionError):
    attempts = []

    def request():
        attempts.append(None)
        if len(attempts) <= num_failures:
            raise error

    try:
        service.call(request, is_passing=lambda each: isinstance(each, ConnectionError))
    except error:
        return len(attempts), "failed"
    return len(attempts), "succeeded"


def test_only_passing_errors_are_retried():
    assert count_attempts(Service("a"), num_failures=1) == (2, "succeeded")
    assert count_attempts(Service("a"), error=PermissionError) == (1, "failed")


@pytest.mark.thorough
def test_requests_share_the_time_of_an_outage(monkeypatch):
    service, began_at = Service("a"), time.monotonic()
    monkeypatch.setattr(outages, "OUTAGE_S", 0.5)
    assert count_attempts(service)[1] == "failed"
    assert time.monotonic() - began_at >= 0.5
    assert count_attempts(service) == (1, "failed")
    assert count_attempts(service, num_failures=0) == (1, "succeeded")
    assert count_attempts(service, num_failures=1) == (2, "succeeded")


def test_threads_give_up_with_their_caller():
    with Patience(0.0), request_pool(1) as pool:
        assert pool.submit(count_attempts, Service("a")).result() == (1, "failed")
    with request_pool(1) as pool:
        waiting = pool.submit(count_attempts, Service("a"), num_failures=8)
    assert waiting.result()[1] == "failed"


@pytest.fixture
def bucket(monkeypatch):
    from tests.s3_server import serve_s3  # moto takes a second to import

    with serve_s3() as s3, serve_flaky(forward_to(s3.environment["AWS_ENDPOINT_URL"])) as server:
        for name, value in (s3.environment | {"AWS_ENDPOINT_URL": server.uri}).items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_large_file_is_written_and_read_through_outages(bucket, tmp_path, kind):
    (tmp_path / "large").write_bytes(content := random.Random(0).randbytes(33 << 20))
    bucket.fail(kind, for_s=8, at="partNumber=2")
    storage.upload(tmp_path, HOME)
    assert bucket.is_outage_over

    with storage.open_for_reading(HOME, "large") as file:
        first = file.read(1000)
        bucket.fail(kind, for_s=8)
        assert {first + file.read(len(content)) == content, bucket.is_outage_over} == {True}


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["?uploads", "partNumber=2"])
def test_failed_upload_in_parts_raises_and_keeps_the_old_file(bucket, tmp_path, refused):
    storage.write(HOME, "events.jsonl", b"old")
    (tmp_path / "events.jsonl").write_bytes(content := bytes(15 << 20))
    s3 = bucket.backend
    bucket.backend = lambda request, body: (400, [], b"") if refused in request.path else s3(request, body)

    with pytest.raises(OSError, match="HTTP status 400"):
        storage.upload(tmp_path, HOME)
    assert storage.read(HOME, "events.jsonl") == b"old"

    with pytest.raises(OSError, match="HTTP status 400"):
        storage.write(HOME, "events.jsonl", content)
    assert storage.read(HOME, "events.jsonl") == b"old"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "command", "cause"),
    [
        ("wrong credentials", "train --run-dir", "ACCESS_DENIED"),
        ("wrong credentials", "status", "INVALID_ACCESS_KEY_ID"),
        ("missing bucket", "train --run-dir", "NO_SUCH_BUCKET"),
        ("missing bucket", "status", "holds no run"),
    ],
)
def test_mistake_is_not_taken_for_an_outage(monkeypatch, capsys, mistake, command, cause):
    from moto.core import enable_iam_authentication

    from tests.s3_server import serve_s3

    with serve_s3() as s3, contextlib.ExitStack() as stack:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        if mistake == "wrong credentials":
            stack.enter_context(enable_iam_authentication())  # moto knows no user
        else:
            s3.remove_bucket()

        began_at = time.monotonic()
        assert cli.main([*command.split(), "s3://me:password-of-the-bucket@team/users/me/run"]) == 2
        assert time.monotonic() - began_at < 15

    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line
    assert "password-of-the-bucket" not in line


@pytest.mark.slow
def test_driver_goes_on_while_its_commit_waits_for_the_bucket(bucket):
    saved = Driver(HOME).saved(0, 100)
    config = parse({"swarm": {"num_peers": 1}})
    runner = CoordinatorRunner(config, place=HOME, run_id="r", request_save=print, get_metrics=dict, on_wait=list)
    bucket.fail("503")
    for record in (started(0), saved, progress(0, 101)):
        runner.observe(record)
        runner.poll()
    wait_for(lambda: bucket.faults, within_s=60.0, what="the commit")

    bucket.recover()
    assert runner.wait().latest_step == list_manifests(HOME)[0].mark == 100
    assert [*runner.take_notices()] == []
    runner.close()


@pytest.mark.slow
def test_printed_command_delivers_the_latest_state_that_a_peer_has_kept(bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(outages, "OUTAGE_S", 0.1)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    writer = CheckpointWriter(HOME, peer_index=0, run=Manifest.header(parse({}), run_id="a"))
    bucket.fail("429")
    for step in (10, 20):
        writer.write(step, {"local_step": step, "samples": 32 * step})
        writer.wait()
        notice, saved = writer.records.get_nowait(), writer.records.get_nowait()
        assert saved.cause
    assert len([*tmp_path.iterdir()]) == 1

    bucket.recover()
    storage.write(f"{HOME}/run", "events.jsonl", b"")
    assert cli.main(["upload", str(next(tmp_path.iterdir())), f"{HOME}/run"]) == 2
    assert cli.main(shlex.split(notice.text.partition("run: ray-gossip ")[2])) == 0
    (checkpoint,) = list_checkpoints(HOME)
    assert (checkpoint.local_step, describe_checkpoint_damage(HOME, checkpoint)) == (20, "")


@pytest.mark.slow
@pytest.mark.parametrize("is_parting", [False, True], ids=["regular", "after SIGTERM"])
def test_peer_keeps_its_state_at_once_when_its_token_has_expired(bucket, tmp_path, monkeypatch, is_parting):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    run = Manifest.header(parse({}), run_id="a")
    writer = CheckpointWriter(HOME, peer_index=0, run=run)
    s3, began_at = bucket.backend, time.monotonic()
    bucket.backend = lambda *_: (400, [], b"<Error><Code>ExpiredToken</Code><Message>It has expired.</Message></Error>")
    state = {"local_step": 20, "samples": 640}
    writer.write(PARTING_STEP if is_parting else 20, state, header=replace(run, mark=1) if is_parting else None)
    writer.wait()
    assert time.monotonic() - began_at < 20

    bucket.backend = s3
    assert cli.main(shlex.split(writer.records.get_nowait().text.partition("run: ray-gossip ")[2])) == 0
    (checkpoint,) = list_checkpoints(HOME)
    assert (checkpoint.local_step, describe_checkpoint_damage(HOME, checkpoint)) == (20, "")


@pytest.mark.slow
def test_sweep_does_not_look_empty_when_the_token_has_expired(bucket):
    assert [*read_trial_results(HOME, "trial")] == []
    with pytest.raises(ConfigError, match="holds no sweep"):
        read_saved_tree(HOME)

    bucket.backend = lambda *_: (400, [], b"<Error><Code>ExpiredToken</Code><Message>It has expired.</Message></Error>")
    with pytest.raises(OSError, match="AWS Error"):
        [*read_trial_results(HOME, "trial")]
    with pytest.raises(ConfigError, match="cannot read the sweep"):
        read_saved_tree(HOME)


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["?uploads", "partNumber=2"])
def test_checkpoint_that_the_bucket_has_refused_to_tune_is_noticed(bucket, tmp_path, refused):
    (tmp_path / "swarm.pt").write_bytes(bytes(size := 15 << 20))
    filesystem, path = filesystem_for_tune(HOME)
    fs.copy_files(str(tmp_path), f"{path}/first", destination_filesystem=filesystem)  # as Tune does
    check_upload(filesystem, f"{path}/first", {"swarm.pt": size})

    s3 = bucket.backend
    bucket.backend = lambda request, body: (400, [], b"") if refused in request.path else s3(request, body)
    fs.copy_files(str(tmp_path), f"{path}/second", destination_filesystem=filesystem)
    with pytest.raises(OSError, match=r"could not write .*/second/swarm\.pt"):
        check_upload(filesystem, f"{path}/second", {"swarm.pt": size})
