"""What is known about the steps of one parameter group: their kind, their weight decay, and their divisor."""

from __future__ import annotations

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

from ray_gossip.mixing.gain import NORMALIZING_OPTIMIZERS

_LINEAR_OPTIMIZERS = ("SGD", "ASGD")
_ALWAYS_DECOUPLED = ("AdamW", "Adafactor", "Muon")
_ADAM_KIN = (torch.optim.Adam, torch.optim.AdamW, torch.optim.NAdam, torch.optim.RAdam)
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

    def linear_share(self) -> float:
        """Returns the share of `eps` in the divisor, weighted by the squared updates. It needs values on the host."""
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
    """

    def __init__(self, optimizer: Optimizer, group: Mapping[str, Any], declared: Mapping[str, str]) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.name = type(optimizer).__name__
        self.package = type(optimizer).__module__.partition(".")[0]
        self.parameter_ids = [*map(id, group["params"])]
        self.torch_name = _torch_name(type(optimizer))
        self.is_linear = self.torch_name in _LINEAR_OPTIMIZERS
        is_known = self.torch_name in NORMALIZING_OPTIMIZERS
        self.is_declared = self.name in declared and not (is_known or self.is_linear)
        decay = declared[self.name] if self.is_declared else _decay_formula(self.torch_name, group)
        self._decay_terms = _parse_decay(decay)
        parent = next(filter(None, map(_torch_name, type(optimizer).__mro__)), "")
        self._inherited_terms = _parse_decay(
            _decay_formula(parent, group) if parent in NORMALIZING_OPTIMIZERS else decay
        )
        self.missing_key = next((key for _, key in self._decay_terms if not _is_number(group.get(key))), "")
        self.is_normalized = (is_known or self.is_declared) and not self.missing_key
        self.has_second_moments = isinstance(optimizer, _ADAM_KIN) and "betas" in group
        self.options = {**group, "params": ()}
        self.stepped_at = -1  # the local step in which the group has last stepped
        self.ever_skipped_ids = set[int]()  # of the parameters that had no gradient
        self.always_skipped_ids = {*self.parameter_ids}

    @property
    def has_coupled_decay(self) -> bool:
        return not self._decay_terms and bool(self.options.get("weight_decay"))

    def describes(self, group: Mapping[str, Any]) -> bool:
        """Returns whether this is still that group. `load_state_dict` may change its kind of decay."""
        has_same_decay = group.get("decoupled_weight_decay") == self.options.get("decoupled_weight_decay")
        return has_same_decay and self.parameter_ids == [*map(id, group["params"])]

    def record_step(self, group: Mapping[str, Any], local_step: int, ids_with_gradient: set[int]) -> None:
        self.stepped_at = local_step
        self.options = {**group, "params": ()}
        skipped_ids = {id(each) for each in group["params"] if each.grad is None} - ids_with_gradient
        self.ever_skipped_ids |= skipped_ids
        self.always_skipped_ids &= skipped_ids

    def decay_factor(self, group: Mapping[str, Any], *, is_inherited: bool) -> float | Tensor:
        """Returns the factor by which the next step will decay the parameters. It does not wait for the device.

        Args:
            is_inherited: it is the step of a parent class, which the optimizer's own step calls.
        """
        terms = self._inherited_terms if is_inherited else self._decay_terms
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
        if self.torch_name == "Adafactor" and state and eps:
            return Divisor(state.get("row_var", state.get("variance")), eps[0] or torch.finfo(parameter.dtype).eps)
        if self.torch_name == "Adagrad" and (initial := self.options["initial_accumulator_value"]):
            return Divisor(state["sum"], initial, power=1.0, includes_eps=True)
        if eps is None or not _is_number(eps):
            return None
        if (moment := self.second_moment(parameter)) is not None:
            values = state.get("max_exp_avg_sq", moment.values)
            return Divisor(values, eps, moment.beta2, moment.step, is_rectified=self.torch_name == "RAdam")
        if self.torch_name == "Adamax" and state:
            return Divisor(state["exp_inf"], eps, power=1.0, includes_eps=True)
        squares = next((state[key] for key in ("square_avg", "exp_avg_sq", "sum") if key in state), None)
        return Divisor(squares, eps) if squares is not None and _is_like(squares, parameter) else None

    def divisor_bias(self, parameter: Tensor) -> float:
        """Returns the weight that the initial zeros still have in RMSprop's divisor. The others correct that bias."""
        step = self._state_of(parameter).get("step")
        if self.torch_name != "RMSprop" or step is None or not getattr(step, "is_cpu", True):
            return 0.0
        return min(math.pow(self.options["alpha"], step), _MAX_BIAS)

    def _state_of(self, parameter: Tensor) -> Any:
        return getattr(self.optimizer(), "state", {}).get(parameter, {})


def _torch_name(optimizer_class: type) -> str:
    """Returns the name of the torch.optim class whose `step` this class uses, or "" if it has its own."""
    for each in optimizer_class.__mro__:
        if getattr(torch.optim, each.__name__, None) is each:
            return str(each.__name__)
        if "_init_group" in vars(each) or _unwrap(vars(each).get("step")) not in (None, *_inherited_steps(each)):
            break
    return ""


def _inherited_steps(optimizer_class: type) -> list[object]:
    """Returns the `step` of each base class. torch copies one into a subclass, where it looks like an override."""
    return [_unwrap(vars(each).get("step")) for each in optimizer_class.__mro__[1:]]


def _unwrap(step: Any) -> Any:
    return step.__wrapped__ if getattr(step, "hooked", False) and hasattr(step, "__wrapped__") else step


def _decay_formula(torch_name: str, group: Mapping[str, Any]) -> str:
    """Returns the decoupled weight decay of a class of torch.optim, as `gossip.normalized_optimizers` would give it."""
    is_decoupled = group.get("decoupled_weight_decay", torch_name in _ALWAYS_DECOUPLED)
    return "lr * weight_decay" if is_decoupled and torch_name in NORMALIZING_OPTIMIZERS else "0"


def _parse_decay(formula: str) -> list[tuple[str, str]]:
    """Returns each key of a formula, after "/" if it divides and "" if it multiplies."""
    return re.findall(r"(/?) *([^\W\d]\w*)", formula)


def _as_scalar(value: Any) -> float | Tensor:
    return value.view(()) if isinstance(value, Tensor) and not value.is_cpu else float(value)


def _is_number(value: object) -> bool:
    return isinstance(value, numbers.Real) or (isinstance(value, Tensor) and value.numel() == 1)


def _is_like(value: object, parameter: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == parameter.shape and value.is_floating_point()
