"""Moves bytes over the limited links of simulated peers.

Each peer has an uplink and a downlink of the same rate. The connections on a link share it equally, as under TCP, and
what one cannot use goes to the others. Rates change only at events, so a long transfer costs no more than a short one.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

# "silent": it has stood still until its deadline. "closed": the process at an end has exited.
Ending = Literal["complete", "silent", "closed", "cancelled"]

_TOLERANCE_S = 1e-7  # for the rounding of times


class Endpoint(Protocol):
    index: int
    refuses_connections: bool

    @property
    def is_running(self) -> bool: ...


class Network(Protocol):
    now: float

    def after(self, delay_s: float, event: Callable[[], None]) -> None: ...

    def is_linked(self, one: Any, other: Any) -> bool: ...


@dataclass(eq=False)
class _Stream:
    """One donor's part of a download, or a whole all-reduce, which moves at the pace of its slowest link."""

    senders: Sequence[Endpoint]
    receivers: Sequence[Endpoint]
    left_bytes: float
    num_connections: int = 1  # on each of its links
    bytes_per_s: float = 0.0
    stalled_s: float = 0.0

    def __post_init__(self) -> None:
        self.ends = [*dict.fromkeys([*self.senders, *self.receivers])]
        self.links = [(peer, "up") for peer in self.senders] + [(peer, "down") for peer in self.receivers]


@dataclass(eq=False)
class Transfer:
    """A download or an all-reduce."""

    label: str
    num_bytes: float
    on_end: Callable[[Transfer], None]
    silent_s: float
    streams: list[_Stream]
    donors: list[Endpoint] = field(default_factory=list)  # that are not lost
    elapsed_s: float = 0.0
    advancing_s: float = 0.0  # since its beginning or its latest stall
    ending: Ending | None = None
    updated_at_s: float = 0.0  # for the last time at its end
    due_at_s: float = math.inf

    def __post_init__(self) -> None:
        self.peers = [*dict.fromkeys(peer for stream in self.streams for peer in stream.ends)]

    @property
    def is_complete(self) -> bool:
        return self.ending == "complete"

    @property
    def is_advancing(self) -> bool:
        return self.ending is None and any(stream.bytes_per_s for stream in self.streams)


