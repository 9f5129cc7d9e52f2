"""Counts the work of peers that each have their own data and keep their steps equal.

They cannot take over each other's samples, so nothing is handed out. Each peer counts a step of all with each of its
own. So all change their learning rate at the same step, and end together. If only some took the last steps, they would
pull the model towards their own data.
"""

from __future__ import annotations

from ray_gossip.loop.work.batch_queue import BatchQueue


class StepCounter(BatchQueue):
    """Keeps the swarm's position as a `BatchQueue` does, for checkpoints and for peers that join."""

    _num_peers = 0

    def count_from(self, num_done: int | None) -> None:
        """Starts at a number of samples that all peers know, or with None at the position of the running swarm."""
        if num_done is None:
            self.share.wait_for_swarm_position()
            num_done = self.share.counts.done
        self._advance_to(num_done)

    def begin_step(self, num_peers: int) -> bool:
        """Returns False if the work is done."""
        self._num_peers = num_peers
        return self.share.progress != 1

    def count_step(self) -> None:
        assert self.share.num_counted is not None
        self.share.finish([], num_samples=self._batch_size)
        self._advance_to(self.share.num_counted + self._num_peers * self._batch_size)

    def _advance_to(self, num_done: int) -> None:
        self.share.num_counted = min(num_done, self._stop)
        self.share.start_at(self.share.num_counted)
