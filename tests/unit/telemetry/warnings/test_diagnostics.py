"""The warnings about a run: an unhealthy run gets them, and a healthy one gets none."""

import inspect
import io
import math
import re
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from ray_gossip import cli
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config, parse
from ray_gossip.events import causes
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.records import Notice, PeerDone, PeerLeft, RoundReport, RunResumed
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import LiveView, PlainView
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.telemetry.state.swarm_state import SwarmRound, SwarmState
from ray_gossip.telemetry.state.symptom_tally import SymptomTally
from ray_gossip.telemetry.warnings import diagnostics
from ray_gossip.telemetry.warnings.advice import advice_for_failed_rounds, advice_for_final_round, fewer_bytes_advice
from ray_gossip.telemetry.warnings.diagnostics import Diagnostics
from tests.unit.telemetry_records import (
    a_config,
    because,
    curve,
    evaluation,
    events,
    finished,
    fold,
    lost,
    progress,
    report,
    started,
    usage,
)

H, INTERVAL_S = 20, 2.0
BUSY = "no group of 2: peer-01 is busy: no local step for 5 s"
A_CAUSE = st.sampled_from([BUSY, "the all-reduce took longer than 5.0 s: ", "50% of the mean arrived"])


def rounds_of(peers, number, *, gap=H, interval_s=INTERVAL_S, **fields):
    """Yields these peers' reports of one round."""
    for peer in peers:
        usual = {"outcome": "averaged", "cause": "", "blocked_s": 0.01, "group": (peer,), "local_step": gap * number}
        usual |= {"staleness_steps": 1, "matchmaking_s": 0.2, "allreduce_s": 0.3, "bytes_sent": 1, "moved": 0.1}
        wall_time = 1000.0 + interval_s * number + 0.01 * peer
        report = RoundReport(peer_index=peer, wall_time=wall_time, round=number, **usual | fields)
        yield because(report, report.cause)


class Watched:
    """A training swarm, and the warnings that it has received."""

    def __init__(self, num_peers=2, **gossip):
        self.state = SwarmState(peers=range(num_peers), total_steps=1000)
        self.diagnostics = Diagnostics(self.state, GossipConfig(**{"group_size": 2, "steps": H} | gossip))
        self.warnings = []
        self.see([*map(started, range(num_peers)), *(progress(peer, 1) for peer in range(num_peers))])

    def see(self, records):
        """Folds the records, and returns the new warnings."""
        new = []
        for record in records:
            for each in (record, *([] if isinstance(record, SwarmRound) else self.state.apply_record(record))):
                new += [notice.text for notice in self.diagnostics.observe(each)]
        self.warnings += new
        return new

    def round(self, number, **fields):
        return self.see(rounds_of(range(len(self.state.peers)), number, **fields))

    def rounds(self, numbers, **fields):
        for number in numbers:
            self.round(number, **fields)

    def active(self):
        return [warning.kind for warning in self.state.active_warnings()]


