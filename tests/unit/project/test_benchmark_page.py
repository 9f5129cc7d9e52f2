"""The comparison page and the README agree with the JSON files in `docs/benchmarks`."""

from __future__ import annotations

import json
import re
import statistics
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "docs" / "benchmarks"
METHODS = ("ours", "ours, every 20 steps", "DDP", "torchft, LocalSGD")  # the columns of the README's table

Row = dict[str, Any]


@pytest.fixture(autouse=True)
def importable_benchmarks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))


def test_benchmark_page_matches_result_files() -> None:
    from page import page

    text = page(FOLDER)
    assert (FOLDER / "README.md").read_text() == text, "out of date: run python benchmarks/page.py"
    assert set(re.findall(r"!\[.*\]\((.*)\)", text)) == {path.name for path in FOLDER.glob("*.svg")}


def test_page_shows_all_learning_rates_and_best_per_method(tmp_path: Path) -> None:
    from page import page

    found = json.loads((FOLDER / "cifar10-jpeg-copy.json").read_text())
    template = found["rows"][0]
    accuracies = {("ours", 0.05): 0.6, ("ours", 0.1): 0.5, ("DDP", 0.05): 0.3, ("DDP", 0.1): 0.4}
    found["rows"] = [
        {**template, "method": method, "seed": 0, "lr": lr, "marks": [{**template["marks"][-1], "merged": accuracy}]}
        for (method, lr), accuracy in accuracies.items()
    ]
    (tmp_path / "grid.json").write_text(json.dumps(found))

    grid, results = page(tmp_path).split("### grid, quiet")
    assert "| lr 0.05 | lr 0.1 | chosen |" in grid
    assert "| ours | 0.6 | 0.5 | 0.05 |\n| DDP | 0.3 | 0.4 | 0.1 |" in grid
    assert re.findall(r"^\| (ours|DDP) \| ([\d.]+) ", results, re.MULTILINE) == [("ours", "0.05"), ("DDP", "0.1")]


def _rows(name: str, condition: str, method: str | None = None) -> list[Row]:
    """Returns the rows of a file and condition, with each method at its best learning rate."""
    from support.methods.tables import best_rows

    rows = best_rows(condition, json.loads((FOLDER / f"{name}.json").read_text())["rows"])
    return [row for row in rows if method in (None, row["method"])]


def _three_seeds(name: str, condition: str, method: str) -> list[Row]:
    rows = _rows(name, condition, method)
    assert len(rows) == 3, f"the README gives the mean of three seeds for {name}, {method}"
    return rows


def _digits_accuracy(method: str) -> str:
    rows = _three_seeds("digits", "quiet", method)
    return f"{statistics.fmean(statistics.fmean(row['marks'][-1]['own']) for row in rows):.3f}"


def _cifar10_accuracy(method: str) -> str:
    accuracies = [row["marks"][-1]["merged"] for row in _three_seeds("cifar10-jpeg-copy", "quiet", method)]
    return f"{statistics.fmean(accuracies):.3f} ± {statistics.stdev(accuracies):.3f}"


def _seconds_on_a_slow_link(method: str) -> str:
    from support.methods.tables import TARGET, reached

    target = TARGET * max(row["marks"][-1]["merged"] for row in _rows("slow-link", "10 Mbit"))
    (row,) = _rows("slow-link", "10 Mbit", method)
    return f"{reached(row['marks'], target, 'seconds'):.0f}"


def _relative_speed(method: str, condition: str) -> str:
    (alone,) = _rows("digits", condition, "no communication")
    rates = [row["samples_per_s"] for row in _rows("digits", condition, method)]
    return f"{statistics.fmean(rates) / alone['samples_per_s']:.2f}"


def test_readme_table_matches_result_files() -> None:
    readme = (ROOT / "README.md").read_text()
    for figures in (
        [_digits_accuracy(method) for method in METHODS],
        [_cifar10_accuracy("ours"), "-", _cifar10_accuracy("DDP"), "-"],
        [_relative_speed(method, "quiet") for method in METHODS],
        [_seconds_on_a_slow_link(method) for method in METHODS],
    ):
        assert f"| {' | '.join(figures)} |" in readme
