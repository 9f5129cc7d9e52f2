"""A GPT whose forward and backward pass take a fixed time together, so that several peers can share a core.

`emulate.slowdown` multiplies a step's measured time. That grows when peers share caches, which favours one machine.
"""

import time

from torch import Tensor

from ray_gossip.models.gpt import GPT


class SlowGPT(GPT):
    def __init__(self, in_shape: tuple[int, ...], num_classes: int, width: int, num_layers: int, step_s: float) -> None:
        super().__init__(in_shape, num_classes, width, num_layers)
        self._step_s = step_s
        self._began_at = 0.0
        self._num_batches = 0  # of the latest step
        # Its gradient is the last of a pass.
        self.tokens.weight.register_hook(self._wait)  # type: ignore[no-untyped-call]

    def forward(self, tokens: Tensor) -> Tensor:
        self._began_at = time.monotonic()
        return super().forward(tokens)

    def _wait(self, _: Tensor) -> None:
        # The baseline `ddp` accumulates batches. Its seconds are calculated, so it need not wait.
        begins_step = self.tokens.weight.grad is None
        if begins_step and self._num_batches <= 1:
            time.sleep(max(0.0, self._began_at + self._step_s - time.monotonic()))
        self._num_batches = 1 if begins_step else self._num_batches + 1
