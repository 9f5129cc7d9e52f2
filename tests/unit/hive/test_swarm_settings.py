"""The settings that a joining peer must share with its swarm."""

import json
from concurrent.futures import Future

import pytest
from hivemind.utils import ValueWithExpiration, get_dht_time

from ray_gossip import config
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.gossip.identity import SwarmSettings
from ray_gossip.hive.swarm_settings import read_swarm_settings


def swarm_settings(*overrides):
    return SwarmSettings.from_config(config.load(None, overrides), run_id="a-run", has_driver=True)


@pytest.mark.parametrize(
    "words", [(), ("gossip.alpha=0.5",), ("swarm.num_peers=9", "data.batch_size=7"), ("optimizer.lr=1", "data.root=/x")]
)
def test_peers_may_differ_in_non_shared_settings(words):
    swarm_settings().check_config_matches(config.load(None, words))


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
        swarm_settings(of_swarm).check_config_matches(config.load(None, [own]))


class OneRecord:
    """A fake DHT with one copy of the settings per seed. It can also hang."""

    def __init__(self, *copies, holds_s=60.0, hangs=False):
        expires = get_dht_time() + holds_s
        self.copies = {b"%d" % number: ValueWithExpiration(copy, expires) for number, copy in enumerate(copies)}
        self.hangs = hangs

    def get(self, key, *, latest, return_future):
        future = Future()
        if not self.hangs:
            future.set_result(ValueWithExpiration(self.copies, get_dht_time()) if self.copies else None)
        return future


def test_settings_round_trip_through_dht():
    dht = OneRecord(swarm_settings("gossip.steps=7").to_wire())
    assert read_swarm_settings(dht, within_s=1.0) == swarm_settings("gossip.steps=7")


UNREADABLE = ["no JSON", "{}", json.dumps(["a-run", "four", True, {}])]


@pytest.mark.parametrize(
    ("copies", "more", "says"),
    [
        *(([wire], {}, "another version") for wire in UNREADABLE),
        ([swarm_settings().to_wire()], {"holds_s": 3600.0}, "no swarm"),  # ignored because of its lifetime
        ([], {}, "no swarm"),
        ([], {"hangs": True}, "did not answer"),
    ],
)
def test_missing_or_unreadable_settings_raise_error_with_reason(copies, more, says):
    with pytest.raises(SwarmError, match=says):
        read_swarm_settings(OneRecord(*copies, **more), within_s=1.0 if says == "another version" else 0.0)


@pytest.mark.parametrize(
    "lie", [swarm_settings("gossip.steps=8").to_wire(), *UNREADABLE, 7, None, [swarm_settings().to_wire()]]
)
def test_conflicting_settings_copies_are_resolved_by_majority(lie):
    wire = swarm_settings("gossip.steps=7").to_wire()
    for copies in ([lie, wire, wire], [wire, wire, lie]):
        dht = OneRecord(*copies)
        assert read_swarm_settings(dht, within_s=1.0) == swarm_settings("gossip.steps=7")
