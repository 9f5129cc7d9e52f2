"""A loop of the user's own under a driver: the swarm that `join` finds there, and where its records go.

One for a process, because a process hosts one peer.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from ray_gossip.checkpoints.writer import Resumed, Saving
from ray_gossip.config import Config
from ray_gossip.errors import one_line
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import Engine
from ray_gossip.records import Notice, PeerDone, Record, Reported
from ray_gossip.tensor_memory import copied

if TYPE_CHECKING:
    import torch
    from torch import nn

LONGEST_NAME = 100  # of a metric
MOST_ELEMENTS = 200  # of one metric: each is a curve of every peer
_TOO_MANY = f"it has more than {MOST_ELEMENTS} elements"
_current: Session | None = None


class Stopped(BaseException):
    """The driver has asked this loop to end. No `Exception`, so that a loop that catches those ends all the same."""


@dataclass
class Session:
    """What a loop's peer is given, and what it gives."""

    config: Config
    network: Network  # which has joined the DHT
    founders: int  # that begin together
    device: torch.device
    node: str
    records: SimpleQueue[Record] = field(default_factory=SimpleQueue)
    stopping: threading.Event = field(default_factory=threading.Event)
    may_end: threading.Event = field(default_factory=threading.Event)  # all others are done, or this one is to stop
    _saves_until: float = -math.inf  # once it is to end: so long it may go on until it has saved itself
    peer: Any = None  # the LoopPeer, once it has joined
    samples: int = 0  # that this peer's processes before this one have seen
    saving: Saving | None = None  # its part in the run's checkpoints; None: the run makes none
    resumed: Resumed | None = None  # from what it goes on; None: it begins
    _ended_at: int | None = None  # its last local step, once it waits for the others
    _has_told: bool = False  # that it cannot be saved while it does
    merged: dict[str, Any] | None = None  # a copy of its model's state_dict after the final rounds, see `keep`
    state: Callable[[], dict[str, Any]] | None = None  # a copy of all that it goes on from; None: it never says
    state_step: int = -1  # the local step at which the loop said so: later, its own part of it may be old
    _skipped: set[str] = field(default_factory=set)  # metrics that have no curve, once that has been said
    is_dealt: bool = False  # each peer has its part of the data, as far as this process knows

    @property
    def num_peers(self) -> int:
        """That the driver starts."""
        return self.config.swarm.num_peers

    @property
    def peer_index(self) -> int:
        return self.network.identity.peer_index

    def say(self, text: str) -> None:
        self.records.put(Notice.now(text, peer_index=self.peer_index))

    def pass_on(self, notices: list[Notice]) -> None:
        """Moves the engine's notices to the driver."""
        while notices:
            self.records.put(replace(notices.pop(0), peer_index=self.peer_index))

    def report(self, metrics: Any, *, local_step: int) -> None:
        """Show what can be drawn as curves; of a metric that cannot, the first peer says so once for all.

        Raises:
            Stopped: the loop is to end.
        """
        self.check()
        points, skipped = curve_points(metrics)
        for name, why in skipped.items():
            if self.peer_index == 0 and name not in self._skipped:
                self._skipped.add(name)
                self.say(f"peer.report skips {name}: {why}")
        self.records.put(
            Reported(peer_index=self.peer_index, wall_time=time.time(), local_step=local_step, metrics=points)
        )

    def save(self, mark: int) -> None:
        """Ask for this peer's part of a checkpoint, where its loop makes any. From any thread."""
        if self.saving is None or self.state is None:
            return
        if self._ended_at in (None, self.state_step):
            self.saving.ask(mark)
        elif not self._has_told:
            self._has_told = True
            self.say(
                "no checkpoint is whole until the end: its loop has not called peer.checkpoint after its last step"
            )

    def stop(self, *, saves_within_s: float = 0.0) -> None:
        """Ask the loop to end. From any thread.

        Args:
            saves_within_s: if it saves itself now and then, it does so once more, and has this long to come to it.
        """
        if self.saving is not None and self.state is not None:
            self._saves_until = time.monotonic() + saves_within_s
        self.network.is_leaving = True
        self.stopping.set()
        self.may_end.set()

    def check(self, *, has_saved: bool = False) -> None:
        """Raise Stopped if the loop is to end."""
        if self.stopping.is_set() and (has_saved or time.monotonic() > self._saves_until):
            raise Stopped("the run is being stopped")

    def checkpoint(self, local_step: int, state: Callable[[], dict[str, Any]]) -> None:
        """Save this peer, if it is time. In the loop's thread, between two local steps.

        Raises:
            Stopped: the loop is to end.
        """
        self.state, self.state_step = state, local_step
        is_last = self.stopping.is_set()  # asked once: it may change meanwhile
        if self.saving is not None and is_last:
            self.saving.last(state, within_s=self._saves_until - time.monotonic())
        elif self.saving is not None:
            self.saving.after_step(local_step, state)
        self.check(has_saved=is_last)

    def rest(self, engine: Engine, local_step: int) -> None:
        """After the loop's last step: wait until all others are done, and save this peer when they are saved.

        Raises:
            Stopped: the loop is to end.
        """
        self.records.put(PeerDone(peer_index=self.peer_index, wall_time=time.time(), local_step=local_step))
        self._ended_at = local_step
        for _ in engine.rest(local_step, self.may_end):
            self._stay(engine, local_step)
        self._stay(engine, local_step)

    def keep(self, model: nn.Module, present: Sequence[int]) -> None:
        """Copy the model after the final rounds, if this is one of the first two peers: the driver asks the first for
        it, and the next where that one has died. Copies of all peers may not fit into a machine's memory.

        Args:
            present: indices of the peers that are there.
        """
        if self.peer_index in sorted(present)[:2]:
            self.merged = copied(model.state_dict())

    def _stay(self, engine: Engine, local_step: int) -> None:
        self.pass_on(engine.notices)
        if self.state is not None and self.state_step == local_step:
            self.checkpoint(local_step, self.state)
        else:
            self.check(has_saved=True)


