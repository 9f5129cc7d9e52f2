"""Explains which parameters get a gain, and where their steps may differ from DDP's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence

from ray_gossip.state.optimizers.optimizer_steps import ParameterStatus
from ray_gossip.state.training_state import TrainingState

_MAX_NAMES = 3
_UNSEEN = (
    "no optimizer's step has updated them in this peer: another peer may train them, but a step in a CUDA graph or "
    "without an optimizer is not rescaled"
)


class MeanReasons:
    """Sorts the trainable parameters by whether their steps get a gain, judging by the latest local steps.

    Args:
        repeated: see `StepGain`.

    Attributes:
        rescaled, linear: the indices of the parameters that can get a gain, and of those that need none.
        plain: the indices of the other parameters, by the reason why they get none.
        weakly_decayed: the parameters that miss their weight decay in the steps in which they have no gradient.
        sparse: the rescaled parameters that have sparse gradients, by the name of their optimizer.
    """

    def __init__(self, state: TrainingState, *, within_steps: int, repeated: Collection[int] = ()) -> None:
        parameters, steps = state.parameters, state.optimizer_steps
        self._names = state.parameter_names
        self._sizes = [each.numel() * each.requires_grad for each in parameters]
        self.rescaled, self.linear, self.weakly_decayed = list[int](), list[int](), list[int]()
        self.plain = defaultdict[str, list[int]](list)
        self.sparse = defaultdict[str, list[int]](list)
        for index, status in enumerate(steps.describe_parameters(parameters, within_steps=within_steps)):
            if not self._sizes[index]:
                continue
            group, why_plain = status.group, _why_plain(status, is_repeated=index in repeated)
            if group is None or why_plain:
                self.plain[why_plain].append(index)
                continue
            (self.linear if group.is_linear else self.rescaled).append(index)
            if group.has_coupled_decay and status.is_partly_used:
                self.weakly_decayed.append(index)
            if id(parameters[index]) in group.sparse_ids:
                self.sparse[group.name].append(index)

    def describe(self, indices: Sequence[int]) -> str:
        """Returns the share of these parameters, and their names."""
        if (share := sum(self._sizes[index] for index in indices) / sum(self._sizes)) == 1:
            return "all parameters"
        names = ", ".join(self._names[index] for index in indices[:_MAX_NAMES])
        more = f" and {len(indices) - _MAX_NAMES} more" if indices[_MAX_NAMES:] else ""
        percent = "less than 1" if share < 0.01 else "more than 99" if share > 0.99 else f"{100 * share:.0f}"
        return f"{percent} % of the parameters ({names}{more})"


def _why_plain(status: ParameterStatus, *, is_repeated: bool) -> str:
    if (group := status.group) is None:
        return _UNSEEN
    if group.is_linear:
        return ""
    if group.missing_key:
        cause = f"the groups of {group.name} have no number {group.missing_key}; correct gossip.normalized_optimizers"
    elif group.rule.obstacle:
        cause = f"{group.package}'s {group.name} {group.rule.obstacle} (docs/optimizers.md)"
    elif not group.is_normalized:
        cause = (
            f"the step of {group.package}'s {group.name} is unknown; if it normalizes as Adam and Lion do, declare "
            f"{group.name} and its decay in gossip.normalized_optimizers (docs/optimizers.md)"
        )
    elif is_repeated:
        cause = "they take many optimizer steps in one local step; call peer.step() after each"
    else:
        return ""
    return f"steps are not rescaled and may be shorter than DDP's, because {cause}"
