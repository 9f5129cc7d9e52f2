"""Orders of events in the formation of a group that the simulation rarely produces."""

import pytest

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.protocol.group_formation import GroupFormation, Lateness, short_id
from ray_gossip.swarm.protocol.messages import Proposal, Stage
from ray_gossip.swarm.protocol.rounds import Round, Rounds
from tests.unit.members import LASTING_PLAN, WEIGHTS_PLAN, change_plan, joined_peer, member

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


@pytest.mark.parametrize(
    ("named", "code", "reference_id", "coming", "kept"),
    [
        pytest.param("ABC", Code.SILENT, 1, "CDE", "CDE", id="two false accusations"),
        pytest.param("BCD", Code.SILENT, 1, "CDE", "CDE", id="one is against this peer"),
        pytest.param("ABC", None, 1, "CDE", "CDE", id="it holds two dead"),
        pytest.param("ABC", Code.SILENT, 1, "C", "BC", id="two true accusations"),
        pytest.param("ABC", Code.TOO_LATE, 1, "CDE", "BC", id="it has only waited in vain"),
        pytest.param("ABCD", Code.SILENT, 1, "CDE", "BCD", id="one false accusation"),
        pytest.param("ABCD", Code.SILENT, 0, "CDE", "CDE", id="the same after missed rounds"),
    ],
)
def test_false_accusations_remove_the_accuser(named, code, reference_id, coming, kept):
    now, plan = [0.0], change_plan(LASTING_PLAN, reference_id=1)
    members = [member(name, index) for index, name in enumerate("ABCDE")]
    membership = joined_peer(*members, clock=lambda: now[0]).membership
    formation = GroupFormation(membership, Stage(0), members, min_size=2, deadline=DEADLINE_S, plan=plan)

    absent = tuple(Cause(code, peer_index=each.peer_index) for each in members if code and each.peer_id not in named)
    formation.receive("B", proposal(named, absent)._replace(plan=change_plan(plan, reference_id=reference_id)))
    for name in coming:
        formation.receive(name, proposal("ABCDE")._replace(plan=plan))
    for now[0] in (0.25, 1.0):
        formation.advance()
    assert "".join(filter(formation.includes, "BCDE")) == kept


EQUAL, PAUSED = {"max_pause_s": 9.0}, {"max_pause_s": 9.0, "is_paused": True}


def formation_with(*others, now=(0.0,), awaits=True):
    members = [member("DCBA"[index], index, **fields) for index, fields in enumerate(({}, *others))]
    membership = joined_peer(*members, clock=lambda: now[0]).membership
    return GroupFormation(
        membership, Stage(0), members, min_size=2, deadline=1.0, plan=WEIGHTS_PLAN, awaits_groupmates=lambda: awaits
    )


def test_awaited_member_matters_more_than_a_paused_one_and_that_more_than_a_late_one():
    formation, found = formation_with(PAUSED, {}, EQUAL), []
    for name in "ACB":
        found.append(formation.missing)
        formation.receive(name, proposal("ABCD")._replace(plan=WEIGHTS_PLAN))
    assert found == [(Lateness.AWAITED, 3), (Lateness.PAUSED, 1), (Lateness.LATE, 2)]
    formation.advance()
    assert [*formation.group.plans] == [*"DCBA"], "the order of the peer indices"


@pytest.mark.parametrize(
    ("fields", "awaits", "answers", "is_kept"),
    [(EQUAL, True, True, True), (EQUAL, False, True, False), (EQUAL, True, False, False), (PAUSED, True, True, False)],
)
def test_only_a_live_member_with_equal_steps_outlasts_the_deadline(fields, awaits, answers, is_kept):
    formation = formation_with(fields, now=(now := [0.0]), awaits=awaits)
    for _ in range(20):
        now[0] += 0.25
        formation.advance()
        if answers:
            formation.receive("C", Proposal(Stage(-1)))
    assert formation.includes("C") == is_kept


@pytest.mark.parametrize(
    ("fields", "gossip", "refuses"),
    [
        ({}, {}, True),
        (EQUAL, {}, False),
        (PAUSED, {}, True),
        ({}, {"delay": 0}, False),
        ({}, {"delay": 2}, False),
        (PAUSED, {"delay": 0}, True),
    ],
)
def test_busy_peer_refuses_a_round_unless_it_is_awaited(fields, gossip, refuses):
    membership = joined_peer(member("A", 0, **fields), member("B", 1)).membership
    membership.record_progress(round=0)
    rounds = Rounds(membership, GossipConfig(**gossip), num_initial_peers=2, seed=0, busy_s=lambda round: 5.0)
    rounds.receive("B", proposal("AB"))
    assert (rounds.calls == []) == refuses


def test_peer_that_comes_too_late_ends_its_round_and_names_the_swarms():
    peer = joined_peer(member("A", 0), member("B", 1), steps=4)
    peer.rounds.begin(round := Round(number=0, wait_s=1.0, plan=WEIGHTS_PLAN))
    peer.rounds.receive("B", Proposal(Stage(3)))
    peer.rounds.advance()
    assert (round.number, round.aborted.causes) == (0, (Cause(Code.CAME_LATE, "3"),))


def test_finished_member_keeps_its_place_until_its_last_round():
    peer = joined_peer(member("A", 0), member("B", 1, is_done=True, last_round=1), steps=4)
    sizes = []
    for number in range(3):
        peer.rounds.begin(round := Round(number=number, wait_s=1.0, plan=WEIGHTS_PLAN))
        sizes.append(len(round.stages[0]))
    assert sizes == [2, 2, 1]
