"""Long runs and large swarms: peers sum up most rounds, and readers skip most of the log."""

import io
import json
import math
import random
from collections import Counter
from dataclasses import replace

import pytest
from rich.console import Console

from ray_gossip import cli
from ray_gossip.cli.plan.measurement import measure_run
from ray_gossip.cli.status import status_as_json
from ray_gossip.config.schema import parse
from ray_gossip.events.causes import Cause, Code, describe_causes
from ray_gossip.events.records import NUM_DETAILED_PEERS, Fault, RoundReport, RoundSummary, RunResumed
from ray_gossip.loop.round_sampling import RoundSampler
from ray_gossip.swarm.link.external_records import pack_record, unpack_record
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import peer_table
from ray_gossip.telemetry.outputs.status_text import format_status_line
from ray_gossip.telemetry.recovery import RecoveryTracker
from ray_gossip.telemetry.replay import replay_run, restore_observer
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.telemetry.state.swarm_state import SwarmRound, SwarmState
from tests.unit.telemetry_records import a_swarm, evaluation, events, finished, fold, lost, progress, report, started

DAY_S = 24 * 3600.0
ROUNDS_PER_REPORT = 100  # ten seconds


def config_of(num_peers, **gossip):
    return parse({"swarm": {"num_peers": num_peers}, "gossip": gossip, "train": {"local_steps": 10**9}})


def a_round(peer, number, *causes):
    """Returns a round of a swarm that has one after every ten steps, ten times a second."""
    usual = report(peer, number, before=(float(peer),), outcome="failed" if causes else "averaged")
    return replace(usual, wall_time=1000 + number / 10, blocked_s=0.001, causes=causes, cause=describe_causes(causes))


def sometimes_failing(peer, number):
    draw = random.Random(1000 * number + peer)
    causes = (Cause(Code.NO_GROUP, "2"), Cause(Code.BUSY, draw.choice("12"), draw.randrange(4)))
    return a_round(peer, number, *(causes if draw.random() < 0.05 else ()))


def long_run(config, make_round, *, num_reports=12, age_s=DAY_S):
    """Returns the records that the peers send."""
    peers = range(config.swarm.num_peers)
    samplers = [RoundSampler(config, peer_index=peer, num_peers=len(peers)) for peer in peers]
    sent = [*map(started, peers)]
    for first in range(0, num_reports * ROUNDS_PER_REPORT, ROUNDS_PER_REPORT):
        for peer in peers:
            rounds = [make_round(peer, number) for number in range(first, first + ROUNDS_PER_REPORT)]
            last = progress(peer, rounds[-1].local_step, wall_time=rounds[-1].wall_time)
            sent += samplers[peer].summarize_omitted_rounds([*rounds, last], age_s=age_s)
    return sent


def observe_all(config, records):
    observer = Observer(config)
    for record in records:
        observer.observe(record)
    return observer


def write(run_dir, config, records):
    with RunLog(run_dir, observer := Observer(config), run_id="a") as log:
        for record in records:
            log.write(record)
    return observer.state


def reported_rounds(num_peers, *, rounds_per_s, age_s, faults_per_hour=0):
    """Returns the numbers of those of its 3,000 rounds that a peer reports in full."""
    config = parse({"swarm": {"num_peers": num_peers}, "faults": {"per_peer_hour": faults_per_hour}})
    rounds = [replace(a_round(0, number), wall_time=number / rounds_per_s) for number in range(3000)]
    sent = RoundSampler(config, peer_index=0, num_peers=num_peers).summarize_omitted_rounds(rounds, age_s=age_s)
    return [record.round for record in sent if isinstance(record, RoundReport)]


@pytest.mark.parametrize(("num_peers", "rounds_per_s"), [(2, 20), (8, 20), (16, 10), (100, 1)])
def test_young_run_with_few_rounds_reports_every_round(num_peers, rounds_per_s):
    assert reported_rounds(num_peers, rounds_per_s=rounds_per_s, age_s=599) == [*range(3000)]


@pytest.mark.parametrize(
    ("num_peers", "age_s", "faults_per_hour", "swarm_reports_per_s"),
    [(2, 1, 0, 50), (64, 1, 0, 200), (1000, 1, 0, 200), (64, DAY_S, 1, 200), (64, DAY_S, 0, 6.4)],
)
def test_rate_of_full_reports_is_limited_at_100_rounds_per_second(
    num_peers, age_s, faults_per_hour, swarm_reports_per_s
):
    numbers = reported_rounds(num_peers, rounds_per_s=100, age_s=age_s, faults_per_hour=faults_per_hour)
    in_last_20_s = sum(number >= 1000 for number in numbers)
    assert in_last_20_s == pytest.approx(20 * swarm_reports_per_s / num_peers, rel=0.02, abs=1)


def test_small_swarm_reports_all_early_rounds_at_any_rate():
    assert reported_rounds(4, rounds_per_s=100, age_s=1)[:250] == [*range(250)]