class TestFailedRounds:
    @pytest.mark.parametrize("outcome", ["alone", "partial", "failed"])
    def test_five_failed_rounds_warn_with_cause_and_fix(self, outcome):
        swarm = Watched()
        swarm.rounds(range(4), outcome=outcome, cause=BUSY)
        assert swarm.warnings == []
        (text,) = swarm.round(4, outcome=outcome, cause=BUSY)
        assert BUSY.partition(":")[0] in text
        assert "gossip.steps" in text
        assert swarm.active() == ["rounds"]

    @pytest.mark.parametrize(("num_bad", "num_warnings"), [(9, 0), (12, 1)])
    def test_warning_appears_if_more_than_half_of_twenty_rounds_fail(self, num_bad, num_warnings):
        swarm = Watched()
        for number in range(20):  # spread out, so that five in a row never all fail
            is_bad = (number * num_bad) // 20 != ((number + 1) * num_bad) // 20
            swarm.round(number, **({"outcome": "alone", "cause": BUSY} if is_bad else {}))
        assert len(swarm.warnings) == num_warnings

    def test_warnings_clear_when_run_resumes_without_affected_peers(self):
        swarm = Watched(8, group_size=4, robust="clip")
        low = replace(usage(7), memory_free_bytes=1)
        far = rounds_of([7], 9, cause=f"peer-07 {Code.FAR_OUT}")
        for number in range(10):
            swarm.see([low, *rounds_of(range(6), number), *rounds_of([6, 7], number, outcome="alone", cause=BUSY)])
            swarm.see(replace(each, round=20 + number) for each in far)
        assert set(swarm.active()) == {"rounds", "memory"}
        swarm.see([RunResumed(peer_index=-1, wall_time=2000.0, local_step=100, num_peers=4)])
        swarm.see([*map(started, range(4)), usage(0), *rounds_of(range(4), 500)])
        assert swarm.active() == []

    def test_failed_rounds_warn_once_and_warning_clears_on_recovery(self):
        swarm = Watched()
        swarm.rounds(range(30), outcome="alone", cause=BUSY)
        swarm.rounds(range(30, 36))
        swarm.round(36, outcome="alone", cause=BUSY)
        assert swarm.active() == [], "one unlucky round does not bring it back"
        swarm.rounds(range(37, 43), outcome="alone", cause=BUSY)
        assert swarm.active() == ["rounds"]
        assert len(swarm.warnings) == 1

    @pytest.mark.parametrize(
        ("num_rounds", "cause"),
        [(8, "no group of 2: peer-05 is busy: no local step"), (5, "nothing was sent: its parameters are not finite")],
        ids=["temporary", "permanent"],
    )
    def test_warning_names_single_failing_peer(self, num_rounds, cause):
        swarm = Watched(8)
        for number in range(num_rounds):
            assert swarm.warnings == []
            swarm.see(rounds_of({0, 1, 2, 4, 5, 6, 7}, number))
            swarm.see(rounds_of([3], number, outcome="failed", cause=cause))
        assert "peer 3" in swarm.warnings[0]

    @pytest.mark.parametrize(
        ("swarm", "cause"),
        [
            ({"num_peers": 3}, "scheduled alone"),
            ({"num_peers": 3}, "no group of 2: peer-01 has done its local steps"),
            ({"num_peers": 3}, "no group of 2: peer-01 has left"),
            ({"num_peers": 4, "group_size": 1}, Code.NO_OTHERS),
            ({"num_peers": 1}, Code.NO_OTHERS),
            ({"num_peers": 2}, Code.RESTARTS),  # a notice reports this
        ],
    )
    def test_rounds_skipped_for_expected_causes_do_not_warn(self, swarm, cause):
        watched = Watched(**swarm)
        watched.rounds(range(40), outcome="alone", cause=cause)
        assert watched.warnings == []

    def test_rounds_failing_after_known_peer_loss_do_not_warn(self):
        swarm, cause = Watched(4), "no group of 2: peer-03 could not be reached"
        swarm.rounds(range(3), interval_s=0.5, outcome="alone", cause=cause)  # Ray reports a death within 2 s
        swarm.see([replace(lost(3), wall_time=1001.5)])
        for number in range(3, 30):
            swarm.see(rounds_of(range(3), number, interval_s=0.5, outcome="alone", cause=cause))
            swarm.see(rounds_of(range(3), number, interval_s=0.5, outcome="failed", cause="no groupmate was reached"))
        assert swarm.warnings == []

    def test_burst_of_failed_rounds_warns_only_after_three_seconds(self):
        swarm = Watched()
        swarm.rounds(range(25), interval_s=0.1, outcome="alone", cause=BUSY)
        assert swarm.warnings == []
        swarm.rounds(range(25, 35), interval_s=0.1, outcome="alone", cause=BUSY)
        assert len(swarm.warnings) == 1


def test_failure_count_of_peer_resets_when_other_peers_recover():
    tally = SymptomTally()

    def add_round(number, failing):
        for each in rounds_of(range(8), number):
            tally.add(each, is_bad=each.peer_index in failing)

    for number in range(10):
        add_round(number, failing=range(8))
    assert tally.warning_prefix.endswith("of 8 peers")
    for number in range(10, 15):
        add_round(number, failing=[3])
    assert tally.bad_rounds == []  # raised KeyError: peer 3 counted as failing, but its rounds had been dropped
    assert not tally.has_too_many_bad_rounds
    for number in range(15, 23):
        add_round(number, failing=[3])
    assert tally.warning_prefix == "8 of the last 8 rounds of peer 3"


