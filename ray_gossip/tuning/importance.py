"""Estimates how much each swept key matters."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from importlib.util import find_spec

from ray_gossip.tuning.metrics import comparable_objective_value
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.points import is_spared
from ray_gossip.tuning.settings import COST_OBJECTIVES
from ray_gossip.tuning.sweep import Sweep

_MIN_TRIALS = 6  # with fewer trials, importances are noise


def hyperparameter_importance(sweep: Sweep, outcomes: Sequence[Outcome]) -> dict[str, float]:
    """Returns each key's share of the variance between trials (fANOVA), largest first.

    Returns nothing if there are too few trials, if they do not differ, or if Optuna is not installed. The same holds
    for several variants or conditions, whose variance would count for the keys.
    """
    objective = sweep.settings.tune.objectives[0]
    ends = ("finished",) if objective in COST_OBJECTIVES else ("finished", "stopped_early")
    varied = [outcome for outcome in outcomes if outcome.end in ends and not is_spared(outcome.point)]
    scored = [(outcome.point, comparable_objective_value(objective, outcome.metrics)) for outcome in varied]
    scored = [(point, value) for point, value in scored if math.isfinite(value)]
    is_enough = len(scored) >= _MIN_TRIALS and len({value for _, value in scored}) > 1
    if not is_enough or len(sweep.contests) > 1 or find_spec("optuna") is None:
        return {}
    import optuna

    from ray_gossip.tuning.optuna_search import add_result

    study = optuna.create_study()
    for point, value in scored:
        add_result(study, sweep.space_of(sweep.variants[0]), point, [value])
    evaluator = optuna.importance.FanovaImportanceEvaluator(seed=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        shares: dict[str, float] = optuna.importance.get_param_importances(study, evaluator=evaluator)
    return shares
