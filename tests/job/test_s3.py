"""Runs and sweeps on an S3 server, with rights for one prefix only."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import time
from pathlib import Path

import pytest

from ray_gossip.system import storage
from tests.job.clusters import start_cluster
from tests.job.networks import PACED
from tests.job.runs import RUN_S, Run, finish
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

HOME = "s3://team/users/me"


@pytest.fixture(scope="module")
def s3():
    from tests.s3_server import serve_s3  # moto takes a second to import

    with serve_s3() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        with pytest.raises(OSError, match="ACCESS_DENIED"):
            storage.write("s3://team/users/other", "file", b"")
        server.denied.clear()
        yield server
        assert server.denied == []


@pytest.fixture(scope="module")
def address(s3):
    with start_cluster({"num_cpus": 2}) as cluster:
        yield cluster.address


def slow_until(file: Path) -> list[str]:
    model = ["model.factory=tests.job.networks:Hurried", f"model.args={{order: {file}, step_s: 0.2}}"]
    return [*model, "swarm.num_peers=2", "train.local_steps=400", "checkpoint.every_steps=30"]


def wait_for_checkpoint(run: Run, uri: str) -> None:
    def is_saved() -> bool:
        assert run.running, run.finish()
        return any(name.endswith("manifest.json") for name in storage.list_files(f"{uri}/checkpoints"))

    wait_for(is_saved, within_s=RUN_S, what="a checkpoint")


def assert_resumed_and_finished(folder: Path) -> None:
    records = [json.loads(line) for line in (folder / "events.jsonl").read_text().splitlines()]
    first_steps = [record["local_step"] for record in records if record["event"] == "PeerStarted"]
    assert [step >= 30 for step in first_steps] == [False, False, True, True]
    assert json.loads((folder / "summary.json").read_text())["merged_accuracy"] > 0.9
    assert (folder / "model.pt").exists()


def test_rewriting_a_small_file_takes_three_requests(s3):
    storage.write(HOME, "heartbeat", b"1")
    s3.requests.clear()
    storage.write(HOME, "heartbeat", b"2")
    assert len(s3.requests) <= 3
    assert storage.read(HOME, "heartbeat") == b"2"


@pytest.mark.parametrize(("num_bytes", "num_reads"), [(0, 0), (8 << 20, 1), ((72 << 20) + 1, 10)])
def test_every_reader_makes_large_requests(s3, tmp_path, num_bytes, num_reads):
    storage.write(HOME, "large", content := random.randbytes(num_bytes))
    s3.requests.clear()
    storage.copy_files(HOME, str(tmp_path), ["large"])
    with storage.open_for_reading(HOME, "large") as file:
        in_pieces = b"".join(iter(lambda: file.read(50_000), b""))
    assert len({content, in_pieces, storage.read(HOME, "large"), (tmp_path / "large").read_bytes()}) == 1
    assert sum(request.startswith("GET") for request in s3.requests) == 3 * num_reads


def test_run_is_stopped_resumed_and_fetched(address, tmp_path):
    uri = f"{HOME}/run"
    with Run(uri, *slow_until(tmp_path / "hurry"), address=address) as run:
        wait_for_checkpoint(run, uri)
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    (tmp_path / "hurry").touch()
    with Run(uri, "--resume", address=address) as again:
        assert again.finish().code == 0, again
    assert finish("fetch", uri, "--to", str(tmp_path / "copy")).returncode == 0
    assert_resumed_and_finished(tmp_path / "copy")


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL], ids=lambda stop: stop.name)
def test_sweep_resumes_its_trial_and_shows_the_current_report(address, tmp_path, stop):
    uri = f"{HOME}/{stop.name}"
    words = (*slow_until(tmp_path / "hurry"), "space.optimizer.lr.grid=[0.05]", "tune.seeds=1")
    with Run(uri, *words, command="tune", address=address) as run:
        wait_for_checkpoint(run, f"{uri}/trial-001")
        run.send(stop)
        assert run.finish().code in (130, -signal.SIGKILL), run
    (tmp_path / "hurry").touch()
    updates = []
    with Run(uri, "--resume", command="tune", address=address) as again:
        while again.running:
            with contextlib.suppress(OSError, ValueError):  # it is removed at the end, or replaced during the read
                updates.append(json.loads(storage.read(uri, "report-so-far.json"))["updated_at"])
            time.sleep(0.5)
        assert again.finish().code == 0, again
    assert updates
    assert updates == sorted(updates), "the first attempt's report came back"
    assert storage.list_files(f"{uri}/trial-001/checkpoints") == {}
    assert finish("fetch", uri, "--to", str(tmp_path / "copy")).returncode == 0
    assert_resumed_and_finished(tmp_path / "copy" / "trial-001")


def test_population_takes_turns_through_checkpoints_on_s3(address):
    words = (*PACED, "swarm.num_peers=1", "swarm.cpus_per_peer=2", "train.local_steps=400", "train.eval_every=100")
    sweep = ("space.optimizer.lr.grid=[0.05, 0.001]", "tune.scheduler=pbt", "tune.perturb_steps=200")
    with Run(f"{HOME}/pbt", *words, *sweep, command="tune", address=address) as run:
        assert run.finish().code == 0, run
    assert " continues " in run.stderr
    assert [(each["end"], each["num_failures"]) for each in json.loads(run.stdout)["ranking"]] == [("finished", 0)] * 2
