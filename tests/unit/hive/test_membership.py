"""The member list, on a fake DHT and in simulated time."""

import asyncio
from dataclasses import replace

import pytest
from hivemind.utils import ValueWithExpiration
from ray_gossip.hive.membership import members_dht_key

from ray_gossip.hive import membership
from ray_gossip.protocol.members import MAX_ROUNDS_AHEAD, REFRESH_S
from tests.unit.dictionary_dht import (
    DEADLINE_S,
    DictionaryDHT,
    enter,
    member,
    peer_id,
    stop_renewing,
    until,
    use_loop_clock,
)
from tests.unit.simulated_swarm import simulated

pytestmark = pytest.mark.timeout(20)


@pytest.fixture(autouse=True)
def _simulated_clock(monkeypatch):
    use_loop_clock(monkeypatch)


async def joined(names, dht=None):
    """Returns a DHT, followed by the peers that have joined through it."""
    dht = dht or DictionaryDHT()
    peers = [enter(dht, name, index) for index, name in enumerate(names)]
    for peer in peers:
        await peer.join(0)
    return dht, *peers


async def names_seen_by(peer):
    return [member.name for member in (await peer.read_members()).present]


@simulated
async def test_members_see_peers_join_and_leave():
    _, first, second = await joined("AB")
    assert await names_seen_by(first) == await names_seen_by(second) == ["peer-00", "peer-01"]
    await second.leave()
    assert await names_seen_by(first) == ["peer-00"]


@simulated
async def test_members_see_each_other_after_resume_at_high_step():
    _, *peers = await joined("AB")
    for peer in peers:
        await peer.view_for_round(7, local_step=50_000_000)
        await peer._store_declaration()
    assert [each.round for each in (await peers[0].read_members()).present] == [7] * 2


@simulated
async def test_call_from_unknown_peer_refreshes_view():
    _, first, joining_peer = await joined("AB")
    assert len((await first.view_for_round(1, local_step=1)).present) == 1, "the view is still fresh"
    first.invalidate_view_if_peer_is_unknown(joining_peer.own.peer_id)
    assert len((await first.view_for_round(2, local_step=2)).present) == 2


@pytest.mark.parametrize("holds_s", [1.0, 60.0])
@simulated
async def test_declaration_with_latest_expiry_wins(holds_s):
    dht, first, second = await joined("AB")
    await second.view_for_round(7, local_step=3)
    await second._store_declaration()
    assert {each.round for each in (await first.read_members()).present} == {-1, 7}
    old = member("B", 1, from_round=0, round=2).to_wire()
    dht.records[members_dht_key("test")][b"B"] = ValueWithExpiration(old, asyncio.get_running_loop().time() + holds_s)
    is_later = holds_s > 30.0
    assert {each.round for each in (await first.read_members()).present} == {-1, 2 if is_later else 7}


@simulated
async def test_declaration_expires_unless_renewed(monkeypatch):
    monkeypatch.setattr(membership, "REDECLARE_S", 0.02)
    monkeypatch.setattr(membership, "MEMBER_TTL_S", 0.3)
    _, observer, living = await joined("AB")
    for _ in range(10):
        await asyncio.sleep(0.1)
        assert len(await names_seen_by(observer)) == 2
    stop_renewing(living)
    await asyncio.sleep(1.0)
    assert len(await names_seen_by(observer)) == 1


def forget_all(peer):
    """Expires all declarations."""
    peer._dht.records.clear()
    peer._declared = {name: (each, 0.0) for name, (each, _) in peer._declared.items()}


@simulated
async def test_peer_counts_as_isolated_after_several_members_vanish_at_once():
    dht, first, *others = await joined("ABC")
    await first.read_members()
    forget_all(first)
    await first.read_members()
    assert list(first.vanished_peers) == ["peer-01", "peer-02"]
    assert first.is_isolated
    await enter(dht, "D", 1).join(0)  # the index of one that vanished
    await first.read_members()
    assert list(first.vanished_peers) == ["peer-02"]
    for peer in others:
        await peer._store_declaration()
    await first.read_members()
    assert not first.vanished_peers
    for peer in others:
        await peer.leave()
    await first.read_members()
    assert not first.is_isolated


