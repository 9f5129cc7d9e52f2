"""The state of a run, and the files that it writes: events, curves and the summary."""

import dataclasses
import itertools
import json
import math
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.custom_scalar.layout_pb2 import Layout

from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.driver.resume import check_no_earlier_checkpoints
from ray_gossip.events.records import PeerLeft, Record, RunResumed
from ray_gossip.telemetry.earlier_runs import archive_earlier_attempt, has_untrained_run, remove_untrained_run
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.curves import CurveBuilder, custom_scalars_layout
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import (
    NUM_PEERS,
    TOTAL_STEPS,
    Clock,
    a_config,
    a_swarm,
    accumulated,
    because,
    curve,
    distance,
    ends_of_four,
    evaluation,
    events,
    finished,
    fold,
    lost,
    progress,
    report,
    reported,
    sketches,
    started,
    usage,
)


class TestEventLog:
    def test_run_log_writes_config_and_all_records_in_order(self, write):
        log = write([started(0), progress(0, 10), report(0, 1, outcome="failed"), lost(0)])
        lines = events(log.run_dir)
        assert [line["event"] for line in lines] == ["PeerStarted", "Progress", "RoundReport", "PeerLost"]
        assert [line["cause"] for line in lines[2:]] == ["a groupmate died", "its process died"]
        assert load(log.run_dir / "config.yaml") == a_config()

    def test_event_log_stores_consensus_distance_but_no_sketches(self, write):
        x, y = sketches(2, seed=1)
        log = write([started(0), started(1), report(0, 1, before=x, after=x), report(1, 1, before=y, after=x)])
        assert not any(key.startswith("sketch") for line in events(log.run_dir) for key in line)
        complete = events(log.run_dir)[-1]
        assert complete["event"] == "SwarmRound"
        assert complete["consensus_distance_before"] == pytest.approx(distance(x, y))
        assert complete["contraction"] == 0.0

    def test_departed_external_peer_is_not_logged_as_lost(self, write):
        left = PeerLeft(peer_index=5, wall_time=1003.0, local_step=10)
        log = write([started(0), finished(0), started(5), left, lost(5), lost(0)])
        assert [line["peer_index"] for line in events(log.run_dir) if line["event"] == "PeerLost"] == [0]

    def test_nan_loss_is_logged_as_null_and_plotted_as_nan(self, write):
        log = write([*map(started, range(2)), progress(0, 10, loss=math.nan), progress(1, 10, loss=2.0)])
        assert [line["loss"] for line in events(log.run_dir)[2:]] == [None, 2.0]
        assert math.isnan(curve(log, "peer-00", "train/loss")[0][1])
        assert curve(log, "swarm", "train/loss") == [(10, 2.0)]

    def test_swarm_curve_reaches_last_step_only_with_all_peers(self, write):
        steps = [progress(0, 99), progress(1, 100), finished(1), progress(0, 100)]
        log = write([started(0), started(1), *steps])
        assert [step for step, _ in curve(log, "swarm", "train/loss")] == [99, 100]

    def test_event_log_and_curves_are_flushed_after_every_record(self, tmp_path):
        with RunLog(tmp_path, Observer(a_config()), run_id="a-run") as log:
            for step in range(50):  # nothing stays in a buffer, which kill -9 would lose
                log.write(progress(0, step))
                assert events(tmp_path)[-1]["local_step"] == step
                assert curve(log, "peer-00", "train/loss")[-1] == (step, 1.0)


