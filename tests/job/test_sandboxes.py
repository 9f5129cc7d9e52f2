"""Runs in sandboxes that refuse system calls, or whose /tmp is read-only."""

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.job.runs import COMMAND, ROOT, finish_in

pytestmark = pytest.mark.slow
on_x86 = pytest.mark.skipif(platform.machine() != "x86_64", reason="the numbers of system calls differ")

SCHED_SETSCHEDULER, MEMFD_CREATE, PIDFD_SEND_SIGNAL, PIDFD_OPEN = 144, 319, 424, 434
TRAIN = ["train", "swarm.num_peers=2", "train.local_steps=50", "--json"]
NAMESPACE = ["unshare", "--map-root-user", "--mount"]
READ_ONLY_TMP = 'mount --rbind /tmp /tmp && mount -o remount,bind,ro /tmp && ! test -w /tmp && exec "$@"'


def finish_without_calls(numbers, words, folder, *, launcher=()):
    shutil.copytree(ROOT / "ray_gossip", folder / "ray_gossip")  # so that its fork server starts in the sandbox
    code = (
        "import errno, os, sys; from tests.job.old_kernel import refuse; "
        f"refuse({numbers}, errno.EPERM); os.execv(sys.argv[1], sys.argv[1:])"
    )
    command = [*launcher, sys.executable, "-c", code, *COMMAND, *words]
    done = finish_in(folder, command, environment={"PYTHONPATH": f"{folder}:{ROOT}:{os.environ['PYTHONPATH']}"})
    if "this kernel takes no filter" in done.stderr:
        pytest.skip("needs a kernel with seccomp")
    return done


@on_x86
def test_doctor_finds_that_no_peer_can_start(tmp_path):
    done = finish_without_calls((MEMFD_CREATE,), ["doctor"], tmp_path)
    assert done.returncode == 1, done
    assert "no peer can start: [Errno 1] Operation not permitted" in done.stdout


@on_x86
def test_train_with_read_only_tmp_and_without_scheduling_policy_and_pidfd(monkeypatch):
    if subprocess.run([*NAMESPACE, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs user namespaces")
    monkeypatch.delenv("RAY_TMPDIR")
    with tempfile.TemporaryDirectory(prefix="rg-", dir="/dev/shm", ignore_cleanup_errors=True) as folder:
        monkeypatch.setenv("TMPDIR", folder)
        calls = (SCHED_SETSCHEDULER, PIDFD_SEND_SIGNAL, PIDFD_OPEN)
        done = finish_without_calls(calls, TRAIN, Path(folder), launcher=[*NAMESPACE, "sh", "-c", READ_ONLY_TMP, "sh"])
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["final_outcome"] == ["averaged", "averaged"]
