"""When rounds begin, when their means are applied, and how long steps wait. The clock is simulated."""

import math

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.protocol.group_formation import Lateness
from tests.unit.swarm.pacing.scripted_host import STEP_S, ScriptedHost

# A fixed delay.


@pytest.mark.parametrize("share", ["fixed", "shared"])
@pytest.mark.parametrize("allreduce_s", [0.01, 30.0])
@pytest.mark.parametrize(("gossip", "delay"), [({"delay": k}, k) for k in (0, 3, 5)])
def test_mean_is_applied_exactly_after_its_delay(gossip, delay, allreduce_s, share):
    host = ScriptedHost(share, steps=5, **gossip)
    host.allreduce_s = allreduce_s
    waited_s = host.train(19)
    assert (host.begun, {*host.delays}, host.codes) == ([5, 10, 15], {delay}, [])
    assert waited_s == pytest.approx(len(host.delays) * max(0, allreduce_s - delay * STEP_S))


def test_delay_never_exceeds_an_interval_of_the_warmup():
    host = ScriptedHost("fixed", steps=8, delay=5, warmup_rounds=3)
    host.train(20)
    assert (host.begun, host.delays) == ([2, 6, 12, 20], [4, 5, 5])


@pytest.mark.parametrize("share", ["fixed", "shared"])
def test_automatic_interval_and_bits_fit_a_fixed_delay_whatever_others_propose(share):
    host = ScriptedHost(share, delay=3, waiting_bits=4)
    host.train(12)
    assert (host.begun, host.delays, host.plan.pace.waiting_bits) == ([3, 6, 9, 12], [3, 3, 3], 0)
    assert host.pacer.describe_round().within_s == pytest.approx(3 * STEP_S)
    assert host.pacer.timer.groupmate_wait_s == pytest.approx(5 + 4 * STEP_S)


def test_group_gives_a_slower_peer_the_time_for_its_own_delay():
    host = ScriptedHost(steps=20, delay=10)
    host.agreed = {"step_s": 1.0}
    host.train(30)
    assert (host.plan.pace.step_s, host.pacer.timer.groupmate_wait_s) == (STEP_S, 5 + 11)


def test_paused_groupmate_makes_the_mean_late_with_a_notice():
    host = ScriptedHost("fixed", steps=5, delay=0)
    host.late_s, host.lateness = 0.35, Lateness.PAUSED
    assert host.train(9) == pytest.approx(0.1, abs=0.03)
    assert (host.delays, host.codes) == ([3], ["missed_delay"])


@pytest.mark.parametrize(
    ("gossip", "words"),
    [
        ({"steps": 5, "delay": 6}, "lower delay"),
        ({"outer": "nesterov", "delay": 21}, "interval of 20"),
        ({"delay": -1}, "gossip.delay"),
        ({"equal_steps": "maybe"}, "true or false"),
    ],
)
def test_impossible_pace_is_refused(gossip, words):
    with pytest.raises(ConfigError, match=words):
        parse({"gossip": gossip})


def test_only_a_fixed_pace_with_equal_steps_is_repeatable():
    assert ScriptedHost("fixed", steps=5, delay=0).pacer.is_repeatable
    assert not ScriptedHost("shared", steps=5, delay=0).pacer.is_repeatable
    for gossip in ({"steps": 5}, {"delay": 1}, {"steps": 5, "delay": 0, "consensus_target": 0.1}):
        assert not ScriptedHost("fixed", **gossip).pacer.is_repeatable


def test_only_peers_with_a_round_at_every_step_and_no_fixed_delay_listen():
    assert all(GossipConfig(steps=steps).allows_listening for steps in ("auto", 1))
    for gossip in ({"delay": 0}, {"delay": 1}, {"steps": 2}, {"seconds": 1}, {"outer": "nesterov"}):
        assert not GossipConfig(**gossip).allows_listening


# A fixed interval.


@pytest.mark.parametrize(("share", "begun", "round"), [("fixed", [5], 0), ("shared", [1, 6], 31)])
def test_only_peers_without_equal_steps_follow_calls(share, begun, round):
    host = ScriptedHost(share, steps=5)
    host.called_round = 30
    host.train(6)
    assert (host.begun, host.pacer.round.number) == (begun, round)


def test_mean_of_a_fixed_interval_comes_after_the_next_step_at_the_earliest():
    host = ScriptedHost(steps=3)
    host.allreduce_s = 0.0
    host.train(7)
    assert host.delays == [1, 1]


def test_equal_steps_hold_the_interval_whatever_a_round_takes():
    host = ScriptedHost("fixed", steps=20)
    host.train(30)
    host.late_s, host.allreduce_s = 10.0, 20.0
    assert host.train(29) == 0
    host.train(241)
    assert host.begun == [*range(20, 301, 20)]


