"""Functions that tests run in the process of a real peer, and helpers to start and disturb peers."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import torch
from hivemind import DHT
from hivemind.p2p import P2P
from hivemind.utils import MPFuture

from benchmarks.support.real_peers import GossipPeer, RemotePeer, RemotePeerGroup
from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.events.records import RoundReport
from ray_gossip.swarm.access.auth_tokens import Secret, TokenAuthenticator
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.network.auth import TokenClient
from ray_gossip.swarm.network.dht import configure_hivemind_logs, install_fork_hooks, start_dht


@dataclass(frozen=True)
class Ended:
    """The result of a round, as a test sees it."""

    report: RoundReport
    unchanged: bool  # the parameters are bitwise the same as before
    seconds: float


def blocking(num_peers: int, *overrides: str) -> Config:
    """Returns a config with a round at every step and no delay, so that a test counts only rounds."""
    fixed = ("gossip.steps=1", "gossip.delay=0", f"swarm.num_peers={num_peers}", "swarm.final_s=20")
    return load(overrides=[*fixed, *overrides])


def without(peers: Sequence[RemotePeer], *indices: int) -> RemotePeerGroup:
    return RemotePeerGroup([peer for index, peer in enumerate(peers) if index not in indices])


def wait_until(condition: Callable[[], bool], within_s: float = 60.0) -> None:
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def start_node(initial_peers: Sequence[str], listen: ListenOptions, *, may_be_taken: bool = True) -> DHT:
    """Starts a bare DHT node in this process."""
    install_fork_hooks()
    MPFuture.reset_backend()  # a killed peer of another test may hold an inherited lock
    configure_hivemind_logs()
    return start_dht(initial_peers=initial_peers, listen=listen, start_s=30.0, may_be_taken=may_be_taken)


async def start_daemon(**options: Any) -> P2P:
    """Starts a bare libp2p daemon on 127.0.0.1, which does not search for a router."""
    return await P2P.create(host_maddrs=["/ip4/127.0.0.1/tcp/0"], nat_port_map=False, auto_nat=False, **options)


def let_in(p2p: P2P, secret: str) -> None:
    """Makes a bare daemon send tokens for this secret. The swarms of the tests use `os.environ[TEXT]`."""
    p2p._client = TokenClient(p2p._client, TokenAuthenticator(Secret.parse(secret), own=p2p.peer_id.to_bytes()))


def notices(peer: GossipPeer) -> list[str]:
    return [notice.text for notice in peer.engine.notices]


def values_of(seed: int, size: int) -> torch.Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def fill(peer: GossipPeer, seed: int) -> None:
    """Sets the peer's state to reproducible random values."""
    peer.set_values(values_of(seed, peer.state.values.numel()))


def gossip(peer: GossipPeer) -> Ended:
    """Runs one round."""
    before, started = peer.get_values(), time.monotonic()
    report = peer.run_round()
    seconds = time.monotonic() - started
    return Ended(report, torch.equal(peer.state.values, before), seconds)


def finish(peer: GossipPeer) -> FinalResult:
    """Runs the final average."""
    return peer.engine.run_final_round(peer.step)


def num_members(peer: GossipPeer) -> int:
    return len(peer.network.view.present)


def kill(peer: RemotePeer) -> None:
    peer.process.kill()
    peer.process.join(10.0)


def next_round(peer: GossipPeer) -> int:
    return peer.engine.pacer.timer.next_round


def _go_on_at(peer: GossipPeer, round: int) -> None:
    peer.engine.pacer.timer.skip_past(round - 1)


def at_one_round(peers: RemotePeerGroup) -> RemotePeerGroup:
    """Moves the peers to the same round. Without a delay, a peer that is behind would end its next round alone."""
    peers.call_all(_go_on_at, max(peers.call_all(next_round)))
    return peers


def distance_from_mean(peer: GossipPeer, seeds: list[int]) -> float:
    """Returns the largest difference from the mean of these seeds' values."""
    size = peer.state.values.numel()
    mean = torch.stack([values_of(seed, size) for seed in seeds]).mean(dim=0)
    return float((peer.state.values - mean).abs().max())


def network_pid(peer: GossipPeer) -> int:
    """Returns the id of the peer's current network process."""
    return peer.network.pid


def network_processes(peer: RemotePeer) -> list[psutil.Process]:
    """Returns a peer's network process, DHT process and libp2p daemon, in this order."""
    present = psutil.Process(peer.call(network_pid))
    dht, daemon = sorted(present.children(recursive=True), key=lambda process: process.name() == "p2pd")
    return [present, dht, daemon]


@contextlib.contextmanager
def stopped(pids: Sequence[int]) -> Iterator[None]:
    """Suspends these processes during the block. Waits until all threads have stopped, which can take a moment."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: all(map(_is_stopped, pids)), 10.0)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _is_stopped(pid: int) -> bool:
    states = [file.read_text().rpartition(")")[2].split()[0] for file in Path(f"/proc/{pid}/task").glob("*/stat")]
    return set(states) == {"T"}