class TestIsolatedPeer:
    @pytest.mark.parametrize("cause", [Code.NO_OTHERS, Code.EXPIRED])
    def test_isolation_warning_appears_after_three_rounds_and_clears_on_recovery(self, cause):
        swarm = Watched(8)
        swarm.rounds(range(10))
        for number in range(10, 13):
            assert swarm.warnings == []
            swarm.see(rounds_of(range(1, 8), number))
            swarm.see(rounds_of([0], number, outcome="alone", cause=cause))
        assert "peer 0" in swarm.warnings[0]
        assert swarm.active() == ["isolated"]
        swarm.rounds(range(13, 19))
        assert swarm.active() == []

    @pytest.mark.parametrize("ends", [[progress(1, 1000)], [progress(1, 1000), finished(1)], [lost(1)]])
    def test_no_isolation_warning_if_other_peers_are_done_or_lost(self, ends):
        swarm = Watched(2)
        swarm.see(ends)
        for number in range(20):
            swarm.see(rounds_of([0], 10 + number, outcome="alone", cause=Code.NO_OTHERS))
        assert swarm.warnings == []

    @pytest.mark.parametrize(("silent_s", "advice"), [(1, "check the link"), (20, "check their nodes")])
    def test_isolation_warning_blames_the_others_if_they_are_silent_too(self, silent_s, advice):
        swarm = Watched(2)
        swarm.see([replace(progress(1, 5), wall_time=1000.0)])
        for number in range(10):
            reports = rounds_of([0], number, outcome="alone", cause=Code.NO_OTHERS)
            swarm.see([replace(each, wall_time=1000.0 + silent_s + number) for each in reports])
        assert advice in swarm.warnings[0]

    def test_disconnected_peer_without_driver_gets_isolation_warning(self):
        swarm = Watched(1)  # a peer without Ray sees only its own rounds
        for number in range(8):
            assert swarm.warnings == []
            swarm.round(number, **({} if number < 5 else {"outcome": "alone", "cause": Code.CUT_OFF}))
        assert swarm.active() == ["isolated"]


@pytest.mark.parametrize(
    ("gossip", "rounds", "num_warnings", "key"),
    [
        ({}, {"gap": int(1.5 * H) + 1}, 0, ""),
        ({}, {"gap": int(1.5 * H) + 2}, 1, "gossip.steps"),
        ({"steps": None, "seconds": INTERVAL_S}, {}, 0, ""),
        ({"steps": None, "seconds": INTERVAL_S / 2}, {}, 1, "gossip.seconds"),
        ({"consensus_target": 0.01}, {"gap": 8 * H}, 0, ""),  # it skips rounds on purpose
        ({"steps": "auto"}, {"blocked_s": 0.3 * INTERVAL_S}, 0, ""),  # it limits that time itself
        ({}, {"blocked_s": 0.3 * INTERVAL_S}, 1, "set gossip.steps=auto, or raise gossip.steps"),
        ({"delay": 0}, {"blocked_s": 0.25 * INTERVAL_S}, 0, ""),
        ({"delay": 0}, {"blocked_s": 0.27 * INTERVAL_S}, 1, "gossip.delay"),
    ],
)
def test_late_or_blocking_rounds_warn_with_config_key_to_change(gossip, rounds, num_warnings, key):
    swarm = Watched(**gossip)
    swarm.rounds(range(6), **rounds)
    assert len(swarm.warnings) == num_warnings
    assert key in "".join(swarm.warnings)


class TestWarningSensitivity:
    @pytest.mark.thorough
    @given(num_pairs=st.integers(1, 6), first=st.integers(0, 4), every=st.integers(5, 9), cause=A_CAUSE)
    def test_one_failed_round_in_five_does_not_warn(self, num_pairs, first, every, cause):
        swarm = Watched(2 * num_pairs)
        for number in range(60):
            swarm.round(number, **({"outcome": "failed", "cause": cause} if number % every == first else {}))
        assert swarm.warnings == []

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
    def test_unhealthy_swarm_triggers_warning_within_six_rounds(self, num_peers, healthy, interval_s, symptom):
        swarm = Watched(num_peers)
        swarm.rounds(range(healthy), interval_s=interval_s)
        assert swarm.warnings == []
        fields = {"gap": H, "blocked_s": 0.01, **symptom}
        gap, fields["blocked_s"] = fields.pop("gap"), fields["blocked_s"] * interval_s
        for number in range(6):  # an interval needs two rounds
            reports = rounds_of(range(num_peers), healthy + number, interval_s=interval_s, **fields)
            swarm.see([replace(report, local_step=H * healthy + gap * (number + 1)) for report in reports])
        assert len(swarm.warnings) == 1


