"""`ray-gossip status` and `ray-gossip why`: their output and exit codes for the folder of a run."""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from ray_gossip import cli
from ray_gossip.cli.status import status_as_json
from ray_gossip.config.loading import dump, replace_values
from ray_gossip.config.schema import parse
from ray_gossip.events.causes import Cause, Code, describe_causes
from ray_gossip.events.records import Notice, Record, RoundReport, RunResumed
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.replay import ReplayedRun, Replayer, replay_run
from ray_gossip.telemetry.run_log import RunLog, dump_json
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.report import build_report
from tests.unit.telemetry_records import because, evaluation, finished, lost, progress, report, sketches, started
from tests.unit.tuning.made_up import fate, run_made_up

Command = Callable[..., str]
PEERS = range(4)
CONFIG = parse({"swarm": {"num_peers": 4}, "gossip": {"group_size": 2}, "train": {"local_steps": 40}})


def write(run_dir: Path, records: Iterable[Record], *, ends: bool, is_saved: bool = True) -> None:
    with RunLog(run_dir, Observer(CONFIG), run_id="a") as log:
        for record in records:
            log.write(record)
        if ends:
            log.write_summary(model=log.save_file("model.pt", b"model") if is_saved else None)


def training(num_rounds: int = 3) -> list[Record]:
    """Returns the records of rounds in which peer 0 averages with 1, and 2 with 3."""
    x = sketches(4, seed=1)
    rounds = [report(peer, number, before=x[peer], after=x[0]) for number in range(num_rounds) for peer in PEERS]
    return [*map(started, PEERS), *(progress(peer, 20) for peer in PEERS), *rounds]


def the_end() -> list[Record]:
    merged = [evaluation(peer, 40, 0.97, merged=True) for peer in PEERS]
    return [*(progress(peer, 40) for peer in PEERS), *merged, *(finished(peer, sketch=(1.0,)) for peer in PEERS)]


def alone(peer: int, number: int, cause: str) -> RoundReport:
    return because(replace(report(peer, number, outcome="alone"), wall_time=1003.0 + number), cause)


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Command:
    """Runs a command on the test's folder, checks its exit code, and returns its output or its error message."""

    def command(name: str, *options: str, code: int = 0) -> str:
        assert cli.main([name, str(tmp_path), *options]) == code
        out, err = capsys.readouterr()
        return err if code == 2 else out

    return command


def test_status_and_why_commands_summarize_healthy_active_run(tmp_path: Path, run: Command) -> None:
    write(tmp_path, training(), ends=False)
    status, why = run("status"), run("why")
    assert " ".join(status.splitlines()[4].split()) == "2 training cpu 20 1.000 - - 100 #2 averaged 3"
    assert "rounds of all peers: 12 averaged; 12.0 MB sent\nconsensus distance " in status
    assert f"\n{tmp_path}: is running; last update " in status
    assert "direct connection" not in status
    assert "\nhealthy: " in status
    assert "all rounds have averaged" in why
    assert ["".join(line.split()) for line in why.splitlines()[-5:]] == ["0123", "0.3..", "13...", "2...3", "3..3."]


def test_plain_means_are_named_until_most_rounds_are_rescaled(tmp_path: Path, run: Command) -> None:
    write(tmp_path, [*training(), Notice.create("the reason", peer_index=0, code="plain_mean")], ends=False)
    assert all("\nthe reason\n" in run(command) for command in ("status", "why"))
    write(tmp_path, [replace(report(0, number), rescale_factor=1.5) for number in range(3, 16)], ends=False)
    assert "the reason" not in run("status")


def test_status_of_ended_run_shows_pace_and_final_average(tmp_path: Path, run: Command) -> None:
    last = [replace(report(0, 3), interval_steps=8), replace(alone(0, 4, Code.IS_DONE), interval_steps=16)]
    write(tmp_path, [*training(), *last, *the_end()], ends=True)
    status = run("status")
    assert "\na round every 8 steps\n" in status
    assert "\nthe final average succeeded\n" in status
    assert [peer["final_outcome"] for peer in json.loads(run("status", "--json"))["peers"]] == ["averaged"] * 4


