"""One direction of an emulated link: it calculates when bytes have passed. It has no I/O and no clock."""

from __future__ import annotations

import math
from collections import deque

PIECE_S = 0.002  # flows take turns in pieces of this duration; shorter ones cost more CPU time
_PAYLOAD_BYTES, _FRAME_BYTES = 1448, 1514  # of a TCP segment on Ethernet
_QUEUE_S = 0.05  # what a flow holds beyond the bytes in flight, so that a late thread does not leave the link idle
_MIN_QUEUE_BYTES, _MAX_QUEUE_BYTES = 2**16, 2**26


class Shaper:
    """A token bucket that its flows share equally, as TCP connections do.

    It counts from the times at which bytes were queued. So a caller that comes late loses none of the rate.

    Args:
        mbit_per_s: includes the headers of packets. It may be infinite.
        burst_s: the size of the bucket. An idle link passes at once what would take this long.
    """

    def __init__(self, mbit_per_s: float, *, burst_s: float = 0.0) -> None:
        self.bytes_per_s = mbit_per_s * 1e6 / 8 * _PAYLOAD_BYTES / _FRAME_BYTES
        self.piece_bytes = int(min(max(_PAYLOAD_BYTES, self.bytes_per_s * PIECE_S), _MAX_QUEUE_BYTES))
        self.free_at = -math.inf
        self.turns = deque["Flow"]()  # the flows that have queued bytes
        self._burst_s = burst_s

    def advance(self, now: float) -> None:
        """Gives each piece whose turn has come the time of its arrival."""
        while self.turns and self.free_at <= now:
            flow = self.turns.popleft()
            queued_at, data = flow.queued.popleft()
            piece, rest = data[: self.piece_bytes], data[self.piece_bytes :]
            if rest:
                flow.queued.appendleft((queued_at, rest))
            if flow.queued:
                self.turns.append(flow)

            self.free_at = max(self.free_at, queued_at - self._burst_s) + len(piece) / self.bytes_per_s
            flow.in_flight.append((self.free_at + flow.latency_s, piece))


class Flow:
    """Bytes that pass a shaper and then a delay, in their order."""

    def __init__(self, shaper: Shaper, *, latency_s: float = 0.0) -> None:
        self.latency_s = latency_s
        self.queued = deque[tuple[float, memoryview]]()  # with the time since which they wait for their turn
        self.in_flight = deque[tuple[float, memoryview]]()  # with the time of their arrival
        self.num_bytes = 0  # in both
        self._shaper = shaper
        self._max_bytes = min(max(_MIN_QUEUE_BYTES, shaper.bytes_per_s * (_QUEUE_S + latency_s)), _MAX_QUEUE_BYTES)

    @property
    def is_full(self) -> bool:
        return self.num_bytes >= self._max_bytes

    @property
    def next_at(self) -> float:
        """The earliest time at which more can arrive."""
        if self.in_flight:
            return self.in_flight[0][0]
        return self._shaper.free_at + self.latency_s if self.queued else math.inf

    def put(self, data: bytes, now: float) -> None:
        self._shaper.advance(now)  # these bytes must not take a turn that is past
        if not self.queued:
            self._shaper.turns.append(self)
        self.queued.append((now, memoryview(data)))
        self.num_bytes += len(data)

    def peek(self, now: float) -> memoryview | None:
        """Returns the first piece if it has arrived."""
        self._shaper.advance(now)
        if self.in_flight and self.in_flight[0][0] <= now:
            return self.in_flight[0][1]
        return None

    def remove(self, num_bytes: int) -> None:
        """Removes the beginning of that piece, or all of it."""
        arrived_at, piece = self.in_flight.popleft()
        if num_bytes < len(piece):
            self.in_flight.appendleft((arrived_at, piece[num_bytes:]))
        self.num_bytes -= num_bytes
