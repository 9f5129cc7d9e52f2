"""The `emulate:` section."""

import math

import pytest

from ray_gossip.cli.standalone import single_peer_config
from ray_gossip.config.loading import load
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError


@pytest.mark.parametrize("value", ["1Gbit", 0, -1, [], True, [1, True], [1, "x"], [[1]], [1, None], {}, math.nan])
@pytest.mark.parametrize("key", ["mbit_per_s", "slowdown"])
def test_bad_value_gets_one_line(key, value):
    with pytest.raises(ConfigError, match=rf"^emulate\.{key}: got .+; give a .+, or a list with one for each peer$"):
        parse({"emulate": {key: value}})


def test_list_needs_one_value_for_each_peer():
    with pytest.raises(ConfigError, match="slowdown is a list of 2, but the swarm starts with 3 peers"):
        load(overrides=["swarm.num_peers=3", "emulate.slowdown=[1,3]"])


def test_list_repeats_for_peers_that_join():
    saved = single_peer_config(load(overrides=["emulate.slowdown=[1,3]"])).model_dump()
    emulate = parse(saved).emulate
    assert [emulate.value_of_peer("slowdown", index) for index in range(5)] == [1, 3, 1, 3, 1]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"mbit_per_s": None}, ""),
        ({"latency_ms": 0, "slowdown": [1, 1]}, ""),
        ({"mbit_per_s": 100, "slowdown": [1, 2.5]}, "emulate.mbit_per_s=100 emulate.slowdown=[1,2.5]"),
    ],
)
def test_only_values_with_an_effect_count(values, text):
    emulate = parse({"emulate": values}).emulate
    assert (emulate.describe(), emulate.is_enabled) == (text, bool(text))


@pytest.mark.parametrize("key", ["mbit_per_s", "latency_ms"])
def test_hivemind_engine_refuses_link(key):
    with pytest.raises(ConfigError, match=f"emulate.{key} needs engine=gossip"):
        parse({"engine": "hivemind", "emulate": {key: 10}})
