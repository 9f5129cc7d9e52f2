"""Gives all peers the buffers of their leader before a forward pass, as DDP gives all ranks those of rank 0.

The leader never waits. It sends one digest of all its buffers. A peer with another digest asks for the buffers that
differ from its own. These messages are notes, which may be lost, so the peer asks again until it has all pieces.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.errors import UserError
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.state.tensors.drift import summarize_tensor
from ray_gossip.state.tensors.shard import Concatenation
from ray_gossip.state.tensors.tensor_memory import (
    is_plain,
    iter_tensor_bytes,
    narrow_expanded_dims,
    untracked,
    view_as_bytes,
)
from ray_gossip.swarm.protocol.members import Count
from ray_gossip.swarm.protocol.messages import MalformedMessageError, from_wire, to_wire
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

NOTE_PREFIX = b"buffers "
_DIGEST, _REQUEST, _PIECE = (NOTE_PREFIX + kind for kind in (b"d", b"r", b"p"))
_DIGEST_BYTES = 8
_MAX_PARTS = 256  # further buffers share their digests, so that a request stays small
_PIECE_BYTES = 2**15
_WINDOW = 16  # pieces for one request
_POLL_S, _FIRST_RETRY_S, _MAX_RETRY_S = 0.05, 0.5, 4.0
_MAX_JOINED_BYTES = 2**18  # of a buffer that leaves its device together with the others
_MAX_KEPT = 64  # broadcasts between two rounds

_Key = tuple[Count, Count]  # the next round, and the number of earlier broadcasts since the latest one


class _Digest(NamedTuple):
    key: _Key
    digest: bytes  # empty if the leader has no such broadcast


class _Request(NamedTuple):
    key: _Key
    digests: bytes  # of the asking peer's parts
    first_piece: Count


class _Piece(NamedTuple):
    """A range of the answer, which has a byte for each part that says whether it differs, and then those parts."""

    key: _Key
    number: Count
    num_pieces: Count
    content: bytes


class _Part(NamedTuple):
    digest: bytes
    content: bytes


class BufferBroadcast:
    """One peer's side. `on_note` runs in another thread than the other methods."""

    def __init__(self, send_note: Callable[[str, bytes], None]) -> None:
        self._send_note = send_note
        self._arrival = threading.Condition()
        self._next_key = (0, 0)  # this peer publishes no earlier one any more
        self._published: dict[_Key, list[_Part]] = {}
        self._latest_parts: list[_Part] = []
        self._digests: dict[tuple[str, _Key], bytes] = {}  # by sender
        self._pieces: dict[tuple[str, _Key], dict[int, _Piece]] = {}  # only for the awaited broadcast

    def skip_to(self, round: int) -> None:
        """Records that the next broadcast precedes this round. Call it when the round before begins."""
        with self._arrival:
            self._next_key = round, 0
            self._published = {key: each for key, each in self._published.items() if key[0] == round - 1}
            self._digests = {name: each for name, each in self._digests.items() if name[1][0] == round}

    def publish(self, buffers: Sequence[Tensor], peer_ids: Sequence[str]) -> None:
        """Offers the current values. It copies only those that have changed."""
        groups, known = _split_into_parts(buffers), dict(self._latest_parts)
        digests = _digest_parts(groups)
        changed = {digest: group for digest, group in zip(digests, groups, strict=True) if digest not in known}
        known |= zip(changed, _read_parts([*changed.values()], _view_bytes), strict=True)
        self._latest_parts = [_Part(digest, known[digest]) for digest in digests]

        with self._arrival:
            key = self._take_key()
            self._published[key] = self._latest_parts
            self._published.pop((key[0], key[1] - _MAX_KEPT), None)
        for peer_id in peer_ids:
            self._send_note(peer_id, _DIGEST + to_wire(_Digest(key, _hash(*digests))))

    def receive(self, buffers: Sequence[Tensor], leader: str, *, keeps_waiting: Callable[[float], bool]) -> None:
        """Overwrites the buffers that differ from the leader's.

        Args:
            keeps_waiting: gets the seconds since anything has arrived.

        Raises:
            UserError: the leader's buffers have other sizes.
        """
        groups = _split_into_parts(buffers)
        if answer := self._fetch(leader, _digest_parts(groups), keeps_waiting):
            _write_answer(answer, groups)

    def on_note(self, sender: str, payload: bytes) -> None:
        kind, wire = payload[: len(_DIGEST)], payload[len(_DIGEST) :]
        with self._arrival, suppress_and_log(logger, "read a note on buffers", MalformedMessageError):
            if kind == _REQUEST:
                self._answer(sender, from_wire(_Request, wire))
            elif kind == _DIGEST:
                key, digest = from_wire(_Digest, wire)
                self._digests[sender, key] = digest
            else:
                piece = from_wire(_Piece, wire)
                self._pieces.get((sender, piece.key), {})[piece.number] = piece
            self._arrival.notify()

    def _take_key(self) -> _Key:
        round, number = key = self._next_key
        self._next_key = round, number + 1
        return key

    def _fetch(self, leader: str, digests: Sequence[bytes], keeps_waiting: Callable[[float], bool]) -> bytes:
        """Returns the leader's answer, or nothing if this peer keeps its buffers."""
        key, pieces = self._take_key(), dict[int, _Piece]()
        self._pieces = {(leader, key): pieces}
        num_pieces = num_asked = 0  # without a gap
        waited_s, retry_at_s = 0.0, _FIRST_RETRY_S
        timer = AwakeTimer(time.monotonic, max_lap_s=_POLL_S)

        while keeps_waiting(waited_s):
            with self._arrival:
                while num_pieces in pieces:
                    num_pieces, waited_s, retry_at_s = num_pieces + 1, 0.0, _FIRST_RETRY_S
                if num_pieces and num_pieces >= pieces[0].num_pieces:
                    return b"".join(pieces.pop(number).content for number in range(num_pieces))
                if (digest := self._digests.get((leader, key))) in (b"", _hash(*digests)):
                    break

                is_window_done = (digest is not None or num_pieces > 0) and num_pieces >= num_asked
                if is_window_done or waited_s >= retry_at_s:
                    self._send_note(leader, _REQUEST + to_wire(_Request(key, b"".join(digests), num_pieces)))
                    num_asked = num_pieces + _WINDOW if digest is not None or num_pieces else 0
                    retry_at_s = waited_s + min(_MAX_RETRY_S, _FIRST_RETRY_S + waited_s)

                self._arrival.wait(_POLL_S)
                waited_s += timer.lap_s()
        return b""

    def _answer(self, sender: str, request: _Request) -> None:
        if (parts := self._published.get(request.key)) is None:
            if request.key < self._next_key:
                self._send_note(sender, _DIGEST + to_wire(_Digest(request.key, b"")))
            return

        differs = [not request.digests.startswith(each.digest, at * _DIGEST_BYTES) for at, each in enumerate(parts)]
        contents = [bytes(differs), *(each.content for each, is_sent in zip(parts, differs, strict=True) if is_sent)]
        positions = Concatenation(map(len, contents))
        num_pieces = math.ceil(positions.size / _PIECE_BYTES)
        for number in range(num_pieces)[request.first_piece :][:_WINDOW]:
            overlaps = positions.overlaps(number * _PIECE_BYTES, min(positions.size, (number + 1) * _PIECE_BYTES))
            content = b"".join(contents[index][span] for index, span, _ in overlaps)
            self._send_note(sender, _PIECE + to_wire(_Piece(request.key, number, num_pieces, content)))


