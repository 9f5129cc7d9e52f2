"""The settings that a joining peer must share with its swarm."""

import json
from concurrent.futures import Future

import pytest
from hivemind.utils import ValueWithExpiration, get_dht_time

from ray_gossip.config.loading import load
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.network.discovery import read_swarm_settings


def swarm_settings(*overrides):
    return SwarmSettings.from_config(load(None, overrides), run_id="a-run", has_driver=True)


@pytest.mark.parametrize(
    "words", [(), ("gossip.alpha=0.5",), ("swarm.num_peers=9", "data.batch_size=7"), ("optimizer.lr=1", "data.root=/x")]
)
def test_peers_may_differ_in_non_shared_settings(words):
    swarm_settings().check_config_matches(load(None, words))


@pytest.mark.parametrize(
    ("of_swarm", "own", "advice"),
    [
        ("gossip.group_size=4", "gossip.group_size=8", "give gossip.group_size=4"),
        ("gossip.seconds=5", "gossip.steps=20", "give gossip.seconds=5.0 gossip.steps=null"),
        ("data.shards=label_sorted", "seed=0", "give data.shards=label_sorted"),
    ],
)
def test_settings_mismatch_error_lists_values_to_use(of_swarm, own, advice):
    with pytest.raises(ConfigError, match=advice + "$"):
        swarm_settings(of_swarm).check_config_matches(load(None, [own]))


class OneRecord:
    """A fake DHT that holds one value, or hangs."""

    def __init__(self, value=None, *, hangs=False):
        self.value = value
        self.hangs = hangs

    def get(self, key, *, latest, return_future):
        future = Future()
        if not self.hangs:
            future.set_result(self.value and ValueWithExpiration(self.value, get_dht_time()))
        return future


def test_settings_round_trip_through_dht():
    dht = OneRecord(swarm_settings("gossip.steps=7").to_wire())
    assert read_swarm_settings(dht, within_s=1.0) == swarm_settings("gossip.steps=7")


UNREADABLE = ["no JSON", "{}", json.dumps(["a-run", "four", True, {}]), {b"a member": "its copy"}]


@pytest.mark.parametrize(
    ("dht", "says"),
    [
        *((OneRecord(value), "another version") for value in UNREADABLE),
        (OneRecord(), "no swarm"),
        (OneRecord(hangs=True), "did not answer"),
    ],
)
def test_missing_or_unreadable_settings_raise_error_with_reason(dht, says):
    with pytest.raises(SwarmError, match=says):
        read_swarm_settings(dht, within_s=0.0)
