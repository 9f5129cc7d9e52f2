"""The live table, the plain status lines and the printed summary."""

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from rich.cells import cell_len
from rich.console import Console

from ray_gossip.config.section import UNLIMITED
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Evaluating, Notice, PeerDone
from ray_gossip.migrations.runs import upgrade_summary
from ray_gossip.telemetry.outputs.console import LiveView, PlainView, open_progress_view, peer_table
from ray_gossip.telemetry.outputs.status_text import (
    format_duration,
    format_status_line,
    format_time_left,
    print_summary,
)
from ray_gossip.telemetry.state.swarm_state import RunWarning, SwarmState
from tests.unit.telemetry_records import (
    TOTAL_STEPS,
    Clock,
    a_swarm,
    evaluation,
    finished,
    fold,
    lost,
    progress,
    report,
    reported,
    sketches,
    started,
)


class Terminal(io.StringIO):
    def isatty(self):
        return True


def training(num_peers=4):
    """Returns a swarm in the middle of a run, after one round."""
    state = a_swarm(num_peers)
    fold(state, (progress(peer, 20, loss=0.5) for peer in range(num_peers)))
    fold(state, (evaluation(peer, 20, 0.875) for peer in range(num_peers)))
    x = sketches(num_peers, seed=1)
    fold(state, (report(peer, 1, before=x[peer], after=x[0]) for peer in range(num_peers)))
    return state


def rows(state, *, width=80):
    stream = io.StringIO()
    Console(file=stream, width=width, _environ={}).print(peer_table(state))
    return stream.getvalue().splitlines()


class TestTable:
    def test_table_shows_each_peer_with_last_round_and_group(self):
        state = training()
        fold(state, [lost(1)])
        above, names, *peers = rows(state)
        assert (above.split(), names.split()[4:7]) == (["train", "test", "test"], ["loss", "loss", "accuracy"])
        assert " ".join(peers[2].split()) == "2 training cpu 20 0.500 0.500 0.875 100 #1 averaged 3"
        assert peers[1].split()[:2] == ["1", "lost"]

    def test_table_shows_test_loss_if_accuracy_is_missing(self):
        state = training()
        fold(state, (evaluation(peer, 20, None) for peer in range(4)))
        assert "accuracy" not in rows(state)[1]
        assert "test loss 0.500" in format_status_line(state)

    def test_table_fits_80_columns_with_longest_values(self):
        state = a_swarm(64)
        fold(state, (progress(peer, 12_345, loss=12.5) for peer in range(64)))
        fold(state, (report(peer, 12_345, outcome="averaged") for peer in range(64)))
        lines = rows(state)
        assert max(len(line) for line in lines) <= 80
        assert not any("…" in line for line in lines)

    def test_table_summarizes_peers_beyond_row_limit(self):
        state = training(40)
        fold(state, [lost(39)])
        shown = rows(state)
        assert len(shown) <= 20
        assert "1 lost" in shown[-1]


class TestLiveView:
    def view(self):
        stream = io.StringIO()
        console = Console(file=stream, width=80, height=30, force_terminal=True, legacy_windows=False, _environ={})
        return LiveView(console, clock=Clock()), stream

    def test_live_view_prints_each_event_once_without_markup_or_wrapping(self):
        view, stream = self.view()
        state, text = training(), f"[red]to join: ray-gossip peer --initial_peer {'Q' * 150} --secret_file here"
        with view:
            view.update(state)
            fold(state, [lost(2), Notice(peer_index=1, wall_time=0.0, text=text)])
            view.update(state)
            view.update(state)
        assert stream.getvalue().count("peer 2 is lost: its process died") == 1
        assert stream.getvalue().count(f"peer 1: {text}") == 1

    def test_live_view_restores_cursor_after_interrupt(self):
        view, stream = self.view()

        def run():
            with view:
                view.update(training())
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            run()
        assert stream.getvalue().rindex("\x1b[?25h") > stream.getvalue().rindex("\x1b[?25l"), "cursor shown again"


