"""What the state of a run says about work that was done before it was resumed or stopped."""

from dataclasses import replace
from pathlib import Path

import pytest

from ray_gossip.events.records import PeerDone, RunResumed, SampleCounts, Saved
from ray_gossip.telemetry.state.summary import summarize
from ray_gossip.telemetry.state.swarm_state import SwarmState
from tests.unit.telemetry_records import a_swarm, fold, progress, started


def test_run_that_resumes_with_local_steps_forgets_the_shared_work_that_it_had_asked_for():
    state = SwarmState(peers=[0], total_steps=10)
    fold(state, [started(0), replace(progress(0, 10), work=SampleCounts(asked=10**6, done=320, trained=320))])
    fold(state, [RunResumed(peer_index=-1, wall_time=0, local_step=10, num_peers=1), replace(started(0), samples=320)])
    summary = summarize(
        state, run_id="a", engine="gossip", started_at=0, ended_at=1, run_dir=Path(), model=None, samples_per_step=32
    )
    assert (summary["samples_asked"], summary["samples_skipped"]) == (320, 0)


@pytest.mark.parametrize(
    ("change", "is_saved"), [({}, True), ({"local_step": 9}, False), ({"mark": 12}, False), ({"cause": "full"}, False)]
)
def test_checkpoint_holds_all_training_only_if_each_peer_has_saved_its_last_step(change, is_saved):
    state, saved = a_swarm(2), Saved(peer_index=0, wall_time=0, mark=11, local_step=10, samples=320)
    fold(state, [saved, replace(saved, peer_index=1, **change), PeerDone(peer_index=0, wall_time=0, local_step=10)])
    assert not state.is_all_training_in_checkpoint(11)
    fold(state, [PeerDone(peer_index=1, wall_time=0, local_step=10)])
    assert state.is_all_training_in_checkpoint(11) == is_saved