def test_long_wait_for_slow_peer_suggests_train_epochs_once():
    swarm = Watched()
    swarm.see([PeerDone(peer_index=0, wall_time=1201.0, local_step=1000)])  # after 200 s of training
    assert swarm.see([progress(1, 500, wall_time=1240.0)]) == []
    (text,) = swarm.see([progress(1, 600, wall_time=1246.0), progress(1, 700, wall_time=1300.0)])
    assert text.startswith("peer 0 has waited 45 s for peer 1")
    assert "train.epochs" in text
    assert swarm.active() == []


def swarm_with_distances(distances, lrs=(), **gossip):
    swarm = Watched(**gossip)
    for number, distance in enumerate(distances):
        if lrs:
            swarm.see([replace(progress(0, H * number), lr=lrs[number])])
        when = {"wall_time": 1000.0 + number, "round": number, "local_step": H * number}
        spread = {"consensus_distance_before": distance, "consensus_distance": distance / 2, "contraction": 0.25}
        swarm.see([SwarmRound(peer_index=-1, num_peers=4, **when, **spread)])
    return swarm


def test_consensus_distance_warning_appears_on_growth_and_clears_on_decline():
    swarm = swarm_with_distances([1.05**number for number in range(60)], outer="heavy_ball")
    (text,) = swarm.warnings
    assert "gossip.outer_lr" in text
    assert swarm.active() == ["distance"]
    swarm = swarm_with_distances([1.05**number for number in range(50)] + [1.0] * 10)
    assert (len(swarm.warnings), swarm.active()) == (1, [])


@pytest.mark.parametrize(
    "distances",
    [
        [min(1.0, n / 10) * math.cos(n / 200 * math.pi / 2) * (0.5 + n * 0.618 % 1) for n in range(190)],
        [1.0] * 15 + [1e-10 * 1.1**number for number in range(60)],  # far below where it began
        [math.sqrt(number) for number in range(100)],  # a random walk
        [math.nan] * 60,
    ],
    ids=["rise and fall", "small", "walk", "nan"],
)
def test_consensus_distance_of_healthy_run_does_not_warn(distances):
    assert swarm_with_distances(distances).warnings == []


@pytest.mark.parametrize(("growth_after_warmup", "active"), [(1.0, []), (1.05, ["distance"])])
def test_consensus_distance_may_grow_with_the_learning_rate(growth_after_warmup, active):
    lrs = [min(1.0, number / 50) for number in range(80)]
    swarm = swarm_with_distances([lr * growth_after_warmup ** max(0, n - 50) for n, lr in enumerate(lrs)], lrs)
    assert (len(swarm.warnings), swarm.active()) == (len(active), active)


GROUP = (0, 1, 2, 3)
FAR = f"peer-02 {Code.FAR_OUT}"


def group_round(number, *causes):
    """Yields each group member's report of one round."""
    for peer, cause in zip(GROUP, (*causes, "", "", "", ""), strict=False):
        yield from rounds_of([peer], number, cause=cause, group=GROUP)


@pytest.mark.parametrize(
    ("is_far", "num_warnings", "active"),
    [
        (lambda number: True, 1, ["far"]),
        (lambda number: number < 8, 1, []),  # it is like the others again
        (lambda number: number % 10 < 4, 0, []),
    ],
)
def test_persistent_outlier_peer_is_named_in_one_warning(is_far, num_warnings, active):
    swarm = Watched(num_peers=4, group_size=4, robust="clip")
    for number in range(20):
        swarm.see(group_round(number, *([FAR, FAR] if is_far(number) else [])))  # by two of the four
    assert (len(swarm.warnings), swarm.active()) == (num_warnings, active)
    assert all("peer 2" in text for text in swarm.warnings)