@simulated
async def test_peer_losing_one_member_is_not_isolated():
    _, first, _ = await joined("AB")
    await first.read_members()
    forget_all(first)
    await first.read_members()
    assert first.vanished_peers
    assert not first.is_isolated


@simulated
async def test_missing_member_is_pinged_until_it_returns(monkeypatch):
    monkeypatch.setattr(membership, "MEMBER_TTL_S", 0.3)
    monkeypatch.setattr(membership, "REDECLARE_S", 0.02)
    dht, first, missed, left = await joined("ABC")
    await left.leave()
    await first.read_members()
    dht.records.clear()
    stop_renewing(missed)
    for is_there in (True, False):  # first while its declaration is valid, then after it has expired

        async def is_called(is_there=is_there):
            return ("peer-01" in await names_seen_by(first)) == is_there and peer_id("B") in dht.called

        await until(is_called)
        dht.called.clear()
    await missed.join(0)
    await first.read_members()
    await asyncio.sleep(0.1)  # lets running pings finish
    dht.called.clear()
    await asyncio.sleep(0.2)
    assert dht.called == []


@simulated
async def test_failed_declaration_renewal_raises_at_next_round(monkeypatch):
    monkeypatch.setattr(membership, "REDECLARE_S", 0.01)

    def store(*_, **__):
        raise ConnectionError("the DHT process is gone")

    dht, peer = await joined("A")
    monkeypatch.setattr(dht, "store", store)
    await asyncio.sleep(DEADLINE_S)
    with pytest.raises(ConnectionError, match="the DHT process is gone"):
        await peer.view_for_round(0, local_step=0)


@simulated
async def test_leaving_overrides_earlier_long_lived_declaration(monkeypatch):
    monkeypatch.setattr(membership, "REDECLARE_S", 0.01)
    dht, peer = await joined("A")
    peer._store_duration_s = 10.0
    await peer._store_declaration()
    await peer.leave()
    num_stores = dht.num_stores
    await asyncio.sleep(0.1)
    assert dht.num_stores == num_stores
    assert dht.records[members_dht_key("test")][b"A"].value == peer.own.to_wire()


@simulated
async def test_round_uses_previous_view_if_dht_hangs(monkeypatch):
    monkeypatch.setattr(membership, "_READ_S", 0.1)

    class HangingDHT(DictionaryDHT):
        def __init__(self):
            super().__init__()
            self.answers = asyncio.Event()

        def get(self, key, *, latest, return_future):
            async def found():
                await self.answers.wait()
                return await get(key, latest=latest, return_future=return_future)

            get = super().get
            return found()

    dht, now = HangingDHT(), asyncio.get_running_loop().time
    dht.answers.set()
    _, first, _ = await joined("AB", dht)
    dht.answers.clear()
    await asyncio.sleep(2 * REFRESH_S)
    started = now()
    assert len((await first.view_for_round(0, local_step=0)).members) == 1  # the previous view
    assert now() - started == pytest.approx(0.1)
    started = now()
    await first.view_for_round(1, local_step=0)  # only the first round waits
    assert now() == started
    dht.answers.set()

    async def has_come():
        return len(first.view.members) == 2

    await until(has_come)


@pytest.mark.parametrize("is_stored_elsewhere", [True, False])
@simulated
async def test_membership_expires_only_if_no_dht_node_stores_record(is_stored_elsewhere):
    """hivemind reports only the answer of the last node."""
    dht, peer = await joined("A")

    async def refuse(*arguments, **options):
        if is_stored_elsewhere:
            await DictionaryDHT.store(dht, *arguments, **options)
        return False

    dht.store = refuse
    for _ in range(6):
        await asyncio.sleep(membership.REDECLARE_S)
        await peer.read_members()
    assert peer.has_declaration_expired != is_stored_elsewhere
    del dht.store
    await asyncio.sleep(2 * membership.REDECLARE_S)
    assert not peer.has_declaration_expired


