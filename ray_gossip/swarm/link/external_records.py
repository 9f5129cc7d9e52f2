"""Relays the records of external peers, which joined by themselves and have no connection to the driver.

An external peer sends its records to the network process of any of the driver's peers. That peer buffers them until its
training process fetches them for its next report.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np

from ray_gossip.events.records import PeerFinished, PeerLeft, PeerLost, Record, from_json, to_json
from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.swarm.protocol.members import MAX_PEER_INDEX, MembershipView
from ray_gossip.swarm.protocol.messages import MalformedMessageError, to_wire, unpack_untrusted

_MAX_BUFFERED_RECORDS = 4096  # records; bounds the memory if the driver fetches none
_MAX_RECORD_BYTES = 64 * 1024  # per record; a round report has 12,000
_MAX_STRING_CHARS = 2000  # per string, because the driver prints them


def pack_record(record: Record) -> bytes:
    """Serializes a record, with its sketches as float32."""
    fields = to_json(record, with_sketches=True)
    for key in fields:
        if key.startswith("sketch"):
            fields[key] = np.asarray(fields[key], dtype="<f4").tobytes()
    return to_wire(fields)


def unpack_record_batch(wire: bytes) -> list[Record]:
    """Returns the records in a serialized list of results of `pack_record`. Raises MalformedMessageError."""
    found = unpack_untrusted(wire)
    if not isinstance(found, tuple) or not all(isinstance(each, bytes) for each in found):
        raise MalformedMessageError("expected a list of records")
    return [*map(unpack_record, found)]


def unpack_record(wire: bytes) -> Record:
    """Deserializes a record and truncates long strings. Raises MalformedMessageError."""
    try:
        if len(wire) > _MAX_RECORD_BYTES:
            raise ValueError(f"it has {len(wire):,} bytes")
        fields = unpack_untrusted(wire)
        for key in fields:
            if key.startswith("sketch"):
                fields[key] = np.frombuffer(fields[key], dtype="<f4").tolist()
                if len(fields[key]) not in (0, SKETCH_SIZE):
                    raise ValueError(f"a sketch has {SKETCH_SIZE} numbers")
            elif isinstance(fields[key], str):
                fields[key] = fields[key][:_MAX_STRING_CHARS]
        record = from_json(fields)
    except (TypeError, ValueError, AttributeError) as error:
        raise MalformedMessageError(f"invalid record: {error}") from None
    if not 0 <= record.peer_index <= MAX_PEER_INDEX:
        raise MalformedMessageError(f"invalid record: no peer has the index {record.peer_index}")
    return record


class ExternalRecordBuffer:
    """Buffers the records of external peers until the driver fetches them.

    Args:
        num_peers: the number of the driver's own peers, which have the lowest indices.
    """

    def __init__(self, num_peers: int) -> None:
        self._num_peers = num_peers
        self._present: dict[str, int] = {}  # peer id -> peer index of external peers that have not left
        self._seen: set[str] = set()  # those that have appeared in a view; the view may lag behind the records
        self._records: list[Record] = []

    def add_records(self, peer_id: str, records: Sequence[Record]) -> None:
        """Adds records from an external peer.

        Raises:
            MalformedMessageError: the records do not all belong to this one external peer.
        """
        indices = {record.peer_index for record in records}
        if len(indices) != 1 or min(indices) < self._num_peers or self._present.get(peer_id, *indices) not in indices:
            raise MalformedMessageError(f"{peer_id} sends records of the peers {sorted(indices)}")
        self._present[peer_id] = indices.pop()
        if any(isinstance(record, (PeerFinished, PeerLeft)) for record in records):
            del self._present[peer_id]
        self._records = [*self._records, *records][-_MAX_BUFFERED_RECORDS:]

    def take_records(self, view: MembershipView) -> list[Record]:
        """Returns the records since the last call, plus `PeerLost` for each external peer that has vanished."""
        here = {member.peer_id for member in view.present}
        for member in view.members:
            if member.left:  # its last record may have gone to another peer
                self._present.pop(member.peer_id, None)
        self._seen |= here & self._present.keys()
        for peer_id in self._seen - here:
            self._seen.remove(peer_id)
            if peer_id in self._present:
                self._records.append(
                    PeerLost(
                        peer_index=self._present.pop(peer_id),
                        wall_time=time.time(),
                        cause="it answers nobody: it died or is unreachable",
                    )
                )
        records = self._records
        self._records = []
        return records
