"""`ray-gossip submit` with a fake cluster. `tests/job/test_jobs.py` uses a real one."""

from __future__ import annotations

import asyncio
import io
import os
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from ray.dashboard.utils import get_address_for_submission_client
from ray.job_submission import JobDetails, JobStatus, JobType

from ray_gossip import cli
from ray_gossip.cli import submission
from ray_gossip.cli.arguments import main
from ray_gossip.cli.config_arguments import SUBMITTED
from ray_gossip.errors import SwarmError, UserError
from ray_gossip.system.environment import TUNE

SLEPT = -1
LOG = ("peer 0 is up\n", "round 1\n", "the end\n")


@pytest.fixture(autouse=True)
def _same_addresses_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.setenv(name, "")  # restores what `submit` sets


class Cluster:
    """Replays the log on each connection, as Ray does, and breaks after the given number of lines."""

    def __init__(self, *breaks_at: int | None) -> None:
        self._breaks_at = [*breaks_at]

    async def tail_job_logs(self, _job_id: str) -> AsyncIterator[str]:
        self._end = self._breaks_at.pop(0) if self._breaks_at else 0
        if self._end == SLEPT:  # like a laptop that slept: the connection is dead, but raises no error
            await asyncio.sleep(3600)
        for text in LOG[: self._end]:
            yield text
        if self._end is not None:
            raise ConnectionError("the network is down")

    def get_job_info(self, _job_id: str) -> JobDetails:
        if self._end is not None:
            raise ConnectionError("the network is down")
        return JobDetails(type=JobType.SUBMISSION, entrypoint="", status=JobStatus.SUCCEEDED)


class ClusterWithoutWebsockets:
    """Its job has the next of these states and logs after each request for its state."""

    def __init__(self, *stages: tuple[JobStatus, str], tail: Sequence[str] = (), hangs: bool = False) -> None:
        self._stages = iter(stages)
        self._tail = tail
        self._hangs = hangs
        self._log = ""
        self.log_at_stop: str | None = None

    async def tail_job_logs(self, _job_id: str) -> AsyncIterator[str]:
        for text in self._tail:
            yield text
        await asyncio.sleep(3600 if self._hangs else 0)
        raise ConnectionError("no upgrade")

    def get_job_status(self, _job_id: str) -> JobStatus:
        status, self._log = next(self._stages)
        return status

    def get_job_info(self, job_id: str) -> JobDetails:
        return JobDetails(type=JobType.SUBMISSION, entrypoint="", status=self.get_job_status(job_id))

    def get_job_logs(self, _job_id: str) -> str:
        return self._log

    def list_jobs(self) -> list[JobDetails]:
        return [JobDetails(type=JobType.SUBMISSION, entrypoint="", status=JobStatus.PENDING, submission_id="a-job")]

    def stop_job(self, _job_id: str) -> None:
        self.log_at_stop = self._log


def followed(cluster: Any, **timeouts: float) -> tuple[int, str]:
    stream = io.StringIO()
    return submission.follow_job(cluster, "a-job", stream, retry_s=0.001, **timeouts), stream.getvalue()


def test_job_log_resumes_without_duplicates_after_connection_loss(capsys: pytest.CaptureFixture[str]) -> None:
    assert followed(Cluster(1, 2, 2, 0, None)) == (0, "".join(LOG))
    (line,) = capsys.readouterr().err.splitlines()  # printed only once
    assert line == "no connection to the cluster, trying again: the network is down"


def test_idle_log_connection_is_reopened() -> None:
    assert followed(Cluster(1, SLEPT, None), idle_s=0.01) == (0, "".join(LOG))


@pytest.mark.parametrize("websocket", [{}, {"hangs": True}, {"tail": ["a\n"]}], ids=["refused", "dropped", "cut off"])
def test_log_arrives_once_and_masked_without_websocket(websocket: dict[str, Any]) -> None:
    stages = [(JobStatus.RUNNING, "a\ntok"), (JobStatus.SUCCEEDED, "a\ntoken=abcdefgh\nend")]
    assert followed(ClusterWithoutWebsockets(*stages, **websocket), idle_s=0.01) == (0, "a\ntoken=***\nend")


