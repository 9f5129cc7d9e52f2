"""Tells a round what the optimizer has done, if the round may rescale its mean. See `mixing/rescaling.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.events.records import Notice, RoundReport
from ray_gossip.mixing.rescaling import OptimizerUpdate

_NORMALIZING = ("Adam", "AdamW", "Adamax", "NAdam", "Muon")  # of torch.optim
_ALWAYS_DECOUPLED = ("AdamW", "Muon")
_NUM_OBSERVED_ROUNDS = 128


def describe_update(parameters: Sequence[Tensor], optimizer: Optimizer | None) -> OptimizerUpdate:
    """Returns what the step that has just ended did to these parameters. An unknown optimizer does not normalize."""
    known = optimizer.param_groups if optimizer is not None and _is_one_of(optimizer, _NORMALIZING) else ()
    factors: dict[int, float] = {}
    for group in known:
        is_decoupled = group.get("decoupled_weight_decay", _is_one_of(optimizer, _ALWAYS_DECOUPLED))
        factor = 1 - float(group["lr"]) * group["weight_decay"] if is_decoupled and group["weight_decay"] else 1.0
        # An optimizer skips a parameter without a gradient, and bfloat16 rounds a usual decay away.
        factors |= {id(each): factor if each.grad is not None and each.itemsize >= 4 else 1 for each in group["params"]}
    return OptimizerUpdate(
        sizes=[each.numel() for each in parameters],
        decay_factors=[factors.get(id(each), 1.0) for each in parameters],
        is_normalized=[id(each) in factors for each in parameters],
    )


def _is_one_of(optimizer: Any, names: Sequence[str]) -> bool:
    return isinstance(optimizer, tuple(getattr(torch.optim, name) for name in names if hasattr(torch.optim, name)))


class UpdateTracker:
    """Knows whether a peer differs from its group's last mean by one update, and says once if it rarely does.

    The mean of several updates, or one that comes late, gains nothing from rescaling, and may overshoot.
    """

    def __init__(self, notices: list[Notice]) -> None:
        self._notices = notices
        self._averaged_at: int | None = None  # the local step whose round has delivered a whole mean at once
        self._has_normalized_parameters = True
        self._obstacles = Counter[str]()  # of the first rounds; "" for a rescaled one

    def single_update(self, local_step: int, state: Any) -> OptimizerUpdate | None:
        """Returns the update of a `LoopState` for the round that begins, or None if it should get the plain mean."""
        if self._averaged_at != local_step - 1:
            return None
        update = describe_update(state.averaged.current_parameters(), state.optimizer)
        self._has_normalized_parameters = any(update.is_normalized)
        return update if self._has_normalized_parameters else None

    def record_round(self, report: RoundReport, *, num_axes: int) -> None:
        is_whole_and_on_time = report.fragment_share == 1 and not report.staleness_steps
        self._averaged_at = report.local_step if report.outcome == "averaged" and is_whole_and_on_time else None
        if report.outcome != "averaged" or self._obstacles.total() == _NUM_OBSERVED_ROUNDS:
            return
        self._obstacles["" if report.rescale_factor else self._obstacle(report, num_axes)] += 1
        ((obstacle, _),) = self._obstacles.most_common(1)
        if obstacle and self._obstacles.total() == _NUM_OBSERVED_ROUNDS:
            self._notices.append(Notice.create(f"most rounds use the plain mean despite gossip.rescale: {obstacle}"))

    def _obstacle(self, report: RoundReport, num_axes: int) -> str:
        if num_axes != 1:
            return "the swarm has several groups; set gossip.schedule=all"
        if not self._has_normalized_parameters:
            return f"it needs join(optimizer=...) with one of torch's {', '.join(_NORMALIZING)}"
        if (report.fragment_share or 1) < 1:
            return "they send fragments; set gossip.compression=4bit or 2bit"
        return "they come late or skip steps; set gossip.steps=1 gossip.overlap=false gossip.compression=4bit"
