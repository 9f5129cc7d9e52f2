"""`ray-gossip submit` with Ray's own client, and a dashboard on this machine that is silent or answers wrongly."""

from __future__ import annotations

import io
import json
import shlex
import ssl
import threading
from collections.abc import Iterator
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import ray
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from ray.job_submission import JobSubmissionClient

from ray_gossip.cli import submission
from ray_gossip.errors import SwarmError, UserError


class Dashboard(ThreadingHTTPServer):
    """Answers Ray's job API, except for the requests that begin with `silent_at` or a key of `raw_answers`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.silent_at = "nothing"
        self.raw_answers = dict[str, str]()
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
        for start, answer in self.server.raw_answers.items():
            if self.requestline.startswith(start):
                self.wfile.write(f"HTTP/1.0 {answer}".encode())
                return
        if self.command == "POST":
            content = {"job_id": "my job", "submission_id": "my job"}
        elif self.path == "/api/jobs/":
            content = []
        else:
            content = {"ray_version": ray.__version__}
        self.send_response(404 if self.requestline.startswith("GET /api/packages") else 200)
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    do_GET = do_PUT = do_POST = do_DELETE = answer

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


def submit_and_wait(address: str) -> int:
    return submission.submit("train", [], run_dir="/a", address=address, job_id=None, wait=True, stream=io.StringIO())


@pytest.mark.parametrize(
    ("stage", "answer", "line"),
    [
        ("GET /api/version", '200 OK\r\n\r\n{"version": "1.0"}', "another service than Ray answers there; check"),
        ("GET /api/version", "200 OK\r\n\r\n<html>Sign in</html>", "it answers with a page, .* RAY_JOB_HEADERS"),
        ("GET /api/version", "404 Not Found\r\n\r\n", "404 Not Found; check .* the path of its proxy"),
        ("GET /api/version", "502 Bad Gateway\r\n\r\n", "502 Server Error: Bad Gateway .*; check"),
        ("POST", "504 Late\r\n\r\n<title>504 Late</title>", "504 Late; the job may still start"),
        ("POST", "200 OK\r\nContent-Length: 99\r\n\r\n{", "the connection broke .*; the job may still start"),
    ],
)
def test_wrong_answer_is_one_line_with_its_fix(stage: str, answer: str, line: str, dashboard: Dashboard) -> None:
    dashboard.raw_answers = {stage: answer, "GET /api/packages": "200 OK\r\n\r\n"}  # nothing needs an upload
    with pytest.raises(UserError, match=f"^cannot submit to {dashboard.address}: {line}"):
        submit_and_wait(dashboard.address)


def test_untrusted_certificate_is_one_line_with_its_fix(dashboard: Dashboard, tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(write_self_signed_certificate(tmp_path / "server.pem"))
    dashboard.socket = context.wrap_socket(dashboard.socket, server_side=True)
    with pytest.raises(UserError, match="its certificate is not trusted; set REQUESTS_CA_BUNDLE"):
        submit_and_wait(dashboard.address.replace("http:", "https:"))


def write_self_signed_certificate(path: Path) -> Path:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=127.0.0.1")
    valid = {"not_valid_before": datetime(2000, 1, 1), "not_valid_after": datetime(2100, 1, 1)}
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, **valid).sign(key, hashes.SHA256())
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(private + certificate.public_bytes(Encoding.PEM))
    return path


@pytest.mark.filterwarnings("ignore:ssl=None is deprecated")
def test_command_on_cluster_keeps_its_result_if_proxy_refuses_delete(
    dashboard: Dashboard, capsys: pytest.CaptureFixture[str]
) -> None:
    dashboard.raw_answers = {
        "GET /api/packages": "200 OK\r\n\r\n",
        "GET /api/jobs/my%20job/logs": '200 OK\r\n\r\n{"logs": "it is running"}',
        "GET /api/jobs/my%20job": '200 OK\r\n\r\n{"type": "SUBMISSION", "status": "SUCCEEDED", "entrypoint": ""}',
        "DELETE": "405 Not Allowed\r\n\r\n",
    }
    stream = io.StringIO()
    assert submission.run_on_cluster(["status", "/a"], address=dashboard.address, stream=stream) == 0
    assert stream.getvalue() == "it is running"
    assert "could not delete the finished job my job" in capsys.readouterr().err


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
    address = dashboard.address.replace("//", "//me:abc def@")
    assert (
        submission.submit("train", [], run_dir="/a", address=address, job_id="my job", wait=False, stream=stream) == 0
    )
    shown = dashboard.address.replace("//", "//me:***@")
    stop = shlex.split(stream.getvalue().partition("to stop it: ")[2])
    assert stop == ["ray-gossip", "stop", "my job", "--address", shown]
    assert ":abc" not in stream.getvalue()