class TestEndOfRun:
    def ended(self, *records, num_peers=2):
        swarm = Watched(num_peers)
        swarm.see(records)
        warnings = [notice.text for notice in swarm.diagnostics.check_run_end()]
        assert [notice.text for notice in swarm.diagnostics.check_run_end()] == [], "a warning is given only once"
        return warnings

    def merged(self, accuracy):
        return [evaluation(peer, 40, accuracy, merged=True) for peer in range(2)]

    def own(self, accuracy):
        return [evaluation(peer, 40, accuracy) for peer in range(2)]

    @pytest.mark.parametrize(("failed", "num_warnings"), [(2, 0), (3, 1)])
    def test_short_run_with_mostly_failed_rounds_warns_at_end(self, failed, num_warnings):
        cause = "no group of 2: peer-00 does not answer"
        ended = [("alone" if number < failed else "averaged") for number in range(4)]
        warnings = self.ended(
            *(r for n, outcome in enumerate(ended) for r in rounds_of([1], n, outcome=outcome, cause=cause))
        )
        assert len(warnings) == num_warnings

    def test_failed_final_round_warns_with_cause(self):
        alone = because(finished(1, outcome="alone"), "no group of 2: peer-00 does not answer")
        (text,) = self.ended(*self.own(0.9), finished(0), alone)
        assert "peer-00" in text
        assert "check the network" in text
        assert self.ended(*self.own(0.9)) == [], "it was interrupted"

    def test_peers_ending_with_different_models_trigger_warning(self):
        near, far = (1.0, 2.0, 3.0), (1.0, 2.0, 3.1)
        merged = [*self.own(0.9), *self.merged(0.9)]
        assert self.ended(*merged, finished(0, sketch=near), finished(1, sketch=near)) == []
        assert len(self.ended(*merged, finished(0, sketch=near), finished(1, sketch=far))) == 1
        assert len(self.ended(*merged, finished(0, outcome="alone"), finished(1, outcome="alone"))) == 1

    def test_sole_peer_finishing_alone_does_not_warn(self):
        one = [evaluation(0, 40, 0.9, merged=True), finished(0, outcome="alone")]
        assert self.ended(*one, num_peers=1) == []
        assert self.ended(lost(1), *one) == []
        assert self.ended(PeerLeft(peer_index=1, wall_time=1.0, local_step=3), *one) == []
        assert len(self.ended(finished(0, outcome="alone"), num_peers=1)) == 1, "no averaged model: it was cut off"

    def test_sole_custom_loop_finishing_without_evaluation_does_not_warn(self):
        for cause, num_warnings in ((Code.NO_OTHERS, 0), ("no group of 2: peer-01 does not answer", 1)):
            state = SwarmState(peers=[0], total_steps=None)
            fold(state, [started(0), because(finished(0, outcome="alone"), cause)])
            assert len(diagnostics.Diagnostics(state, Config().gossip).check_run_end()) == num_warnings

    def test_averaged_model_worse_than_peer_models_triggers_warning(self):
        ends = (finished(0), finished(1))
        assert self.ended(*self.own(0.9), *self.merged(0.875), *ends) == []
        (text,) = self.ended(*self.own(0.9), *self.merged(0.865), *ends)
        assert "accuracy 0.865" in text

    def test_initial_model_mismatch_warning_does_not_stay_active(self):
        swarm = Watched()
        notice = Notice(peer_index=1, wall_time=1.0, text="it began apart: seed it", code="began_apart")
        assert len(swarm.see([notice])) == 1
        assert swarm.active() == []


class TestFailedRoundsAtEndOfRun:
    def ended(self, swarm, *, final_cause=""):
        outcome = "failed" if final_cause else "averaged"
        swarm.see(because(finished(peer, outcome=outcome), final_cause) for peer in swarm.state.peers)
        swarm.diagnostics.check_run_end()
        return swarm.state.warnings["rounds"]

    @pytest.mark.parametrize(
        ("failed", "final_cause", "is_over"),
        [
            ((True, True, True, False), "", True),
            ((False, True, True, True), "", False),
            ((True, True, True, False), Code.NOT_FINITE, False),
            ((True, True, True, False), "peer-00 does not answer", True),
        ],
    )
    def test_round_warning_clears_at_end_unless_failure_persists(self, failed, final_cause, is_over):
        swarm, failure = Watched(2), {"outcome": "failed", "cause": Code.NOT_FINITE}
        for number, has_failed in enumerate(failed):
            swarm.round(number, interval_s=0.01, **(failure if has_failed else {}))
        assert swarm.warnings == []
        assert self.ended(swarm, final_cause=final_cause).is_over == is_over

    def test_round_warning_clears_at_end_if_failing_peers_are_gone(self):
        swarm = Watched(3)
        for number in range(4):
            swarm.see(rounds_of([1, 2], number, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE))
        swarm.see(rounds_of([0], 3))
        swarm.see([lost(1), PeerLeft(peer_index=2, wall_time=1.0, local_step=3)])
        assert self.ended(swarm).is_over


