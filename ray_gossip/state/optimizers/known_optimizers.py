"""Says how the optimizers of torch, timm and transformers step. It knows them by name, and imports only torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from ray_gossip.mixing.gain import NORMALIZING_OPTIMIZERS
from ray_gossip.state.tensors.tensor_memory import local_tensor

Options = Mapping[str, Any]  # a parameter group
State = Mapping[str, Any]  # of one parameter

_DECOUPLED = "lr * weight_decay"


class StepRule(NamedTuple):
    """How an optimizer updates one parameter group.

    Attributes:
        decay: the share of a weight that a step removes, as a formula of `gossip.normalized_optimizers`.
        tensor_decay: returns that share after a step, if it differs between tensors. It replaces `decay`.
        rounds_once: a bfloat16 weight is rounded after its decay and update together, as in a fused step.
        has_second_moments: it stores them as Adam does, so rounds can average them.
        obstacle: why no gain fits a known optimizer.
    """

    kind: Literal["normalized", "linear", "other"]
    decay: str = "0"
    tensor_decay: Callable[[Tensor, State, Options], Any] | None = None
    rounds_once: bool = False
    has_second_moments: bool = False
    obstacle: str = ""


# With the default options. `_timm_rule` has the exceptions.
_TIMM_RULES = {
    "AdaBelief": StepRule("normalized", _DECOUPLED, rounds_once=True),
    "AdafactorBigVision": StepRule("normalized", _DECOUPLED),
    "Adahessian": StepRule("other", obstacle="divides by the curvature, and not by the size of the gradient"),
    "AdamP": StepRule("normalized", _DECOUPLED, has_second_moments=True),
    "AdamWLegacy": StepRule("normalized", _DECOUPLED, has_second_moments=True),
    "Adan": StepRule("normalized", _DECOUPLED),
    "Adopt": StepRule("normalized"),
    "Kron": StepRule("other", obstacle="normalizes its steps only as far as its preconditioner has adapted"),
    "Lamb": StepRule("normalized"),
    "LaProp": StepRule("normalized", _DECOUPLED, has_second_moments=True),
    "Lars": StepRule("normalized"),
    "Lion": StepRule("normalized", _DECOUPLED),
    "MADGRAD": StepRule("other", obstacle="computes the weights from each peer's own sum of gradients"),
    "Mars": StepRule("normalized", _DECOUPLED, rounds_once=True),
    "Muon": StepRule("normalized", _DECOUPLED),
    "NAdamLegacy": StepRule("normalized", has_second_moments=True),
    "NAdamW": StepRule("normalized", _DECOUPLED, has_second_moments=True),
    "NvNovoGrad": StepRule("normalized"),
    "RAdamLegacy": StepRule("normalized", _DECOUPLED, rounds_once=True, has_second_moments=True),
    "RMSpropTF": StepRule("normalized"),
    "SGDP": StepRule("linear"),
    "SGDW": StepRule("linear"),
}


def library_name(optimizer_class: type) -> str:
    """Returns the public name of the library's class whose `step` this class uses, or "" if it has its own."""
    for each in optimizer_class.__mro__:
        if getattr(torch.optim, each.__name__, None) is each:
            return f"torch.optim.{each.__name__}"
        if each.__module__.startswith("timm.optim."):
            return f"timm.optim.{each.__name__}"
        if each.__module__ == "transformers.optimization":
            return f"transformers.{each.__name__}"
        if "_init_group" in vars(each) or _unwrap(vars(each).get("step")) not in (None, *_inherited_steps(each)):
            break
    return ""


def find_step_rule(full_name: str, group: Options) -> StepRule:
    """Returns the rule for a result of `library_name`. The group's options can change it."""
    library, _, name = full_name.rpartition(".")
    if library == "torch.optim":
        return _torch_rule(name, group)
    if name == "Adafactor":  # timm's has the same origin as that of transformers
        return _adafactor_rule(group)
    if library != "timm.optim" or name not in _TIMM_RULES:
        return StepRule("other")

    rule = _timm_rule(name, group)
    if not group.get("corrected_weight_decay") or rule.decay == "0":
        return rule
    if "max_lr_snapshot" not in group:
        return StepRule("other", obstacle="needs a newer timm to show its corrected_weight_decay")
    return rule._replace(decay=f"{rule.decay} * lr / max_lr_snapshot")


def _torch_rule(name: str, group: Options) -> StepRule:
    if name in ("SGD", "ASGD"):
        return StepRule("linear")
    if name not in NORMALIZING_OPTIMIZERS:
        return StepRule("other")
    is_decoupled = group.get("decoupled_weight_decay", name in ("AdamW", "Adafactor", "Muon"))
    has_second_moments = name in ("Adam", "AdamW", "NAdam", "RAdam")
    return StepRule("normalized", _DECOUPLED if is_decoupled else "0", has_second_moments=has_second_moments)


