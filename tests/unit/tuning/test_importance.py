"""Which key matters: made-up trials with a known effect run through the real searchers and schedulers."""

import random
from types import SimpleNamespace

import pytest

from ray_gossip.config.section import UNLIMITED
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.importance import hyperparameter_importance, scores_at_equal_steps
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.search import build_scheduler
from tests.unit.tuning.made_up import fate, results_of, run_made_up

NUM_EVALUATIONS = 9
RANGES = ("space.gossip.alpha.uniform=[0.1, 1]", "space.optimizer.lr.loguniform=[0.01, 0.1]")
GRIDS = ("space.gossip.alpha.grid=[0.25, 0.5, 1]", "space.optimizer.lr.grid=[0.01, 0.03, 0.1]")


def load(*words):
    length = ("train.local_steps=90", "train.eval_every=10", "tune.objectives=merged_loss", "tune.seeds=1")
    return sweeps.load(None, ["swarm.num_peers=8", "space.gossip.group_size.choice=[2, 4, 8]", *length, *words])


def losses_of(point, rng, *, effect=1.0):
    """Training lowers the loss far more than alpha does, which is the only key with an effect."""
    gap = effect * (1 - point["gossip.alpha"]) / 10
    return [10 / number + gap + rng.gauss(0, 0.003) for number in range(1, NUM_EVALUATIONS + 1)]


class Trial(SimpleNamespace):
    __hash__ = object.__hash__


def run_with_scheduler(sweep, rng, *, effect=1.0):
    scheduler = build_scheduler(sweep, max_steps=UNLIMITED, num_at_once=1, place="nowhere")
    controller = SimpleNamespace(get_live_trials=list)

    def fate_of(point):
        losses, trial = losses_of(point, rng, effect=effect), Trial(config=point, trial_id=str(rng.random()))
        scheduler.on_trial_add(controller, trial)
        for number, result in enumerate(results_of(sweep, fate(losses))[:-1], start=1):
            if scheduler.on_trial_result(controller, trial, result) == "STOP":
                return fate(losses[:number], end="stopped")
        return fate(losses)

    return run_made_up(sweep, fate_of)


@pytest.mark.thorough
@pytest.mark.parametrize("scheduler", ["none", "asha", "median"])
@pytest.mark.parametrize("searcher", ["grid", "random", "optuna"])
def test_only_the_key_with_an_effect_has_an_impact(searcher, scheduler):
    space = GRIDS if searcher == "grid" else (*RANGES, "tune.num_samples=20")
    sweep = load(*space, f"tune.searcher={searcher}", f"tune.scheduler={scheduler}")
    outcomes = run_with_scheduler(sweep, random.Random(0))
    assert any(each.end == "stopped_early" for each in outcomes) == (scheduler != "none")

    shares = hyperparameter_importance(sweep, outcomes)
    assert shares.pop("gossip.alpha") > 0.4
    assert shares == {"gossip.group_size": pytest.approx(0, abs=0.01), "optimizer.lr": pytest.approx(0, abs=0.01)}


def test_population_is_compared_by_the_values_with_which_it_began():
    space = ("swarm.num_peers=8", "space.optimizer.momentum.uniform=[0.5, 0.9]", *RANGES)
    sweep = sweeps.load(None, [*space, "tune={scheduler: pbt, objectives: merged_loss, perturb_steps: 20}"])
    rng, outcomes = random.Random(0), []
    points = sweep.sample_points()[0]
    for number, (first, last) in enumerate(zip(points, reversed(points), strict=True)):
        history = results_of(sweep, fate([*losses_of(first, rng)[:2], *[rng.random() for _ in range(7)]]))
        outcomes.append(Outcome(str(number), last, "finished", history[-1], history[:2], "", 0, first_point=first))

    shares = hyperparameter_importance(sweep, outcomes)
    assert shares.pop("gossip.alpha") > 0.4
    assert max(shares.values()) < 0.01
    assert scores_at_equal_steps(sweep, outcomes).name == "test loss at step 20"


def test_repeated_seeds_tell_the_effects_in_a_small_grid_from_noise():
    space = ("space.gossip.group_size.grid=[2, 4, 8]", "space.gossip.alpha.grid=[0.25, 1]")
    sweep = sweeps.load(None, ["swarm.num_peers=8", "tune.objectives=merged_loss", "tune.scheduler=none", *space])
    losses = {(2, 0.25): 1.03, (4, 0.25): 0.6, (8, 0.25): 1.23, (2, 1): 0.4, (4, 1): 0.21, (8, 1): 0.24}
    rng = random.Random(0)

    def fate_of(point):
        return fate([losses[point["gossip.group_size"], point["gossip.alpha"]] + rng.gauss(0, 0.03)])

    assert hyperparameter_importance(sweep, run_made_up(sweep, fate_of))["gossip.alpha"] > 0.4


def test_swept_seed_has_no_impact():
    sweep = sweeps.load(None, ["tune.objectives=merged_loss", GRIDS[0], "space.seed.grid=[0, 1, 2]"])
    outcomes = run_made_up(sweep, lambda point: fate([point["seed"] + point["gossip.alpha"]]))
    shares = hyperparameter_importance(sweep, outcomes)
    assert shares == {"gossip.alpha": pytest.approx(0.13, abs=0.01)}


def test_early_stopping_gives_no_key_an_impact():
    sweep = load(*RANGES, "tune.num_samples=20", "tune.scheduler=asha")
    assert not any(hyperparameter_importance(sweep, run_with_scheduler(sweep, random.Random(0), effect=0)).values())


@pytest.mark.parametrize("searcher", ["random", "optuna"])
def test_idle_key_is_not_varied(searcher):
    sweep = load(*RANGES, "space.gossip.min_group_size.choice=[2, 3, 4]", f"tune.searcher={searcher}")
    assert any("min_group_size is not varied" in each.text for each in sweep.sample_points()[1])
    outcomes = run_made_up(sweep)
    assert len(outcomes) == 10
    assert {each.point["gossip.min_group_size"] for each in outcomes} == {2}


def test_key_that_acts_with_only_some_values_of_another_is_varied():
    sweep = load("space.gossip.min_group_size.choice=[2, 3]", "space.gossip.matchmaking_s.choice=[null, 1]")
    assert sweep.idle_values(None) == {}


def test_optuna_does_not_train_a_stopped_setting_again():
    sweep = load("tune.searcher=optuna", "tune.scheduler=asha")
    assert len(run_made_up(sweep, lambda point: fate(end="stopped"))) <= 3