class TestWarningOutput:
    CONFIG = parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2}, "train": {"local_steps": 1000}})

    def test_warning_appears_in_event_log_summary_tensorboard_and_console(self, tmp_path):
        peers = range(2)
        rounds = [r for n in range(6) for r in rounds_of(peers, n, outcome="alone", cause=BUSY)]
        records = [*map(started, peers), *(progress(i, 1) for i in peers), *rounds, *(progress(i, 30) for i in peers)]
        live, plain, end = io.StringIO(), io.StringIO(), io.StringIO()
        terminal = Console(file=live, width=200, height=30, force_terminal=True, legacy_windows=False, _environ={})
        observer = Observer(self.CONFIG)
        with RunLog(tmp_path / "run", observer, run_id="a") as log:
            with LiveView(terminal) as table, PlainView(plain) as lines:
                for record in records:
                    log.write(record)
                    table.update(observer.state)
                    lines.update(observer.state)
            summary = log.write_summary()
        print_summary(summary, log.run_dir, stream=end)
        (warning,) = summary["troubles"]
        assert [warning[key] for key in ("kind", "first_round", "count", "is_over")] == ["rounds", 0, 12, False]
        assert [event["event"] for event in events(log.run_dir)].count("Notice") == 1
        assert [value for _, value in curve(log, "swarm", "swarm/trouble")] == [0, 1, 1]
        assert live.getvalue().count("warning: ") >= 2, "above and below the table"
        assert plain.getvalue().count("did not average") == 1
        assert warning["text"] in end.getvalue()

    def test_end_of_run_warnings_appear_in_summary_and_tensorboard(self, tmp_path):
        peers, end = range(2), io.StringIO()
        rounds = [
            r for n in range(4) for r in rounds_of(peers, n, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE)
        ]
        last = finished(0, outcome="failed", sketch=(math.nan,))
        ends = [because(replace(last, peer_index=peer), Code.NOT_FINITE) for peer in peers]
        with RunLog(tmp_path / "run", Observer(self.CONFIG), run_id="a") as log:
            for record in [*map(started, peers), *(progress(i, 1000) for i in peers), *rounds, *ends]:
                log.write(record)
            summary = log.write_summary()
        print_summary(summary, log.run_dir, stream=end)
        assert {each["kind"] for each in summary["troubles"] if not each["is_over"]} == {"rounds", "agreement"}
        assert all(each["text"] in end.getvalue() for each in summary["troubles"])
        assert [value for _, value in curve(log, "swarm", "swarm/trouble")] == [0, 0, 2]

    def test_warnings_mention_only_existing_config_keys(self):
        config = Config().model_dump()
        warnings = "".join(path.read_text() for path in Path(diagnostics.__file__).parent.glob("*.py"))
        for source, at_least in ((warnings, 14), (inspect.getsource(causes), 8)):
            keys = re.findall(rf"\b(?<!ray_gossip\.)({'|'.join(config)})\.([a-z_]+[a-z])", source)
            assert len(keys) >= at_least
            for section, key in keys:
                assert hasattr(getattr(Config(), section), key), f"{section}.{key}"


@pytest.mark.parametrize(
    ("gossip", "fix"),
    [
        ({}, ""),
        ({"steps": 20}, "set gossip.steps=auto"),
        ({"seconds": 5}, "set gossip.steps=auto"),
        ({"compression": "none"}, "set gossip.compression=auto"),
        (
            {"steps": 20, "compression": "8bit", "fragments": 4},
            "set gossip.steps=auto gossip.compression=auto gossip.fragments=1",
        ),
        ({"outer": "nesterov"}, "set gossip.compression=8bit"),
        ({"steps": 20, "robust": "clip"}, ""),
        ({"outer": "nesterov", "compression": "8bit"}, ""),
    ],
)
def test_advice_for_slow_network_suggests_defaults_where_they_compress(gossip, fix):
    slow = because(report(0, 5, outcome="failed"), f"the all-reduce {Code.TOOK_LONGER} 5.0 s")
    assert fewer_bytes_advice(GossipConfig(**gossip)) == fix
    assert f"stalls: {fix}" in advice_for_failed_rounds([slow], GossipConfig(**gossip))


