"""Runs probes on every node of the cluster: shared storage for each run; packages, limits and links for `doctor`."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import re
import resource
import secrets
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import ray

from ray_gossip.config.schema import Config
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.driver.cluster import live_nodes, on_node
from ray_gossip.driver.lease import source_digest
from ray_gossip.driver.resources import LIST_GPUS_TIMEOUT_S, Gpu, Node, list_gpus, num_peers_that_fit, peer_bundle
from ray_gossip.errors import ConfigError, SwarmError, error_message_as_one_line, first_line, last_traceback_line
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import InitialPeer, ListenOptions
from ray_gossip.system import storage
from ray_gossip.system.addresses import (
    Interface,
    PortReserver,
    any_port_multiaddr,
    interface_ip_address,
    list_interfaces,
)
from ray_gossip.system.folders import node_temp_folder
from ray_gossip.system.outages import OUTAGE_S
from ray_gossip.system.usage import free_and_total_memory

MISSING = "missing"  # the version of a package that is not installed

_CALL_TIMEOUT_S = 60.0  # a node may have to start a worker first
_FACTS_TIMEOUT_S = _CALL_TIMEOUT_S + LIST_GPUS_TIMEOUT_S + 30.0  # the rest is for importing the user's modules
_DAEMON_TIMEOUT_S = 10.0
_DIAL_TIMEOUT_S = 5.0
_NUM_PARALLEL_DIALS = 32
_NUM_CLOCK_SAMPLES = 3


def check_storage(place: str, *, key: str = "--run-dir ", must_be_shared: bool = True) -> None:
    """Writes a file to a folder or URI, and has every node read it and write one of its own.

    Args:
        key: the option or config key that named the place, as a prefix for error messages.
        must_be_shared: if False, only the driver writes.

    Raises:
        ConfigError: the place is not writable, or the nodes do not share it.
    """
    nodes = live_nodes() if must_be_shared else []
    name = f".probe-{secrets.token_hex(4)}"
    try:
        storage.write(place, name, b"written by the driver")
    except OSError as error:
        raise ConfigError(f"cannot write to {key}{place}: {first_line(error)}") from error
    timeout_s = _CALL_TIMEOUT_S + (OUTAGE_S if storage.is_uri(place) else 0.0)
    try:
        hosts = {
            on_node(_probe_storage, node["NodeID"]).remote(place, name): node["NodeManagerHostname"]
            for node in (nodes if len(nodes) > 1 else ())
        }
        ready, late = ray.wait(list(hosts), num_returns=len(hosts), timeout=timeout_s) if hosts else ([], [])
        failures = [
            f"{hosts[probe]} ({reason})" for probe in ready if (reason := _wait_for_probe_and_describe_error(probe))
        ]
        failures += [f"{hosts[probe]} (no response within {timeout_s:g} s)" for probe in late]
    finally:
        storage.remove(place, name)
    if failures:
        raise ConfigError(
            f"{key}{place} is not the same on every node: not on {', '.join(failures)}; name a folder on a file "
            "system that all nodes share, or a URI such as s3://bucket/name"
        )


@ray.remote(num_cpus=0, max_retries=0)
def _probe_storage(place: str, name: str) -> str:
    """Returns why this node cannot use the place, or ""."""
    own_name = f"{name}-{secrets.token_hex(4)}"
    try:
        storage.read(place, name)
        storage.write(place, own_name, b"")
        storage.remove(place, own_name)
    except OSError as error:
        return first_line(error)
    return ""


def _wait_for_probe_and_describe_error(probe: Any) -> str:
    try:
        return ray.get(probe)
    except (ray.exceptions.TaskUnschedulableError, ray.exceptions.NodeDiedError):
        return ""  # the node is gone since it was listed: autoscalers remove idle nodes
    except ray.exceptions.RayError as error:
        return last_traceback_line(error)


@dataclass(frozen=True)
class NodeFacts:
    """What a node reports about itself. The field names are keys of `doctor --json`."""

    versions: Mapping[str, str]
    memory_free: int  # bytes
    shared_free: int  # bytes in /dev/shm
    temporary_free: int  # bytes in /tmp, or in the folder that stands in for it
    most_open_files: int
    num_gpus: int | None  # that torch can use; None if the run needs none on this node
    mistakes: Sequence[str]  # the result of the `check` of `examine_nodes`
    gpus_without_bfloat16: Sequence[Gpu] = ()
    interfaces: Sequence[Interface] = ()


@dataclass
class NodeReport:
    """The results for one node. After a `ray_error`, the remaining fields keep their defaults."""

    resources: Node
    ray_error: str = ""
    address: tuple[str, int] | None = None  # host and port on which it listened
    listen_error: str = ""
    interface_error: str = ""
    network_process_error: str = ""
    dial_errors: Mapping[str, str] | None = None  # for each listening node: why this node cannot reach it, or ""
    clock_offset_s: float = 0.0  # positive if it is ahead of the driver
    facts: NodeFacts | None = None
    interface: Interface | None = None  # on which it listened


def examine_nodes(config: Config, *, check: Callable[[Config], list[str]]) -> dict[str, NodeReport]:
    """Examines every live node, and returns the results by node name.

    Each node listens as a peer would, dials all others, reports its clock and its facts, and starts a network process.

    Args:
        check: runs on each node and returns the problems that it finds there.
    """
    nodes = _nodes_by_name()
    results = {name: NodeReport({"CPU": 0.0, "GPU": 0.0, **node["Resources"]}) for name, node in nodes.items()}
    # like peers, which stay on 127.0.0.1 if there is only one node
    hosts = {name: node["NodeManagerAddress"] if len(nodes) > 1 else "127.0.0.1" for name, node in nodes.items()}
    actors = {name: on_node(_NodeProbe, node["NodeID"]).remote() for name, node in nodes.items()}

    @contextlib.contextmanager
    def drop_node_on_error(name: str) -> Iterator[None]:
        try:
            yield
        except ray.exceptions.RayError as error:
            is_late = isinstance(error, ray.exceptions.GetTimeoutError)
            results[name].ray_error = "it did not respond in time" if is_late else last_traceback_line(error)
            ray.kill(actors.pop(name))

    def call_on_all_nodes(call: Callable[[str], Any], *, timeout_s: float = _CALL_TIMEOUT_S) -> dict[str, Any]:
        replies = {}
        for name, reference in [(name, call(name)) for name in actors]:
            with drop_node_on_error(name):
                replies[name] = ray.get(reference, timeout=timeout_s)
        return replies

    try:
        replies = call_on_all_nodes(lambda name: actors[name].listen.remote(hosts[name], config.swarm))
        for name, reply in replies.items():
            if isinstance(reply, tuple):
                results[name].address = reply
            elif isinstance(reply, SwarmError):
                results[name].listen_error = str(reply)
            elif num_peers_that_fit(peer_bundle(config.swarm), results[name].resources):  # a head may have no peers
                results[name].interface_error = str(reply)
        addresses = {name: result.address for name, result in results.items() if result.address is not None}
        for name, errors in call_on_all_nodes(lambda name: actors[name].dial.remote(addresses)).items():
            if name in addresses or config.swarm.interface is None:  # otherwise it is not on the peers' network
                results[name].dial_errors = errors
        for name in list(actors):  # one at a time, because a busy network makes the measurement less exact
            with drop_node_on_error(name):
                results[name].clock_offset_s = _clock_offset_s(actors[name])
        all_facts = call_on_all_nodes(
            lambda name: actors[name].facts.remote(config, check, has_gpus=results[name].resources["GPU"] > 0),
            timeout_s=_FACTS_TIMEOUT_S,
        )
        for name, facts in all_facts.items():
            results[name].facts = facts
            host, _ = addresses.get(name, ("", 0))
            results[name].interface = next((each for each in facts.interfaces if each.ip_address == host), None)
        call_on_all_nodes(lambda name: actors[name].close.remote())
        problems = call_on_all_nodes(lambda name: actors[name].try_network_process.remote(), timeout_s=_FACTS_TIMEOUT_S)
        for name, problem in problems.items():
            results[name].network_process_error = problem
    finally:
        for actor in actors.values():
            ray.kill(actor)
    return results


def package_versions() -> dict[str, str]:
    """Returns the versions that must match across nodes. Ray itself rejects a node with another Ray or Python."""
    versions = {"ray_gossip": f"build {source_digest()[:8]}"}
    for name in ("torch", "hivemind"):
        try:
            versions[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            versions[name] = MISSING
    return versions


@ray.remote(num_cpus=0, max_restarts=0)
class _NodeProbe:
    def __init__(self) -> None:
        self._exit_stack = contextlib.ExitStack()

    def listen(self, host: str, swarm: SwarmConfig) -> tuple[str, int] | ConfigError | SwarmError:
        """Listens on `swarm.interface`, or else on `host`, until `close` is called. Returns the host and the port."""
        try:
            host = interface_ip_address(swarm.interface) if swarm.interface else host
            return host, self._exit_stack.enter_context(_run_libp2p_daemon(host, swarm.port_range))
        except (ConfigError, SwarmError) as error:
            return error

    def dial(self, addresses: Mapping[str, tuple[str, int]]) -> dict[str, str]:
        with ThreadPoolExecutor(_NUM_PARALLEL_DIALS) as pool:
            return dict(zip(addresses, pool.map(_dial_and_describe_error, addresses.values()), strict=True))

    def time(self) -> float:
        return time.time()

    def facts(self, config: Config, check: Callable[[Config], list[str]], *, has_gpus: bool) -> NodeFacts:
        # Ray hides the GPUs that were not reserved.
        environment = {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}
        gpus = list_gpus(environment) if has_gpus and config.swarm.gpus_per_peer > 0 else None
        return NodeFacts(
            versions=package_versions(),
            memory_free=free_and_total_memory()[0],
            shared_free=_free_disk_bytes("/dev/shm"),
            temporary_free=_free_disk_bytes(node_temp_folder()),
            most_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            num_gpus=None if gpus is None else len(gpus),
            mistakes=check(config),
            gpus_without_bfloat16=[gpu for gpu in gpus or () if not gpu.has_bfloat16],
            interfaces=list_interfaces(),
        )

    def try_network_process(self) -> str:
        """Starts and ends a network process with its DHT, on loopback. Returns why that has failed, or ""."""
        config = Config()
        slot = InitialPeer(run_id="doctor", peer_index=0, has_driver=False).to_peer_slot(config)
        listen = ListenOptions.from_ip_address("127.0.0.1", secret=Secret.generate())
        try:
            from ray_gossip.swarm.link.network_client import NetworkClient  # imports torch

            NetworkClient(config, listen=listen, initial_peers=(), place=slot).shutdown()
        except (ImportError, OSError, SwarmError) as error:
            return error_message_as_one_line(error)
        return ""

    def close(self) -> None:
        self._exit_stack.close()


@contextlib.contextmanager
def _run_libp2p_daemon(host: str, ports: tuple[int, int] | None) -> Iterator[int]:
    """Runs hivemind's libp2p daemon as a peer would, and yields its port. Raises SwarmError if it does not start."""
    package = find_spec("hivemind")  # does not import it
    if package is None or package.origin is None:
        raise SwarmError("hivemind is not installed")
    program = Path(package.origin).parent / "hivemind_cli" / "p2pd"
    claimed = PortReserver(ports)
    with (
        tempfile.TemporaryDirectory(prefix="ray_gossip-", dir=node_temp_folder()) as folder,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(claimed.release)
        address = claimed.reserve_port(any_port_multiaddr(host))
        command = [str(program), "-listen", f"/unix{folder}/control", "-hostAddrs", address]
        try:
            daemon = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        except OSError as error:
            raise SwarmError(f"{program}: {error.strerror}") from None
        stack.callback(daemon.communicate)
        stack.callback(daemon.kill)
        yield _read_daemon_port(daemon)


def _read_daemon_port(daemon: subprocess.Popen[str]) -> int:
    """Reads the port from the daemon's first lines, which hold its addresses or an error."""
    assert daemon.stdout is not None
    line = ""
    timeout = threading.Timer(_DAEMON_TIMEOUT_S, daemon.kill)
    timeout.start()
    try:
        for line in daemon.stdout:
            if port := re.search(r"/tcp/(\d+)$", line.strip()):
                return int(port[1])
    finally:
        timeout.cancel()
    raise SwarmError(f"libp2p's daemon does not start: {line.strip() or f'no output for {_DAEMON_TIMEOUT_S:g} s'}")


def _dial_and_describe_error(address: tuple[str, int]) -> str:
    try:
        socket.create_connection(address, timeout=_DIAL_TIMEOUT_S).close()
    except OSError as error:
        return first_line(error)
    return ""


def _clock_offset_s(actor: Any) -> float:
    """Estimates the offset from the fastest round trip, assuming that both directions take equally long."""
    samples = []
    for _ in range(_NUM_CLOCK_SAMPLES):
        sent = time.time()
        remote = ray.get(actor.time.remote(), timeout=_CALL_TIMEOUT_S)
        round_trip_s = time.time() - sent
        samples.append((round_trip_s, remote - (sent + round_trip_s / 2)))
    return min(samples)[1]


def _free_disk_bytes(folder: str) -> int:
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return 0


def _nodes_by_name() -> dict[str, dict[str, Any]]:
    """Names the nodes by host name. If some share a host, as in tests, names them by address or by id."""
    nodes = live_nodes()
    for key in ("NodeManagerHostname", "NodeManagerAddress", "NodeID"):
        named = {node[key]: node for node in nodes}
        if len(named) == len(nodes):
            break
    return named
