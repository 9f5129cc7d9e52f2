"""Talks to the dashboard of a Ray cluster: submits a run or a sweep as a job, follows it, and finds its results."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import json
import logging
import math
import os
import re
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import IO, Any, TextIO, TypeVar

from aiohttp import ClientError
from ray._private.runtime_env import packaging
from ray.dashboard.modules import dashboard_sdk
from ray.dashboard.modules.job import sdk
from ray.exceptions import RayError
from ray.job_submission import JobDetails, JobStatus, JobSubmissionClient
from requests.exceptions import ChunkedEncodingError, JSONDecodeError, RequestException

import ray_gossip
from ray_gossip.cli.config_arguments import SUBMITTED
from ray_gossip.config.loading import mask_secrets_in_cli_argument
from ray_gossip.errors import (
    SwarmError,
    UserError,
    first_line,
    last_traceback_line,
    mask_secrets_for_printing,
    to_masked_printable_line,
)
from ray_gossip.system.log import level_environment
from ray_gossip.system.mirror import fetch_printed_files, save_printed_files
from ray_gossip.system.provenance import COMMIT_VARIABLE, describe_commit
from ray_gossip.system.ray_job import DASHBOARD_KEY, NAME_KEY, announced_run_dirs
from ray_gossip.system.storage import is_uri, reraise_as_config_error, write_atomically
from ray_gossip.text import format_count, shell_command

_DEFAULT_DASHBOARD = "http://127.0.0.1:8265"
_CHECK_ADDRESS = "check that this is the address of a running dashboard, such as http://HEAD:8265"
_PACKAGE = Path(ray_gossip.__file__).parent
_RAY_LOG_LINE = re.compile(r"^(Running entrypoint for job .*|.* -- Runtime env is setting up\.)\n", re.MULTILINE)
_MAX_UPLOAD_BYTES = 100 * 1024**2  # the dashboard's limit for a request, although Ray's messages say 512 MiB
_ZIP_ENTRY_BYTES = 76  # per file, plus its name twice and its content, which Ray does not compress
_ANSWER_S = 30.0  # the deadline of a request to the dashboard
_MIN_UPLOAD_BYTES_PER_S = 100e3  # an upload gets this much more time
_FIRST_OUTPUT_S = 5.0  # a websocket that brings nothing for this long may be one that a firewall drops
_WHOLE_LOG_S = 600.0  # the deadline of a request for a job's log, which holds a whole run for `fetch`
_POLLED_BYTES_PER_S = 100e3  # on average: plain HTTP gives only the whole log, so a long one is read less often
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
    command: str,
    arguments: Sequence[str],
    *,
    run_dir: str,
    address: str | None,
    job_id: str | None,
    wait: bool,
    stream: TextIO,
    config_file: Path | None = None,
    needed_files: Sequence[Path] = (),
    stop_s: float = 0.0,
    answer_s: float = _ANSWER_S,
) -> int:
    """Uploads the current folder and ray_gossip, and runs a command of `ray-gossip` on the head node.

    Args:
        address: the cluster's dashboard. Default: see `_select_dashboard`.
        job_id: if None, Ray chooses one. If that job has ended, the new one gets a number, and the name stands for it.
        wait: copy the job's output to `stream` until it ends. Ctrl-C stops that, but not the job.
        config_file: is uploaded separately if the folder's upload lacks it.
        needed_files: that upload must have them.
        stop_s: the time that a graceful stop may take. Ray waits longer than this before it kills the job.
        answer_s: the deadline of each request. The upload gets more time, according to its size.

    Returns:
        The job's exit code, 0 without `wait`, or 130 after Ctrl-C.

    Raises:
        UserError: the cluster cannot be reached, does not answer or rejects the job, or the folder is too large.
    """
    address = _select_dashboard(address)
    problem = f"cannot submit to {address}"
    with _reraise_as_user_error(problem):
        sizes = _measure_upload_and_check_limit(Path.cwd())
        if missing := [file for file in needed_files if os.path.normpath(file) not in sizes]:
            raise UserError(
                f"the job would lack {missing[0]}, because the upload leaves out other folders, runs/ and all in "
                ".gitignore: move it, or give its absolute path on the cluster"
            )
        client = _connect(address, answer_s)
        metadata = {"job": "ray_gossip", DASHBOARD_KEY: mask_secrets_for_printing(address)}
        if job_id is not None:
            metadata[NAME_KEY] = job_id
            job_id = _unused_job_id(job_id, _call_with_timeout(answer_s, client.list_jobs), address)
    place, shown = mask_secrets_for_printing(run_dir), mask_secrets_for_printing(address)
    how = shell_command(["ray-gossip", "fetch", place, *([] if is_uri(run_dir) else ["--address", shown])])
    stream.write(f"the results will be in {to_masked_printable_line(place)}; to download them: {how}\n")
    stream.flush()
    with tempfile.TemporaryDirectory() as folder:
        environment = _runtime_env(stop_s)
        if config_file is not None:
            if (name := os.path.relpath(config_file)) not in sizes:
                name = f"{SUBMITTED}/{config_file.name}"
                write_atomically(Path(folder, name), config_file.read_bytes())
                environment["py_modules"] = [*environment.get("py_modules", ()), str(Path(folder, SUBMITTED))]
            arguments = [name if "/" in name or "=" not in name else f"./{name}", *arguments]
        arguments = [command, *arguments, "--run-dir", run_dir]
        entrypoint = _entrypoint(arguments)
        job = {"entrypoint": entrypoint, "submission_id": job_id, "runtime_env": environment}
        if_lost = "the job may still start, so look at `ray job list` before you submit it again"
        with _reraise_as_user_error(problem, if_lost=if_lost):
            timeout_s = 2 * answer_s + sum(sizes.values()) / _MIN_UPLOAD_BYTES_PER_S  # it also uploads ray_gossip
            job_id = str(_call_with_timeout(timeout_s, client.submit_job, **job, metadata=metadata))
    hints = (
        f"its state:    {_job_command('status', job_id, address)}\n"
        f"its log:      {_ray_logs_command(job_id, address)}\n"  # Ray's --follow needs a websocket
        f"peers' logs:  {_job_command('logs', job_id, address)} --follow\n"
        f"to stop it:   {_job_command('stop', job_id, address)}\n"
    )
    stream.write(f"submitted as job {to_masked_printable_line(job_id)}\n{hints}")
    stream.flush()
    if not wait:
        return 0
    masked_entrypoint = _entrypoint([*map(mask_secrets_in_cli_argument, arguments)])

    def mask(text: str) -> str:
        # Ray repeats the command in the job's log.
        return mask_secrets_for_printing(text.replace(entrypoint, masked_entrypoint))

    try:
        with _reraise_as_user_error(f"cannot follow job {job_id}, which continues"):
            return follow_job(client, job_id, stream, answer_s=answer_s, mask=mask)
    except KeyboardInterrupt:
        stream.write(f"\nthe job continues\n{hints}")
        return 130


def find_job(job_id: str, *, address: str | None) -> tuple[str, str]:
    """Returns the folder or URI of a job's results, and a line about its state. Raises UserError."""
    address = _select_dashboard(address)
    with _reraise_as_user_error(f"{job_id} is no folder here, and no job that {address} can show"):
        client = _connect(address)
        job = _latest_attempt(job_id, _call_with_timeout(_ANSWER_S, client.list_jobs))
        if job is None:
            raise UserError(f"{job_id} is no folder here, and no job that {address} can show: name one of them")
        place = _run_dir_of_job(client, job)

    line = f"job {job.submission_id}: {job.status.value.lower()}"
    if job.driver_exit_code == 2:  # a UserError
        line += " before training, so its folder may show an earlier job"
    if job.status == JobStatus.FAILED:
        line += f"; to see why, run {_ray_logs_command(str(job.submission_id), address)}"
    if place is None:
        raise UserError(f"job {job_id} has begun no run, and its command has no --run-dir; {line}")
    return place, to_masked_printable_line(line)


