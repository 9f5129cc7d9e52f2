"""A run whose shared work is done ends without a peer that hangs."""

from dataclasses import replace

import pytest

from ray_gossip.events.records import PeerFinished, PeerLost
from tests.unit.fake_cluster import training_cluster
from tests.unit.telemetry_records import paused, progress


def finish_work(cluster, *, share_done=1.0):
    cluster.actors[0].report(replace(progress(0, 10), share_done=share_done))
    cluster.actors[0].report_done()


def test_hung_peers_are_lost_before_final_round_and_not_replaced():
    with training_cluster(num_peers=3) as cluster:
        for index in (1, 2):
            cluster.actors[index].report(paused(index, 70))
        assert not [each for each in cluster.run_for(5) if isinstance(each, PeerLost)]
        finish_work(cluster)
        cluster.run_for(5)
        assert cluster.is_over
        lost = cluster.reported(PeerLost)
        assert [(each.peer_index, each.is_replaced) for each in lost] == [(1, False), (2, False)]
        assert "it has hung for 70 s" in lost[0].cause
        assert [each.peer_index for each in cluster.reported(PeerFinished)] == [0]


@pytest.mark.parametrize(
    ("records", "share_done", "hang_s"),
    [
        ([paused(1, 50)], 1.0, None),
        ([paused(1, 5000, is_excused=True)], 1.0, None),
        ([paused(1, 300, has_ended=True), paused(1, 800)], 1.0, None),
        ([paused(1, 5000)], None, None),
        ([paused(1, 5000)], 0.9, None),
        ([paused(1, 5000)], 1.0, 7200),
    ],
)
def test_peer_that_may_be_working_is_awaited(records, share_done, hang_s):
    with training_cluster(num_peers=2, hang_s=hang_s) as cluster:
        cluster.actors[1].report(*records)
        finish_work(cluster, share_done=share_done)
        cluster.run_for(5)
        assert not cluster.is_over
        assert cluster.reported(PeerLost) == []
