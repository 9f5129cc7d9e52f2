"""The consensus distance of a swarm, the summary of its run, and the curves of a long one."""

import json
import math
import time
from dataclasses import replace

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.records import PeerLeft, RunResumed
from ray_gossip.telemetry import Observer, RunLog
from ray_gossip.telemetry.curves import Curves
from tests.unit.telemetry_records import (
    TOTAL_STEPS,
    Clock,
    a_config,
    a_swarm,
    because,
    distance,
    ends_of_four,
    evaluation,
    finished,
    fold,
    lost,
    progress,
    report,
    sketches,
    started,
)


class TestConsensusDistance:
    def test_covers_all_live_peers_once_all_have_reported_the_round(self):
        state, before, after = a_swarm(), sketches(4, seed=4), sketches(4, seed=5)
        reports = [report(i, 1, before=before[i], after=after[i]) for i in range(4)]
        assert fold(state, reports[:3]) == []
        (complete,) = fold(state, reports[3:])
        assert complete.num_peers == 4
        assert complete.consensus_distance_before == pytest.approx(distance(*before))
        assert complete.consensus_distance == pytest.approx(distance(*after))
        assert state.last_round == complete

    def test_is_unchanged_by_a_round_that_did_not_average(self):
        state, (x, y) = a_swarm(2), sketches(2, seed=6)
        (complete,) = fold(state, [report(0, 1, before=x, outcome="failed"), report(1, 1, before=y, outcome="alone")])
        assert complete.consensus_distance == complete.consensus_distance_before == pytest.approx(distance(x, y))

    def test_does_not_wait_for_a_peer_that_skipped_the_round_or_died(self):
        x, y, z = sketches(3, seed=7)
        for late in (report(2, 2, before=z), lost(2)):
            state = a_swarm(3)
            assert fold(state, [report(0, 1, before=x), report(1, 1, before=y)]) == []
            (complete,) = fold(state, [late])
            assert (complete.round, complete.num_peers) == (1, 2)
            assert complete.consensus_distance == pytest.approx(distance(x, y))

    def test_counts_a_late_joiner_from_its_first_round(self):
        state, (x, y, z) = a_swarm(2), sketches(3, seed=10)
        first = fold(state, [report(0, 1, before=x), report(1, 1, before=y), started(2)])
        later = fold(state, [report(0, 2, before=x), report(1, 2, before=y), report(2, 2, before=z)])
        assert [complete.num_peers for complete in first + later] == [2, 3]

    def test_is_nan_if_a_peer_diverged(self):
        (complete,) = fold(a_swarm(2), [report(0, 1, before=(math.inf, 0.0)), report(1, 1, before=(0.0, 0.0))])
        assert math.isnan(complete.consensus_distance)

    def test_forgets_old_sketches_when_a_peer_stops_reporting(self):
        state, (x, y) = a_swarm(3), sketches(2, seed=11)
        complete = fold(state, (r for n in range(500) for r in (report(0, n, before=x), report(1, n, before=y))))
        assert len(complete) > 400


