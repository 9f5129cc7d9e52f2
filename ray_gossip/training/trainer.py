"""Local SGD for the built-in loop. Knows no network and no Ray."""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Generator, Mapping
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from ray_gossip.config import Config, TrainConfig
from ray_gossip.config.factory import call_user_function
from ray_gossip.data import Batches, Dataset, batches_of, count_not_finite, describe_not_finite
from ray_gossip.errors import DataError
from ray_gossip.events.records import Statistics
from ray_gossip.system.tensor_memory import copy_state_to_cpu
from ray_gossip.training.criterion import Criterion, EvaluationResult
from ray_gossip.training.device import HostCopy, check_precision, choose_memory_format
from ray_gossip.training.eval_mode import eval_mode, set_optimizer_train_mode
from ray_gossip.training.evaluation import EvaluationSplit, recalibrate_batch_norm, training_batch_norm_layers
from ray_gossip.training.loop_state import LoopState
from ray_gossip.training.model_state import ModelState
from ray_gossip.training.named_tensors import strip_wrapper_prefix, unwrap_model
from ray_gossip.training.optimizer import build_optimizer, lr_factor, lr_schedule
from ray_gossip.training.optimizer_state import (
    match_parameter_strides,
    move_state_to_parameter_device,
    param_group_counters,
    param_groups_with_counters,
)
from ray_gossip.training.optimizer_step import OptimizerStepper
from ray_gossip.training.ranks import RankGroup

_TRIED = 8  # samples with NaN or infinities on which the model is tried
_AUTOCAST = {"bf16": torch.bfloat16, "fp16": torch.float16}


class LocalProgress(NamedTuple):
    """The progress of a peer's training."""

    local_step: int  # optimizer updates so far
    samples: int  # samples seen so far
    data_epoch: float  # passes over the shard so far
    loss: float  # mean since progress was last taken; nan when there was no local step
    lr: float  # of the next local step
    samples_per_s: float  # since progress was last taken


class _Position(NamedTuple):
    """The counters of a trainer between two local steps."""

    local_step: int
    samples: int
    data_epoch: float
    lr: float


