"""Outer momentum on group means: DiLoCo within a group."""

from __future__ import annotations

from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

_Array = TypeVar("_Array", bound=Any)  # of numpy or torch


def outer_step(gradient: _Array, velocity: _Array, *, lr: float, momentum: float, nesterov: bool) -> _Array:
    """Updates `velocity` in place, and returns what to subtract from the anchor."""
    velocity *= momentum
    velocity += gradient
    step: _Array = lr * (gradient + momentum * velocity if nesterov else velocity)
    return step


class OuterMomentum:
    """SGD with momentum on the pseudo-gradient `anchor - group mean`. Each peer has its own.

    `anchor` holds the reference parameters: the peer's parameters after its last averaged round. A round that did not
    average takes no step, so the next pseudo-gradient includes all progress since then. The arithmetic is that of
    `torch.optim.SGD(momentum=..., nesterov=...)`, in the dtype of `anchor`.

    With small groups use Nesterov: heavy ball diverges in pairs.

    References:
        Douillard et al., DiLoCo, https://arxiv.org/abs/2311.08105.
        Kolehmainen et al., NoLoCo, https://arxiv.org/abs/2506.10911: pairs, with one more term.
    """

    def __init__(self, anchor: NDArray[Any], *, lr: float = 0.7, momentum: float = 0.9, nesterov: bool = True) -> None:
        """Copies `anchor`, float [size], the parameters before the first local step."""
        self._anchor = anchor.copy()
        self._velocity = np.zeros_like(anchor)
        self._lr = lr
        self._momentum = momentum
        self._nesterov = nesterov

    def restart(self, anchor: NDArray[Any]) -> None:
        """Continues from parameters [size] on which the swarm has just agreed, and keeps the velocity."""
        self._anchor[:] = anchor

    @property
    def kept(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """The reference parameters and the velocity, each [size]. They are the whole state, and may be written to."""
        return self._anchor, self._velocity

    def step(self, mean: NDArray[Any], *, begin: int = 0) -> NDArray[Any]:
        """Takes one step with the group's mean [size], or with the fragment of it that starts at `begin`.

        Returns the target, which becomes the new reference: a peer at `snapshot` moves by target - snapshot.
        """
        piece = slice(begin, begin + len(mean))
        anchor = self._anchor[piece]
        velocity = self._velocity[piece]
        anchor -= outer_step(anchor - mean, velocity, lr=self._lr, momentum=self._momentum, nesterov=self._nesterov)
        return anchor.copy()