@pytest.mark.parametrize(("late_s", "waited_s"), [(0.0, 0.3), (60.0, 0.0)])
def test_without_them_steps_wait_for_two_usual_allreduces_and_for_no_late_member(late_s, waited_s):
    host = ScriptedHost(steps=3)
    host.allreduce_s = 0.15
    assert host.train(5) == 0
    host.allreduce_s, host.late_s = 60.0, late_s
    assert [host.train(3), host.train(), host.train(20)] == [0, waited_s, 0]


def test_interval_in_seconds_counts_by_the_clock():
    host = ScriptedHost("fixed", seconds=0.25)
    host.train(9)
    assert (host.begun, host.pacer.round.interval_steps) == ([3, 6, 9], 3)


def test_groups_of_one_have_no_rounds():
    host = ScriptedHost("fixed", group_size=1)
    host.train(30)
    assert host.begun == []


@pytest.mark.parametrize(
    ("code", "called", "step", "round"),
    [(Code.CAME_LATE, 3, 6, 1), (Code.CAME_LATE, 4, 6, 4), (Code.AHEAD, 7, 10, 1), (Code.AHEAD, 20, 10, 20)],
)
def test_peer_with_equal_steps_skips_to_the_swarms_round_once_it_is_far_behind(code, called, step, round):
    host = ScriptedHost("fixed", steps=5, delay=0)
    host.called_round, host.result = called, {"outcome": "alone", "plan": None, "causes": (Cause(code),)}
    host.train(step)
    assert (host.begun, host.pacer.round.number) == ([5, step], round)


# gossip.steps=auto


def train_late(allreduce_steps, *, matchmaking_steps=0.0, stalls_every=10**6):
    """Runs 1,000 rounds, and returns their usual staleness and the relative speed."""
    host = ScriptedHost()
    host.late_s = matchmaking_steps * STEP_S
    while len(host.delays) < 1000:
        host.allreduce_s = STEP_S * (20 if (len(host.delays) + 1) % stalls_every == 0 else allreduce_steps)
        host.train()
    return sorted(host.delays)[900], host.local_step * STEP_S / host.now


@pytest.mark.parametrize(
    ("allreduce_steps", "staleness", "speed"),
    [(0.05, 1, 0.999), (0.9, 1, 0.999), (1.08, 1, 0.92), (2.0, 1, 0.49), (4.5, 5, 0.998)],
)
def test_peer_waits_for_a_late_mean_only_if_that_usually_comes_soon(allreduce_steps, staleness, speed):
    found = train_late(allreduce_steps)
    assert found[0] == staleness
    assert found[1] > speed


def test_rare_long_rounds_do_not_end_the_waiting():
    assert train_late(1.05, stalls_every=50)[0] == 1


@pytest.mark.parametrize(("reference", "num_steps"), [(Reference(1), 9), (Reference(1, num_missing=1), 1), (None, 1)])
def test_step_does_not_wait_for_a_slow_groupmate_while_the_reference_is_built(reference, num_steps):
    host = ScriptedHost(waiting_bits=4)
    host.planner.references = {0: reference} if reference else {}
    host.allreduce_s = 9 * STEP_S
    host.train()
    assert (host.delays == [0], host.pacer.round.blocked_s) == (num_steps == 9, pytest.approx(num_steps * STEP_S))


@pytest.mark.parametrize(("usual_s", "limit_s"), [(0.01, 1.5), (0.5, 4.4)])
def test_step_stops_waiting_for_a_round_that_takes_far_longer_than_usual(usual_s, limit_s):
    host = ScriptedHost(waiting_bits=4)
    host.allreduce_s = host.late_s = usual_s
    host.train(3)
    host.allreduce_s = 100.0
    assert host.train() == limit_s


def test_limit_of_a_round_counts_from_the_arrival_of_the_slowest_member():
    host = ScriptedHost("fixed", waiting_bits=4)
    host.late_s, host.allreduce_s = 10.0, 1.4
    assert (host.train(2), host.delays, host.pacer.round.awaited_s) == (11.4, [0], 10.0)


def test_consensus_control_ends_the_waiting():
    host = ScriptedHost(waiting_bits=4)
    host.result = {"interval_multiplier": 4}
    host.train(5)
    assert (host.begun, host.delays) == ([1, 5], [0])


def proposed_bits(host, *, allreduce_steps, num_steps=40):
    host.allreduce_s = allreduce_steps * STEP_S
    host.train(num_steps)
    return host.plan.pace.waiting_bits


