"""The *averaging state*: what rounds leave for checkpoints and joining peers, as vectors by name.

gains               the estimates of `GainControl`
anchor, velocity    the outer momentum, [num_parameters] each
extra_age           the age of the model minus the local step; see `LagTracker`
trained_ms          the model's `Worth.trained_ms` and `Worth.parted_at_ms`, as int64
since_round         with averaged gradients, see `StepState`
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

AveragingState = Mapping[str, Tensor]
