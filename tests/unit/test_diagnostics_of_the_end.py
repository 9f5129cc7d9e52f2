"""Trouble of a run's end, and where a person sees any."""

import inspect
import io
import json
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


class TestTheEnd:
    def ended(self, *records, num_peers=2):
        swarm = Watched(num_peers)
        swarm.see(records)
        told = [notice.text for notice in swarm.watch.end()]
        assert [notice.text for notice in swarm.watch.end()] == [], "nobody is told twice"
        return told

    def merged(self, accuracy):
        return [evaluation(peer, 40, accuracy, merged=True) for peer in range(2)]

    def own(self, accuracy):
        return [evaluation(peer, 40, accuracy) for peer in range(2)]

    @pytest.mark.parametrize(("spoilt", "num_told"), [(2, 0), (3, 1)])
    def test_of_a_run_of_four_rounds_most_of_which_did_not_average_says_so(self, spoilt, num_told):
        cause = "no group of 2: peer-00 does not answer"
        ended = [("alone" if number < spoilt else "averaged") for number in range(4)]
        told = self.ended(
            *(r for n, outcome in enumerate(ended) for r in rounds_of([1], n, outcome=outcome, cause=cause))
        )
        assert len(told) == num_told

    def test_without_agreement_is_told_with_the_cause(self):
        alone = because(finished(1, outcome="alone"), "no group of 2: peer-00 does not answer")
        (text,) = self.ended(*self.own(0.9), finished(0), alone)
        assert "peer-00" in text
        assert "swarm.final_s" in text
        assert self.ended(*self.own(0.9)) == [], "it was interrupted"

    def test_in_two_halves_is_no_agreement(self):
        near, far = (1.0, 2.0, 3.0), (1.0, 2.0, 3.1)
        merged = [*self.own(0.9), *self.merged(0.9)]
        assert self.ended(*merged, finished(0, sketch=near), finished(1, sketch=near)) == []
        assert len(self.ended(*merged, finished(0, sketch=near), finished(1, sketch=far))) == 1
        assert len(self.ended(*merged, finished(0, outcome="alone"), finished(1, outcome="alone"))) == 1

    def test_alone_is_an_agreement_for_the_only_one(self):
        one = [evaluation(0, 40, 0.9, merged=True), finished(0, outcome="alone")]
        assert self.ended(*one, num_peers=1) == []
        assert self.ended(lost(1), *one) == []
        assert self.ended(PeerLeft(peer_index=1, wall_time=1.0, local_step=3), *one) == []
        assert len(self.ended(finished(0, outcome="alone"), num_peers=1)) == 1, "it has no merged model: it was cut off"

    def test_alone_is_an_agreement_for_the_only_loop_of_ones_own_which_nobody_evaluates(self):
        for cause, num_told in ((Code.NO_OTHERS, 0), ("no group of 2: peer-01 does not answer", 1)):
            state = SwarmState(peers=[0], total_steps=None)
            fold(state, [started(0), because(finished(0, outcome="alone"), cause)])
            assert len(diagnostics.Diagnostics(state, Config().gossip).end()) == num_told

    def test_says_when_the_merged_model_is_worse_than_the_peers_mean(self):
        ends = (finished(0), finished(1))
        assert self.ended(*self.own(0.9), *self.merged(0.875), *ends) == []
        (text,) = self.ended(*self.own(0.9), *self.merged(0.865), *ends)
        assert "accuracy 0.865" in text

    def test_of_peers_that_began_apart_says_so_as_over(self):
        swarm = Watched()
        assert (
            len(swarm.see([Notice(peer_index=1, wall_time=1.0, text="it began apart: seed it", code="began_apart")]))
            == 1
        )
        assert swarm.present() == []


class TestTheRoundsOfTheWholeRun:
    def ended(self, swarm, *, final_cause=""):
        outcome = "failed" if final_cause else "averaged"
        swarm.see(because(finished(peer, outcome=outcome), final_cause) for peer in swarm.state.peers)
        swarm.watch.end()
        return swarm.state.troubles["rounds"]

    def few(self, *spoilt):
        swarm = Watched(2)
        for number, is_spoilt in enumerate(spoilt):
            swarm.round(
                number, interval_s=0.01, **({"outcome": "failed", "cause": Code.NOT_FINITE} if is_spoilt else {})
            )
        assert swarm.told == []
        return swarm

    @pytest.mark.parametrize(
        ("spoilt", "final_cause", "is_over"),
        [
            ((True, True, True, False), "", True),
            ((False, True, True, True), "", False),
            ((True, True, True, False), Code.NOT_FINITE, False),
            ((True, True, True, False), "peer-00 does not answer", True),
        ],
    )
    def test_are_over_when_the_last_averaged_and_the_final_round_did_not_end_for_the_same_cause(
        self, spoilt, final_cause, is_over
    ):
        assert self.ended(self.few(*spoilt), final_cause=final_cause).is_over == is_over

    def test_are_over_when_only_peers_that_are_gone_ended_badly(self):
        swarm = Watched(3)
        for number in range(4):
            swarm.see(rounds_of([1, 2], number, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE))
        swarm.see(rounds_of([0], 3))
        swarm.see([lost(1), PeerLeft(peer_index=2, wall_time=1.0, local_step=3)])
        assert self.ended(swarm).is_over


