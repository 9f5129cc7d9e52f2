"""Presents tensors as one sequence of bytes, of which each donor can send any range."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import torch
from torch import Tensor

from ray_gossip.state.tensors.shard import Concatenation
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.protocol.messages import SectionName


class Section:
    """The bytes of tensors in host memory, in row-major order. Writing needs contiguous tensors."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._pieces = [_view_bytes(each) for each in tensors if each.numel()]
        self._positions = Concatenation(map(len, self._pieces))
        self.num_bytes = self._positions.size

    def read(self, begin: int, end: int) -> bytes:
        return b"".join([self._pieces[index][span] for index, span, _ in self._positions.overlaps(begin, end)])

    def write(self, begin: int, content: bytes) -> None:
        for index, span, source in self._positions.overlaps(begin, begin + len(content)):
            self._pieces[index][span] = memoryview(content)[source]

    def digest(self) -> str:
        """It takes about a second for each gigabyte, and releases the GIL."""
        digest = hashlib.sha256()
        for piece in self._pieces:
            digest.update(piece)
        return digest.hexdigest()[:32]


def split_into_sections(model: StateTransfer, num_parameters: int) -> dict[SectionName, Section]:
    """Returns the sections of a model. Several donors may have the same parameters, but the rest is each one's own."""
    rest = [model.state[num_parameters:], *model.averaging_state.values(), *model.optimizer_state.values()]
    return {
        "parameters": Section([model.state[:num_parameters], model.basis]),
        "rest": Section(rest),
        "unaveraged": Section((model.unaveraged_tensors or {}).values()),
    }


def _view_bytes(tensor: Tensor) -> memoryview:
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided([dense.numel()], [1]).view(torch.uint8).numpy().data
