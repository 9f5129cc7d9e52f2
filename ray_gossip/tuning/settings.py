"""The `tune:` section of a sweep's config. Imports nothing heavy."""

from __future__ import annotations

import math
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.schema import Config
from ray_gossip.config.section import Args, Count, Positive, Section
from ray_gossip.text import did_you_mean_suffix
from ray_gossip.tuning.target import Score, Target
from ray_gossip.tuning.variants import parse_variants

Objective = str  # one of OBJECTIVES, or max:NAME or min:NAME of a reported metric
OBJECTIVES: tuple[Objective, ...] = (
    "merged_accuracy",
    "merged_loss",
    "seconds_to_target",
    "bytes_to_target",
    "bytes_sent",
    "train_s",
    "peer_accuracy",
)
BaselineName = Literal["ddp", "all", "no_averaging", "hivemind", "one_peer"]

TARGET_OBJECTIVES = frozenset[Objective](("seconds_to_target", "bytes_to_target"))
TIME_OBJECTIVES = frozenset[Objective](("seconds_to_target", "train_s"))
ACCURACY_OBJECTIVES = frozenset[Objective](("merged_accuracy", "peer_accuracy"))
EVALUATION_OBJECTIVES = ACCURACY_OBJECTIVES | {"merged_loss"}
COST_OBJECTIVES = frozenset[Objective](("bytes_sent", "train_s"))  # these grow with each local step
_DIRECTIONS = ("max", "min")
RESERVED_BY_TUNE = frozenset(  # the keys of a result that Tune reserves
    (
        *("config", "date", "done", "experiment_tag", "hostname", "iterations_since_restore", "node_ip", "pid"),
        *("should_checkpoint", "time_since_restore", "time_this_iter_s", "time_total_s", "timestamp"),
        *("training_iteration", "trial_id"),
    )
)
STOPPING = ("asha", "median")  # the values of tune.scheduler that stop trials
UNDECIDED = ("none", "auto")  # the values of tune.scheduler that do not stop trials, or not yet


def is_user_metric(objective: Objective) -> bool:
    """Returns whether the objective is one of the user's own metrics."""
    return ":" in objective


def objective_metric_name(objective: Objective) -> str:
    """Returns the objective's key in a trial's results."""
    return objective.partition(":")[2] if is_user_metric(objective) else objective


def is_maximized(objective: Objective) -> bool:
    return objective in ("merged_accuracy", "peer_accuracy") or objective.startswith("max:")


def _to_score(objective: Objective, split: str) -> Score:
    name = objective_metric_name(objective)
    if is_user_metric(objective):
        return Score(name, name, name, is_maximized(objective))
    kind = "accuracy" if objective in ACCURACY_OBJECTIVES else "loss"
    return Score(f"{split} {kind}", f"peer_{kind}", f"merged_{kind}", is_maximized(objective))


def describe_run_length(config: Config) -> str:
    """Returns the key that sets the length of the built-in loop, with its value."""
    if config.train.epochs is None:
        return config.train.length_setting
    return f"the {config.num_swarm_steps} steps of {config.train.length_setting}"


