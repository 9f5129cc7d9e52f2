"""When rounds are due, and that simulated peers of any speed stay in step."""

import os
import threading
import time
from concurrent.futures import Future

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from ray_gossip.config import GossipConfig, parse
from ray_gossip.errors import ConfigError
from ray_gossip.gossip.round_timing import MIN_WAIT_S, AutoInterval, RoundTimer, RoundWaitPolicy, round_timer_at_step
from tests.unit.simulated_swarm import Event, longest_alone, run_swarm, share_averaged, wanted

SEARCH = settings(
    max_examples=int(os.environ.get("RAY_GOSSIP_EXAMPLES", "12")),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)


def beginnings(gossip, num_rounds):
    pace, position, found = RoundTimer(gossip, position=0.0), 0.0, []
    for _ in range(num_rounds):
        position += pace.interval_before_round(pace.next_round)
        assert pace.is_due(position)
        pace.end_round(pace.begin_round(position, called=-1), interval_multiplier=1, position=position)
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


@pytest.mark.parametrize(
    ("round", "ended", "due", "next_round"),
    [
        (0, {"position": 10, "interval_multiplier": 4}, 50, 1),
        (5, {"position": 17}, 27, 6),  # it skipped ahead to round 5
        (1, {"position": 12, "is_early": True}, 32, 2),  # the others have not begun it
    ],
)
def test_next_round_is_rescheduled_after_interval_change_or_skipped_or_early_round(round, ended, due, next_round):
    pace = RoundTimer(GossipConfig(steps=10), position=0.0)
    assert pace.begin_round(10, called=-1) == 0
    pace.end_round(round, **({"interval_multiplier": 1} | ended))
    assert not pace.is_due(due - 1)
    assert pace.is_due(due)
    assert pace.begin_round(due, called=-1) == next_round


@pytest.mark.parametrize(("steps", "warmup_rounds"), [(20, 0), (20, 3), (1, 0)])
def test_resumed_round_timer_skips_earlier_rounds(steps, warmup_rounds):
    gossip = GossipConfig(steps=steps, warmup_rounds=warmup_rounds)
    begun = beginnings(gossip, 130)
    for local_step in range(130):
        pace = round_timer_at_step(gossip, local_step)
        assert pace.next_round == sum(position <= local_step for position in begun)
        assert not pace.is_due(begun[pace.next_round] - 1)
        assert pace.is_due(begun[pace.next_round])


def test_group_wait_time_equals_round_interval_with_lower_bound():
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


# Simulated swarms. Hypothesis searches for speeds and disturbances that break the pace.

SPEEDS = st.sampled_from([1.0, 1.05, 1.3, 2.0, 3.0, 5.0, 10.0])
SCHEDULES = st.sampled_from(["grid", "random", "ring", "all"])


@st.composite
def swarms(draw):
    """Draws a swarm whose fastest peer has an interval of 0.3 to 30 s, with others up to ten times slower."""
    steps = draw(st.sampled_from([10, 30, 100]))
    fastest_s = draw(st.sampled_from([0.03, 0.1, 0.3]))
    step_s = [fastest_s * speed for speed in draw(st.lists(SPEEDS, min_size=2, max_size=8))]
    return (
        GossipConfig(steps=steps, group_size=draw(st.sampled_from([2, 4])), schedule=draw(SCHEDULES)),
        [fastest_s, *step_s[1:]],
    )


def seconds_for(gossip, step_s, num_rounds):
    return num_rounds * (gossip.steps or 1) * min(step_s)


@SEARCH
@given(swarms())
def test_peers_of_any_speed_average_at_pace_of_fastest_peer(swarm):
    gossip, step_s = swarm
    until_s = seconds_for(gossip, step_s, 40)
    network = run_swarm(gossip, step_s, [], until_s=until_s)
    for peer, takes_s in zip(network.peers.values(), step_s, strict=True):
        rounds = wanted(peer.ended)
        slow_groupmates_s = max(step_s)
        if takes_s == slow_groupmates_s or slow_groupmates_s < (gossip.steps or 1) * min(step_s):
            assert share_averaged(rounds) >= 0.95, rounds
        assert longest_alone(rounds) <= 3, rounds
        assert len(peer.ended) >= 0.8 * min(until_s / (takes_s * (gossip.steps or 1)), 39) - 1
        assert peer.local_step >= int(until_s / takes_s) - 1  # nobody waits for anybody


