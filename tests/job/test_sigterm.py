"""SIGTERM reaches every process of a run, as under systemd or SLURM."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from ray_gossip.checkpoints.manifest import list_manifests
from ray_gossip.checkpoints.parting import list_checkpoints
from tests.job.processes import Process, family, wait_until_gone
from tests.job.runs import Run, finish
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

WIDE = ("swarm.num_peers=2", "model.factory=tests.job.networks:Wide", "model.args.step_s=0.1", "train.epochs=100000")


def send(processes: Iterable[Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)


def wait_for_training(run: Run, *, since: float) -> None:
    def have_both_reported() -> bool:
        assert run.running, run.finish()
        return {each["peer_index"] for each in run.events("Progress") if each["wall_time"] > since} == {0, 1}

    wait_for(have_both_reported, within_s=120.0, what="steps of both peers")


def test_run_saves_and_ends_when_all_processes_get_sigterm(tmp_path: Path) -> None:
    with Run(tmp_path, *WIDE, "swarm.processes_per_peer=2") as run:
        wait_for_training(run, since=0.0)
        send(run.look(), signal.SIGTERM)
        assert run.finish().code == 128 + signal.SIGTERM, run
        wait_until_gone(run.processes, within_s=20.0)

    (manifest,) = list_manifests(str(tmp_path / "checkpoints"))
    reported = {each["peer_index"]: each["local_step"] for each in run.events("Progress")}
    assert {peer.peer_index: peer.local_step for peer in manifest.peers} == reported, run
    assert f"checkpoint {manifest.mark} is saved" in run.stderr


def test_own_loop_saves_unless_it_has_swapped_its_weights(tmp_path: Path) -> None:
    arguments = json.dumps({"folder": str(tmp_path)})
    loop = ("train.loop=tests.yours.loops.validating:train_loop", f"train.loop_args={arguments}")
    with Run(tmp_path / "run", *loop, "swarm.num_peers=2", "swarm.processes_per_peer=2") as run:
        wait_for(lambda: len([*tmp_path.glob("ready-*")]) == 2 or not run.running, within_s=240.0, what="ten steps")
        send(run.look(), signal.SIGTERM)
        assert run.finish().code == 128 + signal.SIGTERM, run

    checkpoints = list_checkpoints(str(run.run_dir / "checkpoints"))
    assert [[peer.peer_index for peer in each.peers] for each in checkpoints] == [[0]], run
    assert checkpoints[0].local_step >= 10


def test_peers_save_while_driver_and_ray_do_not_answer(ray: str, tmp_path: Path) -> None:
    place = str(tmp_path / "checkpoints")
    with Run(tmp_path, *WIDE) as run:
        wait_for_training(run, since=0.0)
        of_peers = {process for each in run.events("PeerStarted") for process in family(each["pid"])}
        send(run.look() - of_peers, signal.SIGSTOP)
        send(of_peers, signal.SIGTERM)
        wait_for(lambda: [len(each.peers) for each in list_checkpoints(place)] == [2], within_s=20.0, what="two saves")
    (merged,) = list_checkpoints(place)
    assert list_manifests(place) == []
    assert finish("checkpoints", str(tmp_path), "--export", str(tmp_path / "mean.pt")).returncode == 0

    with Run(tmp_path, "--resume", address=ray) as run:
        wait_for_training(run, since=time.time())
    started_at = {each["peer_index"]: each["local_step"] for each in run.events("PeerStarted")}
    assert started_at == {peer.peer_index: peer.local_step for peer in merged.peers}
    assert list_manifests(place) == [merged]


@pytest.mark.search(0)
def test_run_resumes_after_a_kill_at_a_drawn_moment_after_sigterm(ray: str, tmp_path: Path, seed: int) -> None:
    draws = random.Random(seed)
    delay_s = 0.01 * 100 ** draws.random()  # before, during or after the saves
    with Run(tmp_path, *WIDE) as run:
        wait_for_training(run, since=0.0)
        processes = sorted(family(run.pid), key=lambda each: each.pid)
        draws.shuffle(processes)
        send(processes, signal.SIGTERM)
        time.sleep(delay_s)
        send(processes, signal.SIGKILL)
        wait_until_gone(processes, within_s=20.0)

    latest = next(iter(list_checkpoints(str(tmp_path / "checkpoints"))), None)
    print(f"killed after {delay_s:.3f} s:", latest and [(peer.name, peer.local_step) for peer in latest.peers])
    with Run(tmp_path, "--resume", address=ray) as run:
        wait_for_training(run, since=time.time())
    assert min(each["local_step"] for each in run.events("PeerStarted")[-2:]) == (latest.local_step if latest else 0)
