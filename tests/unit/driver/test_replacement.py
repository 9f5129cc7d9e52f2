"""Which lost peers get a replacement, and when."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.config.schema import parse
from ray_gossip.driver.actor import PeerFailure
from ray_gossip.driver.replacement import STABLE_S
from ray_gossip.errors import DataError
from ray_gossip.events.causes import Code
from ray_gossip.events.records import Notice, PeerLost, PeerStarted
from tests.unit.fake_cluster import training_cluster
from tests.unit.telemetry.warnings.test_diagnostics import Watched, rounds_of
from tests.unit.telemetry_records import progress, started


def lose(cluster, index):
    """Kills this peer's process, waits for its replacement if it gets one, and returns the PeerLost."""
    cluster.actors[index].die()
    lost, *later = cluster.run_for()
    while lost.is_replaced and not later:
        later = cluster.run_for()
    return lost


def test_first_replacement_is_immediate_and_later_ones_back_off_exponentially():
    with training_cluster(max_replacements=5) as cluster:
        pauses = []
        for _ in range(5):
            lost = lose(cluster, 2)
            assert lost.is_replaced
            pauses.append(cluster.actors[2].created_at - lost.wall_time)
        assert pauses == pytest.approx([0.0, 1.0, 2.0, 4.0, 8.0], abs=0.21)  # the supervisor polls every 0.2 s
        assert pauses[0] == 0.0
        assert not lose(cluster, 2).is_replaced
        assert cluster.run_for(120.0) == []
        assert lose(cluster, 3).is_replaced, "for another peer it is the first"


@given(
    per_peer=st.integers(0, 4),
    total=st.integers(0, 9),
    losses=st.lists(st.tuples(st.integers(0, 3), st.booleans()), max_size=60),
)
def test_replacements_never_exceed_per_peer_or_per_run_limit(per_peer, total, losses):
    with training_cluster(num_peers=5, max_replacements=per_peer, max_replacements_per_run=total) as cluster:
        num_given, consecutive = 0, dict.fromkeys(range(4), 0)
        for index, trains_first in losses:
            if cluster.actors[index].is_killed:
                continue
            cluster.now += STABLE_S if trains_first else 0.0
            if cluster.now - cluster.actors[index].created_at >= STABLE_S:
                consecutive[index] = 0
            if lose(cluster, index).is_replaced:
                num_given += 1
                consecutive[index] += 1
            assert consecutive[index] <= per_peer
    assert num_given <= total


def test_replacement_limits_reset_after_stable_training():
    with training_cluster(num_peers=5, max_replacements=1, max_replacements_per_run=2) as cluster:
        for _ in range(100):
            cluster.now += 3601.0
            lost = lose(cluster, 0)
            assert lost.is_replaced
            assert cluster.actors[0].created_at == lost.wall_time
        cluster.now += STABLE_S
        assert lose(cluster, 1).is_replaced, "it has trained for long"
        assert lose(cluster, 2).is_replaced
        cluster.now += STABLE_S
        assert [lose(cluster, index).is_replaced for index in (1, 2)] == [True, True]
        lost = lose(cluster, 0)
        assert not lost.is_replaced
        assert lost.cause.splitlines()[0] == "its process died; swarm.max_replacements_per_run=2 is used up"


def test_replacement_that_never_trains_gets_no_credit_for_its_predecessor():
    with training_cluster(num_peers=2, max_replacements=1) as cluster:
        cluster.now += STABLE_S
        cluster.slow_starts, cluster.replacements_join = {1}, False
        cluster.actors[1].die()
        cluster.run_for(2 * cluster.config.swarm.start_s)
    assert [each.is_replaced for each in cluster.reported(PeerLost)] == [True, False]


def test_stop_cancels_pending_replacements():
    with training_cluster(num_peers=3) as cluster:
        cluster.nodes[2] = None
        cluster.actors[2].die()
        (lost,) = cluster.run_for()
        assert lost.is_replaced
        cluster.nodes[2] = "a"
        cluster.now += 3601.0
        cluster.actors[1].die()
        (lost,) = filter(None, cluster.supervisor.stop())
    assert (lost.peer_index, lost.is_replaced) == (1, False)
    assert [actor.incarnation for actor in cluster.actors.values()] == [0, 0, 0]


def test_joining_replacement_is_killed_when_last_training_peer_dies():
    with training_cluster(num_peers=2) as cluster:
        cluster.replacements_join = False
        for index in (0, 1):
            cluster.actors[index].die()
            cluster.run_for()
    assert cluster.is_over
    assert all(actor.is_killed for actor in cluster.actors.values())
    assert len(cluster.reported(PeerStarted)) == 2
    assert [notice.peer_index for notice in cluster.reported(Notice)] == [0, 1]


def test_replacement_startup_error_is_retried_while_other_peers_train():
    with training_cluster(num_peers=2, max_replacements=10) as cluster:
        cluster.start_failures[1] = PeerFailure.from_exception(DataError("the disk is full"))
        cluster.actors[1].die()
        cluster.run_for(60.0)
    assert [lost.is_replaced for lost in cluster.reported(PeerLost)] == [True, True, True, False]
    assert not cluster.supervisor.has_permanent_error


def test_custom_loops_and_hivemind_engine_default_to_no_replacements():
    assert parse({}).max_replacements == 3
    assert parse({"train": {"loop": "mine:main"}}).max_replacements == 0
    assert parse({"train": {"loop": "mine:main"}, "swarm": {"max_replacements": 2}}).max_replacements == 2
    assert parse({"engine": "hivemind"}).max_replacements == 0


def test_solo_rounds_right_after_replacement_cause_no_warning():
    for seconds, told in ((0.2, False), (5.0, True)):
        swarm = Watched(2)
        swarm.see([replace(started(1, wall_time=1010.0), incarnation=1), progress(1, 5, wall_time=1010.1)])
        for number in range(4):
            at = 1010.2 + seconds * (1 + number)
            alone = rounds_of([0], number, outcome="alone", cause=Code.NO_OTHERS)
            swarm.see(replace(each, wall_time=at) for each in alone)
        assert bool(swarm.warnings) is told