class TestPlainView:
    def test_plain_view_prints_one_line_per_event(self):
        stream, state = io.StringIO(), SwarmState(peers=range(2), total_steps=TOTAL_STEPS)
        notice = Notice(peer_index=-1, wall_time=0.0, text="it broke\nTraceback ...\n")
        with PlainView(stream) as view:
            for record in (started(0), progress(0, 1), lost(1), notice, finished(0)):
                state.apply_record(record)
                view.update(state)
        first, second, third, _ = stream.getvalue().splitlines()
        assert "peer 0 is up on node-a" in first
        assert "peer 1 is lost: its process died" in second
        assert "it broke" in third

    def test_plain_view_prints_status_line_every_few_seconds(self):
        clock, stream = Clock(), io.StringIO()
        with PlainView(stream, clock=clock) as view:
            state = training()
            view.update(state)
            before = stream.getvalue()
            for clock.now in (1.0, 4.9, 5.0, 5.1, 9.9):
                view.update(state)
            (status,) = stream.getvalue().removeprefix(before).splitlines()
        for part in ("step 20 of 40", "loss 0.500", "accuracy 0.875", "400 samples/s", "100% of rounds averaged"):
            assert part in status

    def test_status_line_omits_total_steps_for_time_limited_run(self):
        state = SwarmState(peers=[0], total_steps=UNLIMITED)
        fold(state, [started(0), progress(0, 20)])
        assert format_status_line(state).startswith("step 20; train loss ")
        assert "step" in [column.header for column in peer_table(state).columns]

    def test_time_left_is_estimated_from_slowest_peer(self):
        state = SwarmState(peers=range(2), total_steps=100)
        fold(state, [started(0), started(1)])
        fold(state, [progress(0, 10, wall_time=1000.0), progress(1, 5, wall_time=1000.0)])
        assert format_time_left(state) == []
        fold(state, [progress(0, 50, wall_time=1010.0), progress(1, 25, wall_time=1010.0)])
        assert format_time_left(state) == ["38 s left"]  # the slower one: half a second a step, 75 steps
        fold(state, [lost(1)])
        assert format_time_left(state) == ["12 s left"]
        assert [format_duration(seconds) for seconds in (89, 90, 11_100)] == ["89 s", "2 min", "3 h 5 min"]

    def test_status_line_shows_final_averaging_and_evaluation_progress(self):
        state = training()
        fold(state, (PeerDone(peer_index=peer, wall_time=1002.0, local_step=100) for peer in range(4)))
        assert "; final average of all peers; " in format_status_line(state)
        for peer, share_done in enumerate((0.5, 0.25, 1.0)):
            fold(state, [Evaluating(peer_index=peer, wall_time=1003.0, model="merged", share_done=share_done)])
        assert "; evaluating the averaged model: 25%; " in format_status_line(state)
        fold(state, [*(evaluation(peer, 100, 0.9, merged=True) for peer in range(4)), *map(finished, range(4))])
        assert "averag" not in format_status_line(state).removesuffix("of rounds averaged")

    @pytest.mark.parametrize(("stream_class", "time"), [(io.StringIO, r"\b60\d\.\d s "), (Terminal, r"0:10:0\d")])
    def test_views_count_time_from_start_of_run(self, stream_class, time, monkeypatch):
        monkeypatch.setenv("TERM", "xterm-256color")
        with open_progress_view(stream := stream_class(), elapsed_s=600.0) as view:
            view.update(training())
        assert re.search(time, stream.getvalue())

    def test_plain_view_is_used_for_pipes_and_dumb_terminals(self, monkeypatch):
        monkeypatch.setenv("TERM", "xterm-256color")
        assert isinstance(open_progress_view(Terminal()), LiveView)
        assert isinstance(open_progress_view(io.StringIO()), PlainView)
        monkeypatch.setenv("TERM", "dumb")
        assert isinstance(open_progress_view(Terminal()), PlainView)


