"""Fault injection: which peer gets which fault when, and what the report says about it."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.config.schema import Config, parse
from ray_gossip.driver.fault_injection import FaultInjector
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Fault, Notice
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.recovery import RecoveryTracker
from tests.unit.telemetry_records import because, lost, progress, report, started

HOUR_S = 3600.0


class Clock:
    def __init__(self):
        self.now = 50.0

    def __call__(self):
        return self.now


def an_injector(clock, *, seed=0, num_peers=4, **faults):
    config = parse({"faults": faults, "swarm": {"num_peers": num_peers}})
    return FaultInjector(config.faults, num_peers=num_peers, seed=seed, clock=clock)


def collect_faults(injector, clock, *, seconds, peers=4):
    """What happens while all peers take part; those that fall are away for one look."""
    found, away = [], set()
    for _ in range(round(seconds)):
        faults = injector.take_due_faults({index: -1 for index in range(peers) if index not in away})
        away = {fault.peer_index for fault in faults if fault.kind in ("kill", "stop")}
        found += [(fault.kind, fault.peer_index) for fault in faults]
        clock.now += 1.0
    return found


class TestFaultPlan:
    def test_planned_fault_fires_once_at_scheduled_time_or_round(self):
        clock = Clock()
        plan = [{"kind": "drop", "peer": 1, "at_s": 5, "for_s": 2}, {"kind": "slow", "peer": 3, "at_round": 7}]
        injector = an_injector(clock, plan=plan)
        assert injector.take_due_faults({1: 0, 3: 6}) == []
        clock.now += 4.9
        assert injector.take_due_faults({1: 0, 3: 6}) == []
        clock.now += 0.1
        (dropped,) = injector.take_due_faults({1: 0, 3: 6})
        assert (dropped.kind, dropped.peer_index, dropped.for_s) == ("drop", 1, 2)
        (slowed,) = injector.take_due_faults({1: 0, 3: 7})
        assert (slowed.kind, slowed.peer_index, slowed.for_s) == ("slow", 3, 10), "faults.for_s"
        clock.now += HOUR_S
        assert injector.take_due_faults({1: 99, 3: 99}) == []

    def test_planned_fault_is_delayed_until_target_peer_returns(self):
        clock = Clock()
        injector = an_injector(
            clock, plan=[{"kind": "kill", "peer": 2, "at_s": 1}, {"kind": "p2pd", "peer": 2, "at_s": 1}]
        )
        injector.take_due_faults({2: 0})
        clock.now += 1.0
        (killed,) = injector.take_due_faults({2: 0})
        assert killed.kind == "kill"
        assert killed.for_s == 0
        assert injector.take_due_faults({2: 0}) == [], "it is about to be lost"
        assert injector.take_due_faults({0: 0}) == []
        assert [fault.kind for fault in injector.take_due_faults({0: 0, 2: 0})] == ["p2pd"]

    @pytest.mark.parametrize(
        ("config", "says"),
        [
            ({"faults": {"plan": [{"kind": "kill"}]}}, "at_s or at_round"),
            ({"faults": {"plan": [{"kind": "kill", "at_s": 1, "peer": 4}]}}, "swarm.num_peers=4"),
            ({"faults": {"plan": [{"kind": "explode", "at_s": 1}]}}, "'kill', 'stop'"),
            ({"faults": {"kinds": []}}, "faults.kinds"),
            ({"faults": {"per_peer_hour": -1}}, "faults.per_peer_hour"),
            ({"engine": "hivemind", "faults": {"per_peer_hour": 1}}, "engine=gossip"),
        ],
    )
    def test_invalid_fault_config_is_rejected(self, config, says):
        with pytest.raises(ConfigError, match=says):
            parse(config)


class TestRandomFaults:
    @given(seed=st.integers(0, 1000), rate=st.sampled_from([2.0, 10.0, 60.0]), num_peers=st.integers(1, 16))
    def test_random_faults_match_configured_rate_and_are_reproducible(self, seed, rate, num_peers):
        def found():
            clock = Clock()
            injector = an_injector(clock, seed=seed, num_peers=num_peers, per_peer_hour=rate)
            return collect_faults(injector, clock, seconds=HOUR_S / 4, peers=num_peers)

        first, expected = found(), rate * num_peers / 4
        assert first == found()
        assert abs(len(first) - expected) <= 5 * expected**0.5 + 3
        if expected >= 200:
            assert {kind for kind, _ in first} == set(Config().faults.kinds)
            assert len({peer for _, peer in first}) == num_peers

    def test_stopped_injector_injects_no_faults(self):
        clock = Clock()
        injector = an_injector(clock, per_peer_hour=3600, plan=[{"kind": "kill", "at_s": 5}])
        assert collect_faults(injector, clock, seconds=4)
        injector.stop()
        assert collect_faults(injector, clock, seconds=100) == []


def fault(kind, at, *, peer=2, for_s=0.0):
    return Fault(peer_index=peer, wall_time=at, kind=kind, for_s=for_s)


def recovery(*records):
    observer = Observer(parse({"faults": {"per_peer_hour": 1}}))
    for record in sorted(records, key=lambda record: record.wall_time):
        observer.observe(record)
    found = observer.recovery_report()
    assert found is not None
    return found


def training(peer, *, until, away=(0.0, 0.0)):
    """A local step of 32 samples each second from 1000 on, told of at once; none while it is away."""
    steps, found = 0, []
    for second in range(round(until - 1000) + 1):
        if not away[0] <= 1000 + second < away[1]:
            found.append(progress(peer, steps, wall_time=1000.0 + second))
            steps += 1
    return found


class TestRecoveryReport:
    def test_recovery_report_measures_downtime_and_lost_work_of_killed_peer(self):
        found = recovery(
            *(each for peer in range(4) for each in training(peer, until=1040) if peer != 2),
            *training(2, until=1040, away=(1010.0, 1019.0)),
            fault("kill", 1009.5),
            replace(lost(2), wall_time=1010.0),
            replace(started(2, wall_time=1018.0), incarnation=1),
            because(replace(report(1, 5, outcome="failed"), wall_time=1010.5), "peer-02 was lost in the all-reduce"),
            because(replace(report(3, 5, outcome="alone"), wall_time=1010.5), "scheduled alone"),
            replace(report(0, 5), wall_time=1010.5),
        )
        expected = {"faults": 1, "back": 1, "noticed_median_s": 0.5, "back_median_s": 8.5, "mended_median_s": 8.0}
        expected |= {"samples_lost": 9 * 32, "rounds_lost": 1, "throughput": 1 - 9 / 160}
        expected["participation"] = 1 / 2  # who was scheduled alone could not average
        assert {key: found[key] for key in expected} == pytest.approx(expected)

    def test_samples_are_lost_even_if_the_run_ends_before_the_replacement_reports(self):
        back = replace(started(2, wall_time=1018.0), incarnation=1)
        found = recovery(*training(2, until=1009), fault("kill", 1009.5), back)
        assert (found["back"], found["samples_lost"]) == (1, 9 * 32)

    def test_recovery_report_shows_no_lost_samples_after_network_process_restart(self):
        restarted = Notice(peer_index=2, wall_time=1011.0, text="it is back", code="restarted", took_s=0.4)
        found = recovery(*training(2, until=1040), fault("sidecar", 1010.0), restarted)
        assert found["noticed_median_s"] == pytest.approx(0.6)
        assert found["back_median_s"] == pytest.approx(1.0)
        assert found["samples_lost"] == 0
        assert found["throughput"] == pytest.approx(1.0)

    def test_restart_is_timed_even_if_a_later_round_is_reported_first(self):
        restarted = Notice(peer_index=2, wall_time=1016.0, text="it is back", code="restarted", took_s=5.5)
        tracker = RecoveryTracker()
        for record in (fault("sidecar", 1010.0), replace(report(2, 5), wall_time=1016.2), restarted):
            tracker.observe(record)
        found = tracker.report()
        assert (found["noticed_median_s"], found["back_median_s"]) == (0.5, 6.0)

    def test_slowdown_recovery_time_is_measured_until_next_averaged_round(self):
        rounds = [replace(report(2, n), wall_time=at) for n, at in enumerate((1009.0, 1012.0, 1016.0))]
        found = recovery(*training(2, until=1040), fault("slow", 1010.0, for_s=5.0), *rounds)
        assert found["noticed_median_s"] is None
        assert found["back_median_s"] == pytest.approx(6.0), "the first round that averaged after it"

    def test_recovery_report_counts_lost_samples_once_for_overlapping_faults(self):
        marks = training(2, until=1040, away=(1010.0, 1019.0))
        back = replace(started(2, wall_time=1018.0), incarnation=1)
        found = recovery(*marks, fault("p2pd", 1009.2), fault("kill", 1009.5), replace(lost(2), wall_time=1010.0), back)
        assert found["samples_lost"] == 9 * 32
        assert found["back"] == 2
