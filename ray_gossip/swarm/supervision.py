"""Start the peers of a run, watch them, stop them.

The pending item of each peer's stream of reports is its heartbeat: when the actor dies, Ray fails it at once.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import IO, Any

import ray
from ray.util.placement_group import PlacementGroup

from ray_gossip.config import Config
from ray_gossip.errors import RayGossipError, SwarmError, UserError
from ray_gossip.factory import NAMED, Factories
from ray_gossip.gossip.admission import Secret
from ray_gossip.records import Notice, PeerLeft, PeerLost, PeerStarted, Record
from ray_gossip.swarm.actor import Failure
from ray_gossip.swarm.fault_injection import Storm
from ray_gossip.swarm.heartbeat import Heartbeat, ready_of
from ray_gossip.swarm.peers import Crew, Known, Saves, done_first, why_no_process
from ray_gossip.swarm.placement import Draining, Places
from ray_gossip.swarm.replacement import Moves, Replacements

_POLL_S = 0.2  # how often the driver looks up from waiting, so that Ctrl-C is answered at once
_SAVES_NOTHING = Saves()


class Swarm:
    """The peers of one run. Use as a context manager: leaving it stops every peer, whatever happened.

    A peer that is lost gets a replacement, which joins the others in its place. Never may one that has not taken over a
    model go on by itself: where nobody is left who has one, the replacements end as well.

    Its iterators yield None when there is nothing to tell for a moment, so that the caller can look up.

    Args:
        group: a bundle for each peer, reserved by somebody else and left to them; None: the swarm reserves its own.
        start: a snapshot that all peers go on from; None: they begin with a new model.
        storm: faults on purpose; None: none.
        secret: that peers must know to take part; None: all may.
    """

    def __init__(
        self,
        config: Config,
        *,
        run_id: str,
        group: PlacementGroup | None = None,
        factories: Factories = NAMED,
        start: bytes | None = None,
        saves: Saves = _SAVES_NOTHING,
        storm: Storm | None = None,
        secret: Secret | None = None,
    ) -> None:
        self.config = config
        self._places = Places(config.swarm, group)
        self._streams: dict[Any, int] = {}
        self._training: set[int] = set()  # those that hold the swarm's model, and go on with it
        self._known = {index: Known(samples=saves.samples_of(index)) for index in range(config.swarm.num_peers)}
        parts: dict[str, Any] = {"factories": factories, "start": start, "saves": saves, "secret": secret}
        self._crew = Crew(config, run_id=run_id, places=self._places, known=self._known, **parts)
        self._mistakes: dict[int, UserError] = {}  # what a peer raised that the user can mend
        self.would_recur = False  # a peer was lost for a reason that would end any other, too
        self._replacements = Replacements(per_peer=config.max_replacements, total=config.swarm.max_replacements_per_run)
        self._storm = storm
        self._moves = Moves(self._places, Draining().nodes)
        self._heartbeat = Heartbeat(
            config.swarm.silent_s, lambda peer: self._places.state_of(peer, self._known[peer].process)
        )
        self._end_mark: Callable[[], int | None] | None = None
        self._first = -1  # the peer through which the others join when the swarm begins
        self._stop_by: float | None = None  # deadline for the end of everything, from the first word of stopping on

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> Iterator[Record | None]:
        """Start all peers at once; yields each PeerStarted or PeerLost as it happens.

        Raises:
            SwarmError: no peer came up within `swarm.start_s`.
            UserError: no peer came up, for a reason that the user can mend.
        """
        yield from self._places.reserve(time.monotonic() + self.config.swarm.start_s)
        start_s = self.config.swarm.start_s + self._crew.reads_s
        deadline = time.monotonic() + start_s  # anew: there may have been no room
        self._crew.create_founders(founders := self._places.with_room())
        for index in self._known.keys() - {*founders}:
            self._replacements.await_room(index)
        causes: dict[int, str] = {}
        # through the first the others join: without it, none of them comes up
        self._first = founders[0]
        while self._crew.starting.are_awaited and self._first not in causes and time.monotonic() < deadline:
            for reference in (ready := ready_of(self._crew.starting.references, within_s=_POLL_S)):
                told = self._came_up(reference)
                if isinstance(told, PeerLost):
                    causes[told.peer_index] = told.cause
                yield told
            if not ready:
                yield None
        why = f"it did not come up within swarm.start_s={self.config.swarm.start_s:g}"
        for index in self._crew.starting.indices:
            causes[index] = "the first peer, through which it joins, did not come up" if self._first in causes else why
            yield self._lose(index, causes[index])
        if not self._crew.actors:
            raise nobody_came_up(causes, self._mistakes)

    def run(self, end_mark: Callable[[], int | None] | None = None) -> Iterator[Record | None]:
        """Let all peers train; yields their records until each has finished or is lost, and gets no replacement.

        Args:
            end_mark: names the checkpoint with which they end; None: with none.
        """
        self._end_mark = end_mark
        self._training, self.would_recur = set(self._crew.actors), False  # others came up with the same config
        for index in self._training:
            self._replacements.trains(index)
            self._follow(index, founders=len(self._training))
        yield from self._read(deadline=math.inf)

    def save(self, mark: int) -> None:
        """Have all peers that train save themselves, for this checkpoint."""
        for index in self._training:
            self._crew.actors[index].save.remote(mark)

    def stop(self, last_mark: Callable[[int], int] | None = None) -> Iterator[Record | None]:
        """Ask all peers to stop; yields what they still had to say, for at most half of `swarm.stop_s`. Those that are
        not up yet have nothing to say: they are killed.

        Args:
            last_mark: names the checkpoint with which they end, from the local step they have reached; None: with none.
        """
        self._replacements.cancel()
        self._moves.cancel()
        self._crew.drop_starting()
        deadline = self._begin_stop() - self.config.swarm.stop_s / 2
        self._crew.stop(last_mark if self._training else None, within_s=self.config.swarm.stop_s / 8)
        yield from self._read(deadline=deadline)

    @property
    def has_finished(self) -> bool:
        """A peer has."""
        return any(known.finished for known in self._known.values())

    @property
    def mistake(self) -> UserError | None:
        """What the first peer raised that the user can mend; None: nothing of the kind."""
        return self._mistakes[min(self._mistakes)] if self._mistakes else None

    def write_model(self, file: IO[bytes], *, meanwhile: Callable[[], None]) -> bool:
        """Write the merged model, from the first peer that took part in the final rounds; False: there is none."""
        return self._crew.write_model(file, done_first(self._known.values()), meanwhile=meanwhile)

    def snapshot(self) -> bytes | None:
        """What another swarm can `start` from: the state of the first peer that answers, which stands for all; None
        when no peer is up. Waits for each that does not answer, at most `swarm.final_s`. Where peers train, it is of
        one of them: a replacement that is coming in has a new model."""
        return self._crew.snapshot(sorted(self._training or self._crew.actors.keys() - {*self._crew.starting.indices}))

    def close(self) -> None:
        """End every peer and its processes within `swarm.stop_s` (after `stop`: what is left of it), or kill them."""
        try:
            self._crew.drop_starting()
            self._crew.close(until=self._begin_stop)
        finally:  # also where a person does not wait for it: a notebook's own Ray would hold them for ever
            self._places.release()

    def give_up(self) -> None:
        """Wait for nothing any more: `close` will kill what is left at once."""
        self._stop_by = time.monotonic()

    def _may_start(self, index: int) -> bool:
        """There are others with whom this peer's next process can go on, or it begins with what it has; and room."""
        with_whom = bool(self._training) or (index == self._moves.founder() and not self._crew.is_beginning_again)
        return with_whom and self._places.has_room(index)

    def _create_replacement(self, index: int) -> None:
        live = [address for other in sorted(self._training) for address in self._known[other].multiaddrs]
        self._crew.create_replacement(index, initial_peers=live, model=self._moves.take_model(index, fresh=bool(live)))

    def _came_up(self, reference: Any) -> PeerStarted | PeerLost:
        """What has become of a peer that was being started."""
        index = self._crew.starting.end(reference)
        try:
            started: PeerStarted | Failure = ray.get(reference)
        except ray.exceptions.RayError as error:
            return self._lose(index, cause_of(error))
        if isinstance(started, Failure):
            self._mistakes |= {index: started.mistake} if started.mistake is not None else {}
            # where others train with the same config it may be this machine: a disk that is full, a download that broke
            would_recur = started.would_recur and not (self._training and self._replacements.may_recover(index))
            return self._lose(index, f"it could not start: {started}", would_recur=would_recur)
        self._known[index].note(started)
        return started

    def _follow(self, index: int, *, founders: int) -> None:
        """Let a peer that is up train, and read what it tells."""
        self._streams[self._crew.actors[index].run.remote(founders=founders)] = index

    def _read(self, *, deadline: float) -> Iterator[Record | None]:
        coming = self._crew.starting, self._replacements, self._moves
        while (self._streams or any(each.are_awaited for each in coming)) and time.monotonic() < deadline:
            for index in self._replacements.take_due(self._may_start):
                self._create_replacement(index)
            if not self._moves.are_under_way:
                self._crew.let_agree({*self._streams.values()}, self._end_mark)
            ready = ready_of([*self._streams, *self._crew.starting.references], within_s=_POLL_S)
            for reference in ready:
                if reference in self._streams:
                    yield from self._hear(reference)
                elif reference in self._crew.starting.references:  # else it was lost a moment ago
                    if isinstance(told := self._came_up(reference), PeerLost):
                        yield told
                    else:
                        self._follow(told.peer_index, founders=0)  # it says by itself when it takes part
            yield from self._give_up_silent()
            yield from self._move()
            yield from self._strike()
            yield from self._give_up_replacements()
            if not ready:
                yield None

    def _hear(self, stream: Any) -> Iterator[Record]:
        index, would_recur = self._streams[stream], False
        try:
            said: list[Record] | Failure = ray.get(next(stream))
        except StopIteration:
            del self._streams[stream]
            self._training.discard(index)
            return
        except ray.exceptions.RayError as error:
            cause = cause_of(error)
        else:
            if not isinstance(said, Failure):
                for record in said:
                    yield self._noted(record) if record.peer_index == index else record  # a guest's
                return
            cause, would_recur = f"it raised {said}", said.would_recur
            self._mistakes |= {index: said.mistake} if said.mistake is not None else {}
        yield self._lose(index, cause, would_recur=would_recur)

    def _noted(self, record: Record) -> Record:
        """What a peer says of itself, as it is to be told."""
        index = record.peer_index
        self._known[index].note(record)
        if isinstance(record, PeerStarted):
            self._training.add(index)
            self._replacements.trains(index)
        if isinstance(record, PeerLeft):
            self._training.discard(index)
            if self.config.max_replacements and self._stop_by is None:
                self._moves.has_left(index, self._crew.actors[index])
                return replace(record, is_replaced=True)
        return record

    def _move(self) -> Iterator[Record]:
        """Peers of nodes that are drained leave, and go on elsewhere with all that they hold."""
        for index in self._moves.due(self._training) if self._stop_by is None else ():
            self._crew.actors[index].leave.remote()
            yield Notice.now("its node is being drained: it leaves in order, and goes on elsewhere", peer_index=index)
        for index in self._moves.take_ready():
            self._end(index)
            self._places.move(index)
            self._replacements.await_room(index)

    def _give_up_silent(self) -> Iterator[PeerLost]:
        """A peer whose process does not answer is lost, or the run would wait for it for ever."""
        awaited = {index: self._crew.actors[index] for index in self._streams.values()}
        for index, cause in self._heartbeat.lost(awaited).items():
            self._places.kill(index, self._known[index].process)
            yield self._lose(index, cause)

    def _strike(self) -> Iterator[Record]:
        if self._storm is not None and self._stop_by is None:
            rounds = {index: self._known[index].round for index in self._training if not self._known[index].is_done}
            yield from self._storm.strike(self._crew.actors, rounds)

    def _give_up_replacements(self) -> Iterator[Record]:
        """Those that do not come up, and all when nobody is left who could give them a model."""
        if self._training or (not self.has_finished and (self._moves.has_models or self._crew.is_beginning_again)):
            for index in self._crew.starting.overdue():
                yield self._lose(index, f"it did not come up within swarm.start_s={self.config.swarm.start_s:g}")
            return
        for index in sorted({*self._replacements.cancel(), *self._crew.starting.indices, *self._streams.values()}):
            if index in self._crew.actors:
                self._end(index)
            yield Notice.now(why_no_process(self._known[index], others_are_done=self.has_finished), peer_index=index)

    def _lose(self, index: int, cause: str, *, would_recur: bool = False) -> PeerLost:
        """End what is left of a peer, and say what becomes of it."""
        self._end(index)
        self.would_recur |= would_recur and not self._training
        for other in self._training:
            if self._known[other].round < 0:  # it may still wait for the others
                self._crew.actors[other].begin_without.remote(index)
        if index == self._first and not self._known[index].multiaddrs:
            self._replacements.cancel()  # nobody comes up, and nobody could be joined
        is_replaced = not (would_recur or self._known[index].finished) and self._replacements.lost(index)
        cause = cause if is_replaced else self._replacements.told(cause)
        return PeerLost(peer_index=index, wall_time=time.time(), cause=cause, is_replaced=is_replaced)

    def _end(self, index: int) -> None:
        """Of its process, whatever it does."""
        self._crew.end(index)
        self._streams = {stream: other for stream, other in self._streams.items() if other != index}
        self._moves.forget(index)
        self._training.discard(index)

    def _begin_stop(self) -> float:
        self._stop_by = self._stop_by or time.monotonic() + self.config.swarm.stop_s
        return self._stop_by


def nobody_came_up(causes: Mapping[int, str], mistakes: Mapping[int, UserError]) -> RayGossipError:
    """What is raised when no peer has started. By peer: why, and what the user can mend."""
    first = min(causes)  # the others join through it: its cause is behind theirs
    why = f"no peer came up; peer {first}: {causes[first].splitlines()[0]}"
    return mistakes.get(first) or SwarmError(why)


def cause_of(error: ray.exceptions.RayError) -> str:
    """Why Ray lost a peer: a sentence, and what Ray knows below it."""
    text = re.sub(r"\x1b\[\d*m", "", str(error)).strip()
    text = text.partition(" Some common causes include")[0]  # a paragraph of guesses
    if isinstance(error, ray.exceptions.RayTaskError):
        return f"it raised {type(error.cause).__name__}: {error.cause}\n{text}"
    return f"its {'node' if 'node has died' in text else 'process'} died\n{text}"