class TestStatusLine:
    def line(self, state, *, after_s):
        clock, stream = Clock(), io.StringIO()
        view = PlainView(stream, clock=clock)
        clock.now = after_s
        view.update(state)
        return stream.getvalue().splitlines()[-1]

    def test_status_line_fits_120_columns_for_large_swarm_with_warnings(self):
        state = SwarmState(peers=range(1000), total_steps=10_000_000)
        fold(state, map(started, range(1000)))
        for step, wall_time in ((1, 1000.0), (1_000_001, 101_000.0)):
            fold(state, (progress(peer, step + peer, loss=3e30, wall_time=wall_time) for peer in range(1000)))
        fold(state, [evaluation(0, 20, 0.875), report(0, 1), lost(999)])
        state.warnings["stall"] = RunWarning(kind="stall", text="slow", first_round=1, count=1, is_over=False)
        assert self.line(state, after_s=100_000.0) == (
            "100000.0 s  step 1000001 of 10000000; train loss 3.00e+30; 99,900 samples/s; 250 h 0 min left; 1 warning"
        )

    @pytest.mark.parametrize("prefix", ["validation/" * 8, "検証" * 40, "e\u0301" * 40])
    def test_status_line_shows_loss_and_accuracy_among_many_long_metrics(self, prefix):
        metrics = {f"{prefix}{number}": 7.0 for number in range(50)} | {f"{prefix}Acc": 0.75, f"{prefix}loss": 2e-5}
        state = SwarmState(peers=[0], total_steps=None)
        fold(state, [started(0), progress(0, 20), replace(reported(0, 20, 0.0), metrics=metrics)])
        line = self.line(state, after_s=5.0)
        assert max(len(line), cell_len(line)) <= 120
        assert re.fullmatch(r"   5.0 s  step 20; .+loss 2.00e-05; .+Acc 0.750; 100 samples/s", line)

    def test_status_line_shows_steps_per_second_without_sample_counts(self):
        state = SwarmState(peers=[0], total_steps=None)
        steps = [progress(0, 1, wall_time=1000.0), progress(0, 26, wall_time=1010.0)]
        fold(state, [started(0), *(replace(each, samples_per_s=0.0) for each in steps)])
        assert format_status_line(state) == "step 26; 2.5 steps/s"

    def test_status_line_shows_startup_phase_before_first_step(self):
        state = SwarmState(peers=range(2), total_steps=None)
        fold(state, [replace(started(0), num_parameters=0)])
        assert format_status_line(state) == "waiting for the peers to start: 1 of 2 up"
        fold(state, [started(1)])
        assert format_status_line(state).startswith("the training loop is starting: imports and setup")
        fold(state, [started(0)])
        assert format_status_line(state) == "waiting for the first step"
        fold(state, [lost(0)])
        assert format_status_line(state) == "waiting for the first step: 1 of 2 peers up, 1 lost"


@pytest.mark.parametrize("is_live", [False, True])
class TestPeersLostBeforeTraining:
    CAUSE = "it raised ConfigError: use float32"

    def start(self, is_live, num_lost):
        clock, stream, state = Clock(), io.StringIO(), a_swarm(3)
        console = Console(file=stream, width=80, force_terminal=True, legacy_windows=False, _environ={})
        view = LiveView(console, clock=clock) if is_live else PlainView(stream, clock=clock)
        fold(state, (lost(peer, self.CAUSE) for peer in range(num_lost)))
        view.update(state)
        return view, state, stream, clock

    def test_console_view_does_not_print_exception_that_propagates_to_caller(self, is_live):
        view, _, stream, _ = self.start(is_live, 3)
        with pytest.raises(ConfigError), view:
            raise ConfigError("use float32")
        assert "float32" not in stream.getvalue()

    def test_startup_error_is_printed_once_when_another_peer_starts_training(self, is_live):
        view, state, stream, _ = self.start(is_live, 2)
        fold(state, [progress(2, 1)])
        view.update(state)
        assert stream.getvalue().count(self.CAUSE) == 1
        assert "peer 1 is lost for the same reason" in stream.getvalue()

    def test_startup_error_is_printed_when_startup_takes_long(self, is_live):
        view, state, stream, clock = self.start(is_live, 1)
        clock.now = 30.0
        view.update(state)
        assert stream.getvalue().count(self.CAUSE) == 1

    def test_startup_error_is_printed_after_keyboard_interrupt(self, is_live):
        view, _, stream, _ = self.start(is_live, 1)
        with pytest.raises(KeyboardInterrupt), view:
            raise KeyboardInterrupt
        assert stream.getvalue().count(self.CAUSE) == 1


