"""Runs the all-reduces of a group whose members are all on this machine, without a swarm. It loads hivemind."""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.errors import SwarmError
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce
from ray_gossip.swarm.network.channel import KEY_BYTES, Channel
from ray_gossip.swarm.network.node_memory import GroupmateMemory, OwnMemory
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, Header
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan

_TIMEOUT_S = 60.0
_MESSAGE_BYTE = 60  # as part of any float, it gives about 0.01


class Member:
    """The part of a network process that averages. Each member needs a thread or a process of its own."""

    def __init__(self, name: str, names: Sequence[str], layout: BlockLayout, format: MessageFormat) -> None:
        self.name = name
        self.memory = SharedBuffers(layout.size)
        self.memory.message[: layout.message_bytes(format)] = _MESSAGE_BYTE
        self.poller = Poller(name, OwnMemory(self.memory))
        self.poller.is_expecting = True

        plan = RoundPlan(format)
        self._decision = RoundDecision(Group(bytes(GROUP_ID_BYTES), tuple(names), dict.fromkeys(names, plan)), plan)
        self._slicer = MessageSlicer(GossipConfig(), layout, name, self.memory.answer)

    def run_allreduce(self) -> None:
        """Averages its message with the other members. Raises SwarmError if that fails."""
        slices = self._slicer.split(self.memory.message, self._decision, round=0)
        allreduce = AllReduce(self.poller, slices, Header(self._decision.group.id, 1.0), self.poller.connections)
        allreduce.run(AdaptiveTimeout(_TIMEOUT_S))
        if not allreduce.is_complete:
            raise SwarmError(f"an all-reduce within this machine has failed: {allreduce.failures}")

        self._slicer.finish(self._decision.plan.format, num_axes=1)


@contextmanager
def connect_group(
    size: int, layout: BlockLayout, format: MessageFormat, *, shares_memory: bool
) -> Iterator[list[Member]]:
    """Yields members that have a TCP connection to each other, and a message of this format."""
    names = sorted(map(str, range(size)))
    members = [Member(name, names, layout, format) for name in names]
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            for dialer, listener in itertools.combinations(members, 2):
                dialed = socket.create_connection(server.getsockname())
                accepted, _ = server.accept()
                key = os.urandom(KEY_BYTES)
                for member, other, end in ((dialer, listener, dialed), (listener, dialer, accepted)):
                    end.setblocking(False)
                    channel = Channel(end, key, is_dialer=member is dialer)
                    if shares_memory:
                        channel.memory = GroupmateMemory(other.memory.file)
                    member.poller.add(other.name, channel)
        yield members
    finally:
        for member in members:
            member.poller.threads.shutdown()
            for connection in list(member.poller.connections.values()):
                member.poller.close(connection)
