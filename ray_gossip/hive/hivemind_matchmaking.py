"""`gossip.schedule=hivemind`: hivemind's matchmaking groups the peers that search at the same time."""

from __future__ import annotations

import contextlib

from hivemind.averaging.control import StepControl
from hivemind.averaging.matchmaking import Matchmaking
from hivemind.utils import MPFuture, get_dht_time

from ray_gossip.events.causes import Cause, Code
from ray_gossip.hive.mixer import Mixer
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.members import BUILT_GENERATION
from ray_gossip.protocol.messages import NO_REFERENCE, MalformedMessageError, from_wire, to_wire
from ray_gossip.protocol.rounds import RoundAborted

WINDOW_S = 5.0  # the default of `gossip.matchmaking_s`


async def find_group_with_hivemind(
    matchmaking: Matchmaking, generation: int, *, mixer: Mixer, window_s: float
) -> Group:
    """Finds a group for a round. Raises RoundAborted if there is none."""
    deadline = get_dht_time() + 2 * window_s
    step = StepControl(
        scheduled_time=get_dht_time() + window_s,
        deadline=deadline,
        allow_retries=False,
        weight=1.0,
        data_for_gather=to_wire((mixer.reference_id, generation)),
    )
    step.attach(MPFuture(), MPFuture())
    step.allow_allreduce()
    found = await matchmaking.look_for_group(step)
    if found is None:
        raise RoundAborted("alone", Cause(Code.NOBODY_FOUND, f"{2 * window_s:g}"))
    present = tuple(peer_id.to_base58() for peer_id in found.peer_ids)
    reference_ids, generations = zip(*map(_parse_reference_id_and_generation, found.gathered), strict=True)
    if {*generations} != {generation}:
        raise RoundAborted("alone", Cause(Code.OTHER_GENERATION))
    return Group(found.group_id, present, frozenset(reference_ids))


def _parse_reference_id_and_generation(wire: bytes) -> tuple[int, int]:
    with contextlib.suppress(MalformedMessageError):
        return from_wire(tuple[int, int], wire)
    return NO_REFERENCE, BUILT_GENERATION
