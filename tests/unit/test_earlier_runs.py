"""The folder of a run that never trained can be reused, and a failed attempt can be moved aside."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from ray_gossip.records import Record
from ray_gossip.resume import check_is_free
from ray_gossip.telemetry import Observer, RunLog, clear_untrained, is_untrained, set_earlier_attempt_aside
from tests.unit.telemetry_records import a_config, evaluation, finished, lost, progress, report, started


def a_run(folder: Path, records: Sequence[Record], *, has_ended: bool = True) -> None:
    with RunLog(folder, Observer(a_config()), run_id="a-run") as log:
        for record in records:
            log.write(record)
        if has_ended:
            log.write_summary()


def test_clearing_an_untrained_run_removes_only_its_own_files(tmp_path: Path) -> None:
    a_run(tmp_path, [started(0), lost(0)])
    for name in ("notes.txt", "peer-review/comments.txt", "swarm/honey.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("mine")
    assert is_untrained(tmp_path)
    clear_untrained(tmp_path)
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {"notes.txt", "peer-review/comments.txt", "swarm/honey.txt"}
    assert not (tmp_path / "peer-00").exists()


@pytest.mark.parametrize("record", [progress(0, 1), evaluation(0, 1, 0.5), report(0, 1), finished(0)], ids=repr)
def test_a_run_that_has_trained_is_not_cleared(tmp_path: Path, record: Record) -> None:
    a_run(tmp_path, [started(0), record, lost(0)])
    before = sorted(tmp_path.rglob("*"))
    clear_untrained(tmp_path)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_running_or_unreadable_run_is_not_cleared(tmp_path: Path) -> None:
    a_run(tmp_path / "begun", [started(0)], has_ended=False)
    assert not is_untrained(tmp_path / "begun")
    assert not is_untrained(tmp_path / "none")
    a_run(tmp_path / "torn", [started(0)])
    with (tmp_path / "torn" / "events.jsonl").open("a") as events:
        events.write("{not json\n")
    clear_untrained(tmp_path / "torn")
    assert (tmp_path / "torn" / "summary.json").exists()


@pytest.mark.parametrize("events", [None, '{"event": "click"}\n', "[1]\n"])
def test_files_that_belong_to_no_run_are_never_moved(tmp_path: Path, events: str | None) -> None:
    for name in ("config.yaml", "model.pt", "swarm/honey.txt", "checkpoints/000000100/mine"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("mine")
    if events is not None:
        (tmp_path / "events.jsonl").write_text(events)
    before = sorted(tmp_path.rglob("*"))
    set_earlier_attempt_aside(tmp_path, with_checkpoints=True)
    assert sorted(tmp_path.rglob("*")) == before


def test_an_attempt_is_moved_aside_with_its_checkpoints_but_without_other_files(tmp_path: Path) -> None:
    a_run(tmp_path, [started(0), progress(0, 1)])
    (tmp_path / "checkpoints" / "000000100").mkdir(parents=True)
    (tmp_path / "attempt-2").mkdir()
    for name in ("swarm/honey.txt", "result.json"):  # the latter is Tune's
        (tmp_path / name).write_text("mine")
    for _ in range(2):
        set_earlier_attempt_aside(tmp_path, with_checkpoints=True)
    check_is_free(str(tmp_path / "checkpoints"))  # otherwise a retried trial would be refused
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert {path for path in left if not path.startswith("attempt-1/")} == {"swarm/honey.txt", "result.json"}
    assert {"attempt-1/events.jsonl", "attempt-1/config.yaml", "attempt-1/summary.json"} < left
    assert any(path.startswith("attempt-1/peer-00/events.out.tfevents") for path in left)