def current() -> Session | None:
    """That of this process; None: no driver has started it."""
    return _current


@contextlib.contextmanager
def within(session: Session) -> Iterator[None]:
    """Code that runs meanwhile, in any thread, finds this session."""
    global _current
    _current = session
    try:
        yield
    finally:
        _current = None


def curve_points(metrics: Any) -> tuple[dict[str, float], dict[str, str]]:
    """The values that metrics add to curves, and by name why the rest of them cannot be drawn.

    A tensor, an array, a list or a mapping has a curve for each of its elements: `f1/0`, `f1/1`, ...
    """
    if not isinstance(metrics, Mapping):
        return {}, {type(metrics).__name__: "expected a mapping of names to numbers"}
    points, skipped = dict[str, float](), dict[str, str]()
    for name, value in metrics.items():
        try:
            of_value = dict(islice(_elements(str(name), value), MOST_ELEMENTS + 1))
            if len(of_value) > MOST_ELEMENTS:
                raise ValueError(_TOO_MANY)
            points |= of_value
        except Exception as error:  # whatever the user's object raises: no training depends on what is shown
            skipped[one_line(repr(name))] = one_line(str(error) or type(error).__name__)
    return points, skipped


def _elements(name: str, value: Any) -> Iterator[tuple[str, float]]:
    if hasattr(value, "tolist"):  # of torch, numpy and pandas
        if (size := math.prod(value.shape)) > MOST_ELEMENTS:
            raise ValueError(_TOO_MANY)
        value = value.item() if size == 1 else value.tolist()
    if isinstance(value, (Mapping, list, tuple)):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _elements(f"{name}/{key}", part)
    elif not name or not name.isprintable():
        raise ValueError("a name must be one line of text")
    else:
        yield name[-LONGEST_NAME:], float(value)  # the end of a long name tells it from others
