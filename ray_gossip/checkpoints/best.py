"""Selects the checkpoints that `checkpoint.best_by` keeps."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from ray_gossip.checkpoints.manifest import Manifest
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError

_USUAL_DIRECTIONS = {
    **dict.fromkeys(("loss", "error", "perplexity", "ppl", "mse", "rmse", "mae", "wer"), "min"),
    **dict.fromkeys(("accuracy", "acc", "f1", "auc", "bleu", "reward"), "max"),
}


def check_best_by_metric_is_measured(config: Config) -> None:
    """Raises ConfigError if the built-in loop does not measure the metric. A user's loop may report any."""
    best_by, train = config.checkpoint.best_by, config.train
    if best_by is None or train.loop is not None:
        return
    known = ["loss", *train.metric_names] if train.loss == "mse" else ["accuracy", "loss", *train.metric_names]
    name = best_by.partition(":")[2]
    if name not in known:
        raise ConfigError(f"checkpoint.best_by={best_by}: there is no metric {name}; name one of {', '.join(known)}")


def objective_with_usual_direction(objective: str) -> str:
    """Returns max:NAME or min:NAME in the direction that NAME suggests. Returns `objective` if it suggests none."""
    name = objective.partition(":")[2]
    words = re.findall(r"[a-z0-9]+", name.lower())
    directions = {_USUAL_DIRECTIONS[word] for word in words if word in _USUAL_DIRECTIONS}
    is_clear = len(directions) == 1 and not {"neg", "negative"}.intersection(words)
    return f"{directions.pop()}:{name}" if is_clear else objective


def best_checkpoint_candidates(best_by: str, manifests: Sequence[Manifest]) -> list[Manifest]:
    """Returns the checkpoints that may be the best: all while none has the metric, and both ends if in doubt.

    Of checkpoints with the same value it takes the first, which was saved soonest after that value was measured.
    """
    name = best_by.partition(":")[2]
    scored = [manifest for manifest in manifests if name in manifest.metrics]
    if not scored:
        return list(manifests)
    choices = [
        max if objective.startswith("max:") else min for objective in {best_by, objective_with_usual_direction(best_by)}
    ]
    return [choose(scored, key=lambda manifest: manifest.metrics[name]) for choose in choices]


def explain_why_best_checkpoint_is_unknown(
    best_by: str, measured: Mapping[str, float], kept: Sequence[Manifest]
) -> str:
    """Returns why more than one checkpoint is kept as the best, or "" if the best is known."""
    name = best_by.partition(":")[2]
    if any(name in manifest.metrics for manifest in kept):
        usual = objective_with_usual_direction(best_by)
        return f"did you mean {usual}? The best checkpoint by each is kept" if usual != best_by else ""
    if name in measured:
        return f"{name} is {measured[name]}; all checkpoints are kept until it is finite"
    others = f"only {', '.join(sorted(measured))}" if measured else "nor has any other metric"
    return f"{name} has not been reported so far, {others}; all checkpoints are kept until it is"
