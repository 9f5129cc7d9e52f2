"""The `train:` section."""

from __future__ import annotations

import math
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.error_text import masked_repr, suggest_names
from ray_gossip.config.section import Args, Count, Meaning, Positive, Seconds, Section, check_function_path

_LOSSES = ("cross_entropy", "mse")
_MAX_REPORT_S = 10.0
LENGTH_KEYS = ("epochs", "steps", "local_steps")  # a run has one of them
Name = Annotated[str, Field(pattern=r"^[A-Za-z]\w{0,30}$")]


class TrainConfig(Section):
    """The length of training, the loss, evaluation and reporting."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    epochs: Annotated[Annotated[float, Field(gt=0, le=1e9)] | None, Meaning(shared=True)] = None
    """Passes of the whole swarm over the training data, instead of local_steps; may be a fraction. Fast peers do more
    of them, and all end together. Steps in train.eval_every, optimizer.warmup_steps and tune.* then count the swarm's
    work: one step is one batch for each of swarm.num_peers."""
    steps: Annotated[Positive | None, Meaning(shared=True)] = None
    """The length of the run in steps of the whole swarm, instead of epochs. It equals the number of steps under DDP:
    with four peers, 100 steps are 400 local steps in all, of which fast peers take more."""
    local_steps: Annotated[Positive | None, Meaning(shared=True)] = 1000
    """Local steps that every peer takes, so the run lasts as long as its slowest peer."""
    loop: Annotated[str | None, Meaning(shared=True)] = None
    """Your own loop, instead of the built-in training: package.module:function. Every peer calls it, and it calls
    ray_gossip.join(model)."""
    loop_args: Args = Field(default_factory=dict)
    """The mapping that is passed to `loop`, if it has a parameter."""
    loss: Annotated[str, Meaning(shared=True)] = "cross_entropy"
    """cross_entropy, mse, or package.module:function, which takes the outputs and labels of a batch and returns the
    mean loss."""
    label_smoothing: float = Field(0.0, ge=0, lt=1)
    """Label smoothing of cross_entropy in training, such as 0.1. Evaluation reports the loss without it."""
    ema_decay: float | None = Field(None, gt=0, lt=1)
    """Evaluate and save an exponential moving average of the weights, with this decay at each step, such as 0.999."""
    top_k: Annotated[int | None, Meaning()] = Field(None, ge=2, le=1000)
    """Also measure how often the label is among this many likeliest classes. 5 adds the metric top5_accuracy."""
    metrics: dict[Name, str] = Field(default_factory=dict, max_length=20)
    """Extra metrics, such as {f1: package.module:function}. Each takes the outputs and labels of the test split, on the
    CPU and thinned to 2 GB, and returns a number."""
    eval_every: Positive = 100
    """Local steps between evaluations of a peer's model."""
    eval_samples: Positive | None = None
    """Evaluate each peer on this many evenly spaced test samples, to save time. Unset: all. The averaged model is
    always evaluated on all."""
    report_s: Seconds = 0.5
    """Seconds between progress reports. It grows slowly after ten minutes, up to 10 s."""
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"
    """Autocast; parameters stay float32. bf16: about twice as fast since Ampere. fp16: for older GPUs, with loss
    scaling; a skipped update is not a local step."""
    accumulate: Positive = 1
    """Batches whose gradients are averaged for one local step, to save GPU memory."""
    clip_norm: Annotated[float | None, Field(ge=1e-9, le=1e9)] = None
    """Clip the gradient norm to this value."""
    max_restores: Count = 3
    """How often a diverged peer takes over another's model and optimizer before it fails. The count resets after a
    healthy hour."""
    loss_spike: Annotated[float | None, Field(gt=1, le=1e9)] = None
    """Also restore a peer whose loss exceeds the median of its last 50 reports by this factor, three times in a row."""
    compile: bool = False
    """Use torch.compile. It takes a minute, and pays off in long runs on a GPU. It compiles on the peer's own cores
    (`swarm.cpus_per_peer`), unless TORCHINDUCTOR_COMPILE_THREADS is set."""
    recalibrate_samples: Count = 1000
    """Training samples, from all shards, on which the final model's BatchNorm statistics are recomputed. It keeps the
    peers' mean if that has the lower loss on as many others. 0: always keep it, and read no other shard."""

    def report_every_s(self, age_s: float) -> float:
        """Returns the report interval after `age_s` of training. At 0.5 s, a peer would send a million a week."""
        return max(self.report_s, min(_MAX_REPORT_S, age_s / 1000))

    @property
    def top_k_name(self) -> str:
        return f"top{self.top_k}_accuracy"

    @property
    def metric_names(self) -> list[str]:
        """What the built-in loop measures beside loss and accuracy."""
        return [*self.metrics] if self.top_k is None else [self.top_k_name, *self.metrics]

    @property
    def length_key(self) -> str:
        """The one of `LENGTH_KEYS` that is set."""
        return next(key for key in LENGTH_KEYS if getattr(self, key) is not None)

    @property
    def length_setting(self) -> str:
        """That key with its value, as on the command line."""
        return f"train.{self.length_key}={getattr(self, self.length_key):.10g}"

    def num_samples(self, num_train: int) -> int:
        """Returns the samples in `epochs` of a data set."""
        assert self.epochs is not None
        return math.ceil(round(self.epochs * num_train, 6))

    @model_validator(mode="before")
    @classmethod
    def _unset_local_steps_if_work_is_shared(cls, values: Any) -> Any:
        given = [key for key in LENGTH_KEYS if isinstance(values, dict) and values.get(key) is not None]
        if len(given) > 1:
            raise ValueError(f"{given[0]} and {given[1]} are both set; keep one of them")
        return {"local_steps": None, **values} if given else values

    @model_validator(mode="after")
    def _check_has_length(self) -> TrainConfig:
        if self.epochs is None and self.steps is None and self.local_steps is None:
            raise ValueError("neither epochs nor local_steps is set, nor steps; set one of them")
        return self

    @model_validator(mode="after")
    def _check_loss_options(self) -> TrainConfig:
        if self.label_smoothing and self.loss != "cross_entropy":
            raise ValueError(f"label_smoothing is for loss=cross_entropy, not {self.loss}; set it to 0")
        if self.top_k is not None and self.loss == "mse":
            raise ValueError("top_k is for classes, not for loss=mse; leave it out")
        return self

    @field_validator("loop")
    @classmethod
    def _check_loop(cls, loop: str | None) -> str | None:
        if loop is not None:
            check_function_path(loop)
        return loop

    @field_validator("loss")
    @classmethod
    def _check_loss(cls, loss: str) -> str:
        if ":" in loss:
            check_function_path(loss)
        elif loss not in _LOSSES:
            raise ValueError(
                f"{masked_repr(loss)} is neither known nor a package.module:function; {suggest_names(loss, _LOSSES)}"
            )
        return loss

    @field_validator("metrics")
    @classmethod
    def _check_metrics(cls, metrics: dict[str, str]) -> dict[str, str]:
        for name, path in metrics.items():
            if name in ("loss", "accuracy"):
                raise ValueError(f"{name} is the name of a built-in metric; choose another name")
            check_function_path(path)
        return metrics
