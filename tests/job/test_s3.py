"""Runs and sweeps on an S3 server, with rights for one prefix only."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest

from ray_gossip.checkpoints.manifest import describe_checkpoint_damage, list_manifests
from ray_gossip.system import storage
from tests.job.clusters import start_cluster
from tests.job.networks import PACED
from tests.job.runs import COMMAND, ROOT, RUN_S, Run, finish, finish_in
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


def test_eleven_files_take_one_login_and_eleven_requests(s3, tmp_path, monkeypatch):
    login = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "2099-01-01T00:00:00Z"}
    (tmp_path / "login.sh").write_text(f"echo login >> {tmp_path}/logins; echo '{json.dumps(login)}'")
    (tmp_path / "config").write_text(f"[default]\nregion = us-east-1\ncredential_process = sh {tmp_path}/login.sh\n")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    for number in range(11):
        storage.write(str(tmp_path / "run" / f"peer {number}"), "ü.gz", b"x")

    s3.requests.clear()
    code = f"from ray_gossip.system.storage import *; upload(Path('{tmp_path}/run'), '{HOME}/a b')"
    done = finish_in(ROOT, [sys.executable, "-c", code], environment={"AWS_CONFIG_FILE": str(tmp_path / "config")})
    assert done.returncode == 0, done
    assert ((tmp_path / "logins").read_text(), len(s3.requests)) == ("login\n", 11)
    monkeypatch.undo()
    assert storage.read(f"{HOME}/a%20b", "peer 3/ü.gz") == b"x"


@pytest.mark.parametrize("new", [b"much longer", b"s", b""])
def test_file_that_is_replaced_during_read_comes_back_whole(s3, tmp_path, new):
    def replace_during_next_read():
        storage.write(HOME, "state", b"old")
        s3.before_next_get.append(lambda: storage.write(HOME, "state", new))

    replace_during_next_read()
    assert storage.read(HOME, "state") == new

    replace_during_next_read()
    storage.copy_files(HOME, str(tmp_path), ["state"])
    assert (tmp_path / "state").read_bytes() == new

    replace_during_next_read()
    with pytest.raises(storage.FileReplacedError), storage.open_for_reading(HOME, "state") as file:
        file.read()


def test_outage_of_two_minutes_stops_no_training_loses_no_file_and_shows_no_password(s3, address, tmp_path):
    uri = f"{HOME}/outage"
    password = "password-of-the-bucket"
    with_login = uri.replace("s3://", f"s3://me:{password}@")
    with Run(with_login, *slow_until(tmp_path / "hurry"), "train.local_steps=1000", address=address) as run:
        wait_for_checkpoint(run, uri)
        with s3.outage():
            began_at = time.time()
            time.sleep(90)
            (tmp_path / "hurry").touch()  # so that the last steps, too, fall into the outage
            time.sleep(30)
        assert run.finish().code == 0, run

    files = {name: storage.read(uri, name) for name in storage.list_files(uri)}
    assert {"config.yaml", "model.pt", "summary.json"} <= files.keys()
    last = list_manifests(f"{uri}/checkpoints")[0]
    assert last.local_step == 1000
    assert describe_checkpoint_damage(f"{uri}/checkpoints", last) == ""

    records = [json.loads(line) for line in files["events.jsonl"].splitlines()]
    for peer_index in range(2):
        progress = [each for each in records if each["event"] == "Progress" and each["peer_index"] == peer_index]
        times = [each["wall_time"] for each in progress]
        assert times[0] < began_at < began_at + 90 < times[-1]
        assert max(later - earlier for earlier, later in pairwise(times)) < 15

    assert "trying again for up to 300 s" in run.stderr
    assert password not in run.stdout + run.stderr
    assert [name for name, content in files.items() if password.encode() in content] == []


def test_ctrl_c_ends_a_command_that_waits_for_the_bucket(s3):
    with s3.outage(), subprocess.Popen([*COMMAND, "status", HOME], stderr=subprocess.PIPE, text=True) as command:
        try:
            assert "trying again" in command.stderr.readline()
            command.send_signal(signal.SIGINT)
            assert command.wait(20) == 130
        finally:
            command.kill()


TRAINER = """
import sys, torch
from ray.train import RunConfig, UserCallback
from ray_gossip import GossipTrainer, load_model