class TestPrintedSummary:
    def text(self, run_dir, **changes):
        summary = {"merged_accuracy": 0.9694, "merged_loss": 0.1234, "merged_metrics": {}, "reported": {}}
        summary |= {"peer_accuracy": [0.95, None, 0.94], "peer_loss": [0.25, None, 0.5], "troubles": []}
        summary |= {"rounds": {"averaged": 80, "partial": 0, "alone": 0, "failed": 2}, "consensus_distance": 0.00123}
        summary |= {"samples_per_s": 4321.0, "bytes_sent": 12_300_000, "averaged_tensors": 4, "averaged_bytes": 264_192}
        summary |= {"wall_s": 48.21, "peers_lost": [{"peer_index": 1, "cause": "its process died"}]}
        summary |= {"time_to_first_step_s": 5.0, "recovery": None}
        summary["model"] = str(run_dir / "model.pt")
        stream = io.StringIO()
        print_summary(upgrade_summary(summary | changes, called="it"), run_dir, stream=stream)
        return stream.getvalue()

    def test_summary_shows_results_and_file_locations(self):
        text = self.text(Path("runs/a-run"), merged_metrics={"mae": 0.61})
        for part in ("0.9694", "mae 0.61", "0.940 to 0.950", "80 averaged", "2 failed", "peer 1: its process died"):
            assert part in text
        assert "48.2 s in total, 5.0 s of them before the first step\n" in text
        assert "tensorboard --logdir runs\n" in text
        assert 'torch.load("runs/a-run/model.pt", weights_only=True)' in text
        elsewhere = self.text(Path("/data/mine"), reported={"f1": 0.5})
        assert "f1 0.5" in elsewhere
        assert "tensorboard --logdir /data/mine\n" in elsewhere

    def test_summary_names_the_table_of_curves_if_it_was_written(self, tmp_path):
        assert "model.pt, summary.json, events.jsonl, config.yaml\n" in self.text(tmp_path)
        (tmp_path / "curves.csv").touch()
        assert "model.pt, summary.json, curves.csv, events.jsonl, config.yaml\n" in self.text(tmp_path)

    def test_summary_handles_run_without_results(self):
        unknown = [
            "averaged_tensors",
            "averaged_bytes",
            "merged_accuracy",
            "merged_loss",
            "consensus_distance",
            "model",
        ]
        text = self.text(Path("runs/a-run"), **dict.fromkeys(unknown), peer_accuracy=[None], peer_loss=[None])
        assert [line.split()[0] for line in text.strip().splitlines()] == ["rounds", "speed", "lost", "files", "curves"]

    def test_summary_is_empty_if_run_never_trained(self):
        assert self.text(Path("runs/a-run"), model=None, time_to_first_step_s=None) == ""

    @pytest.mark.parametrize(("num_bytes", "size"), [(32, "32 bytes"), (264_192, "0.264 MB"), (52 * 10**8, "5.2 GB")])
    def test_summary_formats_size_of_single_tensor_model(self, num_bytes, size):
        text = self.text(Path("runs/a-run"), averaged_tensors=1, averaged_bytes=num_bytes)
        assert f"\nsize      1 tensor, {size}, " in text

    def test_summary_groups_lost_peers_by_cause(self):
        losses = [{"peer_index": peer, "cause": "its process died"} for peer in (2, 0, 2)]
        text = self.text(Path("runs/a-run"), peers_lost=losses)
        assert "\nlost      peers 0, 2 (3 times): its process died\nfiles " in text