# Restarts of the network process, and the limit on plausible rounds.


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
async def test_restarted_peer_rejoins_only_after_others_can_see_it(age_s, declared_from, called, from_round):
    dht = DictionaryDHT()
    dead, other = enter(dht, "A", 0), enter(dht, "B", 1)
    await dead.join(declared_from)
    stop_renewing(dead)
    value, expires_at = dht.records[members_dht_key("test")][b"A"]
    dht.records[members_dht_key("test")][b"A"] = ValueWithExpiration(value, expires_at - age_s)
    await other.join(0)
    await other.view_for_round(7, local_step=0)
    await other._store_declaration()
    next_one = enter(dht, "A", 0)
    assert await next_one.rejoin_after_restart(called=called, began_as="") == from_round
    assert from_round_of_first(await other.read_members()) == from_round


@simulated
async def test_restarted_peer_overrides_its_old_long_lived_declaration():
    dht = DictionaryDHT()
    slow = enter(dht, "A", 0)
    await slow.join(0)
    slow._store_duration_s = 30.0
    await slow._store_declaration()
    stop_renewing(slow)
    next_one = enter(dht, "A", 0)
    await next_one.rejoin_after_restart(called=4, began_as="")
    assert not next_one.has_declaration_expired
    assert from_round_of_first(await enter(dht, "B", 1).read_members()) == 5


@simulated
async def test_restarted_peer_remembers_previous_members(monkeypatch):
    monkeypatch.setattr(membership, "MEMBER_TTL_S", 0.5)
    dht = DictionaryDHT()
    there, *lost = [member(name, index) for index, name in enumerate("BCD", start=1)]
    await enter(dht, "B", 1).join(5)
    next_one = enter(dht, "A", 0)
    await next_one.rejoin_after_restart(called=4, began_as="", before=(there, *lost))
    assert [(each.peer_index, each.from_round) for each in next_one.view.present] == [(0, 6), (1, 5), (2, 0), (3, 0)]
    await asyncio.sleep(0.6)
    assert {each.peer_id for each in lost} <= set(dht.called)
    await next_one.read_members()
    assert next_one.vanished_peers[-2:] == ("peer-02", "peer-03")


@pytest.fixture
def clock(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(membership, "monotonic", lambda: now[0])
    return now


async def go_to(peer, round):
    """Declares this round for the peer, and refreshes its view."""
    peer.own = replace(peer.own, round=round)
    await peer._store_declaration()
    await peer.read_members()


def test_peer_ignores_implausibly_high_round_numbers(clock):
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
            await own.view_for_round(round, local_step=0)
            await own.read_members()
            assert round == 1 or own.max_round < MAX_ROUNDS_AHEAD + 100 * 2100, "the base moves forward"
        await go_to(far, 2**40)
        assert {member.peer_index for member in (await own.read_members()).members} == {0, 1}
        await go_to(far, 10**6)
        assert (await own.read_members()).latest_round == 10**6

    asyncio.run(test())


@pytest.mark.parametrize("began", range(0, 1200, 300))
def test_peer_eventually_accepts_highest_round_number_that_another_peer_accepted(began, clock):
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


@pytest.mark.parametrize("interval_s", [0.05, 0.5, 10.0])
@simulated
async def test_members_publish_round_rate_to_other_peers(interval_s):
    _, first, second = await joined("AB")
    assert (await second.read_members()).rounds_per_s == 0
    for round in range(max(2, int(3 * REFRESH_S / interval_s))):
        await first.view_for_round(round, local_step=round)
        await asyncio.sleep(interval_s)
    assert (await second.read_members()).rounds_per_s == pytest.approx(1 / interval_s, rel=0.1)