class TuneConfig(Section):
    """How the space is searched."""

    variants: dict[str, Args] = Field(default_factory=dict)
    """The methods to compare, each a name with its keys: {gossip: {}, pairs: {gossip.group_size: 2}}. Each variant is
    combined with the whole space, and its own keys win. A value may be a distribution, such as {grid: [5, 20]}, which
    only this variant sweeps. docs/methods.md has the keys of published methods."""
    searcher: Literal["random", "grid", "optuna"] = "random"
    """How points are chosen. random: `num_samples` distinct draws. grid: all combinations; the space must have no
    ranges. optuna: each point is chosen from the results so far; needs the package optuna, and pays off from about 20
    trials."""
    num_samples: int = Field(10, ge=1, le=2000)
    """Number of trials for searcher=random and optuna, 1 or more. Each draw is tried with all combinations of the
    `grid` keys. For scheduler=pbt it is the population size; use at least 4, so that there are quarters."""
    scheduler: Literal["auto", "asha", "median", "pbt", "none"] = "auto"
    """What happens to trials whose score is poor among those of their variant and condition. auto: asha if these are
    at least 3 x `reduction`, they are long enough to compare, `seed` is not swept, because a mean over seeds needs all
    of them, and the first objective is no cost to a target, because a poor score at a step may come earliest; otherwise
    none. asha: stops trials that are not in the best 1/`reduction` so far, at `grace_steps` and at each `reduction`
    times later step. median: stops trials below the median of the others. pbt: population based training; every
    `perturb_steps`, a trial in the worst quarter continues from one in the best quarter with perturbed values; use it
    for values that should change during a run, such as the learning rate. none: all trials finish; use it for few or
    short trials."""
    grace_steps: Positive | None = None
    """Local steps before a trial can be stopped or continue from another; unset: an eighth of the run, but at
    least train.eval_every. Raise it if good settings start slowly."""
    perturb_steps: Positive | None = None
    """For scheduler=pbt, the local steps between two comparisons; unset: `grace_steps`. Continuing from another trial
    restarts the swarm, which takes seconds, so keep the interval much longer than that."""
    reduction: int = Field(3, ge=2, le=1000)
    """For scheduler=asha, one in this many trials continues at each rung; 2 or more."""
    objectives: tuple[Objective, ...] = Field(("merged_accuracy",), min_length=1)
    """One or more metrics to optimize. The first one picks the best trial; with several, the report also shows the
    Pareto front. merged_accuracy, merged_loss: of the averaged model. peer_accuracy: the mean over the peers' own
    models. seconds_to_target, bytes_to_target: the cost until the peers' mean score, or finally the averaged model's,
    reaches `target_accuracy` or `target_loss`. bytes_sent, train_s: total bytes and seconds of training. max:NAME,
    min:NAME: maximize or minimize the mean over the peers of a metric from train.metrics, or from peer.report in your
    own loop. A train.loop has only the costs and its own metrics."""
    target_accuracy: float | None = Field(None, gt=0, le=1e15)
    """The accuracy that seconds_to_target and bytes_to_target wait for, in (0, 1]. For a train.loop, it is a
    value of the first max:NAME in `objectives`, or else of its metric accuracy."""
    target_loss: float | None = Field(None, ge=-1e15, le=1e15)
    """The loss to reach, instead of an accuracy. For a train.loop, it is a value of the first min:NAME in
    `objectives`, or else of its metric loss."""
    stop_at_target: bool = False
    """End each trial when it reaches the target. It then has no averaged model, and --resume takes no harder target."""
    baselines: tuple[BaselineName, ...] = ()
    """Extra trials with the config's own values, which are never stopped early. ddp: computes DDP's updates, on one
    peer that accumulates the batches of all, or for an own loop or skewed shards on peers that average gradients. Its
    bytes and seconds are calculated, and with `variants` it tries the swept values too. all: one group of all peers.
    no_averaging: peers train alone until the end. hivemind: engine=hivemind. one_peer: a single peer with its own
    batch, on all data. With a target, it tries the swept values, may train on as many samples as the whole swarm, and
    gives each method its speedup."""
    seeds: int = Field(3, ge=1, le=100)
    """The three leading settings, the best of each variant or else the config's own, and the baselines end up with
    this many seeds each, so that the report can tell a gain from noise. 1, and scheduler=pbt: nothing is repeated. To
    give every setting and baseline several seeds, add seed: {grid: [0, 1, 2]} to the space. It replaces this key."""
    max_concurrent: Positive | None = None
    """Maximum number of trials that run at once; unset: as many as fit into the cluster, but one if the first
    objective is a time and a peer reserves less than a whole CPU or GPU."""
    time_budget_s: float | None = Field(None, ge=0.001, le=1e8)
    """Seconds after which all trials are stopped; unset: no limit."""
    max_failures: Count = 1
    """How often a trial restarts after its driver died or raised an error. Lost peers fail a trial only if none is
    left. A trial that has diverged never restarts. After an error of its config or a lack of memory, only --resume
    restarts it."""

    @field_validator("objectives", "baselines", mode="before")
    @classmethod
    def _as_tuple(cls, value: Any) -> Any:
        return (value,) if isinstance(value, str) else value

    @field_validator("variants", mode="before")
    @classmethod
    def _parse_variants(cls, tree: Any) -> Any:
        return parse_variants(tree)

    @field_validator("objectives")
    @classmethod
    def _check_objective_names(cls, values: tuple[str, ...]) -> tuple[str, ...]:
        for value in values:
            direction, _, name = value.partition(":")
            if name in RESERVED_BY_TUNE:
                raise ValueError(f"{value}: Tune reserves the name {name}; report the metric under another name")
            if value not in OBJECTIVES and not (direction in _DIRECTIONS and name.strip()):
                hint = did_you_mean_suffix(value, OBJECTIVES)
                raise ValueError(f"{value} is not one of {', '.join(OBJECTIVES)}, max:NAME or min:NAME{hint}")
        return values

    @field_validator("objectives", "baselines")
    @classmethod
    def _check_no_duplicates(cls, values: tuple[str, ...]) -> tuple[str, ...]:
        for value in values:
            if values.count(value) > 1:
                raise ValueError(f"{value} is listed twice; remove one")
        return values

    @model_validator(mode="after")
    def _check_consistent(self) -> TuneConfig:
        affected = [objective for objective in self.objectives if objective in TARGET_OBJECTIVES]
        if affected and self.target_accuracy is None and self.target_loss is None:
            raise ValueError(f"objectives={affected[0]} needs tune.target_accuracy or tune.target_loss; set one")
        if self.target_accuracy is not None and self.target_loss is not None:
            raise ValueError("target_accuracy and target_loss are both set; keep one of them")
        for name in self.variants.keys() & {*self.baselines}:
            raise ValueError(f"{name} is both a variant and a baseline; give the variant another name")
        self._check_scheduler()
        if self.stop_at_target:
            self._check_can_stop_at_target()
        if self.searcher == "optuna" and self.scheduler == "pbt":
            raise ValueError(
                "searcher=optuna needs fixed values, but scheduler=pbt changes them during a trial; use searcher=random"
            )
        return self

    def _check_can_stop_at_target(self) -> None:
        if self.objectives[0] not in TARGET_OBJECTIVES:
            raise ValueError(
                "stop_at_target needs a cost as the first objective; set tune.objectives=seconds_to_target"
            )
        for objective in self.objectives:
            if objective not in TARGET_OBJECTIVES and not is_user_metric(objective):
                raise ValueError(f"objectives={objective} needs whole trials; remove it, or stop_at_target")
        if self.scheduler == "pbt":
            raise ValueError("stop_at_target would end the trials that scheduler=pbt copies; remove one of them")

    def _check_scheduler(self) -> None:
        """Raises ValueError if a key is set that this scheduler does not use."""
        used_by = {
            "perturb_steps": ("pbt",),
            "reduction": ("asha", "auto"),
            "grace_steps": ("asha", "median", "pbt", "auto"),
        }
        for key, schedulers in used_by.items():
            is_set = getattr(self, key) != TuneConfig.model_fields[key].default
            if is_set and self.scheduler not in schedulers:
                raise ValueError(f"{key} is for scheduler={schedulers[0]}, not {self.scheduler}; remove it")


