"""Prepares a state for the all-reduce, and turns the group's mean into an update. Uses no network."""

from __future__ import annotations

import hashlib

import numpy as np
import torch

from ray_gossip.config import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.hive.allreduce import Segment
from ray_gossip.hive.compression import CODECS, MAX_FLOAT16
from ray_gossip.mixing import OuterMomentum, Sketch
from ray_gossip.protocol.messages import NO_REFERENCE

# Relative to the norm. After an exact round, peers differ by 1e-11 to 2e-8 of it, because each rounds x + (mean - x)
# differently. A larger difference means different reference parameters.
_REFERENCE_TOLERANCE = 1e-5


class Mixer:
    """Holds the averaging state that one peer keeps between rounds: reference parameters and outer momentum.

    Reference parameters are parameters on which the whole swarm once agreed. int8 compression sends the difference from
    them.

    Args:
        num_parameters: the leading elements of a state that are trainable parameters. Only these get an outer step and
            are compressed, because 8 or 16 bits cannot hold every running variance.
    """

    def __init__(self, gossip: GossipConfig, *, num_parameters: int) -> None:
        self._gossip = gossip
        self._num_parameters = num_parameters
        self._reference: torch.Tensor | None = None
        self._outer: OuterMomentum | None = None
        self.reference_id = NO_REFERENCE

    def start(self, state: torch.Tensor, *, is_initial_peer: bool) -> None:
        """Starts outer momentum at `state`. Initial peers share this state, so it also becomes their reference."""
        if self._gossip.outer != "none":
            self._outer = OuterMomentum(
                state[: self._num_parameters].numpy(),
                lr=self._gossip.outer_lr,
                momentum=self._gossip.outer_momentum,
                nesterov=self._gossip.outer == "nesterov",
            )
        if is_initial_peer:
            self.set_reference_parameters(state)

    def save_averaging_state(self, out: torch.Tensor) -> None:
        """Copies the state that later rounds depend on into `out`, float32 [averaging_state_size]."""
        if out.numel():
            out[0] = float(self._reference is not None)
            for there, here in zip(self._split_averaging_state(out), self._averaging_state_tensors(), strict=True):
                there.copy_(here)

    def load_averaging_state(self, saved: torch.Tensor) -> None:
        """Loads the state that `save_averaging_state` has written. Call it after `start`."""
        if saved.numel():
            if saved[0] and self._reference is None:
                self._reference = torch.empty(self._num_parameters)
            for there, here in zip(self._split_averaging_state(saved), self._averaging_state_tensors(), strict=True):
                here.copy_(there)
            self.reference_id = NO_REFERENCE if self._reference is None else compute_reference_id(self._reference)

    def _averaging_state_tensors(self) -> list[torch.Tensor]:
        outer = () if self._outer is None else map(torch.from_numpy, self._outer.kept)
        return [*([] if self._reference is None else [self._reference]), *outer]

    def _split_averaging_state(self, saved: torch.Tensor) -> list[torch.Tensor]:
        """Returns the views that match `_averaging_state_tensors`. The reference parameters are stored last."""
        arrays = saved[1:].split(self._num_parameters) if self._num_parameters else []
        num_outer = 0 if self._outer is None else 2
        return [*([] if self._reference is None else [arrays[-1]]), *arrays[:num_outer]]

    @property
    def uses_reference_parameters(self) -> bool:
        """Whether later rounds depend on the last state on which the swarm agreed."""
        return self._outer is not None or self._gossip.compression == "int8"

    def set_reference_parameters(self, state: torch.Tensor) -> None:
        """Makes `state`, on which the swarm has just agreed, the new reference.

        The id is derived from the values, so peers that did not agree get different ids.
        """
        if self._gossip.compression == "int8":
            self._reference = state[: self._num_parameters].clone()
            self.reference_id = compute_reference_id(self._reference)
        self.restart_outer_momentum(state)

    def restart_outer_momentum(self, state: torch.Tensor) -> None:
        """Continues outer momentum from `state` after a plain mean, which must not count as a pseudo-gradient."""
        if self._outer is not None:
            self._outer.restart(state[: self._num_parameters].numpy())

    def fp16_overflow_cause(self, state: torch.Tensor) -> Cause | None:
        """Returns a cause if float16 would clip the parameters. int8 falls back on float16, so the same applies."""
        if self._gossip.compression not in ("fp16", "int8") or not self._num_parameters:
            return None
        low, high = torch.aminmax(state[: self._num_parameters])
        largest = max(-float(low), float(high))
        return Cause(Code.OUT_OF_RANGE, f"{MAX_FLOAT16:g}: {largest:.3g}") if largest > MAX_FLOAT16 else None

    def segments_to_send(
        self, state: torch.Tensor, *, exact: bool, reference_ids: frozenset[int], begin: int = 0
    ) -> list[Segment]:
        """Returns the non-empty segments to send, each with its codec.

        Args:
            state: the state, or the fragment of it that starts at `begin`.
            exact: disables compression, because the result becomes the next reference.
            reference_ids: those of the group. Unless all are equal, int8 falls back on float16, because 8 bits
                are too coarse for raw parameters.
        """
        num_parameters = self._num_parameters_in_fragment(state, begin)
        parameters = state[:num_parameters]
        others = state[num_parameters:]
        compression: str = self._gossip.compression
        if exact or compression not in ("fp16", "int8"):
            return [Segment(state.numpy(), CODECS["none"])]
        if compression == "int8":
            if self._reference is not None and reference_ids == {self.reference_id}:
                parameters = parameters - self._reference[begin : begin + num_parameters]
            else:
                compression = "fp16"
        sent = [Segment(parameters.numpy(), CODECS[compression]), Segment(others.numpy(), CODECS["none"])]
        return [segment for segment in sent if len(segment.values)]

    def convert_difference_to_update(
        self, state: torch.Tensor, difference: torch.Tensor, *, alpha: float, plain: bool, begin: int = 0
    ) -> None:
        """Turns `difference`, the group's mean minus `state`, into the update of the state, in place.

        Both may be fragments that start at `begin`. `plain` skips the outer step.
        """
        if self._outer is None or plain:
            if alpha != 1.0:
                difference *= alpha
        elif np.isfinite(difference.numpy()).all():  # a non-finite mean must not enter the outer momentum
            num_parameters = self._num_parameters_in_fragment(state, begin)
            own = state[:num_parameters].numpy()
            change = difference[:num_parameters].numpy()
            change[:] = self._outer.step(own + change, begin=begin) - own

    def _num_parameters_in_fragment(self, piece: torch.Tensor, begin: int) -> int:
        return min(max(0, self._num_parameters - begin), len(piece))


def compute_reference_id(reference: torch.Tensor) -> int:
    """Returns an id that is equal for reference parameters that differ only by rounding.

    It hashes four rounded random projections. In at most 1 % of cases, rounding still changes the id, and the peers
    then use float16 until the next reference.
    """
    sketch = Sketch(reference.numel(), dim=4)(reference.numpy())
    step = _REFERENCE_TOLERANCE * 2.0 ** np.rint(np.log2(max(float(np.linalg.norm(sketch)), 1e-30)))
    rounded = np.rint(sketch / step).astype(np.int64)
    return int.from_bytes(hashlib.blake2b(rounded.tobytes(), digest_size=7).digest(), "big")
