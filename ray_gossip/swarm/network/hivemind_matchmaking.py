"""`gossip.schedule=hivemind`: hivemind's matchmaking groups the peers that search at the same time."""

from __future__ import annotations

from hivemind.averaging.control import StepControl
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.utils import MPFuture, get_dht_time

from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import MalformedMessageError, from_wire, to_wire
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from ray_gossip.swarm.protocol.rounds import RoundAborted

WINDOW_S = 5.0  # the default of `gossip.matchmaking_s`


async def find_group_with_hivemind(matchmaking: Matchmaking, generation: int, plan: RoundPlan) -> Group:
    """Finds a group for a round. Raises RoundAborted if there is none."""
    window_s = matchmaking.min_matchmaking_time
    step = StepControl(
        scheduled_time=get_dht_time() + window_s,
        deadline=get_dht_time() + 2 * window_s,
        allow_retries=False,
        weight=1.0,
        data_for_gather=to_wire((plan, generation)),
    )
    step.attach(MPFuture(), MPFuture())
    step.allow_allreduce()
    found = await matchmaking.look_for_group(step)
    if found is None:
        raise RoundAborted("alone", Cause(Code.NOBODY_FOUND, f"{2 * window_s:g}"))
    present = tuple(peer_id.to_base58() for peer_id in found.peer_ids)
    try:
        plans, generations = zip(*(from_wire(tuple[RoundPlan, int], each) for each in found.gathered), strict=True)
    except MalformedMessageError:
        raise RoundAborted("alone", Cause(Code.BAD_PART)) from None
    if {*generations} != {generation}:
        raise RoundAborted("alone", Cause(Code.OTHER_GENERATION))
    return Group(found.group_id, present, dict(zip(present, plans, strict=True)))
