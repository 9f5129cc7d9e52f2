"""When rounds are due, and how long local steps wait for them."""

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.link.shared_memory import busy_after_s
from ray_gossip.swarm.pacing.round_timing import MIN_WAIT_S, RoundTimer


def round_timer_at_step(gossip, local_step):
    timer = RoundTimer(gossip, position=0.0)
    timer.start(local_step)
    return timer


def beginnings(gossip, num_rounds):
    pace, position, found = RoundTimer(gossip, position=0.0), 0.0, []
    for _ in range(num_rounds):
        position += pace.interval_before_round(pace.next_round)
        assert pace.is_due(position)
        pace.begin_round(position, called=-1)
        found.append(position)
    return found


@pytest.mark.parametrize(
    ("gossip", "positions"),
    [
        ({"steps": 20}, [20, 40, 60]),
        ({"seconds": 1.5}, [1.5, 3.0, 4.5]),
        ({"steps": 20, "warmup_rounds": 4}, [4, 12, 24, 40, 60, 80]),
        ({"steps": 2, "warmup_rounds": 10}, [*range(1, 9)]),  # never two rounds in one step
    ],
)
def test_rounds_are_due_at_configured_interval_with_warmup(gossip, positions):
    assert beginnings(GossipConfig(**gossip), len(positions)) == positions


def test_next_round_is_rescheduled_after_a_change_of_the_interval():
    pace = RoundTimer(GossipConfig(steps=10), position=0.0)
    assert pace.begin_round(10, called=-1) == 0
    pace.end_round(interval_multiplier=4)
    assert (pace.is_due(49), pace.is_due(50), pace.begin_round(50, called=-1)) == (False, True, 1)


@pytest.mark.parametrize(("steps", "warmup_rounds"), [(20, 0), (20, 3), (1, 0)])
def test_resumed_round_timer_skips_earlier_rounds(steps, warmup_rounds):
    gossip = GossipConfig(steps=steps, warmup_rounds=warmup_rounds)
    begun = beginnings(gossip, 130)
    for local_step in range(130):
        pace = round_timer_at_step(gossip, local_step)
        assert pace.next_round == sum(position <= local_step for position in begun)
        assert not pace.is_due(begun[pace.next_round] - 1)
        assert pace.is_due(begun[pace.next_round])


def test_wait_for_groupmates_is_the_longer_of_interval_and_minimum():
    pace = RoundTimer(GossipConfig(steps=10), position=0.0)
    for step_s in (0.5, 0.5, 9.0, 0.5):  # one evaluation does not count
        pace.record_step_duration(step_s)
    assert pace.groupmate_wait_s == 5.0
    for _ in range(16):
        pace.record_step_duration(0.01)
    assert pace.groupmate_wait_s == MIN_WAIT_S


def test_round_started_by_another_peer_resets_interval():
    pace = RoundTimer(GossipConfig(steps=10), position=0.0)
    assert pace.begin_round(4, called=7) == 7
    assert not pace.is_due(13)
    assert pace.is_due(14)
    assert pace.begin_round(14, called=7) == 8


# The interval of `gossip.steps=auto`.


def interval_after(num_rounds, *, work_s, step_s, has_averaged=True):
    pace = RoundTimer(GossipConfig(), position=0.0)
    pace.record_step_duration(step_s)
    for _ in range(num_rounds):
        pace.record_round_work(work_s)
        pace.update_auto_interval(has_averaged=has_averaged)
    return pace.interval_before_round(num_rounds)


@pytest.mark.parametrize(("work_s", "step_s"), [(0.002, 0.011), (5.0, 0.02), (0.0, 0.0001)])
def test_automatic_interval_is_one_step_whatever_the_steps_and_the_work(work_s, step_s):
    assert interval_after(10, work_s=work_s, step_s=step_s) == 1


def test_automatic_interval_grows_while_rounds_do_not_average():
    intervals = [interval_after(count, work_s=0.0, step_s=0.1, has_averaged=False) for count in (1, 2, 10)]
    assert intervals == [4, 8, 16]


def test_automatically_tuned_interval_applies_only_if_gossip_steps_is_unset():
    pace = RoundTimer(GossipConfig(), position=0.0)
    assert pace.is_due(2.0)
    pace.auto_interval = 7
    assert (pace.is_due(6.0), pace.is_due(7.0)) == (False, True)
    fixed = RoundTimer(GossipConfig(steps=3), position=0.0)
    fixed.auto_interval = 7
    assert fixed.is_due(3.0)


