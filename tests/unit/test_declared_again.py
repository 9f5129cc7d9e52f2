"""Declarations after a restart of the network process, and the limit on plausible rounds."""

import asyncio
from dataclasses import replace

import pytest
from hivemind.utils import ValueWithExpiration

from ray_gossip.gossip.members import MAX_ROUNDS_AHEAD
from ray_gossip.hive import membership
from ray_gossip.hive.membership import members_key
from tests.unit.dictionary_dht import DictionaryDHT, enter, member, stop_renewing
from tests.unit.simulated_swarm import simulated


def from_round_of_first(view):
    return next(member.from_round for member in view.present if member.peer_index == 0)


@pytest.mark.parametrize(
    ("age_s", "declared_from", "called", "from_round"),
    [
        (0.0, 0, -1, 8),  # the others never dropped it, so from the next round on
        (0.0, 0, 8, 9),  # it was called to round 8, which has begun
        (0.0, 20, -1, 20),  # it had not taken part yet
        (membership.MEMBER_TTL_S - 2.0, 0, -1, 9),  # some peers may have dropped it
        (membership.MEMBER_TTL_S, 0, -1, 9),
    ],
)
@simulated
async def test_a_restarted_peer_counts_again_once_all_others_know_it(age_s, declared_from, called, from_round):
    dht = DictionaryDHT()
    dead, other = enter(dht, "A", 0), enter(dht, "B", 1)
    await dead.join(declared_from)
    stop_renewing(dead)
    value, expires_at = dht.records[members_key("test")][b"A"]
    dht.records[members_key("test")][b"A"] = ValueWithExpiration(value, expires_at - age_s)
    await other.join(0)
    await other.at_round(7, local_step=0)
    await other._declare()
    next_one = enter(dht, "A", 0)
    assert await next_one.join_again(called=called, began_as="") == from_round
    assert from_round_of_first(await other.read()) == from_round


@simulated
async def test_a_restarted_peer_overrides_a_long_lived_old_declaration():
    dht = DictionaryDHT()
    slow = enter(dht, "A", 0)
    await slow.join(0)
    slow._took_s = 30.0
    await slow._declare()
    stop_renewing(slow)
    next_one = enter(dht, "A", 0)
    await next_one.join_again(called=4, began_as="")
    assert not next_one.has_expired
    assert from_round_of_first(await enter(dht, "B", 1).read()) == 5


@simulated
async def test_a_restarted_peer_remembers_the_previous_members(monkeypatch):
    monkeypatch.setattr(membership, "MEMBER_TTL_S", 0.5)
    dht = DictionaryDHT()
    there, *lost = [member(name, index) for index, name in enumerate("BCD", start=1)]
    await enter(dht, "B", 1).join(5)
    next_one = enter(dht, "A", 0)
    await next_one.join_again(called=4, began_as="", before=(there, *lost))
    assert [(each.peer_index, each.from_round) for each in next_one.view.present] == [(0, 6), (1, 5), (2, 0), (3, 0)]
    await asyncio.sleep(0.6)
    assert {each.peer_id for each in lost} <= set(dht.called)
    await next_one.read()
    assert next_one.silent[-2:] == ("peer-02", "peer-03")


@pytest.fixture
def clock(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(membership, "monotonic", lambda: now[0])
    return now


async def go_to(peer, round):
    """Declares this round for the peer, and refreshes its view."""
    peer.own = replace(peer.own, round=round)
    await peer._declare()
    await peer.read()


def test_a_peer_believes_no_round_that_a_swarm_cannot_have_reached(clock):
    async def test():
        dht = DictionaryDHT()
        own, other, far = enter(dht, "A", 0), enter(dht, "B", 1), enter(dht, "C", 2)
        for each in (own, other, far):
            await each.join(0)
        began = own.max_round
        assert MAX_ROUNDS_AHEAD <= began < MAX_ROUNDS_AHEAD + 1000
        clock[0] += 5000.0
        assert own.max_round > 400_000 + began
        for round in range(1, 20):
            clock[0] += 1000.0
            await own.at_round(round, local_step=0)
            await own.read()
            assert round == 1 or own.max_round < MAX_ROUNDS_AHEAD + 100 * 2100, "the base moves forward"
        await go_to(far, 2**40)
        assert {member.peer_index for member in (await own.read()).members} == {0, 1}
        await go_to(far, 10**6)
        assert (await own.read()).latest_round == 10**6

    asyncio.run(test())


@pytest.mark.parametrize("began", range(0, 1200, 300))
def test_a_peer_that_was_led_too_far_ahead_is_followed_within_minutes(began, clock):
    async def test():
        dht = DictionaryDHT()
        misled, other = enter(dht, "A", 0), enter(dht, "B", 1)
        await misled.join(0)
        clock[0] = float(began)
        await other.join(began)
        # Its limit is highest just before the base moves.
        while clock[0] < 6000.0 or misled._next_base[1] + membership._REBASE_S > clock[0] + 10.0:
            clock[0] += 10.0
            await go_to(other, int(clock[0]))
            if clock[0] % 100.0 == 0:  # it reads less often, so its base is older
                await go_to(misled, int(clock[0]))
        ahead = misled.max_round - int(clock[0])
        for _ in range(150):
            clock[0] += 10.0
            await go_to(misled, int(clock[0]) + ahead)
            await go_to(other, int(clock[0]))
            if other.view.latest_round == misled.own.round:
                break
        assert other.view.latest_round == misled.own.round

    asyncio.run(test())