class TestAModelThatIsNotFinite:
    def told(self, *records, is_saved=True):
        swarm = Watched(2)
        swarm.see(records)
        return [notice.text for notice in swarm.watch.end(is_saved=is_saved) if "is not finite:" in notice.text]

    @pytest.mark.parametrize("accuracy", [0.1, None])
    @pytest.mark.parametrize("merged", [True, False])
    def test_is_told_by_its_loss(self, merged, accuracy):
        last = replace(evaluation(0, 40, accuracy, merged=merged), loss=math.nan)
        assert len(self.told(evaluation(0, 40, accuracy), last, finished(0), finished(1))) == 1

    @pytest.mark.parametrize(("value", "num_told"), [(math.nan, 1), (math.inf, 1), (1.0, 0)])
    def test_is_told_by_its_parameters(self, value, num_told):
        ends = [finished(peer, sketch=(1.0, value)) for peer in range(2)]
        measured_on_nothing = replace(evaluation(0, 40, math.nan), loss=math.nan)
        assert len(self.told(evaluation(0, 40, 0.9), *ends)) == len(self.told(measured_on_nothing, *ends)) == num_told

    def test_is_not_said_of_a_peer_whose_model_is_not_saved(self):
        sick, well = finished(0, sketch=(math.nan,), outcome="failed"), finished(1, sketch=(1.0,))
        assert self.told(sick, well) == []
        assert self.told(replace(sick, final_outcome="averaged"), well) != []
        assert self.told(replace(sick, final_outcome="averaged"), well, is_saved=False) == []


class TestWhatAPersonSees:
    def sick(self):
        peers = range(2)
        reports = [r for n in range(6) for r in rounds_of(peers, n, outcome="alone", cause=BUSY)]
        return [*map(started, peers), *(progress(i, 1) for i in peers), *reports, *(progress(i, 30) for i in peers)]

    def config(self):
        return parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2}, "train": {"local_steps": 1000}})

    def test_events_summary_curves_table_and_lines_all_say_it(self, tmp_path):
        live, plain, end = io.StringIO(), io.StringIO(), io.StringIO()
        terminal = Console(file=live, width=200, height=30, force_terminal=True, legacy_windows=False, _environ={})
        observer = Observer(self.config())
        with RunLog(tmp_path / "run", observer, run_id="a") as log:
            with LiveView(terminal) as table, PlainView(plain) as lines:
                for record in self.sick():
                    log.write(record)
                    table.update(observer.state)
                    lines.update(observer.state)
            summary = log.write_summary()
        print_summary(summary, log.run_dir, stream=end)
        (trouble,) = summary["troubles"]
        assert (trouble["kind"], trouble["first_round"], trouble["count"], trouble["is_over"]) == (
            "rounds",
            0,
            12,
            False,
        )
        assert [event["event"] for event in events(log.run_dir)].count("Notice") == 1
        assert json.loads((log.run_dir / "summary.json").read_text())["troubles"] == summary["troubles"]
        assert [value for _, value in curve(log, "swarm", "swarm/trouble")] == [0, 1, 1]
        assert live.getvalue().count("trouble: ") >= 2, "where it scrolls by, and under the table"
        assert plain.getvalue().count("did not average") == 1
        assert trouble["text"] in end.getvalue()

    def test_of_a_run_that_diverged_is_in_summary_screen_and_the_end_of_the_curve(self, tmp_path):
        peers, end = range(2), io.StringIO()
        rounds = [
            r for n in range(4) for r in rounds_of(peers, n, interval_s=0.01, outcome="failed", cause=Code.NOT_FINITE)
        ]
        last = finished(0, outcome="failed", sketch=(math.nan,))
        ends = [because(replace(last, peer_index=peer), Code.NOT_FINITE) for peer in peers]
        with RunLog(tmp_path / "run", Observer(self.config()), run_id="a") as log:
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
        assert [value for _, value in curve(log, "swarm", "swarm/trouble")] == [0, 0, 3], "what is told at the end too"

    def test_names_only_keys_that_there_are(self):
        config = Config().model_dump()
        for module, at_least in ((diagnostics, 14), (causes, 8)):
            keys = re.findall(rf"\b({'|'.join(config)})\.([a-z_]+[a-z])", inspect.getsource(module))
            assert len(keys) >= at_least
            for section, key in keys:
                assert hasattr(getattr(Config(), section), key), f"{section}.{key}"


@pytest.mark.parametrize("compression", ["none", "fp16", "int8"])
def test_nobody_is_told_to_set_what_is_set(compression):
    slow = because(report(0, 5, outcome="failed"), f"the all-reduce {Code.TOOK_LONGER} 5.0 s")
    text = advice_on([slow], parse({"gossip": {"compression": compression}}).gossip)
    assert "gossip.steps" in text
    assert ("gossip.compression=fp16" in text) == (compression == "none")


def test_more_time_is_no_advice_for_who_was_not_there():
    assert all(
        "swarm.final_s" not in advice_on_end([(Cause(code),)])
        for code in (Code.CUT_OFF, Code.NO_OTHERS, Code.LEFT_BY_ITSELF)
    )
    assert "swarm.final_s" in advice_on_end([(Cause(Code.SILENT, peer_index=1),)])
