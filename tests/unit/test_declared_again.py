"""A peer whose sidecar has died is declared again by the next one. A dictionary stands for the DHT."""

import asyncio
from dataclasses import replace

import pytest
from hivemind.utils import ValueWithExpiration

from ray_gossip.gossip.members import MAX_ROUNDS_AHEAD
from ray_gossip.hive import membership
from ray_gossip.hive.membership import members_key
from tests.unit.dictionary_dht import DictionaryDHT, enter, member, stop_renewing
from tests.unit.simulated_swarm import asynchronous


def from_round_of_first(view):
    return next(member.from_round for member in view.present if member.peer_index == 0)


@pytest.mark.parametrize(
    ("age_s", "declared_from", "called", "from_round"),
    [
        (0.0, 0, -1, 8),  # the others have never left it out: from the next round on
        (0.0, 0, 8, 9),  # which has begun, as this peer was told
        (0.0, 20, -1, 20),  # it had not counted yet
        (membership.MEMBER_TTL_S - 2.0, 0, -1, 9),  # some may have left it out already
        (membership.MEMBER_TTL_S, 0, -1, 9),
    ],
)
@asynchronous
async def test_a_restarted_peer_counts_again_as_soon_as_all_others_know_it(age_s, declared_from, called, from_round):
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


@asynchronous
async def test_a_restarted_peer_counts_though_its_last_declaration_holds_for_long():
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


@asynchronous
async def test_a_restarted_peer_knows_the_members_that_it_saw_before(monkeypatch):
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


def test_a_peer_believes_no_round_that_a_swarm_cannot_have_reached(monkeypatch):
    async def test():
        clock = [0.0]
        monkeypatch.setattr(membership, "monotonic", lambda: clock[0])
        dht = DictionaryDHT()
        own, other, far = enter(dht, "A", 0), enter(dht, "B", 1), enter(dht, "C", 2)
        for each in (own, other, far):
            await each.join(0)
        began = own.max_round
        assert MAX_ROUNDS_AHEAD <= began < MAX_ROUNDS_AHEAD + 1000
        clock[0] += 5000.0
        assert own.max_round > 400_000 + began  # half a day apart with one round in ten seconds, or ten in one
        for round in range(1, 20):
            clock[0] += 1000.0
            await own.at_round(round, local_step=0)
            await own.read()
            assert round == 1 or own.max_round < MAX_ROUNDS_AHEAD + 100 * 2100, "it grows no more than in some minutes"
        far.own = replace(far.own, round=2**40)
        await far._declare()
        assert {member.peer_index for member in (await own.read()).members} == {0, 1}
        far.own = replace(far.own, round=10**6)
        await far._declare()
        assert (await own.read()).latest_round == 10**6
        for each in (own, other, far):
            stop_renewing(each)

    asyncio.run(test())


@pytest.mark.parametrize("began", range(0, 1200, 300))
def test_a_peer_that_was_led_too_far_ahead_is_followed_within_minutes(began, monkeypatch):
    async def test():
        clock = [0.0]
        monkeypatch.setattr(membership, "monotonic", lambda: clock[0])

        async def go_to(each, round):
            each.own = replace(each.own, round=round)
            await each._declare()
            await each.read()

        dht = DictionaryDHT()
        taken, other = enter(dht, "A", 0), enter(dht, "B", 1)
        await taken.join(0)
        clock[0] = float(began)
        await other.join(began)
        while (
            clock[0] < 6000.0 or taken._next_base[1] + membership._REBASE_S > clock[0] + 10.0
        ):  # it believes most just then
            clock[0] += 10.0
            await go_to(other, int(clock[0]))
            if clock[0] % 100.0 == 0:  # it reads more rarely, and so reckons from an earlier round
                await go_to(taken, int(clock[0]))
        ahead = taken.max_round - int(clock[0])
        for _ in range(150):
            clock[0] += 10.0
            await go_to(taken, int(clock[0]) + ahead)
            await go_to(other, int(clock[0]))
            if other.view.latest_round == taken.own.round:
                break
        assert other.view.latest_round == taken.own.round
        for each in (taken, other):
            stop_renewing(each)

    asyncio.run(test())
