"""The member list, on a fake DHT and in simulated time."""

import asyncio

import pytest
from hivemind.utils import ValueWithExpiration

from ray_gossip.gossip.members import REFRESH_S
from ray_gossip.hive import membership
from ray_gossip.hive.membership import members_key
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
    return [member.name for member in (await peer.read()).present]


@simulated
async def test_members_see_who_joins_and_who_leaves():
    _, first, second = await joined("AB")
    assert await names_seen_by(first) == await names_seen_by(second) == ["peer-00", "peer-01"]
    await second.leave()
    assert await names_seen_by(first) == ["peer-00"]


@simulated
async def test_members_of_a_resumed_run_see_each_other_in_any_round():
    _, *peers = await joined("AB")
    for peer in peers:
        await peer.at_round(7, local_step=50_000_000)
        await peer._declare()
    assert [each.round for each in (await peers[0].read()).present] == [7] * 2


@simulated
async def test_a_call_from_an_unknown_peer_refreshes_the_view():
    _, first, joining_peer = await joined("AB")
    assert len((await first.at_round(1, local_step=1)).present) == 1, "the view is still fresh"
    first.called_by(joining_peer.own.peer_id)
    assert len((await first.at_round(2, local_step=2)).present) == 2


@pytest.mark.parametrize("holds_s", [1.0, 60.0])
@simulated
async def test_the_declaration_that_expires_last_wins(holds_s):
    dht, first, second = await joined("AB")
    await second.at_round(7, local_step=3)
    await second._declare()
    assert {each.round for each in (await first.read()).present} == {-1, 7}
    old = member("B", 1, from_round=0, round=2).to_wire()
    dht.records[members_key("test")][b"B"] = ValueWithExpiration(old, asyncio.get_running_loop().time() + holds_s)
    is_later = holds_s > 30.0
    assert {each.round for each in (await first.read()).present} == {-1, 2 if is_later else 7}


@simulated
async def test_a_declaration_lasts_only_while_it_is_renewed(monkeypatch):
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
async def test_a_peer_that_loses_several_members_at_once_is_isolated_until_they_return():
    dht, first, *others = await joined("ABC")
    await first.read()
    forget_all(first)
    await first.read()
    assert list(first.silent) == ["peer-01", "peer-02"]
    assert first.is_isolated
    await enter(dht, "D", 1).join(0)  # the index of one that vanished
    await first.read()
    assert list(first.silent) == ["peer-02"]
    for peer in others:
        await peer._declare()
    await first.read()
    assert not first.silent
    for peer in others:
        await peer.leave()
    await first.read()
    assert not first.is_isolated


@simulated
async def test_a_peer_that_loses_one_member_is_not_isolated():
    _, first, _ = await joined("AB")
    await first.read()
    forget_all(first)
    await first.read()
    assert first.silent
    assert not first.is_isolated


@simulated
async def test_a_missing_member_is_pinged_until_it_returns(monkeypatch):
    monkeypatch.setattr(membership, "MEMBER_TTL_S", 0.3)
    monkeypatch.setattr(membership, "REDECLARE_S", 0.02)
    dht, first, missed, left = await joined("ABC")
    await left.leave()
    await first.read()
    dht.records.clear()
    stop_renewing(missed)
    for is_there in (True, False):  # first while its declaration is valid, then after it has expired

        async def is_called(is_there=is_there):
            return ("peer-01" in await names_seen_by(first)) == is_there and peer_id("B") in dht.called

        await until(is_called)
        dht.called.clear()
    await missed.join(0)
    await first.read()
    await asyncio.sleep(0.1)  # lets running pings finish
    dht.called.clear()
    await asyncio.sleep(0.2)
    assert dht.called == []


@simulated
async def test_a_peer_that_cannot_renew_its_declaration_fails(monkeypatch):
    monkeypatch.setattr(membership, "REDECLARE_S", 0.01)

    def store(*_, **__):
        raise ConnectionError("the DHT process is gone")

    dht, peer = await joined("A")
    monkeypatch.setattr(dht, "store", store)
    await asyncio.sleep(DEADLINE_S)
    with pytest.raises(ConnectionError, match="the DHT process is gone"):
        await peer.at_round(0, local_step=0)


@simulated
async def test_the_departure_overrides_an_earlier_long_lived_declaration(monkeypatch):
    monkeypatch.setattr(membership, "REDECLARE_S", 0.01)
    dht, peer = await joined("A")
    peer._took_s = 10.0
    await peer._declare()
    await peer.leave()
    num_stores = dht.num_stores
    await asyncio.sleep(0.1)
    assert dht.num_stores == num_stores
    assert dht.records[members_key("test")][b"A"].value == peer.own.to_wire()


@simulated
async def test_a_round_does_not_wait_for_a_dht_that_hangs(monkeypatch):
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
    assert len((await first.at_round(0, local_step=0)).members) == 1  # the previous view
    assert now() - started == pytest.approx(0.1)
    started = now()
    await first.at_round(1, local_step=0)  # only the first round waits
    assert now() == started
    dht.answers.set()

    async def has_come():
        return len(first.view.members) == 2

    await until(has_come)
