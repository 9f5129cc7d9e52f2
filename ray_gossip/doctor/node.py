"""What a node says of itself, and what of that is wrong. Nothing heavy is loaded into the process that is asked."""

from __future__ import annotations

import hashlib
import importlib.metadata
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ray_gossip.config import Config
from ray_gossip.doctor.finding import Finding
from ray_gossip.errors import UserError
from ray_gossip.usage import memory
from ray_gossip.user_code_checks import check_in_subprocess

_PACKAGES = ("ray_gossip", "torch", "hivemind")  # Ray itself refuses a node of another Ray or Python
_PEER = 300_000_000  # bytes that a peer takes beside its model: `benchmarks/start_up.py`
_FILES, _SHARED, _TEMPORARY = 1024, 256_000_000, 100_000_000
_CLOCK_S = 3.0  # hivemind refuses what others say when their clocks are further apart
_MISSING = "missing"
_COUNT = "import torch; print(torch.cuda.device_count() if torch.cuda.is_available() else 0)"  # that can be used
_COUNT_S = 30.0


@dataclass(frozen=True)
class Facts:
    """Of one node."""

    versions: Mapping[str, str]
    memory_free: int  # bytes, as all below
    shared_free: int
    temporary_free: int
    most_open_files: int
    num_gpus: int | None  # that torch sees; None: it was not asked
    mistakes: Sequence[str]  # data that is missing; what torch or the user's own modules refuse there


def gather(config: Config, *, has_gpus: bool) -> Facts:
    """Of the node on which this is called. A few seconds, if torch has to be asked.

    Args:
        has_gpus: Ray says so.
    """
    return Facts(
        versions=versions(),
        memory_free=memory()[0],
        shared_free=_free("/dev/shm"),
        temporary_free=_free("/tmp"),
        most_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        num_gpus=_num_gpus() if has_gpus and config.swarm.gpus_per_peer > 0 else None,
        mistakes=[*_mistakes(config)],
    )


def versions() -> dict[str, str]:
    """Of what peers must have alike; of this package its code counts, whatever it calls itself."""
    found: dict[str, str] = {}
    for name in _PACKAGES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = _MISSING
    package, code = Path(__file__).parents[1], hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        code.update(f"{path.relative_to(package)}".encode() + path.read_bytes())
    return {**found, "ray_gossip": f"build {code.hexdigest()[:8]}"}


def _free(folder: str) -> int:
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return 0


def _num_gpus() -> int:
    """In a process of its own: asking opens CUDA. Ray hides the GPUs from those that have reserved none."""
    environment = {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}
    try:
        asked = subprocess.run(
            [sys.executable, "-c", _COUNT], env=environment, capture_output=True, text=True, timeout=_COUNT_S
        )
        return int(asked.stdout or 0)
    except (OSError, ValueError, subprocess.TimeoutExpired):
        return 0


def _mistakes(config: Config) -> Iterator[str]:
    if (folder := config.data.missing_here()) is not None:
        yield f"data.name={config.data.name}: there is no {folder}"
    try:
        check_in_subprocess([config], import_modules=True)
    except UserError as error:
        yield str(error)


def wrong_with(
    node: str,
    facts: Facts,
    *,
    config: Config,
    num_peers: int,
    num_gpus: int,
    driver: Mapping[str, str],
    ahead_s: float,
) -> Iterator[Finding]:
    """What of this would end or hinder peers on the node.

    Args:
        num_peers: that Ray may place there.
        num_gpus: that it has by Ray's count.
        driver: `versions` where the run is started.
        ahead_s: how much later it is by its clock than by the driver's.
    """
    for name, version in facts.versions.items():
        if version != driver[name]:
            yield Finding(
                node,
                f"{name} is missing" if version == _MISSING else f"{name} is {version}, and {driver[name]} here",
                "install the same on every node",
                is_fatal=version == _MISSING or name == "ray_gossip",
            )
    for mistake in facts.mistakes:
        yield Finding(node, mistake, "if other nodes do not say so, put the same files on all of them")
    if abs(ahead_s) > _CLOCK_S / 2:
        yield Finding(
            node,
            f"its clock is {abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} this one, and peers do not "
            f"understand each other from {_CLOCK_S:g} s on",
            "set the clocks (chronyc makestep, timedatectl set-ntp true)",
            is_fatal=abs(ahead_s) > _CLOCK_S,
        )
    yield from _scarce(node, facts, config, num_peers)
    if facts.num_gpus is not None and facts.num_gpus < num_gpus:
        yield Finding(
            node,
            f"torch sees {facts.num_gpus} GPUs where Ray has {num_gpus}, so that peers would train on the CPU",
            'see what `python -c "import torch; torch.cuda.init()"` says there; mostly the driver is too old, or torch '
            "was installed without CUDA",
        )


def _scarce(node: str, facts: Facts, config: Config, num_peers: int) -> Iterator[Finding]:
    if num_peers * _PEER > facts.memory_free:
        yield Finding(
            node,
            f"{_size(facts.memory_free)} of memory are left, where Ray would place {num_peers} peers, each of which "
            f"takes {_size(_PEER)} beside its model and data",
            "lower swarm.num_peers, raise swarm.cpus_per_peer, or set swarm.placement=SPREAD",
        )
    if facts.temporary_free < _TEMPORARY:
        yield Finding(node, f"/tmp has {_size(facts.temporary_free)} left, where peers keep sockets", "make room there")
    if facts.most_open_files < _FILES:
        what = f"a process may open {facts.most_open_files} files, and each connection is one"
        yield Finding(node, what, f"raise the limit to {_FILES} or more before Ray starts there (ulimit -Hn)")
    if config.train.loop is not None and facts.shared_free < _SHARED:
        yield Finding(
            node,
            f"/dev/shm has {_size(facts.shared_free)} left, through which the workers of a DataLoader send batches",
            "give its container more (docker run --shm-size=2g), or set num_workers=0",
            is_fatal=False,
        )


def _size(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:.1f} GB" if num_bytes >= 1e9 else f"{num_bytes / 1e6:.0f} MB"
