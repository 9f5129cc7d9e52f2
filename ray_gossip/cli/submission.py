"""`ray-gossip submit`: submits a run or a sweep as a Ray job, which continues if this machine disconnects."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import math
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, TextIO, TypeVar

from aiohttp import ClientError
from ray._private.runtime_env import packaging
from ray.dashboard.modules import dashboard_sdk
from ray.dashboard.modules.job import sdk
from ray.exceptions import RayError
from ray.job_submission import JobStatus, JobSubmissionClient

import ray_gossip
from ray_gossip.config import mask_secrets_in_cli_argument
from ray_gossip.errors import SwarmError, UserError, first_line, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.text import format_count

_DEFAULT_DASHBOARD = "http://127.0.0.1:8265"
_MAX_UPLOAD_BYTES = 100 * 1024**2  # the dashboard's limit for a request, although Ray's messages say 512 MiB
_ZIP_ENTRY_BYTES = 76  # per file, plus its name twice and its content, which Ray does not compress
_ANSWER_S = 30.0  # the deadline of a request to the dashboard
_MIN_UPLOAD_BYTES_PER_S = 100e3  # an upload gets this much more time
_MIN_STOP_WAIT_S = 60  # between the stop signal and the kill of a job
ENVIRONMENT: dict[str, Any] = {  # jobs/runtime_env.yaml has the same values and explains them
    "env_vars": {
        "RAY_JOB_STOP_SIGNAL": "SIGINT",
        "RAY_JOB_STOP_WAIT_TIME_S": str(_MIN_STOP_WAIT_S),
        "RAY_DEDUP_LOGS": "0",
    },
    "excludes": [".git", ".venv", "venv", "__pycache__", "/runs/", "*.pt", "*.secret"],
}

Result = TypeVar("Result")


def submit(
    arguments: Sequence[str],
    *,
    address: str | None,
    job_id: str | None,
    wait: bool,
    stream: TextIO,
    stop_s: float = 0.0,
    answer_s: float = _ANSWER_S,
) -> int:
    """Uploads the current folder and ray_gossip, and runs `ray-gossip` with these arguments on the head node.

    Args:
        address: the cluster's dashboard. Default: the one on this machine.
        job_id: if None, Ray chooses one.
        wait: copy the job's output to `stream` until it ends. Ctrl-C stops that, but not the job.
        stop_s: the run's `swarm.stop_s`. When the job is stopped, Ray waits longer than this before killing it.
        answer_s: the deadline of each request. The upload gets more time, according to its size.

    Returns:
        The job's exit code, 0 without `wait`, or 130 after Ctrl-C.

    Raises:
        UserError: the cluster cannot be reached, does not answer or rejects the job, or the folder is too large.
    """
    address = address or _DEFAULT_DASHBOARD
    # Ray prefers these variables to the address that it is given. Older versions read only RAY_ADDRESS.
    os.environ["RAY_API_SERVER_ADDRESS"] = os.environ["RAY_ADDRESS"] = address
    for module in (dashboard_sdk, sdk):  # their messages repeat ours
        module.logger.setLevel(logging.ERROR)
    packaging.default_logger.setLevel(logging.WARNING)  # it logs every .gitignore
    entrypoint = shlex.join(["python", "-m", "ray_gossip", *arguments])
    client = None
    try:
        upload_s = _measure_upload_and_check_limit(Path.cwd()) / _MIN_UPLOAD_BYTES_PER_S
        client = _call_with_timeout(answer_s, partial(JobSubmissionClient, address))
        submit_job = partial(
            client.submit_job,
            entrypoint=entrypoint,
            submission_id=job_id,
            runtime_env=_runtime_env(stop_s),
            metadata={"job": "ray_gossip"},
        )
        job_id = str(_call_with_timeout(2 * answer_s + upload_s, submit_job))  # it also uploads ray_gossip
    except TimeoutError as error:
        if client is None:
            fix = "check that this is the address of a running dashboard, such as http://HEAD:8265"
        else:
            fix = "the job may still start, so look at `ray job list` before you submit it again"
        raise UserError(f"cannot submit to {address}: {error}; {fix}") from None
    except RayError as error:
        reason = first_line(error).split(". ")[0].rstrip(".")
        if type(error).__name__ == "AuthenticationError":  # older versions lack the class
            raise UserError(
                f"the cluster at {address} requires a token: {reason}; set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN"
            ) from None
        raise UserError(
            f"cannot submit to {address}: {reason}; give the address of its dashboard, such as http://HEAD:8265"
        ) from None
    except (OSError, RuntimeError, ValueError) as error:
        raise UserError(f"cannot submit to {address}: {to_masked_printable_line(str(error))}") from error
    shown = shlex.quote(mask_secrets_for_printing(address))
    job = shlex.quote(job_id)
    ray = f"RAY_ADDRESS={shown} RAY_API_SERVER_ADDRESS={shown} ray"  # both would override --address
    hints = f"to follow it: {ray} job logs --follow {job}; to stop it: {ray} job stop {job}"
    stream.write(f"submitted; {hints}\n")
    stream.flush()
    if not wait:
        return 0
    masked_entrypoint = shlex.join(["python", "-m", "ray_gossip", *map(mask_secrets_in_cli_argument, arguments)])

    def mask(text: str) -> str:
        # Ray repeats the command in the job's log.
        return mask_secrets_for_printing(text.replace(entrypoint, masked_entrypoint))

    try:
        return follow_job(client, job_id, stream, answer_s=answer_s, mask=mask)
    except KeyboardInterrupt:
        stream.write(f"\nthe job continues; {hints}\n")
        return 130


def follow_job(
    client: JobSubmissionClient,
    job_id: str,
    stream: TextIO,
    *,
    retry_s: float = 5.0,
    idle_s: float = 60.0,
    give_up_s: float = 600.0,
    answer_s: float = _ANSWER_S,
    mask: Callable[[str], str] = mask_secrets_for_printing,
) -> int:
    """Copies a job's output to `stream` until the job ends, reconnecting as needed. Returns the job's exit code.

    Args:
        retry_s: the pause between connections.
        idle_s: reconnect after this long without output. A connection that broke while a laptop slept raises no error.
        give_up_s: raise SwarmError if the cluster is unreachable for this long.
        answer_s: the deadline of a request for the job's status.
        mask: removes secrets from the output.
    """
    num_shown = 0  # characters

    async def copy_log() -> None:
        nonlocal num_shown
        num_received = 0  # each connection replays the log from its start
        texts = client.tail_job_logs(job_id)
        while (text := await asyncio.wait_for(anext(texts, None), idle_s)) is not None:
            stream.write(mask(text[max(0, num_shown - num_received) :]))
            stream.flush()
            num_received += len(text)
            num_shown = max(num_shown, num_received)

    lost_at = None
    while True:
        with contextlib.suppress(OSError, RuntimeError, ClientError, asyncio.TimeoutError):  # the next call decides
            asyncio.run(copy_log())
        try:
            job = _call_with_timeout(answer_s, partial(client.get_job_info, job_id))
        except (OSError, RuntimeError) as error:
            reason = to_masked_printable_line(str(error))
            if lost_at is None:
                lost_at = time.monotonic()
                print(f"no connection to the cluster, trying again: {reason}", file=sys.stderr)
            if time.monotonic() - lost_at > give_up_s:
                duration = format_count(give_up_s / 60, "minute")
                raise SwarmError(f"the cluster has not answered for {duration}: {reason}") from error
        else:
            lost_at = None
            if job.status.is_terminal():
                break
        time.sleep(retry_s)
    if job.status == JobStatus.SUCCEEDED:
        return 0
    code: int | None = job.driver_exit_code
    if code is None:  # the job never started, or Ray does not know its exit code
        stream.write(f"{to_masked_printable_line(job.message or str(job.status))}\n")
        return 1
    return 128 - code if code < 0 else code


def _call_with_timeout(timeout_s: float, function: Callable[[], Result]) -> Result:
    """Returns what the function returns, or raises TimeoutError and abandons it. Ray's client has no timeouts."""
    result: Future[Result] = Future()

    def call() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    thread = threading.Thread(target=call, daemon=True)  # Python would wait for the thread of an executor at exit
    thread.start()
    thread.join(timeout_s)
    if not result.done():
        raise TimeoutError(f"no answer within {timeout_s:.0f} s")
    return result.result()