@SEARCH
@given(swarms(), st.sampled_from(["stall", "stop", "die", "join"]), st.floats(0.3, 0.5), st.floats(0.5, 5.0))
@pytest.mark.slow
def test_averaging_recovers_after_peer_stalls_dies_or_joins(swarm, kind, when, intervals):
    gossip, step_s = swarm
    interval_s = (gossip.steps or 1) * min(step_s)
    until_s = max(100.0, seconds_for(gossip, step_s, 40))
    lasts_s = {"stall": intervals * interval_s, "stop": 14.0}.get(kind, 0.0)
    victim = len(step_s) - 1
    event = Event(kind=kind, peer=victim, at_s=when * until_s, lasts_s=lasts_s)
    network = run_swarm(gossip, step_s, [event], until_s=until_s)
    over_s = event.at_s + (15.0 if kind == "die" else lasts_s) + max(interval_s, *step_s) + 6.0
    for peer in network.peers.values():
        after = [ended for ended in wanted(peer.ended) if ended.at_s > over_s]
        if _can_average(network, kind):
            assert longest_alone(after) <= 3, after
            assert share_averaged(after) >= 0.6, after
        assert peer.is_dead or peer.local_step * step_s[peer.index] >= 0.9 * (until_s - _away(peer.index, event)) - 3.0


def _can_average(network, kind):
    return len(network.peers) > 2 or kind != "die"


def _away(index, event):
    if index != event.peer:
        return 0.0
    return event.at_s if event.kind == "join" else event.lasts_s


@SEARCH
@example((GossipConfig(steps=10, group_size=2), [0.03, 0.03, 0.03]), 0)  # alone by schedule in every third round
@given(swarms(), st.integers(0, 7))
@pytest.mark.slow
def test_peer_that_others_cannot_see_does_not_make_rounds_more_frequent(swarm, hidden):
    """It sees the others and calls them, but finds every round over, because they meet without it."""
    gossip, step_s = swarm
    interval_s = (gossip.steps or 1) * min(step_s)
    hide = Event(kind="hide", peer=hidden % len(step_s), at_s=10 * interval_s, lasts_s=30 * interval_s)
    network = run_swarm(gossip, step_s, [hide], until_s=40 * interval_s)
    for peer in network.peers.values():
        assert len(peer.ended) <= 1.1 * 40 + 2, (peer.index, [(ended.at_s, ended.round) for ended in peer.ended])


@pytest.mark.parametrize(
    ("gossip", "step_s", "at_s", "lasts_s"),
    [
        (GossipConfig(steps=30, group_size=2), 0.1, 20.0, 2.0),
        (GossipConfig(steps=1000, group_size=2), 1.0, 995.0, 30.0),
        (GossipConfig(seconds=20.0, group_size=2, matchmaking_s=5.0), 1.0, 99.0, 4.0),
    ],
)
def test_averaging_recovers_after_stall_with_long_intervals(gossip, step_s, at_s, lasts_s):
    """Regression test: a stall used to end all averaging permanently."""
    stall = Event(kind="stall", peer=1, at_s=at_s, lasts_s=lasts_s)
    interval_s = gossip.seconds or gossip.steps * step_s
    network = run_swarm(gossip, [step_s, 1.05 * step_s], [stall], until_s=20 * interval_s)
    for peer in network.peers.values():
        assert longest_alone(peer.ended) <= 3, [(ended.at_s, ended.round, ended.outcome) for ended in peer.ended]
        assert len(peer.ended) >= 17


@pytest.mark.parametrize("step_s", [1.0, 20.0])
def test_peer_that_misses_round_trains_until_next_one_even_if_overlap_is_disabled(step_s):
    """Regression test: it used to block for the rest of the interval.

    A caller must wait for the end of its local step, however long that is, or the two keep missing each other.
    """
    stall = Event(kind="stall", peer=1, at_s=37 * step_s, lasts_s=20.75 * step_s)
    gossip = GossipConfig(seconds=40 * step_s, group_size=2, overlap=False)
    network = run_swarm(gossip, [step_s, step_s], [stall], until_s=400 * step_s)
    for peer in network.peers.values():
        assert peer.local_step >= 400 - 21 * peer.index - 10, "it loses hardly more than the stall"
        assert sum(ended.outcome == "averaged" for ended in peer.ended) >= 8
        assert longest_alone(peer.ended) <= 1


def test_fast_and_slow_peers_keep_averaging_together():
    """The fastest peer meets two of the three others. The third, ten times slower, learns of rounds by gossip."""
    network = run_swarm(GossipConfig(steps=20, group_size=2), [0.1, 0.05, 0.5, 0.1], [], until_s=100.0)
    partners = {peer.index: {other for ended in peer.ended for other in ended.group} for peer in network.peers.values()}
    assert partners == {0: {0, 1, 2}, 1: {0, 1, 3}, 2: {0, 2, 3}, 3: {1, 2, 3}}
    assert all(len(peer.ended) > 60 for peer in network.peers.values())


