"""`gossip.groups` with each kind of pace. `swarm/protocol/test_own_groups.py` fits the lists to changing members."""

import pytest

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training

pytestmark = pytest.mark.thorough

TWO_SITES = [[[0, 1], [2, 3]], [[0, 1], [2, 3]], [[1, 2]]]
STAR = [[[0, 1]], [[0, 2]], [[0, 3]]]
PACES = [{}, {"steps": 2}, {"steps": 2, "delay": 1, "compression": "4bit"}]


@pytest.mark.parametrize("gossip", [*PACES, {"steps": 2, "fragments": 2}], ids=str)
@simulated
def test_peers_meet_as_listed_and_sit_out_the_other_rounds(gossip):
    training = Training([1.0] * 4, groups=TWO_SITES, **gossip)
    training.run(18)
    for trainer in training.trainers:
        assert len(trainer.reports) > 6
        for report in trainer.reports:
            listed = TWO_SITES[report.round // gossip.get("fragments", 1) % 3]
            assert [*report.group] == next((group for group in listed if trainer.index in group), [trainer.index])


@pytest.mark.slow
@pytest.mark.parametrize("gossip", PACES, ids=str)
@simulated
def test_star_stays_connected_when_its_centre_dies_and_a_peer_joins(gossip):
    training = Training([1.0, 1.0, 1.2, 2.0], groups=STAR, **gossip)
    training.run(8)
    training.machines[0].kill()
    training.run(5)
    training.add(1.0)
    training.run(60)

    since_s = training.now_s - 20
    assert training.outcomes_since(since_s) == {("averaged", ())}
    groups = [{*each.group} for trainer in training.living for each in trainer.reports_since(since_s)]
    assert set.intersection(*groups), "another peer is the centre"
    assert set.union(*groups) == {each.index for each in training.living}
