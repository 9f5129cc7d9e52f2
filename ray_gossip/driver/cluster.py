"""Connects to a Ray cluster or starts a local one, describes its nodes, and decides how its workers start."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import psutil
import ray
from ray import _raylet
from ray._private import node as ray_node
from ray._private import ray_constants, services
from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply
from ray.experimental.internal_kv import _internal_kv_get
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_gossip.checkpoints.manifest import Manifest, describe_checkpoint_damage
from ray_gossip.driver.resources import Node, local_machine_resources
from ray_gossip.errors import UserError, error_message_as_one_line, first_line
from ray_gossip.system.environment import RAY, temporary_default_env_vars
from ray_gossip.system.folders import node_temp_folder
from ray_gossip.system.forking import launcher
from ray_gossip.system.log import level_environment
from ray_gossip.system.waiting import SLOW_BYTES_PER_S

DETACHED: dict[str, Any] = {"lifetime": "detached", "namespace": "ray_gossip"}  # options of an actor

_DIAL_TIMEOUT_S = 5.0
_NUM_START_ATTEMPTS = 3
_STARTUP_TIMED_OUT = "timed out during startup"  # Ray's message after 30 s on a busy machine
_OBJECT_STORE_BYTES = 200 * 2**20  # only reports and one model pass through it
_MAX_SOCKET_PATH_BYTES = 107  # on Linux

_STATUS_KEY = "__autoscaling_status"  # ray_constants.DEBUG_AUTOSCALING_STATUS, written by autoscaler v1
_READONLY_NODE_TYPE = "node_"  # prefix of the node types of an autoscaler that cannot add nodes
_STATUS_TIMEOUT_S = 10

_BYTES_PER_TASK = 2**28  # of a checkpoint; reading less takes no longer than starting a worker
_TASKS_PER_NODE = 4

_LAUNCHER_TIMEOUT_S = 20.0  # after which a node's workers start without the launcher
# With one of these in the job's runtime environment, workers need their own Python, so Ray must start them.
_CUSTOM_PYTHON_KEYS = {"pip", "uv", "conda", "container", "image_uri", "py_executable", "nsight", "rocprof_sys"}
_NORMAL_PRIORITY = {"env_vars": {"RAY_worker_niceness": "0"}}  # by default, Ray lowers the priority of workers


@contextlib.contextmanager
def connect_or_start_ray(address: str | None) -> Iterator[None]:
    """Connects to the Ray cluster at `address`, or starts a local one if it is None, and shuts down on exit.

    Does nothing if this process is already connected.

    Raises:
        UserError: the cluster cannot be reached or started.
    """
    with contextlib.ExitStack() as stack:
        if not ray.is_initialized():
            if address is None:
                _start_ray_with_retries(stack)
            else:
                stack.callback(preserve_signal_handlers(hold_ctrl_c=False)(ray.shutdown))
                _connect(address)
        yield


def connected_cluster_address() -> str | None:
    """Returns the address of the cluster that this process is connected to: `ray://` for Ray Client, None for none."""
    if ray.util.client.ray.is_connected():
        return "ray://"
    return ray.get_runtime_context().gcs_address if ray.is_initialized() else None


def cluster_outlives_driver() -> bool:
    """Returns False if this process has started its Ray, here or in the user's own `ray.init()`."""
    return not ray._private.worker.global_worker.node.is_head()


def may_driver_hold_resources() -> bool:
    """Returns whether this process is a task or an actor, has a Ray of its own, or is a job that reserves resources."""
    is_worker = ray.get_runtime_context().get_task_id() is not None
    return is_worker or not cluster_outlives_driver() or _does_job_reserve_resources()


def _does_job_reserve_resources() -> bool:
    (niceness,) = _NORMAL_PRIORITY["env_vars"]  # `ray job submit` drops this variable from all other jobs
    return niceness in os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "")


def live_nodes() -> list[dict[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]


def on_node(remote: Any, node_id: str, **options: Any) -> Any:
    """Returns a task or an actor class that runs on this node, and fails if that is gone."""
    return remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False), **options)


def live_node_resources() -> list[Node]:
    """Returns the resources of each live node."""
    return [{"CPU": 0.0, "GPU": 0.0, **node["Resources"]} for node in live_nodes()]


def is_any_in_use(resources: Iterable[str]) -> bool:
    """Returns whether a task, an actor or a placement group holds some of these resources."""
    total, free = ray.cluster_resources(), ray.available_resources()
    return any(free.get(name, 0.0) < total.get(name, 0.0) for name in resources)


