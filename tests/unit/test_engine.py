"""The training side of rounds and of the final round, on a fake network."""

from __future__ import annotations

import time
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import torch

from ray_gossip import config
from ray_gossip.gossip.engine import GossipEngine
from ray_gossip.gossip.identity import PeerIdentity, Place, SwarmSettings
from ray_gossip.gossip.members import Roster, View
from ray_gossip.gossip.network import Interrupted
from ray_gossip.gossip.round_types import RoundResult
from ray_gossip.testing import VectorState
from tests.unit.dictionary_dht import member
from tests.unit.fake_network import FakeNetwork


class Rounds(FakeNetwork):
    """Answers each round with the next tuple of members. An empty tuple means that the network process dies."""

    def __init__(self, *seen: tuple[int, ...]) -> None:
        super().__init__()
        self._seen = iter(seen)

    def call(self, method: str, **arguments: Any) -> Future[Any]:
        future = Future[Any]()
        if method != "gossip_round":
            future.set_result(View((member("A", 0, began_as="0.0"), member("B", 1, began_as="0.0"))))
        elif present := next(self._seen):
            result = RoundResult.interrupted(arguments["round"], "")
            future.set_result(replace(result, outcome="alone", roster=Roster(present, present)))
        else:
            future.set_exception(Interrupted("it died"))
        return future


class KilledInItsAllReduce(Rounds):
    """Dies during the first all-reduce. In later rounds it waits for late groupmates."""

    def call(self, method: str, **arguments: Any) -> Future[Any]:
        if method == "gossip_round":
            if arguments["round"] > 0:
                return Future()
            self.signals.reduce(begins=True)
        return super().call(method, **arguments)


def engine_on(network: Rounds, *overrides: str) -> GossipEngine:
    settings = config.load(overrides=["gossip.steps=1", *overrides])
    place = Place(SwarmSettings.of(settings, run_id="r", has_driver=True), 0)
    engine = GossipEngine(settings, network, PeerIdentity(peer_id="A", place=place, multiaddrs=()))
    engine.attach(VectorState(torch.zeros(4)))
    engine.join(founders=2)
    return engine


def test_local_steps_do_not_wait_for_late_groupmates_after_a_network_process_was_killed() -> None:
    engine = engine_on(KilledInItsAllReduce(()))
    started = time.monotonic()
    ended = [report.outcome for local_step in range(1, 5) for report in engine.after_step(local_step)]
    assert ended == ["failed"]
    assert time.monotonic() - started < 2.0


def test_members_change_only_after_two_consecutive_views_and_a_lost_round_is_no_view() -> None:
    engine = engine_on(Rounds((0,), (), (0, 1), (0,), (0,)), "gossip.overlap=false")
    counted = []
    for local_step in range(1, 6):
        engine.after_step(local_step)
        counted.append(engine.members)
    assert counted == [(0, 1)] * 4 + [(0,)]