calls = []

class Recorder(UserCallback):
    def after_report(self, run_context, metrics, checkpoint):
        calls.append((["accuracy" in each for each in metrics], checkpoint and len(checkpoint.state_dict())))

run_config = RunConfig(name="trainer", storage_path=sys.argv[1], callbacks=[Recorder()])
first = GossipTrainer(config={"train": {"local_steps": 60, "eval_every": 30}}, num_peers=2, run_config=run_config).fit()
assert calls == [([True, True], None)] * 2 + [([True, True], len(first.checkpoint.state_dict()))], calls

result = GossipTrainer(config={"train": {"local_steps": 200}}, run_dir=first.path, resume=True).fit()
with result.checkpoint.as_directory() as folder:
    for place in (result.path, folder):
        torch.testing.assert_close(load_model(place).state_dict(), result.checkpoint.state_dict())
"""


def test_trainer_runs_resumes_and_loads_its_model(address, tmp_path):
    done = finish_in(ROOT, [sys.executable, "-c", TRAINER, HOME], environment={"RAY_ADDRESS": address})
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    assert finish("fetch", f"{HOME}/trainer", "--to", str(tmp_path)).returncode == 0
    assert_resumed_and_finished(tmp_path)


def test_killed_sweep_resumes_its_trial_and_shows_the_current_report(address, tmp_path):
    uri = f"{HOME}/killed"
    words = (*slow_until(tmp_path / "hurry"), "space.optimizer.lr.grid=[0.05]", "tune.seeds=1")
    with Run(uri, *words, command="tune", address=address) as run:
        wait_for_checkpoint(run, f"{uri}/trial-001")
        run.send(signal.SIGKILL)
        assert run.finish().code == -signal.SIGKILL, run
    (tmp_path / "hurry").touch()
    updates = []
    with Run(uri, "--resume", command="tune", address=address) as again:
        while again.running:
            with contextlib.suppress(OSError):  # it is removed at the end
                updates.append(json.loads(storage.read(uri, "report-so-far.json"))["updated_at"])
            time.sleep(0.5)
        assert again.finish().code == 0, again
    assert updates
    assert updates == sorted(updates), "the first attempt's report came back"
    assert json.loads(storage.read(uri, "report.json"))["resumable"] == ["trial-001"]
    assert finish("fetch", uri, "--to", str(tmp_path / "copy")).returncode == 0
    assert_resumed_and_finished(tmp_path / "copy" / "trial-001")


def test_interrupted_population_resumes_and_takes_turns_through_checkpoints_on_s3(address, tmp_path):
    uri = f"{HOME}/pbt"
    words = (*PACED, "swarm.num_peers=1", "swarm.cpus_per_peer=2", "train.local_steps=400", "train.eval_every=100")
    sweep = ("space.optimizer.lr.grid=[0.05, 0.001]", "tune.scheduler=pbt", "tune.perturb_steps=200")
    with Run(uri, *words, *sweep, command="tune", address=address) as first:
        wait_for(lambda: storage.list_files(f"{uri}/trial-002"), within_s=RUN_S, what="the second turn")
        first.press_ctrl_c()
        assert first.finish().code == 130, first
    with Run(uri, "--resume", command="tune", address=address) as run:
        assert run.finish().code == 0, run
    assert " continues " in run.stderr
    assert [(each["end"], each["num_failures"]) for each in json.loads(run.stdout)["ranking"]] == [("finished", 0)] * 2

    records = map(json.loads, storage.read(uri, "trial-001/events.jsonl").splitlines())
    first_step, *later = [record["local_step"] for record in records if record["event"] == "PeerStarted"]
    assert first_step == 0
    assert min(later) >= 200