def can_autoscale() -> bool:
    """Returns whether an autoscaler can add nodes. Ray does not reveal which kinds or how many."""
    return any(name and not name.startswith(_READONLY_NODE_TYPE) for name in _autoscaler_node_types())


def cluster_status(client: Any, *, within_s: int) -> GetClusterStatusReply:
    """Returns the status that Ray gives an autoscaler, with the state of each node. Raises RayError on timeout."""
    reply = GetClusterStatusReply()
    reply.ParseFromString(client.get_cluster_status(timeout_s=within_s))
    return reply


def _autoscaler_node_types() -> Iterator[str]:
    """Yields the node types that autoscaler v1 or v2 sees."""
    status = json.loads(_internal_kv_get(_STATUS_KEY) or "{}")
    yield from ((status.get("autoscaler_report") or {}).get("node_type_mapping") or {}).values()
    client = _raylet.GcsClient(address=ray.get_runtime_context().gcs_address)  # type: ignore[attr-defined]
    reply = cluster_status(client, within_s=_STATUS_TIMEOUT_S)
    if reply.HasField("autoscaling_state"):
        yield from (node.ray_node_type_name for node in reply.cluster_resource_state.node_states)


def describe_damage_using_nodes(place: str, manifest: Manifest) -> str:
    """Does what `describe_checkpoint_damage` does, but divides the files of a large checkpoint among the nodes."""
    num_bytes = sum(peer.num_bytes for peer in manifest.peers)
    if num_bytes < 2 * _BYTES_PER_TASK or not ray.is_initialized():
        return describe_checkpoint_damage(place, manifest)
    nodes = [node["NodeID"] for node in live_nodes()] * _TASKS_PER_NODE
    nodes = nodes[: min(len(manifest.peers), num_bytes // _BYTES_PER_TASK)]
    shares = [replace(manifest, peers=manifest.peers[number :: len(nodes)]) for number in range(len(nodes))]
    describe = ray.remote(num_cpus=0, max_retries=0)(describe_checkpoint_damage)
    answers = [on_node(describe, node).remote(place, share) for node, share in zip(nodes, shares, strict=True)]
    for share, answer in zip(shares, answers, strict=True):
        with contextlib.suppress(ray.exceptions.RayError):
            if not ray.get(answer, timeout=num_bytes / len(shares) / SLOW_BYTES_PER_S):
                continue
        if damage := describe_checkpoint_damage(place, share):  # that node may be gone, or not share the folder
            return damage
    return ""


# Starting workers


class WorkerLaunchers:
    """Finds, for each node, the command that forks a worker from the fork server.

    Args:
        is_used: if False, Ray starts all workers itself.
        preloads_dynamo: the fork server also imports torch._dynamo, as the optimizer of each user's loop would.
    """

    def __init__(self, *, is_used: bool, preloads_dynamo: bool) -> None:
        self._variables = _NORMAL_PRIORITY["env_vars"] | ({launcher.PRELOAD_DYNAMO: "1"} if preloads_dynamo else {})
        context = ray.get_runtime_context()
        self._is_used = is_used and not _CUSTOM_PYTHON_KEYS & {*context.runtime_env}
        self._commands: dict[str, Any] = {context.get_node_id(): _launcher_command()}  # a string or an ObjectRef
        self._deadlines: dict[str, float] = {}  # for the answers, by the monotonic clock

    def prefetch_launcher_commands(self, nodes: Iterable[str]) -> None:
        """Requests the command of each new node without waiting for it."""
        if not self._is_used:
            return
        for node in {*nodes} - self._commands.keys():
            self._commands[node] = on_node(_remote_launcher_command, node).remote()
            self._deadlines[node] = time.monotonic() + _LAUNCHER_TIMEOUT_S

    def is_ready(self, node: str) -> bool:
        """Returns whether `runtime_env` would answer at once, for a node whose command has been requested."""
        command = self._commands.get(node, "")
        if isinstance(command, str) or time.monotonic() > self._deadlines[node]:
            return True
        return bool(ray.wait([command], timeout=0)[0])

    def runtime_env(self, node: str) -> dict[str, Any]:
        """Returns the runtime environment for a worker on `node`, which is "" if Ray has not chosen one yet."""
        if not self._is_used or not node:
            return _NORMAL_PRIORITY
        self.prefetch_launcher_commands([node])
        if not isinstance(self._commands[node], str):
            timeout_s = max(0.0, self._deadlines[node] - time.monotonic())
            try:
                self._commands[node] = ray.get(self._commands[node], timeout=timeout_s)
            except ray.exceptions.RayError:  # the node is slow or gone
                self._commands[node] = ""
        command = self._commands[node]
        return {"env_vars": self._variables, "py_executable": command} if command else _NORMAL_PRIORITY


def _launcher_command() -> str:
    return shlex.join([sys.executable, "-I", "-S", launcher.__file__, sys.executable])


_remote_launcher_command = ray.remote(num_cpus=0, max_retries=0)(_launcher_command)


# A local Ray


def _start_ray_with_retries(stack: contextlib.ExitStack) -> None:
    for attempt in range(1, _NUM_START_ATTEMPTS + 1):
        try:
            stack.enter_context(local_ray())
            return
        except (OSError, RuntimeError, ValueError) as error:
            if attempt == _NUM_START_ATTEMPTS or _STARTUP_TIMED_OUT not in str(error):
                raise UserError(f"cannot start Ray on this machine: {first_line(error)}") from error


@contextlib.contextmanager
def local_ray() -> Iterator[None]:
    """Starts Ray on this machine and shuts it down on exit.

    Raises:
        OSError, RuntimeError, ValueError: Ray cannot be started.
    """
    temp_dir = _ray_temp_dir()
    earlier_children = set(psutil.Process().children())
    shielded = patch.object(services, "ConsolePopen", _ShieldedProcess)
    # The command line has already set RAY, but a script has not.
    with _temporary_auth_token(), temporary_default_env_vars(RAY):
        try:
            with preserve_signal_handlers(hold_ctrl_c=True), _contact_no_other_host(), shielded:
                ray.init(
                    address="local",
                    num_cpus=int(local_machine_resources()["CPU"]),
                    include_dashboard=False,
                    object_store_memory=_OBJECT_STORE_BYTES,
                    logging_level="ERROR",
                    log_to_driver=False,  # see `output.py`
                    _temp_dir=temp_dir,
                )
        except BaseException as error:
            if not ray.is_initialized():  # after a failed start, Ray's processes would live as long as this one
                for process in set(psutil.Process().children()) - earlier_children:
                    process.kill()
            if type(error) is Exception:  # Ray raises a plain Exception if the start times out
                raise RuntimeError(str(error)) from error
            raise
        else:
            yield
        finally:
            with preserve_signal_handlers(hold_ctrl_c=False):  # Ray resets SIGTERM to its default action
                ray.shutdown()


class _ShieldedProcess(subprocess.Popen[bytes]):
    """A process of Ray that outlasts the signals to a job. Otherwise Ray would kill the peers while they save.

    A closed terminal signals the whole process group. systemd and SLURM may send SIGTERM to every process.
    """

    def __init__(self, command: list[str], **options: Any) -> None:
        earlier = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # the child inherits the mask
        try:
            super().__init__(command, **options, start_new_session=True)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, earlier)

    def terminate(self) -> None:
        """Kills the process and its children, because Ray would wait in vain for the effect of SIGTERM."""
        children = psutil.Process(self.pid).children() if self.poll() is None else []
        self.kill()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()


@contextlib.contextmanager
def _contact_no_other_host() -> Iterator[None]:
    """Makes the Ray that starts within this context listen on loopback, and start no API server.

    Without a dashboard, that process only collects usage statistics. It asks the metadata addresses of three cloud
    providers even if they are disabled, and Ray has no option against that.
    """
    with (
        patch.object(ray_node.Node, "start_api_server", lambda *_, **__: None),
        patch.object(ray_constants, "ENABLE_RAY_CLUSTER", False),  # Ray has read the variable at import
        temporary_default_env_vars({ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR: "0"}),
    ):
        yield


def _ray_temp_dir() -> str | None:
    """Returns a writable folder whose path is short enough for Ray's sockets, or None if Ray's default is one."""
    suffix = f"/ray/session_2026-11-26_00-59-43_934724_{os.getpid()}/sockets/plasma_store"
    max_bytes = _MAX_SOCKET_PATH_BYTES - len(suffix)
    chosen = os.environ.get("RAY_TMPDIR")
    if chosen is not None and len(os.fsencode(chosen)) > max_bytes:
        raise UserError(
            f"RAY_TMPDIR={chosen} is too long for Ray's sockets: name a folder of at most {max_bytes} bytes"
        )
    default = os.environ.get("TMPDIR", "/tmp")
    is_usable = len(os.fsencode(default)) <= max_bytes and os.access(default, os.W_OK)
    return None if chosen is not None or is_usable else f"{node_temp_folder()}/ray"


@contextlib.contextmanager
def _temporary_auth_token() -> Iterator[None]:
    """Sets a new authentication token for this Ray, unless the user has configured authentication.

    Ray itself would write the token to the home folder, which may not exist, and would then require it for every
    cluster that is started on this machine.
    """
    if any(name.startswith("RAY_AUTH_") for name in os.environ):
        yield
        return
    try:
        with temporary_default_env_vars({"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}):
            _reload_ray_auth_token()
            yield
    finally:
        _reload_ray_auth_token()


def _reload_ray_auth_token() -> None:
    """Clears Ray's cached token, because this process may connect to another cluster later."""
    if hasattr(_raylet, "AuthenticationTokenLoader"):  # missing in older versions
        _raylet.Config.initialize("")  # type: ignore[attr-defined]
        _raylet.AuthenticationTokenLoader.instance().reset_cache()


@contextlib.contextmanager
def preserve_signal_handlers(*, hold_ctrl_c: bool) -> Iterator[None]:
    """Restores our signal handlers after `ray.init`, whose SIGTERM handler prints a stack and aborts 3 s later.

    Args:
        hold_ctrl_c: delay the first Ctrl-C until the context exits. Interrupting a start leaves processes behind.
    """
    if threading.current_thread() is not threading.main_thread():  # only the main thread may set handlers
        yield
        return
    terminate = signal.getsignal(signal.SIGTERM)
    interrupt = signal.getsignal(signal.SIGINT)
    pending: list[int] = []

    def defer_interrupt(number: int, frame: Any) -> None:
        if pending and callable(interrupt):
            interrupt(number, frame)
        pending.append(number)

    if hold_ctrl_c and callable(interrupt):
        signal.signal(signal.SIGINT, defer_interrupt)
    try:
        yield
    except SystemExit as system_exit:
        if system_exit.code != signal.SIGTERM:
            raise
        pending.append(signal.SIGTERM)  # Ray's handler turned it into SystemExit
    finally:
        signal.signal(signal.SIGINT, interrupt)
        signal.signal(signal.SIGTERM, terminate)
        if pending:  # also after a failed start, or the next attempt would lose the signal
            signal.raise_signal(pending[0])


# An existing cluster


def _connect(address: str) -> None:
    try:
        host, _, port = address.rpartition(":")
        if host and port.isdecimal():
            # Fail fast: ray.init retries a closed port for minutes, a wrong token for 20 s, another service forever.
            socket.create_connection((host.strip("[]"), int(port)), timeout=_DIAL_TIMEOUT_S).close()
            if not _is_auth_token_missing():  # GcsClient would abort this process, while ray.init raises an error
                with _silence_stderr():
                    _raylet.GcsClient(address=address)  # type: ignore[attr-defined]
        with preserve_signal_handlers(hold_ctrl_c=False):
            ray.init(address=address, logging_level="ERROR", log_to_driver=False, runtime_env=_job_runtime_env())
    except ray.exceptions.RayError as error:
        reason = first_line(error).split(". ")[0].rstrip(".")
        if "token" in reason.lower():  # the fix depends on the version of Ray, so its own advice is the right one
            problem = error_message_as_one_line(error)
        else:
            problem = f"{reason}; use the port that `ray start --head` prints, 6379 by default, not the dashboard's"
        raise UserError(f"cannot connect to the Ray cluster at {address}: {problem}") from error
    except (OSError, RuntimeError, ValueError) as error:
        raise UserError(f"cannot connect to the Ray cluster at {address}: {first_line(error)}") from error


def _is_auth_token_missing() -> bool:
    raylet: Any = _raylet
    if not hasattr(raylet, "AuthenticationTokenLoader"):  # missing in older versions
        return False
    is_required = raylet.get_authentication_mode() == raylet.AuthenticationMode.TOKEN
    return is_required and not raylet.AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True)


@contextlib.contextmanager
def _silence_stderr() -> Iterator[None]:
    """Keeps Ray's native code from printing an error that it also raises."""
    if sys.stderr is None:
        yield
        return
    stderr = os.dup(2)
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        os.close(devnull)


def _job_runtime_env() -> dict[str, Any]:
    """Returns the runtime environment for this job's workers, including trials.

    Ray rejects a variable that both the job and `ray.init` set, so the job's value wins.
    """
    of_job = os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "")
    wanted = _NORMAL_PRIORITY["env_vars"] | level_environment()
    variables = {name: value for name, value in wanted.items() if name not in of_job}
    return {"env_vars": variables} if variables else {}