class SweepConfig(Config):
    """The config of a run, plus the settings of the sweep that varies it."""

    tune: TuneConfig = TuneConfig()

    @model_validator(mode="after")
    def _check_evaluates_during_training(self) -> SweepConfig:
        is_compared = self.train.loop is None and self.tune.scheduler not in UNDECIDED
        if is_compared and self.train.eval_every >= (self.num_swarm_steps or math.inf):
            raise ValueError(
                f"tune.scheduler={self.tune.scheduler} compares evaluations during training, but "
                f"train.eval_every={self.train.eval_every} is not below {describe_run_length(self)}; "
                "lower train.eval_every, or set tune.scheduler=none"
            )
        return self

    @model_validator(mode="after")
    def _check_objectives_available(self) -> SweepConfig:
        if self.train.loop is not None:
            return self._check_user_loop_compatible()
        for objective in filter(is_user_metric, self.tune.objectives):
            if (metric := objective_metric_name(objective)) not in self.train.metric_names:
                known = [*OBJECTIVES, *(f"{objective[:3]}:{name}" for name in self.train.metric_names)]
                raise ValueError(
                    f"tune.objectives={objective}: there is no {metric} in train.metrics; add it, or name one of "
                    f"{', '.join(known)}"
                )
        if (self.tune.target_accuracy or 0) > 1:
            raise ValueError(f"tune.target_accuracy={self.tune.target_accuracy:g} is above 1; write 0.9 for 90 %")
        if self.train.loss == "mse" and (problem := self.needs_accuracy("train.loss=mse")):
            raise ValueError(problem)
        return self

    def _check_user_loop_compatible(self) -> SweepConfig:
        """Raises ValueError for settings that need built-in evaluation or a known length, which a user's loop lacks."""
        scheduler = self.tune.scheduler
        objectives = self.tune.objectives
        affected = [objective for objective in objectives if objective in EVALUATION_OBJECTIVES]
        if affected:
            raise ValueError(
                f"tune.objectives={affected[0]} needs the built-in evaluation, which train.loop replaces; name a "
                "metric that the loop reports, such as tune.objectives=max:accuracy"
            )
        if scheduler == "pbt":
            raise ValueError("tune.scheduler=pbt cannot copy the state of a train.loop; use asha, median or none")
        if scheduler not in UNDECIDED and not is_user_metric(self.scheduler_objective):
            raise ValueError(
                f"tune.scheduler={scheduler} needs a metric that train.loop reports; add one to tune.objectives, "
                "such as max:accuracy, or set tune.scheduler=none"
            )
        if scheduler not in UNDECIDED and self.tune.grace_steps is None:
            raise ValueError(
                f"tune.scheduler={scheduler} does not know the length of train.loop; set tune.grace_steps, or "
                "tune.scheduler=none"
            )
        return self

    @model_validator(mode="after")
    def _check_scheduler_steps_fit_run(self) -> SweepConfig:
        for key in ("grace_steps", "perturb_steps"):
            steps: int | None = getattr(self.tune, key)
            if self.train.loop is None and steps is not None and steps > (self.num_swarm_steps or math.inf):
                raise ValueError(
                    f"tune.{key}={steps} is above {describe_run_length(self)}, so no trial could ever "
                    "be stopped or changed; lower it, or set tune.scheduler=none"
                )
        return self

    def needs_accuracy(self, task: str) -> str:
        """Returns the error for a task without an accuracy, or "" if no objective needs one."""
        for objective in self.tune.objectives:
            if self._quality_behind(objective) in ACCURACY_OBJECTIVES:
                fix = "tune.target_loss" if objective in TARGET_OBJECTIVES else "tune.objectives=merged_loss"
                return f"tune.objectives={objective} needs an accuracy, and {task} has none; set {fix}"
        return ""

    @property
    def user_objectives(self) -> list[Objective]:
        """The user's metrics that the objectives need, including that of a target."""
        return [*dict.fromkeys(filter(is_user_metric, map(self._quality_behind, self.tune.objectives)))]

    @property
    def target(self) -> Target | None:
        value = self.tune.target_accuracy if self.tune.target_loss is None else self.tune.target_loss
        score = _to_score(self._quality_behind("seconds_to_target"), self.data.evaluated_split)
        return None if value is None else Target(score, value)

    @property
    def score(self) -> Score:
        """The metric that pictures and curves show."""
        return _to_score(self.scheduler_objective, self.data.evaluated_split)

    def metric_label(self, objective: Objective) -> str:
        """Names an objective in a sentence."""
        name = objective_metric_name(objective)
        return name.replace("merged_", "validation ") if self.data.holdout and not is_user_metric(objective) else name

    def _quality_behind(self, objective: Objective) -> Objective:
        """Returns what the target is a value of, if the objective is a cost to it. Otherwise returns the objective."""
        if objective not in TARGET_OBJECTIVES:
            return objective
        direction, kind = ("max", "accuracy") if self.tune.target_loss is None else ("min", "loss")
        if self.train.loop is None:
            return f"merged_{kind}"
        named = (each for each in self.tune.objectives if each.startswith(f"{direction}:"))
        return next(named, f"{direction}:{kind}")

    @property
    def max_concurrent(self) -> int | None:
        """`tune.max_concurrent`, or its default."""
        may_share = self.swarm.cpus_per_peer < 1 or 0 < self.swarm.gpus_per_peer < 1
        is_timed = self.tune.objectives[0] in TIME_OBJECTIVES and self.tune.scheduler != "pbt"
        return self.tune.max_concurrent or (1 if may_share and is_timed else None)

    @property
    def scheduler_objective(self) -> Objective:
        """The objective by which schedulers compare trials."""
        if self.train.loop is not None:
            return next(iter(self.user_objectives), self.tune.objectives[0])
        for objective in map(self._quality_behind, self.tune.objectives):
            if is_user_metric(objective) or objective in EVALUATION_OBJECTIVES:
                return "merged_accuracy" if objective in ACCURACY_OBJECTIVES else objective
        return "merged_accuracy" if self.train.loss == "cross_entropy" else "merged_loss"  # every task has a loss

    @property
    def grace_steps(self) -> int:
        """The local steps before a trial can be stopped or perturbed."""
        return self.tune.grace_steps or max((self.num_swarm_steps or 0) // 8, self.train.eval_every)

    @property
    def perturb_steps(self) -> int:
        """The local steps between two comparisons of scheduler=pbt."""
        return self.tune.perturb_steps or self.grace_steps
