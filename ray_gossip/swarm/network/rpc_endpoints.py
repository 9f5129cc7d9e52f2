"""The RPC endpoints that other peers call. They run in the event loop of the network process."""

from __future__ import annotations

from dataclasses import dataclass
from typing import AsyncIterator  # noqa: UP035 - hivemind recognises a streaming RPC only by this one

from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import P2PContext, ServicerBase
from hivemind.proto.averaging_pb2 import NO_CODE, JoinRequest, MessageFromLeader

from ray_gossip.swarm.link.external_records import ExternalRecordBuffer, unpack_record_batch
from ray_gossip.swarm.network.connections import ConnectionPool
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.network.reachability import Reachability
from ray_gossip.swarm.protocol.messages import CallBackRequest, from_wire, to_wire


@dataclass(kw_only=True, eq=False)
class GossipAverager(ServicerBase):
    """The RPC endpoints. hivemind's protobufs only wrap the messages of `swarm/protocol/messages.py`."""

    messenger: Messenger
    connections: ConnectionPool
    matchmaking: Matchmaking
    external: ExternalRecordBuffer | None  # None if the swarm has no driver
    reachability: Reachability

    async def rpc_packet(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Passes a packet on to the protocol."""
        self.messenger.receive(context.remote_id.to_base58(), request.gather)
        return MessageFromLeader(code=NO_CODE)

    async def rpc_connect(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Offers a connection for rounds or for a download."""
        return await self.connections.handle_connect_request(request, context.remote_id.to_base58())

    async def rpc_call_back(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Helps a joining peer that cannot connect to a member."""
        reply = await self.reachability.handle_request(from_wire(CallBackRequest, request.gather))
        return MessageFromLeader(code=NO_CODE, gathered=[to_wire(reply)])

    async def rpc_join_group(self, request: JoinRequest, context: P2PContext) -> AsyncIterator[MessageFromLeader]:
        """Serves hivemind's matchmaking, for `gossip.schedule=hivemind`."""
        async for message in self.matchmaking.rpc_join_group(request, context):
            yield message

    async def rpc_tell(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Accepts records of an external peer for the driver."""
        if self.external is not None:
            self.external.add_records(context.remote_id.to_base58(), unpack_record_batch(request.gather))
        return MessageFromLeader(code=NO_CODE)
