"""The `gossip:` section."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import (
    Field,
    ValidationError,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)

from ray_gossip.config.own_groups import OwnGroups, check_own_groups, count_listed_peers
from ray_gossip.config.section import Count, Meaning, Peers, Positive, Seconds, Section
from ray_gossip.errors import ConfigError

_OPTION = Meaning(shared=True, changeable=True, option=True)
_PER_PEER = Meaning(changeable=True)  # may differ between peers: it affects neither the groups nor what they send

_DECAY = re.compile(r"0(\.0*)?|[^\W\d]\w*( *[*/] *[^\W\d]\w*)*")
_DEFAULT_STEPS = 20
_EXPECTED_VALUES = {  # pydantic's own errors would not name all that these keys take
    "steps": "auto or an integer of at least 1",
    "delay": "a number of steps from 0 on, or null to unset it",
    "equal_steps": "true or false",
    "low_rank": "auto, false, or a rank from 1 to 1000",
}
_MIN_BYTES_PER_S = 10e3  # far below any link on which training is possible
_BITS = {"none": 32, "8bit": 8, "4bit": 4, "2bit": 2}  # for each parameter
MAX_FRAGMENTS = MAX_RANK = 1000
RARE_INTERVAL = 4  # steps between two rounds, from which on a gain no longer helps
RARE_CYCLE = 32  # the same for the steps in which fragments of two bits cover the model
MIN_ROBUST_GROUP = 3  # the smallest group in which a majority can outvote one peer
_MIN_GROUP_SIZE_BY_RULE = {
    "none": 1,
    "clip": MIN_ROBUST_GROUP,
    "trimmed": MIN_ROBUST_GROUP + 1,  # allows for one missing peer
}
# The keys that can contradict average=gradients, with the values besides their defaults that do not.
_VALUES_FOR_GRADIENTS: dict[str, tuple[Any, ...]] = {
    **dict.fromkeys(("seconds", "groups", "alpha", "outer", "robust", "fragments"), ()),
    **dict.fromkeys(("weight_by_samples", "average_momentum", "matchmaking_s"), ()),
    **dict.fromkeys(("warmup_rounds", "exact_every", "consensus_target"), ()),
    "steps": (1,),
    "delay": (0,),
    "equal_steps": (True,),
    "schedule": ("all",),
    "low_rank": (False,),
}

WorkShare = Literal[
    "fixed",  # a peer is one of several initial peers, and no other can do its work
    "shared",  # it trains on work that the peers hand out among themselves
    "open",  # it has started by itself: alone, or in a running swarm
]


def describe_conflict_with_gradients(setting: str, key: str, fitting: object) -> str:
    value = "null" if fitting is None else str(fitting).lower()
    return (
        f"{setting} contradicts gossip.average=gradients, with which all peers average at every step and hold one "
        f"model; leave it out, or set {key}={value}"
    )


class GossipConfig(Section):
    """How peers average."""

    meaning: ClassVar[Meaning] = Meaning(shared=True, changeable=True)

    average: Annotated[Literal["weights", "gradients"], Meaning(shared=True)] = "weights"
    """What rounds carry. weights: gossip, in which each peer steps on its own gradient. gradients: DDP's training in
    fewer bytes, for any optimizer and any data. All peers then form one group, and each backward pass waits for its
    round. Of the other keys, only compression, min_group_size, max_pause_s, allreduce_s and extra_tensors apply."""
    group_size: Annotated[Peers, _OPTION] = 16
    """The most peers that average together in a round. Lower it to 4 or 8 for more than 16 peers, or if peers fail
    often. With 1, peers average only at the end of training. With `groups`, it applies only to exact rounds.
    Peers that join a full grid with quantized rounds enlarge its groups, until the swarm has grown by a quarter."""
    min_group_size: Annotated[int | None, Meaning(changeable=True, option=True)] = Field(None, ge=2, le=10_000)
    """The smallest group that still averages when groupmates are missing. A complete group always averages. Unset,
    usually best: 2. With more, the others lose their rounds while a member does not answer. With average=gradients, a
    value that you set is a quorum: fewer peers take no step, and wait for the others."""
    alpha: Annotated[float, Meaning(changeable=True, option=True)] = Field(1.0, gt=0, le=1)
    """The fraction of the way that a peer moves to its group's mean: with 0.25, a weight of 10 and a mean of 6 give 9.
    Keep 1 unless the peers' models should stay different."""
    steps: Annotated[Positive | Literal["auto"] | None, _OPTION] = "auto"
    """Local steps between two rounds of averaging. Keep auto: a round at every step, whose mean is at most one step
    late, unless the network is too slow even for the smallest round. With a larger number, the swarm learns less
    from each sample. Any number turns off compression=auto. With `outer`, auto means 20."""
    seconds: Annotated[Seconds | None, _OPTION] = None
    """Seconds between rounds, instead of `steps`, if the network is the limit. Fast peers then take more steps
    between two rounds than slow ones."""
    delay: Annotated[Count | None, _PER_PEER] = None
    """Applies each mean exactly this many local steps after its round began, and waits if it is not there. At most
    `steps`. 0 gives Local SGD. Unset: when it arrives, which with steps=auto is usually within a step. With equal steps
    and a number in `steps` and here, a run repeats bit for bit."""
    equal_steps: Annotated[bool | None, _PER_PEER] = None
    """Fast peers wait for slow ones, to stay at the same step, as under DDP. Unset: among the initial peers and their
    replacements, unless they train on shared work, or seconds, matchmaking_s or schedule=hivemind is set. Set false
    for a loop that ends by the clock."""
    max_pause_s: Annotated[Seconds, _PER_PEER] = 600.0
    """With equal steps, the seconds that a peer waits for a live peer that takes no step; the lower value of the two
    counts. Then it trains on, and waits only briefly in later pauses. Raise it if one peer evaluates or saves for
    longer."""
    schedule: Annotated[Literal["grid", "random", "ring", "all", "local", "hivemind"], _OPTION] = "grid"
    """How groups are formed. grid: peers average along the rows, columns and further axes of a grid in turn. random:
    new groups in each round, which send float32. ring: neighbours; mixes slowly. all: one group. local: within
    a node, see cross_every. hivemind: hivemind's matchmaking, for comparison; it sends float32, and its small groups
    mix poorly."""
    groups: OwnGroups | None = None
    """Your own topology, instead of `schedule`: the groups of each round by peer index. The list repeats, and holds at
    most 8 rounds. A peer that a round does not list sits it out. A ring of four: [[[0,1],[2,3]], [[1,2],[3,0]]]."""
    cross_every: Positive = 4
    """With schedule=local, every n-th round averages across nodes."""
    rescale: Annotated[bool, _PER_PEER] = True
    """Gives the mean of Adam's or Muon's updates the length that they have under DDP, so that DDP's learning rate fits.
    Each peer lengthens its own steps for that. It needs a round at least every third step, and never acts on SGD or an
    unknown optimizer."""
    normalized_optimizers: Annotated[dict[str, str], _PER_PEER] = Field(default_factory=dict)
    """Further optimizers that `rescale` should treat like Adam, because their steps keep their size if all gradients
    are scaled. Map the name of each class to its weight decay per step, as a formula of the keys of its parameter
    groups, or 0. For example: {Lion: lr * weight_decay}."""
    average_second_moments: Annotated[bool | None, _PER_PEER] = None
    """Quantized rounds also average Adam's second moments, which adds a fifth to their bytes. Rare words and peers with
    different data need that. Unset: unless rounds are rare or send small fragments."""
    weight_by_samples: bool = False
    """Weight each peer by its samples since its last round, which favours fast peers. Use it with `seconds`. Exact
    rounds ignore it."""
    robust: Literal["none", "clip", "trimmed"] = "none"
    """Limits a faulty peer. clip: to twice the usual distance from the median; honest means are unchanged.
    trimmed: drops the top and bottom quarter of each value. Needs groups of 3 (trimmed: 4), better 5. It sends
    float32. Not for label skew or very unequal speeds."""
    average_momentum: bool = False
    """Also average SGD's momentum, uncompressed. For short intervals and skewed shards."""
    extra_tensors: Annotated[tuple[str, ...], _PER_PEER] = ()
    """Tensors to average although they do not train at the start: an EMA, a codebook, layers that are unfrozen later.
    Give their names or those of their modules, in which * matches any text."""
    compression: Literal["auto", "none", "8bit", "4bit", "2bit"] = "auto"
    """The bits that a round sends for each parameter. auto: two to eight, as the link allows, and on a very slow link
    less, see `low_rank`. auto does not compress if `steps` is a number, or with seconds, outer, robust,
    fragments or average_momentum. none: float32. 8bit, 4bit, 2bit: a fixed number of bits for the difference from the
    group's previous mean; not with robust or schedule=hivemind. Groups that change in every round have no such mean,
    so they send float32, for as much of the model as these bits allow. With average=gradients, auto is eight bits, or
    with SGD four if that saves a quarter of a step's time."""
    low_rank: Annotated[int, Field(ge=1, le=MAX_RANK)] | Literal["auto"] | Literal[False] = "auto"
    """Rounds send only the main directions in which each weight matrix moves, as PowerSGD does. auto: where
    compression=auto has fewer than 1.25 bits for each parameter. false:
    such a link gets fragments. A number fixes the rank, on any link and with any `steps`; it is lowered to what the
    model's matrices allow. It needs compression=auto or 4bit, and excludes fragments, outer, robust and
    average_momentum. Sharded peers and groups that change never use low rank."""
    fragments: Annotated[int, Field(ge=1, le=MAX_FRAGMENTS)] = 1
    """Each round averages 1/n of the state, and the swarm mixes n times more slowly. Use it when rounds take longer
    than the interval. Exact and final rounds send everything."""
    warmup_rounds: Count = 0
    """Rounds over which the interval grows linearly to its full length, if peers drift apart early."""
    exact_every: Count = 0
    """Every n-th round computes the exact mean of the whole swarm; 0: never. Use it if peers drift apart. Such a round
    sends the uncompressed model once for each axis of the grid, and takes no outer step. If the number of peers has a
    prime factor above group_size, all peers form one group for it."""
    consensus_target: float | None = Field(None, ge=1e-9, le=1e9)
    """Lengthens the interval up to eight times while the consensus distance, relative to the parameter norm, is far
    below this. Try 0.01 to 0.05 to save bytes late in training."""
    outer: Literal["none", "nesterov", "heavy_ball"] = "none"
    """The outer optimizer, for intervals of 50 or more steps. nesterov: as in DiLoCo. heavy_ball: plain momentum;
    diverges in pairs, and is barely stable in groups of four."""
    outer_lr: float = Field(0.7, ge=1e-9, le=1e3)
    """Learning rate of the outer step."""
    outer_momentum: float = Field(0.5, ge=0, lt=1)
    """Momentum of the outer step. Use 0.9 with one group of all, 0.5 in small groups."""
    matchmaking_s: Annotated[Seconds | None, _PER_PEER] = None
    """Seconds that a group waits for a missing member that is alive. Unset, usually best: one interval, 64 steps if
    rounds are quantized, or with `delay` 5 s plus that many steps and one, also for busy members. Setting it turns off
    the default of equal_steps."""
    allreduce_s: Annotated[Seconds, _PER_PEER] = 60.0
    """The most seconds for which an all-reduce may stand still. Once a few have shown their usual duration, one that
    stalls fails sooner. One that advances may take any time."""

    @field_validator("normalized_optimizers", mode="before")
    @classmethod
    def _check_decays(cls, given: Any) -> Any:
        given = {} if given is None else given
        if not isinstance(given, Mapping) or not all(isinstance(name, str) and name.isidentifier() for name in given):
            raise ValueError("give each class without its module, and its decay, as in {Lion: lr * weight_decay}")
        for name, decay in given.items():
            if not (decay == 0 or (isinstance(decay, str) and _DECAY.fullmatch(decay.strip()))):
                raise ValueError(f"the decay of {name} must be 0, or keys with * and /, as in lr * weight_decay")
        return {name: decay or "0" for name, decay in given.items()}

    @field_validator("groups", mode="before")
    @classmethod
    def _check_groups(cls, given: Any) -> Any:
        if given is not None:
            check_own_groups(given)
        return given

    @property
    def averages_gradients(self) -> bool:
        return self.average == "gradients"

    @property
    def quorum(self) -> int:
        """The fewest peers that take steps with averaged gradients."""
        return self.min_group_size or 1

    @property
    def resolved_min_group_size(self) -> int:
        """The fewest peers that average their weights."""
        return self.min_group_size or 2

    @property
    def resolved_schedule(self) -> str | OwnGroups:
        """The listed groups, or else the name of the schedule."""
        return self.groups or self.schedule

    @property
    def resolved_group_size(self) -> int:
        """The size of the largest listed group, or else `group_size`."""
        return max(self._listed_group_sizes(), default=self.group_size)

    def _listed_group_sizes(self) -> list[int]:
        return [len(group) for groups in self.groups or () for group in groups if len(group) > 1]

    def check_groups_fit(self, num_peers: int, *, called: str = "swarm.num_peers") -> None:
        """Raises ConfigError unless `groups` is unset, or lists exactly the initial peers.

        It is no validator, because peers that start by themselves ignore `swarm.num_peers`.
        """
        num_listed = count_listed_peers(self.groups) if self.groups else num_peers
        if num_listed != num_peers:
            raise ConfigError(
                f"gossip.groups lists the peers 0 to {num_listed - 1}, but {called} is {num_peers}; set that to "
                f"{num_listed}, or change gossip.groups"
            )

    @property
    def has_auto_interval(self) -> bool:
        """Whether peers choose the interval themselves, or have none to choose."""
        return (self.steps == "auto" and self.outer == "none") or self.averages_gradients

    @property
    def fixed_rank(self) -> int:
        """The number in `low_rank`, or 0."""
        return 0 if self.low_rank == "auto" else int(self.low_rank)

    @property
    def may_use_low_rank(self) -> bool:
        is_auto = self.low_rank == "auto" and not self.has_fixed_bits and not self.averages_gradients
        return is_auto or self.fixed_rank > 0

    @property
    def has_fixed_bits(self) -> bool:
        return self.compression != "auto" or not self.is_quantized or self.fixed_rank > 0

    @property
    def has_fixed_pace(self) -> bool:
        """Whether the interval, the delay and the bits depend on no measurement."""
        has_fixed_interval = self.seconds is None and not self.has_auto_interval and self.consensus_target is None
        return has_fixed_interval and self.delay is not None

    @property
    def is_quantized(self) -> bool:
        """Whether rounds keep a budget of bits by quantizing updates: 8bit, 4bit, 2bit, and usually auto."""
        return not self.auto_compression_obstacle if self.compression == "auto" else self.compression != "none"

    @property
    def has_frequent_rounds(self) -> bool:
        """Whether rounds may be frequent enough for a gain, and have no outer optimizer. See `gain_strength`."""
        steps = self.steps if isinstance(self.steps, int) else 1
        max_cycle = RARE_CYCLE if self.compression == "2bit" else RARE_INTERVAL
        is_frequent = steps < RARE_INTERVAL and steps * self.fragments < max_cycle
        return is_frequent and self.outer == "none" and self.group_size > 1

    @property
    def has_gain(self) -> bool:
        """Whether peers may lengthen the steps of optimizers such as Adam."""
        return self.rescale and self.has_frequent_rounds and not self.averages_gradients

    @property
    def allows_listening(self) -> bool:
        """Whether a lasting group goes on without a late member's update. Its rounds would shorten a fixed interval."""
        return self.delay is None and self.steps in ("auto", 1) and self.outer == "none"

    def wants_equal_steps(self, *, has_fixed_share: bool) -> bool:
        """Returns whether a peer keeps step with the others.

        Args:
            has_fixed_share: it is one of several initial peers, and no other peer can do its work.
        """
        if isinstance(self.equal_steps, bool):
            return self.equal_steps
        return has_fixed_share and not self.equal_steps_obstacle

    @property
    def equal_steps_obstacle(self) -> str:
        """The setting because of which peers with a fixed share keep no equal steps by default, or ""."""
        is_in_the_way = {
            "seconds": self.seconds is not None,
            "matchmaking_s": self.matchmaking_s is not None,
            "schedule": self.schedule == "hivemind",
        }
        return self._first_setting(is_in_the_way)

    @property
    def may_wait_at_every_step(self) -> bool:
        if self.has_auto_interval:
            return not self.delay
        return self.steps == 1 and self.delay == 0 and self.outer == "none"

    @property
    def compression_obstacle(self) -> str:
        """The setting with which rounds can only send float32, or "".

        With `robust`, one peer could give its groupmates different references for good.
        """
        return self._first_setting({"robust": self.robust != "none", "schedule": self.schedule == "hivemind"})

    @property
    def auto_compression_obstacle(self) -> str:
        """The setting because of which compression=auto does not compress, such as `gossip.robust=clip`, or ""."""
        is_in_the_way = {
            "outer": self.outer != "none",
            "robust": self.robust != "none",
            "schedule": self.schedule == "hivemind",
            "seconds": self.seconds is not None,
            "steps": self.steps != "auto" and not self.averages_gradients,
            "fragments": self.fragments > 1,
            "average_momentum": self.average_momentum,
        }
        return self._first_setting(is_in_the_way) if self.compression == "auto" and not self.fixed_rank else ""

    def _first_setting(self, is_chosen: Mapping[str, bool]) -> str:
        return next((self.format_settings(key) for key in is_chosen if is_chosen[key]), "")

    def format_settings(self, *keys: str) -> str:
        """Returns keys with their values, as in `gossip.steps=20, gossip.delay unset`."""
        settings = []
        for key in keys:
            value = getattr(self, key)
            settings.append(f"gossip.{key} unset" if value is None else f"gossip.{key}={str(value).lower()}")
        return ", ".join(settings)

    @property
    def bits(self) -> int:
        """The bits for each parameter in a round. With compression=auto, the most that it may choose."""
        return _BITS.get("4bit" if self.fixed_rank else self.compression, 32)

    @property
    def interval_steps_or_default(self) -> int:
        """The interval H for code that needs a number: `steps`, or 20 if that is not one."""
        return self.steps if isinstance(self.steps, int) else _DEFAULT_STEPS

    def is_exact_round(self, round: int) -> bool:
        return self.exact_every > 0 and (round + 1) % self.exact_every == 0

    def allreduce_timeout_s(self, sent_bytes: float) -> float:
        """Returns after how long a peer that cannot see an all-reduce's progress may assume that it hangs."""
        return self.allreduce_s + sent_bytes / _MIN_BYTES_PER_S

    @field_validator(*_EXPECTED_VALUES, mode="wrap")
    @classmethod
    def _name_expected_values(cls, value: Any, check: ValidatorFunctionWrapHandler, info: ValidationInfo) -> Any:
        try:
            return check(value)
        except ValidationError:
            raise ValueError(f"expected {_EXPECTED_VALUES[info.field_name or '']}, got {value!r}") from None

    @field_validator("extra_tensors", mode="before")
    @classmethod
    def _to_name_list(cls, value: Any) -> Any:
        """Accepts a single name, and the numbers that name the modules of an nn.Sequential."""
        names = value if isinstance(value, (list, tuple)) else [value]
        return [str(name) if type(name) is int else name for name in names]

    @model_validator(mode="before")
    @classmethod
    def _unset_steps_if_seconds_set(cls, values: Any) -> Any:
        if isinstance(values, dict) and values.get("seconds") is not None:
            if values.get("steps") not in (None, "auto"):
                raise ValueError("steps and seconds are both set; keep one of them")
            values = {**values, "steps": None}
        return values

    @model_validator(mode="after")
    def _check_consistent(self) -> GossipConfig:
        if self.steps is None and self.seconds is None:
            raise ValueError("neither steps nor seconds is set; set one of them")
        if self.averages_gradients:
            self._check_keys_beside_gradients()
        if self.groups:
            self._check_keys_beside_groups()
        if self.fixed_rank:
            self._check_keys_beside_rank()
        has_fixed_steps = self.seconds is None and not self.has_auto_interval
        if self.delay and has_fixed_steps and self.delay > self.interval_steps_or_default:
            raise ValueError(
                f"delay={self.delay} is above the interval of {self.interval_steps_or_default}, but a round must end "
                "before the next begins; lower delay, or raise steps"
            )
        if self.equal_steps is True and (self.seconds is not None or self.schedule == "hivemind"):
            other = "schedule=hivemind" if self.seconds is None else "seconds"
            raise ValueError(f"equal_steps=true needs rounds at fixed steps, unlike {other}; leave one of them out")
        if 1 < self.group_size < self.resolved_min_group_size and not self.averages_gradients:
            raise ValueError(
                f"min_group_size={self.min_group_size} is above group_size={self.group_size}, so no group could "
                "ever start; lower min_group_size"
            )
        if self.group_size < (minimum := _MIN_GROUP_SIZE_BY_RULE[self.robust]):
            raise ValueError(
                f"group_size={self.group_size} is too small for robust={self.robust}, which needs {minimum} peers to "
                "outvote one; raise group_size"
            )
        if self.schedule == "hivemind" and self.fragments > 1:
            raise ValueError(
                f"fragments={self.fragments} needs groupmates that are in the same round, which schedule=hivemind does "
                "not ensure; leave one of them out"
            )
        if self.is_quantized and self.compression_obstacle:
            raise ValueError(
                f"compression={self.compression} does not work with {self.compression_obstacle}, which sends float32; "
                "leave one of them out"
            )
        if self.robust != "none" and self.weight_by_samples:
            raise ValueError(f"weight_by_samples has no effect with robust={self.robust}; leave one of them out")
        if self.outer != "none" and self.alpha != 1.0:
            raise ValueError(f"alpha={self.alpha:g} has no effect with outer={self.outer}; leave one of them out")
        return self

    def _check_keys_beside_gradients(self) -> None:
        for key, fitting in _VALUES_FOR_GRADIENTS.items():
            default = GossipConfig.model_fields[key].default
            if getattr(self, key) not in (default, *fitting):
                raise ValueError(describe_conflict_with_gradients(self.format_settings(key), f"gossip.{key}", default))

    def _check_keys_beside_rank(self) -> None:
        is_in_the_way = {
            "compression": self.compression not in ("auto", "4bit"),
            "fragments": self.fragments > 1,
            "outer": self.outer != "none",
            "robust": self.robust != "none",
            "average_momentum": self.average_momentum,
            "schedule": self.schedule in ("random", "hivemind"),
        }
        if setting := self._first_setting(is_in_the_way):
            raise ValueError(f"low_rank={self.low_rank} does not work with {setting}; leave one of them out")

    def _check_keys_beside_groups(self) -> None:
        if self.schedule != "grid":
            raise ValueError(f"groups and schedule={self.schedule} both choose the groups; leave one of them out")
        if self.group_size == 1:
            raise ValueError("groups contradicts group_size=1, which means no rounds; leave one of them out")

        smallest, minimum = min(self._listed_group_sizes()), _MIN_GROUP_SIZE_BY_RULE[self.robust]
        if smallest < minimum:
            raise ValueError(
                f"groups has a group of {smallest}, but robust={self.robust} needs {minimum} peers to outvote one; "
                "list larger groups"
            )
