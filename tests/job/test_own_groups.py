"""`gossip.groups` in a driver's run."""

import pytest

from tests.job.runs import train


def pairs_of(reports):
    return {tuple(sorted(each["group"])) for each in reports if each["outcome"] == "averaged"}


@pytest.mark.slow
def test_chain_is_bridged_after_a_death_and_whole_again_after_a_resume(ray, tmp_path):
    words = ["swarm.num_peers=3", "swarm.max_replacements=0", "checkpoint.every_steps=100"]
    words += ["gossip.groups=[[[0,1]], [[1,2]]]", "gossip.steps=10", "gossip.compression=4bit"]
    # The others must train on for the ten seconds that it takes to declare a peer dead.
    fault = "faults.plan=[{kind: kill, peer: 1, at_round: 6}]"
    run = train(tmp_path, *words, fault, "train.local_steps=5000", address=ray)
    earlier = run.events("RoundReport")
    assert pairs_of(earlier) == {(0, 1), (1, 2), (0, 2)}

    run = train(tmp_path, "swarm.num_peers=3", "faults.plan=[]", "train.local_steps=5200", "--resume", address=ray)
    assert pairs_of(run.events("RoundReport")[len(earlier) :]) == {(0, 1), (1, 2)}
