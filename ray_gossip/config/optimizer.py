"""The `optimizer:` section."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from ray_gossip.config.section import Args, Count, Meaning, Section, check_factory, unset_name_if_factory

_DEFAULT_SGD_LR = 0.05


class OptimizerConfig(Section):
    """The optimizer of the local steps."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    name: Annotated[str | None, Meaning()] = "SGD"
    """A class of torch.optim: SGD, AdamW, ..."""
    factory: Annotated[str | None, Meaning()] = None
    """Your own optimizer, instead of `name`: package.module:function or a class. It takes params, `args`, and lr if
    set, and returns an Optimizer."""
    args: Args = Field(default_factory=dict)
    """Other keyword arguments, such as {betas: [0.9, 0.98]}."""
    lr: float | None = Field(None, ge=1e-12, le=1e3)
    """The peak learning rate. Unset: 0.05 for SGD, otherwise the optimizer's default."""
    momentum: float = Field(0.9, ge=0, lt=1)
    """Momentum, if the class of torch.optim has it."""
    weight_decay: float = Field(5e-4, ge=0, le=1e3)
    """Weight decay, if the class of torch.optim has it."""
    decay_norms_and_biases: Annotated[bool, Meaning()] = True
    """false: no weight decay for parameters with one dimension, which are biases and the scales of norms."""
    schedule: Literal["constant", "cosine", "linear", "step"] = "cosine"
    """How the learning rate decays over the run: to zero, or with step by `gamma` at each of `milestones`."""
    milestones: tuple[Annotated[float, Field(gt=0, le=1e9)], ...] = Field((0.5, 0.75), max_length=1000)
    """For schedule=step: shares of the run, between 0 and 1. Epoch 60 of 200 is 0.3."""
    gamma: float = Field(0.1, gt=0, le=1)
    """For schedule=step: the factor of each decay."""
    warmup_steps: Count = 0
    """Steps of linear warmup, if the first steps diverge: local steps, or swarm steps with `train.epochs`."""

    @property
    def lr_kwargs(self) -> dict[str, float]:
        """The `lr` keyword argument; empty if the optimizer uses its own default."""
        lr = _DEFAULT_SGD_LR if self.lr is None and self.name == "SGD" else self.lr
        return {} if lr is None else {"lr": lr}

    @model_validator(mode="before")
    @classmethod
    def _unset_default_name_if_factory_set(cls, values: Any) -> Any:
        return unset_name_if_factory(values)

    @model_validator(mode="after")
    def _check_consistent(self) -> OptimizerConfig:
        check_factory(self.name, self.factory)
        if any(each >= 1 for each in self.milestones):
            raise ValueError("milestones are shares of the run, between 0 and 1; write 0.3 for epoch 60 of 200")
        reserved = ("params", "lr") if self.factory else ("params", "lr", "momentum", "weight_decay")
        for key in reserved:
            if key in self.args:
                fix = "" if key == "params" else f" and set optimizer.{key}"
                raise ValueError(f"args.{key} is passed automatically; leave it out{fix}")
        return self