def test_status_shows_final_average_only_when_all_peers_have_finished(tmp_path: Path, run: Command) -> None:
    write(tmp_path, [*training(), *map(finished, range(3))], ends=False)
    assert "final average" not in run("status")
    write(tmp_path, [finished(3, outcome="failed")], ends=False)
    assert "\nthe final average failed for 1 of 4 peers\n" in run("status")


@pytest.mark.parametrize(
    ("code", "line"),
    [
        (Code.IS_DONE, f"a peer {describe_causes([Cause(Code.IS_DONE)])}"),
        (Code.TOO_LATE, "a peer did not come within ... s"),
        (Code.NOT_FINITE, "a peer's parameters are not finite"),
        (Code.TOOK_LONGER, "the all-reduce took longer than ... s"),
    ],
)
def test_why_command_prints_each_cause_as_a_full_sentence(code: Code, line: str, tmp_path: Path, run: Command) -> None:
    write(tmp_path, [*training(), alone(0, 3, str(code))], ends=False)
    assert f"\n1 time: {line}\n" in run("why")


def test_status_command_shows_latest_of_several_runs(tmp_path: Path, run: Command) -> None:
    write(tmp_path / "first", training(), ends=False)
    write(tmp_path / "last", [*training(), *the_end()], ends=True)
    os.utime(tmp_path / "first" / "events.jsonl", (0, 0))
    status = json.loads(run("status", "--json"))
    assert (status["stands"], status["is_well"], status["rounds"]["averaged"]) == ("has ended", True, 12)
    assert status["run_dir"] == str(tmp_path / "last")
    assert [peer["status"] for peer in status["peers"]] == ["finished"] * 4
    assert "has ended" in run("status", "--watch")


def test_status_and_why_commands_report_lost_peer(tmp_path: Path, run: Command) -> None:
    write(tmp_path, [*training(), lost(2), alone(3, 3, "peer-02 could not be reached")], ends=False)
    status, why = run("status", code=3), run("why", code=3)
    assert status.splitlines()[4].split()[:2] == ["2", "lost"]
    assert all("peer 2 is lost: its process died\n" in output for output in (status, why))
    assert "1 time: a peer could not be reached\n" in why
    assert "\nmost common avoidable cause: peer-02 could not be reached; " in why
    assert "\nround 3, peer 3: alone after 0.75 s: peer-02 could not be reached\n" in why


def test_status_and_summary_list_peer_pairs_without_direct_connection(tmp_path: Path, run: Command) -> None:
    indirect = [(0, 3, (1,)), (0, 4, (2,)), (2, 4, (0, 3))]  # peer 0 has reached peer 1 directly by round 4
    rounds = [replace(report(peer, number), indirect_peers=others) for peer, number, others in indirect]
    write(tmp_path, [*training(), *rounds, *the_end()], ends=True)
    assert "\npeers 0-2, 2-3 have no direct connection" in run("status")
    assert json.loads(run("status", "--json"))["indirect_connections"] == [[0, 2], [2, 3]]
    assert json.loads((tmp_path / "summary.json").read_text())["indirect_connections"] == [[0, 2], [2, 3]]


def test_status_and_why_commands_warn_when_all_rounds_skip_averaging(tmp_path: Path, run: Command) -> None:
    rounds = [alone(peer, number, f"peer-0{peer ^ 1} {Code.BUSY}") for number in range(8) for peer in PEERS]
    write(tmp_path, [*training(0), *rounds, *(progress(peer, 30) for peer in PEERS)], ends=False)
    (warning,) = replay_run(tmp_path).state.active_warnings()
    assert f"\nwarning: {warning.text}\n" in run("status", code=3)
    why = run("why", "--peer", "1", code=3)
    assert "32 times: a peer is busy: " in why
    assert "\nround 7, peer 1: alone after 0.75 s: peer-00 is busy" in why
    assert "peer 2: alone" not in why


