"""Records of members, and the state machines of a peer that knows them."""

import random

from ray_gossip.config import parse
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.messages import NO_REFERENCE, RoundPlan
from ray_gossip.swarm.protocol.peer import PeerProtocol

WEIGHTS_PLAN = RoundPlan("weights", 32, NO_REFERENCE, first_stripe=0, num_stripes=1, bit_budget=32.0)


def member(peer_id, peer_index=0, **fields):
    return Member(peer_id, peer_index, **fields)


def joined_peer(own, *others, clock=lambda: 0.0, **gossip):
    """Returns the state machines of a peer that has joined a swarm of these members."""
    config = parse({"gossip": gossip})
    peer = PeerProtocol(own, config, num_initial_peers=1 + len(others), clock=clock, rng=random.Random(0))
    peer.membership.join(known=others)
    return peer
