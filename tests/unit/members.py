"""Records of members, and the state machines of a peer that knows them."""

import random

from ray_gossip.config.schema import parse
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan

WEIGHTS_PLAN = RoundPlan(MessageFormat("weights", 32, num_rows=1, num_stripes=1))
LASTING_PLAN = RoundPlan(MessageFormat("lasting", 4, num_rows=1, num_stripes=1), reference_id=1)


def change_plan(plan, **fields):
    """Replaces fields of a plan, or of the records in it."""
    for name in ("format", "pace", "recovery", "gradients"):
        record = getattr(plan, name)
        plan = plan._replace(
            **{name: record._replace(**{key: fields.pop(key) for key in record._fields if key in fields})}
        )
    return plan._replace(**fields)


def member(peer_id, peer_index=0, **fields):
    return Member(peer_id, peer_index, **fields)


def joined_peer(own, *others, clock=lambda: 0.0, **gossip):
    """Returns the state machines of a peer that has joined a swarm of these members."""
    config = parse({"gossip": gossip})
    peer = PeerProtocol(own, config, num_initial_peers=1 + len(others), clock=clock, rng=random.Random(0))
    peer.membership.join(known=others)
    return peer
