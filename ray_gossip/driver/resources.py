"""Computes whether a swarm fits on a cluster. Imports nothing heavy, so that errors are reported before Ray loads."""

from __future__ import annotations

import json
import math
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.errors import ResourceError
from ray_gossip.system.usage import count_cores
from ray_gossip.text import format_count

Node = Mapping[str, float]  # Ray's resources of one node; without the key "GPU", its GPUs are not known yet

_CONFIG_KEYS = {"CPU": "cpus_per_peer", "GPU": "gpus_per_peer"}
_DEVICES = ("GPU", "TPU", "NPU", "HPU", "neuron_cores")  # Ray takes a fraction of these from a single device
_ROUNDING = 1e-9  # 100 * 0.07 is more than 7 in floating point
_ACCELERATOR = "accelerator_type:"  # prefix of Ray's resource for a GPU model; a node with that model has 1 of it
_ACCELERATOR_SHARE = 0.001  # what Ray itself requests to be placed on such a node
LIST_GPUS_TIMEOUT_S = 60.0
_LIST_GPUS = """
import json, sys
sys.path[:] = json.loads(sys.argv[1])
import torch
from ray_gossip.state.tensors.device import advise_without_bfloat16, describe_device, supports_bfloat16
from ray_gossip.state.tensors.device import gpu_count, standalone_device
gpus = [torch.device(standalone_device().type, index) for index in range(gpu_count())]
found = [[describe_device(gpu), supports_bfloat16(gpu), advise_without_bfloat16(gpu)] for gpu in gpus]
print("\\n" + json.dumps(found))
"""


class Gpu(NamedTuple):
    name: str  # the device and its model, such as Tesla T4
    has_bfloat16: bool
    advice: str = "use fp16"  # if it has none


def peer_resources(config: SwarmConfig) -> dict[str, float]:
    """Returns the resources that the config asks for one peer."""
    resources = {"CPU": config.cpus_per_peer, "GPU": config.gpus_per_peer, **config.resources_per_peer}
    if config.accelerator_type is not None:
        resources[_ACCELERATOR + config.accelerator_type] = _ACCELERATOR_SHARE
    return {resource: amount for resource, amount in resources.items() if amount > 0}


def peer_bundle(config: SwarmConfig) -> dict[str, float]:
    """Returns the resources that Ray reserves for one peer: a share of a device is rounded up to 1/2, 1/3 and so on.

    Ray chooses a bundle's node by the sum of its free shares. So it would send three bundles of 0.6 to a node with two
    GPUs, again and again, although only two fit: https://github.com/ray-project/ray/issues/52133
    """
    bundle = peer_resources(config)
    for resource, amount in bundle.items():
        if resource in _DEVICES and amount < 1:
            bundle[resource] = 1 / _num_shares_per_device(amount)
    return bundle


def _num_shares_per_device(share: float) -> int:
    return math.floor(1 / share + _ROUNDING)


def local_machine_resources() -> Node:
    """Returns the resources of a local Ray. Omits "GPU" if there may be any, because counting them initializes CUDA."""
    drivers = ("/proc/driver/nvidia", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL2
    may_have_gpus = any(Path(driver).exists() for driver in drivers) or shutil.which("nvidia-smi") is not None
    return {"CPU": float(count_cores()), **({} if may_have_gpus else {"GPU": 0.0})}


def list_gpus(environment: Mapping[str, str] | None = None) -> list[Gpu]:
    """Returns the GPUs that torch can use, or none if it fails or hangs. Takes seconds.

    Asks a subprocess with this environment, because a process cannot release a GPU that it has initialized.
    """
    command = [sys.executable, "-c", _LIST_GPUS, json.dumps([*map(str, sys.path)])]
    try:
        result = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=LIST_GPUS_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError):
        return []
    return [Gpu(*gpu) for gpu in json.loads(result.stdout.splitlines()[-1])]


def num_peers_that_fit(per_peer: Node, node: Node) -> float:
    """Returns how many peers fit on a node: infinity if the node's amounts of their resources are all unknown."""
    counts = (
        _num_requests_that_fit(resource, amount, _resource_amount(node, resource))
        for resource, amount in per_peer.items()
    )
    return min(counts, default=math.inf)


def _num_requests_that_fit(resource: str, amount: float, available: float) -> float:
    if math.isinf(available):
        return available
    if resource in _DEVICES and amount < 1 <= available:
        return math.floor(available) * _num_shares_per_device(amount)
    return math.floor(available / amount + _ROUNDING)


def describe_bundle(per_peer: Node) -> str:
    """Returns the resources of a peer in words, such as "2 CPUs and 1 GPU"."""
    return " and ".join(_format_resource_amount(resource, amount) for resource, amount in per_peer.items())