def test_recovery_report_counts_summarized_rounds():
    def make_round(peer, number):
        return a_round(peer, number, *[Cause(Code.SILENT, peer_index=3)] * (peer == 0 and number % 4 == 0))

    kill = Fault(peer_index=3, wall_time=999.0, kind="kill", for_s=0.0)
    sent = long_run(config_of(4), make_round)
    tracker = RecoveryTracker()
    for record in [*sent[:4], kill, *sent[4:]]:
        tracker.observe(record)
    recovery = tracker.report()
    assert (recovery["rounds_lost"], recovery["participation"]) == (300, 15 / 16)


def test_plan_measures_run_from_sample_of_its_rounds(tmp_path):
    config = config_of(4)
    write(tmp_path, config, long_run(config, a_round))
    found = measure_run(tmp_path, bytes_per_s=1e9, peers_per_node=1)
    assert (found.interval_s, found.there.step_s) == pytest.approx((0.1, 0.0099))


def test_round_summaries_give_same_counts_as_full_reports():
    config = config_of(4)
    sent = long_run(config, sometimes_failing)
    summed, single = observe_all(config, sent), observe_all(config, long_run(config, sometimes_failing, age_s=0))
    assert len(sent) < 4 * 12 * 4
    assert single.state.rounds["failed"] > 100
    for name in ("rounds", "causes", "bytes_sent", "pair_counts"):
        assert getattr(summed.state, name) == getattr(single.state, name), name
    assert summed.state.round_totals.bad_by_peer == single.state.round_totals.bad_by_peer
    assert summed.state.round_totals.by_peer == single.state.round_totals.by_peer


def test_peers_sample_same_rounds_of_every_stage(tmp_path):
    config = config_of(4)
    sent = long_run(config, a_round, num_reports=30)
    sampled = Counter(record.round for record in sent if isinstance(record, RoundReport))
    assert set(sampled.values()) == {4}
    assert 25 <= len(sampled) <= 35
    assert {number % 4 for number in sampled} == {0, 1, 2, 3}
    write(tmp_path, config, sent)
    assert [line["round"] for line in events(tmp_path) if line["event"] == "SwarmRound"] == sorted(sampled)


def test_round_sampled_by_few_peers_gives_no_consensus_distance():
    summary = RoundSummary(peer_index=2, wall_time=1.0, first_round=0, round=9, num_complete=10, bytes_sent=1)
    assert fold(a_swarm(), [a_round(0, 5), a_round(1, 5), summary, replace(summary, peer_index=3)]) == []
    (complete,) = fold(a_swarm(), [a_round(0, 5), a_round(1, 5), a_round(3, 5), summary])
    assert isinstance(complete, SwarmRound)


def test_round_summary_survives_serialization():
    summary = next(each for each in long_run(config_of(4), sometimes_failing) if getattr(each, "incomplete", ()))
    assert unpack_record(pack_record(summary)) == summary


@pytest.mark.parametrize(
    ("make_round", "kinds"),
    [
        (sometimes_failing, []),
        (lambda peer, number: a_round(peer, number, *[Cause(Code.SILENT)] * (peer == 3)), ["rounds"]),
        (lambda peer, number: replace(a_round(peer, number), blocked_s=0.05), ["stall"]),
        (lambda peer, number: replace(a_round(peer, number), local_step=20 * number), ["pace"]),
    ],
)
def test_warnings_are_derived_from_sampled_rounds(make_round, kinds):
    config = config_of(4, steps=10)
    assert [*observe_all(config, long_run(config, make_round)).state.warnings] == kinds


