"""A peer's share of the work on one data set. Loaders, samplers and the built-in loop take their samples from it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from numbers import Integral, Real
from typing import Any

from ray_gossip.checkpoints.position import NO_POSITION, BlockSet, EpochLayout, SavedPosition
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import SampleCounts
from ray_gossip.loop.work.ledger import Ledger, Piece
from ray_gossip.loop.work.work_sharing import WorkSharing
from ray_gossip.text import format_count

_MAX_AMOUNT = 2**60  # samples
_LEFT_EARLY = "its loop left a pass before the end, as with break, or zip with a shorter loader"
_UNREADABLE = "their batches could not be loaded"


def check_amount(call: str, value: Any, *, is_whole: bool = False, minimum: int = 0) -> None:
    """Raises UserError unless this argument of a call is a number of epochs, steps or samples."""
    is_number = isinstance(value, Integral if is_whole else Real) and not isinstance(value, bool)
    if not is_number or not minimum <= value < math.inf:
        raise UserError(f"{call.format(repr(value))}: give a {'whole ' if is_whole else ''}number, {minimum} or more")


class Share:
    """Takes pieces from the swarm, and reports which are trained on. Only rank 0 has it.

    Args:
        proposed: the layout, unless the swarm or a saved position has another for the same data.
        number: the shares of different peers are matched by it.
        on_wait: is called regularly while it waits for other peers.
        on_end: is called when the work of `begin` is done.
        notifier: gets the notices for the user.

    Attributes:
        span: the range of samples that the latest call of `begin` has asked for; see `checkpoints/position.py`.
        num_counted: the samples of `span` that are done, if a `StepCounter` knows them better than the ledger.
    """

    def __init__(
        self,
        proposed: EpochLayout,
        sharing: WorkSharing,
        *,
        number: int = 0,
        on_wait: Callable[[], None] = lambda: None,
        on_end: Callable[[], None] = lambda: None,
        notifier: Notifier | None = None,
    ) -> None:
        self.proposed = proposed
        self.sharing = sharing
        self.span: range | None = None
        self.num_counted: int | None = None
        self.began_at = -math.inf
        self.is_in_use = False  # the loop is within a loader's `epochs` or `steps`
        self.on_end = on_end
        self.notifier = notifier or Notifier()
        self._number = number
        self._on_wait = on_wait
        self._ledger: Ledger | None = None
        self._remainders: list[Piece] = []  # of a saved position; the swarm may hold them as done
        self._num_trained = 0
        self._num_unreadable = 0
        self._latest_error = ""
        self._num_reported = {_LEFT_EARLY: 0, _UNREADABLE: 0}
        self._progress = 0.0

    @property
    def ledger(self) -> Ledger:
        """The ledger of this data set. The first access fixes its layout, so load a saved position before."""
        if self._ledger is None:
            self._ledger = self.sharing.open_ledger(self._number, self.proposed, on_wait=self._on_wait)
        return self._ledger

    @property
    def layout(self) -> EpochLayout:
        return self.ledger.position.layout

    @property
    def first_open_sample(self) -> int:
        """The first place on the line that is not known to be done. Does not wait for the swarm."""
        if (ledger := self._known_ledger()) is None:
            return 0
        return min([ledger.position.next_sample(ledger.position.first), *(each.start for each in self._remainders)])

    @property
    def progress(self) -> float | None:
        """The share of `span` that the swarm has done, from 0 to 1. It never falls."""
        if (span := self.span) is None:
            return None
        if self.num_counted is not None:
            return self.num_counted / len(span)
        num_left = sum(max(0, min(span.stop, piece.stop) - piece.start) for piece in self._remainders)
        known = self.sharing.num_done(self.ledger, span.stop)
        if not span or max(known - num_left, self.ledger.left_until) >= span.stop:
            self._progress = 1.0
            return 1.0
        done = min(max(known, self.ledger.estimate) - num_left, span.stop - 1)
        self._progress = max(self._progress, (done - span.start) / len(span))
        return self._progress

    @property
    def counts(self) -> SampleCounts:
        if self.span is None:
            return SampleCounts()
        done = self.sharing.num_done(self.ledger, self.span.stop)
        return SampleCounts(self.span.stop, done, self._num_trained, self.ledger.num_skipped + self._num_unreadable)

    def begin(self, start: int, stop: int) -> None:
        """Sets the work that `progress` measures."""
        if stop > _MAX_AMOUNT:
            raise UserError(f"the work has {stop:.1e} samples, and the limit is {_MAX_AMOUNT:.0e}: ask for less")
        self.ledger.estimate = 0.0  # a schedule must start at its beginning
        self.span = range(start, stop)
        self.began_at = self.sharing.clock()
        self._progress = 0.0

    def start_at(self, sample: int) -> None:
        """Counts all samples before this one as done."""
        self._remainders = [piece for piece in self._remainders if piece.stop > sample]
        self.sharing.start_at(self.ledger, sample)

    def wait_for_swarm_position(self) -> None:
        self.sharing.wait_for_swarm_position(self._on_wait)

    def take(self, start: int, stop: int, *, max_loan: float = math.inf) -> Piece | None:
        """Returns samples between two places on the line, or None if there are none to be had now."""
        if not self.sharing.wait_while_unlinked(self.ledger, stop, on_wait=self._on_wait):
            return None
        return self._take_remainder(start, stop) or self.sharing.take(self.ledger, start, stop, max_loan=max_loan)

    def wait(self, stop: int, *, only_for_own: bool = False) -> Piece | None:
        """See `WorkSharing.wait_for_piece`."""
        if not self.sharing.wait_while_unlinked(self.ledger, stop, on_wait=self._on_wait):
            return None
        return self._take_remainder(0, stop) or self.sharing.wait_for_piece(
            self.ledger, stop, on_wait=self._on_wait, only_for_own=only_for_own
        )

    def finish(self, reached: Sequence[tuple[Piece, int]], *, num_samples: int) -> None:
        """See `WorkSharing.finish`."""
        self._num_trained += num_samples
        self.sharing.record_training(self.ledger, BlockSet.of(piece.block for piece, _ in reached))
        self.sharing.finish(self.ledger, reached, num_samples=num_samples)

    def skip_unreadable(self, reached: Sequence[tuple[Piece, int]], *, num_samples: int, error: str) -> None:
        """Counts a batch that could not be loaded as done, so that no other peer tries it."""
        self._num_unreadable += num_samples
        self._latest_error = error
        self.sharing.finish(self.ledger, reached, num_samples=num_samples)
        self.report_skipped()

    def report_skipped(self, *, is_final: bool = False) -> None:
        """Prints how many samples were skipped, and why: at first, whenever that has grown tenfold, and at the end."""
        num_left = 0 if self._ledger is None else self._ledger.num_skipped
        for cause, count in ((_LEFT_EARLY, num_left), (_UNREADABLE, self._num_unreadable)):
            if count > self._num_reported[cause] and (is_final or count >= 10 * self._num_reported[cause]):
                self._num_reported[cause] = count
                detail = f" ({self._latest_error})" if cause == _UNREADABLE else ""
                self.notifier.say(
                    "skipped_samples", f"it has skipped {format_count(count, 'sample')} so far, because {cause}{detail}"
                )

    def state_dict(
        self, *, also_done: Sequence[tuple[Piece, int]] = (), untrained: Iterable[tuple[Piece, int]] = ()
    ) -> dict[str, Any]:
        """Returns the position.

        Args:
            also_done: pieces that count as trained on up to a sample.
            untrained: pieces that count as not trained on from a sample.
        """
        if (ledger := self._known_ledger()) is None:
            return dict(NO_POSITION)
        saved = self.sharing.position_to_save(ledger, [(piece.block, sample) for piece, sample in also_done])
        for piece, sample in (*untrained, *((piece, piece.start) for piece in self._remainders)):
            if not piece.is_lost and saved.swarm.next_sample(piece.block) > sample:
                saved.remainders.setdefault(piece.block, sample)
        return saved.to_state_dict()

    def load_state_dict(self, state: Mapping[str, Any], *, is_current: bool = False) -> None:
        """Adds a saved position. Raises UserError if it is damaged, or belongs to other data."""
        if (saved := SavedPosition.from_state_dict(state)) is None:
            return
        layout = saved.swarm.layout
        if layout.data != self.proposed.data:
            raise UserError(
                f"the saved position has {layout.data}, but this data has {self.proposed.data}: give the same data "
                "and seed"
            )
        if self._ledger is not None and self.layout != layout:
            raise UserError("the saved position comes too late: load it before the first batch")
        self._ledger = self.sharing.load_position(self._number, saved.swarm, is_current=is_current)
        self.sharing.record_training(self._ledger, saved.unshared)
        for block, sample in saved.remainders.items():
            if all(piece.block != block for piece in self._remainders):
                self._remainders.append(Piece(block, sample, layout.block_start(block + 1)))
        self._remainders.sort(key=lambda piece: piece.start)

    def _known_ledger(self) -> Ledger | None:
        return self._ledger or self.sharing.find_ledger(self._number, self.proposed)

    def _take_remainder(self, start: int, stop: int) -> Piece | None:
        piece = next((each for each in self._remainders if start <= each.start < stop), None)
        if piece is None:
            return None
        taken = replace(piece, stop=min(stop, piece.stop))
        piece.start = taken.stop
        self._remainders = [each for each in self._remainders if each.start < each.stop]
        return taken
