"""All the work of one peer: its loaders and samplers, their saved positions, and the swarm's progress."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from ray_gossip.checkpoints.position import EpochLayout, SavedPosition
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import SampleCounts
from ray_gossip.loop.work.batch_queue import BatchQueue
from ray_gossip.loop.work.sampler import PeerSampler
from ray_gossip.loop.work.share import Share
from ray_gossip.loop.work.step_counter import StepCounter
from ray_gossip.loop.work.work_sharing import WorkSharing

_Source = TypeVar("_Source", BatchQueue, PeerSampler)


class PeerWork:
    """Holds a peer's loaders and samplers in rank 0, numbered in the order in which the loop creates them.

    Args:
        saved: for each saved peer whose work this one takes over, the states of its loaders and samplers.
        first_number: keeps the work of the built-in loop apart from that of a user's loop in the same swarm.
        is_current: see `WorkSharing.load_position`.
        on_wait, on_end, notifier: see `Share`.
    """

    def __init__(
        self,
        sharing: WorkSharing,
        *,
        saved: Sequence[Sequence[Mapping[str, Any]]] = (),
        first_number: int = 0,
        is_current: bool = False,
        on_wait: Callable[[], None] = lambda: None,
        on_end: Callable[[], None] = lambda: None,
        notifier: Notifier | None = None,
    ) -> None:
        self.sharing = sharing
        self.sources: list[BatchQueue | PeerSampler] = []
        self.on_wait = on_wait
        self._saved = saved
        self._first_number = first_number
        self._on_end = on_end
        self._notifier = notifier
        self._num_steps = 0
        for states in saved:  # the other peers cannot wait until this loop creates its loaders
            for number, state in enumerate(states, start=first_number):
                if (position := SavedPosition.from_state_dict(state)) is not None:
                    sharing.load_position(number, position.swarm, is_current=is_current)

    def add(self, layout: EpochLayout, make: Callable[[Share], _Source]) -> _Source:
        """Creates the loop's next loader or sampler, at its saved position."""
        index = len(self.sources)
        number = self._first_number + index
        on_wait = partial(self._while_waiting, index)
        share = Share(
            layout, self.sharing, number=number, on_wait=on_wait, on_end=self._on_end, notifier=self._notifier
        )
        source = make(share)
        if isinstance(source, BatchQueue):
            source.on_pass_end = partial(self._announce_pass_end, index, source)
        for states in self._saved:
            if index < len(states):
                source.load_state_dict(states[index])
        self.sources.append(source)
        return source

    @property
    def progress(self) -> float | None:
        """The progress, 0..1, of the outermost loop over a loader, or else of the work that was asked for last."""
        shares = sorted((source.share for source in self.sources), key=lambda share: share.began_at)
        return next((share for share in shares if share.is_in_use), shares[-1]).progress if shares else None

    @property
    def counts(self) -> SampleCounts | None:
        """The numbers of asked, done and skipped samples. None until the loop has asked for an amount of work."""
        found = [source.share.counts for source in self.sources if source.share.span is not None]
        return SampleCounts(*map(sum, zip(*found, strict=True))) if found else None

    def swarm_step(self, num_peers: int) -> int | None:
        """Returns the work that is done, in steps of `num_peers` initial peers. None until the loop asks for work."""
        steps = []
        for share in (source.share for source in self.sources):
            if share.span is not None:
                # A sampler does not know the size of a batch, so the steps so far show it.
                step_size = share.layout.step_size or num_peers * round(share.counts.trained / max(1, self._num_steps))
                if step_size:
                    steps.append((share.span.start + (share.progress or 0.0) * len(share.span)) / step_size)
        return math.ceil(round(sum(steps), 6)) if steps else None

    @property
    def num_yielded(self) -> int:
        return sum(source.num_yielded for source in self.sources)

    @property
    def has_samples_in_step(self) -> bool:
        """Whether the local step that is about to be counted has trained on shared work."""
        return any(source.has_samples_in_step for source in self.sources)

    @property
    def hands_out_samples(self) -> bool:
        """Whether a wait for work may be a wait for the steps of other peers."""
        return not all(isinstance(source, StepCounter) for source in self.sources)

    def count_step(self, *, is_reported: bool = False) -> None:
        """Counts what the loop has received as trained on.

        Args:
            is_reported: the loop says how many samples it has trained on.
        """
        self._num_steps += 1
        samplers = [each for each in self.sources if isinstance(each, PeerSampler) and each.has_untrained_samples]
        for source in self.sources:
            if isinstance(source, BatchQueue):
                source.count_step()
            else:  # a count does not say which sampler it is for
                source.count_step(is_reported=is_reported and samplers == [source])

    def state_dicts(self) -> list[dict[str, Any]]:
        """Returns the positions, also of saved loaders that the loop has not created again yet."""
        later = max(self._saved, key=len, default=())[len(self.sources) :]
        own = [each.state_dict() if isinstance(each, BatchQueue) else each.checkpoint_state() for each in self.sources]
        return [*own, *map(dict, later)]

    def report_skipped(self) -> None:
        """Reports the skipped samples that no notice has counted yet, when the peer leaves."""
        self.sharing.end_offers()
        for source in self.sources:
            if isinstance(source, BatchQueue):
                source.share.report_skipped(is_final=True)
            else:
                source.report_skipped()

    def _while_waiting(self, index: int) -> None:
        """Releases the batches that the other loaders have reserved, while one loader waits.

        Two peers that zip two loaders could otherwise each hold the batch for which the other waits.
        """
        for queue in self._other_open_queues(index):
            queue.release_upcoming()
        self.on_wait()

    def _announce_pass_end(self, index: int, ended: BatchQueue) -> None:
        for queue in self._other_open_queues(index):
            queue.note_end_of(ended)

    def _other_open_queues(self, index: int) -> list[BatchQueue]:
        others = self.sources[:index] + self.sources[index + 1 :]
        return [each for each in others if isinstance(each, BatchQueue) and each.share.is_in_use]