class TestTensorBoard:
    def test_tensorboard_plots_each_peer_and_swarm_mean_min_max(self, write):
        trained = [progress(0, 10, loss=1.0), progress(0, 20, loss=2.0), progress(1, 10, loss=4.0)]
        log = write([*map(started, range(2)), *trained, evaluation(0, 20, 0.5), evaluation(1, 20, 0.75)])
        assert curve(log, "peer-00", "train/loss") == [(10, 1.0), (20, 2.0)]
        assert curve(log, "swarm", "train/loss") == [(15, 3.0)]
        assert curve(log, "swarm", "bands/train/loss_min") == [(15, 2.0)]
        assert curve(log, "swarm", "bands/train/loss_max") == [(15, 4.0)]
        assert curve(log, "swarm", "eval/accuracy") == [(20, 0.625)]
        assert curve(log, "swarm", "swarm/samples_per_s") == [(15, 200.0)]

    def test_tensorboard_plots_custom_metrics_and_omits_missing_accuracy(self, write):
        own = [evaluation(peer, 20, None, metrics={"mae": 0.5 + 0.25 * peer}) for peer in range(2)]
        log = write([*map(started, range(2)), *own, evaluation(1, 40, None, merged=True, metrics={"mae": 0.25})])
        assert curve(log, "peer-01", "eval/mae") == [(20, 0.75)]
        assert curve(log, "swarm", "eval/mae") == [(20, 0.625)]
        assert curve(log, "peer-01", "merged/mae") == [(40, 0.25)]
        assert curve(log, "swarm", "eval/accuracy") == curve(log, "peer-01", "merged/accuracy") == []
        assert log.write_summary()["merged_accuracy"] is None

    def test_swarm_curves_continue_after_peer_is_lost(self, write):
        replacement = [started(1), progress(1, 2)]  # which begins at step 0
        log = write([*map(started, range(2)), progress(0, 10), lost(1), progress(0, 20), *replacement, progress(0, 30)])
        assert curve(log, "swarm", "swarm/peers") == [(0, 1), (0, 2), (10, 1), (20, 1), (20, 2), (20, 2)]
        assert [step for step, _ in curve(log, "swarm", "train/loss")] == [20, 20], "the x axis never goes back"

    def test_class_distribution_is_plotted_once_all_peers_are_started_or_lost(self, write):
        three = [dataclasses.replace(started(i), class_counts=(10 * i, 5, 0)) for i in range(3)]
        for more, is_shown in (([], False), ([lost(3), lost(2)], True)):
            images = accumulated(write([*three, *more]), "swarm").Tags()["images"]
            assert ("swarm/classes_of_peers" in images) == is_shown


class TestSwarmState:
    def test_swarm_state_accepts_earlier_rounds_after_all_peers_restart(self):
        state, ends = a_swarm(2), sketches(2, seed=1)
        early, late = ([report(i, number, before=end) for i, end in enumerate(ends)] for number in (3, 7))
        assert [each.round for each in fold(state, late + early)] == [7]
        assert [each.round for each in fold(state, [lost(0), lost(1), started(0), started(1), *early])] == [3]

    def test_lost_peer_keeps_lost_status_until_replaced(self):
        state = a_swarm()
        fold(state, [progress(2, 10), lost(2), progress(2, 20)])  # a dead peer's last record may arrive late
        assert state.peers[2].status == "lost"
        fold(state, [started(2)])
        assert (state.peers[2].status, state.peers[2].local_step) == ("starting", 0)


class TestFinalCurvePoints:
    def test_final_curve_points_include_totals_and_early_finishing_peer(self, write):
        records = [*map(started, range(4)), *(progress(peer, 100) for peer in range(4))]
        records += [evaluation(0, 200, 0.6), progress(0, 200)]  # the others evaluate later, when it reports no more
        records += [record for peer in (1, 2, 3) for record in (progress(peer, 200), report(peer, 9))]
        records += [evaluation(peer, 200, 0.4) for peer in (1, 2, 3)]
        ends = ends_of_four()
        records += [finished(peer, bytes_sent=1_500_000, sketch=ends[peer]) for peer in range(4)]
        log = write(records)
        last_points = {
            "swarm/sent_mb": 6.0,
            "swarm/rounds_averaged": 3,
            "eval/accuracy": 0.45,
            "swarm/consensus_distance": distance(*ends),  # after the final rounds
        }
        for tag, value in last_points.items():
            step, last = curve(log, "swarm", tag)[-1]
            assert step == 200
            assert last == pytest.approx(value), tag

    def test_final_curve_points_include_last_report_of_slower_peer(self, write):
        records = [*map(started, range(2)), reported(0, 100, 0.8), reported(0, 200, 0.9)]
        records += [reported(1, 100, 0.4), reported(1, 200, 0.5)]
        log = write([*records, progress(0, 200), progress(1, 200), finished(0), finished(1)])
        steps, values = zip(*curve(log, "swarm", "accuracy"), strict=True)
        assert steps == (150, 200)
        assert values == pytest.approx((0.65, 0.7))
        assert [value for _, value in curve(log, "swarm", "bands/accuracy_min")] == pytest.approx([0.4, 0.5])

    def test_final_curve_points_do_not_wait_for_external_peer(self, write):
        external, initial = NUM_PEERS, range(NUM_PEERS)
        merged = [evaluation(peer, TOTAL_STEPS, 0.9, merged=True) for peer in initial]
        log = write([*map(started, [*initial, external]), *merged, *map(finished, initial)])
        assert curve(log, "swarm", "merged/accuracy")
        assert curve(log, "swarm", "swarm/sent_mb")


