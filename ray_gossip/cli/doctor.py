"""`ray-gossip doctor`: prints all findings of the preflight, and of checks on each node that are too slow for a run.

It starts no peer and leaves no files behind.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, TextIO

from ray_gossip.checkpoints.best import check_best_by_metric_is_measured
from ray_gossip.config.schema import Config
from ray_gossip.driver import preflight
from ray_gossip.driver.cluster import connect_or_start_ray
from ray_gossip.driver.node_checks import MISSING, NodeFacts, NodeReport, examine_nodes, package_versions
from ray_gossip.driver.preflight import Finding
from ray_gossip.driver.resources import num_peers_that_fit, peer_bundle
from ray_gossip.driver.resume import checkpoint_place
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.secret_file import delete_secret_file, secret_for_swarm, store_secret
from ray_gossip.system.storage import is_uri
from ray_gossip.text import format_bytes, format_count

_PEER_BYTES = 300_000_000  # without model and data
_MIN_OPEN_FILES = 1024
_MIN_SHM_BYTES = 256_000_000
_MIN_TMP_BYTES = 100_000_000
_LOCAL_BRIDGES = ("docker", "br-", "cni", "virbr")  # they claim 10 Gbit/s, but lead to no other node
_MAX_CLOCK_OFFSET_S = 3.0  # hivemind rejects messages from peers whose clocks differ by more


def diagnose(config: Config, *, address: str | None, run_dir: Path, stream: TextIO) -> dict[str, Any]:
    """Checks whether the config can run on every node of the cluster, and prints the findings to `stream`.

    Args:
        address: the Ray cluster. If None, starts a local one, as a run would.

    Returns:
        The output of `--json`: `exit_code`, `findings`, `nodes` (the facts of each node) and `links` (for each pair of
        nodes, why the first cannot reach the second, or "").

    Raises:
        UserError: the cluster cannot be reached.
    """
    preflight.raise_first_fatal_finding(preflight.check_ray_address(address))
    findings = [
        *preflight.check_listed_peers(config),
        *preflight.check_gossip_settings(config),
        *preflight.run_check_and_yield_findings("config", check_best_by_metric_is_measured, config),
        *preflight.check_run_dir(run_dir, must_be_unused=False),  # the run may be resumed
        *preflight.check_user_code_for_cluster(config),
        *preflight.run_check_and_yield_findings("here", _require_valid_and_storable_secret, config),
    ]
    with connect_or_start_ray(address):
        findings += preflight.check_cluster_capacity([config.swarm])
        findings += _check_checkpoints(config, run_dir)
        nodes = examine_nodes(config, check=_problems_on_this_node)
    findings = _merge_findings([*findings, *check_nodes(config, nodes)], num_nodes=len(nodes))
    _print_findings(findings, nodes, stream)
    return {
        "exit_code": 1 if any(finding.is_fatal for finding in findings) else 0,
        "findings": [finding.as_json() for finding in findings],
        "nodes": {name: asdict(node.facts) for name, node in nodes.items() if node.facts is not None},
        "links": {name: node.dial_errors for name, node in nodes.items() if node.dial_errors is not None},
    }


def check_nodes(config: Config, nodes: Mapping[str, NodeReport]) -> Iterator[Finding]:
    """Finds what would stop or slow down peers, given what each node reported."""
    swarm, driver_versions = config.swarm, package_versions()
    max_peers = swarm.num_peers if swarm.placement == "PACK" else math.ceil(swarm.num_peers / len(nodes))
    for name, node in nodes.items():
        if node.ray_error:
            fix = "see the logs in /tmp/ray/session_latest/logs there, and install ray_gossip on every node"
            yield Finding(name, f"cannot run a Ray worker: {node.ray_error}", fix)
        if node.listen_error:
            fix = "install hivemind for this machine's architecture, in a folder from which programs may be executed"
            yield Finding(name, node.listen_error, fix)
        elif node.network_process_error and num_peers_that_fit(peer_bundle(swarm), node.resources):
            fix = "check the installation there, and what its container or sandbox forbids"
            yield Finding(name, f"no peer can start: {node.network_process_error}", fix)
        yield from _check_node_reachable(name, nodes, ports=swarm.port_range)
        yield from _check_interface(name, node)
        yield from _check_clock_offset(name, node.clock_offset_s)
        if node.facts is not None:
            yield from _check_software(name, node.facts, driver_versions, num_gpus=int(node.resources["GPU"]))
            num_peers = int(min(max_peers, num_peers_that_fit(peer_bundle(swarm), node.resources)))
            yield from _check_resource_limits(name, node.facts, config, num_peers=num_peers)
            if num_peers:
                yield from preflight.check_gpus_support_bfloat16(name, config, node.facts.gpus_without_bfloat16)


def _problems_on_this_node(config: Config) -> list[str]:
    return [finding.problem for finding in preflight.check_node_has_files_and_modules(config)]


def _require_valid_and_storable_secret(config: Config) -> None:
    """Raises UserError if the secret in the environment is invalid, or if a run could not store its own."""
    secret_for_swarm(config.swarm, None)
    if not config.swarm.open:
        delete_secret_file(store_secret(Secret.generate(), run_id=f"doctor-{os.getpid()}"))


def _check_checkpoints(config: Config, run_dir: Path) -> Iterator[Finding]:
    """Checks the checkpoint place of a temporary run folder on the same file system as `run_dir`."""
    existing = next(each for each in (run_dir.absolute(), *run_dir.absolute().parents) if os.path.lexists(each))
    with contextlib.ExitStack() as stack:
        try:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=".ray_gossip-", dir=existing))
        except OSError:  # `check_run_dir` reports it
            return
        if (place := checkpoint_place(config, Path(folder))) is None:
            return
        if not is_uri(place):
            stack.callback(shutil.rmtree, place, ignore_errors=True)
        yield from preflight.check_checkpoint_place(place)


def _check_node_reachable(
    name: str, nodes: Mapping[str, NodeReport], *, ports: tuple[int, int] | None
) -> Iterator[Finding]:
    errors = {other: error for other, node in nodes.items() if (error := (node.dial_errors or {}).get(name))}
    address = nodes[name].address
    if not errors or address is None:
        return
    host, port = address
    if ipaddress.ip_address(host).is_loopback:
        fix = "start Ray there with --node-ip-address set to an address that the other nodes can reach"
    elif ports is not None:
        fix = f"open the TCP ports {ports[0]} to {ports[1]} between the nodes (swarm.port_range)"
    else:
        fix = "open all TCP ports between the nodes, or open a range and set swarm.port_range"
    reasons = ", ".join(sorted(set(errors.values())))
    yield Finding(name, f"unreachable at {host} port {port} from {', '.join(sorted(errors))} ({reasons})", fix)


def _check_interface(name: str, node: NodeReport) -> Iterator[Finding]:
    if node.interface_error:
        yield Finding(name, node.interface_error)
    if node.facts is not None and (used := node.interface) is not None and used.mbit_per_s:
        others = [each for each in node.facts.interfaces if not each.name.startswith(_LOCAL_BRIDGES)]
        if (best := max([used, *others], key=lambda each: each.mbit_per_s)) != used:
            problem = f"peers would use {used.name}, but {best.name} is faster, at {best.mbit_per_s / 1000:g} Gbit/s"
            yield Finding(name, problem, f"set swarm.interface={best.name} if it connects the nodes", is_fatal=False)


def _check_clock_offset(name: str, offset_s: float) -> Iterator[Finding]:
    if abs(offset_s) > _MAX_CLOCK_OFFSET_S / 2:
        problem = (
            f"its clock is {abs(offset_s):.1f} s {'ahead of' if offset_s > 0 else 'behind'} this machine's, and peers "
            f"reject each other's messages above {_MAX_CLOCK_OFFSET_S:g} s"
        )
        fix = "synchronize the clocks (chronyc makestep, timedatectl set-ntp true)"
        yield Finding(name, problem, fix, is_fatal=abs(offset_s) > _MAX_CLOCK_OFFSET_S)


def _check_software(
    name: str, facts: NodeFacts, driver_versions: Mapping[str, str], *, num_gpus: int
) -> Iterator[Finding]:
    for package, version in facts.versions.items():
        if version != driver_versions[package]:
            problem = f"{package} is {version}"
            if version != MISSING:
                problem += f", but {driver_versions[package]} here"
            is_fatal = version == MISSING or package == "ray_gossip"
            yield Finding(name, problem, "install the same version on every node", is_fatal=is_fatal)
    for problem in facts.mistakes:
        yield Finding(name, problem, "if only some nodes report this, put the same files on all of them")
    if facts.num_gpus is not None and facts.num_gpus < num_gpus:
        problem = (
            f"torch sees {format_count(facts.num_gpus, 'GPU')} but Ray has {num_gpus}, so peers would train on the CPU"
        )
        fix = (
            'run `python -c "import torch; torch.get_device_module().init()"` there; usually the GPU driver is too '
            "old, or torch was installed without support for this GPU"
        )
        yield Finding(name, problem, fix)


def _check_resource_limits(name: str, facts: NodeFacts, config: Config, *, num_peers: int) -> Iterator[Finding]:
    peer_bytes = config.processes_per_peer * _PEER_BYTES
    if num_peers * peer_bytes > facts.memory_free:
        problem = (
            f"{format_bytes(facts.memory_free)} of memory are free, but Ray "
            f"would place {format_count(num_peers, 'peer')} "
            f"there, and each needs {format_bytes(peer_bytes)} plus its model and data"
        )
        yield Finding(name, problem, "lower swarm.num_peers, raise swarm.cpus_per_peer, or set swarm.placement=SPREAD")
    if facts.temporary_free < _MIN_TMP_BYTES:
        problem = f"/tmp has {format_bytes(facts.temporary_free)} free, and peers keep their sockets there"
        yield Finding(name, problem, "free up space")
    if facts.most_open_files < _MIN_OPEN_FILES:
        problem = f"a process may open {facts.most_open_files} files, and each connection counts as one"
        yield Finding(name, problem, f"raise the limit to {_MIN_OPEN_FILES} or more before Ray starts (ulimit -Hn)")
    if config.train.loop is not None and facts.shared_free < _MIN_SHM_BYTES:
        problem = f"/dev/shm has {format_bytes(facts.shared_free)} free, and DataLoader workers pass batches there"
        fix = "give the container more (docker run --shm-size=2g), or set num_workers=0"
        yield Finding(name, problem, fix, is_fatal=False)


def _merge_findings(findings: Iterable[Finding], *, num_nodes: int) -> list[Finding]:
    """Merges findings that differ only in their node, and sorts fatal ones first."""
    places: dict[Finding, list[str]] = {}
    for finding in findings:
        places.setdefault(replace(finding, where=""), []).append(finding.where)
    merged = [
        replace(finding, where="every node" if len(where) == num_nodes > 1 else ", ".join(where))
        for finding, where in places.items()
    ]
    return sorted(merged, key=lambda finding: not finding.is_fatal)


def _print_findings(findings: Sequence[Finding], nodes: Mapping[str, NodeReport], stream: TextIO) -> None:
    num_cpus = sum(node.resources["CPU"] for node in nodes.values())
    num_gpus = sum(node.resources["GPU"] for node in nodes.values())
    num_checked = sum(node.facts is not None for node in nodes.values())
    part = f"{num_checked} of " if num_checked < len(nodes) else ""
    resources = f"{format_count(num_cpus, 'CPU')} and {format_count(num_gpus, 'GPU')}"
    stream.write(f"checked {part}{format_count(len(nodes), 'node')} with {resources}\n")
    stream.write("".join(f"{name}: peers use {node.interface}\n" for name, node in nodes.items() if node.interface))
    for finding in findings:
        stream.write(f"{'error' if finding.is_fatal else 'warning'}  {finding}\n")
    if not findings:
        stream.write("no problems found\n")
