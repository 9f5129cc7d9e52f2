"""Which models are too old for a round, or for the final average."""

import math

import pytest

from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.lag import LagTracker
from ray_gossip.swarm.protocol.messages import RoundPlan


def age_after(met_at, num_later_steps, *, interval=1, has_shared_work=False, is_guest=False):
    """Returns the age of a peer that has got a mean with 400 steps at its local step `met_at`."""
    tracker, plan = LagTracker(1), RoundPlan("weights", 32, -1, 0, 1, 32.0, age=400)
    result = RoundResult(round=9, outcome="averaged", plan=plan)
    tracker.record_round(result, local_step=met_at, began_at_s=0.0, interval_steps=interval)
    local_step = met_at + num_later_steps
    return tracker.final_age(local_step, usual_step_s=0.1, has_shared_work=has_shared_work, is_guest=is_guest)


@pytest.mark.parametrize(
    ("own", "latest", "is_outdated"),
    [
        pytest.param(age_after(400, 0), age_after(400, 3), False, id="uneven inputs"),
        pytest.param(age_after(400, 0), age_after(400, 30), True, id="stopped early"),
        pytest.param(age_after(400, 0), age_after(370, 30), False, id="a little faster"),
        pytest.param(age_after(400, 0), age_after(200, 200), True, id="far faster"),
        pytest.param(age_after(40, 0), age_after(400, 10), False, id="slow, but in the rounds"),
        pytest.param(age_after(40, 0, has_shared_work=True), age_after(400, 30), False, id="end of shared work"),
        pytest.param(age_after(40, 0, has_shared_work=True), age_after(400, 300), True, id="hung in shared work"),
        pytest.param(age_after(400, 100, interval=400), age_after(400, 399), False, id="within an interval"),
        pytest.param(age_after(400, 0), age_after(400, 300, is_guest=True), False, id="a guest trains on"),
    ],
)
def test_model_is_outdated_if_it_has_missed_much_training(own, latest, is_outdated):
    assert own.is_outdated_by(latest) == is_outdated
    assert not latest.is_outdated_by(own)


def record(tracker, *, interval=1, is_behind=False, outcome="averaged", **fields):
    """Records round 100 at step 100 and second 10, in a swarm whose rounds are 0.1 s apart."""
    plan = RoundPlan("lasting", 4, 1, 0, 2, 4.0, interval_s=0.1)._replace(**fields)
    result = RoundResult(round=100, outcome=outcome, plan=plan, is_behind=is_behind)
    tracker.record_round(result, local_step=100, began_at_s=10.0, interval_steps=interval)


@pytest.mark.parametrize(
    ("interval", "local_step", "now_s", "round"),
    [
        pytest.param(1, 100, 99.0, 164, id="took no step"),
        pytest.param(1, 150, 99.0, 264, id="trained on"),
        pytest.param(4, 100, 99.0, 116, id="rarer rounds"),
        pytest.param(50, 100, 99.0, 108, id="a few lost rounds are bad luck"),
        pytest.param(1, 100, 16.0, math.inf, id="only the numbers have jumped"),
    ],
)
def test_peer_is_behind_if_the_swarm_has_done_far_more_since_its_latest_mean(interval, local_step, now_s, round):
    tracker = LagTracker(2)
    record(tracker, outcome="failed")
    assert tracker.behind_from(local_step, now_s) == math.inf
    record(tracker, interval=interval)
    assert tracker.behind_from(local_step, now_s) == round


@pytest.mark.parametrize(("bits", "num_stripes", "num_rounds"), [(32, 2, 1), (32, 1, 2), (4, 2, 2), (2, 1, 8)])
def test_peer_is_behind_until_it_has_got_eight_bits_of_each_parameter(bits, num_stripes, num_rounds):
    tracker, are_behind = LagTracker(2), []
    for _ in range(num_rounds):
        record(tracker, is_behind=True, bits=bits, num_stripes=num_stripes)
        are_behind.append(tracker.behind_from(100, 10.0) == 0)
    assert are_behind == [True] * (num_rounds - 1) + [False]
