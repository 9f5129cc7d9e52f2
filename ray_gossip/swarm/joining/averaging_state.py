"""The *averaging state*: what rounds leave for checkpoints and joining peers, as vectors by name.

gains               the estimates of `GainControl`
anchor, velocity    the outer momentum, [num_parameters] each
reference           the common reference of groups that change, [num_parameters]
extra_age           the age of the model minus the local step; see `LagTracker`
trained_ms          the model's `Worth.trained_ms` and `Worth.parted_at_ms`, as int64
since_round         with averaged gradients, see `StepState`
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

AveragingState = Mapping[str, Tensor]


def split_stored_vector(vector: Tensor, *, num_parameters: int) -> AveragingState:
    """Returns the parts of the single vector that checkpoints of earlier versions hold."""
    if len(vector) == 1:
        return {"since_round": vector}

    # The gains begin with their number, negated.
    parts = {}
    if len(vector) and -len(vector) < vector[0] < 0:
        end = 1 - int(vector[0])
        parts["gains"], vector = vector[1:end], vector[end:]

    # A flag says whether the last of the arrays after it is the reference.
    if len(vector) > 1 and (len(vector) - 1) % num_parameters == 0:
        arrays = vector[1:].view(-1, num_parameters)
        if len(arrays) >= 2:
            parts["anchor"], parts["velocity"] = arrays[:2]
        if vector[0]:
            parts["reference"] = arrays[-1]
    return parts
