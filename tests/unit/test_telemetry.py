"""The state of a run, and the files that it writes: events, curves and the summary."""

import dataclasses
import itertools
import math
import re

import pytest
from tensorboard.plugins.custom_scalar.layout_pb2 import Layout

from ray_gossip.config import load, parse
from ray_gossip.records import PeerLeft
from ray_gossip.telemetry import Observer, RunLog
from ray_gossip.telemetry.curves import custom_scalars
from tests.unit.telemetry_records import (
    NUM_PEERS,
    TOTAL_STEPS,
    a_config,
    a_swarm,
    accumulated,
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
    def test_holds_every_record_in_order_beside_the_config(self, write):
        log = write([started(0), progress(0, 10), report(0, 1, outcome="failed"), lost(0)])
        lines = events(log.run_dir)
        assert [line["event"] for line in lines] == ["PeerStarted", "Progress", "RoundReport", "PeerLost"]
        assert [line["cause"] for line in lines[2:]] == ["a groupmate died", "its process died"]
        assert load(log.run_dir / "config.yaml") == a_config()

    def test_holds_the_consensus_distance_but_no_sketches(self, write):
        x, y = sketches(2, seed=1)
        log = write([started(0), started(1), report(0, 1, before=x, after=x), report(1, 1, before=y, after=x)])
        assert not any(key.startswith("sketch") for line in events(log.run_dir) for key in line)
        complete = events(log.run_dir)[-1]
        assert complete["event"] == "SwarmRound"
        assert complete["consensus_distance_before"] == pytest.approx(distance(x, y))
        assert complete["contraction"] == 0.0

    def test_does_not_report_an_external_peer_as_lost_after_it_left(self, write):
        left = PeerLeft(peer_index=5, wall_time=1003.0, local_step=10)
        log = write([started(0), finished(0), started(5), left, lost(5), lost(0)])
        assert [line["peer_index"] for line in events(log.run_dir) if line["event"] == "PeerLost"] == [0]

    def test_writes_a_nan_loss_as_null_and_plots_it_as_nan(self, write):
        log = write([*map(started, range(2)), progress(0, 10, loss=math.nan), progress(1, 10, loss=2.0)])
        assert [line["loss"] for line in events(log.run_dir)[2:]] == [None, 2.0]
        assert math.isnan(curve(log, "peer-00", "train/loss")[0][1])
        assert curve(log, "swarm", "train/loss") == [(10, 2.0)]

    def test_is_readable_to_the_last_record_while_the_run_goes_on(self, tmp_path):
        with RunLog(tmp_path, Observer(a_config()), run_id="a-run") as log:
            for step in range(50):  # nothing stays in a buffer, which kill -9 would lose
                log.write(progress(0, step))
                assert events(tmp_path)[-1]["local_step"] == step
                assert curve(log, "peer-00", "train/loss")[-1] == (step, 1.0)


class TestTensorBoard:
    def test_plots_each_peer_and_the_mean_and_extremes_of_the_swarm(self, write):
        trained = [progress(0, 10, loss=1.0), progress(0, 20, loss=2.0), progress(1, 10, loss=4.0)]
        log = write([*map(started, range(2)), *trained, evaluation(0, 20, 0.5), evaluation(1, 20, 0.75)])
        assert curve(log, "peer-00", "train/loss") == [(10, 1.0), (20, 2.0)]
        assert curve(log, "swarm", "train/loss") == [(15, 3.0)]
        assert curve(log, "swarm", "bands/train/loss_min") == [(15, 2.0)]
        assert curve(log, "swarm", "bands/train/loss_max") == [(15, 4.0)]
        assert curve(log, "swarm", "eval/accuracy") == [(20, 0.625)]
        assert curve(log, "swarm", "swarm/samples_per_s") == [(15, 200.0)]

    def test_plots_custom_metrics_and_omits_a_missing_accuracy(self, write):
        own = [evaluation(peer, 20, None, metrics={"mae": 0.5 + 0.25 * peer}) for peer in range(2)]
        log = write([*map(started, range(2)), *own, evaluation(1, 40, None, merged=True, metrics={"mae": 0.25})])
        assert curve(log, "peer-01", "eval/mae") == [(20, 0.75)]
        assert curve(log, "swarm", "eval/mae") == [(20, 0.625)]
        assert curve(log, "peer-01", "merged/mae") == [(40, 0.25)]
        assert curve(log, "swarm", "eval/accuracy") == curve(log, "peer-01", "merged/accuracy") == []
        assert log.write_summary()["merged_accuracy"] is None

    def test_continues_the_swarm_curves_when_a_peer_is_lost(self, write):
        replacement = [started(1), progress(1, 2)]  # which begins at step 0
        log = write([*map(started, range(2)), progress(0, 10), lost(1), progress(0, 20), *replacement, progress(0, 30)])
        assert curve(log, "swarm", "swarm/peers") == [(0, 1), (0, 2), (10, 1), (20, 1), (20, 2), (20, 2)]
        assert [step for step, _ in curve(log, "swarm", "train/loss")] == [20, 20], "the x axis never goes back"

    def test_shows_the_classes_in_all_shards_once_every_peer_has_started_or_is_lost(self, write):
        three = [dataclasses.replace(started(i), class_counts=(10 * i, 5, 0)) for i in range(3)]
        for more, is_shown in (([], False), ([lost(3), lost(2)], True)):
            images = accumulated(write([*three, *more]), "swarm").Tags()["images"]
            assert ("swarm/classes_of_peers" in images) == is_shown


class TestSwarmState:
    def test_accepts_earlier_rounds_after_all_peers_restart(self):
        state, ends = a_swarm(2), sketches(2, seed=1)
        early, late = ([report(i, number, before=end) for i, end in enumerate(ends)] for number in (3, 7))
        assert [each.round for each in fold(state, late + early)] == [7]
        assert [each.round for each in fold(state, [lost(0), lost(1), started(0), started(1), *early])] == [3]

    def test_a_lost_peer_stays_lost_until_it_is_replaced(self):
        state = a_swarm()
        fold(state, [progress(2, 10), lost(2), progress(2, 20)])  # a dead peer's last record may arrive late
        assert state.peers[2].status == "lost"
        fold(state, [started(2)])
        assert (state.peers[2].status, state.peers[2].local_step) == ("starting", 0)


class TestFinalPoints:
    def test_include_the_totals_and_every_peer_even_if_one_finished_early(self, write):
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

    def test_include_the_last_report_of_a_slower_loop(self, write):
        records = [*map(started, range(2)), reported(0, 100, 0.8), reported(0, 200, 0.9)]
        records += [reported(1, 100, 0.4), reported(1, 200, 0.5)]
        log = write([*records, progress(0, 200), progress(1, 200), finished(0), finished(1)])
        steps, values = zip(*curve(log, "swarm", "accuracy"), strict=True)
        assert steps == (150, 200)
        assert values == pytest.approx((0.65, 0.7))
        assert [value for _, value in curve(log, "swarm", "bands/accuracy_min")] == pytest.approx([0.4, 0.5])

    def test_do_not_wait_for_an_external_peer(self, write):
        external, initial = NUM_PEERS, range(NUM_PEERS)
        merged = [evaluation(peer, TOTAL_STEPS, 0.9, merged=True) for peer in initial]
        log = write([*map(started, [*initial, external]), *merged, *map(finished, initial)])
        assert curve(log, "swarm", "merged/accuracy")
        assert curve(log, "swarm", "swarm/sent_mb")


def test_curves_continue_from_the_checkpoint_that_all_peers_restart_from(tmp_path, monkeypatch):
    monkeypatch.setattr("ray_gossip.telemetry.log._NUMBERS", itertools.count(8))  # file 10 must sort after file 9
    with RunLog(tmp_path / "run", Observer(a_config(1)), run_id="a") as log:
        for record in (started(0), progress(0, 10), progress(0, 30), lost(0)):
            log.write(record)
        log.go_back({"swarm": 20, "peer-00": 20})
        for record in (started(0), progress(0, 25), progress(0, 40)):
            log.write(record)
    for run in ("swarm", "peer-00"):
        assert [step for step, _ in curve(log, run, "train/loss")] == [10, 25, 40]


def test_the_layout_names_only_existing_curves(write):
    x, y = sketches(2, seed=5)
    for train, accuracy, metrics in (
        ({}, 0.9, {}),
        ({"loss": "mse", "metrics": {"mae": "my:mae"}}, None, {"mae": 0.5}),
    ):
        layout = Layout.FromString(custom_scalars(parse({"train": train})).tensor.string_val[0])
        of_peers = [(progress(i, 10), evaluation(i, 10, accuracy, metrics=metrics), usage(i, 10)) for i in range(2)]
        rounds = [report(0, 1, before=x, after=x), report(1, 1, before=y, after=y)]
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