def test_automatic_interval_counts_from_resumed_step():
    assert not round_timer_at_step(GossipConfig(), 100).is_due(100.0)
    assert round_timer_at_step(GossipConfig(), 100).is_due(102.0)


def test_outer_momentum_makes_default_round_interval_20_steps():
    """It is designed for many local steps between two rounds."""
    assert RoundTimer(GossipConfig(outer="nesterov"), position=0.0).interval_before_round(0) == 20


@pytest.mark.parametrize("steps", ["often", 0, 2.5])
def test_invalid_gossip_steps_values_are_rejected(steps):
    with pytest.raises(ConfigError, match=r"gossip\.steps"):
        parse({"gossip": {"steps": steps}})


@pytest.mark.parametrize(
    ("gossip", "wait_s"),
    [({}, 32), ({"matchmaking_s": 3}, 3), ({"steps": 4, "matchmaking_s": 3}, 2), ({"delay": 0, "matchmaking_s": 9}, 9)],
)
def test_quantized_rounds_wait_longer_for_groupmates_and_matchmaking_s_limits_that(gossip, wait_s):
    timer = RoundTimer(GossipConfig(**gossip), position=0.0)
    timer.record_step_duration(0.5)
    assert timer.groupmate_wait_s == wait_s


@pytest.mark.parametrize(("called", "round"), [(8, 0), (9, 9)])
def test_quantized_rounds_are_taken_in_order_unless_the_swarm_is_far_ahead(called, round):
    assert RoundTimer(GossipConfig(), position=0.0).begin_round(1, called=called) == round


@pytest.mark.parametrize(("is_late", "first_round", "expected"), [(True, 2, (2, 57)), (False, 9, (9, 50))])
def test_joining_peer_counts_from_its_own_step_and_nobody_begins_before_the_first_round(is_late, first_round, expected):
    timer = RoundTimer(GossipConfig(steps=10), position=0.0)
    timer.start(47, round=first_round, is_late=is_late)
    assert (timer.next_round, timer.due_at) == expected


def test_trainer_is_busy_after_two_seconds_and_four_steps():
    assert (busy_after_s(0.1), busy_after_s(3.0)) == (2.0, 12.0)


def test_listener_goes_on_after_the_rounds_that_it_has_heard_and_in_their_order():
    timer = RoundTimer(GossipConfig(), position=0.0)
    timer.end_round(interval_multiplier=1, causes=(Cause(Code.CAME_LATE),))
    timer.skip_past(4)
    timer.skip_past(2)
    assert timer.begin_round(2, called=7) == 5


def test_interval_in_seconds_has_a_warmup_and_follows_consensus_control():
    timer = RoundTimer(GossipConfig(seconds=8, warmup_rounds=3), position=0.0)
    timer.start(1000.0)
    timer.record_step_duration(0.5)
    timer.interval_multiplier = 2
    assert (timer.next_round, timer.due_at, timer.interval_s, timer.interval_steps) == (0, 1004, 4, 8)


@pytest.mark.parametrize(("is_one_group", "round"), [(True, 7), (False, 1)])
def test_peers_that_have_met_behind_the_rest_of_their_swarm_go_to_its_round(is_one_group, round):
    """In seed 759 of the search, seven sleepers repeated six rounds by themselves, while four peers waited."""
    timer = RoundTimer(GossipConfig(), position=0.0)
    assert timer.begin_round(1.0, called=7) == 0
    timer.end_round(interval_multiplier=1, causes=(Cause(Code.AHEAD, peer_index=1),), is_one_group=is_one_group)
    assert timer.begin_round(2.0, called=7) == round


def test_peer_on_a_ring_skips_rounds_once_a_groupmate_has_been_ahead_twice():
    timer, rounds = RoundTimer(GossipConfig(), position=0.0), []
    for is_ahead in (True, False, True, True, False):
        rounds.append(timer.begin_round(0.0, called=timer.next_round + 4))
        timer.end_round(interval_multiplier=1, causes=(Cause(Code.AHEAD, peer_index=1),) if is_ahead else ())
    assert rounds == [0, 1, 2, 7, 8]


@pytest.mark.parametrize(("is_one_group", "called", "round"), [(True, 3, 1), (True, 6, 6), (False, 6, 1)])
def test_peer_that_wakes_far_behind_its_only_group_does_not_begin_a_missed_round(is_one_group, called, round):
    timer = RoundTimer(GossipConfig(), position=0.0)
    timer.begin_round(1.0, called=0)
    timer.end_round(interval_multiplier=1, is_one_group=is_one_group)
    assert timer.begin_round(2.0, called=called) == round
