"""The warnings about the end of a run, and where warnings are shown."""

import inspect
import io
import math
import re
from dataclasses import replace

import pytest
from rich.console import Console

from ray_gossip import causes
from ray_gossip.causes import Cause, Code
from ray_gossip.config import Config, parse
from ray_gossip.console import LiveView, PlainView
from ray_gossip.records import Notice, PeerLeft
from ray_gossip.status_text import print_summary
from ray_gossip.telemetry import Observer, RunLog, SwarmState, diagnostics
from ray_gossip.telemetry.diagnostics import advice_on, advice_on_end
from tests.unit.telemetry_records import (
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
)
from tests.unit.test_diagnostics import BUSY, Watched, rounds_of


class TestEndOfRun:
    def ended(self, *records, num_peers=2):
        swarm = Watched(num_peers)
        swarm.see(records)
        warnings = [notice.text for notice in swarm.diagnostics.end()]
        assert [notice.text for notice in swarm.diagnostics.end()] == [], "a warning is given only once"
        return warnings

    def merged(self, accuracy):
        return [evaluation(peer, 40, accuracy, merged=True) for peer in range(2)]

    def own(self, accuracy):
        return [evaluation(peer, 40, accuracy) for peer in range(2)]

    @pytest.mark.parametrize(("spoilt", "num_told"), [(2, 0), (3, 1)])
    def test_warns_if_most_rounds_of_a_short_run_failed(self, failed, num_warnings):
        cause = "no group of 2: peer-00 does not answer"
        ended = [("alone" if number < failed else "averaged") for number in range(4)]
        warnings = self.ended(
            *(r for n, outcome in enumerate(ended) for r in rounds_of([1], n, outcome=outcome, cause=cause))
        )
        assert len(warnings) == num_warnings

    def test_a_failed_final_round_warns_with_its_cause(self):
        alone = because(finished(1, outcome="alone"), "no group of 2: peer-00 does not answer")
        (text,) = self.ended(*self.own(0.9), finished(0), alone)
        assert "peer-00" in text
        assert "swarm.final_s" in text
        assert self.ended(*self.own(0.9)) == [], "it was interrupted"

    def test_a_swarm_that_ends_in_two_parts_warns(self):
        near, far = (1.0, 2.0, 3.0), (1.0, 2.0, 3.1)
        merged = [*self.own(0.9), *self.merged(0.9)]
        assert self.ended(*merged, finished(0, sketch=near), finished(1, sketch=near)) == []
        assert len(self.ended(*merged, finished(0, sketch=near), finished(1, sketch=far))) == 1
        assert len(self.ended(*merged, finished(0, outcome="alone"), finished(1, outcome="alone"))) == 1

    def test_the_only_peer_may_end_alone(self):
        one = [evaluation(0, 40, 0.9, merged=True), finished(0, outcome="alone")]
        assert self.ended(*one, num_peers=1) == []
        assert self.ended(lost(1), *one) == []
        assert self.ended(PeerLeft(peer_index=1, wall_time=1.0, local_step=3), *one) == []
        assert len(self.ended(finished(0, outcome="alone"), num_peers=1)) == 1, "no averaged model: it was cut off"

    def test_the_only_loop_may_end_alone_without_an_evaluation(self):
        for cause, num_warnings in ((Code.NO_OTHERS, 0), ("no group of 2: peer-01 does not answer", 1)):
            state = SwarmState(peers=[0], total_steps=None)
            fold(state, [started(0), because(finished(0, outcome="alone"), cause)])
            assert len(diagnostics.Diagnostics(state, Config().gossip).end()) == num_warnings

    def test_warns_if_the_averaged_model_is_worse_than_the_peers(self):
        ends = (finished(0), finished(1))
        assert self.ended(*self.own(0.9), *self.merged(0.875), *ends) == []
        (text,) = self.ended(*self.own(0.9), *self.merged(0.865), *ends)
        assert "accuracy 0.865" in text

    def test_different_initial_models_give_a_resolved_warning(self):
        swarm = Watched()
        notice = Notice(peer_index=1, wall_time=1.0, text="it began apart: seed it", code="began_apart")
        assert len(swarm.see([notice])) == 1
        assert swarm.active() == []


