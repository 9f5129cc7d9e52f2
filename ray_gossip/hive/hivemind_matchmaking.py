"""`gossip.schedule=hivemind`: hivemind's matchmaking groups the peers that search at the same time."""

from __future__ import annotations

import contextlib

from hivemind.averaging.control import StepControl
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.utils import MPFuture, get_dht_time

from ray_gossip.events.causes import Cause, Code
from ray_gossip.gossip.group_meeting import MeetingResult
from ray_gossip.gossip.peer_messages import MalformedMessageError, to_wire, unpack_untrusted
from ray_gossip.gossip.round_types import RoundAborted, Stage
from ray_gossip.hive.mixer import NO_REFERENCE, Mixer
from ray_gossip.hive.rendezvous import Rendezvous

WINDOW_S = 5.0  # the default of `gossip.matchmaking_s`


async def find_group_with_hivemind(
    matchmaking: Matchmaking,
    stage: Stage,
    excuse: Cause | None,
    *,
    mixer: Mixer,
    rendezvous: Rendezvous,
    window_s: float,
) -> MeetingResult:
    """Finds a group for one stage of a round.

    Args:
        excuse: set if this peer cannot take part.

    Raises:
        RoundAborted: this peer cannot take part, or found no group.
    """
    if excuse:
        raise RoundAborted("failed", Cause(Code.NOT_SENT), excuse)
    deadline = get_dht_time() + 2 * window_s
    step = StepControl(
        scheduled_time=get_dht_time() + window_s,
        deadline=deadline,
        allow_retries=False,
        weight=1.0,
        data_for_gather=to_wire(mixer.reference_id),
    )
    step.attach(MPFuture(), MPFuture())
    step.allow_allreduce()
    rendezvous.set_stage(stage, ())
    found = await matchmaking.look_for_group(step)
    if found is None:
        raise RoundAborted("alone", Cause(Code.NOBODY_FOUND, f"{2 * window_s:g}"))
    present = tuple(peer_id.to_base58() for peer_id in found.peer_ids)
    return MeetingResult(found.group_id, present, {}, frozenset(map(_parse_reference_id, found.gathered)))


def _parse_reference_id(wire: bytes) -> int:
    with contextlib.suppress(MalformedMessageError):
        reference_id = unpack_untrusted(wire)
        return reference_id if type(reference_id) is int else NO_REFERENCE
    return NO_REFERENCE
