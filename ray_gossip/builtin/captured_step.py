"""Replays the built-in loop's batches and its forward and backward pass as CUDA graphs.

The host needs several times as long to launch the kernels of a small model as the GPU needs to run them. Mixup, the
clip and the optimizer stay outside of the graphs: they are a few kernels, and their numbers and hooks change with the
step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from ray_gossip.config.schema import Config
from ray_gossip.data import Batch, Batches
from ray_gossip.state.tensors.cuda_graph import CudaGraph, supports_graphs

# (inputs, labels, the weight that `mix_batch` gives) -> the loss, and the multiple of it whose gradients count
_Forward = Callable[[Tensor, Tensor, float | Tensor], tuple[Tensor, Tensor]]


def can_capture_step(config: Config, device: torch.device, *, num_ranks: int) -> bool:
    """Returns whether all code of the pass is ours. Other code may read values on the host, as DDP's hooks do."""
    return supports_graphs(device) and num_ranks == 1 and config.model.is_builtin and ":" not in config.train.loss


def choose_compile_mode(config: Config, device: torch.device, *, num_ranks: int) -> str | None:
    """Lets torch.compile capture what it can of a model of torchvision or timm.

    Its replays overwrite their earlier results, which accumulated gradients and a user's model may still hold.
    """
    is_safe = config.model.library and config.train.accumulate == 1 and config.optimizer.factory is None
    return "reduce-overhead" if is_safe and supports_graphs(device) and num_ranks == 1 else None


class CapturedStep:
    """The two graphs of a trainer. Each is captured at its first use."""

    def __init__(self, config: Config, model: nn.Module, device: torch.device) -> None:
        gpu_share = min(1.0, config.swarm.gpus_per_peer or 1.0)
        self._model = model
        self._parameters = [each for each in model.parameters() if each.requires_grad]
        self._batches: Batches | None = None
        self._batch_graph = CudaGraph(device, gpu_share=gpu_share)
        self._pass_graph = CudaGraph(device, gpu_share=gpu_share)
        self._has_tried_capture = False
        self._own_weight = torch.ones((), device=device) if config.data.mixup or config.data.cutmix else None
        # The next replay overwrites the gradients, but a sum needs them, and a user's optimizer may keep them.
        self._copies_gradients = config.train.accumulate > 1 or config.optimizer.factory is not None

    def next_batch(self, batches: Batches) -> Batch:
        """Returns `next(batches)` for a shard on the device. The next call overwrites it."""
        draws = batches.take_draws()
        if batches is not self._batches:
            self._batches = batches
            self._batch_graph.capture(batches.build, [draws])
        if not self._batch_graph.can_replay():
            return batches.build(draws)
        inputs, labels = self._batch_graph.replay([draws])
        return inputs, labels

    def forward_backward(self, forward: _Forward, batch: Batch, own_weight: float) -> Tensor | None:
        """Accumulates the gradients of a batch, and returns its loss. Returns None if the pass must run eagerly.

        It calls none of the parameters' hooks.
        """
        if not self._has_tried_capture:
            self._has_tried_capture = True
            self._pass_graph.capture(lambda *each: self._compute_gradients(forward, *each), batch, model=self._model)
        if not self._pass_graph.can_replay():
            return None

        if self._own_weight is not None:
            self._own_weight.fill_(own_weight)
        loss, *gradients = self._pass_graph.replay(batch)
        self._accumulate(gradients)
        return loss.clone()

    def _compute_gradients(self, forward: _Forward, inputs: Tensor, labels: Tensor) -> list[Tensor]:
        """Returns the loss, and then the gradients with the strides of their parameters, as fused optimizers need."""
        loss, scaled_loss = forward(inputs, labels, 1.0 if self._own_weight is None else self._own_weight)
        results = [loss.detach()]
        for parameter, gradient in zip(
            self._parameters, torch.autograd.grad(scaled_loss, self._parameters), strict=True
        ):
            has_same_strides = gradient.stride() == parameter.stride()
            results.append(gradient if has_same_strides else torch.empty_like(parameter).copy_(gradient))
        return results

    def _accumulate(self, gradients: Sequence[Tensor]) -> None:
        sums = [each.grad for each in self._parameters if each.grad is not None]
        if sums:
            torch._foreach_add_(sums, [*gradients])
            return

        if self._copies_gradients:
            gradients = torch._foreach_mul([*gradients], 1.0)
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient
