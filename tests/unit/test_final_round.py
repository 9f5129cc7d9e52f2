"""The end of a peer's part, without a network."""

import threading
import time
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from ray_gossip.config import GossipConfig
from ray_gossip.gossip.engine import AllReduceWait, GossipEngine, _Pending
from ray_gossip.gossip.final_round import Leaving
from ray_gossip.gossip.identity import Place, SwarmSettings
from ray_gossip.gossip.network import interrupted
from tests.unit.fake_network import FakeNetwork

FINAL_S = 0.5


class DyingNetwork(FakeNetwork):
    """Each dies over whatever it is asked."""

    def wait_until_back(self, within_s):
        time.sleep(0.02)

    def call(self, method, **arguments):
        return interrupted("it died")


class Network(FakeNetwork):
    """Its sidecar dies over the first thing that it is asked."""

    def __init__(self):
        self.asked = []
        super().__init__()

    def call(self, method, **arguments):
        self.asked.append((method, arguments))
        if len(self.asked) == 1:
            return interrupted("it died")
        future = Future()
        future.set_result(None)
        return future


def place(peer_index, *, has_driver=True):
    return Place(SwarmSettings(run_id="r", num_peers=2, has_driver=has_driver, shared={}), peer_index)


def resting(network, at, over):
    snapshot = SimpleNamespace(take=lambda local_step: None, share=lambda local_step: None)
    return Leaving(network, snapshot, at, final_s=FINAL_S).rest(7, over)


def test_a_peer_that_is_done_rests_until_the_run_is_over():
    network, over = Network(), threading.Event()
    for turn, _ in enumerate(resting(network, place(1), over)):
        if turn == 2:
            over.set()
    assert network.asked == 2 * [("tell_members", {"is_done": True, "local_step": 7})]
    assert network.num_checks == 3, "which starts another one"


def test_guests_and_peers_without_a_driver_do_not_rest():
    for at in (place(2), place(0, has_driver=False)):
        assert [*resting(Network(), at, threading.Event())] == []


def test_a_peer_whose_final_rounds_all_fail_has_not_agreed():
    """It cannot know whether others were there."""
    snapshot = SimpleNamespace(take=lambda local_step: None, state=None)
    leaving = Leaving(DyingNetwork(), snapshot, place(0), final_s=FINAL_S)
    started = time.monotonic()
    ended = leaving.agree(7)
    assert time.monotonic() - started < FINAL_S + 5.0
    assert (ended.outcome, ended.agreed) == ("failed", False)
    assert "it died" in ended.cause


class Reducing(Network):
    """In the middle of an all-reduce."""

    def __init__(self):
        super().__init__()
        self.signals.reduce(begins=True)


@pytest.mark.parametrize("is_told_to_stop", [True, False])
def test_local_steps_wait_for_an_all_reduce_unless_the_peer_is_to_stop(is_told_to_stop):
    network = Reducing()
    patience = AllReduceWait(network)
    patience.record(60.0 if is_told_to_stop else 0.5)  # twice as long is waited for
    engine = SimpleNamespace(
        gossip=GossipConfig(steps=20),
        network=network,
        _allreduce_wait=patience,
        _position=float,
        pace=SimpleNamespace(is_due=lambda _: True),
    )
    if is_told_to_stop:
        threading.Timer(0.2, lambda: setattr(network, "is_leaving", True)).start()
    pending, started = (
        _Pending(round=0, local_step=0, result=Future(), interval_steps=None, blocked_s=0.0),
        time.monotonic(),
    )
    assert not GossipEngine._has_ended(engine, pending, 1)
    took_s = time.monotonic() - started
    assert took_s < 30.0 if is_told_to_stop else took_s >= 1.0
    assert network.num_checks > 0, "a network side that dies meanwhile is replaced"
