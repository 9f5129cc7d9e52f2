"""The client, installed as the manual says, behind an nginx with a path prefix and a login, and without websockets."""

from __future__ import annotations

import filecmp
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.job.networks import PACED
from tests.job.runs import ROOT, finish_in
from tests.job.test_jobs import JOB_S, Head, events, free_ports, head  # noqa: F401
from tests.job.waiting import wait_for
from tests.pages import client_install_command

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
USER_HOME = os.environ.get("HOME", "")  # has pip's settings and cache; the tests get another
CONFIG = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log access.log;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:PORT;
        if ($http_x_login != me) { return 401; }
        location /team/ray/ { proxy_pass DASHBOARD/; client_max_body_size 100m; }
        location /small/ { proxy_pass DASHBOARD/; client_max_body_size 1k; }
    }
}
"""

Client = Callable[..., subprocess.CompletedProcess[str]]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(NGINX is None, reason="needs nginx")]


@pytest.fixture(scope="module")
def client_bin(tmp_path_factory: pytest.TempPathFactory) -> Path:
    clone = tmp_path_factory.mktemp("clone")
    shutil.copytree(ROOT / "ray_gossip", clone / "ray_gossip")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    script = f"{sys.executable} -m venv env && source env/bin/activate && {client_install_command()}"
    done = finish_in(clone, ["bash", "-c", script], within_s=300, environment={"HOME": USER_HOME})
    assert done.returncode == 0, done
    assert not [*clone.glob("env/lib/*/site-packages/torch")]
    return clone / "env" / "bin"


@pytest.fixture
def proxy(head: Head, tmp_path: Path) -> Iterator[str]:  # noqa: F811
    (port,) = free_ports(1)
    (tmp_path / "nginx.conf").write_text(CONFIG.replace("PORT", str(port)).replace("DASHBOARD", head.dashboard))

    def is_up() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([str(NGINX), "-p", tmp_path, "-c", "nginx.conf", "-e", "error.log"]) as nginx:
        try:
            wait_for(is_up, within_s=20.0, what="nginx")
            yield f"http://127.0.0.1:{port}"
        finally:
            nginx.kill()


@pytest.fixture
def client(client_bin: Path, head: Head, proxy: str, tmp_path: Path) -> Client:  # noqa: F811
    """Runs the client's `ray-gossip` in the folder `laptop`."""
    (tmp_path / "laptop").mkdir()
    environment = head.environment | {"PYTHONPATH": "", "RAY_JOB_HEADERS": '{"X-Login": "me"}'}
    environment["RAY_ADDRESS"] = f"{proxy}/team/ray"

    def run(*words: str, code: int = 0, **more: str) -> subprocess.CompletedProcess[str]:
        done = finish_in(tmp_path / "laptop", [str(client_bin / "ray-gossip"), *words], environment=environment | more)
        print(f"$ ray-gossip {' '.join(words)}\n{done.stderr}{done.stdout}")
        assert done.returncode == code, done
        return done

    return run


def test_job_is_inspected_stopped_and_exported(client: Client, tmp_path: Path) -> None:
    there = tmp_path / "run"
    endless = (*PACED, "swarm.num_peers=2", "train.local_steps=1000000")
    client("submit", *endless, f"--run-dir={there}", "--job-id=a", "--no-wait")
    wait_for(lambda: events(there, "SwarmRound"), within_s=JOB_S, what="a round")
    assert "is running" in client("status", "a").stdout
    assert re.search(r"checkpoint \d+ is saved", client("stop", "a").stdout)
    assert "the mean of 2 peers" in client("checkpoints", "a", "--export=early.pt").stdout


def test_job_is_followed_to_its_end_and_fetched(client: Client, tmp_path: Path) -> None:
    there = tmp_path / "run"
    done = client("submit", "swarm.num_peers=2", "train.local_steps=20", f"--run-dir={there}", "--job-id=b")
    assert done.stdout.count("peer 0 is up") == done.stdout.count("accuracy  averaged model 0.") == 1
    client("fetch", "b")
    assert filecmp.cmp(there / "model.pt", tmp_path / "laptop/runs/run/model.pt", shallow=False)
    statuses = re.findall(r'/logs/tail \S+" (\d+)', (tmp_path / "access.log").read_text())
    assert statuses
    assert "101" not in statuses, "nginx has passed a websocket"


def test_refusal_of_the_proxy_is_one_line_with_its_fix(client: Client, proxy: str, tmp_path: Path) -> None:
    (tmp_path / "laptop" / "large").write_bytes(os.urandom(2000))
    for fix, variables in {
        "RAY_JOB_HEADERS": {"RAY_JOB_HEADERS": ""},
        "client_max_body_size": {"RAY_ADDRESS": f"{proxy}/small"},
    }.items():
        (line,) = client("submit", "--run-dir=/a", code=2, **variables).stderr.splitlines()
        assert fix in line
        assert "html>" not in line
