"""What a loop that nobody else listens to says of the others."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from ray_gossip.config.schema import Config
from ray_gossip.loop.metrics import metrics_to_scalars
from ray_gossip.loop.stderr_reporter import StderrReporter
from ray_gossip.swarm.protocol.members import Roster


def test_peer_joins_and_departures_are_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    voice, told = StderrReporter(Config(), peer_index=1), []
    for present in (None, (1,), (0, 1, 2), (0, 1, 2), (1, 2, 5), (1,)):
        voice.report_rounds([], Roster(present) if present else None)
        told.append(capsys.readouterr().err.replace("ray_gossip: [members] ", "").splitlines())
    assert told == [[], [], ["peers 0, 2 are here"], [], ["peer 5 is here", "peer 0 is gone"], []]


@pytest.mark.parametrize(
    ("value", "points"),
    [
        (True, {"f1": 1.0}),
        (np.float16(0.5), {"f1": 0.5}),
        (torch.tensor([[0.5]], requires_grad=True), {"f1": 0.5}),
        (torch.tensor([0.25, math.inf], dtype=torch.bfloat16), {"f1/0": 0.25, "f1/1": math.inf}),
        (np.array([[1, 2], [3, 4]]), {"f1/0/0": 1, "f1/0/1": 2, "f1/1/0": 3, "f1/1/1": 4}),
        ({"cat": {"recall": [0.5]}, 3: torch.tensor(1)}, {"f1/cat/recall/0": 0.5, "f1/3": 1}),
        (torch.zeros(200), {f"f1/{index}": 0.0 for index in range(200)}),
        ([], {}),
    ],
)
def test_each_element_of_nested_metric_gets_own_curve(value: Any, points: dict[str, float]) -> None:
    assert metrics_to_scalars({"f1": value}) == (points, {})


@pytest.mark.parametrize(
    "value",
    [None, "good", nn.Linear(1, 1), [0.5, None], 1 << 1400, 1j, torch.zeros(201), [[0.0] * 101] * 2, {"a\n": 1}],
)
def test_unplottable_metric_is_skipped_with_one_line_reason(value: Any) -> None:
    for metrics in ({"a metric": value, "loss": 0.5}, {"loss": 0.5, "a metric": value}):
        points, skipped = metrics_to_scalars(metrics)
        assert (points, list(skipped)) == ({"loss": 0.5}, ["'a metric'"])
        assert skipped["'a metric'"].isprintable()


@pytest.mark.parametrize("shape", [(8, 8), (1, 8, 8), (7, 7, 3), (3, 32, 32)])
def test_image_is_skipped_with_the_way_to_log_it(shape: tuple[int, ...]) -> None:
    points, skipped = metrics_to_scalars({"image": torch.zeros(shape), "table": torch.zeros(10, 3)})
    assert len(points) == 30
    assert "SummaryWriter(peer.log_dir)" in skipped["'image'"]
