"""A peer joins while members that it has heard of are dead, or do not answer."""

import itertools

import pytest

from benchmarks.support.simulation.runner import simulated
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.protocol.messages import SyncRequest
from tests.unit.simulation.loops import Training, slow

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("average", ["weights", slow("gradients")])
@simulated
def test_replacements_do_not_wait_for_machines_that_have_just_vanished(average):
    training = Training([1.0] * 3, average=average)
    training.run(5)
    for number in range(4):
        training.trainers[number].machine.kill(with_machine=True)
        training.run(2)
        replacement = training.add(1.0)
        training.run(13)
        assert replacement.peer is not None

    assert training.wait_until(lambda: replacement.steps, within_s=10)
    assert float(replacement.weights.mean()) > 15, "the model has outlived all founders"


@pytest.mark.parametrize("dropped", range(4))
@simulated
def test_founder_asks_again_if_a_question_is_dropped(monkeypatch, dropped):
    send, numbers = Messenger._send, itertools.count()

    def send_or_drop(messenger, peer_id, packet):
        """A question is dropped while an equal one, which has been answered, is still under way."""
        if not isinstance(packet.message, SyncRequest) or next(numbers) != dropped:
            send(messenger, peer_id, packet)

    monkeypatch.setattr(Messenger, "_send", send_or_drop)
    assert Training([1.0, 1.0]).now_s < 6
    assert next(numbers) > dropped