class TestSummary:
    def whole_run(self):
        ends = ends_of_four()
        return [
            *map(started, range(4)),
            *(progress(i, step, wall_time=at) for step, at in ((4, 1001.0), (TOTAL_STEPS, 1005.0)) for i in range(4)),
            *(report(i, 1) for i in range(4)),
            *(evaluation(i, TOTAL_STEPS, 0.9 + i / 100) for i in range(4)),
            *(evaluation(i, TOTAL_STEPS, 0.97, merged=True) for i in range(4)),
            *(finished(i, bytes_sent=1_500_000, sketch=ends[i]) for i in range(4)),
        ]

    def test_has_the_results_of_a_finished_run(self, write):
        log = write(self.whole_run())
        summary = log.write_summary(model=log.run_dir / "model.pt")
        assert summary == json.loads((log.run_dir / "summary.json").read_text())
        assert summary["consensus_distance"] == pytest.approx(distance(*ends_of_four()))
        expected = {
            "num_peers": 4,
            "merged_accuracy": 0.97,
            "merged_loss": 0.5,
            "peer_accuracy": [0.9, 0.91, 0.92, 0.93],
            "rounds": {"averaged": 4, "partial": 0, "alone": 0, "failed": 0},
            "final_outcome": ["averaged"] * 4,
            "samples_per_s": 4 * 36 * 32 / 4.0,
            "bytes_sent": 6_000_000,
            "averaged_bytes": 20_000,
            "peers_lost": [],
            "model": str(log.run_dir / "model.pt"),
        }
        assert {key: summary[key] for key in expected} == expected

    def test_counts_why_rounds_did_not_average(self, write):
        causes = ["scheduled alone", "scheduled alone", "the moon is full"]
        causes.append("no group of 3: peer-01 could not be reached; peer-02 did not come within 2.5 s")
        rounds = [because(report(0, number, outcome="alone"), cause) for number, cause in enumerate(causes)]
        found = write([started(0), *rounds]).write_summary()["causes"]
        assert sorted(found.values()) == [1, 1, 1, 2]
        assert found["scheduled alone"] == 2

    def test_names_a_lost_peer_and_its_cause(self, write):
        log = write([*map(started, range(4)), evaluation(2, 10, 0.5), report(2, 1, outcome="failed"), lost(2)])
        summary = log.write_summary()
        assert [(each["peer_index"], each["cause"]) for each in summary["peers_lost"]] == [(2, "its process died")]
        assert summary["peer_accuracy"] == [None] * 4
        assert summary["bytes_sent"] == 1_000_000, "bytes of a failed round count too"

    def test_omits_a_peer_that_left_unless_it_was_the_only_one(self, write):
        left = PeerLeft(peer_index=1, wall_time=1005.0, local_step=20)
        seen = [started(0), started(1), evaluation(1, 20, 0.3), progress(0, 40), progress(1, 20), left]
        summary = write([*seen, evaluation(0, 40, 0.9), finished(0)]).write_summary()
        assert summary["peer_accuracy"][:2] == [0.9, None]
        alone = write([started(1), evaluation(1, 20, 0.3), progress(1, 20), left]).write_summary()
        assert (alone["peer_accuracy"][1], alone["samples_per_s"]) == (0.3, 100.0)

    def test_measures_throughput_until_the_slowest_peer_is_done(self, write):
        begin = [*map(started, range(4)), *(progress(i, 1, wall_time=1000.0) for i in range(4))]
        fast, slow = [progress(i, 1001, wall_time=1010.0) for i in range(3)], progress(3, 1001, wall_time=1100.0)
        summary = write([*begin, *fast, lost(1), slow]).write_summary()  # a lost peer's samples count too
        assert summary["samples_per_s"] == 4 * 32_000 / 100

    def test_adds_up_the_time_of_a_resumed_run(self, tmp_path):
        observer = Observer(a_config())
        earlier = [started(0), progress(0, 10, wall_time=1600.0)]  # 600 s
        resumed = RunResumed(peer_index=-1, wall_time=5000.0, local_step=10, num_peers=4)
        for record in [*earlier, resumed, started(0, wall_time=5001.0), progress(0, 20, wall_time=5301.0)]:
            observer.see(record)
        now = time.time()
        with RunLog(tmp_path, observer, run_id="a-run", started_at=now) as log:
            log.write(replace(resumed, wall_time=now))
            assert 900 <= log.write_summary()["wall_s"] < 960

    def test_takes_the_merged_accuracy_from_a_peer_that_was_in_the_final_round(self, write):
        merged = [evaluation(0, 40, 0.5, merged=True), evaluation(1, 40, 0.9, merged=True)]
        log = write([started(0), started(1), *merged, finished(0, outcome="failed"), finished(1)])
        assert log.write_summary()["merged_accuracy"] == 0.9

    def test_has_the_partial_results_of_an_interrupted_run(self, write):
        x, y = sketches(2, seed=13)
        records = [started(0), started(1), progress(0, 10), report(0, 1, before=x), report(1, 1, before=y)]
        summary = write([*records, finished(0, sketch=x)]).write_summary()
        assert summary["merged_accuracy"] is None
        assert summary["model"] is None
        assert summary["consensus_distance"] == pytest.approx(distance(x, y)), "one final sketch gives no distance"

    def test_counts_the_bytes_of_a_replaced_peer_as_well(self, write):
        log = write([started(0), report(0, 1), lost(0), started(0), report(0, 2), finished(0, bytes_sent=1_500_000)])
        assert log.write_summary()["bytes_sent"] == 2_500_000


class TestLongRun:
    def points(self, records):
        state = a_swarm(2)
        curves = Curves(state)
        return [
            point
            for record in [progress(0, 1, wall_time=1000.0), *records]
            for each in (record, *state.fold(record))
            for point in curves.points(each)
        ]

    def test_thins_out_only_the_rounds_that_averaged(self):
        x, y = sketches(2, seed=1)

        def rounds(begin):
            """Returns 100 rounds, one per second. Peer 1 fails in half of them."""
            return [
                replace(each, wall_time=begin + number)
                for number in range(100)
                for each in (
                    report(0, number, before=x, after=x),
                    report(1, number, before=y, after=y, outcome="failed" if number % 2 else "averaged"),
                )
            ]

        for begin, num_drawn in ((1000.0, 100), (1000.0 + 24 * 3600, 10)):
            found = self.points(rounds(begin))
            outcomes = [point for point in found if point.tag == "round/outcome"]
            assert sum(point.run == "peer-00" for point in outcomes) == num_drawn
            assert sum(point.value == -2 for point in outcomes) == 50
            assert sum(point.tag == "swarm/consensus_distance" for point in found) == num_drawn

    def test_adds_few_images(self, tmp_path, monkeypatch):
        clock = Clock()
        monkeypatch.setattr(time, "monotonic", clock)
        with RunLog(tmp_path, Observer(a_config()), run_id="a") as log:
            for clock.now in (4 * 3600.0 + 31 * number for number in range(50)):
                log.write(report(0, 1))
        board = EventAccumulator(str(tmp_path / "swarm"), size_guidance={"images": 0})
        assert len(board.Reload().Images("swarm/who_met_whom")) == 3  # every 13 minutes, and at the end