def test_why_command_shows_selected_round_and_labels_pre_resume_rounds(tmp_path: Path, run: Command) -> None:
    resumed = RunResumed(peer_index=-1, wall_time=1500.0, local_step=20, num_peers=4)
    write(tmp_path, [*training(), resumed, *(replace(report(peer, 1), wall_time=1600.0) for peer in PEERS)], ends=False)
    assert run("why", "--round", "1", "--peer", "2").splitlines()[-3:] == [
        "",
        "round 1, peer 2, before the run was resumed from local step 20: averaged with 3 after 0.75 s",
        "round 1, peer 2: averaged with 3 after 0.75 s",
    ]
    assert run("why", "--round", "1").count("\nround 1, peer ") == 8


def test_why_command_rejects_unknown_round_or_peer(tmp_path: Path, run: Command) -> None:
    write(tmp_path, training(), ends=False)
    assert run("why", "--round", "500", code=2) == "ray-gossip: --round 500: no such round\n"
    assert run("why", "--round", "500", "--peer", "1", code=2).endswith("no such round for peer 1\n")
    assert run("why", "--peer", "9", code=2) == "ray-gossip: --peer 9: no such peer; the run has 0, 1, 2, 3\n"


def test_why_command_says_when_no_round_has_happened_yet(tmp_path: Path, run: Command) -> None:
    write(tmp_path, map(started, PEERS), ends=False)
    assert "there has been no round so far" in run("why")


@pytest.mark.parametrize(("value", "code"), [(1.0, 0), (2.0, 3)])
def test_why_command_reports_all_clear_only_without_warnings(
    value: float, code: int, tmp_path: Path, run: Command
) -> None:
    ends = [finished(peer, sketch=(1.0 if peer else value,)) for peer in PEERS]
    write(tmp_path, [*training(), alone(0, 3, f"no group of 2: peer-01 {Code.IS_DONE}"), *ends], ends=True)
    why = run("why", code=code)
    assert ("\nnothing to fix: " in why) == (code == 0)
    assert ("warning: no agreement in the end" in why) == (code == 3)


def test_status_and_why_commands_report_killed_driver(
    tmp_path: Path, run: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, training(), ends=False)
    with (tmp_path / "events.jsonl").open("a") as file:
        file.write('{"event": "Progress", "peer_in')  # a line that was being written
    later = (tmp_path / "events.jsonl").stat().st_mtime + 100
    monkeypatch.setattr(time, "time", lambda: later)
    for command in (["status"], ["why"], ["status", "--watch"]):
        assert "no sign of the driver for 100 s: it crashed or was suspended" in run(*command, code=4)


def test_heartbeat_keeps_idle_driver_from_counting_as_dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with RunLog(tmp_path, Observer(CONFIG), run_id="a-run") as log:
        log.write(started(0))
        os.utime(tmp_path / "events.jsonl", (0.0, 0.0))
        assert replay_run(tmp_path).is_abandoned
        later = time.monotonic() + 10.0
        monkeypatch.setattr(time, "monotonic", lambda: later)
        log.heartbeat()
        assert not replay_run(tmp_path).is_abandoned


def test_status_command_reports_interrupted_run_as_ended_without_model(tmp_path: Path, run: Command) -> None:
    write(tmp_path, training(), ends=True, is_saved=False)
    status = run("status", code=3)
    assert "has ended without a model" in status
    assert [line.split()[1] for line in status.splitlines()[2:6]] == ["stopped"] * 4


@pytest.mark.parametrize("command", ["status", "why"])
def test_status_and_why_commands_reject_folder_without_run(command: str, tmp_path: Path, run: Command) -> None:
    expected = f"ray-gossip: {tmp_path} holds no run: no events.jsonl in it or its subfolders; name RUN_DIR\n"
    assert run(command, code=2) == expected
    tmp_path.rmdir()
    assert run(command, code=2) == expected
    with pytest.raises(SystemExit, match="2"):
        run(command, "gossip.steps=3")


