"""When a peer listens, and the memory for the means that it keeps."""

import math
from collections import namedtuple

import pytest
import torch

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.network.listening import Listener
from ray_gossip.swarm.protocol.messages import Proposal, Stage
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, PacePlan, RoundPlan

LAYOUT = BlockLayout(1000, 1000)
PLAN = RoundPlan(LAYOUT.whole_format(4), reference_id=7, pace=PacePlan(interval_s=1.0))
TrainerTimes = namedtuple(
    "TrainerTimes", "trainer_pause_s usual_step_s running_step_s is_between_steps usual_work_s", defaults=[0.0]
)
PAUSED = TrainerTimes(100.0, 1.0, 1.0, False)


def averaged(round):
    return RoundResult(round=round, outcome="averaged", plan=PLAN)


def choose(trainer, *, called=1, reference_ids=(1, 2), **gossip):
    listener = Listener(GossipConfig(**gossip), LAYOUT, 10**6)
    listener.record_own_round(reference_ids, averaged(0))
    return listener.choose_round([Proposal(Stage(called), plan=PLAN)], trainer)


def test_group_waits_only_for_a_step_that_is_about_to_end():
    assert choose(TrainerTimes(1.0, 1.0, 1.0, False)) == pytest.approx(0.3, abs=0.01)
    assert choose(TrainerTimes(1.4, 1.0, 1.0, False)).plan.is_listening
    assert choose(TrainerTimes(1.0, 5.0, 5.0, False)).plan.is_listening
    assert choose(TrainerTimes(4.9, 5.0, 5.0, False)) == pytest.approx(0.4, abs=0.01)
    assert choose(TrainerTimes(0.0, 5.0, 5.0, True)) > 0


def test_means_come_no_faster_than_the_trainer_can_apply_them():
    assert choose(PAUSED._replace(usual_work_s=600.0)) == pytest.approx(600.0, abs=60.0)


def test_peer_listens_to_rounds_in_their_order():
    round = choose(PAUSED, called=2)
    assert (round.number, round.plan.reference_id) == (1, 2)
    assert choose(PAUSED, called=3) == math.inf
    assert choose(PAUSED, called=2, reference_ids=(1, NO_REFERENCE)) == math.inf
    assert choose(PAUSED, called=2, exact_every=2) == math.inf


def test_later_rounds_leave_the_means_alone_that_the_trainer_has_yet_to_apply():
    num_bytes = LAYOUT.message_bytes(PLAN.format)
    memory = torch.zeros(8 * num_bytes, dtype=torch.uint8)
    listener, taken, round = Listener(GossipConfig(), LAYOUT, len(memory)), [], 0
    for _ in range(4):
        listener.record_own_round([7], averaged(round))
        while listener.can_reach(round := round + 1):
            memory[listener.free_bytes.start :][:num_bytes] = round
            listener.record_missed_round(averaged(round))
        assert all((memory[each.offset :][:num_bytes] == each.result.round).all() for each in taken)
        taken = listener.take_missed()
        assert len(taken) >= 3


def test_peer_that_only_waits_for_a_core_is_not_slow_and_gets_more_time():
    assert choose(TrainerTimes(1.0, 3.0, 1.0, False)) == pytest.approx(2 + 0.3 + 2 * 2, abs=0.01)


def test_axis_that_a_slow_peer_keeps_missing_waits_for_its_step_and_the_fastest_caller_sets_the_time():
    listener, waits_s = Listener(GossipConfig(), LAYOUT, 10**6), []
    listener.record_own_round((1, 2), averaged(99))
    for round in range(100, 124, 2):
        listener.record_own_round((1, 2), averaged(round))
        calls = [Proposal(Stage(round + 1), plan=plan) for plan in (PLAN._replace(pace=PacePlan(interval_s=9.0)), PLAN)]
        waits_s.append(listener.choose_round(calls, TrainerTimes(1.0, 9.0, 9.0, True)))
    assert waits_s == pytest.approx([0.3] * 3 + [1.3] * 8 + [9.3], abs=0.01)
    assert choose(PAUSED).wait_s == 64


def test_listener_follows_its_references_and_stops_when_it_loses_one():
    listener = Listener(GossipConfig(), LAYOUT, 10**6)
    listener.record_own_round([1], averaged(0))
    listener.record_missed_round(RoundResult(round=1, outcome="failed", plan=PLAN._replace(reference_id=8)))
    assert listener.choose_round([Proposal(Stage(2), plan=PLAN)], PAUSED).plan.reference_id == 7
    assert not listener.can_reach(1)
    listener.record_missed_round(RoundResult(round=2, outcome="alone", causes=(Cause(Code.NEW_REFERENCE),)))
    assert not listener.can_reach(3)

    listener.record_own_round([1], RoundResult(round=3, outcome="averaged", plan=PLAN, num_axes=2))
    assert not listener.can_reach(4), "the grid has changed"
    listener.record_own_round([1], averaged(4))
    listener.take_missed()
    assert not listener.can_reach(5), "the trainer is about to send"
