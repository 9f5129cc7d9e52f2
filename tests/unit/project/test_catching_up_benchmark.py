"""The figures of `benchmarks/catching_up.py`, on histories whose answers are known."""

import importlib
import math
from pathlib import Path

import pytest


@pytest.fixture
def catching_up(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "benchmarks")
    return importlib.import_module("catching_up")


@pytest.mark.parametrize(("progress", "setback"), [([0, 2, 4, 5, 6], 0), ([10, 11, 4, 5], 8), ([3, 3, 3, 3], 3)])
def test_setback_counts_sudden_and_gradual_losses_but_no_change_of_gain(catching_up, progress, setback):
    steps = [catching_up.Step(number, value, 0) for number, value in enumerate(progress)]
    assert catching_up.measure_setback([steps, steps])["dip"] == setback


def test_round_at_border_mixes_in_part(catching_up):
    rounds = [catching_up.Round(0, snapshot_at=0, ended_at=2, allreduce_s=2, share=0.5)]
    assert catching_up.mixing_per_s(rounds, 1, 3) == 0.125


def test_catching_up_needs_new_round_on_each_axis(catching_up):
    rounds = [catching_up.Round(number, number, number + 1, 1, 1) for number in (1, 2, 4, 5)]
    assert catching_up.find_catch_up(rounds, since=2, num_axes=2) == 6
    assert catching_up.find_catch_up(rounds, since=5, num_axes=2) == math.inf
