"""Explains which parameters get which mean, and where their steps may differ from DDP's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from ray_gossip.training.optimizer_steps import ParameterStatus
from ray_gossip.training.training_state import TrainingState

MIN_TENSOR_SIZE = 8  # the length of fewer values is too noisy to rescale them fully
_MAX_NAMES = 3
_MIN_BETA2 = 0.999  # with a lower beta2, the peers' second moments drift apart faster than rounds average them
_UNSEEN = (
    "no optimizer's step has updated them in this peer: another peer may train them, but a step in a CUDA graph or "
    "without an optimizer gets the plain mean"
)


class MeanReasons:
    """Sorts the trainable parameters by the mean that they get, judging by the latest local steps.

    Attributes:
        rescaled, linear: the indices of the parameters that rounds can rescale, and of those that need no rescaling.
        plain: the indices of the other parameters, by the reason why they get the plain mean.
        weakly_decayed: the parameters that miss their weight decay in the steps in which they have no gradient.
        with_own_divisors: the names of rescaled optimizers whose second moments differ if the peers' data do.
    """

    def __init__(self, state: TrainingState, *, within_steps: int) -> None:
        parameters, steps = state.parameters, state.optimizer_steps
        self._names = state.parameter_names
        self._sizes = [each.numel() * each.requires_grad for each in parameters]
        self.rescaled, self.linear, self.weakly_decayed = list[int](), list[int](), list[int]()
        self.plain = defaultdict[str, list[int]](list)
        self.with_own_divisors = set[str]()
        self.has_declared = False
        for index, status in enumerate(steps.describe_parameters(parameters, within_steps=within_steps)):
            if not self._sizes[index]:
                continue
            if (group := status.group) is None or _why_plain(status):
                self.plain[_why_plain(status)].append(index)
                continue
            (self.linear if group.is_linear else self.rescaled).append(index)
            if group.has_coupled_decay and status.is_partly_used:
                self.weakly_decayed.append(index)
            self.has_declared |= group.is_declared
            moment = steps.second_moment(parameters, index)
            if group.is_normalized and moment is None:
                self.with_own_divisors.add(group.name)
            elif moment is not None:  # early in a run, a second moment changes as fast as with a low beta2
                when = f"at beta2 below {_MIN_BETA2}" if moment.beta2 < _MIN_BETA2 else "early in a run"
                self.with_own_divisors.add(f"{group.name} {when}")

    @property
    def has_tiny_tensors(self) -> bool:
        return any(self._sizes[index] < MIN_TENSOR_SIZE for index in self.rescaled)

    def describe(self, indices: Sequence[int]) -> str:
        """Returns the share of these parameters, and their names."""
        if (share := sum(self._sizes[index] for index in indices) / sum(self._sizes)) == 1:
            return "all parameters"
        names = ", ".join(self._names[index] for index in indices[:_MAX_NAMES])
        more = f" and {len(indices) - _MAX_NAMES} more" if indices[_MAX_NAMES:] else ""
        percent = "less than 1" if share < 0.01 else "more than 99" if share > 0.99 else f"{100 * share:.0f}"
        return f"{percent} % of the parameters ({names}{more})"


def _why_plain(status: ParameterStatus) -> str:
    if (group := status.group) is None:
        return _UNSEEN
    if group.is_linear and not status.is_repeated:
        return ""
    if group.missing_key:
        cause = f"the groups of {group.name} have no number {group.missing_key}; correct gossip.normalized_optimizers"
    elif not (group.is_normalized or group.is_linear):
        cause = (
            f"the step of {group.package}'s {group.name} is unknown; if it normalizes as Adam and Lion do, declare "
            f"{group.name} and its decay in gossip.normalized_optimizers (docs/optimizers.md)"
        )
    elif status.is_repeated:
        cause = "they take several optimizer steps in one local step; call peer.step() after each"
    elif status.is_changed_outside:
        cause = f"the loop or a wrapper also changes them outside the step of {group.name}"
    else:
        return ""
    return f"rounds take the plain mean, whose steps may be shorter than DDP's, because {cause}"
