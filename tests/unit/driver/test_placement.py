"""Where peers are placed, and whether they fit."""

import time
from types import SimpleNamespace

import pytest
import ray
from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply, NodeStatus

from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.driver import placement
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.resources import check_swarm_fits, local_machine_resources, num_swarms_that_fit, peer_bundle
from ray_gossip.errors import ConfigError, ResourceError, SwarmError


@pytest.mark.parametrize(
    ("swarm", "says"),
    [
        ({"min_peers": 5}, "num_peers=4"),
        ({"min_peers": 2, "placement": "SPREAD"}, "placement=PACK"),
        ({"min_peers": 2, "max_replacements": 0}, "swarm.max_replacements"),
    ],
)
def test_invalid_min_peers_setting_is_rejected(swarm, says):
    with pytest.raises(ConfigError, match=says):
        parse({"swarm": swarm})


class NoLaunchers:
    def __init__(self, **_): ...

    def prefetch_launcher_commands(self, nodes): ...


def test_lost_bundles_of_user_placement_group_stay_unplaced(monkeypatch):
    places = Placement(parse({}).swarm, object())
    monkeypatch.setattr(placement, "WorkerLaunchers", NoLaunchers)
    monkeypatch.setattr(
        "ray_gossip.driver.placement.placement_group_table",
        lambda group: {"state": "RESCHEDULING", "bundles_to_node_id": {0: "", 1: "there"}},
    )
    places.move_bundle(1)
    assert places.node_id_of_peer(1) is None
    assert places.is_placed(1)
    assert not places.is_placed(0)


def test_driver_is_interrupted_once_when_its_own_node_is_draining(monkeypatch):
    now, status = [0.0], GetClusterStatusReply()
    nodes = status.cluster_resource_state.node_states
    places = Placement(parse({}).swarm, None)
    gcs = SimpleNamespace(get_cluster_status=lambda timeout_s: status.SerializeToString())
    context = SimpleNamespace(gcs_address="", get_node_id=b"head".hex, get_task_id=lambda: None)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(placement, "_raylet", SimpleNamespace(GcsClient=lambda address: gcs))
    monkeypatch.setattr(placement, "time", SimpleNamespace(monotonic=lambda: now[0]))
    nodes.add(node_id=b"head", status=NodeStatus.RUNNING)
    nodes.add(node_id=b"other", status=NodeStatus.DRAINING)
    assert places.draining_nodes() == {b"other".hex()}
    nodes[0].status = NodeStatus.DRAINING
    now[0] += 2.0
    with pytest.raises(KeyboardInterrupt):
        places.draining_nodes()
    now[0] += 2.0
    assert places.draining_nodes() == {b"other".hex(), b"head".hex()}, "once: a second one would end it at once"


class Cluster:
    """Has room for so many bundles. What is given back, somebody else takes at once, for a while."""

    def __init__(self, room, *, others):
        self.room, self._others = room, others

    def placement_group(self, bundles, **_):
        return Group(self, len(bundles))

    def remove(self, group):
        if group.is_there:
            self.room += group.size
            group.is_there = False
            if (for_s := next(self._others, 0.0)) > 0:
                self.room -= 1
                self.back_at = time.monotonic() + for_s

    back_at = 0.0

    def look(self):
        if self.back_at and time.monotonic() > self.back_at:
            self.room, self.back_at = self.room + 1, 0.0


class Group:
    def __init__(self, cluster, size):
        self._cluster, self.size, self.is_there = cluster, size, False

    def table(self):
        self._cluster.look()
        if not self.is_there and self._cluster.room >= self.size:
            self.is_there, self._cluster.room = True, self._cluster.room - self.size
        return {"state": "CREATED" if self.is_there else "PENDING", "bundles_to_node_id": dict.fromkeys(range(3))}


def test_reservation_is_retried_after_losing_race_to_another_job(monkeypatch):
    """Never a part: two runs would wait for each other."""
    cluster = Cluster(3, others=iter([0.5]))
    monkeypatch.setattr(placement, "placement_group", cluster.placement_group)
    monkeypatch.setattr(placement, "remove_placement_group", cluster.remove)
    monkeypatch.setattr(placement, "placement_group_table", Group.table)
    monkeypatch.setattr(placement, "live_node_resources", lambda: [{"CPU": 3.0, "GPU": 0.0}])
    monkeypatch.setattr(placement, "_RETAKE_TIMEOUT_S", 0.1)
    swarm = parse({"swarm": {"num_peers": 3, "cpus_per_peer": 1}}).swarm
    places = Placement(swarm, None)
    monkeypatch.setattr(placement, "WorkerLaunchers", NoLaunchers)
    monkeypatch.setattr(placement, "may_driver_hold_resources", lambda: False)
    list(places.reserve())
    assert (len(places._groups), cluster.room) == (3, 0)
    assert all(group.is_there for group in places._groups.values())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("num_cpus", "is_holder", "keys", "error"),
    [
        (3, False, {}, None),
        (3, False, {"min_peers": 2}, None),
        (3, False, {"queue_s": 0.1}, "swarm.queue_s=0.1: other jobs hold"),
        (3, True, {}, "swarm.start_s=0.1: other work or this run's own driver"),
        (1, False, {}, "swarm.start_s=0.1: the autoscaler"),
        (2, False, {}, None),  # the autoscaler may be waiting for the other job too
    ],
)
def test_run_waits_for_other_jobs_and_holds_nothing_meanwhile(monkeypatch, num_cpus, is_holder, keys, error):
    cluster = Cluster(1, others=iter([]))
    monkeypatch.setattr(placement, "placement_group", cluster.placement_group)
    monkeypatch.setattr(placement, "remove_placement_group", cluster.remove)
    monkeypatch.setattr(placement, "live_node_resources", lambda: [{"CPU": num_cpus, "GPU": 0.0}])
    monkeypatch.setattr(placement, "may_driver_hold_resources", lambda: is_holder)
    monkeypatch.setattr(placement, "placement_group_table", Group.table)
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"CPU": num_cpus})
    monkeypatch.setattr(ray, "available_resources", lambda: {"CPU": cluster.room})
    monkeypatch.setattr(placement, "_RESERVE_POLL_S", 0.02)
    monkeypatch.setattr(placement, "_NOTICE_AFTER_S", 0.0)
    waiting = Placement(swarm(num_peers=3, start_s=0.1, **keys).swarm, None).reserve()
    assert "waiting for Ray to find room" in next(waiting).text
    if error:
        with pytest.raises(SwarmError, match=error):
            list(waiting)
    else:
        assert [next(waiting) for _ in range(10)] == [None] * 10
        assert cluster.room == 1
        waiting.close()


