"""The RPC endpoints that other peers call. They run in the event loop of the network process."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import AsyncIterator  # noqa: UP035 - hivemind recognises a streaming RPC only by this one

from hivemind.averaging.matchmaking import Matchmaking
from hivemind.p2p import P2PContext, ServicerBase
from hivemind.proto.averaging_pb2 import NO_CODE, DownloadData, DownloadRequest, JoinRequest, MessageFromLeader

from ray_gossip.swarm.link.external_records import ExternalRecordBuffer, unpack_record_batch
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.network.connections import ConnectionPool
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.network.state_transfer import stream_model


@dataclass(kw_only=True, eq=False)
class GossipAverager(ServicerBase):
    """The RPC endpoints. hivemind's protobufs only wrap the messages of `swarm/protocol/messages.py`."""

    messenger: Messenger
    connections: ConnectionPool
    matchmaking: Matchmaking
    external: ExternalRecordBuffer | None  # None if the swarm has no driver
    layout: str  # a digest of the tensors that this peer averages
    request_model: Callable[[], Future[StateTransfer]]  # asks the training process for this peer's model
    stream_mean: Callable[[JoinRequest], AsyncIterator[DownloadData]] | None = None  # if rounds carry gradients
    shares_state: bool = False  # not before this peer holds the swarm's model

    async def rpc_packet(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Passes a packet on to the protocol."""
        self.messenger.receive(context.remote_id.to_base58(), request.gather)
        return MessageFromLeader(code=NO_CODE)

    async def rpc_connect(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Offers a direct connection to a groupmate."""
        return await self.connections.handle_connect_request(request, context.remote_id.to_base58())

    async def rpc_join_group(self, request: JoinRequest, context: P2PContext) -> AsyncIterator[MessageFromLeader]:
        """Serves hivemind's matchmaking, for `gossip.schedule=hivemind`."""
        async for message in self.matchmaking.rpc_join_group(request, context):
            yield message

    async def rpc_download_state(self, request: DownloadRequest, context: P2PContext) -> AsyncIterator[DownloadData]:
        """Streams this peer's model to a joining peer."""
        if self.shares_state:
            async for message in stream_model(self.request_model(), layout=self.layout):
                yield await self._pass_emulated_link(message)

    async def rpc_download_mean(self, request: JoinRequest, context: P2PContext) -> AsyncIterator[DownloadData]:
        """Streams the latest mean of gradients to a member that lacks it."""
        if self.stream_mean is not None:
            async for message in self.stream_mean(request):
                yield await self._pass_emulated_link(message)

    async def _pass_emulated_link(self, message: DownloadData) -> DownloadData:
        if self.connections.emulated_link is not None:
            await self.connections.emulated_link.send(message.ByteSize())
        return message

    async def rpc_tell(self, request: JoinRequest, context: P2PContext) -> MessageFromLeader:
        """Accepts records of an external peer for the driver."""
        if self.external is not None:
            self.external.add_records(context.remote_id.to_base58(), unpack_record_batch(request.gather))
        return MessageFromLeader(code=NO_CODE)