def test_curves_rewind_to_checkpoint_when_swarm_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "ray_gossip.telemetry.outputs.event_file._NUMBERS", itertools.count(8)
    )  # file 10 must sort after file 9
    with RunLog(tmp_path / "run", Observer(a_config(1)), run_id="a") as log:
        for record in (started(0), progress(0, 10), progress(0, 30), lost(0)):
            log.write(record)
        log.rewind_curves({"swarm": 20, "peer-00": 20})
        for record in (started(0), progress(0, 25), progress(0, 40)):
            log.write(record)
    for run in ("swarm", "peer-00"):
        assert [step for step, _ in curve(log, run, "train/loss")] == [10, 25, 40]


def test_tensorboard_layout_references_only_existing_curves(write):
    x, y = sketches(2, seed=5)
    for train, accuracy, metrics in (
        ({}, 0.9, {}),
        ({"loss": "mse", "metrics": {"mae": "my:mae"}}, None, {"mae": 0.5}),
    ):
        layout = Layout.FromString(custom_scalars_layout(parse({"train": train})).tensor.string_val[0])
        of_peers = [(progress(i, 10), evaluation(i, 10, accuracy, metrics=metrics), usage(i, 10)) for i in range(2)]
        rounds = [report(0, 1, before=x, after=x), replace(report(1, 1, before=y, after=y), bits=2, fragment_share=1.0)]
        log = write([*map(started, range(2)), *itertools.chain(*of_peers), *rounds])
        of_swarm, of_peer = (accumulated(log, run).Tags()["scalars"] for run in ("swarm", "peer-01"))
        charts = [chart for category in layout.category for chart in category.chart]
        assert any(("mae" if metrics else "accuracy") in chart.title for chart in charts)
        for chart in charts:
            series = [tag for each in chart.margin.series for tag in (each.value, each.lower, each.upper)]
            assert set(series) <= set(of_swarm), chart.title
            for pattern in chart.multiline.tag:
                tags = of_peer if "by peer" in chart.title else of_swarm
                assert any(re.search(pattern, tag) for tag in tags), (chart.title, pattern)


