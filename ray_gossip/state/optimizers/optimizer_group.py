"""What is known about the steps of one parameter group: their kind, their weight decay, and their divisor."""

from __future__ import annotations

import functools
import math
import numbers
import re
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.state.optimizers.known_optimizers import StepRule, find_step_rule, library_name

_RMSPROP_TF, _ADABELIEF = "timm.optim.RMSpropTF", "timm.optim.AdaBelief"
_ADAGRAD, _RMSPROP = "torch.optim.Adagrad", "torch.optim.RMSprop"
_RECTIFIED = ("torch.optim.RAdam", "timm.optim.RAdamLegacy")
_FORGOTTEN_START = 1e-14  # less than the squares of gradients
_MAX_BIAS = 1 - 1e-9  # the gain divides by the rest
_NO_GRADIENT = 1e-30  # a second moment below it belongs to a value that does not train


class SecondMoment(NamedTuple):
    """The second moment that Adam or its kin keeps for a parameter."""

    values: Tensor
    beta2: Any
    step: Any  # a fused optimizer counts on the device, and creates its state also in a step that it skips
    maximum: Tensor | None  # of amsgrad

    @property
    def is_counted_on_host(self) -> bool:
        return getattr(self.step, "is_cpu", True) and getattr(self.beta2, "is_cpu", True)

    def bias_correction(self) -> float:
        """Returns the divisor that removes its bias. It waits for the device unless `is_counted_on_host`."""
        step = self.step.item() if isinstance(self.step, Tensor) else self.step
        return 1 - math.pow(self.beta2, max(1.0, step))


class Divisor(NamedTuple):
    """A step divides by `(values / (1 - beta2 ** step)) ** power + eps`. The first four may be tensors of a device."""

    values: Any
    eps: Any
    beta2: Any = 0.0
    step: Any = 1
    power: float = 0.5
    includes_eps: bool = False  # `values` already contain eps, so the step does not add it
    is_rectified: bool = False  # as RAdam's
    floor: float | None = None  # if set, it divides by `sqrt(values + eps)`, and this much of `values` is no gradient
    retention: Any = None  # the share of `values` that a step keeps, if they are known to add up squared gradients

    def linear_share(self) -> float:
        """Returns the share of `eps` in the divisor, weighted by the squared updates. It needs values on the host."""
        if self.floor is not None:  # the share in the divisor's square
            squares = self.values[np.isfinite(self.values) & (self.values > _NO_GRADIENT)]
            shares = (squares - self.floor).clip(0) / (squares + self.eps)
            return float(1 - shares @ shares / shares.sum()) if shares.any() else 1.0

        correction = 1 - self.beta2 ** max(1, self.step)
        if self.is_rectified:
            # It is SGD with momentum until its variance is tractable (Liu et al., https://arxiv.org/abs/1908.03265).
            if 2 / (1 - self.beta2) - 1 - 2 * self.step * (1 - correction) / correction <= 5:
                return 1.0
            correction = 1.0

        sizes = (self.values[np.isfinite(self.values) & (self.values > _NO_GRADIENT)] / correction) ** self.power
        normalized = (1 - self.eps / sizes).clip(1e-6) if self.includes_eps else sizes / (sizes + self.eps)
        weights = normalized**2
        return float(1 - weights @ normalized / weights.sum()) if weights.any() else 0.0