def test_running_job_is_shown_without_websocket_but_a_long_log_is_read_less_often() -> None:
    first = "a\n" * 10**6
    stages = [(JobStatus.RUNNING, first), (JobStatus.RUNNING, f"{first}b\n"), (JobStatus.SUCCEEDED, f"{first}b\nc\n")]
    shown = list[str]()
    cluster: Any = ClusterWithoutWebsockets(*stages)
    submission.follow_job(cluster, "a-job", io.StringIO(), retry_s=0.001, mask=lambda text: shown.append(text) or "")
    assert shown == [first, "b\nc\n"]


def test_stop_waits_until_a_new_job_handles_the_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    begun = "Running entrypoint for job a-job: python\n"
    up = f"{begun}starting\n"
    stages = [(JobStatus.PENDING, ""), (JobStatus.RUNNING, begun), (JobStatus.RUNNING, up), (JobStatus.STOPPED, up)]
    cluster = ClusterWithoutWebsockets(*stages)
    monkeypatch.setattr(submission, "JobSubmissionClient", lambda *_, **__: cluster)
    assert submission.stop_job("a-job", address=None, stream=io.StringIO())
    assert cluster.log_at_stop == up


def test_follow_job_raises_when_cluster_stays_unreachable() -> None:
    with pytest.raises(SwarmError, match=r"has not answered for .* minutes: the network is down"):
        followed(Cluster(2), give_up_s=0.05)


def test_explicit_address_overrides_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = list[str]()

    def refuse(address: str, **_: Any) -> None:
        asked.append(get_address_for_submission_client(address))
        raise ConnectionError("nobody listens")

    monkeypatch.setenv("RAY_ADDRESS", "auto")
    monkeypatch.setenv("RAY_API_SERVER_ADDRESS", "http://another:8265")
    monkeypatch.setattr(submission, "JobSubmissionClient", refuse)
    with pytest.raises(UserError, match="cannot submit to http://head:8265: nobody listens"):
        submission.submit(
            "train", [], run_dir="/a", address="http://head:8265", job_id=None, wait=True, stream=io.StringIO()
        )
    assert asked == ["http://head:8265"]


def test_oversized_working_directory_is_rejected_before_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, megabytes in {"data/train.bin": 70, "data/test.bin": 35, "old/train.bin": 90, "runs/a.bin": 90}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        with (tmp_path / name).open("wb") as file:
            os.truncate(file.fileno(), megabytes * 10**6)
    (tmp_path / ".gitignore").write_text("/old/\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submission, "JobSubmissionClient", lambda *_, **__: pytest.fail("it was asked"))
    with pytest.raises(
        UserError, match=r"has 105\.0 MB in 3 files .* takes 104\.9 MB: .*\.gitignore.* data/train\.bin \(70\.0 MB\)"
    ):
        submission.submit("train", [], run_dir="/a", address=None, job_id=None, wait=False, stream=io.StringIO())


@pytest.mark.parametrize(("stop_s", "killed_s"), [(10.0, 60), (300.0, 310)])
def test_job_stop_timeout_exceeds_run_stop_timeout(
    stop_s: float, killed_s: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    submitted = dict[str, Any]()

    class AcceptingClient:
        def __init__(self, _address: str, **_: Any) -> None: ...

        def submit_job(self, **job: Any) -> str:
            submitted.update(job)
            return "a-job"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submission, "JobSubmissionClient", AcceptingClient)
    submission.submit(
        "train", [], run_dir="/a", address=None, job_id=None, wait=False, stream=io.StringIO(), stop_s=stop_s
    )
    assert submitted["runtime_env"]["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"] == str(killed_s)


def test_secrets_are_masked_in_job_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class EchoingCluster(Cluster):
        def submit_job(self, *, entrypoint: str, **_: Any) -> str:
            self._entrypoint = entrypoint
            self._end = None
            return "a-job"

        async def tail_job_logs(self, _job_id: str) -> AsyncIterator[str]:
            yield f"Running entrypoint: {self._entrypoint}\n"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submission, "JobSubmissionClient", lambda *_, **__: EchoingCluster())
    stream = io.StringIO()
    options = {"run_dir": "s3://key:abc@bucket", "address": None, "job_id": None, "wait": True, "stream": stream}
    submission.submit("train", ["data.args={password: a b}"], **options)
    assert stream.getvalue().startswith(
        "the results will be in s3://key:***@bucket; to download them: ray-gossip fetch"
    )
    assert stream.getvalue().endswith("""train 'data.args={"password": "***"}' --run-dir 's3://key:***@bucket'\n""")


