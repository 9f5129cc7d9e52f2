"""Where a run may find itself: odd folders, a full disk, output that nobody reads, a cluster on IPv6."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.job.forked import COMMANDS, WORKERS
from tests.job.networks import PACED
from tests.job.runs import COMMAND, ROOT, RUN_S, Run, finish_in
from tests.job.waiting import allowed, wait_for
from tests.published import write_tiny_imagenet

pytestmark = pytest.mark.slow

SHORT = ("swarm.num_peers=2", "train.local_steps=60")


LACKS = """
import os, signal
for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
    if hasattr(module, name):
        delattr(module, name)
"""


def test_train_command_succeeds_in_restricted_environment_with_unusual_paths(tmp_path: Path) -> None:
    """Below a TMPDIR of 150 characters, without HOME, on an ASCII terminal that is closed after one line, by a Python
    that lacks what conda's lacks."""
    folder = tmp_path / "größe 1"
    temporary = tmp_path / ("t" * 150)
    folder.mkdir()
    temporary.mkdir()
    kept = {name: os.environ[name] for name in os.environ if not name.startswith(("RAY_", "HOME", "TMPDIR"))}
    environment = {**kept, "TMPDIR": str(temporary), "HOME": "/dev/null", "PYTHONIOENCODING": "ascii"}
    command = [sys.executable, "-m", "ray_gossip", "train", *SHORT, "--run-dir", "my run"]
    (tmp_path / "sitecustomize.py").write_text(LACKS)  # which each Python of the run begins with
    environment["PYTHONPATH"] = f"{tmp_path}:{ROOT}"
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        told = process.stdout.readline()
        process.stdout.close()
        assert process.wait(timeout=allowed(RUN_S)) == 0, told
    summary = json.loads((folder / "my run" / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged", "averaged"]


# Records and refuses every address that is not this machine's loopback.
ONLY_LOOPBACK = """
import os, sys

def check(event, arguments):
    if event in ("socket.connect", "socket.sendto", "socket.getaddrinfo"):
        address = arguments if event == "socket.getaddrinfo" else arguments[1]
        if isinstance(address, tuple):
            with open(os.environ["CONTACTED"], "a") as log:
                print(address[0], file=log)
            if address[0] not in ("127.0.0.1", "::1", "localhost", None, os.uname().nodename):
                raise OSError(f"{address[0]} is another host")

sys.addaudithook(check)
"""


def test_run_on_rhel_8_kernel_contacts_no_other_host_and_leaves_only_font_cache_in_home(tmp_path: Path) -> None:
    """The system calls that are newer than Linux 4.18 are refused, such as those for descriptors of processes."""
    shutil.copytree(ROOT / "ray_gossip", tmp_path / "ray_gossip")  # whose fork server does not run yet
    home, log = tmp_path / "home", tmp_path / "contacted"
    home.mkdir()
    log.touch()
    (tmp_path / "sitecustomize.py").write_text(ONLY_LOOPBACK)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_USAGE", "RAY_ENA"))}
    environment |= {"HOME": str(home), "CONTACTED": str(log), "PYTHONPATH": f"{tmp_path}:{ROOT}"}
    command = [sys.executable, ROOT / "tests" / "job" / "old_kernel.py", *COMMAND, "train", *SHORT, "--json"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=allowed(RUN_S), check=False
    )
    if "this kernel takes no filter" in done.stderr:
        pytest.skip("needs a kernel with seccomp")

    assert done.returncode == 0, done
    assert json.loads(done.stdout)["final_outcome"] == ["averaged", "averaged"]
    assert set(log.read_text().split()) - {"::1", "localhost", "None", os.uname().nodename} == {"127.0.0.1"}
    assert [path for path in home.rglob("*") if path.is_file() and "matplotlib" not in path.parts] == []


IN_A_FOLDER_OF = """
import os, sys, tempfile
with tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp", ignore_cleanup_errors=True) as short:
    room = 107 - len(f"/ray/session_2026-11-26_00-59-43_934724_{os.getpid()}/sockets/plasma_store")
    folder = os.path.join(short, "x" * (room + int(sys.argv[1]) - len(short) - 1))
    os.mkdir(folder)
    os.environ["RAY_TMPDIR"] = folder
    from ray_gossip.driver.cluster import local_ray
    with local_ray():
        print("it runs")
"""


@pytest.mark.parametrize(("too_many", "answer"), [(0, "it runs"), (1, "is too long for Ray's sockets: name a folder")])
def test_ray_tmpdir_exceeding_socket_path_limit_is_rejected(too_many: int, answer: str) -> None:
    done = finish_in(ROOT, [sys.executable, "-c", IN_A_FOLDER_OF, str(too_many)])
    assert (done.returncode == 0) == (too_many == 0), done
    assert answer in done.stdout + done.stderr


@contextlib.contextmanager
def full_disk(pid: int, *, num_bytes: int) -> Iterator[None]:
    """As if the disk were full for this process: no file of it grows beyond this."""
    soft, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (num_bytes, hard))
    yield
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))


