"""What a process in a Ray job prints for its reader, who sits at another machine and cannot see the cluster's files."""

from __future__ import annotations

import json
import os
import re
import sys

from ray_gossip.errors import mask_secrets_for_printing
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.storage import is_ray_job, is_uri
from ray_gossip.text import shell_command

DASHBOARD_KEY = "dashboard"  # in a job's metadata: the address to which ray-gossip has submitted it
NAME_KEY = "ray_gossip_job_id"  # likewise its --job-id, which all its attempts share
_RUN_DIR_LINE = "ray-gossip: the results of this job are in "


def is_remote(place: str) -> bool:
    """Returns whether the reader must fetch this folder or URI to open its files."""
    return is_uri(place) or is_ray_job()


def run_command(name: str, place: str, *options: str) -> str:
    """Returns a command of `ray-gossip` that takes the run in this folder or URI."""
    run = [mask_secrets_for_printing(place)]
    if not is_uri(place) or name == "stop":
        address = _address_option()
        run = [*run, *address] if address else [_metadata().get("job_submission_id", run[0])]
    return shell_command(["ray-gossip", name, *run, *options])


def submit_command(*arguments: str) -> str:
    """Returns the command that submits another job to this job's cluster."""
    return shell_command(["ray-gossip", "submit", *arguments, *_address_option()])


def resume_command(place: str) -> str:
    """Returns the command that continues this job, under the same name."""
    name = _metadata().get(NAME_KEY)
    return submit_command("--run-dir", place, "--resume", *(["--job-id", name] if name else []))


def announce_run_dir(place: str) -> None:
    """Lets `status JOB` find the run of a script, whose command has no --run-dir."""
    if is_ray_job():
        quoted = json.dumps(mask_secrets_for_printing(place), ensure_ascii=False)
        print(_RUN_DIR_LINE + quoted, file=failsafe_stream(sys.stderr), flush=True)


def announced_run_dirs(job_log: str) -> list[str]:
    return [json.loads(each) for each in re.findall(f'{_RUN_DIR_LINE}(".*")$', job_log, re.MULTILINE)]


def _address_option() -> list[str]:
    address = _metadata().get(DASHBOARD_KEY)
    return ["--address", address] if address else []


def _metadata() -> dict[str, str]:
    return json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR") or "{}").get("metadata") or {}
