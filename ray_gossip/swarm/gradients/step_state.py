"""What the members of a round tell each other beside their gradients, so that all take the same step."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from torch import Tensor

from ray_gossip.swarm.protocol.members import Count
from ray_gossip.swarm.protocol.messages import MalformedMessageError, from_wire

_NUM_SAMPLED = 32  # values of one parameter


class LoaderPosition(NamedTuple):
    """Where a loader has taken the batches of a step. See `loop/work/lockstep_queue.py`."""

    start: Count  # the places on the line between which the batches of all peers lie
    stop: Count
    batch_size: Count  # of this peer
    swarm_batch_size: Count  # that it has assumed; 0 if it had no place of its own in that batch
    data: str  # a description, which must be the same in all peers


class StepState(NamedTuple):
    """The state of one member. The first in their order is the *leader*: it has been in step for longest."""

    is_behind: bool  # its gradient stems from an older model, and does not count
    since_round: Count  # in which it last took over a model; 0: never
    peer_index: Count
    wanted_bits: Literal[4, 8]  # for the next round; see `GradientBits`
    weights: bytes  # see `sample_weights`
    hyperparameters: bytes  # see `ScriptOptimizers`
    positions: tuple[LoaderPosition, ...]


def parse_step_state(wire: bytes) -> StepState | None:
    """Returns None if it is malformed."""
    try:
        state = from_wire(StepState, wire)
        _check_hyperparameters(state.hyperparameters)
    except MalformedMessageError:
        return None
    return state


@functools.lru_cache(maxsize=1)  # all members usually have the same
def _check_hyperparameters(packed: bytes) -> None:
    from_wire(dict[str, tuple[dict[str, int | float | tuple[float, ...]], ...]], packed)


def sample_weights(parameters: Sequence[Tensor], round: int) -> bytes:
    """Returns a few values of one parameter, and of the next one in the next round. It waits for the device."""
    values = parameters[round % len(parameters)].detach().reshape(-1)
    stride = len(values) // _NUM_SAMPLED | 1  # an even one would often meet a single column
    return values[::stride].float().cpu().numpy().tobytes()


def has_diverged(sample: bytes) -> bool:
    return bool(np.isnan(np.frombuffer(sample, np.float32)).any())


def relative_distance(sample: bytes, other: bytes) -> float:
    """Returns the largest difference between two samples, as a share of their largest value."""
    if sample == other:
        return 0.0
    if len(sample) != len(other):
        return math.inf
    pair = np.nan_to_num(np.frombuffer(sample + other, np.float32)).astype(np.float64).reshape(2, -1)
    return float(np.abs(pair[0] - pair[1]).max() / (np.abs(pair).max() or 1))
