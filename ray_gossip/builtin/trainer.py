"""Local SGD for the built-in loop. Knows no network and no Ray."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip.builtin.captured_step import CapturedStep, can_capture_step, choose_compile_mode
from ray_gossip.builtin.criterion import Criterion, EvaluationResult
from ray_gossip.builtin.ema import ExponentialMovingAverage
from ray_gossip.builtin.evaluation import Evaluator
from ray_gossip.builtin.loss_spikes import LossSpikeDetector
from ray_gossip.builtin.losses import RunningLoss
from ray_gossip.builtin.model_checks import check_model
from ray_gossip.builtin.optimizer import build_optimizer, fuse_optimizer
from ray_gossip.builtin.optimizer_step import OptimizerStepper
from ray_gossip.checkpoints.export import DESCRIPTION
from ray_gossip.config.data import EvaluatedSplit
from ray_gossip.config.schema import Config
from ray_gossip.data import Batch, Batches, Dataset, batches_of, deal
from ray_gossip.data.description import DataDescription
from ray_gossip.data.mixup import check_can_mix, mix_batch
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import ConfusionCounts, Notice, Statistics
from ray_gossip.state.eval_mode import has_train_and_eval_modes, set_optimizer_train_mode
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.optimizer_state import (
    match_parameter_strides,
    move_state_to_parameter_device,
    param_group_counters,
    param_groups_with_counters,
)
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.device import autocast, check_precision, convert_to_channels_last
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import unwrap_model
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from ray_gossip.state.torch_names import check_torch_names


class Trainer(LoopState):
    """Takes the local steps of a model on a shard of the data. The loop counts them, and sets the learning rate.

    Args:
        model: is moved to `device`, which is the first use of CUDA.
        shard: indices into the training split, [num_samples] int64.
        sharded_among: the indices of the peers that have a shard.
        optimizer: the result of `build_optimizer` for this model. None: the trainer calls it.
        ranks: the processes that train this model together. Each takes `data.batch_size` samples of a common batch.

    Attributes:
        on_next_batch: if set, it is called once, with the inputs, the labels and the weight that `mix_batch` gives.
        on_replayed_backward: is called after a backward pass that a CUDA graph has replayed, and so no hook has seen.
        captured_step: None if the steps run eagerly.

    Raises:
        ConfigError: the model, the loss and the data set do not fit together.
        DataError: some inputs are NaN or infinite, and the model has no finite loss for them.
    """

    own_optimizer: Optimizer

    def __init__(
        self,
        config: Config,
        *,
        model: nn.Module,
        dataset: Dataset,
        shard: Tensor,
        sharded_among: tuple[int, ...] = (0,),
        device: torch.device,
        optimizer: tuple[Optimizer, list[str]] | None = None,
        ranks: RankGroup | None = None,
    ) -> None:
        check_precision(config, device)
        self._notifier = Notifier()
        own_optimizer, skipped_settings = optimizer or build_optimizer(config.optimizer, model)
        for text in skipped_settings:
            self._notifier.say("unused_setting", text)
        averaged = build_model_state(config, model, own_optimizer)  # before the move, which may untie tensors
        super().__init__(unwrap_model(model).to(device), averaged, own_optimizer, ranks)
        own_optimizer.register_step_post_hook(self.optimizer_steps.record)
        self._layout = choose_memory_format(config, dataset, device)
        if self._layout == torch.channels_last:
            convert_to_channels_last(self.model)
        fuse_optimizer(own_optimizer, config, device)
        move_state_to_parameter_device(self.optimizer)  # some, such as Adagrad, have state before the first step
        match_parameter_strides(self.optimizer)
        set_optimizer_train_mode(self.optimizer)
        torch.backends.cudnn.benchmark = True  # batches have one size: the fastest algorithm is worth a search
        self._config = config
        self.dataset = dataset
        self.sharded_among = sharded_among
        self._criterion = Criterion(config.train, dataset)
        self.batches = self._make_batches(shard, seed=config.seed)
        self._samples_before = 0  # on earlier shards
        self._epochs_before = 0.0  # on earlier shards
        self._forward_model: Callable[[Tensor], Tensor] = model
        if config.train.compile:
            mode = choose_compile_mode(config, device, num_ranks=self.ranks.size)
            self._forward_model = torch.compile(self.model, mode=mode)
        self.captured_step: CapturedStep | None = None
        if can_capture_step(config, device, num_ranks=self.ranks.size):
            self.captured_step = CapturedStep(config, self.model, device)
        self.on_replayed_backward: Callable[[], None] = lambda: None
        self._no_sync: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.is_accumulating = False  # a further backward pass follows in this step
        self._stepper = OptimizerStepper(config.train, device_type=device.type)
        self.on_next_batch: Callable[[Tensor, Tensor, float], None] | None = None
        self.losses = RunningLoss()
        self.spike_detector = LossSpikeDetector(config.train.loss_spike)
        self._evaluator = Evaluator(
            config, dataset, self._criterion, device=device, layout=self._layout, notifier=self._notifier
        )
        self._ema: ExponentialMovingAverage | None = None
        if (decay := config.train.ema_decay) is not None:
            if has_train_and_eval_modes(own_optimizer):
                raise ConfigError(
                    "train.ema_decay: a schedule-free optimizer averages the weights itself; leave it out"
                )
            self._ema = ExponentialMovingAverage(self.model, averaged.averaged_names(), decay=decay)
        for text in check_model(config, dataset, self.model, self._criterion, self._evaluator):
            self._notifier.say("model_check", text)
        check_can_mix(config.data, dataset)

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
        return float(self.own_optimizer.param_groups[0]["lr"])

    def wrap_in_ddp(self) -> None:
        """Makes the ranks average their gradients from now on, if there are several. A collective call."""
        if self.ranks.size > 1:
            may_skip_parameters = not self._config.model.is_builtin
            parallel = DistributedDataParallel(
                self.model, process_group=self.ranks.group, find_unused_parameters=may_skip_parameters
            )
            self._forward_model = torch.compile(parallel) if self._config.train.compile else parallel
            self._no_sync = parallel.no_sync

    def set_shard(self, shard: Tensor, *, among: tuple[int, ...] = (0,)) -> None:
        """Goes on with other samples, because the swarm has grown or shrunk."""
        self.sharded_among = among
        self.spike_detector.reset()
        self._samples_before = self.samples
        self._epochs_before = self.data_epoch
        # With the old seed, a shard that it had before would repeat its first batches.
        self.batches = self._make_batches(shard, seed=self._config.seed + self.samples)

    def step(self) -> None:
        """Takes one optimizer step. It does not wait for the GPU, except to capture, and with `train.precision=fp16`.

        If fp16 skips the update, it tries again with the next batches.

        Raises:
            OverflowsError: fp16 skips every update.
        """
        is_applied = False
        while not is_applied:
            self.optimizer.zero_grad(set_to_none=True)
            self.is_accumulating = True
            with self._no_sync():
                losses = [self._forward_backward() for _ in range(self._stepper.num_batches - 1)]
            self.is_accumulating = False
            losses.append(self._forward_backward())
            is_applied = self._stepper.step(self.optimizer)
        self.losses.add(self.ranks.all_reduce_mean(sum(losses[1:], losses[0])), num_batches=len(losses))

    def _forward_backward(self) -> Tensor:
        """Accumulates the gradients of the next batch, and returns its loss."""
        inputs, labels = self._next_batch()
        inputs, own_weight = mix_batch(inputs, self._config.data, self.batches.batch_seed)
        if self.on_next_batch is not None:
            self.on_next_batch(inputs, labels, own_weight)
            self.on_next_batch = None

        if self.captured_step is not None:
            loss = self.captured_step.forward_backward(self._forward, (inputs, labels), own_weight)
            if loss is not None:
                self.on_replayed_backward()
                return loss

        loss, scaled_loss = self._forward(inputs, labels, own_weight)
        scaled_loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def _forward(self, inputs: Tensor, labels: Tensor, own_weight: float | Tensor) -> tuple[Tensor, Tensor]:
        """Returns the loss of a batch, and the multiple of it whose gradients count."""
        with autocast(self._config, inputs.device):  # its cache of cast weights ends with it, so a graph casts anew
            outputs = self._forward_model(inputs)
        loss = self._criterion.loss(outputs, labels)
        if isinstance(own_weight, Tensor) or own_weight < 1:
            loss = own_weight * loss + (1 - own_weight) * self._criterion.loss(outputs, labels.roll(1, 0))
        return loss, self._stepper.scale(loss)

    def _next_batch(self) -> Batch:
        if self.dataset.images is None:  # the device holds the samples, so there is nothing to wait for
            return next(self.batches) if self.captured_step is None else self.captured_step.next_batch(self.batches)
        with self.data_waits.measure(self._advice_for_slow_data):
            return next(self.batches)

    @cached_property
    def _advice_for_slow_data(self) -> str:
        data = self._config.data
        keys = f"swarm.cpus_per_peer={self._config.swarm.cpus_per_peer:g}"
        if data.workers is not None:
            keys = f"data.workers={data.workers} and {keys}"
        advice = f"raise {keys}, so that more cores prepare its images"
        if data.source.is_image_folder:
            return f"{advice}; large photos are slow in the first epoch, unless `ray-gossip data prepare` has run"
        return advice

    def update_ema(self) -> None:
        if self._ema is not None:
            self._ema.update()

    def prepare_final_average(self) -> None:
        if self._ema is not None:
            self._ema.copy_to_model()
            self._ema = None

    def evaluate(
        self,
        split: EvaluatedSplit = "test",
        *,
        is_final: bool = False,
        on_batch: Callable[[float], None] = lambda _: None,
    ) -> EvaluationResult:
        """Evaluates the model or its EMA, without any effect on training. The final model gets the whole split."""
        with self.optimizer_eval_mode():
            num_samples = None if is_final else self._config.train.eval_samples
            return self._evaluator.evaluate(self._evaluated_model(), num_samples, on_batch, split=split)

    @property
    def confusion_counts(self) -> ConfusionCounts:
        """Those of the latest evaluation."""
        return self._evaluator.confusion_counts

    def finalize_batch_norm(self) -> Statistics:
        with self.optimizer_eval_mode():
            return self._evaluator.choose_batch_norm_statistics(self.model)

    def take_notices(self) -> Iterator[Notice]:
        yield from self._notifier.take()
        if self.dataset.images is not None:
            yield from self.dataset.images.notifier.take()

    def write_state(self, flat: Tensor) -> None:
        """Replaces the model, and drops the losses and the EMA of the old one."""
        super().write_state(flat)
        self.losses = RunningLoss()
        if self._ema is not None:
            self._ema.restart()

    def state_dict(self) -> dict[str, Any]:
        """Returns all but the model that an exact resume needs. Copy the result within `optimizer_eval_mode`."""
        return {
            "samples": self.samples,
            "optimizer": self.optimizer.state_dict()["state"],
            "groups": param_group_counters(self.optimizer),
            "scaler": self._stepper.state_dict(),
            "ema": None if self._ema is None else self._ema.state_dict(),
            "position": self.batches.samples,  # in the current shard
            "seed": self.batches.seed,
            "dealt_to": list(self.sharded_among),
            "data_digest": self._data_digest,
            "class_names": list(self.dataset.class_names),
            "freeze": json.dumps(self._config.model.freeze),
            # For `load_model`, because a run has no `model.json` until it has finished.
            DESCRIPTION: DataDescription.of(self.dataset, self._config.data).to_json().decode(),
        }

    def load_state_dict(self, found: Mapping[str, Any]) -> None:
        """Loads a result of `state_dict` after the model, but keeps this config's hyperparameters.

        If the same peers shard the data, the batches go on where they were.
        """
        names = zip(found["class_names"], self.dataset.class_names, strict=False)
        for old, new in names if not self._config.data.is_downloadable else ():
            if old != new:
                raise DataError(
                    f"the checkpoint's class {old} would become {new}: restore the names, or start a new run"
                )
        if found["data_digest"] not in (None, self._data_digest):
            self._notifier.say(
                "data_changed", "the data has changed since the checkpoint: the run goes on with the new data"
            )
        if (freeze := found["freeze"]) != json.dumps(self._config.model.freeze):
            raise ValueError(f"it had model.freeze={freeze}; keep that, or start a new run with model.weights")
        counts = found["groups"] or [{}] * len(self.optimizer.param_groups)
        if len(counts) != len(self.optimizer.param_groups):
            raise ValueError("it has other parameter groups; keep optimizer.decay_norms_and_biases as it was")
        groups = param_groups_with_counters(self.optimizer, counts)
        self.optimizer.load_state_dict({"state": found["optimizer"], "param_groups": groups})
        match_parameter_strides(self.optimizer)
        set_optimizer_train_mode(self.optimizer)
        self._stepper.load_state_dict(found["scaler"])
        if self._ema is not None:
            self._ema.restart()
            if found["ema"] is not None:
                self._ema.load_state_dict(found["ema"])
        has_same_peers = tuple(found["dealt_to"]) == self.sharded_among
        position = found["position"] if has_same_peers else 0
        self._samples_before = found["samples"] - position
        seed = found["seed"] if position else self._config.seed + found["samples"]
        if seed != self.batches.seed:
            self.batches = self._make_batches(self._shard, seed=seed)
        self.batches.skip(position)

    def model_state_dict(self) -> dict[str, Any]:
        """Returns a copy of the model's state_dict on the CPU, which loads with weights_only=True."""
        with self.optimizer_eval_mode():
            state: dict[str, Any] = copy_state_to_cpu(self._evaluated_model().state_dict())
        return state

    def _evaluated_model(self) -> nn.Module:
        return self.model if self._ema is None else self._ema.module()

    @cached_property
    def _data_digest(self) -> str:
        return self.dataset.digest()

    def _make_batches(self, shard: Tensor, *, seed: int) -> Batches:
        self._shard = shard
        options: dict[str, Any] = {"layout": self._layout, "rank": self.ranks.rank, "num_ranks": self.ranks.size}
        return batches_of(self.dataset, shard, self._config.data, seed=seed, device=self.device, **options)


def build_model_state(config: Config, model: nn.Module, optimizer: Optimizer) -> ModelState:
    """Returns the tensors of a model and its optimizer that this config averages."""
    check_torch_names(averages_gradients=config.gossip.averages_gradients)
    momentum_of = optimizer if config.gossip.average_momentum else None
    return ModelState(model, extra_tensors=config.gossip.extra_tensors, momentum_of=momentum_of)


def select_shard(config: Config, dataset: Dataset, peer_index: int, *, among: tuple[int, ...]) -> Tensor:
    """Returns a peer's sample indices, [num_samples] int64: a function of the members, the config and its seed."""
    indices = dataset.train_indices
    if config.shares_samples:
        return indices
    shards = deal(dataset.train_labels[indices], len(among), config=config.data, seed=config.seed)
    return indices[shards[among.index(peer_index)]]


def choose_memory_format(config: Config, dataset: Dataset, device: torch.device) -> torch.memory_format:
    """Returns channels_last for built-in image models on a GPU. A user's model may call `view`, which fails on it."""
    is_fast = device.type != "cpu" and dataset.has_images and config.model.factory is None
    return torch.channels_last if is_fast else torch.contiguous_format
