"""The arithmetic of the final average, in the network process."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import torch
from torch import Tensor

from ray_gossip.config.gossip import MIN_ROBUST_GROUP
from ray_gossip.state.tensors.device import CPU
from ray_gossip.swarm.codec.host_vector import add_answer, write_blocks
from ray_gossip.swarm.codec.quantization import BlockLayout, compute_reference_id, has_finite_values, values_at_a_time
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.slices import Slices
from ray_gossip.swarm.protocol.final_average import DIFFERENCE_BITS, Step
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_MAX_ZEROED_SHARE = 1e-4  # of the parameters; so many may be zero by chance, in bfloat16


class FinalValues:
    """Holds one peer's model, and the mean that it has so far. A step that fails changes neither.

    Args:
        snapshot: the model, float32 [size].
        mean: the same size. Until the first step, it begins with the reference, if the peer has one.
        spare: returns room for a second mean, uint8.
    """

    def __init__(
        self, layout: BlockLayout, snapshot: Tensor, mean: Tensor, *, robust: str, spare: Callable[[], Tensor]
    ) -> None:
        self._layout = layout
        self._snapshot = snapshot
        self._mean = mean
        self._robust = robust
        self._spare = spare
        self._reference = mean[: layout.num_parameters]
        self._format = layout.whole_format(DIFFERENCE_BITS)
        self._has_mean = False
        self.basis = BasisSource()  # of the reference

    def is_finite(self) -> bool:
        return has_finite_values(self._snapshot[:, None].view(torch.uint8).numpy())

    def digest(self) -> str:
        return hashlib.sha256(self._snapshot.numpy().data).hexdigest()[:24]

    def reference_checksum(self) -> int:
        return compute_reference_id(self._reference)

    def is_pruned(self) -> bool:
        """Returns whether the loop has set weights to zero, which rounded differences would not keep at zero."""
        size = values_at_a_time(CPU)
        pairs = zip(
            torch.split(self._snapshot[: len(self._reference)], size), torch.split(self._reference, size), strict=True
        )
        num_zeroed = sum(int(reference[values == 0].count_nonzero()) for values, reference in pairs)
        return num_zeroed > _MAX_ZEROED_SHARE * len(self._reference)

    def move_reference(self, format: MessageFormat, answer: Tensor) -> None:
        self.basis = add_answer(self._layout, self._reference, self.basis, format, answer)

    def begin_step(self, step: Step, own: str) -> Slices:
        """Returns what the peer `own` sends in a step."""
        members = step.group.members
        if step.sends == "nothing":  # the members only confirm that all are there
            token, out = torch.zeros(2, 1, dtype=torch.float32)
            return Slices.of_floats(token, members, own, out=out, robust="none")
        if step.sends == "differences":
            return self._encode_differences(members, own)

        values, self._out = self._snapshot, self._mean
        if self._has_mean:
            values, self._out = self._mean, self._spare().view(torch.float32)[: len(self._mean)]
        is_robust = len(members) >= MIN_ROBUST_GROUP and len({*step.weights}) == 1  # it takes no weights
        return Slices.of_floats(values, members, own, out=self._out, robust=self._robust if is_robust else "none")

    def complete_step(self, step: Step) -> None:
        """Keeps the mean of a step whose all-reduce has completed."""
        if step.sends == "differences":
            self.move_reference(self._format, self._out)
            self._mean[len(self._reference) :] = self._layout.split_message(self._out, self._format).others
        elif step.sends == "weights" and self._has_mean:
            self._mean.copy_(self._out)
        elif step.sends == "nothing" and not self._has_mean:
            self._mean.copy_(self._snapshot)
        self._has_mean = True

    def _encode_differences(self, members: tuple[str, ...], own: str) -> Slices:
        layout, format = self._layout, self._format
        self._out = torch.empty(layout.message_bytes(format), dtype=torch.uint8)
        sent = layout.split_message(torch.empty_like(self._out), format)
        write_blocks(layout, self._snapshot, format.bits, out=sent.blocks, origin=self._reference)
        sent.others.copy_(self._snapshot[layout.num_parameters :])
        return Slices.of_message(sent, members, own, out=layout.split_message(self._out, format), bits=format.bits)
