"""`gossip.groups`: what is refused, and how the groups follow the members."""

import itertools
import re

import pytest

from ray_gossip.config.loading import dump, load
from ray_gossip.driver.preflight import check_configs, check_gossip_settings, raise_first_fatal_finding
from ray_gossip.errors import ConfigError
from ray_gossip.mixing.forecast import forecast
from ray_gossip.mixing.own_groups import fit_own_groups
from tests.unit.swarm.protocol.test_own_groups import CUBE, STAR, TWO_SITES, reached_from, ring


def parsed(groups):
    return load(overrides=[f"gossip.groups={groups}"]).gossip.groups


def fit(groups, indices):
    rounds = fit_own_groups(parsed(groups), indices)
    return [[[indices[position] for position in group] for group in groups if len(group) > 1] for groups in rounds]


@pytest.mark.parametrize(
    ("groups", "other", "message"),
    [
        *(
            (groups, "", "expected a list of rounds")
            for groups in ("ring", 2, [], [[]], [[0, 1]], [[[[0, 1]]]], [[[0, -1]]], [[[0, 1.5]]], "[[[0, true]]]")
        ),
        ([[[0, 1], [1, 2, 3]]], "", "peer 1 is listed 2 times in round 0"),
        ([[[0, 1, 2, 3]], [[0], [1]]], "", "nobody averages in round 1"),
        ([[[1, 2, 3, 4]]], "", "peer 0 is in no group"),
        ([[[0, 1, 10**15]]], "", "peer 2 is in no group"),
        ([[[0, 1], [2, 3]]], "", "no chain of groups leads from peer 0 to peer 2"),
        ([[[0, 1, 2, 3]]] * 9, "", "list at most 8"),
        (ring(4), "swarm.num_peers=3", "lists the peers 0 to 3, but swarm.num_peers is 3"),
        (ring(4), "swarm.num_peers=5", "lists the peers 0 to 3, but swarm.num_peers is 5"),
        (ring(4), "gossip.schedule=ring", "both choose the groups"),
        (ring(4), "gossip.group_size=1", "contradicts group_size=1"),
        (ring(4), "gossip.robust=clip", "has a group of 2"),
        (ring(4), "engine=hivemind", "needs engine=gossip"),
    ],
    ids=str,
)
def test_bad_groups_get_one_line_before_the_run(groups, other, message):
    overrides = [f"gossip.groups={groups}", *other.split()]
    with pytest.raises(ConfigError, match=re.escape(message)) as raised:
        raise_first_fatal_finding(check_configs([load(overrides=overrides)], address=None))
    assert "groups" in str(raised.value)
    assert "\n" not in str(raised.value)


def test_groups_are_saved_with_the_config(tmp_path):
    config = load(overrides=[f"gossip.groups={TWO_SITES}"])
    (tmp_path / "config.yaml").write_text(dump(config))
    assert load(tmp_path / "config.yaml") == config


def test_minimum_group_size_is_compared_with_the_listed_groups():
    (finding,) = check_gossip_settings(load(overrides=[f"gossip.groups={ring(4)}", "gossip.min_group_size=3"]))
    assert "gossip.groups the largest has 2" in finding.problem


def test_death_changes_only_the_groups_of_the_dead_peer():
    assert fit(ring(6), (0, 1, 3, 4, 5)) == [[[0, 1], [4, 5]], [[0, 5], [3, 4]]]


def test_bridge_replaces_the_only_link_between_two_sites():
    assert fit(TWO_SITES, (0, 1, 3, 4, 5)) == [[[0, 1], [3, 4, 5]], [[0, 1], [3, 4, 5]], [[0, 3]]]


def test_newcomers_take_vacant_places_and_then_share_one():
    assert fit(ring(4), (0, 1, 3, 4, 5)) == [[[0, 1, 5], [3, 4]], [[0, 3], [1, 4, 5]]]


@pytest.mark.parametrize("groups", [STAR, TWO_SITES, CUBE, ring(8)], ids=["star", "sites", "cube", "ring"])
def test_any_members_are_partitioned_and_connected(groups):
    listed = parsed(groups)
    for size in range(1, 11):
        for indices in itertools.combinations([*range(9), 5_000_123], size):
            rounds = fit_own_groups(listed, indices)
            assert [sorted(itertools.chain(*each)) for each in rounds] == [[*range(size)]] * len(listed)
            assert len(reached_from(0, [*itertools.chain(*rounds)])) == size


def test_forecast_of_a_listed_hypercube_is_that_of_the_grid():
    listed = forecast(schedule=parsed(CUBE[::-1]), num_peers=8, group_size=2)
    assert listed == forecast(schedule="grid", num_peers=8, group_size=2)
