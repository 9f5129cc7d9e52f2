"""How the supervisor starts and stops peers, and what it fetches from them: models, snapshots and exceptions."""

import io
import math
import pickle

import pytest

from ray_gossip import GossipTrainer
from ray_gossip.driver.actor import PeerFailure
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.events.records import Notice, PeerFinished, PeerLost, PeerStarted
from ray_gossip.mixing.worth import Worth
from tests.unit.fake_cluster import MODEL, fake_cluster, training_cluster
from tests.unit.telemetry_records import progress


def test_first_peer_startup_error_is_raised_and_kills_all_peers():
    with fake_cluster(num_peers=3) as cluster:
        cluster.start_failures[0] = pickled_failure(ConfigError("model.name=x: choose another"))
        cluster.slow_starts = {1, 2}
        with pytest.raises(ConfigError, match="choose another"):
            cluster.start()
    assert [lost.is_replaced for lost in cluster.reported(PeerLost)] == [False] * 3
    assert all(actor.is_killed for actor in cluster.actors.values())
    assert cluster.supervisor.has_permanent_error


def test_peer_loss_message_masks_secrets_from_loop_config():
    GossipTrainer(lambda config: None, train_loop_config={"hf_token": "hf_0123456789", "not_plain": object()})
    with fake_cluster(num_peers=2, max_replacements=0) as cluster:
        cluster.start_failures[1] = PeerFailure("ValueError", "ValueError: hf_0123456789 is expired", None, False)
        cluster.start()
    assert cluster.reported(PeerLost)[0].cause.endswith("ValueError: *** is expired")


def test_pending_peer_joins_when_resources_become_available():
    with fake_cluster(num_peers=3, min_peers=2) as cluster:
        cluster.nodes[2] = None
        cluster.start()
        assert cluster.run_for(60.0) == []
        cluster.nodes[2] = "b"
        (joined,) = cluster.run_for()
    assert (type(joined), joined.peer_index) == (PeerStarted, 2)
    assert len(cluster.actors[2].arguments["initial_peers"]) == 2


def test_final_round_waits_for_starting_replacement():
    with training_cluster(num_peers=2, start_s=30, max_replacements=1) as cluster:
        cluster.slow_starts = {1}
        cluster.actors[1].die()
        cluster.actors[0].report_done()
        cluster.run_for(25.0)
        assert "begin_final_round" not in cluster.actors[0].calls
        cluster.run_for(10.0)
    assert cluster.reported(PeerLost)[-1].cause == "it did not come up within swarm.start_s=30"
    assert [each.peer_index for each in cluster.reported(PeerFinished)] == [0]
    assert cluster.is_over


DOWNLOAD = {"name": "cifar10", "root": "/data", "download": True}


def test_start_has_its_deadline_only_after_the_download_has_stopped():
    with fake_cluster(num_peers=2, start_s=30, data=DOWNLOAD) as cluster:
        cluster.slow_starts = {0, 1}
        cluster.nodes[1] = "b"
        stalls_at = cluster.now + 300
        cluster.downloaded_bytes = lambda node: int(min(cluster.now, stalls_at) * 10**4) if node == "b" else 0
        with pytest.raises(SwarmError, match="start_s"):
            cluster.start()
    assert 30 <= cluster.now - stalls_at < 40
    assert cluster.reported(Notice)[0].text == "downloading cifar10: 1 MB of 170 MB"


def test_replacement_outlasts_its_download_unless_the_work_is_done():
    with training_cluster(num_peers=2, start_s=30, max_replacements=1, data=DOWNLOAD) as cluster:
        cluster.slow_starts = {1}
        cluster.downloaded_bytes = lambda node: int(cluster.now)
        cluster.actors[1].die()
        cluster.run_for(100.0)
        assert len(cluster.reported(PeerLost)) == 1

        cluster.actors[0].report_done()
        cluster.run_for(35.0)
    assert [each.peer_index for each in cluster.reported(PeerFinished)] == [0]


@pytest.mark.parametrize(("status", "after_s", "cause"), [("stopped", 5, "is stopped,"), ("running", 60, "silent_s")])
def test_unresponsive_peer_is_reported_lost_after_timeout(status, after_s, cause):
    with training_cluster(num_peers=2) as cluster:
        cluster.actors[1].is_hung, cluster.status_of_hung = True, status
        cluster.run_for(2.0)
        cluster.now += 3600.0  # the driver itself is suspended
        assert cluster.run_for(after_s - 4.5) == []
        lost, _ = cluster.run_for(5.0)
    assert lost.peer_index == 1
    assert cause in lost.cause


def test_stopping_requests_checkpoint_at_highest_step_and_kills_peers_still_starting():
    with training_cluster(num_peers=3) as cluster:
        cluster.slow_starts = {2}
        cluster.actors[2].die()
        cluster.run_for()
        reached = []
        assert not any(cluster.supervisor.stop(lambda step: reached.append(step) or step))
    assert reached == [11]
    assert [cluster.actors[index].calls[-2:] for index in (0, 1)] == [["stop", "request_checkpoint"]] * 2
    assert [actor.is_killed for actor in cluster.actors.values()] == [False, False, True]


@pytest.mark.parametrize(("stalls_at", "is_written"), [([1000], True), ([0, 50, 1000], True), ([0], False)])
def test_model_download_falls_back_to_next_peer_when_sender_stalls(stalls_at, is_written):
    file = io.BytesIO()
    with training_cluster(num_peers=len(stalls_at)) as cluster:
        assert not cluster.supervisor.write_model(file, on_wait=lambda: None), "no peer has finished"
        for actor, num_bytes in zip(cluster.actors.values(), stalls_at, strict=True):
            actor.model_stalls_at = num_bytes
            actor.report_done()
        cluster.run_for()
        assert bool(cluster.supervisor.write_model(file, on_wait=lambda: None)) == is_written
    assert file.getvalue() == MODEL or not is_written