@pytest.mark.parametrize("compression", ["4bit", "8bit"])
def test_peer_proposes_to_wait_for_a_short_allreduce_and_changes_that_only_for_a_clear_gain(compression):
    host = ScriptedHost(compression=compression)  # with two peers, late means cost 5 % more samples
    durations = [0.055, 0.04, 0.055, 0.07, 0.055]
    assert [proposed_bits(host, allreduce_steps=each) for each in durations] == [0, 4, 4, 0, 0]


def test_single_long_allreduce_does_not_end_the_waiting():
    host = ScriptedHost(waiting_bits=4)
    assert proposed_bits(host, allreduce_steps=0.01) == 4
    for allreduce_steps in (5, 0.01, 5, 0.01):
        assert proposed_bits(host, allreduce_steps=allreduce_steps, num_steps=1) == 4


@pytest.mark.parametrize(("share", "num_axes", "bits"), [("shared", 1, 0), ("shared", 0, 0), ("fixed", 0, 4)])
def test_slow_groupmate_ends_the_waiting_unless_steps_are_equal(share, num_axes, bits):
    host = ScriptedHost(share, waiting_bits=4, compression="4bit" if num_axes else "none")
    host.planner.num_axes, host.late_s = num_axes, 0.3
    assert proposed_bits(host, allreduce_steps=0.01) == bits


@pytest.mark.parametrize(("num_axes", "bits"), [(1, 4), (0, 0)])
def test_only_a_lasting_group_tries_to_wait_for_a_slow_groupmate_because_that_may_listen(num_axes, bits):
    host = ScriptedHost(compression="4bit" if num_axes else "none")
    host.planner.num_axes, host.late_s = num_axes, 0.3
    assert proposed_bits(host, allreduce_steps=0.01) == bits


@pytest.mark.parametrize(
    ("allreduce_s", "slowest_step_s", "interval"), [(0.34, 0.1, 3), (0.36, 0.1, 4), (0.36, 0.2, 1), (0.01, 0.1, 1)]
)
def test_interval_with_equal_steps_covers_the_allreduce(allreduce_s, slowest_step_s, interval):
    host = ScriptedHost("fixed")
    host.allreduce_s, host.agreed = allreduce_s, {"step_s": slowest_step_s}
    host.train(30)
    assert host.pacer.round.interval_steps == interval


# Listening, devices and the end.


@pytest.mark.parametrize(("waiting_bits", "limit_s"), [(0, STEP_S), (4, 1.5)])
def test_listener_begins_a_round_only_once_it_has_the_missed_means(waiting_bits, limit_s):
    host = ScriptedHost(waiting_bits=waiting_bits)
    host.has_listened, host.listens_until = True, math.inf
    assert (host.train(), host.begun) == (limit_s, [])
    host.listens_until = 0.0
    host.train()
    assert (host.has_listened, host.begun) == (False, [2])


def test_overtaken_round_begins_again_in_the_same_step():
    host = ScriptedHost(waiting_bits=4)
    host.train()
    host.result, host.called_round = {"is_overtaken": True}, 5
    host.train()
    assert (host.begun, host.pacer.round.interval_steps) == ([1, 2, 2], 1)


def test_host_stays_one_step_ahead_of_its_device_during_a_round_at_no_cost():
    host = ScriptedHost()
    host.allreduce_s, host.device_ready_at = 5.0, 1.0
    host.train(2)
    assert (host.now, host.pacer.round.blocked_s) == (pytest.approx(1.0 - STEP_S, abs=0.002), 0)


def test_wait_for_a_hung_device_has_a_deadline():
    host = ScriptedHost(max_pause_s=2)
    host.has_listened, host.device_ready_at, host.allreduce_s = True, math.inf, 0.0
    assert host.train() == 2


@pytest.mark.parametrize(("delay", "waited_s"), [(None, 0), (1, 2.91)])
def test_leaving_peer_waits_only_with_a_fixed_delay_and_awaits_nobody(delay, waited_s):
    host = ScriptedHost("fixed", steps=2, delay=delay)
    host.late_s, host.is_leaving = 3.0, True
    assert (host.train(3 if delay else 6), host.awaits_groupmates) == (waited_s, not delay)


def test_round_that_never_ends_is_an_error_after_the_last_step():
    host = ScriptedHost(steps=1, max_pause_s=1, allreduce_s=1)
    host.allreduce_s = math.inf
    host.train()
    with pytest.raises(SwarmError, match="round 0 has not ended"):
        host.pacer.finish_round(1)


def test_failed_rounds_do_not_show_how_long_an_allreduce_takes():
    host = ScriptedHost()
    host.allreduce_s = 0.0001
    for _ in range(200):
        host.result = {"outcome": "failed"}
        host.train()
    assert (host.plan.pace.waiting_bits, [*host.pacer.timer.allreduces_s]) == (0, [])


