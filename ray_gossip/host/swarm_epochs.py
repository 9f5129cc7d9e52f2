"""`train.epochs`: the built-in loop's part of the swarm's work. It comes from the same sampler as a user's loop's."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any

from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.work.sample_blocks import EpochLayout, StartedBlocks
from ray_gossip.work.sampler import PeerSampler, parse_position

_SAMPLER_NUMBER = -1  # a user's loop may join with samplers of its own, which count from 0


class SwarmEpochs:
    """Hands out the samples of each local step, until the swarm has done its epochs. Only rank 0 has it.

    Args:
        on_wait: is called regularly while it waits for other peers.
    """

    def __init__(
        self, client: SwarmClient, layout: EpochLayout, num_epochs: int, *, on_wait: Callable[[], None]
    ) -> None:
        self._sharing = client.sharing
        self._sampler = sampler = PeerSampler(layout, client.sharing, number=_SAMPLER_NUMBER, on_wait=on_wait)
        client.samplers.append(sampler)
        self._indices = (index for _ in sampler.epochs(num_epochs) for index in sampler)

    def take_samples(self, num_samples: int) -> list[int]:
        """Returns the indices of the next samples. A batch may span two epochs, so only the last one is short."""
        return list(islice(self._indices, num_samples))

    def checkpoint_position(self) -> dict[str, Any]:
        """Returns this peer's part of the swarm's position."""
        return self._sampler.state_dict(seen=self._sampler.position_at_step)

    def load_checkpoint_positions(self, positions: Sequence[Mapping[str, Any]]) -> None:
        for position in positions:
            self._sampler.load_state_dict(position)

    def snapshot_position(self) -> dict[str, Any]:
        """Returns the position of the whole swarm, as far as this peer knows it. Safe in any thread."""
        begun, _ = self._sharing.position_to_save(self._sampler.ledger, covers_all_peers=True)
        return begun | {"offsets": []}

    def load_snapshot_position(self, position: Mapping[str, Any]) -> None:
        self._sharing.load_position(_SAMPLER_NUMBER, *parse_position(position), covers_all_peers=True)

    def skip_samples(self, num_samples: int) -> None:
        """Counts the first samples as done, for a run that began with `train.local_steps`."""
        layout = self._sampler.layout
        epoch, num_blocks = divmod(num_samples * layout.num_blocks // layout.num_samples, layout.num_blocks)
        self._sharing.load_position(_SAMPLER_NUMBER, StartedBlocks(layout, epoch, {epoch: (1 << num_blocks) - 1}), {})