@pytest.mark.parametrize(
    ("num_rounds", "fragment_share", "kinds"), [(40, 1.0, []), (320, 1.0, ["distance"]), (320, 1 / 32, [])]
)
def test_drift_warning_waits_longer_with_auto_interval_and_fragments(num_rounds, fragment_share, kinds):
    swarm = Watched(steps="auto")
    for number in range(num_rounds):
        for each in rounds_of(range(2), number, bits=2, fragment_share=fragment_share):
            swarm.see([replace(each, sketch_before=(each.peer_index * (number + 1.0),))])
    assert [*swarm.state.warnings] == kinds


def test_advice_does_not_suggest_longer_timeout_for_absent_peers():
    for code in (Code.CUT_OFF, Code.NO_OTHERS, Code.LEFT_BY_ITSELF):
        assert "swarm.final_s" not in advice_for_final_round([(Cause(code),)])
    assert "swarm.final_s" in advice_for_final_round([(Cause(Code.TOO_LATE, "60", 1),)])


@pytest.mark.parametrize("code", [Code.SILENT, Code.NO_ANSWER, Code.TOO_LATE, Code.AHEAD])
def test_advice_keeps_the_automatic_interval(code):
    failed = replace(report(0, 1), outcome="alone", causes=(Cause(code, peer_index=1),))
    advice = advice_for_failed_rounds([failed], GossipConfig())
    assert "make steps longer" in advice
    assert "gossip.steps" not in advice


def test_summary_gives_the_training_that_all_peers_have_dropped(tmp_path):
    with RunLog(tmp_path, Observer(a_config(2)), run_id="a") as log:
        for peer, dropped_s in enumerate([12.5, 30.5]):
            log.write(started(peer))
            log.write(Notice.create("it drops", peer_index=peer, code="missed_rounds", dropped_s=dropped_s))
        summary = log.write_summary(model=log.save_file("model.pt", b"model"))

    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    assert summary["dropped_s"] == 43
    assert "\ndropped   43 s of training" in stream.getvalue()


def test_summary_and_why_name_most_frequent_cause_of_unaveraged_rounds(tmp_path, capsys):
    done = (Cause(Code.IS_DONE, peer_index=1), Cause(Code.IS_DONE, peer_index=2))
    rounds = [("averaged", done)] * 50 + [("alone", (Cause(Code.NEW_REFERENCE),))] * 41 + [("alone", done)] * 24
    with RunLog(tmp_path, Observer(a_config(1)), run_id="a") as log:
        log.write(started(0))
        for number, (outcome, why) in enumerate(rounds):
            log.write(replace(report(0, number), outcome=outcome, causes=why))
        summary = log.write_summary(model=log.save_file("model.pt", b"model"))
    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    text = Code.NEW_REFERENCE.info.text
    assert f"\ncause     {text} (41 of 65 rounds that did not average)\n" in stream.getvalue()
    cli.main(["why", str(tmp_path)])
    assert f"the most frequent: {text}" in capsys.readouterr().out


def test_advice_names_ports_only_for_a_live_peer_that_was_never_reached():
    failed = replace(report(0, 1), outcome="alone", causes=(Cause(Code.UNREACHABLE, peer_index=1),))
    swarm = Watched()
    assert "open all ports" in advice_for_failed_rounds([failed], GossipConfig(), swarm.state)
    swarm.round(0, group=(0, 1))
    assert "has died or lost its network" in advice_for_failed_rounds([failed], GossipConfig(), swarm.state)
    swarm.see([lost(1)])
    assert "it was lost" in advice_for_failed_rounds([failed], GossipConfig(), swarm.state)


def test_drift_advice_fits_an_interval_of_one_and_sgd():
    swarm = Watched(steps=1, compression="4bit", average_second_moments=False)
    swarm.state.is_sgd = True
    for number in range(40):
        for each in rounds_of(range(2), number, gap=1):
            swarm.see([replace(each, sketch_before=(each.peer_index * (number + 1.0),))])
    assert swarm.state.warnings["distance"].text.endswith("; lower optimizer.lr")