@pytest.mark.parametrize("share", ["shared", "fixed"])
@pytest.mark.parametrize(("allreduce_steps", "interval"), [(0.5, 1), (1.2, 1), (2.4, 1), (3.9, 4)])
def test_steps_wait_for_a_round_at_every_step_unless_it_takes_several_steps(share, allreduce_steps, interval):
    host = ScriptedHost(share)
    host.allreduce_s = allreduce_steps * STEP_S
    host.train(40)
    assert (host.pacer.round.interval_steps, host.delays[-1]) == (interval, interval)


def test_step_waits_for_a_stalled_round_once_and_briefly():
    host = ScriptedHost()
    host.train(9)
    host.allreduce_s = 5.0
    assert [host.train() for _ in range(3)] == [4 * STEP_S, 0, 0]


@pytest.mark.parametrize(("num_axes", "interval"), [(1, 1), (0, 4)])
def test_slow_groupmate_that_cannot_listen_does_not_set_the_speed_of_all(num_axes, interval):
    host = ScriptedHost(compression="4bit" if num_axes else "none")
    host.planner.num_axes, host.late_s = num_axes, 3 * STEP_S
    host.train(40)
    assert host.pacer.round.interval_steps == interval


def test_automatic_interval_is_a_fixed_delay_also_on_a_slow_link():
    host = ScriptedHost("fixed", delay=2)
    host.allreduce_s = 5.0
    host.train(50)
    assert (host.pacer.round.interval_steps, host.delays[-1]) == (2, 2)


@pytest.mark.parametrize(("gossip", "bits"), [({"delay": 0}, 4), ({"delay": 1}, 0)])
def test_peers_propose_to_wait_and_do_so_unless_means_must_be_late(gossip, bits):
    host = ScriptedHost(waiting_bits=4, **gossip)
    host.allreduce_s = 0.001
    host.train(20)
    assert (host.plan.pace.waiting_bits, host.pacer.round.waiting_bits) == (bits, bits)


def test_waiting_changes_no_fixed_interval_and_a_delay_in_steps_ignores_the_seconds():
    fixed, timed = ScriptedHost(steps=3, waiting_bits=4), ScriptedHost(seconds=0.25, delay=2)
    fixed.train(8)
    timed.train(8)
    assert (fixed.delays, timed.delays) == ([1, 1], [2, 2])


@pytest.mark.parametrize(("steps", "slowest_step_s", "within_s"), [(1, 0.1, 0.1), (8, 0.1, 0.4), (8, 0.7, 0.7)])
def test_allreduce_may_take_a_step_of_the_slowest_or_half_an_interval(steps, slowest_step_s, within_s):
    host = ScriptedHost("fixed", steps=steps)
    host.agreed = {"step_s": slowest_step_s}
    host.train(16)
    host.pacer.timer.usual_core_wait_s = 0.04
    conditions = host.pacer.describe_round()
    assert (conditions.within_s, conditions.interval_s) == pytest.approx((within_s, steps * (slowest_step_s - 0.04)))


def test_age_of_a_late_mean_counts_from_the_step_at_which_its_round_began():
    host = ScriptedHost(steps=5, delay=3)
    host.agreed = {"worth": Worth(age=100)}
    host.train(10)
    assert host.plan.worth.age == 105
    host.pacer.start(10, is_late=True)
    assert host.pacer.lag.age(10) == 105


def test_last_round_awaits_a_slow_member_before_it_has_a_deadline():
    host, seen = ScriptedHost("fixed", steps=1), set()
    host.late_s, host.on_note = 9.0, lambda _: seen.add(host.awaits_groupmates)
    host.train()
    host.pacer.finish_round(1)
    assert (seen, host.awaits_groupmates, host.pacer.round.blocked_s) == ({True}, False, pytest.approx(9.01))


def test_wait_for_the_device_is_no_cost_of_a_round():
    host = ScriptedHost(waiting_bits=4)
    host.allreduce_s, host.device_ready_at = 2.0, 1.1
    host.train()
    assert (host.delays, host.pacer.round.blocked_s) == ([0], pytest.approx(1.0, abs=0.002))


def test_slow_member_is_still_awaited_after_an_interval_that_is_longer_than_max_pause_s():
    host = ScriptedHost("fixed", steps=20, max_pause_s=1)
    host.late_s = 2.5
    host.train(39)
    assert host.awaits_groupmates


def test_steps_that_wait_for_a_long_allreduce_keep_a_round_at_every_step():
    host = ScriptedHost("fixed", waiting_bits=4)
    host.allreduce_s = 0.5
    host.train(6)
    assert host.begun == [2, 3, 4, 5, 6]
