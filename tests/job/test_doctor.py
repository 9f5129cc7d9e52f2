"""`ray-gossip doctor` finds the faults of a broken cluster, and nothing on a healthy one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hivemind
import pytest
import torch

import ray_gossip
from tests.job.machines import start_machines
from tests.job.runs import COMMAND, ROOT, finish
from tests.job.waiting import allowed

ANSWER_S = 20.0  # on an idle machine
PORTS = (21000, 21009)
GPUS = torch.cuda.device_count()  # mostly none
CONFIG = """
data: {{name: cifar10, root: {data}}}
train: {{loop: "own_loop:train"}}
swarm: {{num_peers: 400, cpus_per_peer: 0.001, gpus_per_peer: 0.001, port_range: {ports}}}
gossip: {{seconds: 0.01, group_size: 500, min_group_size: 450}}
"""


def test_doctor_finds_no_problems_on_healthy_cluster(ray: str, tmp_path: Path) -> None:
    began = time.monotonic()
    done = finish("doctor", "--run-dir", str(tmp_path / "run"), RAY_ADDRESS=ray)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == "no problems found"
    assert time.monotonic() - began < 3 * ANSWER_S
    assert not (tmp_path / "run").exists()


@dataclass
class BrokenCluster:
    """The findings on a cluster of four machines, of which only the first is healthy."""

    findings: list[dict[str, Any]]
    machines: list[str]  # their names

    def at(self, where: str, words: str) -> dict[str, Any]:
        found = [each for each in self.findings if where in each["where"] and words in each["problem"]]
        assert len(found) == 1, (where, words, self.findings)
        return found[0]


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokenCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "benchmarks"))
        from support.links import Link, Links, why_not

        if reason := why_not(Link()):
            pytest.skip(reason)
        logs, home = tmp_path_factory.mktemp("nodes"), Path(os.environ["RAY_TMPDIR"])
        project = home / "project"
        (home / "data" / "cifar-10-batches-py").mkdir(parents=True)
        (home / "runs").mkdir()
        project.mkdir()
        (project / "own_loop.py").write_text("def train(peer): ...\n")
        (project / "config.yaml").write_text(CONFIG.format(data=home / "data", ports=[*PORTS]))
        with Links(4) as links, start_machines(links.places, ["", *_faults(home)], folder=logs) as address:
            for place in links.places[:2]:  # the third machine reaches them at Ray's ports alone
                rule = f"ip rule add to {place.ip_address} ipproto tcp dport {PORTS[0]}-{PORTS[1]} prohibit"
                subprocess.run(["ip", "netns", "exec", links.places[2].namespace, *rule.split()], check=True)
            words = ["doctor", "config.yaml", "--run-dir", str(home / "runs" / "one"), "--json"]
            done = subprocess.run(
                links.places[0].command([*COMMAND, *words]),
                env={**os.environ, "RAY_ADDRESS": address, "RAY_GOSSIP_SECRET": "too short"},
                cwd=project,
                capture_output=True,
                text=True,
                timeout=allowed(120.0),
            )
            assert done.returncode == 1, done.stdout + done.stderr
            yield BrokenCluster(json.loads(done.stdout)["findings"], [place.ip_address for place in links.places])


def _faults(home: Path) -> Iterator[str]:
    """Yields the shell commands that break the second, third and fourth machine."""
    packages = Path(torch.__file__).parents[1]
    (metadata,) = packages.glob("torch-*.dist-info/METADATA")
    other, changed = home / "METADATA", home / "errors.py"
    version = torch.__version__.partition("+")[0]
    other.write_text(metadata.read_text().replace(f"\nVersion: {version}", "\nVersion: 1.0"))
    source = Path(ray_gossip.__file__).with_name("errors.py")
    changed.write_text(f"{source.read_text()}\n# of last week\n")
    (home / "late").mkdir()
    (home / "late" / "sitecustomize.py").write_text("import time\n_now = time.time\ntime.time = lambda: _now() + 10\n")
    yield f"""
        ulimit -n 900
        mount --bind {home} /mnt
        mount --bind {ROOT} /media
        mount -t tmpfs -o size=50m tmpfs /tmp
        mkdir -p {home} {ROOT}
        mount --move /mnt {home}
        mount --move /media {ROOT}
        mount -t tmpfs -o size=16m tmpfs /dev/shm
        mount -t tmpfs tmpfs {home}/data
        mount -t tmpfs tmpfs {home}/project
        mount -t tmpfs tmpfs {home}/runs
        mount --bind {other} {metadata}
        mount --bind {changed} {source}
        export PYTHONPATH={home}/late:{ROOT}
        OPTIONS='--num-gpus={GPUS + 2} --plasma-directory={home}'
    """
    daemon = Path(hivemind.__file__).parent / "hivemind_cli" / "p2pd"
    yield f"mount --bind {sys.executable} {daemon}"
    yield f"mount -t tmpfs tmpfs {source.parent}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "words"),
    [
        (None, "no group reaches gossip.min_group_size=450"),
        (None, "gossip.group_size=500 makes one group of all 400 peers"),
        (None, "gossip.seconds=0.01 is shorter than a round"),
        (None, "RAY_GOSSIP_SECRET: a secret has 64"),
        (None, "swarm.port_range=[21000, 21009] has fewer ports"),
        (0, f"port {PORTS[0]} from"),
        (1, "torch is 1.0, but"),
        (1, "ray_gossip is build"),
        (1, "its clock is 10.0 s ahead"),
        (1, "of memory are free, but Ray would place 400 peers"),
        (1, "a process may open 900 files"),
        (1, f"torch sees {GPUS} GPUs but Ray has {GPUS + 2}"),
        (1, "data.name=cifar10: there is no"),
        (1, "train.loop=own_loop:train: cannot import own_loop"),
        (1, "/dev/shm has 1"),
        (1, "/tmp has"),
        (2, "libp2p's daemon does not start"),
        (3, "cannot run a Ray worker"),
    ],
)
def test_doctor_reports_each_injected_fault(broken: BrokenCluster, machine: int | None, words: str) -> None:
    broken.at("" if machine is None else broken.machines[machine], words)