class OptimizerGroup:
    """A parameter group, and its latest step.

    Args:
        declared: the value of `gossip.normalized_optimizers`.

    Attributes:
        is_normalized: its steps keep their size if all gradients are scaled, as Adam's do with a small `eps`.
        is_linear: the plain mean of its updates is DDP's update.
        missing_key: a key that the declared formula of the weight decay names, but the group lacks. Usually empty.
        has_eps_under_root: its `Divisor` has a `floor`.
        sparse_ids: of the parameters whose sparse gradients it has normalized.
    """

    def __init__(self, optimizer: Optimizer, group: Mapping[str, Any], declared: Mapping[str, str]) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.name = type(optimizer).__name__
        self.package = type(optimizer).__module__.partition(".")[0]
        self.parameter_ids = [*map(id, group["params"])]

        self._library_name = library_name(type(optimizer))
        self._known_rule = find_step_rule(self._library_name, group)
        self.is_declared = self.name in declared and self._known_rule.kind == "other"
        self.rule = StepRule("normalized", declared[self.name]) if self.is_declared else self._known_rule
        parent_rule = find_step_rule(next(filter(None, map(library_name, type(optimizer).__mro__)), ""), group)
        self.inherited_rule = parent_rule if parent_rule.kind == "normalized" else self.rule

        self.missing_key = next((key for _, key in _parse_decay(self.rule.decay) if not _is_number(group.get(key))), "")
        self.is_linear = self.rule.kind == "linear"
        self.is_normalized = self.rule.kind == "normalized" and not self.missing_key
        self.has_second_moments = parent_rule.has_second_moments and "betas" in group
        has_initial_sum = self._library_name == _ADAGRAD and bool(group["initial_accumulator_value"])
        self.has_eps_under_root = has_initial_sum or self._library_name in (_RMSPROP_TF, _ADABELIEF)

        self.options = {**group, "params": ()}
        self.stepped_at = -1  # the local step in which the group has last stepped
        self.num_steps = 0
        self.sparse_ids = set[int]()
        self.ever_skipped_ids = set[int]()  # of the parameters that had no gradient
        self.always_skipped_ids = {*self.parameter_ids}

    @property
    def has_coupled_decay(self) -> bool:
        is_decoupled = _parse_decay(self.rule.decay) or self.rule.tensor_decay
        return not is_decoupled and bool(self.options.get("weight_decay"))

    def describes(self, group: Mapping[str, Any]) -> bool:
        """Returns whether this is still that group. `load_state_dict` may change its kind of decay."""
        has_same_decay = group.get("decoupled_weight_decay") == self.options.get("decoupled_weight_decay")
        has_same_rule = find_step_rule(self._library_name, group) == self._known_rule
        return has_same_decay and has_same_rule and self.parameter_ids == [*map(id, group["params"])]

    def record_step(self, group: Mapping[str, Any], local_step: int, ids_with_gradient: set[int]) -> None:
        self.stepped_at = local_step
        self.num_steps += 1
        self.options = {**group, "params": ()}
        skipped_ids = {id(each) for each in group["params"] if each.grad is None} - ids_with_gradient
        self.ever_skipped_ids |= skipped_ids
        self.always_skipped_ids &= skipped_ids
        if self.is_normalized and not self.has_second_moments:  # Adam refuses sparse gradients
            self.sparse_ids |= {id(each) for each in group["params"] if each.grad is not None and each.grad.is_sparse}

    def decay_factor(self, group: Mapping[str, Any], rule: StepRule) -> float | Tensor:
        """Returns the factor by which the next step will decay the parameters. It does not wait for the device."""
        terms = _parse_decay(rule.decay)
        decay: Any = float(bool(terms))
        for divides, key in terms:
            value = _as_scalar(group[key])
            decay = decay * (value != 0) / (value + (value == 0)) if divides else decay * value
        found_inf = getattr(self.optimizer(), "found_inf", None)  # a fused step then leaves the parameters alone
        if found_inf is not None and (isinstance(decay, Tensor) or decay):
            decay = decay * (_as_scalar(found_inf) == 0)
        factor: float | Tensor = 1 - decay
        return factor.float() if isinstance(factor, Tensor) else max(0.0, factor)

    def second_moment(self, parameter: Tensor) -> SecondMoment | None:
        """Returns a parameter's second moment, or None unless the optimizer stores it as Adam does."""
        state = self._state_of(parameter)
        if _is_like(state.get("exp_avg_sq"), parameter) and "step" in state and "betas" in self.options:
            return SecondMoment(
                state["exp_avg_sq"], self.options["betas"][1], state["step"], state.get("max_exp_avg_sq")
            )
        return None

    def divisor(self, parameter: Tensor) -> Divisor | None:
        """Returns what the step divides by, or None if the role of `eps` is unknown."""
        state, eps = self._state_of(parameter), self.options.get("eps")
        if self._library_name == "torch.optim.Adafactor" and state and eps:
            return Divisor(state.get("row_var", state.get("variance")), eps[0] or torch.finfo(parameter.dtype).eps)
        if self._library_name == _ADAGRAD and state:
            floor = self.options["initial_accumulator_value"] or None
            return Divisor(state["sum"], eps, step=state["step"], floor=floor, retention=1.0)
        if self._library_name == _RMSPROP and state:
            return Divisor(state["square_avg"], eps, step=state["step"], retention=self.options["alpha"])
        if eps is None or not _is_number(eps):
            return None
        if state and (divisor := self._timm_divisor(state, eps)) is not None:
            return divisor
        if (moment := self.second_moment(parameter)) is not None:
            values = state.get("max_exp_avg_sq", moment.values)
            is_rectified = self._library_name in _RECTIFIED
            return Divisor(values, eps, moment.beta2, moment.step, is_rectified=is_rectified, retention=moment.beta2)
        if self._library_name == "torch.optim.Adamax" and state:
            return Divisor(state["exp_inf"], eps, power=1.0, includes_eps=True)
        squares = next((state[key] for key in ("square_avg", "exp_avg_sq", "sum") if key in state), None)
        return Divisor(squares, eps) if squares is not None and _is_like(squares, parameter) else None

    def divisor_bias(self, parameter: Tensor) -> float:
        """Returns the weight that the initial zeros still have in the divisor. Most optimizers correct that bias."""
        if self._library_name == _ADAGRAD:  # a sum grows as an average does that has only just begun
            return _MAX_BIAS
        step = self._state_of(parameter).get("step")
        if self._library_name != _RMSPROP or step is None or not getattr(step, "is_cpu", True):
            return 0.0
        return min(math.pow(self.options["alpha"], step), _MAX_BIAS)

    def is_divisor_settling(self, parameter: Tensor) -> bool:
        """Returns whether RMSpropTF's divisor still falls from its initial ones, so that the gain changes fast."""
        if self._library_name != _RMSPROP_TF:
            return False
        return math.pow(self.options["alpha"], self._state_of(parameter).get("step", 0)) > _FORGOTTEN_START

    def _timm_divisor(self, state: Mapping[str, Any], eps: Any) -> Divisor | None:
        """Returns the divisor of those optimizers of timm that do not store it as Adam does."""
        name, options = self._library_name, self.options
        if name == _RMSPROP_TF:
            return Divisor(state["square_avg"], eps, floor=math.pow(options["alpha"], state["step"]))
        if name == _ADABELIEF:  # each step adds eps to the stored values
            beta2 = options["betas"][1]
            return Divisor(state["exp_avg_var"], 0.0, floor=eps * (1 - beta2 ** state["step"]) / (1 - beta2))
        if name in ("timm.optim.Lamb", "timm.optim.Adan") and options.get("bias_correction", True):
            beta2 = options["betas"][-1]
            retention = beta2 if name == "timm.optim.Adan" else None  # Lamb's trust ratio cancels the divisor's size
            return Divisor(state["exp_avg_sq"], eps, beta2, options.get("step", 1), retention=retention)
        if name == "timm.optim.Adopt":  # it needs no bias correction, and eps is a lower bound
            return Divisor(state["exp_avg_sq"], eps, includes_eps=True)
        return None

    def _state_of(self, parameter: Tensor) -> Any:
        return getattr(self.optimizer(), "state", {}).get(parameter, {})


@functools.cache
def _parse_decay(formula: str) -> list[tuple[str, str]]:
    """Returns each key of a formula, after "/" if it divides and "" if it multiplies."""
    return re.findall(r"(/?) *([^\W\d]\w*)", formula)


def _as_scalar(value: Any) -> float | Tensor:
    return value.view(()) if isinstance(value, Tensor) and not value.is_cpu else float(value)


def _is_number(value: object) -> bool:
    return isinstance(value, numbers.Real) or (isinstance(value, Tensor) and value.numel() == 1)


def _is_like(value: object, parameter: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == parameter.shape and value.is_floating_point()
