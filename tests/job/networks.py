"""Models that do what a test needs at the moment at which it needs it."""

from __future__ import annotations

import math
import os
import time
from pathlib import Path

from torch import Tensor, nn


class Linear(nn.Sequential):
    def __init__(self, in_shape: tuple[int, ...], num_classes: int) -> None:
        super().__init__(nn.Flatten(), nn.Linear(in_shape[0] * in_shape[1] * in_shape[2], num_classes))


class Slow(Linear):
    """Takes its time in training, and no processor."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, step_s: float = 0) -> None:
        super().__init__(in_shape, num_classes)
        self._step_s = step_s

    def forward(self, inputs: Tensor) -> Tensor:
        time.sleep(self._step_s if self.training else 0)
        outputs: Tensor = super().forward(inputs)
        return outputs


# For runs that must outlast a fault.
PACED = ("model.factory=tests.job.networks:Slow", "model.args.step_s=0.01")
# For runs that go on until a test ends them. Faster rounds would take the cores from the processes that it waits for.
ENDLESS = ("model.factory=tests.job.networks:Slow", "model.args.step_s=0.1", "train.local_steps=1000000")


class Late(Linear):
    """Is long in coming."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int) -> None:
        time.sleep(10.0)
        super().__init__(in_shape, num_classes)


class Wide(Slow):
    """Takes 1.2 MB with its momentum: more than Ray sends along with an answer."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, step_s: float, width: int = 2000) -> None:
        super().__init__(in_shape, num_classes, step_s=step_s)
        self[1] = nn.Sequential(nn.Linear(math.prod(in_shape), width), nn.Linear(width, num_classes))


class Hurried(Slow):
    """Takes its time until the file `order` is there."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, order: str, step_s: float) -> None:
        super().__init__(in_shape, num_classes, step_s=step_s)
        self._order = Path(order)

    def forward(self, inputs: Tensor) -> Tensor:
        if self._step_s and self._order.exists():
            self._step_s = 0
        return super().forward(inputs)


class Fragile(Hurried):
    """Fails in one process: in that whose id is the name of a file beside `order`."""

    def forward(self, inputs: Tensor) -> Tensor:
        if self._order.with_name(str(os.getpid())).exists():
            raise ArithmeticError("a layer of this model has failed")
        return super().forward(inputs)


class Overflowing(Linear):
    """Trains as usual and keeps finite parameters, but overflows when it is evaluated."""

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = super().forward(inputs)
        return outputs if self.training else outputs * math.inf


class Dropping(Slow):
    """Takes its time, and draws random numbers of torch's."""

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(nn.functional.dropout(inputs, 0.2, self.training))


class Gated(Linear):
    """While the file `gate` exists, it crawls after twelve steps, and writes its process id to `gate.reached`."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, gate: str) -> None:
        super().__init__(in_shape, num_classes)
        self._gate = Path(gate)
        self._num_steps = 0

    def forward(self, inputs: Tensor) -> Tensor:
        self._num_steps += self.training
        if self.training and self._num_steps > 12 and self._gate.exists():
            self._gate.with_suffix(".reached").write_text(str(os.getpid()))
            time.sleep(1.0)
        outputs: Tensor = super().forward(inputs)
        return outputs


class SlowLastEvaluation(Linear):
    """Takes five seconds for each batch of an evaluation, once the run has begun a checkpoint."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, run_dir: str) -> None:
        super().__init__(in_shape, num_classes)
        self._run_dir = Path(run_dir)

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.training and any(self._run_dir.glob("checkpoints/*")):
            time.sleep(5.0)
        outputs: Tensor = super().forward(inputs)
        return outputs