class TestConsensusDistance:
    def test_consensus_distance_is_computed_once_all_peers_report_round(self):
        state, before, after = a_swarm(), sketches(4, seed=4), sketches(4, seed=5)
        reports = [report(i, 1, before=before[i], after=after[i]) for i in range(4)]
        assert fold(state, reports[:3]) == []
        (complete,) = fold(state, reports[3:])
        assert complete.num_peers == 4
        assert complete.consensus_distance_before == pytest.approx(distance(*before))
        assert complete.consensus_distance == pytest.approx(distance(*after))
        assert state.last_round == complete

    def test_consensus_distance_is_unchanged_by_round_without_averaging(self):
        state, (x, y) = a_swarm(2), sketches(2, seed=6)
        (complete,) = fold(state, [report(0, 1, before=x, outcome="failed"), report(1, 1, before=y, outcome="alone")])
        assert complete.consensus_distance == complete.consensus_distance_before == pytest.approx(distance(x, y))

    def test_consensus_distance_does_not_wait_for_skipping_or_lost_peer(self):
        x, y, z = sketches(3, seed=7)
        for late in (report(2, 2, before=z), lost(2)):
            state = a_swarm(3)
            assert fold(state, [report(0, 1, before=x), report(1, 1, before=y)]) == []
            (complete,) = fold(state, [late])
            assert (complete.round, complete.num_peers) == (1, 2)
            assert complete.consensus_distance == pytest.approx(distance(x, y))

    def test_consensus_distance_includes_new_peer_from_first_reported_round(self):
        state, (x, y, z) = a_swarm(2), sketches(3, seed=10)
        first = fold(state, [report(0, 1, before=x), report(1, 1, before=y), started(2)])
        later = fold(state, [report(0, 2, before=x), report(1, 2, before=y), report(2, 2, before=z)])
        assert [complete.num_peers for complete in first + later] == [2, 3]

    def test_consensus_distance_is_nan_when_peer_diverges(self):
        (complete,) = fold(a_swarm(2), [report(0, 1, before=(math.inf, 0.0)), report(1, 1, before=(0.0, 0.0))])
        assert math.isnan(complete.consensus_distance)

    def test_consensus_distance_is_still_computed_when_peer_stops_reporting(self):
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

    def test_summary_contains_results_of_finished_run(self, write):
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

    def test_summary_counts_causes_of_rounds_without_averaging(self, write):
        causes = ["scheduled alone", "scheduled alone", "the moon is full"]
        causes.append("no group of 3: peer-01 could not be reached; peer-02 did not come within 2.5 s")
        rounds = [because(report(0, number, outcome="alone"), cause) for number, cause in enumerate(causes)]
        found = write([started(0), *rounds]).write_summary()["causes"]
        assert sorted(found.values()) == [1, 1, 1, 2]
        assert found["scheduled alone"] == 2

    def test_summary_lists_lost_peer_with_cause(self, write):
        log = write([*map(started, range(4)), evaluation(2, 10, 0.5), report(2, 1, outcome="failed"), lost(2)])
        summary = log.write_summary()
        assert [(each["peer_index"], each["cause"]) for each in summary["peers_lost"]] == [(2, "its process died")]
        assert summary["peer_accuracy"] == [None] * 4
        assert summary["bytes_sent"] == 1_000_000, "bytes of a failed round count too"

    def test_summary_omits_departed_peer_except_in_single_peer_run(self, write):
        left = PeerLeft(peer_index=1, wall_time=1005.0, local_step=20)
        seen = [started(0), started(1), evaluation(1, 20, 0.3), progress(0, 40), progress(1, 20), left]
        summary = write([*seen, evaluation(0, 40, 0.9), finished(0)]).write_summary()
        assert summary["peer_accuracy"][:2] == [0.9, None]
        alone = write([started(1), evaluation(1, 20, 0.3), progress(1, 20), left]).write_summary()
        assert (alone["peer_accuracy"][1], alone["samples_per_s"]) == (0.3, 100.0)

    def test_summary_measures_throughput_until_slowest_peer_finishes(self, write):
        begin = [*map(started, range(4)), *(progress(i, 1, wall_time=1000.0) for i in range(4))]
        fast, slow = [progress(i, 1001, wall_time=1010.0) for i in range(3)], progress(3, 1001, wall_time=1100.0)
        summary = write([*begin, *fast, lost(1), slow]).write_summary()  # a lost peer's samples count too
        assert summary["samples_per_s"] == 4 * 32_000 / 100

    def test_summary_keeps_the_metrics_from_before_a_resume(self, write):
        resumed = RunResumed(peer_index=-1, wall_time=5000.0, local_step=10, num_peers=4)
        report = reported(0, 10, 0.5)
        assert write([started(0), report, resumed, started(0)]).write_summary()["reported"] == report.metrics

    def test_summary_leaves_out_the_last_metrics_of_a_lost_peer(self, write):
        records = [started(0), started(1), reported(1, 5, 0.1), lost(1), reported(0, 10, 0.9)]
        assert write(records).write_summary()["reported"] == {"accuracy": 0.9}

    def test_summary_adds_up_wall_time_across_resumes(self, tmp_path):
        observer = Observer(a_config())
        earlier = [started(0), progress(0, 10, wall_time=1600.0)]  # 600 s
        resumed = RunResumed(peer_index=-1, wall_time=5000.0, local_step=10, num_peers=4)
        for record in [*earlier, resumed, started(0, wall_time=5001.0), progress(0, 20, wall_time=5301.0)]:
            observer.observe(record)
        now = time.time()
        with RunLog(tmp_path, observer, run_id="a-run", started_at=now) as log:
            log.write(replace(resumed, wall_time=now))
            assert 900 <= log.write_summary()["wall_s"] < 960

    def test_summary_takes_averaged_model_accuracy_from_peer_whose_final_round_succeeded(self, tmp_path):
        merged = [evaluation(0, 40, 0.5, merged=True), evaluation(1, 40, 0.9, merged=True)]
        with RunLog(tmp_path, Observer(a_config()), run_id="a-run") as log:
            for record in [started(0), started(1), *merged, finished(0, outcome="failed"), finished(1)]:
                log.write(record)
            assert log.write_summary()["merged_accuracy"] == 0.9

    def test_summary_contains_partial_results_of_interrupted_run(self, write):
        x, y = sketches(2, seed=13)
        records = [started(0), started(1), progress(0, 10), report(0, 1, before=x), report(1, 1, before=y)]
        summary = write([*records, finished(0, sketch=x)]).write_summary()
        assert summary["merged_accuracy"] is None
        assert summary["model"] is None
        assert summary["consensus_distance"] == pytest.approx(distance(x, y)), "one final sketch gives no distance"

    def test_summary_includes_bytes_sent_by_replaced_peer(self, write):
        log = write([started(0), report(0, 1), lost(0), started(0), report(0, 2), finished(0, bytes_sent=1_500_000)])
        assert log.write_summary()["bytes_sent"] == 2_500_000


