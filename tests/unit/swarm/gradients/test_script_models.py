"""Where an iteration begins in a script with several models."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from ray_gossip.swarm.gradients.script_models import ScriptModel, ScriptModels


def mark_beginnings(steps):
    """Takes a step of the model with each letter. Returns the letters, as capitals where a peer could join."""
    script, models, marked = ScriptModels(), {name: ScriptModel() for name in steps}, ""
    script.models.update(models.values())
    for name in steps:
        marked += name.upper() if script.begin_round(models[name]) else name
        models[name].num_steps += 1
    return marked


@pytest.mark.parametrize("iteration", ["D", "DG", "DddG", "AaBbC", "DGg"])
def test_only_first_round_of_each_model_begins_an_iteration(iteration):
    assert mark_beginnings(iteration.lower() * 5).endswith(iteration * 3)


def test_peers_can_join_after_the_last_model_has_stopped_training():
    assert "D" in mark_beginnings("dg" + "d" * 60)[-20:]


def test_deleted_model_no_longer_ends_iterations():
    script, model = ScriptModels(), ScriptModel()
    script.begin_round(model)
    script.begin_round(ScriptModel())
    model.num_steps += 1
    assert script.begin_round(model)


def test_each_thread_has_its_own_models():
    assert ScriptModels.of_this_thread() is ScriptModels.of_this_thread()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(ScriptModels.of_this_thread).result().id != ScriptModels.of_this_thread().id
