"""Runs `jobs/cluster/slurm.sh` as a job of two nodes, with fake SLURM commands and both nodes on this machine."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.job.runs import ROOT, RUN_S
from tests.job.waiting import allowed, wait_for

pytestmark = pytest.mark.slow

SCRIPT = ROOT / "jobs" / "cluster" / "slurm.sh"
# Like the real srun, it ends all processes that it started.
SRUN = """#!/bin/bash
while [[ "$1" == --* ]]; do shift; done
"$@" &
trap 'kill $! $(pgrep -P $!)' TERM
wait
wait
"""
COMMANDS = {"srun": SRUN, "scontrol": '#!/bin/bash\necho "$*" >> "$SAID"\n'}


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
def test_timed_out_job_saves_checkpoint_and_resumes_when_requeued(tmp_path: Path) -> None:
    for name, text in COMMANDS.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    run, scontrol_log = tmp_path / "run", tmp_path / "said"
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"} | {
        "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "SLURM_JOB_ID": str(os.getpid()),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",
        "SLURM_JOB_NAME": "gossip",
        "SLURM_NNODES": "2",
        "SLURM_CPUS_PER_TASK": "1",
        "RUN_DIR": str(run),
        "SAID": str(scontrol_log),
    }
    num_steps = 1_000_000  # the first job must not finish, however fast the machine is

    def has_averaged() -> bool:
        return (run / "events.jsonl").exists() and '"SwarmRound"' in (run / "events.jsonl").read_text()

    for is_first in (True, False):
        command = ["bash", str(SCRIPT), "swarm.num_peers=2", f"train.local_steps={num_steps}"]
        with (tmp_path / "log").open("w") as log:
            job = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
            try:
                if is_first:
                    wait_for(has_averaged, within_s=RUN_S, what=lambda: (tmp_path / "log").read_text())
                    job.send_signal(signal.SIGUSR1)
                code = job.wait(allowed(RUN_S))
            finally:
                with contextlib.suppress(ProcessLookupError):  # kills what a failed job left behind
                    os.killpg(job.pid, signal.SIGKILL)
        output = (tmp_path / "log").read_text()
        assert code == (1 if is_first else 0), output
        assert scontrol_log.read_text() == f"requeue {environment['SLURM_JOB_ID']}\n"
        assert ("resuming from checkpoint" in output) != is_first
        events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
        num_steps = 200 + max(event.get("local_step") or 0 for event in events)
    assert json.loads((run / "summary.json").read_text())["final_outcome"] == ["averaged", "averaged"]