def test_model_is_downloaded_from_peer_with_successful_final_round():
    with training_cluster(num_peers=3) as cluster:
        cluster.actors[0].final_outcome = "failed"
        for actor in cluster.actors.values():
            actor.report_done()
        cluster.run_for()
        assert cluster.supervisor.write_model(io.BytesIO(), on_wait=lambda: None)
    assert ["next_model_chunk" in actor.calls for actor in cluster.actors.values()] == [False, True, False]


def test_model_is_downloaded_from_largest_group_with_same_model():
    with training_cluster(num_peers=5) as cluster:
        for actor, value in zip(cluster.actors.values(), [1.0, math.inf, 2.0, 3.0, 2.0], strict=True):
            actor.final_sketch = (value,)
            actor.report_done()
        cluster.run_for()
        assert cluster.supervisor.write_model(io.BytesIO(), on_wait=lambda: None).peer_index == 2


def model_after_split(value, *, trained_s, **fields):
    """The fields of a peer's last record, in a swarm that has split after about 10 s."""
    worth = Worth(trained_ms=1000 * trained_s, age=500, parted_at_ms=10_000 + trained_s, step_ms=100)
    return {"sketch": (value,), "worth": tuple(worth), **fields}


@pytest.mark.parametrize(
    ("lone_model", "is_saved"),
    [
        (model_after_split(2.0, trained_s=200, final_outcome="alone"), True),
        (model_after_split(2.0, trained_s=102), False),
        (model_after_split(2.0, trained_s=20, generation=1), True),
        (model_after_split(math.nan, trained_s=200), False),
    ],
    ids=["more training", "about equal", "later generation", "not finite"],
)
def test_model_of_most_worth_is_downloaded_although_more_peers_hold_another(lone_model, is_saved):
    with training_cluster(num_peers=4) as cluster:
        for index, actor in cluster.actors.items():
            actor.final_fields = lone_model if index == 3 else model_after_split(1.0, trained_s=100)
            actor.report_done()
        cluster.run_for()
        assert cluster.supervisor.write_model(io.BytesIO(), on_wait=lambda: None).peer_index == (3 if is_saved else 0)


def test_next_best_model_is_downloaded_if_best_one_is_not_delivered():
    with training_cluster(num_peers=4) as cluster:
        for actor, trained_s in zip(cluster.actors.values(), [50, 50, 100, 200], strict=True):
            actor.final_fields = model_after_split(float(trained_s), trained_s=trained_s)
            actor.report_done()
        cluster.actors[3].model_stalls_at = 0
        cluster.run_for()
        assert cluster.supervisor.write_model(io.BytesIO(), on_wait=lambda: None).peer_index == 2


def test_peers_that_report_are_not_pinged():
    with training_cluster(num_peers=2) as cluster:
        for step in range(20):
            cluster.actors[0].report(progress(0, step))
            cluster.run_for()
    assert ["ping" in actor.calls for actor in cluster.actors.values()] == [False, True]


@pytest.mark.thorough
def test_large_swarm_gets_few_pings_and_still_loses_silent_peer():
    with training_cluster(num_peers=500, max_replacements=0) as cluster:
        cluster.actors[499].is_hung = True
        (lost,) = cluster.run_for(85.0)
    assert lost.peer_index == 499
    assert sum(actor.calls.count("ping") for actor in cluster.actors.values()) <= 55 * 85


def test_snapshot_comes_from_training_peer_not_joining_replacement():
    with fake_cluster(num_peers=3) as cluster:
        cluster.start()
        assert cluster.supervisor.snapshot() == "snapshot of 0.0", "before training, any peer will do"
        cluster.replacements_join = False
        cluster.actors[0].die()
        cluster.run_for()
        assert "run" in cluster.actors[0].calls
        assert cluster.supervisor.snapshot() == "snapshot of 1.0"


def test_interrupted_close_leaves_no_actors():
    """In a notebook, the driver and its handles live on."""

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with training_cluster(num_peers=3) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr("ray.wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            cluster.supervisor.close()
        assert cluster.supervisor.snapshot() is None
    assert all(actor.is_killed for actor in cluster.actors.values())
    assert cluster.num_releases == 1


def pickled_failure(error):
    try:
        raise error
    except Exception as raised:
        return pickle.loads(pickle.dumps(PeerFailure.from_exception(raised)))


def test_wrapped_user_error_keeps_its_type_and_message():
    failure = pickled_failure(ConfigError("gossip.alpha=2: raise it"))
    assert type(failure.user_error) is ConfigError
    assert str(failure.user_error) == "gossip.alpha=2: raise it"


def test_wrapped_non_user_error_is_formatted_with_location_and_traceback():
    class Unpicklable(Exception):
        pass

    for error, cause in [
        (SwarmError("no peer\nhears this one"), "SwarmError: no peer\\nhears this one"),
        (Unpicklable("of a user's own"), "Unpicklable: of a user's own"),
        (KeyError(), "KeyError"),
    ]:
        failure = pickled_failure(error)
        assert failure.user_error is None
        first, *below = str(failure).splitlines()
        assert first.startswith(cause)
        assert (__file__ in first) == (not isinstance(error, SwarmError))
        assert "raise error" in "\n".join(below)


def test_model_keeps_its_description_if_its_evaluation_hangs():
    written = []
    with training_cluster(num_peers=1) as cluster:
        cluster.actors[0].evaluation_hangs = True
        cluster.actors[0].report_done()
        cluster.run_for()
        assert cluster.supervisor.write_model(io.BytesIO(), on_wait=lambda: None, on_written=written.append)
    assert written[0].description == b"classes"