def test_replay_restores_driver_state_from_event_log(tmp_path: Path) -> None:
    observer = Observer(CONFIG)
    with RunLog(tmp_path, observer, run_id="a") as log:
        for record in [*training(), progress(0, 30, loss=math.nan), alone(1, 3, "")]:
            log.write(record)
    state, original = replay_run(tmp_path).state, observer.state
    assert (state.rounds, state.last_round) == (original.rounds, original.last_round)
    assert state.pair_counts == original.pair_counts
    for index, peer in original.peers.items():
        assert (state.peers[index].local_step, state.peers[index].status) == (peer.local_step, peer.status)
    assert math.isnan(state.peers[0].loss or 0.0)  # null in the file


def test_replayer_reads_incrementally_across_partial_lines(tmp_path: Path) -> None:
    def essentials(found: ReplayedRun) -> list[object]:
        return [status_as_json(found)[key] for key in ("rounds", "peers", "lost", "num_unread")]

    write(tmp_path, [*training(), lost(2)], ends=False)
    events, expected = tmp_path / "events.jsonl", essentials(replay_run(tmp_path))
    content = events.read_bytes()
    for cut in range(0, len(content), 499):
        events.write_bytes(content[:cut])
        replayer = Replayer(tmp_path)
        replayer.read()
        num_read = content.rfind(b"\n", 0, cut) + 1
        events.write_bytes(b"\n" * num_read + content[num_read:])  # erases the lines that were read
        assert essentials(replayer.read()) == expected


@pytest.mark.parametrize(
    "line",
    [
        b"garbage",
        b"\xff\xfe\x00",
        b"[1]",
        b"null",
        b'{"event": "Zed"}',
        b'{"event": "PeerLost", "peer_index": 1}',
        b'{"peer_index": 1}',
        b'{"event": "PeerLost", "peer_index": 1, "wall_time": "late", "cause": "its process died"}',
        b'{"event": "Saved", "peer_index": 1, "wall_time": 2, "mark": "damag{d", "local_step": 3, "samples": 4}',
    ],
)
def test_unreadable_event_lines_are_skipped_and_counted(line: bytes, tmp_path: Path, run: Command) -> None:
    write(tmp_path, training(), ends=False)
    events = tmp_path / "events.jsonl"
    first, *others = events.read_bytes().splitlines()
    events.write_bytes(b"\n".join([first.replace(b"{", b'{"a_new_field": 3, ', 1), line, *others, b""]))
    status = run("status")
    assert "\nskipped 1 unreadable line of events.jsonl\n" in status
    assert "rounds of all peers: 12 averaged;" in status
    assert json.loads(run("status", "--json"))["num_unread"] == 1


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("summary.json", "", "summary.json is damaged: remove it"),
        ("summary.json", "{}", "summary.json is damaged"),
        ("summary.json", '{"troubles": [1], "model": null, "consensus_distance": 0}', "summary.json is damaged"),
        ("config.yaml", "foo: 3\n", "config.yaml cannot be read by this version: unknown key foo"),
        ("config.yaml", None, "there is no config.yaml in it"),
    ],
)
def test_unreadable_summary_or_config_prints_one_line_error(
    file: str, content: str | None, message: str, tmp_path: Path, run: Command
) -> None:
    write(tmp_path, training(), ends=True)
    (tmp_path / file).unlink()
    if content is not None:
        (tmp_path / file).write_text(content)
    for command in ("status", "why"):
        (line,) = run(command, code=2).splitlines()
        assert message in line


