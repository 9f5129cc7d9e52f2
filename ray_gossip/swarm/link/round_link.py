"""Passes a round to the data thread of the network process, and its result back.

Both lie in shared memory, and an eventfd wakes the thread that needs them. No other thread takes part.
"""

from __future__ import annotations

import dataclasses
import operator
import os
import pickle
import select
import time
import weakref
from collections.abc import Callable
from typing import NamedTuple

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import own_plan_from_wire, plan_to_wire
from ray_gossip.swarm.protocol.round_plan import RoundPlan

# Requests and results travel as plain tuples, because pickle takes longer for a class than for all its values.
_RESULT_FIELDS = operator.attrgetter(*(each.name for each in dataclasses.fields(RoundResult) if each.name != "plan"))


class RoundRequest(NamedTuple):
    """Asks for a round on the message in shared memory."""

    plan: RoundPlan
    round: int
    local_step: int
    weight: float
    wait_s: float  # see `Round`
    reference_ids: tuple[int, ...] = ()  # see `RoundPlanner`
    attachment: bytes = b""  # see `Header`. A sample of updates waits for the next comparison
    invited: tuple[str, ...] = ()  # see `Round`
    replays: bool = True


class ViewUpdate(NamedTuple):
    """The members that the network process knows. Results carry it too, because they can overtake the socket."""

    taken_at_s: float
    members: tuple[Member, ...]

    @classmethod
    def of(cls, membership: Membership) -> ViewUpdate:
        with membership.lock:
            return cls(time.monotonic(), membership.view.members)


class RoundLink:
    """Carries one round at a time, for the life of one network process. Both processes have one.

    Args:
        request_event, result_event: eventfds, of which it takes ownership.
    """

    def __init__(self, memory: SharedBuffers, request_event: int, result_event: int) -> None:
        self._request, self._result = (each.numpy().data for each in (memory.request, memory.result[8:]))
        self._answered_round = memory.result.numpy().data[:8].cast("q")
        self._signals = SharedSignals(memory.signals)
        self.request_event = request_event
        self.result_event = result_event
        self._poll = select.poll()
        self._poll.register(result_event, select.POLLIN)
        self._exit_reason = ""
        for event in (request_event, result_event):
            weakref.finalize(self, os.close, event).atexit = False  # a peer may leave at exit

    def send(self, request: RoundRequest) -> None:
        if not self._exit_reason:  # or it would overwrite a request to the next process
            _write(self._request, (plan_to_wire(request.plan), *request[1:]))
            os.eventfd_write(self.request_event, 1)

    def take_request(self) -> RoundRequest:
        os.eventfd_read(self.request_event)
        plan, *others = pickle.loads(self._request)  # noqa: S301 - from this peer's training process
        return RoundRequest(own_plan_from_wire(plan), *others)

    def reply(self, requested_round: int, result: RoundResult | SwarmError, view: ViewUpdate | None) -> None:
        if isinstance(result, SwarmError):
            _write(self._result, (result, None, view))
        else:
            _write(self._result, (_RESULT_FIELDS(result), result.plan and plan_to_wire(result.plan), view))
        self._answered_round[0] = requested_round
        os.eventfd_write(self.result_event, 1)

    def forget_result(self) -> None:
        """Drops the previous result; call it before each round. It is kept until then, so Ctrl-C cannot lose it."""
        self._answered_round[0] = -1
        if self._poll.poll(0):
            os.eventfd_read(self.result_event)

    def receive(self, pending: PendingRound, timeout_s: float) -> None:
        """Gives a round its result, if that comes in time."""
        if not (self._exit_reason or self._poll.poll(1000 * max(0.0, timeout_s))):
            return
        if self._answered_round[0] != pending.request.round and not self._exit_reason:
            os.eventfd_read(self.result_event)  # of a round that a Ctrl-C has abandoned
        if self._answered_round[0] == pending.request.round:
            result, plan, view = pickle.loads(self._result)  # noqa: S301 - from this peer's network process
            if not isinstance(result, SwarmError):
                result = RoundResult(*result)
                result.plan = plan and own_plan_from_wire(plan)
            if view is not None:
                pending.on_view(view)
            pending.outcome = result
        elif self._exit_reason:
            pending.outcome = RoundResult.from_interruption(pending.request.round, self._exit_reason)

    def interrupt(self, why: str) -> None:
        """Fails the round in flight and all later ones, because the network process has ended."""
        self._signals.memory_version += 1  # groupmates may still read the message, which the trainer will overwrite
        self._exit_reason = why
        os.eventfd_write(self.result_event, 1)


class PendingRound:
    """The round in flight, in the training process.

    Attributes:
        sent_at_s: when the network process got it, on the monotonic clock. Infinite until then.
        outcome: None until it has ended.
    """

    def __init__(self, link: RoundLink, request: RoundRequest, on_view: Callable[[ViewUpdate], None]) -> None:
        link.forget_result()
        self._link = link
        self.request = request
        self.on_view = on_view
        self.sent_at_s = float("inf")
        self.outcome: RoundResult | Exception | None = None

    def send(self, wait_for_message: Callable[[], None] | None = None) -> None:
        try:
            if wait_for_message is not None:
                wait_for_message()
        except Exception as error:  # of the device; the training thread raises it
            self.outcome = error
        else:
            self.sent_at_s = time.monotonic()
            self._link.send(self.request)

    def wait(self, timeout_s: float = 0.0) -> bool:
        """Returns whether it has ended, after at most `timeout_s`."""
        if self.outcome is None:
            self._link.receive(self, timeout_s)
        return self.outcome is not None


def _write(memory: memoryview, value: object) -> None:
    packed = pickle.dumps(value, protocol=5)
    memory[: len(packed)] = packed