class TestLongRunDownsampling:
    def points(self, records):
        state = a_swarm(2)
        curves = CurveBuilder(state)
        return [
            (points.run, tag, value)
            for record in [progress(0, 1, wall_time=1000.0), *records]
            for each in (record, *state.apply_record(record))
            for points in curves.points_for_record(each)
            for tag, value in points.values.items()
        ]

    def test_curves_show_one_successful_round_a_second(self):
        (x,) = sketches(1, seed=1)
        rounds = [replace(report(0, number, before=x, after=x), wall_time=1100 + number / 16) for number in range(160)]
        assert sum(tag == "round/outcome" for _, tag, _ in self.points(rounds)) == 10

    def test_curves_of_long_run_thin_out_successful_rounds_but_keep_all_failed_rounds(self):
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
            assert sum((run, tag) == ("peer-00", "round/outcome") for run, tag, _ in found) == num_drawn
            assert found.count(("peer-01", "round/outcome", -2)) == 50
            assert sum(tag == "swarm/consensus_distance" for _, tag, _ in found) == num_drawn

    def test_long_run_logs_tensorboard_images_infrequently(self, tmp_path, monkeypatch):
        clock = Clock()
        monkeypatch.setattr(time, "monotonic", clock)
        with RunLog(tmp_path, Observer(a_config()), run_id="a") as log:
            for clock.now in (4 * 3600.0 + 31 * number for number in range(50)):
                log.write(report(0, 1))
        board = EventAccumulator(str(tmp_path / "swarm"), size_guidance={"images": 0})
        assert len(board.Reload().Images("swarm/who_met_whom")) == 3  # every 13 minutes, and at the end


def a_run(folder: Path, records: Sequence[Record], *, has_ended: bool = True) -> None:
    with RunLog(folder, Observer(a_config()), run_id="a-run") as log:
        for record in records:
            log.write(record)
        if has_ended:
            log.write_summary()


def test_removing_run_that_never_trained_keeps_user_files(tmp_path: Path) -> None:
    a_run(tmp_path, [started(0), lost(0)])
    for name in ("notes.txt", "peer-review/comments.txt", "swarm/honey.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("mine")
    assert has_untrained_run(tmp_path)
    remove_untrained_run(tmp_path)
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {"notes.txt", "peer-review/comments.txt", "swarm/honey.txt"}
    assert not (tmp_path / "peer-00").exists()


@pytest.mark.parametrize("record", [progress(0, 1), evaluation(0, 1, 0.5), report(0, 1), finished(0)], ids=repr)
def test_run_with_training_records_is_not_cleared(tmp_path: Path, record: Record) -> None:
    a_run(tmp_path, [started(0), record, lost(0)])
    before = sorted(tmp_path.rglob("*"))
    remove_untrained_run(tmp_path)
    assert sorted(tmp_path.rglob("*")) == before


def test_running_or_unreadable_run_is_not_cleared(tmp_path: Path) -> None:
    a_run(tmp_path / "begun", [started(0)], has_ended=False)
    assert not has_untrained_run(tmp_path / "begun")
    assert not has_untrained_run(tmp_path / "none")
    a_run(tmp_path / "torn", [started(0)])
    with (tmp_path / "torn" / "events.jsonl").open("a") as events:
        events.write("{not json\n")
    remove_untrained_run(tmp_path / "torn")
    assert (tmp_path / "torn" / "summary.json").exists()


@pytest.mark.parametrize("events", [None, '{"event": "click"}\n', "[1]\n"])
def test_archiving_does_nothing_in_folder_without_run(tmp_path: Path, events: str | None) -> None:
    for name in ("config.yaml", "model.pt", "swarm/honey.txt", "checkpoints/000000100/mine"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("mine")
    if events is not None:
        (tmp_path / "events.jsonl").write_text(events)
    before = sorted(tmp_path.rglob("*"))
    archive_earlier_attempt(tmp_path, with_checkpoints=True)
    assert sorted(tmp_path.rglob("*")) == before


def test_archiving_moves_only_run_files_and_checkpoints(tmp_path: Path) -> None:
    a_run(tmp_path, [started(0), progress(0, 1)])
    (tmp_path / "checkpoints" / "000000100").mkdir(parents=True)
    (tmp_path / "attempt-2").mkdir()
    for name in ("swarm/honey.txt", "result.json"):  # the latter is Tune's
        (tmp_path / name).write_text("mine")
    for _ in range(2):
        archive_earlier_attempt(tmp_path, with_checkpoints=True)
    check_no_earlier_checkpoints(str(tmp_path / "checkpoints"))  # otherwise a retried trial would be refused
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert {path for path in left if not path.startswith("attempt-1/")} == {"swarm/honey.txt", "result.json"}
    assert {"attempt-1/events.jsonl", "attempt-1/config.yaml", "attempt-1/summary.json"} < left
    assert any(path.startswith("attempt-1/peer-00/events.out.tfevents") for path in left)