def test_status_compares_results_and_differing_keys(tmp_path: Path, run: Command) -> None:
    write(tmp_path, [*training(), *the_end()], ends=True)
    write(other := tmp_path / "other", training(), ends=True, is_saved=False)
    (other / "config.yaml").write_text(dump(replace_values(CONFIG, {"gossip.alpha": 0.5})))
    rows = [line.split() for line in run("status", str(other), code=3).splitlines()]
    assert ["merged_accuracy", "0.97", "-"] in rows
    assert [row for row in rows if row[0].startswith("gossip.")] == [["gossip.alpha", "1.0", "0.5"]]
    runs = json.loads(run("status", str(other), "--json", code=3))["runs"]
    assert [each["is_well"] for each in runs] == [True, False]
    assert "--watch shows one run" in run("status", str(other), "--watch", code=2)
    assert "holds no run" in run("status", str(tmp_path / "absent"), code=2)


def test_status_compares_commits_devices_and_versions(tmp_path: Path, run: Command) -> None:
    def attempt(run_dir: Path, commit: str, *, device: str, torch_versions: list[str]) -> None:
        with RunLog(run_dir, Observer(CONFIG), run_id="a", commit=commit) as log:
            for peer, version in enumerate(torch_versions):
                log.write(replace(started(peer), device=device, versions={"torch": version, "ray": "2.60"}))
            log.write_summary(model=log.save_file("model.pt", b"model"))

    attempt(tmp_path, "abc", device="cuda:0 (H200)", torch_versions=["2.9", "2.9"])
    for commit in ("abc", "def-dirty"):
        attempt(tmp_path / "other", commit, device="cuda:1 (A100)", torch_versions=["2.8", "2.9"])

    rows = [" ".join(line.split()) for line in run("status", str(tmp_path / "other")).splitlines()]
    assert rows[-3:] == ["commits abc abc, def-dirty", "devices H200 A100", "versions.torch 2.9 2.8 and 2.9"]
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["commits"], summary["devices"], summary["versions"]["ray"]) == (["abc"], ["H200"], "2.60")


def test_status_compares_the_winners_of_sweeps(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.1, 0.2]", "tune.objectives=merged_loss", "tune.seeds=1"])
    outcomes = run_made_up(sweep, lambda point: fate([point["optimizer.lr"]]))
    for name, trials in (("a", outcomes), ("b", outcomes[1:]), ("empty", [])):
        for trial in outcomes:
            write(tmp_path / name / trial.name, [*training(), *the_end()], ends=True)
        (tmp_path / name / "sweep.yaml").write_text(sweep.dump())
        (tmp_path / name / "report.json").write_text(dump_json(build_report(sweep, trials, place=name)))

    assert cli.main(["status", str(tmp_path / "a"), (tmp_path / "b").as_uri(), "--json"]) == 0
    compared = [each["run_dir"] for each in json.loads(capsys.readouterr().out)["runs"]]
    assert compared == [str(tmp_path / "a/trial-001"), (tmp_path / "b/trial-002").as_uri()]
    assert cli.main(["status", str(tmp_path / "a"), str(tmp_path / "empty")]) == 2
    assert "has no trial with a score" in capsys.readouterr().err

    winner = tmp_path / "a/trial-001"  # it trains on
    shutil.copy(winner / "config.yaml", winner / "config-1.yaml")
    summary = json.loads((winner / "summary.json").read_text())
    for name, loss in (("summary-1.json", 0.75), ("summary.json", 0.25)):
        (winner / name).write_text(json.dumps(summary | {"merged_loss": loss}))
    assert cli.main(["status", str(tmp_path / "a"), str(winner)]) == 0
    assert re.search(r"merged_loss +0.75 +0.25", capsys.readouterr().out)


def test_why_names_a_peer_that_often_listens(tmp_path: Path, run: Command) -> None:
    rounds = [(peer, number) for number in range(120) for peer in (0, 1) if peer == 0 or number % 3 == 0]
    write(tmp_path, [replace(report(*each), group=(0, 1)) for each in rounds], ends=False)
    text = run("why")
    assert "peer 1 was not ready for about 67% of its rounds" in text
    assert "peer 0 was not ready" not in text
