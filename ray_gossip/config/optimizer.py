"""The `optimizer:` section."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from ray_gossip.config.section import Count, Meaning, Section
from ray_gossip.config.user_code import Args, check_factory, name_or_factory

_LR_OF_SGD = 0.05


class OptimizerConfig(Section):
    """Local SGD."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    name: Annotated[str | None, Meaning()] = "SGD"
    """Any class of torch.optim, by its name: SGD, AdamW, ..."""
    factory: Annotated[str | None, Meaning()] = None
    """Your own optimizer, instead of `name`: package.module:function or a class, importable like `data.factory`. It is
    called with params, with `args`, and with lr if that is set and accepted. It returns a torch.optim.Optimizer, whose
    learning rates `schedule` scales."""
    args: Args = Field(default_factory=dict)
    """Other keyword arguments of the optimizer, such as {betas: [0.9, 0.98]}."""
    lr: float | None = Field(None, ge=1e-12, le=1e3)
    """The peak learning rate. Unset: 0.05 for SGD, and the optimizer's own default otherwise, such as 0.001 for
    AdamW."""
    momentum: float = Field(0.9, ge=0, lt=1)
    """Momentum, for the optimizers of torch.optim that have it; 0 for none."""
    weight_decay: float = Field(5e-4, ge=0, le=1e3)
    """Weight decay, for the optimizers of torch.optim that have it."""
    schedule: Literal["constant", "cosine", "linear"] = "cosine"
    """How the learning rate falls from `lr` to zero over the run; constant: not at all."""
    warmup_steps: Count = 0
    """Local steps over which the learning rate rises linearly from zero. Use it when the first steps diverge."""

    @property
    def lr_argument(self) -> dict[str, float]:
        """With which the optimizer is called; empty: it takes its own default."""
        lr = _LR_OF_SGD if self.lr is None and self.name == "SGD" else self.lr
        return {} if lr is None else {"lr": lr}

    @model_validator(mode="before")
    @classmethod
    def _one_source(cls, values: Any) -> Any:
        return name_or_factory(values)

    @model_validator(mode="after")
    def _consistent(self) -> OptimizerConfig:
        check_factory(self.name, self.factory)
        taken = ("params", "lr") if self.factory else ("params", "lr", "momentum", "weight_decay")
        for key in taken:
            if key in self.args:
                raise ValueError(
                    f"args.{key} is given to it anyway; leave it out, and set optimizer.{key} where there is one"
                )
        return self