def live_job_start_time(job_id: str, *, address: str | None) -> float | None:
    """Returns when a job was submitted, or None if it has ended. Raises UserError."""
    address = _select_dashboard(address)
    with _reraise_as_user_error(f"cannot look for job {job_id} on {address}"):
        job = _latest_attempt(job_id, _call_with_timeout(_ANSWER_S, _connect(address).list_jobs))
    if job is None or job.start_time is None or job.status.is_terminal():
        return None
    return float(job.start_time) / 1000


def stop_job(name: str, *, address: str | None, stream: TextIO) -> bool:
    """Stops the live job with this id, folder or URI, and copies its last output. Returns False if there is none."""
    address = _select_dashboard(address)
    with _reraise_as_user_error(f"cannot look for the job of {name} on {address}"):
        client = _connect(address)
        jobs = _call_with_timeout(_ANSWER_S, client.list_jobs)
        live = [job for job in jobs if job.submission_id and not job.status.is_terminal()]
        if "/" in name:
            writers = (job for job in live if (_run_dir_of_job(client, job) or "-").rstrip("/") == name.rstrip("/"))
            job = next(writers, None)
        else:
            job = _latest_attempt(name, live)
        if job is None:
            return False

        job_id = str(job.submission_id)
        earlier_output = _wait_for_first_output(client, job_id)
        _call_with_timeout(_ANSWER_S, client.stop_job, job_id)
        follow_job(client, job_id, stream, retry_s=0.5, num_shown=len(earlier_output))
    return True


