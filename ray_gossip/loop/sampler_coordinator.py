"""Exchanges the progress of `peer.sampler` between peers, through the `note` of their membership records."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError

from ray_gossip.data.sample_blocks import (
    BlockProgress,
    BlockTracker,
    EpochLayout,
    decode_progress,
    encode_progress_within_max_bytes,
)
from ray_gossip.errors import SwarmError, UserError
from ray_gossip.gossip.members import MAX_NOTE_BYTES, Member, MembershipView

_ALL_NOTES_BYTES = 1 << 20  # the limit for all peers together, because every peer reads them all
_MIN_NOTE_BYTES = 4096
_EVERY_S = 2.0  # if a peer is killed, others repeat the blocks that it began since its last exchange
_BYTES_PER_S = 200e3  # a peer's upload budget; notes grow when peers are epochs apart
_MAX_EVERY_S = 10.0  # bounded, because a joining peer waits until the others have seen it
_REPLICAS = 20  # DHT nodes that answer a request for the members, each with all notes
_POLL_S = 0.5
_ANSWER_S = 5.0
_CUT_OFF_PEERS = 2  # if this many others vanish at once, this peer assumes that it is cut off
_MAX_WAIT_S = 30.0  # for a peer that does not respond


class SamplerCoordinator:
    """Coordinates one peer's samplers with those of the other peers.

    Args:
        tell: publishes this peer's note, and returns a future of the member list.
        own: this peer's index.
        present: the indices of the live peers.
        goes_on: whether all peers resume from a checkpoint, of which each has loaded only its own part.
        num_told: returns the number of samples that the loop has reported as trained on.
    """

    def __init__(
        self,
        tell: Callable[[bytes], Future[MembershipView]],
        *,
        own: int,
        present: Iterable[int],
        goes_on: bool = False,
        num_told: Callable[[], int] = lambda: 0,
    ) -> None:
        self._publish = tell
        self.peer_index = own
        self._is_resumed = goes_on
        self.num_reported_samples = num_told
        self._trackers: list[BlockTracker] = []
        self._present = self._seen_last = frozenset(present)
        self._pending: Future[MembershipView] | None = None
        self._published_at = float("-inf")
        self._every_s = _EVERY_S
        self._has_left = False
        self.num_yielded = 0  # samples that all samplers have yielded
        self.finished_peers: frozenset[int] = frozenset()  # live peers that have finished training

    def register_sampler(self, layout: EpochLayout) -> BlockTracker:
        """Registers a sampler. Samplers of different peers are matched by the order of their creation."""
        tracker = BlockTracker(layout, own=self.peer_index, members=self._present)
        self._trackers.append(tracker)
        return tracker

    def exchange_progress_if_due(self) -> None:
        """Applies a finished exchange, and starts the next one if it is due. Does not block."""
        if self._pending is not None and self._pending.done():
            done = self._pending
            self._pending = None
            with contextlib.suppress(SwarmError):  # the network process is restarting; the next exchange will work
                self._apply_membership_view(done.result())
        if self._trackers and self._pending is None and time.monotonic() - self._published_at > self._every_s:
            self._start_progress_exchange()

    def exchange_progress_now(self) -> MembershipView | None:
        """Publishes this peer's progress and waits for the others'. Returns None if the network process is down."""
        try:
            view = self._start_progress_exchange().result(timeout=_ANSWER_S)
        except (SwarmError, FutureTimeoutError, TimeoutError):
            return None
        finally:
            self._pending = None
        self._apply_membership_view(view)
        return view

    def publish_final_progress(self) -> None:
        """Publishes the final progress before this peer leaves, so that nobody repeats its blocks."""
        deadline = time.monotonic() + _ANSWER_S
        self._has_left = True
        while self.exchange_progress_now() is None and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def wait_until_peers_know_this_peer(self, tracker: BlockTracker) -> None:
        """Waits, for at most 30 s, until the other peers count this one as a member and leave its blocks alone.

        They see a joining peer within seconds. Initial peers already know each other. They wait only after a resume,
        because each then knows only part of the progress.
        """
        number = self._trackers.index(tracker)
        deadline = time.monotonic() + _MAX_WAIT_S
        while True:
            if self._has_left:
                raise UserError("this peer has left the swarm, so its sampler gets no more samples")
            view = self.exchange_progress_now()
            others = self._progress_of_other_peers(view) if view is not None else []
            _check_same_epoch_layout(others, number, tracker.layout)
            training = [
                _progress_of_matching_sampler(published, number, tracker.layout)
                for member, published in others
                if member.is_training
            ]
            is_known = all(
                not self._is_resumed if each is None else self.peer_index in each.members for each in training
            )
            if (view is not None and is_known) or time.monotonic() > deadline:
                return
            time.sleep(_POLL_S)

    def _start_progress_exchange(self) -> Future[MembershipView]:
        self._published_at = time.monotonic()
        max_bytes = max(_MIN_NOTE_BYTES, min(MAX_NOTE_BYTES, _ALL_NOTES_BYTES // max(1, len(self._present))))
        note = encode_progress_within_max_bytes(self._trackers, max_bytes=max_bytes)
        num_peers = len(self._present)
        every_s = 2 * len(note) * num_peers * min(num_peers, _REPLICAS) / _BYTES_PER_S
        self._every_s = min(max(_EVERY_S, every_s), _MAX_EVERY_S)
        self._pending = self._publish(note)
        return self._pending

    def _apply_membership_view(self, view: MembershipView) -> None:
        others = self._progress_of_other_peers(view)
        present = {member.peer_index for member, _ in others if member.is_training}
        if not others and len(self._seen_last - {self.peer_index}) >= _CUT_OFF_PEERS:
            return  # this peer was cut off, and keeps to its own blocks
        left = {member.peer_index for member, _ in others if not member.is_training}
        self.finished_peers = frozenset(member.peer_index for member, _ in others if member.is_done and not member.left)
        # One view may briefly lack a member, so a peer counts as gone only when it is missing twice.
        self._present = frozenset((present | self._seen_last) - left)
        self._seen_last = frozenset(present)
        for number, tracker in enumerate(self._trackers):
            absent = {
                member.peer_index
                for member, published in others
                if _is_training_without_sampler(member, published, number, tracker.layout)
            }
            tracker.set_members(self._present - absent)
            for _, published in others:
                if progress := _progress_of_matching_sampler(published, number, tracker.layout):
                    tracker.merge_progress(progress)

    def _progress_of_other_peers(self, view: MembershipView) -> list[tuple[Member, list[BlockProgress]]]:
        return [(each, decode_progress(each.note)) for each in view.members if each.peer_index != self.peer_index]


def _progress_of_matching_sampler(
    published: list[BlockProgress], number: int, layout: EpochLayout
) -> BlockProgress | None:
    return published[number] if number < len(published) and published[number].layout == layout else None


def _check_same_epoch_layout(
    others: Iterable[tuple[Member, list[BlockProgress]]], number: int, layout: EpochLayout
) -> None:
    """Raises UserError if another peer's sampler has another layout, which would repeat or skip samples."""
    for member, published in others:
        if number < len(published) and not member.left and published[number].layout != layout:
            raise UserError(
                f"the sampler of {member.name} has {published[number].layout}, but this one has {layout}: give "
                "peer.sampler the same data in every peer, and create several samplers in the same order"
            )


def _is_training_without_sampler(
    member: Member, published: list[BlockProgress], number: int, layout: EpochLayout
) -> bool:
    """Returns whether a member trains on other data: it has begun a round without such a sampler."""
    return _progress_of_matching_sampler(published, number, layout) is None and member.round >= member.from_round
