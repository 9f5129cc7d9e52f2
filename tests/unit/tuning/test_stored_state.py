"""Tune's state file is read as plain JSON, also that of a sweep which has its figures only in pickles."""

import json
from types import SimpleNamespace

import pytest
from ray.tune.stopper import NoopStopper, TimeoutStopper
from ray.tune.utils.serialization import TuneFunctionEncoder

from ray_gossip.errors import ConfigError
from ray_gossip.tuning.stored import SearchState, read_tune_state


def write_state(folder, *, stopper, checkpoints=()):
    """Writes the state of one trial as Tune did before it had an entry of ours."""
    trial = {"custom_trial_name": "trial-002", "trial_id": "id", "config": {"seed": 1}, "status": "PAUSED"}
    manager = SimpleNamespace(paths=[f"/elsewhere/sweep/{each}" for each in checkpoints])
    metadata = {"last_result": {}, "num_failures": 1, "checkpoint_manager": manager}
    trial_data = [[json.dumps(trial), json.dumps(metadata, cls=TuneFunctionEncoder)]]
    state = {"trial_data": trial_data, "runner_data": {"_stopper": stopper}}
    (folder / "experiment_state-2026-01-01.json").write_text(json.dumps(state, cls=TuneFunctionEncoder))


def test_sweep_without_state_file_has_no_trials(tmp_path):
    assert read_tune_state(str(tmp_path)) == ([], SearchState())


def test_time_left_and_latest_checkpoint_are_taken_from_earlier_pickles(tmp_path):
    checkpoints = ["trial-002/checkpoint_000007", "trial-001/checkpoint_000003"]
    write_state(tmp_path, stopper=TimeoutStopper(12.5), checkpoints=checkpoints)
    (trial,), state = read_tune_state(str(tmp_path))
    assert (trial.name, trial.point, trial.num_failures) == ("trial-002", {"seed": 1}, 1)
    assert state == SearchState(time_left_s=12.5, checkpoints={"id": "trial-001/checkpoint_000003"})


def test_truncated_state_file_raises_instead_of_restarting_the_sweep(tmp_path):
    write_state(tmp_path, stopper=NoopStopper())
    (truncated := tmp_path / "experiment_state-2026-01-02.json").write_text('{"trial_data": [')
    with pytest.raises(ConfigError, match=r"2026-01-02\.json .*2026-01-01"):
        read_tune_state(str(tmp_path))

    truncated.unlink()
    assert read_tune_state(str(tmp_path))[1] == SearchState()
