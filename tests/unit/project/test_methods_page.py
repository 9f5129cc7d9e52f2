"""The variants of docs/methods.md are valid, and form the groups that the page describes."""

import pytest

from ray_gossip.config.loading import read_yaml, replace_values
from ray_gossip.config.schema import parse
from ray_gossip.config.unused_settings import setting_notices
from ray_gossip.driver.preflight import check_gossip_settings
from ray_gossip.mixing.schedule import groups_for_round
from tests.pages import blocks

(PAGE,) = (read_yaml(block.code) for block in blocks("yaml") if block.page == "docs/methods.md")
VARIANTS = PAGE["tune"]["variants"]


def config_of(name):
    return replace_values(parse({"swarm": PAGE["swarm"]}), VARIANTS[name])


@pytest.mark.parametrize("name", VARIANTS)
def test_variant_is_valid_and_adds_nothing_to_its_method(name):
    config = config_of(name)
    assert [*setting_notices(config), *check_gossip_settings(config)] == []
    assert not config.gossip.has_gain
    assert config.gossip.is_quantized == (name == "streaming_diloco")


@pytest.mark.parametrize(
    ("name", "groups_of_peer_5"),
    [
        ("moshpit", [(1, 5, 9, 13), (4, 5, 6, 7)] * 2),
        ("hypercube", [(5, 13), (1, 5), (5, 7), (4, 5)]),
        ("ring", [(4, 5), (5, 6)] * 2),
    ],
)
def test_variant_has_its_topology(name, groups_of_peer_5):
    gossip = config_of(name).gossip
    for round, group in enumerate(groups_of_peer_5):
        assert group in groups_for_round(gossip.schedule, round=round, num_members=16, group_size=gossip.group_size)
