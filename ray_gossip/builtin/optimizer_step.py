"""Turns the losses of one or more batches into an optimizer step: accumulation, loss scaling and clipping."""

from __future__ import annotations

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from ray_gossip.config.train import TrainConfig
from ray_gossip.errors import OverflowsError

_MOST_SKIPPED = 40  # in a row: torch's scale begins at 2**16 and is halved each time


class OptimizerStepper:
    """Applies the updates of one model.

    Args:
        device_type: of the gradients, as in `torch.device.type`.
    """

    def __init__(self, train: TrainConfig, *, device_type: str) -> None:
        self.num_batches = train.accumulate  # whose gradients are averaged for one step
        self._clip_norm = train.clip_norm
        self._scaler = GradScaler(device_type) if train.precision == "fp16" else None
        self._first_scale = self.state_dict()
        self._num_skipped = 0  # in a row

    def scale(self, loss: Tensor) -> Tensor:
        """Returns the multiple of a batch's loss whose gradients `step` expects to be accumulated.

        A CUDA graph can capture it, because the scaler changes its factor in place.
        """
        if self.num_batches > 1:
            loss = loss / self.num_batches
        if self._scaler is not None:
            loss = self._scaler.scale(loss)
        return loss

    def step(self, optimizer: Optimizer) -> bool:
        """Steps the optimizer. Returns False if it skipped the step because fp16 gradients overflowed.

        It waits for the GPU only with fp16.

        Raises:
            OverflowsError: too many steps in a row were skipped. The scale is reset, for another model.
        """
        if self._scaler is None:
            self._clip_gradients(optimizer)
            optimizer.step()
            return True
        if self._clip_norm is not None:
            self._scaler.unscale_(optimizer)
            self._clip_gradients(optimizer)
        before = self._scaler.get_scale()
        self._scaler.step(optimizer)
        self._scaler.update()
        is_applied = self._scaler.get_scale() >= before  # the scale falls only when a step was skipped
        self._num_skipped = 0 if is_applied else self._num_skipped + 1
        if self._num_skipped == _MOST_SKIPPED:
            self._num_skipped = 0
            self.load_state_dict(self._first_scale)
            raise OverflowsError(
                f"train.precision=fp16: gradients were not finite {_MOST_SKIPPED} times in a row, however small their "
                "scale: lower optimizer.lr, set train.clip_norm, or use bf16"
            )
        return is_applied

    def state_dict(self) -> dict[str, float]:
        """Returns the state of the gradient scaler."""
        return {} if self._scaler is None else self._scaler.state_dict()

    def load_state_dict(self, state: dict[str, float]) -> None:
        """Loads a result of `state_dict`, if both runs use a gradient scaler."""
        if self._scaler is not None and state:
            self._scaler.load_state_dict(state)

    def _clip_gradients(self, optimizer: Optimizer) -> None:
        if self._clip_norm is not None:
            trained = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            nn.utils.clip_grad_norm_(trained, self._clip_norm)
