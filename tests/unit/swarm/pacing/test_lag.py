"""Which models are too old for a round, or for the final average."""

import pytest

from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.notifier import Notifier
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.lag import LagTracker
from ray_gossip.swarm.protocol.members import MembershipView
from tests.unit.members import LASTING_PLAN, WEIGHTS_PLAN, change_plan, member


def new_tracker():
    return LagTracker(lambda: 0.0, Notifier())


def age_after(met_at, num_later_steps, *, interval=1, has_shared_work=False, is_guest=False):
    """Returns the age of a peer that has got a mean with 400 steps at its local step `met_at`."""
    tracker, plan = new_tracker(), WEIGHTS_PLAN._replace(worth=Worth(age=400))
    result = RoundResult(round=9, outcome="averaged", plan=plan)
    tracker.record_round(result, local_step=met_at, interval_steps=interval)
    local_step = met_at + num_later_steps
    return tracker.final_worth(local_step, usual_step_s=0.1, has_shared_work=has_shared_work, is_guest=is_guest)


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


def record(tracker, *, round=100, interval=1, is_behind=False, outcome="averaged", age=100, **fields):
    """Records a round at local step 100."""
    plan = change_plan(LASTING_PLAN, worth=Worth(age=age), **fields)
    result = RoundResult(round=round, outcome=outcome, group=(0, 1), plan=plan, is_behind=is_behind)
    tracker.record_round(result, local_step=100, interval_steps=interval)


@pytest.mark.parametrize(
    ("interval", "local_step", "max_age"),
    [
        pytest.param(1, 100, 164, id="took no step"),
        pytest.param(1, 150, 214, id="trained on"),
        pytest.param(4, 100, 164, id="rarer rounds"),
        pytest.param(50, 100, 500, id="a few lost rounds are bad luck"),
    ],
)
def test_peer_is_behind_if_the_swarm_has_done_far_more_since_its_latest_mean(interval, local_step, max_age):
    tracker = new_tracker()
    record(tracker, interval=interval)
    record(tracker, outcome="failed", round=10_000, age=max_age)  # the number of the round does not matter
    assert not tracker.is_outdated(local_step)
    record(tracker, outcome="failed", round=10_001, age=max_age + 1)
    assert tracker.is_outdated(local_step)


@pytest.mark.parametrize(("bits", "num_stripes", "num_rounds"), [(32, 2, 1), (32, 1, 2), (4, 2, 2), (2, 1, 8)])
def test_peer_is_behind_until_it_has_got_eight_bits_of_each_parameter(bits, num_stripes, num_rounds):
    tracker, found = new_tracker(), []
    for _ in range(num_rounds):
        record(tracker, is_behind=True, bits=bits, share=num_stripes / 2, age=500)
        found.append((tracker.is_outdated(100), tracker.age(100)))
    assert found == [(True, 100)] * (num_rounds - 1) + [(False, 500)]


def test_peer_stops_taking_the_mean_once_its_model_counts_again():
    """The member that was ahead has died, and the others keep equal steps."""
    tracker = new_tracker()
    record(tracker, is_behind=True, age=500)
    for round in range(101, 200):
        record(tracker, round=round)
    assert tracker.max_lag(1) == 0, "on a grid, that member may be in its other group"
    record(tracker, round=600, age=600)
    assert tracker.max_lag(1) == 64


def test_downloaded_model_may_lag_less_until_its_first_mean():
    tracker = new_tracker()
    tracker.is_downloaded = True
    assert tracker.max_lag(1) == 8
    record(tracker)
    assert tracker.max_lag(1) == 64


def test_slow_peer_may_lag_by_eight_rounds_of_its_fastest_groupmate():
    tracker = new_tracker()
    for round in range(1, 4):
        record(tracker, round=round, age=100 * round)
    assert tracker.max_lag(1) == 800


def view_of(names):
    return MembershipView(tuple(member(name, "ABCDE".index(name)) for name in names))


class Training:
    """Takes steps of 0.1 s, with a lap after each."""

    def __init__(self, names):
        self.now = self.local_step = 0
        self.notifier = Notifier()
        self.tracker = LagTracker(lambda: self.now, self.notifier)
        self.tracker.record_members(view_of(names))

    def train(self, num_steps, *, step_s=0.1):
        """Returns the seconds that the steps have added to the worth."""
        before = self.tracker.worth(self.local_step).trained_ms
        for _ in range(num_steps):
            self.now += step_s
            self.local_step += 1
            self.tracker.end_lap(self.local_step, compute_s=0.1)
        return (self.tracker.worth(self.local_step).trained_ms - before) / 1000


def test_time_counts_once_for_each_member_that_is_reached():
    training = Training("ABCDE")
    training.train(1)
    assert training.train(10) == 5

    silent, scheduled_alone = Cause(Code.SILENT, peer_index=4), Cause(Code.SCHEDULED_ALONE)
    results = [
        (RoundResult(round=0, outcome="alone", causes=(silent,)), 1),
        (RoundResult(round=1, outcome="alone", causes=(scheduled_alone,)), 1),  # it has still reached nobody
        (RoundResult(round=2, outcome="averaged", group=(0, 1), plan=LASTING_PLAN), 4),
    ]
    for result, seconds in results:
        training.tracker.record_round(result, local_step=training.local_step, interval_steps=1)
        assert training.train(10) == seconds
    training.tracker.record_members(view_of("ABC"))
    assert training.train(10) == 3
    training.tracker.record_members(view_of("ABC"), is_sitting_out=True)
    assert training.train(10) == 1


def test_sleep_does_not_count_but_the_usual_wait_for_a_link_does():
    training = Training("A")
    assert training.train(1, step_s=100) == 0  # it knows no usual step yet
    training.train(4)
    assert training.train(1, step_s=100) == 0.1
    training.train(8, step_s=1)
    assert training.train(10, step_s=1) == 10
    assert training.train(1, step_s=100) == 1


def test_outdated_peer_reports_its_training_since_it_lost_the_others():
    training = Training("ABCDE")
    training.train(100)
    record(training.tracker)
    training.tracker.record_members(view_of("AB"))
    training.train(50)
    record(training.tracker)  # with B
    training.train(20)
    training.tracker.record_members(view_of("ABCDE"))
    record(training.tracker, is_behind=True)

    assert [(each.code, each.dropped_s) for each in training.notifier.take()] == [("missed_rounds", 7.0)]


@pytest.mark.parametrize("is_low_rank", [False, True])
def test_outdated_model_is_replaced_sooner_after_low_rank_rounds(is_low_rank):
    tracker, plan = (
        new_tracker(),
        change_plan(LASTING_PLAN, worth=Worth(age=140), is_low_rank=is_low_rank),
    )
    tracker.record_missed_round(RoundResult(round=140, outcome="averaged", is_fetched=True, plan=plan))
    assert not tracker.is_outdated(100)  # it is only slow

    tracker.time.paused_s = 10.0
    assert tracker.is_outdated(100)
    assert tracker.is_far_behind(100) == is_low_rank


def test_steps_during_a_wait_for_the_group_count_once():
    tracker = new_tracker()
    result = RoundResult(
        round=100, outcome="averaged", plan=change_plan(LASTING_PLAN, worth=Worth(age=140))
    )  # 40 steps later
    tracker.record_round(result, local_step=100, interval_steps=1, waiting_steps=40)
    assert tracker.age(141) == 141


@pytest.mark.parametrize(("leap", "counts"), [(20, True), (90, False)])
def test_second_reference_suffices_unless_the_others_have_trained_long_without_a_mean(leap, counts):
    """One round of low rank brings little of that training into the reference. Seed 8019 of the search lost it."""
    tracker = new_tracker()
    for age in (200, 200 + leap):
        record(tracker, is_behind=True, age=age, is_low_rank=True, share=0.03)
        tracker.record_taken_reference(Worth(age=age), 100)
    assert tracker.is_taking_mean != counts
