"""The comparison page agrees with the JSON files in `docs/benchmarks`, and shows what `compare.py` has measured."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "docs" / "benchmarks"


@pytest.fixture(autouse=True)
def importable_benchmarks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))


def test_benchmark_page_matches_result_files() -> None:
    from page import page

    assert (FOLDER / "README.md").read_text() == page(FOLDER), "out of date: run python benchmarks/page.py"


def _row(method: str, condition: str, *, lr: float, loss: float, seed: int = 0) -> dict[str, Any]:
    row = {"method": method, "condition": condition, "seed": seed, "setting": {"lr": lr}, "loss": loss}
    row |= {"seconds": 30.0, "steps_per_s": 25.0, "megabytes": 100.0, "samples": 51200, "accuracy": 0.4}
    row["curve"] = [{"step": 400, "seconds": 15.0, "loss": 2.5}, {"step": 800, "seconds": 30.0, "loss": loss}]
    if method != "DDP":
        row["rounds"] = {"bits": 2, "fragment_share": 0.25, "interval": 1, "staleness": 1, "averaged": 1.0}
        row["final"] = ["averaged"]
    return row


@pytest.fixture
def written_page(tmp_path: Path) -> str:
    from page import write

    timing = {"timed_steps": 6, "step_s": 0.5, "step_megabytes": 2.0}
    rows = [
        _row("ray_gossip", "slow", lr=0.1, loss=math.nan),
        _row("ray_gossip", "slow", lr=0.003, loss=2.2),
        _row("ray_gossip", "slow", lr=0.006, loss=2.0),
        _row("ray_gossip", "slow", lr=0.006, loss=2.02, seed=1),
        _row("earlier", "slow", lr=0.006, loss=2.345),
        _row("DDP", "loss only", lr=0.003, loss=1.9),
        _row("DDP", "loss only", lr=0.006, loss=1.95),
        _row("DDP", "50% of the steps", lr=0.003, loss=2.0) | {"samples": 25600},
        {"method": "DDP", "condition": "slow", "seed": 0, "setting": {"lr": 0.003}, **timing},
    ]
    for method, loss, step_s in [("DDP-bf16", 1.9, 0.25), ("PowerSGD-2", 2.0, 0.05), ("PowerSGD-8", 1.9, 0.1)]:
        rows.append(_row(method, "loss only", lr=0.003, loss=loss))
        rows.append(rows[8] | {"method": method, "step_s": step_s, "step_megabytes": 4 * step_s})
    results = {
        "machine": "2 cores",
        "versions": {"torch": "2.4"},
        "settings": {"text": "plays.txt", "steps": 800, "batch_size": 16, "step_s": 0.03},
        "parameters": 110_000,
        "links": {"slow": 8.0},
        "rows": rows,
    }
    (tmp_path / "language-model.json").write_text(json.dumps(results))
    write(tmp_path)
    return (tmp_path / "README.md").read_text()


def test_page_shows_mean_over_seeds_at_best_learning_rate(written_page: str) -> None:
    assert "| slow | 8 | ray_gossip | 2 | 2.010 ± 0.014 | 30 | 100 | 60 |" in written_page
    assert "| ray_gossip | lr=0.003 | 2.200 |  |\n| ray_gossip | lr=0.006 | 2.000 | yes |" in written_page


def test_page_labels_extrapolated_time_and_traffic(written_page: str) -> None:
    (line,) = (line for line in written_page.splitlines() if line.startswith("| slow | 8 | DDP |"))
    assert "| 1.900 | 400 | 1600 |" in line
    assert "Seconds and MB are extrapolated" in written_page


def test_page_omits_results_of_older_releases(written_page: str) -> None:
    assert "2.345" not in written_page


def test_page_shows_its_plot(written_page: str, tmp_path: Path) -> None:
    assert "(language-model.svg)" in written_page
    assert "DDP, time extrapolated" in (tmp_path / "language-model.svg").read_text()


def test_powersgd_has_its_fastest_rank_and_pays_for_its_uncompressed_start(written_page: str) -> None:
    assert "| slow | 60 s, 100 MB | 400 s, 1600 MB | 200 s, 800 MB | 112 s, 448 MB, rank 8 |" in written_page
