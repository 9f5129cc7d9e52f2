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
    schedule: Literal["constant", "cosine", "linear"] = "cosine"
    """How the learning rate decays to zero over the run."""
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
        reserved = ("params", "lr") if self.factory else ("params", "lr", "momentum", "weight_decay")
        for key in reserved:
            if key in self.args:
                fix = "" if key == "params" else f" and set optimizer.{key}"
                raise ValueError(f"args.{key} is passed automatically; leave it out{fix}")
        return self
