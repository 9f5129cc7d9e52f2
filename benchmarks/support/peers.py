"""Real peers without Ray, one process each, and the statistics of their training."""

from __future__ import annotations

import math
import operator
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ray_gossip.config.schema import Config
from ray_gossip.events.records import RoundReport
from ray_gossip.state.training_state import StateShape, TrainingState
from ray_gossip.swarm.access.identity import ListenOptions, PeerSlot, SwarmSettings
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.hivemind_engine.engine import HivemindEngine
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.network.dht import configure_hivemind_logs, install_fork_hooks, start_dht
from support.real_peers import RemotePeer, RemotePeerGroup

WAIT_S = 300.0  # for the answer of a peer, beyond the time for which it trains


@dataclass(frozen=True, kw_only=True)
class Phase:
    """What one peer did in one call of `Peer.train`."""

    step_s: tuple[float, ...]  # of each local step, including `PeerEngine.after_step`
    reports: tuple[RoundReport, ...]
    notices: tuple[str, ...]

    @property
    def steps_per_s(self) -> float:
        return len(self.step_s) / sum(self.step_s)


class Summary:
    """Statistics of several phases, usually one for each peer of a swarm."""

    def __init__(self, phases: Sequence[Phase]) -> None:
        self.steps_per_s = statistics.fmean(phase.steps_per_s for phase in phases)  # of one peer
        self.step_s = [seconds for phase in phases for seconds in phase.step_s]
        self.reports = [report for phase in phases for report in phase.reports]
        self.notices = [notice for phase in phases for notice in phase.notices]
        self.outcomes = dict(Counter(report.outcome for report in self.reports))
        self.causes = dict(Counter(report.cause for report in self.reports if report.outcome != "averaged"))
        self.averaged = averaged_share(self.reports)
        self.round_s = statistics.median([each.matchmaking_s + each.allreduce_s for each in self.reports] or [0.0])


def averaged_share(reports: Sequence[RoundReport]) -> float:
    """Returns the share of the rounds that averaged, or 0 if there were none."""
    return sum(report.outcome == "averaged" for report in reports) / max(1, len(reports))


class Peer:
    """A peer whose local step sleeps for a fixed time, as if it waited for a GPU."""

    def __init__(self, peer_index: int, initial_peers: Sequence[str]) -> None:
        torch.set_num_threads(1)  # as Ray does for an actor with at most one CPU
        self.peer_index, self.initial_peers = peer_index, list(initial_peers)

    def connect(
        self,
        config: Config,
        run_id: str,
        state: TrainingState,
        size: int,
        *,
        listen: ListenOptions | None = None,
        node: str = "",
    ) -> None:
        """Starts the network process and the engine that `config` names, for a state of `size` elements."""
        self.config, self.local_step = config, 0
        place = PeerSlot(SwarmSettings.from_config(config, run_id=run_id, has_driver=False), self.peer_index)
        self.network = NetworkClient(
            config, listen=listen or ListenOptions(), initial_peers=self.initial_peers, place=place
        )
        self.network.open(StateShape(size=size, num_parameters=size), node=node, data="benchmark")

        self.engine = (HivemindEngine if config.engine == "hivemind" else GossipEngine)(config, self.network)
        self.engine.attach(state)

    def multiaddrs(self) -> list[str]:
        """Returns the `initial_peers` for other peers."""
        return list(self.network.identity.multiaddrs)

    def join(self) -> None:
        """Joins as one of the initial peers, and waits for the others."""
        self.engine.join(num_initial_peers=self.config.swarm.num_peers)

    def join_running_swarm(self) -> int:
        """Joins a running swarm. Returns the local step at which this peer starts."""
        self.local_step = self.engine.join_running_swarm()
        return self.local_step

    def compute(self) -> None:
        """Does the work of a local step after its sleep. Subclasses override it."""

    def train(self, step_s: float, seconds: float = math.inf, steps: float = math.inf) -> Phase:
        """Takes local steps that sleep for `step_s`, until `seconds` have passed or `steps` are done."""
        durations: list[float] = []
        reports: list[RoundReport] = []
        begun = started = time.monotonic()
        while started - begun < seconds and len(durations) < steps:
            time.sleep(step_s)
            self.compute()
            self.local_step += 1
            reports += self.engine.after_step(self.local_step)
            now = time.monotonic()
            durations.append(now - started)
            started = now
        notices = tuple(notice.text for notice in self.engine.notices)
        self.engine.notices.clear()
        return Phase(step_s=tuple(durations), reports=tuple(reports), notices=notices)

    def close(self) -> None:
        self.engine.shutdown()


class ReusablePeer(Peer):
    """A peer that can join one swarm after another. The first one runs a DHT node in which all of them meet."""

    def __init__(self, peer_index: int, initial_peers: Sequence[str]) -> None:
        super().__init__(peer_index, initial_peers)
        if not initial_peers:
            install_fork_hooks()
            configure_hivemind_logs()
            self._dht = start_dht(initial_peers=[], listen=ListenOptions(), start_s=WAIT_S)
            self.initial_peers = [str(address) for address in self._dht.get_visible_maddrs()]

    def multiaddrs(self) -> list[str]:
        return self.initial_peers


def start_peers(build: Callable[[int, Sequence[str]], Peer], num_peers: int) -> RemotePeerGroup:
    """Starts `build(peer_index, initial_peers)` in one process each. The returned context manager ends them."""
    started: list[RemotePeer] = []
    try:
        initial_peers: list[str] = []
        for peer_index in range(num_peers):
            started.append(RemotePeer(build, peer_index, initial_peers))
            if peer_index == 0:
                started[0].receive(WAIT_S)
                initial_peers = started[0].call(operator.methodcaller("multiaddrs"))
        for peer in started[1:]:
            peer.receive(WAIT_S)
    except BaseException:
        for peer in started:
            peer.close()
        raise
    return RemotePeerGroup(started)


def call_each(
    peers: Sequence[RemotePeer],
    function: Callable[..., Any],
    arguments: Iterable[Sequence[Any]],
    *,
    wait_s: float = WAIT_S,
) -> list[Any]:
    """Runs `function` on all peers in parallel, with separate arguments for each. Returns the results."""
    for peer, own in zip(peers, arguments, strict=True):
        peer.send(function, *own)
    return [peer.receive(wait_s) for peer in peers]


def call_all(
    peers: Sequence[RemotePeer], function: Callable[..., Any], *arguments: Any, wait_s: float = WAIT_S
) -> list[Any]:
    """Runs `function` on all peers in parallel, with the same arguments. Returns the results."""
    return call_each(peers, function, [arguments] * len(peers), wait_s=wait_s)


def train_all(peers: Sequence[RemotePeer], step_s: float, seconds: float) -> list[Phase]:
    """Trains all peers for `seconds`."""
    return call_all(peers, Peer.train, step_s, seconds, wait_s=seconds + WAIT_S)
