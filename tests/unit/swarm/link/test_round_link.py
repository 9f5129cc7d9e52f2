"""The result of a round reaches the training process, whatever interrupts either side."""

import os

import pytest

from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.link.round_link import PendingRound, RoundLink, RoundRequest
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from tests.unit.members import LASTING_PLAN

RESULT = RoundResult(round=9, outcome="averaged", group=(0, 1), num_axes=1, plan=LASTING_PLAN)


@pytest.fixture
def link():
    return RoundLink(SharedBuffers(4), os.eventfd(0), os.eventfd(0))


def start(link, round):
    pending = PendingRound(link, RoundRequest(LASTING_PLAN, round, 5, 1.0, 2.0), on_view=print)
    pending.send()
    assert link.take_request() == pending.request
    return pending


def test_result_of_an_abandoned_round_is_not_taken_for_the_next(link):
    start(link, 0)
    pending = start(link, 1)
    link.reply(0, RESULT, None)
    assert not pending.wait()
    link.reply(1, RESULT, None)
    assert pending.wait()
    assert pending.outcome == RESULT


@pytest.mark.parametrize(("has_replied", "outcome"), [(True, "averaged"), (False, "failed")])
def test_round_fails_only_if_the_network_process_dies_before_its_reply(link, has_replied, outcome):
    pending = start(link, 0)
    if has_replied:
        link.reply(0, RESULT, None)
    link.interrupt("it died")
    assert pending.wait()
    assert pending.outcome.outcome == outcome
