"""The `train:` section."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field, field_validator

from ray_gossip.config.error_text import hint, shown
from ray_gossip.config.section import Count, Meaning, Positive, Seconds, Section
from ray_gossip.config.user_code import Args, check_function

_LOSSES = ("cross_entropy", "mse")
_SELDOM_S = 10.0
Name = Annotated[str, Field(pattern=r"^[A-Za-z]\w{0,30}$")]


class TrainConfig(Section):
    """How long, and what is reported when."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    local_steps: Annotated[Positive, Meaning(shared=True)] = 1000
    """Number of local steps that every peer takes."""
    loop: Annotated[str | None, Meaning(shared=True)] = None
    """Your own training loop: package.module:function, importable like `data.factory`. It replaces the training
    settings of data, model, optimizer and train. Every peer calls it, with `loop_args` if it has a parameter, and it
    calls ray_gossip.join(model)."""
    loop_args: Args = Field(default_factory=dict)
    """The mapping that `loop` is called with."""
    loss: Annotated[str, Meaning(shared=True)] = "cross_entropy"
    """The training loss. cross_entropy: for classes. mse: mean squared error, for numbers. Or package.module:function,
    importable like `data.factory`, which takes the model's output and the labels of a batch and returns the mean
    loss."""
    metrics: dict[Name, str] = Field(default_factory=dict, max_length=20)
    """Extra evaluation metrics by name, such as {f1: package.module:function}. Each function takes the model's outputs
    and the labels of the whole test split, on the CPU, and returns one number. If the outputs exceed 2 GB, it gets
    those of fewer, evenly spaced samples."""
    eval_every: Positive = 100
    """Local steps between two evaluations of a peer's own model on the test split."""
    eval_samples: Positive | None = None
    """Test samples of an evaluation, spread evenly over the test split; unset: all. For machines without a GPU, on
    which the 10,000 images of Tiny ImageNet take a minute."""
    report_s: Seconds = 0.5
    """Seconds between two progress reports of a peer. After ten minutes the interval grows slowly, up to 10 s."""
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"
    """bf16: forward and backward pass under autocast; parameters, optimizer and averaging stay float32. About twice
    as fast on a GPU since Ampere. fp16: for GPUs without bf16; the loss is scaled, and an update whose gradients are
    not finite is skipped, which is no local step."""
    accumulate: Positive = 1
    """Number of batches whose gradients are averaged for one local step. Use it for steps that do not fit into GPU
    memory."""
    clip_norm: Annotated[float | None, Field(ge=1e-9, le=1e9)] = None
    """Clips the norm of all gradients to this value before each local step; unset: no clipping."""
    max_restores: Count = 3
    """How many times a peer whose parameters or loss are not finite takes over a neighbour's model and optimizer, at
    its own local step. After that it stops with an error. The count resets after an hour of successful rounds."""
    loss_spike: Annotated[float | None, Field(gt=1, le=1e9)] = None
    """Also restore a peer whose training loss exceeds the median of its last 50 reports by this factor three times in a
    row. Unset: any finite loss is accepted."""
    compile: bool = False
    """torch.compile the model. A minute at the start, faster steps after it: for runs of many minutes on a GPU."""
    recalibrate_samples: Count = 1000
    """Number of training samples, from all shards, on which the averaged model's BatchNorm statistics are recomputed
    before it is evaluated and saved. 0: use the mean of the peers' statistics, which is worse after short runs and with
    skewed shards, but lets no peer read another's shard."""

    def report_every_s(self, age_s: float) -> float:
        """Of a run that has trained for so long. Two reports a second are a million a week, of each peer."""
        return max(self.report_s, min(_SELDOM_S, age_s / 1000))

    @field_validator("loop")
    @classmethod
    def _function(cls, loop: str | None) -> str | None:
        if loop is not None:
            check_function(loop)
        return loop

    @field_validator("loss")
    @classmethod
    def _known(cls, loss: str) -> str:
        if ":" in loss:
            check_function(loss)
        elif loss not in _LOSSES:
            raise ValueError(f"{shown(loss)} is neither known nor a package.module:function; {hint(loss, _LOSSES)}")
        return loss

    @field_validator("metrics")
    @classmethod
    def _functions(cls, metrics: dict[str, str]) -> dict[str, str]:
        for name, path in metrics.items():
            if name in ("loss", "accuracy"):
                raise ValueError(f"{name} is the name of a curve that there is already; give your own another one")
            check_function(path)
        return metrics
