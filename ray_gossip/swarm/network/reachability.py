"""Finds the members that a joining peer cannot average with, because neither of the two can connect to the other.

That happens if both are behind a NAT or a firewall. Rounds would take each for dead, and the others would refute that
again and again. So the joining peer dials the members. If that fails, a third peer asks the member to call back. A
member that does not answer the third peer either is dead or frozen, which is no fault of the joining peer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any

from hivemind.proto.averaging_pb2 import JoinRequest

from ray_gossip.swarm.network.messenger import ANSWER_S, GONE, Messenger
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import CallBackReply, CallBackRequest, MalformedMessageError, from_wire, to_wire
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_MAX_MEMBERS = 16  # that a joining peer tries
_USUAL_DIAL_S = 1.0  # a NAT drops an attempt silently, so the request for a call back does not wait for its end
_CALL_BACK_S = ANSWER_S + 2.0


class Reachability:
    """Runs in the event loop.

    Args:
        stub: returns the RPC stub of a peer.
    """

    def __init__(self, membership: Membership, messenger: Messenger, stub: Callable[[str], Any]) -> None:
        self._membership = membership
        self._messenger = messenger
        self._stub = stub

    async def find_unreachable_members(self) -> list[Member]:
        """Of two initial peers, only the later one tries the other. It takes up to 8 s if a member is silent."""
        membership, own = self._membership, self._membership.own
        others = [each for each in membership.sample_of_others(_MAX_MEMBERS) if each.peer_index != own.peer_index]
        if membership.has_joined:
            others = [each for each in others if each.peer_index < own.peer_index]
        remote = [each for each in others if _hosts_of(each) != _hosts_of(own)]

        has_failed = await asyncio.gather(*map(self._has_no_connection, remote))
        return [member for member, each in zip(remote, has_failed, strict=True) if each]

    async def handle_request(self, request: CallBackRequest) -> CallBackReply:
        """Calls back, or passes the request on."""
        if request.member == self._membership.own.peer_id:
            return CallBackReply(has_failed=not await self._messenger.dial(request.caller, request.addresses))
        if not self._membership.is_present(request.member) or self._membership.is_silent(request.member):
            return CallBackReply(has_failed=False)
        return await self._send(request.member, request, within_s=_CALL_BACK_S)

    async def _has_no_connection(self, member: Member) -> bool:
        dialing = asyncio.create_task(self._messenger.dial(member.peer_id))
        await asyncio.wait([dialing], timeout=_USUAL_DIAL_S)
        if dialing.done() and dialing.result():
            return False

        own, reply = self._membership.own, CallBackReply(has_failed=False)
        if reached := self._find_reached_members():
            request = CallBackRequest(member.peer_id, own.peer_id, own.addresses)
            reply = await self._send(reached[0].peer_id, request, within_s=_CALL_BACK_S + 1.0)
        if not reply.has_failed:
            dialing.cancel()
            return False
        return not await dialing

    def _find_reached_members(self) -> Sequence[Member]:
        return [each for each in self._membership.view.present if self._messenger.was_reached(each.peer_id)]

    async def _send(self, peer_id: str, request: CallBackRequest, *, within_s: float) -> CallBackReply:
        with suppress_and_log(logger, "ask for a call back", *GONE, MalformedMessageError, asyncio.TimeoutError):
            answer = await self._stub(peer_id).rpc_call_back(JoinRequest(gather=to_wire(request)), timeout=within_s)
            return from_wire(CallBackReply, b"".join(answer.gathered))
        return CallBackReply(has_failed=False)


def _hosts_of(member: Member) -> tuple[str, set[str]]:
    """Returns what peers on one machine share. Peers behind two NATs may have the same private address."""
    return member.node, {address.partition("/tcp/")[0] for address in member.addresses}
