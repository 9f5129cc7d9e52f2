"""A peer that lives in a corner of a network of `links.py`, and trains a vector or the digits there."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from harness import all_at_once
from links import Place as Corner

from ray_gossip import data, models
from ray_gossip.config import Config
from ray_gossip.gossip.engine import GossipEngine
from ray_gossip.gossip.identity import Listen, Place, SwarmSettings
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import StateShape, TrainingState
from ray_gossip.records import RoundReport
from ray_gossip.testing import RemotePeer, VectorState
from ray_gossip.training.trainer import Trainer

WAIT_S = 300.0


@dataclass(frozen=True)
class Done:
    """What a peer did."""

    steps_per_s: float
    longest_s: float  # local step
    reports: tuple[RoundReport, ...]


class LinkedPeer:
    """A peer that lives in a corner of a network.

    Args:
        task: what it trains: a vector of so many elements, or the digits.
    """

    def __init__(
        self, config: Config, index: int, corner: Corner, node: str, task: int | str, initial_peers: Sequence[str]
    ) -> None:
        corner.enter()
        torch.set_num_threads(1)
        self._state: TrainingState = VectorState(torch.zeros(task)) if isinstance(task, int) else digits(config, index)
        size = task if isinstance(task, int) else self._trainer.averaged.size
        swarm_settings = SwarmSettings.of(config, run_id="links", has_driver=False)
        listen = Listen(host_maddrs=(f"/ip4/{corner.ip_address}/tcp/0",))
        self.network = Network(config, listen=listen, initial_peers=initial_peers, place=Place(swarm_settings, index))
        self.network.open(StateShape(size=size, num_parameters=size), node=node, data="benchmark")
        self.engine = GossipEngine(config, self.network, self.network.identity, data="benchmark")
        self.engine.attach(self._state)
        self._founders = config.swarm.num_peers

    @property
    def _trainer(self) -> Trainer:
        assert isinstance(self._state, Trainer)
        return self._state

    def multiaddrs(self) -> list[str]:
        return list(self.network.identity.multiaddrs)

    def join(self) -> None:
        self.engine.join(founders=self._founders)

    def train(self, step_s: float, seconds: float | None, steps: int | None) -> Done:
        """For so many seconds, or so many local steps."""
        took: list[float] = []
        reports: list[RoundReport] = []
        begun = started = time.monotonic()
        while len(took) < steps if steps is not None else started - begun < (seconds or 0.0):
            time.sleep(step_s)
            if isinstance(self._state, Trainer):
                self._state.step()
            reports += self.engine.after_step(len(took) + 1)
            now = time.monotonic()
            took.append(now - started)
            started = now
        return Done(len(took) / (started - begun), max(took), tuple(reports))

    def model(self) -> dict[str, torch.Tensor]:
        return self._trainer.model_state()

    def close(self) -> None:
        self.engine.shutdown()


def digits(config: Config, index: int) -> Trainer:
    dataset = data.load(config.data)
    shard = data.deal(dataset.train_labels, config.swarm.num_peers, config=config.data, seed=config.seed)[index]
    model = models.build(config.model, in_shape=dataset.in_shape, num_classes=dataset.num_classes, seed=config.seed)
    return Trainer(config, model=model, dataset=dataset, shard=shard, device=torch.device("cpu"))


def run(
    config: Config,
    corners: Sequence[Corner],
    nodes: Sequence[str],
    task: int | str,
    *,
    step_s: float,
    seconds: float | None = None,
    steps: int | None = None,
) -> tuple[list[Done], list[dict[str, torch.Tensor]]]:
    """One peer in each of the corners; what each did, and its model."""
    peers: list[RemotePeer] = []
    try:
        addresses: list[str] = []
        for index, (corner, node) in enumerate(zip(corners, nodes, strict=True)):
            peers.append(RemotePeer(LinkedPeer, config, index, corner, node, task, addresses))
            if index == 0:
                peers[0].receive(WAIT_S)
                addresses = peers[0].call(LinkedPeer.multiaddrs)
        for peer in peers[1:]:
            peer.receive(WAIT_S)
        all_at_once(peers, LinkedPeer.join, wait_s=WAIT_S)
        done: list[Done] = all_at_once(
            peers, LinkedPeer.train, step_s, seconds, steps, wait_s=(seconds or 0.0) + WAIT_S
        )
        found = all_at_once(peers, LinkedPeer.model, wait_s=WAIT_S) if not isinstance(task, int) else []
        all_at_once(peers, LinkedPeer.close, wait_s=WAIT_S)
        return done, found
    finally:
        for peer in peers:
            peer.close()