H100 = {"CPU": 16.0, "GPU": 8.0, "accelerator_type:H100": 1.0, "fast_network": 4.0}
A100 = {"CPU": 16.0, "GPU": 8.0, "accelerator_type:A100": 1.0}


def swarm(**values):
    return parse({"swarm": {"cpus_per_peer": 1, "num_peers": 8, **values}})


def fit_error_message(config, *nodes):
    with pytest.raises(ResourceError) as refused:
        check_swarm_fits(config.swarm, nodes)
    return str(refused.value)


def test_fit_check_counts_only_gpus_of_requested_accelerator_type():
    config = swarm(gpus_per_peer=1, accelerator_type="H100")
    check_swarm_fits(config.swarm, [A100, H100])
    assert num_swarms_that_fit(config.swarm, [A100, H100]) == 1
    assert num_swarms_that_fit(swarm(gpus_per_peer=1).swarm, [A100, H100]) == 2
    assert "there is A100" in fit_error_message(config, A100)
    assert "only 8 peers" in fit_error_message(swarm(gpus_per_peer=1, accelerator_type="H100", num_peers=9), A100, H100)


@pytest.mark.parametrize(
    ("share", "gpus_by_node", "num_fit"),
    [(0.4, [2], 4), (0.6, [8], 8), (0.3, [3, 1], 12), (0.5, [2], 4), (0.1, [3], 30), (2, [3, 3], 2)],
)
def test_fit_check_never_splits_peer_across_gpus_or_nodes(share, gpus_by_node, num_fit):
    nodes = [{"CPU": 64.0, "GPU": float(gpus)} for gpus in gpus_by_node]
    check_swarm_fits(swarm(gpus_per_peer=share, num_peers=num_fit).swarm, nodes)
    assert num_swarms_that_fit(swarm(gpus_per_peer=share, num_peers=1).swarm, nodes) == num_fit
    assert "lower swarm.num_peers" in fit_error_message(swarm(gpus_per_peer=share, num_peers=num_fit + 1), *nodes)


@pytest.mark.parametrize(
    ("asked", "reserved"),
    [(0.15, 1 / 6), (0.3, 1 / 3), (0.4, 0.5), (0.6, 1), (0.001, 0.001), (0.1, 0.1), (0.125, 0.125), (1, 1), (2, 2)],
)
def test_bundles_leave_no_rest_of_a_gpu(asked, reserved):
    config = swarm(cpus_per_peer=0.3, gpus_per_peer=asked, resources_per_peer={"TPU": asked, "link": 0.3})
    assert peer_bundle(config.swarm) == {"CPU": 0.3, "GPU": reserved, "TPU": reserved, "link": 0.3}


def test_fit_error_explains_that_peer_cannot_span_gpus_or_nodes():
    node = {"CPU": 8.0, "GPU": 2.0}
    assert fit_error_message(swarm(gpus_per_peer=0.4, num_peers=5), node) == (
        "swarm.num_peers=5 but the cluster has room for only 4 peers, because each needs 1 CPU and 0.4 GPUs and "
        "cannot span GPUs or nodes: lower swarm.num_peers or the resources per peer"
    )
    assert fit_error_message(swarm(cpus_per_peer=12, num_peers=1), node, node) == (
        "swarm.cpus_per_peer=12 but the largest node has 8, and a peer cannot span nodes: lower it"
    )


def test_exactly_fitting_swarm_is_accepted_despite_float_rounding():
    check_swarm_fits(swarm(cpus_per_peer=0.07, num_peers=100).swarm, [{"CPU": 7.0, "GPU": 0.0}])


def test_fit_check_rejects_swarm_exceeding_custom_resources():
    check_swarm_fits(swarm(num_peers=4, resources_per_peer={"fast_network": 1}).swarm, [A100, H100])
    line = fit_error_message(swarm(num_peers=5, resources_per_peer={"fast_network": 1}), A100, H100)
    assert line.endswith("lower swarm.num_peers or swarm.resources_per_peer.fast_network")


def test_local_fit_check_rejects_custom_resources_and_defers_gpu_check():
    assert "but the cluster has 0" in fit_error_message(
        swarm(num_peers=1, resources_per_peer={"link": 1}), local_machine_resources()
    )
    check_swarm_fits(swarm(num_peers=1, gpus_per_peer=1, accelerator_type="H100").swarm, [{"CPU": 2.0}])


@pytest.mark.parametrize(
    ("override", "fix"),
    [("swarm.resources_per_peer={GPU: 1}", "swarm.gpus_per_peer"), ("swarm.resources_per_peer={link: 0}", "0.001")],
)
def test_invalid_resources_per_peer_is_rejected(override, fix):
    with pytest.raises(ConfigError, match=fix):
        load(None, [override])
