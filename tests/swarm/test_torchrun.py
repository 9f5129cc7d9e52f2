"""`join_torchrun` under real launchers. Each launcher stands for a machine."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from tests import simulated_device

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SCRIPT = str(Path(__file__).parent / "anywhere" / "under_torchrun.py")
DEADLINE_S = 300.0
ONE_DDP = """
import ray_gossip, torch
torch.distributed.init_process_group("gloo")
ray_gossip.join(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))).leave()
torch.distributed.destroy_process_group()
"""


class Launcher(NamedTuple):
    returncode: int
    output: str


def launch(folder: Path, *machines: tuple[int, Sequence[str]], places: Sequence[Any] = ()) -> list[Launcher]:
    """Runs one torchrun for each machine, which is given as its number of processes and its command.

    Args:
        places: a network namespace for each machine. Without them, all are on 127.0.0.1.
    """
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environment = simulated_device.environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(machines)}"]
    torchrun += [f"--master-port={port}"]
    logs = [folder / f"machine-{index}.log" for index in range(len(machines))]
    processes = []
    try:
        for index, (num_processes, words) in enumerate(machines):
            # On Debian, a machine resolves its own name to a loopback address.
            master = places[0].ip_address if places and index else "127.0.0.1"
            command = [*torchrun, f"--master-addr={master}", f"--node-rank={index}"]
            command += [f"--nproc-per-node={num_processes}", *words]
            if places:
                command = places[index].command(command)
                environment |= places[index].environment
            with logs[index].open("w") as log:
                processes.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log))
        for process in reversed(processes):
            if process.wait(DEADLINE_S):
                break  # the other launchers would wait five minutes for this one
    finally:
        for process in processes:
            process.terminate()  # torchrun then ends its processes
            process.wait()
    return [Launcher(process.returncode, log.read_text()) for process, log in zip(processes, logs, strict=True)]


def train(folder: Path, sizes: Sequence[int], *words: str, places: Sequence[Any] = ()) -> dict[str, list[Any]]:
    """Returns what the script has seen, by name and rank. Checks that the peers start and end with one model."""
    for launcher in launch(folder, *[(size, [SCRIPT, *words]) for size in sizes], places=places):
        assert launcher.returncode == 0, launcher.output
        assert "nothing gossips" not in launcher.output
    ranks = [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(sum(sizes))]
    seen = {name: [rank[name] for rank in ranks] for name in ranks[0]}
    assert seen["outcome"] == ["averaged"] * len(ranks)
    assert min(seen["num_averaged"]) > 0
    assert seen["start"] == [seen["start"][0]] * len(ranks)
    expected = torch.tensor(seen["start"]) - 50 * 0.01 * torch.tensor(seen["gradient"]).unique().mean()
    torch.testing.assert_close(torch.tensor(seen["end"]), expected, atol=1e-4, rtol=0.0)
    return seen


def test_two_machines_with_two_gpus_each_form_two_peers(tmp_path: Path) -> None:
    seen = train(tmp_path, [2, 2], "--peer-per=machine", "--device=sim")
    assert seen["peer"] == [0, 0, 1, 1]
    assert seen["num_peers"] == [2] * 4
    assert seen["gradient"] == [0.5, 0.5, 2.5, 2.5]  # the mean over a machine, and not over the job
    assert seen["num_batches"] == [6] * 4


def test_peer_per_process_option_makes_each_process_separate_peer(tmp_path: Path) -> None:
    seen = train(tmp_path, [2, 1], "--peer-per=process")
    assert seen["peer"] == [0, 1, 2]
    assert seen["gradient"] == [0.0, 1.0, 2.0]
    assert seen["num_batches"] == [8] * 3


def test_peers_listen_on_address_reachable_from_other_machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    from support.links import Link, Links, why_not

    if reason := why_not(Link()):
        pytest.skip(reason)
    with Links(2) as links:
        train(tmp_path, [1, 1], places=links.places)
    for index, place in enumerate(links.places):
        assert f"initial_peers: /ip4/{place.ip_address}/" in (tmp_path / f"machine-{index}.log").read_text()


def test_first_peer_startup_error_propagates_to_other_machines(tmp_path: Path) -> None:
    broken = ["--options", json.dumps({"secret_file": "missing"})]
    _, second = launch(tmp_path, (1, [SCRIPT, *broken]), (1, [SCRIPT]))
    assert "peer 0 could not start the swarm: cannot read secret_file missing" in second.output
    assert second.returncode != 0


def test_join_suggests_join_torchrun_once_for_multi_node_ddp(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(ONE_DDP)
    launchers = launch(tmp_path, (1, ["script.py"]), (1, ["script.py"]))
    assert [launcher.returncode for launcher in launchers] == [0, 0], launchers
    assert [launcher.output.count("ray_gossip.join_torchrun(model)") for launcher in launchers] == [1, 0]
