"""All processes of a peer end with it, however it ends."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Literal

import psutil
import pytest

from benchmarks.support.real_peers import GossipPeer, start_swarm
from tests.swarm.faults import FaultyPeer
from tests.swarm.swarms import blocking, gossip, network_processes, wait_until

DEADLINE_S = 5.0


def is_running(process: psutil.Process) -> bool:
    """Returns False for a process that is gone or a zombie."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def assert_they_end(processes: list[psutil.Process]) -> None:
    wait_until(lambda: not any(map(is_running, processes)), DEADLINE_S)


def shared_memory_of(process: psutil.Process) -> list[str]:
    """Returns the shared-memory files that a process has mapped. Unnamed ones end in "(deleted)"."""
    lines = Path(f"/proc/{process.pid}/maps").read_text().splitlines()
    return sorted({line.split(maxsplit=5)[5] for line in lines if "/dev/shm/torch_" in line or "/memfd:" in line})


@pytest.mark.slow
@pytest.mark.parametrize("is_in_a_round", [False, True])
def test_killed_peer_leaves_no_process(is_in_a_round: bool) -> None:
    with start_swarm(blocking(2, "gossip.matchmaking_s=60"), 1000) as peers:
        processes = network_processes(peers[1])
        if is_in_a_round:
            peers[1].send(gossip)  # its partner does not come
        os.kill(peers[1].process.pid, signal.SIGKILL)
        assert_they_end(processes)


@pytest.mark.slow
def test_network_processes_use_anonymous_shared_memory_and_batch_scheduling() -> None:
    """Named memory would outlive a killed peer."""
    with start_swarm(blocking(2), 1000) as peers:
        for ended in peers.call_all(gossip):
            assert ended.report.outcome == "averaged", ended.report
        for peer in peers:
            processes = network_processes(peer)
            shared = shared_memory_of(processes[0])
            assert shared
            assert all(name.endswith("(deleted)") for name in shared), shared
            for thread in (thread for process in processes for thread in process.threads()):
                with contextlib.suppress(ProcessLookupError):  # it has just ended
                    assert os.sched_getscheduler(thread.id) == os.SCHED_BATCH
            assert os.sched_getscheduler(peer.process.pid) == os.SCHED_OTHER


@pytest.mark.parametrize("start_method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_graceful_shutdown_is_fast_and_leaves_no_process(start_method: Literal["fork", "spawn"]) -> None:
    with start_swarm(blocking(3, "gossip.group_size=3"), 1000, start_method=start_method) as peers:
        for ended in peers.call_all(gossip):
            assert ended.report.outcome == "averaged", ended.report
        processes = [process for peer in peers for process in network_processes(peer)]
        started = time.monotonic()
        peers.call_all(GossipPeer.shutdown)
        assert time.monotonic() - started < DEADLINE_S
        assert_they_end(processes)


@pytest.mark.slow
def test_peer_leaving_during_round_does_not_block_group() -> None:
    """Neither side waits for the other."""
    with start_swarm(blocking(3, "gossip.group_size=3", "gossip.matchmaking_s=30"), 1000) as peers:
        peers.call_all(gossip)
        for peer in peers[:2]:
            peer.send(gossip)
        wait_until(lambda: peers[2].call(called_to) >= 1, DEADLINE_S)  # the others wait for it in round 1
        started = time.monotonic()
        peers[2].call(GossipPeer.shutdown)
        reports = [peer.receive().report for peer in peers[:2]]
        assert [report.outcome for report in reports] == ["averaged"] * 2, reports
        causes = {report.cause for report in reports} - {""}  # one of them may have begun after the departure
        assert causes
        assert causes <= {"peer-02 has left", "peer-02 could not be reached"}
        assert time.monotonic() - started < DEADLINE_S


def called_to(peer: GossipPeer) -> int:
    return peer.engine.network.signals.latest_round_started_by_groupmate


@pytest.mark.slow
@pytest.mark.parametrize("build", [GossipPeer, FaultyPeer], ids=["of the fork server", "of a test"])
def test_suspended_network_process_ends_when_its_peer_exits(build: type[GossipPeer]) -> None:
    with start_swarm(blocking(1), 1_000, build=build) as peers:
        processes = network_processes(peers[0])
        processes[0].suspend()
    assert_they_end(processes)
