"""A minimum of 2 is a quorum if the user has set it. Version 0.3.0 stored that value as its default."""

import pickle

import pytest

from ray_gossip.config import GossipConfig, parse
from ray_gossip.config.loading import dump
from ray_gossip.telemetry import read_run_config
from ray_gossip.tuning import sweep as sweeps

STORED = "gossip: {average: gradients, min_group_size: %d}\n"
SPACE = "space: {seed: {grid: [0]}}\n"


@pytest.mark.parametrize(("minimum", "quorum"), [(2, 1), (3, 3)])
def test_run_and_sweep_of_an_earlier_version_keep_their_quorum(tmp_path, minimum, quorum):
    (tmp_path / "config.yaml").write_text(STORED % minimum)
    (tmp_path / "sweep.yaml").write_text(STORED % minimum + SPACE)
    assert read_run_config(tmp_path).gossip.quorum == quorum
    assert sweeps.load_saved_sweep(str(tmp_path)).base.gossip.quorum == quorum


def test_minimum_of_two_stays_a_quorum_when_it_is_stored(tmp_path):
    config = parse({"gossip": {"average": "gradients", "min_group_size": 2}})
    (tmp_path / "config.yaml").write_text(dump(config))
    (tmp_path / "typed.yaml").write_text(STORED % 2 + SPACE)
    (tmp_path / "sweep.yaml").write_text(sweeps.load(tmp_path / "typed.yaml", []).dump())

    assert read_run_config(tmp_path).gossip.quorum == 2
    assert sweeps.load_saved_sweep(str(tmp_path)).base.gossip.quorum == 2
    assert pickle.loads(pickle.dumps(config)).gossip.quorum == 2
    assert GossipConfig(average="gradients").quorum == 1