class TestFailedRoundsAtTheEnd:
    def ended(self, swarm, *, final_cause=""):
        outcome = "failed" if final_cause else "averaged"
        swarm.see(because(finished(peer, outcome=outcome), final_cause) for peer in swarm.state.peers)
        swarm.diagnostics.end()
        return swarm.state.warnings["rounds"]

    @pytest.mark.parametrize(
        ("spoilt", "final_cause", "is_over"),
        [
            ((True, True, True, False), "", True),
            ((False, True, True, True), "", False),
            ((True, True, True, False), Code.NOT_FINITE, False),
            ((True, True, True, False), "peer-00 does not answer", True),
        ],
    )
    def test_is_resolved_unless_the_last_or_the_final_round_failed_alike(self, failed, final_cause, is_over):
        swarm, failure = Watched(2), {"outcome": "failed", "cause": Code.NOT_FINITE}
        for number, has_failed in enumerate(failed):
            swarm.round(number, interval_s=0.01, **(failure if has_failed else {}))
        assert swarm.warnings == []
        assert self.ended(swarm, final_cause=final_cause).is_over == is_over

    def test_is_resolved_if_the_failing_peers_are_gone(self):
        swarm = Watched(3)
        for number in range(4):
            swarm.see(rounds_of([1, 2], number, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE))
        swarm.see(rounds_of([0], 3))
        swarm.see([lost(1), PeerLeft(peer_index=2, wall_time=1.0, local_step=3)])
        assert self.ended(swarm).is_over


class TestDivergedModel:
    def warnings(self, *records, is_saved=True):
        swarm = Watched(2)
        swarm.see(records)
        return [notice.text for notice in swarm.diagnostics.end(is_saved=is_saved) if "is not finite:" in notice.text]

    @pytest.mark.parametrize("accuracy", [0.1, None])
    @pytest.mark.parametrize("merged", [True, False])
    def test_is_detected_by_its_loss(self, merged, accuracy):
        last = replace(evaluation(0, 40, accuracy, merged=merged), loss=math.nan)
        assert len(self.warnings(evaluation(0, 40, accuracy), last, finished(0), finished(1))) == 1

    @pytest.mark.parametrize(("value", "num_told"), [(math.nan, 1), (math.inf, 1), (1.0, 0)])
    def test_is_detected_by_its_parameters(self, value, num_warnings):
        ends = [finished(peer, sketch=(1.0, value)) for peer in range(2)]
        measured_on_nothing = replace(evaluation(0, 40, math.nan), loss=math.nan)
        assert (
            len(self.warnings(evaluation(0, 40, 0.9), *ends))
            == len(self.warnings(measured_on_nothing, *ends))
            == num_warnings
        )

    def test_only_the_saved_model_counts(self):
        diverged, healthy = finished(0, sketch=(math.nan,), outcome="failed"), finished(1, sketch=(1.0,))
        assert self.warnings(diverged, healthy) == []
        assert self.warnings(replace(diverged, final_outcome="averaged"), healthy) != []
        assert self.warnings(replace(diverged, final_outcome="averaged"), healthy, is_saved=False) == []


class TestWhereWarningsAppear:
    CONFIG = parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2}, "train": {"local_steps": 1000}})

    def test_a_warning_is_in_the_events_the_summary_the_curves_and_both_views(self, tmp_path):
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

    def test_warnings_about_the_end_are_in_the_summary_and_the_curve(self, tmp_path):
        peers, end = range(2), io.StringIO()
        rounds = [
            r for n in range(4) for r in rounds_of(peers, n, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE)
        ]
        last = finished(0, outcome="failed", sketch=(math.nan,))
        ends = [because(replace(last, peer_index=peer), Code.NOT_FINITE) for peer in peers]
        with RunLog(tmp_path / "run", Observer(self.CONFIG), run_id="a") as log:
            for record in [*map(started, peers), *(progress(i, 1000) for i in peers), *rounds, *ends]:
                log.write(record)
            summary = log.write_summary(model=log.save("model.pt", b"nan"))
        print_summary(summary, log.run_dir, stream=end)
        assert {each["kind"] for each in summary["troubles"] if not each["is_over"]} == {
            "rounds",
            "diverged",
            "agreement",
        }
        assert all(each["text"] in end.getvalue() for each in summary["troubles"])
        assert [value for _, value in curve(log, "swarm", "swarm/trouble")] == [0, 0, 3]

    def test_warnings_name_only_existing_keys(self):
        config = Config().model_dump()
        for module, at_least in ((diagnostics, 14), (causes, 8)):
            keys = re.findall(rf"\b({'|'.join(config)})\.([a-z_]+[a-z])", inspect.getsource(module))
            assert len(keys) >= at_least
            for section, key in keys:
                assert hasattr(getattr(Config(), section), key), f"{section}.{key}"


@pytest.mark.parametrize("compression", ["none", "fp16", "int8"])
def test_compression_is_not_advised_if_it_is_already_on(compression):
    slow = because(report(0, 5, outcome="failed"), f"the all-reduce {Code.TOOK_LONGER} 5.0 s")
    text = advice_on([slow], parse({"gossip": {"compression": compression}}).gossip)
    assert "gossip.steps" in text
    assert ("gossip.compression=fp16" in text) == (compression == "none")


def test_more_time_is_not_advised_for_peers_that_were_absent():
    for code in (Code.CUT_OFF, Code.NO_OTHERS, Code.LEFT_BY_ITSELF):
        assert "swarm.final_s" not in advice_on_end([(Cause(code),)])
    assert "swarm.final_s" in advice_on_end([(Cause(Code.SILENT, peer_index=1),)])