def _wait_for_first_output(client: JobSubmissionClient, job_id: str) -> str:
    """Returns a job's log once its program has printed something, and so handles the stop signal.

    Ray signals a job only once, even if it has just begun. If the cluster was started in the background of a shell,
    Python ignores that signal at first, and the job would train until Ray kills it.
    """
    deadline = time.monotonic() + _ANSWER_S
    while True:
        status = _call_with_timeout(_ANSWER_S, client.get_job_status, job_id)
        log: str = _call_with_timeout(_ANSWER_S, client.get_job_logs, job_id)
        if status == JobStatus.PENDING:  # Ray cannot stop it yet, and fails it after its own deadline
            deadline = time.monotonic() + _ANSWER_S
        elif status.is_terminal() or _RAY_LOG_LINE.sub("", log) or time.monotonic() > deadline:
            return log
        time.sleep(0.2)


def _latest_attempt(name: str, jobs: Sequence[JobDetails]) -> JobDetails | None:
    submitted = [job for job in jobs if job.submission_id]
    attempts = [job for job in submitted if name in (job.submission_id, job.job_id, (job.metadata or {}).get(NAME_KEY))]
    return max(attempts, key=lambda job: job.start_time or 0, default=None)


def _unused_job_id(name: str, jobs: Sequence[JobDetails], address: str) -> str:
    """Returns `name`, or for a retry `name-2` and so on. Ray reuses an id only if the earlier job is deleted."""
    latest = _latest_attempt(name, jobs)
    if latest is not None and not latest.status.is_terminal():
        stop = _job_command("stop", name, address)
        raise UserError(f"job {name} is still running: give another --job-id, or run {stop}")
    taken = {job.submission_id for job in jobs}
    candidates = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(each for each in candidates if each not in taken)


def _run_dir_of_job(client: JobSubmissionClient, job: JobDetails) -> str | None:
    try:
        words = shlex.split(job.entrypoint)
    except ValueError:  # a shell allows more, such as a quote in a comment
        words = []
    places = [after for word, after in itertools.pairwise(words) if word == "--run-dir"]
    places += [word.partition("=")[2] for word in words if word.startswith("--run-dir=")]
    places = places or announced_run_dirs(_call_with_timeout(_ANSWER_S, client.get_job_logs, job.submission_id))
    return places[-1] if places else None


