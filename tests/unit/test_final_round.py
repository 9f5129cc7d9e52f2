"""The end of a peer's part, without a network."""

import threading
import time
from types import SimpleNamespace

import pytest

from ray_gossip.gossip.final_round import Leaving
from ray_gossip.gossip.identity import Place, SwarmSettings
from ray_gossip.gossip.network import interrupted
from tests.unit.fake_network import FakeNetwork, answered
from tests.unit.test_engine import Rounds, engine_on

FINAL_S = 0.5


class DyingNetwork(FakeNetwork):
    """Dies during every command."""

    def wait_until_back(self, within_s):
        time.sleep(0.02)

    def call(self, method, **arguments):
        return interrupted("it died")


class DiesOnce(FakeNetwork):
    """Dies during the first command, and records all commands."""

    def __init__(self):
        self.asked = []
        super().__init__()

    def call(self, method, **arguments):
        self.asked.append((method, arguments))
        return interrupted("it died") if len(self.asked) == 1 else answered("done")


def place(peer_index, *, has_driver=True):
    return Place(SwarmSettings(run_id="r", num_peers=2, has_driver=has_driver, shared={}), peer_index)


def resting(network, at, over):
    snapshot = SimpleNamespace(take=lambda local_step: None, share=lambda local_step: None)
    return Leaving(network, snapshot, at, final_s=FINAL_S).rest(7, over)


def test_a_peer_that_is_done_rests_until_the_run_is_over():
    network, over = DiesOnce(), threading.Event()
    for turn, _ in enumerate(resting(network, place(1), over)):
        if turn == 2:
            over.set()
    assert network.asked == 2 * [("tell_members", {"is_done": True, "local_step": 7})]
    assert network.num_checks == 3, "each check would restart a dead process"


def test_external_peers_and_peers_without_a_driver_do_not_rest():
    for at in (place(2), place(0, has_driver=False)):
        assert [*resting(DiesOnce(), at, threading.Event())] == []


def test_a_peer_whose_final_rounds_all_fail_has_not_agreed():
    """It cannot know whether other peers were present."""
    snapshot = SimpleNamespace(take=lambda local_step: None, state=None)
    leaving = Leaving(DyingNetwork(), snapshot, place(0), final_s=FINAL_S)
    started = time.monotonic()
    ended = leaving.agree(7)
    assert time.monotonic() - started < FINAL_S + 5.0
    assert (ended.outcome, ended.agreed) == ("failed", False)
    assert "it died" in ended.cause


class EndlessAllReduce(Rounds):
    """Its first round stays in the all-reduce."""

    def call(self, method, **arguments):
        if method != "gossip_round":
            return super().call(method, **arguments)
        self.signals.reduce(begins=True)
        return answered(None)


@pytest.mark.parametrize("is_leaving", [True, False])
def test_local_steps_wait_for_an_all_reduce_unless_the_peer_is_leaving(is_leaving):
    network = EndlessAllReduce()
    engine = engine_on(network)
    engine._allreduce_wait.record(60.0 if is_leaving else 0.5)  # the wait is twice as long
    if is_leaving:
        threading.Timer(0.2, lambda: setattr(network, "is_leaving", True)).start()
    started = time.monotonic()
    assert engine.after_step(1) == engine.after_step(2) == []
    took_s = time.monotonic() - started
    assert took_s < 30.0 if is_leaving else took_s >= 1.0
    assert network.num_checks > 2, "a network process that dies during the wait is restarted"
