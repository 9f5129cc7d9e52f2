"""Faults that a test can trigger in a peer's network process, at an exact part of an all-reduce."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import torch

from benchmarks.support.real_peers import GossipPeer
from ray_gossip.config.schema import Config
from ray_gossip.swarm.codec import slices
from ray_gossip.swarm.codec.slice_mean import average
from ray_gossip.swarm.network import allreduce, rounds
from ray_gossip.swarm.network.allreduce import AllReduce
from ray_gossip.swarm.network.channel import MessageKind
from ray_gossip.swarm.protocol.messages import header_to_wire
from tests.swarm.changed import patch_network_processes


class Fault(IntEnum):
    NONE = 0
    KILL_PEER = 1  # the training process and all its children
    KILL_AVERAGER = 2  # only the network process
    STOP_AVERAGER = 3  # suspended until SIGCONT
    DECODER_RAISES = 4
    SENDS_ONE_NUMBER = 5  # instead of a part
    COUNTS_DOUBLE = 6  # it sends a weight other than the agreed one


class Moment(IntEnum):
    """When a fault occurs: before a part is sent to its reducer, or before the mean of a part is returned."""

    SENDING = 0
    ANSWERING = 1


class Part(IntEnum):
    """The part of the stream at which a fault occurs."""

    FIRST = 0
    MIDDLE = 1
    LAST = 2

    def index(self, num_parts: int) -> int:
        return (0, num_parts // 2, num_parts - 1)[self]


class FaultPlan:
    """The planned fault, in shared memory. The training process sets it, and the network process executes it."""

    def __init__(self) -> None:
        self._shared = torch.zeros(3, dtype=torch.int64).share_memory_()  # fault, moment, part
        self.totals = torch.zeros(2, dtype=torch.int64).share_memory_()  # all-reduces, and the bytes that they sent

    def set(self, fault: Fault, moment: Moment, part: Part) -> None:
        self._shared[1:] = torch.tensor([moment, part])
        self._shared[0] = fault

    def strikes(self, moment: Moment, part: int, num_parts: int) -> Fault:
        if moment == self._shared[1] and part == Part(int(self._shared[2])).index(num_parts):
            return Fault(int(self._shared[0]))
        return Fault.NONE

    @property
    def fault(self) -> Fault:
        return Fault(int(self._shared[0]))

    def clear(self) -> None:
        self._shared[0] = Fault.NONE


class FaultyPeer(GossipPeer):
    """A peer with a fault plan, which is empty at first."""

    def __init__(self, config: Config, peer_index: int, size: int, initial_peers: Sequence[str]) -> None:
        self.plan = FaultPlan()
        peer_pid = os.getpid()
        patch_network_processes(lambda: _install(self.plan, peer_pid))
        super().__init__(config, peer_index, size, initial_peers)

    def fail_at(self, fault: Fault, moment: Moment = Moment.SENDING, part: Part = Part.FIRST) -> None:
        self.plan.set(fault, moment, part)

    def recover(self) -> None:
        self.plan.clear()

    def totals(self) -> list[int]:
        """Returns the number of all-reduces so far, and the bytes that they have sent."""
        return self.plan.totals.tolist()

    def averager_pid(self) -> int:
        return self.network.pid


def _install(plan: FaultPlan, peer_pid: int) -> None:

    def strike(moment: Moment, part: int, num_parts: int) -> Fault:
        fault = plan.strikes(moment, part, num_parts)
        if fault == Fault.KILL_PEER:
            os.kill(peer_pid, signal.SIGKILL)
        if fault in (Fault.KILL_PEER, Fault.KILL_AVERAGER):
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == Fault.STOP_AVERAGER:
            plan.clear()
            # Signal this thread, so that it stops right here. Any other thread would take the signal too late.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
        return fault

    class FaultyAllReduce(AllReduce):
        def _send_chunk(self, mate: Any, kind: MessageKind, pieces: Any) -> None:
            positions = {
                MessageKind.PART: (Moment.SENDING, mate.num_parts_sent - 1, mate.num_chunks),
                MessageKind.MEAN: (Moment.ANSWERING, mate.num_means_sent - 1, len(self._parts)),
            }
            if strike(*positions[kind]) == Fault.SENDS_ONE_NUMBER:
                pieces = [memoryview(bytes(4))]
            super()._send_chunk(mate, kind, pieces)

        def run(self, *arguments: Any, **options: Any) -> None:
            super().run(*arguments, **options)
            plan.totals += torch.tensor([1, self.bytes_sent])

    def pack_header(header: Any) -> bytes:
        return header_to_wire(header._replace(weight=2.0) if plan.fault == Fault.COUNTS_DOUBLE else header)

    def average_or_raise(*arguments: Any) -> Any:
        if plan.fault == Fault.DECODER_RAISES:
            raise TypeError("only 0-dimensional arrays can be converted to Python scalars")
        return average(*arguments)

    rounds.AllReduce = FaultyAllReduce
    rounds.header_to_wire = allreduce.header_to_wire = pack_header
    slices.average = average_or_raise
    slices._MIN_CHUNK_BYTES = 2**10  # or a small part would travel with the header, before the all-reduce
