"""The config of a run: its sections, and the checks that span several of them."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeVar

from pydantic import Field, ValidationError, field_validator, model_validator

from ray_gossip.config.checkpoint import CheckpointConfig
from ray_gossip.config.data import DataConfig
from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.config.error_text import describe_validation_error, masked_repr
from ray_gossip.config.faults import NETWORK, FaultsConfig
from ray_gossip.config.gossip import MIN_ROBUST_GROUP, GossipConfig, describe_conflict_with_gradients
from ray_gossip.config.masking import remember_secrets
from ray_gossip.config.model import ModelConfig
from ray_gossip.config.optimizer import OptimizerConfig
from ray_gossip.config.section import Meaning, Section
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.config.train import TrainConfig
from ray_gossip.errors import ConfigError
from ray_gossip.events.notice_codes import NOTICE_CODES
from ray_gossip.text import did_you_mean_suffix

_REPLACEMENTS = 3  # of one peer in a row, by default
_REPORTS_PER_S = 200.0  # the most that a driver receives from all peers together


class Config(Section):
    """One run."""

    engine: Annotated[Literal["gossip", "hivemind"], Meaning(shared=True)] = "gossip"
    """The averaging algorithm. gossip: scheduled groups that average while training goes on. hivemind:
    `hivemind.Optimizer(use_local_updates=True)`, for comparison; no peer can join it while it runs."""
    seed: Annotated[int, Meaning(shared=True)] = Field(0, ge=0, le=2**32 - 1)
    """Seeds the model, the shards, the batches, the schedule, and each peer's random numbers in training, such as
    dropout."""
    module_path: str | None = Field(None, min_length=1)
    """A folder in which your modules are looked up, after the current one. Unset: the folder of the config file. A run
    saves it, so that its config.yaml still finds them."""
    silence: Annotated[tuple[str, ...], Meaning(changeable=True)] = ()
    """The codes of notices that are not printed. A notice begins with its code in brackets. events.jsonl still gets
    all of them."""
    swarm: SwarmConfig = SwarmConfig()
    gossip: GossipConfig = GossipConfig()
    data: DataConfig = DataConfig()
    model: ModelConfig = ModelConfig()
    optimizer: OptimizerConfig = OptimizerConfig()
    train: TrainConfig = TrainConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()
    faults: FaultsConfig = FaultsConfig()
    emulate: EmulateConfig = EmulateConfig()
    tracking: TrackingConfig = TrackingConfig()

    def model_post_init(self, context: Any, /) -> None:
        self._remember_secrets()

    def __setstate__(self, state: dict[Any, Any]) -> None:
        super().__setstate__(state)
        self._remember_secrets()  # peers get their config by pickle

    def _remember_secrets(self) -> None:
        arguments = [self.data.args, self.model.args, self.optimizer.args, self.train.loop_args]
        remember_secrets([*arguments, self.checkpoint.place, self.tracking.mlflow_uri])

    @property
    def max_replacements(self) -> int:
        """`swarm.max_replacements`, or its default."""
        asked = self.swarm.max_replacements
        if asked is None:
            return 0 if self.engine == "hivemind" or self.train.loop is not None else _REPLACEMENTS
        return asked

    @property
    def processes_per_peer(self) -> int:
        """`swarm.processes_per_peer`, or its default."""
        default = 1 if self.engine == "hivemind" else max(1, int(self.swarm.gpus_per_peer))
        return self.swarm.processes_per_peer or default

    @property
    def samples_per_swarm_step(self) -> int:
        """The samples that the swarm trains on if each peer takes one local step."""
        return self.swarm.num_peers * self.processes_per_peer * self.train.accumulate * self.data.batch_size

    @property
    def has_skewed_shards(self) -> bool:
        """Whether the built-in loop gives different classes to different peers."""
        return self.train.loop is None and self.data.shards in ("dirichlet", "label_sorted")

    @property
    def shares_samples(self) -> bool:
        """Whether any peer may train on any sample. Skewed shards stand for data that cannot move."""
        return self.train.local_steps is None and self.data.shards == "iid"

    @property
    def num_swarm_steps(self) -> int | None:
        """The length of the built-in loop in such steps. None if it depends on the size of a factory's data."""
        if self.train.epochs is None or self.data.num_train is None:
            return self.train.steps or self.train.local_steps
        return -(-self.train.num_samples(self.data.num_train) // self.samples_per_swarm_step)

    def report_every_s(self, age_s: float) -> float:
        """Returns the time between two reports of a peer, in a run that has trained for this long."""
        return max(self.train.report_every_s(age_s), self.swarm.num_peers / _REPORTS_PER_S)

    @field_validator("silence", mode="before")
    @classmethod
    def _split_codes(cls, value: Any) -> Any:
        return value.replace(",", " ").split() if isinstance(value, str) else value

    @field_validator("silence")
    @classmethod
    def _check_codes(cls, codes: tuple[str, ...]) -> tuple[str, ...]:
        for code in codes:
            if code not in NOTICE_CODES:
                fix = did_you_mean_suffix(code, NOTICE_CODES) or "; docs/reference/notices.md lists the codes"
                raise ValueError(f"no notice has the code {masked_repr(code)}{fix}")
        return codes

    @model_validator(mode="after")
    def _check_consistent(self) -> Config:
        gossip, optimizer = self.gossip, self.optimizer
        if gossip.average_momentum and (optimizer.name != "SGD" or optimizer.momentum == 0):
            other = optimizer.name or optimizer.factory
            raise ValueError(
                f"gossip.average_momentum needs optimizer.name=SGD with momentum, not {other} with "
                f"momentum={optimizer.momentum:g}; switch it off"
            )
        if gossip.robust != "none" and (self.engine == "hivemind" or 1 < self.swarm.num_peers < MIN_ROBUST_GROUP):
            needs = f"swarm.num_peers={MIN_ROBUST_GROUP} or more" if self.engine == "gossip" else "engine=gossip"
            raise ValueError(f"gossip.robust={gossip.robust} needs {needs}; set it, or gossip.robust=none")
        if self.data.num_train is not None and self.swarm.num_peers > self.data.num_train:
            raise ValueError(
                f"swarm.num_peers={self.swarm.num_peers} is above the {self.data.num_train} training samples of "
                f"data.name={self.data.name}, so that some peers would get none; lower it"
            )
        if gossip.averages_gradients:
            self._check_keys_beside_gradients()
        self._check_faults()
        self._check_emulation()
        if self.swarm.num_required_peers < self.swarm.num_peers and not self.max_replacements:
            who = "engine=gossip" if self.engine == "hivemind" else "swarm.max_replacements"
            raise ValueError(f"swarm.min_peers needs {who}: peers come in while the swarm runs")
        if self.engine == "hivemind" and self.swarm.max_replacements:
            raise ValueError("swarm.max_replacements needs engine=gossip: nobody joins engine=hivemind while it runs")
        if self.engine == "hivemind" and self.processes_per_peer > 1:
            raise ValueError("swarm.processes_per_peer needs engine=gossip; set that, or swarm.processes_per_peer=1")
        if self.engine == "hivemind" and gossip.groups:
            raise ValueError("gossip.groups needs engine=gossip: hivemind forms its own groups; leave one of them out")
        if self.engine == "hivemind" and gossip.seconds is not None:
            raise ValueError("gossip.seconds is unknown to engine=hivemind, which counts samples; set gossip.steps")
        if self.train.loop is not None and (self.engine == "hivemind" or gossip.average_momentum):
            key = "gossip.average_momentum" if self.engine == "gossip" else "engine=hivemind"
            raise ValueError(f"{key} needs the optimizer, which train.loop keeps to itself; leave it out")
        if self.engine == "hivemind" and self.train.precision == "fp16":
            raise ValueError("train.precision=fp16 needs a scaler that engine=hivemind does not take; use bf16 or fp32")
        return self

    def _check_keys_beside_gradients(self) -> None:
        group_size, usual_size = self.gossip.group_size, GossipConfig.model_fields["group_size"].default
        for key, value, fitting, is_conflict in (
            ("engine", self.engine, "gossip", self.engine != "gossip"),
            ("gossip.group_size", group_size, usual_size, usual_size != group_size < self.swarm.num_peers),
            ("train.loss_spike", self.train.loss_spike, None, self.train.loss_spike is not None),
        ):
            if is_conflict:
                raise ValueError(describe_conflict_with_gradients(f"{key}={value}", key, fitting))

    def _check_emulation(self) -> None:
        for key in self.emulate.active_keys:
            if self.engine == "hivemind" and key != "slowdown":
                raise ValueError(
                    f"emulate.{key} needs engine=gossip, because hivemind's rounds do not pass the emulated link; "
                    "set that, or leave the key out"
                )

        # The default number of peers says nothing about a swarm without a driver.
        problem = self.emulate.describe_wrong_length(self.swarm.num_peers)
        if problem and "num_peers" in self.swarm.model_fields_set:
            raise ValueError(problem)

    def _check_faults(self) -> None:
        faults, num_peers = self.faults, self.swarm.num_peers
        for planned in faults.plan:
            if planned.peer is not None and planned.peer >= num_peers:
                raise ValueError(
                    f"faults.plan hits peer {planned.peer}, but swarm.num_peers={num_peers}: 0 is the first"
                )
        kinds = [*(planned.kind for planned in faults.plan), *(faults.kinds if faults.per_peer_hour else ())]
        if self.engine == "hivemind" and (beyond := [kind for kind in kinds if kind in NETWORK]):
            raise ValueError(
                f"faults of kind {beyond[0]} need engine=gossip, whose network side is a process of its own"
            )
        if faults.absent_share and (
            "hivemind" in (self.engine, self.gossip.schedule) or self.gossip.averages_gradients
        ):
            raise ValueError(
                "faults.absent_share does not work with engine=hivemind, gossip.schedule=hivemind or "
                "gossip.average=gradients; leave it out"
            )


AnyConfig = TypeVar("AnyConfig", bound=Config)


def parse(values: Any) -> Config:
    """Builds a Config from plain nested dicts. Raises ConfigError."""
    return parse_with_schema(Config, values)


def parse_with_schema(schema: type[AnyConfig], values: Any) -> AnyConfig:
    """Does the same for a schema that adds sections to it."""
    try:
        return schema.model_validate(values)
    except ValidationError as error:
        raise ConfigError(describe_validation_error(error, schema)) from None