def test_why_command_explains_summarized_rounds(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("ray_gossip.telemetry.replay._BLOCK_BYTES", 700)  # lines span blocks
    config = config_of(4)
    sent = long_run(config, sometimes_failing, num_reports=3)
    write(tmp_path, config, sent)

    def why(*options):
        assert cli.main(["why", str(tmp_path), *map(str, options)]) == 0
        return [line for line in capsys.readouterr().out.splitlines() if line.startswith("round ")]

    failed = [each for number in range(300) if (each := sometimes_failing(1, number)).causes]
    assert [line.split(",")[0] for line in why("--peer", 1)] == [f"round {each.round}" for each in failed[-10:]]
    for each in failed:
        (line,) = why("--peer", 1, "--round", each.round)
        assert line.startswith(f"round {each.round}, peer 1: failed")
        assert line.endswith(each.cause)
    sampled = [record.round for record in sent if isinstance(record, RoundReport)][-1]
    assert [" after 0.75 s" in line for line in why("--round", sampled)] == [True] * 4
    assert why("--peer", 1, "--round", 1) == ["round 1, peer 1: averaged, unless the peer skipped it"]


class TestSavedState:
    CONFIG = config_of(4)

    @pytest.fixture
    def state(self, tmp_path, monkeypatch):
        """Writes a run in which peer 3 fails all rounds, and that has saved its state."""
        monkeypatch.setattr("ray_gossip.telemetry.run_log._STATE_EVERY_BYTES", 30_000)
        sent = long_run(
            self.CONFIG, lambda peer, number: a_round(peer, number, *[Cause(Code.SILENT)] * (peer == 3)), num_reports=20
        )
        odd = [lost(0, "no file \udc80"), started(0), replace(evaluation(1, 5, 0.5), loss=math.inf)]
        return write(tmp_path, self.CONFIG, [*sent[:4], *odd, *sent[4:]])

    def erase_saved_part_of_log(self, run_dir):
        position = json.loads((run_dir / "state.json").read_text())["position"]
        with (run_dir / "events.jsonl").open("rb+") as file:
            assert position < file.seek(0, 2)
            file.seek(5000)
            file.write(b"\n" * (position - 6000))

    def test_status_reads_only_the_end_of_the_log(self, state, tmp_path):
        self.erase_saved_part_of_log(tmp_path)
        status = status_as_json(replay_run(tmp_path))
        assert (status["rounds"], status["num_unread"]) == (state.rounds, 0)
        assert status["troubles"] == [state.warnings["rounds"].text]

    def test_resume_restores_round_counts_from_saved_state_not_from_log(self, state, tmp_path):
        self.erase_saved_part_of_log(tmp_path)
        restore_observer(observer := Observer(self.CONFIG), tmp_path)
        assert (observer.state.pair_counts, observer.state.peers[1]) == (state.pair_counts, state.peers[1])
        with RunLog(tmp_path, observer, run_id="b") as log:
            log.write(RunResumed(peer_index=-1, wall_time=2000.0, local_step=1, num_peers=4))
            summary = log.write_summary()
        assert summary["rounds"] == {"averaged": 6000, "partial": 0, "alone": 0, "failed": 2000}
        assert summary["troubles"][0]["count"] == state.round_totals.num_bad_rounds > 1500  # a loss excuses some
        assert summary["peers_lost"] == [{"peer_index": 0, "cause": "no file \udc80", "is_replaced": True}]

    @pytest.mark.thorough
    @pytest.mark.parametrize(
        "damage", [lambda text: text[:-9], lambda text: text.replace('"losses"', '"x"'), lambda _: "[]"]
    )
    def test_damaged_state_is_ignored(self, state, tmp_path, damage):
        (tmp_path / "state.json").write_text(damage((tmp_path / "state.json").read_text()))
        assert replay_run(tmp_path).state.rounds == state.rounds

    @pytest.mark.usefixtures("state")
    def test_state_of_another_log_is_ignored(self, tmp_path):
        (tmp_path / "events.jsonl").unlink()
        write(tmp_path, self.CONFIG, [started(0), a_round(0, 1)])
        assert sum(replay_run(tmp_path).state.rounds.values()) == 1


def test_large_swarm_limits_number_of_peers_with_detailed_telemetry(tmp_path):
    config = config_of(101)
    state = write(tmp_path, config, long_run(config, a_round, num_reports=1))
    assert len([*tmp_path.glob("peer-*")]) == len(state.pair_counts) == NUM_DETAILED_PEERS


def test_table_of_large_swarm_shows_peers_that_need_attention():
    state = a_swarm(1000)
    fold(state, (progress(peer, 10) for peer in range(999)))
    slow, diverged = replace(progress(700, 11), samples_per_s=10.0), progress(900, 11, loss=math.nan)
    fold(state, [slow, diverged, lost(500), a_round(600, 1, Cause(Code.SILENT))])
    Console(file=(stream := io.StringIO()), width=80).print(peer_table(state))
    _, _, *rows, caption = stream.getvalue().splitlines()
    assert [row.split()[0] for row in rows[:6]] == ["500", "900", "600", "700", "999", "0"]
    assert caption.strip() == "1000 peers: 998 training, 1 lost, 1 starting"


def test_status_line_shows_share_of_swarms_work_and_time_left():
    state = SwarmState(peers=range(2), total_steps=None, is_user_loop=False)
    shares = [(0, 1000.0, 0.1), (0, 1030.0, 0.4), (1, 1030.0, 0.39)]
    fold(state, [started(0), started(1)])
    fold(state, (replace(progress(peer, 7, wall_time=at), share_done=share) for peer, at, share in shares))
    assert format_status_line(state) == "40% done; step 7; train loss 1.000; 200 samples/s; 60 s left"


def test_summary_describes_model_that_most_peers_hold(tmp_path):
    ends = [finished(peer, sketch=(1.0, 2.001 if peer == 0 else 2.0)) for peer in range(4)]
    merged = [evaluation(peer, 40, 0.5 if peer == 0 else 0.9, merged=True) for peer in range(4)]
    with RunLog(tmp_path, Observer(config_of(4)), run_id="a") as log:
        for record in [*map(started, range(4)), *merged, *ends]:
            log.write(record)
        summary = log.write_summary()
    assert summary["merged_accuracy"] == 0.9
    assert (
        "the 4 peers hold 2 different models, and the run saves that of peers 1, 2, 3" in summary["troubles"][0]["text"]
    )