def wait_for_write(file: Path) -> None:
    before = file.stat().st_mtime_ns
    wait_for(lambda: file.stat().st_mtime_ns != before, within_s=30.0, what=f"a write to {file.name}")


def test_run_survives_full_disk_and_resumes_writing(ray: str, tmp_path: Path) -> None:
    words = (*PACED, "model.args.step_s=0.04", "swarm.num_peers=2", "train.local_steps=500")
    with Run(tmp_path / "run", *words, address=ray) as run:
        run.wait_until_training()
        log = run.run_dir / "events.jsonl"
        limit = log.stat().st_size + 4000
        with full_disk(run.pid, num_bytes=limit):
            wait_for(lambda: log.stat().st_size > limit - 600, within_s=30.0, what="a full disk")
            for _ in range(6):  # more records than fit; a write that fails changes the file's time too
                wait_for_write(log)
        assert run.finish().code == 0, run
    assert run.events("PeerFinished")  # every line of the log is whole
    assert run.summary["merged_accuracy"] > 0.9
    assert run.stderr.count("File too large; the run goes on, and what does not fit is lost") == 1


SMALL_DISK = 'mount -t tmpfs -o size=20m tmpfs "$1" && shift && exec "$@"'


@pytest.mark.skipif(
    subprocess.run(["unshare", "--map-root-user", "--mount", "true"], check=False, capture_output=True).returncode != 0,
    reason="needs a kernel that lets this user make a mount namespace",
)
def test_data_prepare_on_full_disk_prints_one_line_error(tmp_path: Path) -> None:
    write_tiny_imagenet(tmp_path)
    (tmp_path / "cache").mkdir()
    words = ["data", "prepare", "configs/tiny_imagenet.yaml", f"data.root={tmp_path}", f"data.cache={tmp_path}/cache"]
    on_it = ["unshare", "--map-root-user", "--mount", "sh", "-c", SMALL_DISK, "sh", f"{tmp_path}/cache"]
    done = finish_in(ROOT, [*on_it, *COMMAND, *words])
    assert (done.returncode, done.stdout) == (2, ""), done
    (line,) = done.stderr.splitlines()
    assert "tiny-imagenet-200.npy on " in line
    assert line.endswith("No space left on device; set data.cache to a folder with room")


NAMESPACE = ["unshare", "--map-root-user", "--net"]


@pytest.mark.skipif(
    shutil.which("ip") is None
    or subprocess.run([*NAMESPACE, "true"], check=False, capture_output=True).returncode != 0,
    reason="needs the command ip (iproute2), and a kernel that lets this user make a network namespace",
)
def test_swarm_trains_on_ipv6_cluster(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    # whoever forks for other tests is not in that namespace
    alone = ["env", f"--unset={WORKERS}", f"--unset={COMMANDS}"]
    done = finish_in(ROOT, [*alone, *NAMESPACE, sys.executable, "-m", "tests.job.on_ipv6", str(run_dir)])
    assert done.returncode == 0, done
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged", "averaged"]
    records = [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]
    for peer in (record for record in records if record["event"] == "PeerStarted"):
        assert all(address.startswith("/ip6/fd00::2/tcp/") for address in peer["multiaddrs"])