def _adafactor_rule(group: Options) -> StepRule:
    if not group.get("weight_decay"):
        return StepRule("normalized")
    is_of_timm = "eps_scale" in group  # it scales only relative steps
    if group["relative_step"] or (group["scale_parameter"] and not is_of_timm):
        return StepRule("normalized", tensor_decay=_adafactor_decay, rounds_once=True)
    return StepRule("normalized", _DECOUPLED, rounds_once=True)


def _timm_rule(name: str, group: Options) -> StepRule:
    rule, has_decay = _TIMM_RULES[name], bool(group.get("weight_decay"))
    match name:
        case "AdaBelief" if not group.get("decoupled_decay"):
            rule = rule._replace(decay="0")
        case "AdaBelief" | "AdafactorBigVision" if group.get("fixed_decay") or group.get("unscaled_wd"):
            rule = rule._replace(decay="weight_decay")
        case "Adopt" | "Lamb" | "NvNovoGrad" | "RMSpropTF" if group.get("decoupled_decay") or group.get("decoupled"):
            rule = rule._replace(decay=_DECOUPLED)

        case "Lamb" if has_decay:
            rule = rule._replace(tensor_decay=_lamb_decay, rounds_once=True)
        case "NvNovoGrad" if has_decay:
            rule = rule._replace(tensor_decay=_novograd_decay, rounds_once=True)
        case "Mars" if has_decay and group.get("lr_1d_factor", 1) != 1:
            rule = rule._replace(decay="0", tensor_decay=_mars_decay)
        case "Muon" if has_decay and group.get("fallback_lr_scale", 1) != 1:
            rule = rule._replace(decay="0", tensor_decay=_muon_decay)

        case "Lars" if not has_decay and not group.get("always_adapt"):
            rule = StepRule("linear")
        case "Lars" if group.get("trust_clip"):
            rule = StepRule("other", obstacle="normalizes only some of its steps with trust_clip")
        case "AdamP" if has_decay and group.get("wd_ratio") != 1:
            rule = StepRule("other", obstacle="does not show in which steps wd_ratio lowers its weight decay")
    return rule


def _adafactor_decay(_: Tensor, state: State, group: Options) -> Any:
    lr = group["lr"]
    if group["relative_step"]:
        lr = min(1e-6 * state["step"] if group["warmup_init"] else 0.01, state["step"] ** -0.5)
    if group["scale_parameter"]:
        min_scale = group["eps_scale"] if "eps_scale" in group else group["eps"][1]
        lr = lr * local_tensor(state["RMS"].clamp(min=min_scale))
    return lr * group["weight_decay"]


def _lamb_decay(parameter: Tensor, state: State, group: Options) -> Any:
    """Computes the trust ratio again, because it scales the decay and Lamb does not keep it.

    The updated weights stand in for those before the step, and a rank's shard for the whole tensor.
    """
    weights = local_tensor(parameter)
    first, second = (1 - beta ** float(group["step"]) if group["bias_correction"] else 1 for beta in group["betas"])
    divisor = local_tensor(state["exp_avg_sq"]).sqrt().add_(group["eps"] * second**0.5)
    update = local_tensor(state["exp_avg"]).div(divisor).mul_(second**0.5 / first)
    if group.get("caution") and parameter.grad is not None:
        is_kept = update * local_tensor(parameter.grad) > 0
        update.mul_(is_kept).div_(is_kept.float().mean().clamp_(min=1e-3))
    update.add_(weights, alpha=group["weight_decay"])

    trust_ratio = (weights.norm() / update.norm()).float().nan_to_num_(nan=0.0, posinf=0.0)
    if group["trust_clip"]:
        trust_ratio.clamp_(max=1.0)
    return trust_ratio * (group["lr"] * group["weight_decay"])


def _mars_decay(parameter: Tensor, _: State, group: Options) -> Any:
    scale = 1.0 if group["optimize_1d"] or parameter.dim() >= 2 else group["lr_1d_factor"]
    return scale * group["lr"] * group["weight_decay"]


def _muon_decay(_: Tensor, state: State, group: Options) -> Any:
    scale = 1.0 if state["use_muon"] else group["fallback_lr_scale"]
    return scale * group["lr"] * group["weight_decay"]


def _novograd_decay(_: Tensor, state: State, group: Options) -> Any:
    """Returns the decay that has built up in the momentum."""
    beta1 = group["betas"][0]
    scale = 1.0 if group["grad_averaging"] else 1 / (1 - beta1)
    return scale * (1 - beta1 ** state["step"]) * group["lr"] * group["weight_decay"]


def _inherited_steps(optimizer_class: type) -> list[object]:
    """Returns the `step` of each base class. torch copies one into a subclass, where it looks like an override."""
    return [_unwrap(vars(each).get("step")) for each in optimizer_class.__mro__[1:]]


def _unwrap(step: Any) -> Any:
    return step.__wrapped__ if getattr(step, "hooked", False) and hasattr(step, "__wrapped__") else step
