"""A run advises one peer for each node where that pays."""

from dataclasses import replace

import pytest

from ray_gossip.config.loading import load
from ray_gossip.events.records import Notice
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.warnings.shared_links import peer_per_node_advice
from tests.unit.telemetry_records import report, started

SWARM = ["swarm.num_peers=4", "swarm.gpus_per_peer=1", "swarm.cpus_per_peer=2"]


def advice_of_run(*, nodes="aabb", overrides=(), num_long_rounds=60, blocked_s=0.0):
    """Peers report 60 rounds, one each second. The first all-reduces take half of that time."""
    observer = Observer(load(None, [*SWARM, *overrides]))
    records = [replace(started(peer), node=node) for peer, node in enumerate(nodes)]
    for number in range(60):
        times = {"allreduce_s": 0.5 if number < num_long_rounds else 0.01, "blocked_s": blocked_s}
        records += [replace(report(peer, number), wall_time=1000.0 + number, **times) for peer in range(4)]

    written = [each for record in records for each in observer.observe(record)]
    return [each.text for each in written if isinstance(each, Notice) and "each node" in each.text]


@pytest.mark.parametrize("run", [{}, {"overrides": ["gossip.steps=10"], "blocked_s": 0.5}])
def test_long_all_reduces_on_shared_links_give_advice_once(run):
    (advice,) = advice_of_run(**run)
    assert advice.endswith("set swarm.num_peers=2 swarm.gpus_per_peer=2 swarm.cpus_per_peer=4")


NO_GAIN = {
    "one node": {"nodes": "aaaa"},
    "a node for each peer": {"nodes": "abcd"},
    "unequal nodes": {"nodes": "aabc"},
    "a slow start": {"num_long_rounds": 4},
    "waits for a slow peer": {"num_long_rounds": 0, "blocked_s": 0.5},
    "rounds behind local steps": {"overrides": ["gossip.steps=10"]},
    "shared GPUs": {"overrides": ["swarm.gpus_per_peer=0.5"]},
    "no GPUs": {"overrides": ["swarm.gpus_per_peer=0"]},
}


@pytest.mark.parametrize("run", NO_GAIN.values(), ids=NO_GAIN)
def test_no_advice_where_one_peer_for_each_node_gains_nothing(run):
    assert advice_of_run(**run) == []


@pytest.mark.parametrize("override", ["swarm.min_peers=3", "swarm.processes_per_peer=1", "swarm.gpus_per_peer=0"])
def test_advised_overrides_keep_the_number_of_processes(override):
    advice = peer_per_node_advice(load(None, [*SWARM, override]), num_nodes=2, peers_per_node=2)
    merged = load(None, [*SWARM, override, *advice.split()[1:]])
    assert (merged.swarm.num_peers, merged.processes_per_peer) == (2, 2)