class Transfers:
    """All transfers of a swarm. Call `update` whenever a peer freezes, thaws or dies, or a partition changes.

    Args:
        bytes_per_s: of a peer's link, by its index.
        time_lapse: a transfer advances this many times faster.

    Attributes:
        failed: the transfers that have ended incomplete.
    """

    def __init__(self, network: Network, *, bytes_per_s: Callable[[int], float], time_lapse: float = 1.0) -> None:
        self._network = network
        self._bytes_per_s = bytes_per_s
        self._time_lapse = time_lapse
        self._running = defaultdict[Endpoint, list[Transfer]](list)
        self.failed: list[Transfer] = []

    def download(
        self,
        receiver: Endpoint,
        *,
        donors: Sequence[Endpoint],
        num_bytes: float,
        on_end: Callable[[Transfer], None],
        silent_s: float,
        label: str = "download",
    ) -> Transfer:
        """Starts to fetch an equal part from each donor. `on_end` is called once, even if the receiver is frozen.

        A donor is lost when its process exits, or its part has stalled for `silent_s`. The other donors then share the
        rest of its part. The download fails when the last donor is lost.
        """
        if not donors:
            raise ValueError("a download needs a donor")
        streams = [_Stream([donor], [receiver], num_bytes / len(donors)) for donor in donors]
        return self._start(Transfer(label, num_bytes, on_end, silent_s, streams, [*donors]))

    def allreduce(
        self,
        members: Sequence[Endpoint],
        *,
        num_bytes: float,
        on_end: Callable[[Transfer], None],
        silent_s: float,
        label: str = "all-reduce",
    ) -> Transfer:
        """Starts a transfer in which each member sends and receives `num_bytes`. It stalls if any member does."""
        stream = _Stream(members, members, num_bytes, num_connections=max(1, len(members) - 1))
        return self._start(Transfer(label, num_bytes, on_end, silent_s, [stream]))

    def cancel(self, transfer: Transfer) -> None:
        """Ends a transfer, unless it has ended already."""
        if transfer.ending is None:
            self._move_bytes(transfer)
            self._end(transfer, "cancelled")
            self._update_around(transfer.peers)

    def update(self) -> None:
        """Ends the transfers that are due, and gives the others their new rates."""
        self._update_around([*self._running])

    def _update_around(self, peers: Sequence[Endpoint]) -> None:
        transfers = self._find_competing(peers)
        for transfer in transfers:
            self._move_bytes(transfer)
            self._end_if_due(transfer)

        running = [transfer for transfer in transfers if transfer.ending is None]
        self._share_links([stream for transfer in running for stream in transfer.streams])
        for transfer in running:
            self._set_timer(transfer)

    def _find_competing(self, peers: Sequence[Endpoint]) -> list[Transfer]:
        """Returns the transfers whose rates depend on these peers. Updating all would be too slow for 1,000 peers."""
        found: dict[Transfer, None] = {}  # ordered, so that a seed repeats
        pending = [*peers]
        while pending:
            for transfer in self._running[pending.pop()]:
                if transfer not in found:
                    found[transfer] = None
                    pending += transfer.peers
        return [*found]

    def _set_timer(self, transfer: Transfer) -> None:
        def update_unless_outdated() -> None:
            if transfer.ending is None and transfer.due_at_s == due_at_s:
                self._update_around(transfer.peers)

        delay_s = self._seconds_until_due(transfer) + _TOLERANCE_S
        due_at_s = transfer.due_at_s = self._network.now + delay_s
        self._network.after(delay_s, update_unless_outdated)

    def _start(self, transfer: Transfer) -> Transfer:
        transfer.updated_at_s = self._network.now
        for peer in transfer.peers:
            self._running[peer].append(transfer)
        self._update_around(transfer.peers)
        return transfer

    def _end(self, transfer: Transfer, ending: Ending) -> None:
        transfer.ending = ending
        for peer in transfer.peers:
            self._running[peer].remove(transfer)
        if not transfer.is_complete:
            self.failed.append(transfer)
        self._network.after(0.0, lambda: transfer.on_end(transfer))  # not at once, since it may start a transfer

    def _move_bytes(self, transfer: Transfer) -> None:
        seconds = self._network.now - transfer.updated_at_s
        transfer.updated_at_s = self._network.now
        if not seconds:
            return

        if transfer.is_advancing:
            transfer.elapsed_s += seconds * self._time_lapse
            transfer.advancing_s += seconds
        else:
            transfer.elapsed_s += seconds
            transfer.advancing_s = 0.0

        for stream in transfer.streams:
            stream.left_bytes -= seconds * stream.bytes_per_s
            stream.stalled_s = 0.0 if stream.bytes_per_s else stream.stalled_s + seconds

    def _end_if_due(self, transfer: Transfer) -> None:
        transfer.streams = [stream for stream in transfer.streams if stream.left_bytes > 0]
        for stream in transfer.streams[:]:
            is_closed = any(peer.refuses_connections for peer in stream.ends)
            if not is_closed and stream.stalled_s < transfer.silent_s:
                continue
            if len(transfer.donors) < 2:
                self._end(transfer, "closed" if is_closed else "silent")
                return
            _move_part_to_other_donors(transfer, stream)
            self._end_if_due(transfer)  # a donor that had finished its own part may have exited since
            return

        if not transfer.streams:
            self._end(transfer, "complete")

    def _share_links(self, streams: list[_Stream]) -> None:
        """Fixes the rates on the most crowded link, then on the next one, and so on (max-min fairness)."""
        for stream in streams:
            stream.bytes_per_s = 0.0
        streams = [stream for stream in streams if self._can_move(stream)]

        num_connections = Counter[tuple[Endpoint, str]]()
        for stream in streams:
            for link in stream.links:
                num_connections[link] += stream.num_connections
        free = {link: self._time_lapse * self._bytes_per_s(link[0].index) for link in num_connections}

        while streams:
            shares = {link: free[link] / count for link, count in num_connections.items() if count}
            crowded = min(shares, key=shares.__getitem__)
            for stream in [stream for stream in streams if crowded in stream.links]:
                streams.remove(stream)
                stream.bytes_per_s = shares[crowded] * stream.num_connections
                for link in stream.links:
                    num_connections[link] -= stream.num_connections
                    if free[link] < math.inf:
                        free[link] -= stream.bytes_per_s

    def _can_move(self, stream: _Stream) -> bool:
        if not all(peer.is_running for peer in stream.ends):
            return False
        return all(self._network.is_linked(one, other) for one, other in itertools.combinations(stream.ends, 2))

    def _seconds_until_due(self, transfer: Transfer) -> float:
        due_s = math.inf
        for stream in transfer.streams:
            if stream.bytes_per_s:
                due_s = min(due_s, stream.left_bytes / stream.bytes_per_s)
            else:
                due_s = min(due_s, transfer.silent_s - stream.stalled_s)
        return due_s


def _move_part_to_other_donors(transfer: Transfer, lost: _Stream) -> None:
    transfer.streams.remove(lost)
    transfer.donors.remove(lost.senders[0])

    share_bytes = lost.left_bytes / len(transfer.donors)
    by_donor = {stream.senders[0]: stream for stream in transfer.streams}
    for donor in transfer.donors:
        if donor in by_donor:
            by_donor[donor].left_bytes += share_bytes
        else:
            transfer.streams.append(_Stream([donor], lost.receivers, share_bytes))
