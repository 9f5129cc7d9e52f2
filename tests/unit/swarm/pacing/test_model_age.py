"""Which models are too old for the final average."""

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
