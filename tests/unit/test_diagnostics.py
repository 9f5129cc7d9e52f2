"""A run that is not what it looks like says so; one that is well says nothing."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.causes import Code
from ray_gossip.config import GossipConfig
from ray_gossip.records import RoundReport, RunResumed
from ray_gossip.telemetry import SwarmRound, SwarmState
from ray_gossip.telemetry.diagnostics import Diagnostics
from tests.unit.telemetry_records import because, finished, lost, progress, started, usage

H, INTERVAL_S = 20, 2.0
BUSY = "no group of 2: peer-01 is busy: no local step for 5 s"
A_CAUSE = st.sampled_from([BUSY, "the all-reduce took longer than 5.0 s: ", "50% of the mean arrived"])


def rounds_of(peers, number, *, gap=H, interval_s=INTERVAL_S, **like):
    """One round of some peers, as each of them reports it."""
    for peer in peers:
        usual = {"outcome": "averaged", "cause": "", "blocked_s": 0.01, "group": (peer,), "local_step": gap * number}
        usual |= {"staleness_steps": 1, "matchmaking_s": 0.2, "allreduce_s": 0.3, "bytes_sent": 1, "moved": 0.1}
        wall_time = 1000.0 + interval_s * number + 0.01 * peer
        report = RoundReport(peer_index=peer, wall_time=wall_time, round=number, **usual | like)
        yield because(report, report.cause)


class Watched:
    """A swarm in training, and what is told of it."""

    def __init__(self, num_peers=2, **gossip):
        self.state = SwarmState(peers=range(num_peers), total_steps=1000)
        self.watch = Diagnostics(self.state, GossipConfig(**{"group_size": 2, "steps": H} | gossip))
        self.told = []
        self.see([*map(started, range(num_peers)), *(progress(peer, 1) for peer in range(num_peers))])

    def see(self, records):
        """What is told because of these."""
        new = []
        for record in records:
            for each in (record, *([] if isinstance(record, SwarmRound) else self.state.fold(record))):
                new += [notice.text for notice in self.watch.see(each)]
        self.told += new
        return new

    def round(self, number, **like):
        return self.see(rounds_of(range(len(self.state.peers)), number, **like))

    def present(self):
        return [trouble.kind for trouble in self.state.present_troubles()]


class TestRoundsThatDoNotAverage:
    @pytest.mark.parametrize("outcome", ["alone", "partial", "failed"])
    def test_are_told_in_the_fifth_round_with_the_cause_and_the_key_and_not_before(self, outcome):
        swarm = Watched()
        for number in range(4):
            assert swarm.round(number, outcome=outcome, cause=BUSY) == []
        (text,) = swarm.round(4, outcome=outcome, cause=BUSY)
        assert BUSY.partition(":")[0] in text
        assert "gossip.steps" in text
        assert swarm.present() == ["rounds"]

    def test_are_told_where_they_are_more_than_half_of_twenty(self):
        def of_twenty(num_bad):
            swarm = Watched()
            for number in range(20):  # spread out, so that five running are never all bad
                is_bad = (number * num_bad) // 20 != ((number + 1) * num_bad) // 20
                swarm.round(number, **({"outcome": "alone", "cause": BUSY} if is_bad else {}))
            return swarm.told

        assert of_twenty(9) == []
        assert len(of_twenty(12)) == 1

    def test_of_peers_that_a_run_goes_on_without_are_over(self):
        swarm = Watched(8, group_size=4, robust="clip")
        low = replace(usage(7), memory_free_bytes=1)
        far = rounds_of([7], 9, cause=f"peer-07 {Code.FAR_OUT}")
        for number in range(10):
            swarm.see([low, *rounds_of(range(6), number), *rounds_of([6, 7], number, outcome="alone", cause=BUSY)])
            swarm.see(replace(each, round=20 + number) for each in far)
        assert set(swarm.present()) == {"rounds", "memory"}
        swarm.see([RunResumed(peer_index=-1, wall_time=2000.0, local_step=100, num_peers=4)])
        swarm.see([*map(started, range(4)), usage(0), *rounds_of(range(4), 500)])
        assert swarm.present() == []

    def test_are_told_once_and_taken_back_when_rounds_average_again(self):
        swarm = Watched()
        for number in range(30):
            swarm.round(number, outcome="alone", cause=BUSY)
        for number in range(30, 36):
            swarm.round(number)
        swarm.round(36, outcome="alone", cause=BUSY)
        assert swarm.present() == [], "one unlucky round does not bring it back"
        for number in range(37, 43):
            swarm.round(number, outcome="alone", cause=BUSY)
        assert swarm.present() == ["rounds"], "it is back, and the table shows it"
        assert len(swarm.told) == 1, "but nobody is told twice"

    @pytest.mark.parametrize(
        ("num_rounds", "cause"),
        [(8, "no group of 2: peer-05 is busy: no local step"), (5, "nothing was sent: its parameters are not finite")],
        ids=["may pass", "does not pass"],
    )
    def test_of_one_peer_of_many_are_told_with_its_name(self, num_rounds, cause):
        swarm = Watched(8)
        for number in range(num_rounds):
            assert swarm.told == []
            swarm.see(rounds_of({0, 1, 2, 4, 5, 6, 7}, number))
            swarm.see(rounds_of([3], number, outcome="failed", cause=cause))
        assert "peer 3" in swarm.told[0]

    @pytest.mark.parametrize(
        ("swarm", "cause"),
        [
            ({"num_peers": 3}, "scheduled alone"),
            ({"num_peers": 3}, "no group of 2: peer-01 has done its local steps"),
            ({"num_peers": 3}, "no group of 2: peer-01 has left"),
            ({"num_peers": 4, "group_size": 1}, Code.NO_OTHERS),
            ({"num_peers": 1}, Code.NO_OTHERS),
            ({"num_peers": 2}, Code.RESTARTS),  # a notice tells
        ],
    )
    def test_are_no_trouble_where_nobody_was_to_average(self, swarm, cause):
        watched = Watched(**swarm)
        for number in range(40):
            watched.round(number, outcome="alone", cause=cause)
        assert watched.told == []

    def test_are_no_trouble_where_the_groupmate_is_reported_lost_anyway(self):
        swarm = Watched(4)
        for number in range(3):  # the cluster tells of a death after up to two seconds
            swarm.round(number, interval_s=0.5, outcome="alone", cause="no group of 2: peer-03 could not be reached")
        swarm.see([replace(lost(3), wall_time=1001.5)])
        for number in range(3, 30):
            cause = "no group of 2: peer-03 could not be reached"
            swarm.see(rounds_of(range(3), number, interval_s=0.5, outcome="alone", cause=cause))
            swarm.see(rounds_of(range(3), number, interval_s=0.5, outcome="failed", cause="no groupmate was reached"))
        assert swarm.told == []

    def test_that_follow_each_other_in_a_moment_need_three_seconds(self):
        swarm = Watched()
        for number in range(25):
            swarm.round(number, interval_s=0.1, outcome="alone", cause=BUSY)
        assert swarm.told == [], "a death is known after two"
        for number in range(25, 35):
            swarm.round(number, interval_s=0.1, outcome="alone", cause=BUSY)
        assert len(swarm.told) == 1


class TestAPeerThatSeesNobody:
    @pytest.mark.parametrize("cause", [Code.NO_OTHERS, Code.EXPIRED])
    def test_is_told_after_three_rounds_though_its_swarm_is_well_until_it_meets_others(self, cause):
        swarm = Watched(8)
        for number in range(10):
            swarm.round(number)
        for number in range(10, 13):
            assert swarm.told == []
            swarm.see(rounds_of(range(1, 8), number))
            swarm.see(rounds_of([0], number, outcome="alone", cause=cause))
        assert "peer 0" in swarm.told[0]
        assert swarm.present() == ["isolated"]
        for number in range(13, 19):
            swarm.round(number)
        assert swarm.present() == []

    @pytest.mark.parametrize("ends", [[progress(1, 1000)], [progress(1, 1000), finished(1)], [lost(1)]])
    def test_is_no_trouble_when_the_others_are_done_or_lost(self, ends):
        swarm = Watched(2)
        swarm.see(ends)
        for number in range(20):
            swarm.see(rounds_of([0], 10 + number, outcome="alone", cause=Code.NO_OTHERS))
        assert swarm.told == []

    def test_that_was_cut_off_says_so_though_nobody_else_tells_it_anything(self):
        swarm = Watched(1)  # a peer outside Ray: it hears of its own rounds only
        for number in range(8):
            assert swarm.told == []
            swarm.round(number, **({} if number < 5 else {"outcome": "alone", "cause": Code.CUT_OFF}))
        assert swarm.present() == ["isolated"]


@pytest.mark.parametrize(
    ("gossip", "rounds", "num_told", "key"),
    [
        ({}, {"gap": int(1.5 * H) + 1}, 0, ""),
        ({}, {"gap": int(1.5 * H) + 2}, 1, "gossip.steps"),
        ({"steps": None, "seconds": INTERVAL_S}, {}, 0, ""),
        ({"steps": None, "seconds": INTERVAL_S / 2}, {}, 1, "gossip.seconds"),
        ({"consensus_target": 0.01}, {"gap": 8 * H}, 0, ""),  # which leaves rounds out
        ({"overlap": False}, {"blocked_s": 0.25 * INTERVAL_S}, 0, ""),
        ({"overlap": False}, {"blocked_s": 0.27 * INTERVAL_S}, 1, "gossip.overlap"),
    ],
)
def test_rounds_that_are_late_or_hold_up_local_steps_are_told_with_the_key(gossip, rounds, num_told, key):
    swarm = Watched(**gossip)
    for number in range(6):
        swarm.round(number, **rounds)
    assert len(swarm.told) == num_told
    assert key in "".join(swarm.told)


class TestLuck:
    """One round in five may go wrong; a sick swarm is found in five."""

    @given(num_pairs=st.integers(1, 6), first=st.integers(0, 4), every=st.integers(5, 9), cause=A_CAUSE)
    def test_up_to_a_fifth_of_the_rounds_may_go_wrong(self, num_pairs, first, every, cause):
        swarm = Watched(2 * num_pairs)
        for number in range(60):
            swarm.round(number, **({"outcome": "failed", "cause": cause} if number % every == first else {}))
        assert swarm.told == []

    @given(
        num_peers=st.integers(2, 12),
        healthy=st.integers(0, 40),
        interval_s=st.floats(1.0, 100.0),
        symptom=st.sampled_from(
            [
                {"outcome": "failed", "cause": "the all-reduce took longer than 5.0 s: "},
                {"outcome": "alone", "cause": Code.NO_OTHERS},
                {"gap": 3 * H},
                {"blocked_s": 0.9},
            ]
        ),
    )
    def test_a_sick_swarm_is_told_within_five_rounds(self, num_peers, healthy, interval_s, symptom):
        swarm = Watched(num_peers)
        for number in range(healthy):
            swarm.round(number, interval_s=interval_s)
        assert swarm.told == []
        like = {"gap": H, "blocked_s": 0.01, **symptom}
        gap, like["blocked_s"] = like.pop("gap"), like["blocked_s"] * interval_s
        for number in range(6):  # of durations, the first is seen in the second round
            reports = rounds_of(range(num_peers), healthy + number, interval_s=interval_s, **like)
            swarm.see([replace(report, local_step=H * healthy + gap * (number + 1)) for report in reports])
        assert len(swarm.told) == 1


def swarm_round(number, distance):
    of_distance = {"consensus_distance_before": distance, "consensus_distance": distance / 2, "contraction": 0.25}
    return SwarmRound(
        peer_index=-1, wall_time=1000.0 + number, round=number, local_step=H * number, num_peers=4, **of_distance
    )


def told_of(distances, **gossip):
    swarm = Watched(**gossip)
    for number, distance in enumerate(distances):
        swarm.see([swarm_round(number, distance)])
    return swarm


def test_a_distance_that_grows_over_many_rounds_is_told_once_and_over_when_it_falls():
    swarm = told_of([1.05**number for number in range(60)], outer="heavy_ball")
    (text,) = swarm.told
    assert "gossip.outer_lr" in text
    assert swarm.present() == ["distance"]
    swarm = told_of([1.05**number for number in range(50)] + [1.0] * 10)
    assert (len(swarm.told), swarm.present()) == (1, [])


@pytest.mark.parametrize(
    "distances",
    [
        [min(1.0, n / 10) * math.cos(n / 200 * math.pi / 2) * (0.5 + n * 0.618 % 1) for n in range(190)],
        [1.0] * 15 + [1e-10 * 1.1**number for number in range(60)],  # far below where it began
        [math.sqrt(number) for number in range(100)],  # a walk that nothing holds back
        [math.nan] * 60,
    ],
    ids=["rise and fall", "small", "walk", "nan"],
)
def test_a_distance_of_a_healthy_run_is_no_trouble(distances):
    assert told_of(distances).told == []


GROUP = (0, 1, 2, 3)
FAR = f"peer-02 {Code.FAR_OUT}"


def group_round(number, *causes):
    """As each of the group reports it."""
    for peer, cause in zip(GROUP, (*causes, "", "", "", ""), strict=False):
        yield from rounds_of([peer], number, cause=cause, group=GROUP)


@pytest.mark.parametrize(
    ("is_far", "num_told", "present"),
    [
        (lambda number: True, 1, ["far"]),
        (lambda number: number < 8, 1, []),  # it is like the others again
        (lambda number: number % 10 < 4, 0, []),
    ],
)
def test_a_peer_that_is_far_out_in_most_rounds_is_named_once(is_far, num_told, present):
    swarm = Watched(num_peers=4, group_size=4, robust="clip")
    for number in range(20):
        swarm.see(group_round(number, *([FAR, FAR] if is_far(number) else [])))  # by two of the four
    assert (len(swarm.told), swarm.present()) == (num_told, present)
    assert all("peer 2" in text for text in swarm.told)
