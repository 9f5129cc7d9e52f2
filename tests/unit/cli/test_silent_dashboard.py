"""`ray-gossip submit` with Ray's own client, and a dashboard on this machine that stops answering at some stage."""

from __future__ import annotations

import io
import json
import shlex
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import ray
from ray.job_submission import JobSubmissionClient

from ray_gossip.cli import submission
from ray_gossip.errors import SwarmError, UserError


class Dashboard(ThreadingHTTPServer):
    """Answers Ray's job API, except for the requests that begin with `silent_at`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.silent_at = "nothing"
        self.logins = set[str | None]()
        self.was_silent = threading.Event()
        self.is_closed = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Dashboard

    def answer(self) -> None:
        self.server.logins.add(self.headers["X-Login"])
        if self.requestline.startswith(self.server.silent_at):
            self.server.was_silent.set()
            self.server.is_closed.wait()
            return
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "POST":
            content = {"job_id": "my job", "submission_id": "my job"}
        elif self.path == "/api/jobs/":
            content = []
        else:
            content = {"ray_version": ray.__version__}
        self.send_response(404 if self.requestline.startswith("GET /api/packages") else 200)
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    do_GET = do_PUT = do_POST = answer

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def dashboard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dashboard]:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    with Dashboard() as server:
        for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
            monkeypatch.setenv(name, server.address)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.is_closed.set()
        server.shutdown()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("stage", "fix"),
    [
        ("GET /api/version", "address of a running dashboard"),
        pytest.param("GET /api/packages", "ray job list", marks=pytest.mark.slow),
        pytest.param("PUT /api/packages", "ray job list", marks=pytest.mark.slow),
        ("POST /api/jobs", "ray job list"),
    ],
)
def test_unresponsive_dashboard_raises_one_line_error_on_submit(stage: str, fix: str, dashboard: Dashboard) -> None:
    dashboard.silent_at = stage
    with pytest.raises(UserError, match=rf"^cannot submit to {dashboard.address}: no answer within \d s; .*{fix}"):
        submission.submit(
            "train",
            [],
            run_dir="/a",
            address=dashboard.address,
            job_id=None,
            wait=True,
            stream=io.StringIO(),
            answer_s=1.0,
        )
    assert dashboard.was_silent.wait(60)


@pytest.mark.filterwarnings("ignore:ssl=None is deprecated")  # in Ray's call of aiohttp
def test_follow_job_times_out_on_unresponsive_dashboard(dashboard: Dashboard) -> None:
    dashboard.silent_at = "GET /api/jobs"
    client = JobSubmissionClient(dashboard.address)
    with pytest.raises(SwarmError, match="the cluster has not answered"):
        submission.follow_job(client, "a", io.StringIO(), retry_s=0.01, idle_s=0.1, answer_s=0.1, give_up_s=0.1)


def test_address_and_headers_come_from_the_variables_of_ray_job(
    dashboard: Dashboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAY_API_SERVER_ADDRESS")
    monkeypatch.setenv("RAY_JOB_HEADERS", '{"X-Login": "me"}')
    assert submission.live_job_start_time("a", address=None) is None
    assert dashboard.logins == {"me"}


@pytest.mark.parametrize("headers", ["X-Login: me", '["me"]', '{"X-Login": 1}'])
def test_invalid_headers_are_one_line(headers: str, dashboard: Dashboard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_JOB_HEADERS", headers)
    with pytest.raises(UserError, match=r"^RAY_JOB_HEADERS is no JSON object"):
        submission.find_job("a", address=dashboard.address)


def test_printed_stop_command_quotes_arguments_and_masks_password(dashboard: Dashboard) -> None:
    stream = io.StringIO()
    address = dashboard.address.replace("//", "//me:abc@")
    assert (
        submission.submit("train", [], run_dir="/a", address=address, job_id="my job", wait=False, stream=stream) == 0
    )
    shown = dashboard.address.replace("//", "//me:***@")
    stop = shlex.split(stream.getvalue().partition("to stop it: ")[2])
    assert stop == ["ray-gossip", "stop", "my job", "--address", shown]
    assert ":abc@" not in stream.getvalue()