def _split_into_parts(buffers: Sequence[Tensor]) -> list[list[Tensor]]:
    """Autograd does not see changes to the result, because a graph that awaits its backward pass may hold a buffer."""
    tensors = [narrow_expanded_dims(untracked(each)) for each in buffers]
    return [tensors[first::_MAX_PARTS] for first in range(min(_MAX_PARTS, len(tensors)))]


def _digest_parts(groups: Sequence[Sequence[Tensor]]) -> list[bytes]:
    return [*map(_hash, _read_parts(groups, summarize_tensor))]


def _read_parts(groups: Sequence[Sequence[Tensor]], to_bytes: Callable[[Tensor], Tensor]) -> list[bytes]:
    """Returns the joined bytes of each group. It waits for each device once."""
    vectors = [[*map(to_bytes, group)] for group in groups]
    by_device = defaultdict[torch.device, list[Tensor]](list)
    for vector in itertools.chain.from_iterable(vectors):
        by_device[vector.device].append(vector)

    streams = {device: io.BytesIO(torch.cat(found).cpu().numpy().data) for device, found in by_device.items()}
    return [b"".join(streams[each.device].read(len(each)) for each in group) for group in vectors]


def _view_bytes(tensor: Tensor) -> Tensor:
    """Returns uint8. A large tensor is worth copies of its own, which need no memory on its device."""
    if type(tensor) is Tensor and is_plain(tensor) and tensor.nbytes <= _MAX_JOINED_BYTES:
        return view_as_bytes(tensor)
    return torch.from_numpy(np.frombuffer(bytearray().join(iter_tensor_bytes(tensor)), np.uint8))


def _hash(*contents: bytes) -> bytes:
    return hashlib.sha256(b"".join(contents)).digest()[:_DIGEST_BYTES]


def _write_answer(answer: bytes, groups: Sequence[Sequence[Tensor]]) -> None:
    targets = [each for differs, group in zip(answer, groups, strict=False) if differs for each in group]
    offset = len(groups)
    if len(answer) != offset + sum(each.nbytes for each in targets):
        raise UserError(
            "the ranks' buffers have different sizes, so DDP cannot broadcast them: pass broadcast_buffers=False"
        )

    for target in targets:
        content = torch.from_numpy(np.frombuffer(answer, np.uint8, target.nbytes, offset).copy())
        target.copy_(content.view(target.dtype).view(target.shape))
        offset += target.nbytes