def _runtime_env(stop_s: float) -> dict[str, Any]:
    stop_wait_s = max(_MIN_STOP_WAIT_S, math.ceil(stop_s) + 10)  # Ray itself needs a few seconds
    variables = {**ENVIRONMENT["env_vars"], "RAY_JOB_STOP_WAIT_TIME_S": str(stop_wait_s)}
    environment = {**ENVIRONMENT, "env_vars": variables, "working_dir": "."}
    package = Path(ray_gossip.__file__).parent
    if package.parent != Path.cwd():
        environment["py_modules"] = [str(package)]
    return environment


def _measure_upload_and_check_limit(folder: Path) -> int:
    """Returns the size of Ray's archive of this folder. Raises UserError if the dashboard would not accept it."""
    sizes = dict[str, int]()

    def add(path: Path) -> None:
        if path.is_file():
            sizes[str(path.relative_to(folder))] = path.stat().st_size

    walk, options = packaging._dir_travel, dict[str, bool]()
    if "include_gitignore" in inspect.signature(walk).parameters:  # older versions read the variable themselves
        options["include_gitignore"] = os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE") != "1"
    walk(folder, [packaging._get_excludes(folder, ENVIRONMENT["excludes"])], add, **options)
    num_bytes = sum(size + _ZIP_ENTRY_BYTES + 2 * len(os.fsencode(name)) for name, size in sizes.items())
    if num_bytes >= _MAX_UPLOAD_BYTES:
        names = sorted(sizes, key=sizes.__getitem__, reverse=True)[:3]
        largest = ", ".join(f"{name} ({sizes[name] / 1e6:,.1f} MB)" for name in names if sizes[name] >= 1e6)
        raise UserError(
            f"{folder} has {num_bytes / 1e6:,.1f} MB in {len(sizes):,} files to upload, and Ray takes "
            f"{_MAX_UPLOAD_BYTES / 1e6:,.1f} MB: list in .gitignore what the job does not need"
            f"{'; largest: ' if largest else ''}{largest}"
        )
    return num_bytes
