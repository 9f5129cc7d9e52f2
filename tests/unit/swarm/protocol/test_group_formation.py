"""Orders of events in the formation of a group that the simulation rarely produces."""

from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.protocol.group_formation import GroupFormation, short_id
from ray_gossip.swarm.protocol.messages import Proposal, Stage
from tests.unit.members import WEIGHTS_PLAN, joined_peer, member

DEADLINE_S = 2.5
D_IS_LATE = (Cause(Code.TOO_LATE, "2.5", 3),)


def proposal(names, absent=()):
    return Proposal(Stage(0), tuple(map(short_id, names)), absent)


def formation_at_deadline(now):
    """Returns A's part in the group ABCD. B and C have come, and B has reached its own deadline a moment earlier."""
    members = [member(name, index) for index, name in enumerate("ABCD")]
    membership = joined_peer(*members, clock=lambda: now[0]).membership
    formation = GroupFormation(membership, Stage(0), members, min_size=2, deadline=DEADLINE_S, plan=WEIGHTS_PLAN)
    for name in "BC":
        formation.receive(name, proposal("ABCD"))
    formation.advance()
    now[0] = DEADLINE_S
    formation.receive("B", proposal("ABC", D_IS_LATE))
    formation.advance()
    return formation


def test_ready_member_is_kept_when_groupmate_reaches_deadline_first():
    formation = formation_at_deadline([0.0])
    formation.receive("C", proposal("ABC", D_IS_LATE))
    formation.advance()
    assert sorted(formation.group.members) == [*"ABC"]
    assert formation.absent == D_IS_LATE


def test_member_that_never_agrees_on_smaller_group_is_removed():
    now = [0.0]
    formation = formation_at_deadline(now)
    now[0] += 3.0
    formation.advance()
    assert (formation.includes("B"), formation.includes("C")) == (True, False)