def num_swarms_that_fit(config: SwarmConfig, nodes: Sequence[Node]) -> int:
    """Returns how many such swarms fit on the idle nodes at the same time."""
    per_peer = peer_resources(config)
    slots = [num_peers_that_fit(per_peer, node) for node in nodes]
    if config.placement != "STRICT_SPREAD":
        return int(sum(slots)) // config.num_peers
    num = 0
    while sum(min(slot, num + 1) for slot in slots) >= (num + 1) * config.num_peers:  # one peer per swarm and node
        num += 1
    return num


def check_swarm_fits(config: SwarmConfig, nodes: Sequence[Node]) -> None:
    """Raises ResourceError unless the peers that a run needs to start fit on the idle nodes."""
    per_peer = peer_resources(config)
    num_peers = config.num_required_peers
    key = "swarm.num_peers" if config.min_peers is None else "swarm.min_peers"
    if config.accelerator_type is not None:
        _check_accelerator(config.accelerator_type, nodes)
    for resource, amount in per_peer.items():
        most = max((_resource_amount(node, resource) for node in nodes), default=0.0)
        if 0 < most < amount and (len(nodes) > 1 or resource == "GPU"):
            raise ResourceError(
                f"{_config_key_for_resource(resource)}={amount:g} but the largest node has {most:g}, "
                "and a peer cannot span nodes: "
                "lower it"
            )
    _check_total_resources(per_peer, nodes, key=key, num_peers=num_peers)
    if config.port_range is not None:
        first, last = config.port_range
        if (last - first + 1) * len(nodes) < num_peers:
            raise ResourceError(
                f"swarm.port_range=[{first}, {last}] has fewer ports than {key}={num_peers} needs on "
                f"{format_count(len(nodes), 'node')}, one for each peer: widen it"
            )
    slots = [num_peers_that_fit(per_peer, node) for node in nodes]
    if sum(slots) < num_peers:
        shared = [resource for resource, amount in per_peer.items() if resource in _DEVICES and amount < 1]
        limits = " or ".join([*(f"{resource.removesuffix('s')}s" for resource in shared), "nodes"])
        raise ResourceError(
            f"{key}={num_peers} but the cluster has room for only "
            f"{format_count(sum(slots), 'peer')}, because each needs "
            f"{describe_bundle(per_peer)} and cannot span {limits}: lower {key} or the resources per peer"
        )
    num_usable = sum(slot >= 1 for slot in slots)
    if config.placement == "STRICT_SPREAD" and num_usable < config.num_peers:
        raise ResourceError(
            f"swarm.placement=STRICT_SPREAD needs a node for each of swarm.num_peers={config.num_peers} but the "
            f"cluster has {num_usable} with room for a peer: lower swarm.num_peers or use SPREAD"
        )


def _check_accelerator(accelerator_type: str, nodes: Sequence[Node]) -> None:
    if not any(_resource_amount(node, _ACCELERATOR + accelerator_type) for node in nodes):
        types = {name.removeprefix(_ACCELERATOR) for node in nodes for name in node if name.startswith(_ACCELERATOR)}
        available = f"there is {', '.join(sorted(types))}" if types else "there are no GPUs of a type that Ray knows"
        raise ResourceError(f"swarm.accelerator_type={accelerator_type} is on no node of the cluster; {available}")


def _check_total_resources(per_peer: Node, nodes: Sequence[Node], *, key: str, num_peers: int) -> None:
    shortages = []
    resource_keys = []
    one_peer_fits = True
    for resource, amount in per_peer.items():
        needed = num_peers * amount
        total = sum(_resource_amount(node, resource) for node in nodes)
        if needed > total + _ROUNDING and not resource.startswith(_ACCELERATOR):
            resource_key = _config_key_for_resource(resource)
            shortages.append(
                f"with {resource_key}={amount:g} needs {_format_resource_amount(resource, needed)} "
                f"but the cluster has {total:g}"
            )
            resource_keys.append(resource_key)
            one_peer_fits &= total >= amount
    if shortages:
        fewer = f"{key} or " if one_peer_fits else ""
        raise ResourceError(f"{key}={num_peers} {', and '.join(shortages)}: lower {fewer}{' and '.join(resource_keys)}")


def _config_key_for_resource(resource: str) -> str:
    return f"swarm.{_CONFIG_KEYS.get(resource, f'resources_per_peer.{resource}')}"


def _resource_amount(node: Node, resource: str) -> float:
    """Returns how much of a resource a node has, or infinity if that is not known yet."""
    is_unknown = "GPU" not in node and (resource == "GPU" or resource.startswith(_ACCELERATOR))
    is_unknown |= resource == "memory"  # every Ray node has it, but `local_machine_resources` omits it
    return node.get(resource, math.inf if is_unknown else 0.0)


def _format_resource_amount(resource: str, amount: float) -> str:
    if resource.startswith(_ACCELERATOR):
        return f"a {resource.removeprefix(_ACCELERATOR)}"
    return format_count(amount, resource) if resource in _CONFIG_KEYS else f"{amount:g} {resource}"