def _job_command(name: str, job_id: str, address: str) -> str:
    return shell_command(["ray-gossip", name, job_id, "--address", mask_secrets_for_printing(address)])


def _ray_logs_command(job_id: str, address: str) -> str:
    shown = shlex.quote(mask_secrets_for_printing(address))  # both variables override Ray's --address
    return f"RAY_ADDRESS={shown} RAY_API_SERVER_ADDRESS={shown} {shell_command(['ray', 'job', 'logs', job_id])}"


def run_on_cluster(arguments: Sequence[str], *, address: str | None, stream: TextIO) -> int:
    """Runs a command of `ray-gossip` on the head node, copies its output, and returns its exit code."""

    def mask(text: str) -> str:  # Ray sends whole lines
        return mask_secrets_for_printing(_RAY_LOG_LINE.sub("", text))

    return _run_short_job(arguments, address, stream, mask=mask)


def fetch_from_cluster(place: str, folder: Path, *, address: str | None) -> list[str]:
    """Does what `fetch` does, for a folder that the head node sees. Raises UserError."""
    with _printed_files(["fetch", place], address) as log:
        return fetch_printed_files(log, place, folder)


def export_from_cluster(arguments: Sequence[str], path: Path, *, address: str | None) -> str:
    """Runs `checkpoints --export` on the head node, and saves its file here. Returns what it says of that file."""
    with (
        _printed_files([*arguments, f"--export={path.name}"], address) as log,
        tempfile.TemporaryDirectory() as folder,
        reraise_as_config_error(f"--export {path}"),
    ):
        save_printed_files(log, Path(folder))
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(Path(folder, path.name), path)
        return next(log, "").strip()


@contextlib.contextmanager
def _printed_files(arguments: Sequence[str], address: str | None) -> Iterator[IO[str]]:
    with tempfile.TemporaryFile("w+", encoding="utf-8") as log:
        code = _run_short_job([*arguments, "--print-files"], address, log)
        log.seek(0)
        if code:
            last_line = "".join(log.readlines()[-1:])[:500].strip()
            raise UserError(f"on the cluster: {last_line.removeprefix('ray-gossip: ')}")
        yield log


def _run_short_job(
    arguments: Sequence[str], address: str | None, log: TextIO, *, mask: Callable[[str], str] = str
) -> int:
    address = _select_dashboard(address)
    environment = {"py_modules": [str(_PACKAGE)], "excludes": ["__pycache__"], "env_vars": {"COLUMNS": "120"}}
    with _reraise_as_user_error(f"cannot run {arguments[0]} on {address}"):
        client = _connect(address)
        entrypoint = _entrypoint(arguments)
        metadata = {DASHBOARD_KEY: mask_secrets_for_printing(address)}
        job_id = _call_with_timeout(
            2 * _ANSWER_S, client.submit_job, entrypoint=entrypoint, runtime_env=environment, metadata=metadata
        )
        try:
            code = follow_job(client, job_id, log, retry_s=0.2, give_up_s=_ANSWER_S, mask=mask)
        except KeyboardInterrupt:
            if "--follow" in arguments:  # it would last as long as the run
                _call_with_timeout(_ANSWER_S, client.stop_job, job_id)
            raise

    try:
        _call_with_timeout(_ANSWER_S, client.delete_job, job_id)
    except (RayError, OSError, RuntimeError):  # some proxies refuse DELETE, and the command's result is here already
        print(f"ray-gossip: could not delete the finished job {job_id}, so it stays in Ray's list", file=sys.stderr)
    return code


def _entrypoint(arguments: Sequence[str]) -> str:
    return shlex.join(["python", "-m", "ray_gossip", *arguments])