class Trainer(LoopState):
    """Trains a model on a shard of the data.

    Args:
        model: is moved to `device`, which is the first use of CUDA.
        shard: indices into the training split, [num_samples] int64.
        optimizer: the result of `build_optimizer` for this model. None: the trainer calls it.
        ranks: the processes that train this model together. Each takes `data.batch_size` samples of a common batch.

    Attributes:
        optimizer: may be replaced by a wrapper. The learning-rate schedule goes on acting on the wrapped one.
        notices: sentences for the user, such as about settings that were skipped.

    Raises:
        ConfigError: the model, the loss and the data set do not fit together.
        DataError: some inputs are NaN or infinite, and the model has no finite loss for them.
    """

    def __init__(
        self,
        config: Config,
        *,
        model: nn.Module,
        dataset: Dataset,
        shard: Tensor,
        device: torch.device,
        optimizer: tuple[Optimizer, list[str]] | None = None,
        ranks: RankGroup | None = None,
    ) -> None:
        check_precision(config, device)
        own_optimizer, self.notices = optimizer or build_optimizer(config.optimizer, model)
        averaged = build_model_state(config, model, own_optimizer)  # before the move, which may untie tensors
        super().__init__(unwrap_model(model).to(device), averaged, own_optimizer, ranks)
        own_optimizer.register_step_post_hook(self.optimizer_steps.record)
        if not model.training:
            self.notices.append(
                "the model is in evaluation mode and stays there: dropout is off, statistics stand still; "
                "call .train() in model.factory if that is not meant"
            )
        self._layout = choose_memory_format(config, dataset, device)
        if self._layout == torch.channels_last:
            self.model = self.model.to(memory_format=self._layout)
        move_state_to_parameter_device(self.optimizer)  # some, such as Adagrad, have state before the first step
        match_parameter_strides(self.optimizer)
        set_optimizer_train_mode(self.optimizer)
        torch.backends.cudnn.benchmark = True  # batches have one size: the fastest algorithm is worth a search
        self._config = config
        self._dataset = dataset
        self._criterion = Criterion(config.train, dataset)
        self.batches = self._make_batches(shard, seed=config.seed)
        self._samples_before = 0  # on earlier shards
        self._epochs_before = 0.0  # on earlier shards
        self._forward_model: Callable[[Tensor], Tensor] = torch.compile(self.model) if config.train.compile else model
        self._no_sync: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self._autocast = _AUTOCAST.get(config.train.precision)
        self._stepper = OptimizerStepper(config.train, device_type=device.type)
        self.local_step = 0
        self._lr_schedule = LambdaLR(self.optimizer, lr_schedule(config))
        self._is_following_swarm = False
        self._test_split = EvaluationSplit(
            dataset, num_samples=config.train.eval_samples, device=device, layout=self._layout
        )
        if config.model.factory is not None or config.train.loss != "cross_entropy" or config.train.metrics:
            self._check_model_output()
        self._check_inputs_finite("train")
        self._check_inputs_finite("test")
        self._calibration = self._batch_norm_calibration_inputs(config, dataset)
        self._queued_steps = deque[tuple[_Position, HostCopy]]()  # on the device: the position before, and the loss
        self._loss_sum = 0.0  # of the steps that it has finished since the last `take_progress`
        self._num_losses = 0
        self._taken_samples = 0
        self._taken_time = time.monotonic()

    @property
    def num_samples(self) -> int:
        """Size of the shard."""
        return self.batches.num_samples

    @property
    def samples(self) -> int:
        """Samples seen so far."""
        return self._samples_before + self.batches.samples

    @property
    def data_epoch(self) -> float:
        """Passes over the shard so far, those over earlier shards included."""
        return self._epochs_before + self.batches.data_epoch

    @property
    def lr(self) -> float:
        """Learning rate of the next local step."""
        return float(self._lr_schedule.optimizer.param_groups[0]["lr"])

    def wrap_in_ddp(self) -> None:
        """Makes the ranks average their gradients from now on, if there are several. A collective call."""
        if self.ranks.size > 1:
            may_skip_parameters = self._config.model.factory is not None
            parallel = DistributedDataParallel(
                self.model, process_group=self.ranks.group, find_unused_parameters=may_skip_parameters
            )
            self._forward_model = torch.compile(parallel) if self._config.train.compile else parallel
            self._no_sync = parallel.no_sync

    def set_shard(self, shard: Tensor) -> None:
        """Goes on with other samples, because the swarm has grown or shrunk."""
        self._samples_before = self.samples
        self._epochs_before = self.data_epoch
        # With the old seed, a shard that it had before would repeat its first batches.
        self.batches = self._make_batches(shard, seed=self._config.seed + self.samples)

    def skip_to_step(self, local_step: int) -> None:
        """Sets the local step, and with it the learning rate, as a peer does that joins a running swarm."""
        self.local_step = local_step
        self._drop_losses()
        self._lr_schedule = LambdaLR(self.optimizer, lr_schedule(self._config, first_step=local_step))

    def follow_swarm(self, step: float, num_steps: float) -> None:
        """Sets the learning rate to that of the swarm, which has done `step` of `num_steps`. For `train.epochs`."""
        self._is_following_swarm = True
        settings = self._config.optimizer
        factor = lr_factor(step, schedule=settings.schedule, local_steps=num_steps, warmup_steps=settings.warmup_steps)
        for group, peak in zip(self._lr_schedule.optimizer.param_groups, self._lr_schedule.base_lrs, strict=True):
            group["lr"] = peak * factor

    def step(self) -> None:
        """Takes one optimizer step. It does not wait for the GPU, except with `train.precision=fp16`.

        If fp16 skips the update, it tries again with the next batches.

        Raises:
            OverflowsError: fp16 skips every update.
        """
        before = self._position()
        is_applied = False
        while not is_applied:
            self.optimizer.zero_grad(set_to_none=True)
            with self._no_sync():
                losses = [self._forward_backward() for _ in range(self._stepper.num_batches - 1)]
            losses.append(self._forward_backward())
            is_applied = self._stepper.step(self.optimizer)
        if not self._is_following_swarm:
            self._lr_schedule.step()
        self._queued_steps.append((before, HostCopy(self.ranks.all_reduce_mean(sum(losses[1:], losses[0])))))
        self.local_step += 1
        self.collect_losses(wait=False)

    def _forward_backward(self) -> Tensor:
        """Accumulates the gradients of the next batch, and returns its loss."""
        inputs, labels = next(self.batches)
        with self._autocast_context():
            outputs = self._forward_model(inputs)
        loss = self._criterion.loss(outputs, labels)
        self._stepper.backward(loss)
        return loss.detach()

    def collect_losses(self, *, wait: bool) -> None:
        """Counts the steps that the device has finished toward the progress. With `wait`, it finishes all."""
        while self._queued_steps and (wait or self._queued_steps[0][1].has_arrived):
            _, loss = self._queued_steps.popleft()
            self._loss_sum += loss.result().item()
            self._num_losses += self._stepper.num_batches

    @property
    def has_unreported_progress(self) -> bool:
        """Whether the device has finished a local step since the last `take_progress`."""
        return self._num_losses > 0

    def take_progress(self) -> LocalProgress:
        """Returns the progress up to the last step that the device has finished, and resets its mean loss and rate."""
        position = self._queued_steps[0][0] if self._queued_steps else self._position()
        now = time.monotonic()
        progress = LocalProgress(
            **position._asdict(),
            loss=self._loss_sum / self._num_losses if self._num_losses else math.nan,
            samples_per_s=(position.samples - self._taken_samples) / max(now - self._taken_time, 1e-9),
        )
        self._loss_sum = 0.0
        self._num_losses = 0
        self._taken_samples = position.samples
        self._taken_time = now
        return progress

    def _position(self) -> _Position:
        return _Position(self.local_step, self.samples, self.data_epoch, self.lr)

    def _drop_losses(self) -> None:
        self._queued_steps.clear()
        self._loss_sum = 0.0
        self._num_losses = 0

    def evaluate(self) -> EvaluationResult:
        """Evaluates the model on the test split, without any effect on training."""
        evaluation = self.evaluate_in_batches()
        while True:
            try:
                next(evaluation)
            except StopIteration as end:
                measured: EvaluationResult = end.value
                return measured

    def evaluate_in_batches(self) -> Generator[float, None, EvaluationResult]:
        """Does the same batch by batch, and yields the share of the test split that is done."""
        with self.optimizer_eval_mode():
            return (
                yield from self._test_split.evaluate(
                    self.model, self._criterion, precision=self._autocast_context, notices=self.notices
                )
            )

    def finalize_batch_norm(self) -> Statistics:
        """Recalibrates the BatchNorm layers of the averaged model if the config asks for it, and returns what it did.

        The seed draws the samples from all shards, so that all peers get the same statistics.
        """
        layers = training_batch_norm_layers(self.model)
        if not layers:
            return "none"
        if self._calibration is None:
            return "averaged"
        with self.optimizer_eval_mode(), self._autocast_context():
            recalibrate_batch_norm(layers, self.model, self._test_split.normalised_batches(self._calibration))
        return "recalibrated"

    def write_state(self, flat: Tensor) -> None:
        """Replaces the model, and drops the losses of the old one."""
        super().write_state(flat)
        self._drop_losses()

    def state_dict(self) -> dict[str, Any]:
        """Returns the model, the optimizer and the local step, not copied. Copy them within `optimizer_eval_mode`."""
        return {
            "local_step": self.local_step,
            "samples": self.samples,
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict()["state"],
            "groups": param_group_counters(self.optimizer),
            "scaler": self._stepper.state_dict(),
        }

    def checkpoint_entries(self) -> dict[str, Any]:
        """Returns what a checkpoint needs besides the model to resume bit for bit, not copied."""
        entries = self.state_dict() | {"position": self.batches.samples, "seed": self.batches.seed}
        return {name: value for name, value in entries.items() if name != "model"}

    def load_state_dict(self, found: Mapping[str, Any]) -> None:
        """Loads a result of `state_dict`, but keeps this config's hyperparameters. Call it before the first local step.

        The batches go on where they were, so that the same config takes the same steps bit for bit.

        Args:
            found: may also hold `position`, the samples taken from the current shard, and `seed`, for their order.
        """
        self.model.load_state_dict(strip_wrapper_prefix(found["model"], self.model))
        counts = found.get("groups", [{}] * len(self.optimizer.param_groups))  # older states have none
        groups = param_groups_with_counters(self.optimizer, counts)
        self.optimizer.load_state_dict({"state": found["optimizer"], "param_groups": groups})
        match_parameter_strides(self.optimizer)
        set_optimizer_train_mode(self.optimizer)
        self._stepper.load_state_dict(found["scaler"])
        self.skip_to_step(found["local_step"])
        position = found.get("position", found["samples"])
        self._samples_before = found["samples"] - position
        seed = found.get("seed", self._config.seed) if position else self._config.seed + found["samples"]
        if seed != self.batches.seed:
            self.batches = self._make_batches(self._shard, seed=seed)
        self.batches.skip(position)
        self._taken_samples = self.samples

    def model_state_dict(self) -> dict[str, Any]:
        """Returns a copy of the model's state_dict on the CPU, which loads with weights_only=True."""
        with self.optimizer_eval_mode():
            return dict(copy_state_to_cpu(self.model.state_dict()))

    def _make_batches(self, shard: Tensor, *, seed: int) -> Batches:
        self._shard = shard
        options: dict[str, Any] = {"layout": self._layout, "rank": self.ranks.rank, "num_ranks": self.ranks.size}
        return batches_of(self._dataset, shard, self._config.data, seed=seed, device=self.device, **options)

    def _autocast_context(self) -> contextlib.AbstractContextManager[None]:
        """Returns the context for a forward pass. The loss and the parameters stay float32."""
        return torch.autocast(self.device.type, dtype=self._autocast) if self._autocast else contextlib.nullcontext()

    def _check_model_output(self) -> None:
        """Raises ConfigError unless the loss, its gradients and the metrics can be computed from the model's output."""
        inputs, labels = self._test_split.first_samples(2)
        key, name = self._model_config_key_and_value
        outputs = self._eval_forward(inputs)
        self._criterion.check_outputs(outputs, labels, in_shape=list(inputs.shape), model=f"{key}={name}")
        self.notices += self._test_split.check_metrics(self._criterion, outputs, size=len(inputs))

    def _check_inputs_finite(self, split: Literal["train", "test"]) -> None:
        """Raises DataError for inputs that are NaN or infinite, unless the model has a finite loss for them.

        It looks at all shards, so that every peer refuses the same data.
        """
        name = f"{split}_inputs"
        inputs = getattr(self._dataset, name)
        labels = getattr(self._dataset, f"{split}_labels")
        counts = count_not_finite(inputs)
        found = counts.nonzero().flatten()[:_TRIED]
        if not len(found):
            return
        with torch.no_grad():
            loss = self._criterion.loss(
                self._eval_forward(inputs[found].to(self.device)), labels[found].to(self.device)
            )
        if not loss.isfinite():
            raise DataError(f"data.factory={self._config.data.factory}: {describe_not_finite(name, counts)}")

    @property
    def _model_config_key_and_value(self) -> tuple[str, str]:
        """The key of the config that names the model, and its value."""
        model = self._config.model
        return ("model.factory", model.factory) if model.factory is not None else ("model.name", str(model.name))

    def _eval_forward(self, inputs: Tensor) -> Any:
        """Returns the model's output for a few inputs, in evaluation mode. Raises ConfigError if the model raises."""
        with eval_mode(self.model), self._autocast_context():
            return call_user_function(
                *self._model_config_key_and_value, self.model, next(self._test_split.normalised_batches(inputs))
            )

    def _batch_norm_calibration_inputs(self, config: Config, dataset: Dataset) -> Tensor | None:
        """Returns [num_samples, *in_shape] on the device, or None if BatchNorm is not recalibrated."""
        num_samples = config.train.recalibrate_samples
        is_default = num_samples == TrainConfig.model_fields["recalibrate_samples"].default
        has_measured = bool(training_batch_norm_layers(self.model))
        if num_samples and not is_default and not has_measured:
            self.notices.append(
                f"train.recalibrate_samples={num_samples} is skipped: the model has no BatchNorm in training mode"
            )
        if num_samples == 0 or not has_measured:
            return None
        generator = torch.Generator().manual_seed(config.seed)
        order = torch.randperm(dataset.num_train, generator=generator, device="cpu")
        return dataset.train_inputs[order[:num_samples]].to(self.device)


def build_model_state(config: Config, model: nn.Module, optimizer: Optimizer) -> ModelState:
    """Returns the tensors of a model and its optimizer that this config averages."""
    momentum_of = optimizer if config.gossip.average_momentum else None
    return ModelState(model, extra_tensors=config.gossip.extra_tensors, momentum_of=momentum_of)
