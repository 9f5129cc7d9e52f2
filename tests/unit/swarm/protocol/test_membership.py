"""Simulated peers agree on who is a member, at a cost that does not grow with their number."""

import pytest

from benchmarks.support.light_swarm import Links, SimulatedPeer
from ray_gossip.swarm.protocol.membership import DEAD_S, PING_S
from ray_gossip.swarm.protocol.messages import Packet, Records, SyncRequest
from tests.unit.swarm.protocol.swarms import present, rounds_since, start

DETECTED_S = DEAD_S + PING_S + 4.0


@pytest.mark.parametrize("loss", [0.0, 0.1])
@pytest.mark.parametrize("num_peers", [2, 5, 40])
def test_initial_peers_find_each_other_within_seconds(num_peers, loss):
    simulation, _ = start(num_peers, links=Links(loss=loss))
    assert simulation.has_equal_views()
    assert simulation.now < (15.0 if loss else 6.0)


def test_packets_per_peer_do_not_grow_with_swarm_size():
    def cost(num_peers):
        simulation, _ = start(num_peers, group_size=4)
        simulation.run(8.0)
        simulation.num_packets = simulation.num_bytes = 0
        simulation.run(24.0)
        return simulation.num_packets / num_peers, simulation.num_bytes / num_peers

    for few, many in zip(cost(16), cost(64), strict=True):
        assert many < 1.2 * few


def test_no_records_are_sent_while_nobody_comes_or_goes(monkeypatch):
    simulation, _ = start(20, group_size=4)
    simulation.run(5.0)
    sent, send = [], simulation.send
    monkeypatch.setattr(simulation, "send", lambda *arguments: (sent.append(arguments[2].message), send(*arguments)))
    simulation.run(30.0)
    assert sent
    assert not [each for each in sent if isinstance(each, SyncRequest) or (isinstance(each, Records) and each.members)]


@pytest.mark.parametrize("with_machine", [False, True])
@pytest.mark.parametrize("steps", [4, 1000], ids=["with rounds", "without rounds"])
@pytest.mark.parametrize("victim", [0, 7])
def test_dead_peer_is_removed_from_all_views(victim, steps, with_machine):
    simulation, peers = start(8, group_size=2, steps=steps)
    peers[victim].die(with_machine=with_machine)
    simulation.run(DEAD_S - 1.0)
    assert all(victim in present(peer) for peer in simulation.living)
    assert simulation.run(DETECTED_S - DEAD_S + 1.0, until=simulation.has_equal_views)
    assert all([member.peer_index for member in peer.membership.vanished] == [victim] for peer in simulation.living)


def test_peer_that_dies_while_it_sits_out_is_removed_from_all_views():
    simulation, peers = start(4, group_size=4, steps=4)
    simulation.run(3.0)
    peers[1].is_training = False  # or it would come to a round, and owe an answer
    peers[1].membership.update(is_sitting_out=True)
    simulation.run(3.0)
    peers[1].die(with_machine=True)
    assert simulation.run(DETECTED_S, until=lambda: all(1 not in present(peer) for peer in simulation.living))


def test_death_of_whole_machine_is_detected_without_rounds():
    simulation, peers = start(16, steps=1000)
    for peer in peers[:8]:
        peer.die(with_machine=True)
    assert simulation.run(DETECTED_S + 8.0, until=simulation.has_equal_views)


def test_departure_spreads_immediately_and_does_not_count_as_death():
    simulation, peers = start(20)
    peers[0].after(0.0, peers[0].membership.leave)
    simulation.after(0.001, peers[0].die)
    assert simulation.run(1.0, until=simulation.has_equal_views)
    simulation.run(2 * DEAD_S)
    assert not any(peer.membership.vanished for peer in simulation.living)


def test_predecessor_gives_up_when_replacement_joins():
    simulation, peers = start(6)
    peers[2].freeze(5.0)
    successor = SimulatedPeer(simulation, 2, incarnation=1)
    successor.join()
    simulation.run(2.0)
    assert all(peer.membership.record_of(peers[2].peer_id) is None for peer in simulation.living if peer.index != 2)
    simulation.run(10.0)
    assert peers[2].membership.is_replaced
    assert simulation.has_equal_views()


def test_peer_that_was_frozen_refutes_its_death_and_accuses_nobody():
    simulation, peers = start(6)
    peers[3].freeze(40.0)
    simulation.run(39.0)
    assert present(peers[0]) == [0, 1, 2, 4, 5]
    versions = [peer.membership.own.version for peer in peers]
    assert simulation.run(4.0, until=simulation.has_equal_views)
    assert [peer.index for peer, was in zip(peers, versions, strict=True) if peer.membership.own.version != was] == [3]


def test_no_peer_is_declared_dead_after_whole_swarm_is_suspended():
    simulation, peers = start(4)
    for peer in peers:
        peer.freeze(600.0 + peer.index)
    assert not simulation.run(630.0, until=lambda: not simulation.has_equal_views())


def test_no_peer_is_declared_dead_when_single_link_breaks():
    simulation, peers = start(6)
    simulation.broken_links = {frozenset((1, 2))}
    assert not simulation.run(60.0, until=lambda: any(len(present(peer)) < 6 for peer in peers))
    (unlinked,) = {peer.membership.view.unlinked for peer in peers}
    assert unlinked in ({peers[1].peer_id}, {peers[2].peer_id})

    simulation.broken_links = set()
    simulation.run(3.0)
    assert not any(peer.membership.view.unlinked for peer in peers)


def test_isolated_peer_detects_isolation_and_removes_no_live_members():
    simulation, peers = start(6)
    simulation.cut_off = {4}
    simulation.run(40.0)
    assert [peer.membership.is_isolated for peer in peers] == [index == 4 for index in range(6)]
    simulation.cut_off = ()
    assert not simulation.run(20.0, until=lambda: not {0, 1, 2, 3, 5} <= {*present(peers[0])} & {*present(peers[5])})
    assert simulation.has_equal_views()


@pytest.mark.thorough
@pytest.mark.parametrize(("num_peers", "lasts_s"), [(2, 60.0), (24, 60.0), (4, 1000.0)])
def test_both_sides_of_partition_average_and_then_reunite(num_peers, lasts_s):
    simulation, peers = start(num_peers, group_size=4, links=Links(loss=0.01))
    simulation.cut_off = range(num_peers // 2)
    simulation.run(lasts_s)
    assert present(peers[0]) == [*range(num_peers // 2)]
    if num_peers > 2:
        assert all(peer.rounds[-1].outcome == "averaged" for peer in peers)
    simulation.cut_off = ()
    assert simulation.run(20.0, until=simulation.has_equal_views)
    healed_at = simulation.now
    simulation.run(30.0)
    assert all({each.outcome for each in rounds_since(peer, healed_at + 8.0)} == {"averaged"} for peer in peers)


def test_peer_that_returns_with_another_index_has_one_record():
    _, (peer, other) = start(2)
    moved = other.membership.own._replace(peer_index=8, version=other.membership.own.version + 1)
    successors = [moved._replace(peer_id=f"new {index}", peer_index=index, incarnation=1) for index in (8, 1)]
    peer.protocol.receive(other.peer_id, Packet(0, peer.membership.progress, 0, Records((moved,))))
    assert present(peer) == [0, 8]
    peer.protocol.receive(other.peer_id, Packet(0, peer.membership.progress, 0, Records(tuple(successors))))
    assert present(peer) == [0, 1, 8]