def _select_dashboard(address: str | None) -> str:
    """Returns the address, by default from the variables of `ray job`, and makes Ray's client use it quietly."""
    address = address or os.environ.get("RAY_API_SERVER_ADDRESS") or os.environ.get("RAY_ADDRESS")
    if not address or address == "local":
        address = _DEFAULT_DASHBOARD
    address = address.strip().replace(" ", "%20")  # a password with a space would not be masked
    # Ray prefers these variables to the address that it is given. Older versions read only RAY_ADDRESS.
    os.environ["RAY_API_SERVER_ADDRESS"] = os.environ["RAY_ADDRESS"] = address
    for module in (dashboard_sdk, sdk):  # their messages repeat ours
        module.logger.setLevel(logging.ERROR)
    packaging.default_logger.setLevel(logging.WARNING)  # it logs every .gitignore
    return address


def _connect(address: str, answer_s: float = _ANSWER_S) -> JobSubmissionClient:
    """Returns a client that sends RAY_JOB_HEADERS, which only Ray's command line reads by itself."""
    try:
        headers = json.loads(os.environ.get("RAY_JOB_HEADERS") or "{}")
    except ValueError:
        headers = None
    if not isinstance(headers, dict) or not all(isinstance(value, str) for value in headers.values()):
        raise UserError('RAY_JOB_HEADERS is no JSON object of strings: write it as {"NAME": "VALUE"}')

    try:
        return _call_with_timeout(answer_s, JobSubmissionClient, address, headers=headers)
    except (KeyError, TypeError, AttributeError) as error:  # Ray reads its version from whatever JSON comes back
        raise ConnectionError("another service than Ray answers there") from error


@contextlib.contextmanager
def _reraise_as_user_error(problem: str, *, if_lost: str = _CHECK_ADDRESS) -> Iterator[None]:
    """Turns the errors of Ray's client into one line.

    Args:
        if_lost: the fix if the dashboard's answer does not arrive.
    """
    try:
        yield
    except (RayError, OSError, RuntimeError, ValueError) as error:
        if taken := re.search(r"Job with submission_id (.*) already exists", str(error)):
            raise UserError(f"the cluster already has a job {taken[1]}: give another --job-id, or none") from None
        raise UserError(f"{problem}: {_describe_client_error(error, if_lost)}") from error