@pytest.fixture
def submitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The job that a cluster has accepted, with the content of a config that was uploaded beside the folder."""
    job = dict[str, Any]()

    class AcceptingClient:
        def __init__(self, _address: str, **_: Any) -> None: ...

        def submit_job(self, **given: Any) -> str:
            extra = [Path(each) for each in given["runtime_env"]["py_modules"] if each.endswith(SUBMITTED)]
            job.update(given, uploaded=[file.read_text() for folder in extra for file in folder.iterdir()])
            return "a-job"

    (tmp_path / "laptop" / "runs").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "laptop")
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(submission, "JobSubmissionClient", AcceptingClient)
    return job


@pytest.mark.parametrize("name", ["runs/best.yaml", "../best.yaml", "{}/best.yaml", "file://{}/best.yaml"])
def test_config_outside_the_upload_is_uploaded_beside_it(name: str, submitted: dict[str, Any], tmp_path: Path) -> None:
    for path in (tmp_path / "best.yaml", Path("runs/best.yaml")):
        path.write_text("seed: 7")
    assert cli.main(["submit", name.format(tmp_path), "--run-dir=/a", "--no-wait"]) == 0
    assert submitted["entrypoint"] == f"python -m ray_gossip train {SUBMITTED}/best.yaml --run-dir /a"
    assert submitted["uploaded"] == ["seed: 7"]


def test_absolute_config_that_is_missing_here_is_read_on_the_cluster(submitted: dict[str, Any]) -> None:
    assert cli.main(["submit", "/shared/sweep/best.yaml", "--run-dir=/a", "--no-wait"]) == 0
    assert submitted["entrypoint"] == "python -m ray_gossip train /shared/sweep/best.yaml --run-dir /a"


def test_job_that_would_lack_its_text_or_modules_is_refused(submitted: dict[str, Any], capsys: Any) -> None:
    Path("runs/input.txt").write_text("text " * 100)
    assert cli.main(["submit", "data.name=text", "data.args.path=runs/input.txt", "--run-dir=/a"]) == 2
    assert "the job would lack runs/input.txt" in capsys.readouterr().err
    Path("../outside.py").write_text("def build(): ...")
    Path("../config.yaml").write_text("model: {factory: 'outside:build'}")
    assert cli.main(["submit", "../config.yaml", "--run-dir=/a"]) == 2
    assert "names modules in its folder" in capsys.readouterr().err
    assert not submitted


def test_stopped_sweep_outlives_the_cleanup_of_its_trials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = dict[str, str]()

    class AcceptingClient:
        def __init__(self, _address: str, **_: Any) -> None: ...

        def submit_job(self, **job: Any) -> str:
            variables.update(job["runtime_env"]["env_vars"])
            return "a-job"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submission, "JobSubmissionClient", AcceptingClient)
    assert main(["submit", str(tmp_path / "sweep.yaml"), "--run-dir", str(tmp_path), "--no-wait"]) == 0
    assert int(variables["RAY_JOB_STOP_WAIT_TIME_S"]) > int(TUNE["TUNE_FORCE_TRIAL_CLEANUP_S"])
