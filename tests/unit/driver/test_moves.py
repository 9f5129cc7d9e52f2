"""Which peers leave when nodes are drained, and what their next processes start from."""

from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.events.records import Notice, PeerFinished, PeerLeft, PeerLost
from tests.unit.fake_cluster import training_cluster


def evicted_peer_indices(records):
    return [record.peer_index for record in records if isinstance(record, Notice)]


def snapshot_given_to(actor):
    reference = actor.arguments["snapshot"]
    return reference and reference.value


def test_peers_on_drained_node_are_asked_once_to_leave():
    with training_cluster(num_peers=4) as cluster:
        cluster.nodes |= {1: "b", 2: "b", 3: "c"}
        cluster.actors[2].is_hung = True  # it does not leave
        cluster.draining, cluster.spare_node = {"b"}, None
        assert evicted_peer_indices(cluster.run_for()) == [1, 2]
        assert cluster.run_for(10.0) == []
    assert [actor.calls.count("leave") for actor in cluster.actors.values()] == [0, 1, 1, 0]


def test_last_peer_stays_on_draining_node_until_another_peer_restarts_elsewhere():
    with training_cluster(num_peers=2) as cluster:
        cluster.draining, cluster.spare_node = {"a"}, None
        assert evicted_peer_indices(cluster.run_for()) == [1]
        assert cluster.run_for(10.0) == [], "it is the last that has the model"
        cluster.nodes[1] = "b"
        assert evicted_peer_indices(cluster.run_for()) == [0]


def test_run_finishes_when_drained_peer_cannot_be_replaced():
    with training_cluster(num_peers=2) as cluster:
        cluster.nodes[1], cluster.draining, cluster.spare_node = "b", {"b"}, None
        cluster.run_for()
        cluster.actors[0].report_done()
        cluster.run_for(120.0)  # the driver waits a while for room
    assert cluster.is_over
    assert [each.peer_index for each in cluster.reported(PeerFinished)] == [0]
    last = cluster.reported(Notice)[-1]
    assert (last.peer_index, last.text) == (1, "it is not replaced: the other peers have finished")


@given(st.lists(st.sampled_from("abc"), min_size=1, max_size=8), st.sets(st.sampled_from("abc")))
def test_at_least_one_peer_keeps_training_while_others_move_off_draining_nodes(nodes, draining):
    with training_cluster(num_peers=len(nodes)) as cluster:
        cluster.nodes, cluster.draining, cluster.spare_node = dict(enumerate(nodes)), draining, None
        for _ in range(2 * len(nodes)):
            away = evicted_peer_indices(cluster.run_for())
            assert cluster.run_for(1.0) == [], "nobody else leaves while they are away"
            assert len(away) < len(nodes) or len(nodes) == 1, "nobody is left"
            cluster.nodes |= dict.fromkeys(away, "elsewhere")
    assert not draining & {*cluster.nodes.values()}
    assert all(left.is_replaced for left in cluster.reported(PeerLeft))
    assert cluster.reported(PeerLost) == []


def test_moved_peer_restores_stale_snapshot_only_if_no_peer_is_training():
    with training_cluster(num_peers=2) as cluster:
        cluster.actors[0].report_left()
        cluster.run_for()
        assert snapshot_given_to(cluster.actors[0]) == "snapshot of 0.0"

        cluster.spare_node = None
        for actor in cluster.actors.values():
            actor.report_left()
        cluster.run_for()
        cluster.now += 3600.0
        cluster.nodes = {0: "b", 1: "b"}
        cluster.run_for()
        first, second = cluster.actors.values()
        assert snapshot_given_to(first) == "snapshot of 0.1", "nobody has a newer one"
        assert (first.arguments["role"].restarts_swarm, first.arguments["initial_peers"]) == (True, [])
        assert (second.incarnation, snapshot_given_to(second)) == (1, None)
        assert not second.arguments["role"].restarts_swarm

        first.die()
        cluster.run_for()
        assert (cluster.actors[0].incarnation, snapshot_given_to(cluster.actors[0])) == (3, None), "it left none"