# The interval of `gossip.steps=auto`, and the wait for the mean.


STEP_S = 0.1


@pytest.mark.parametrize(
    ("num_rounds", "blocked_s", "step_s", "interval"),
    [(10, 0.001, 0.1, 1), (10, 0.02, 0.1, 10), (20, 1.0, 0.1, 500), (1, 5.0, 0.1, 2), (10, 0.0, 0.001, 50)],
    ids=["cheap rounds", "two percent", "slow rounds", "slow first round", "very fast steps"],
)
def test_automatic_interval_grows_with_blocked_time(num_rounds, blocked_s, step_s, interval):
    cost, local_step = AutoInterval(), 0
    for _ in range(num_rounds):
        local_step += cost.interval
        cost.record_round_cost(blocked_s=blocked_s, processor_s=0.0, local_step=local_step, usual_step_s=step_s)
    assert cost.interval == interval


def test_automatic_interval_counts_cpu_time_when_cores_are_oversubscribed(monkeypatch, tmp_path):
    def interval(waited_share):
        cost, scheduled = AutoInterval(), tmp_path / "schedstat"
        monkeypatch.setattr("ray_gossip.gossip.round_timing._SCHEDULED", scheduled)
        for step in range(1, 20):
            until = time.process_time() + 0.002  # CPU time of one local step
            while time.process_time() < until:
                pass
            scheduled.write_text(f"{step * 1_000_000} {int(step * 1_000_000 * waited_share)} {step}\n")
            cost.record_round_cost(blocked_s=0.0, processor_s=0.002, local_step=step, usual_step_s=STEP_S)
        return cost.interval

    assert interval(0.0) == 1
    assert 5 <= interval(1.0) <= 12  # a round costs as much as a step, so one per ten steps


def mean_after(seconds):
    """Returns a future that completes after `seconds`."""
    result = Future()
    threading.Timer(seconds, result.set_result, args=[None]).start()
    return result


def test_training_waits_for_result_of_fast_round(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.round_timing._cpu_idle_s", time.monotonic)  # an idle machine
    waiting = RoundWaitPolicy()
    for _ in range(50):
        result = mean_after(0.002)
        waiting.wait_for_round_within_budget(result, usual_step_s=0.5)
        assert result.done()


def test_training_stops_waiting_for_rounds_when_waiting_wastes_too_much_time(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.round_timing._cpu_idle_s", time.monotonic)
    waiting, never, lost = RoundWaitPolicy(), Future(), []
    for _ in range(200):
        lost.append(waiting.wait_for_round_within_budget(never, usual_step_s=0.01) > 0.0)
    assert lost == [True] * 16 + [False] * 64 + [True] * 16 + [False] * 104


def test_waiting_for_round_counts_no_lost_time_when_cpu_is_saturated(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.round_timing._cpu_idle_s", lambda: 0.0)
    waiting = RoundWaitPolicy()
    for _ in range(20):
        result = mean_after(0.005)
        assert waiting.wait_for_round_within_budget(result, usual_step_s=0.02) == 0.0
        assert result.done()


def test_automatically_tuned_interval_applies_only_if_gossip_steps_is_unset():
    pace = RoundTimer(GossipConfig(), position=0.0)
    assert pace.is_due(1.0)
    pace.auto_interval.interval = 7
    assert (pace.is_due(6.0), pace.is_due(7.0)) == (False, True)
    fixed = RoundTimer(GossipConfig(steps=3), position=0.0)
    fixed.auto_interval.interval = 7
    assert fixed.is_due(3.0)


def test_automatic_interval_counts_from_resumed_step():
    assert not round_timer_at_step(GossipConfig(), 100).is_due(100.0)
    assert round_timer_at_step(GossipConfig(), 100).is_due(101.0)


def test_round_interval_defaults_to_fixed_steps_with_outer_momentum():
    """It is designed for many local steps between two rounds."""
    assert RoundTimer(GossipConfig(outer="nesterov"), position=0.0).interval_before_round(0) == 20


@pytest.mark.parametrize("steps", ["often", 0, 2.5])
def test_invalid_gossip_steps_values_are_rejected(steps):
    with pytest.raises(ConfigError, match=r"gossip\.steps"):
        parse({"gossip": {"steps": steps}})