def _describe_client_error(error: Exception, if_lost: str) -> str:
    """Returns the cause and the fix. Many answers come from a proxy, and Ray takes them for the dashboard's."""
    text = str(error)
    if isinstance(error, RayError):
        if type(error).__name__ == "AuthenticationError":  # older versions lack the class
            # The fix depends on the version of Ray, so its own advice is the right one. It may quote a proxy's page.
            advice = " ".join(re.sub(r"<html>.*</html>", "", text, flags=re.DOTALL).split())
            return f"{advice} (For the login of a proxy, set RAY_JOB_HEADERS.)"
        reason = first_line(error).split(". ")[0].rstrip(".")
        return f"{reason}; {_CHECK_ADDRESS}"

    if "CERTIFICATE_VERIFY_FAILED" in f"{text} {error.__context__}":
        return "its certificate is not trusted; set REQUESTS_CA_BUNDLE to the file of its authority"
    if isinstance(error, JSONDecodeError):
        return f"it answers with a page, such as a login; set the login in RAY_JOB_HEADERS, or {_CHECK_ADDRESS}"
    if "Version check returned 404" in text:  # Ray blames the age of the cluster
        return f"404 Not Found; {_CHECK_ADDRESS}, with the path of its proxy"
    if "status code 413" in text:
        return "the upload is too large for its proxy; raise that limit, in nginx client_max_body_size"

    if page := re.search("<title>(.*)</title>", text):  # of a proxy; its last line would be </html>
        return f"{page[1]}; {if_lost}"
    if isinstance(error, ChunkedEncodingError):
        return f"the connection broke within an answer; {if_lost}"
    if isinstance(error, TimeoutError | ConnectionError | RequestException):
        return f"{last_traceback_line(error).rstrip('.')}; {if_lost}"
    return last_traceback_line(error)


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
    num_shown: int = 0,
) -> int:
    """Copies a job's output to `stream` until the job ends, reconnecting as needed. Returns the job's exit code.

    The output comes by a websocket. Many proxies pass none, so plain HTTP brings what the websocket has not.

    Args:
        retry_s: the pause between connections.
        idle_s: reconnect after this long without output. A connection that broke while a laptop slept raises no error.
        give_up_s: raise SwarmError if the cluster is unreachable for this long.
        answer_s: the deadline of a request for the job's status.
        mask: removes secrets from the output.
        num_shown: how many characters of it to skip.
    """

    def show(text: str, *, start: int) -> None:
        nonlocal num_shown
        stream.write(mask(text[max(0, num_shown - start) :]))
        stream.flush()
        num_shown = max(num_shown, start + len(text))

    async def copy_by_websocket() -> bool:
        """Returns whether it has reached the end of the log."""
        num_received = 0  # each connection replays the log from its start
        timeout_s = min(idle_s, _FIRST_OUTPUT_S)
        texts = client.tail_job_logs(job_id)
        with contextlib.suppress(OSError, RuntimeError, ClientError, asyncio.TimeoutError):  # plain HTTP decides
            while (text := await asyncio.wait_for(anext(texts, None), timeout_s)) is not None:
                show(text, start=num_received)
                num_received += len(text)
                timeout_s = idle_s
            return num_received > 0
        return False

    lost_at = None
    polled_at = -math.inf
    while True:
        is_complete = asyncio.run(copy_by_websocket())
        try:
            job = _call_with_timeout(answer_s, client.get_job_info, job_id)
            has_ended = job.status.is_terminal()
            is_due = has_ended or time.monotonic() > polled_at + num_shown / _POLLED_BYTES_PER_S
            if is_due and not is_complete:
                log = _call_with_timeout(_WHOLE_LOG_S, client.get_job_logs, job_id)
                show(log if has_ended else log[: log.rfind("\n") + 1], start=0)  # `mask` needs whole lines
                polled_at = time.monotonic()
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
            if has_ended:
                break
        time.sleep(retry_s)
    if job.status == JobStatus.SUCCEEDED:
        return 0
    if job.status == JobStatus.STOPPED:
        stream.write("the job was stopped: submit it again with --resume to continue from its latest checkpoint\n")
        return 130
    code: int | None = job.driver_exit_code
    if code is None:  # the job never started, or Ray does not know its exit code
        stream.write(f"{to_masked_printable_line(job.message or str(job.status))}\n")
        return 1
    return 128 - code if code < 0 else code


def _call_with_timeout(timeout_s: float, function: Callable[..., Result], *arguments: Any, **options: Any) -> Result:
    """Returns what the function returns, or raises TimeoutError and abandons it. Ray's client has no timeouts."""
    result: Future[Result] = Future()

    def call() -> None:
        try:
            result.set_result(function(*arguments, **options))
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
    variables = {**ENVIRONMENT["env_vars"], **level_environment(), "RAY_JOB_STOP_WAIT_TIME_S": str(stop_wait_s)}
    variables[COMMIT_VARIABLE] = describe_commit()  # the upload leaves out .git
    environment = {**ENVIRONMENT, "env_vars": variables, "working_dir": "."}
    if _PACKAGE.parent != Path.cwd():
        environment["py_modules"] = [str(_PACKAGE)]
    return environment


def _measure_upload_and_check_limit(folder: Path) -> dict[str, int]:
    """Returns the size of each file in Ray's archive of this folder. Raises UserError if that is too large."""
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
    return sizes
